//! The revoked certificates. Each is an empty object that is named by its serial number, and is never removed. They belong to no
//! chain and no time: a revocation holds in every cluster that is restored from the archive.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Archive;
use crate::backup::{Error, s3::Folder};

const FOLDER: &str = "revoked";

impl Archive {
    pub(super) async fn revocations(&self) -> Result<BTreeSet<String>, Error> {
        let folder = self.0.folder.below(FOLDER);
        let listed = folder.list(Folder::Notes, "", |_| false).await?;
        Ok(listed.into_iter().map(|it| it.name).collect())
    }

    /// Uploads those of these serial numbers that the archive lacks.
    pub(super) async fn add_revocations(&self, serials: &[String]) -> Result<(), Error> {
        let (folder, known) = (self.0.folder.below(FOLDER), self.revocations().await?);
        for serial in serials.iter().filter(|it| !known.contains(*it)) {
            folder.put(Folder::Notes, serial, Bytes::new()).await?;
        }
        Ok(())
    }
}
