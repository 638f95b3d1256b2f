//! Fetches only a part of the volume of a job's worker: some paths, or what its directory lacks.

use std::collections::BTreeMap;

use super::{Native, current_files::clear, has_no_paths, has_volume, in_place};
use crate::{
    client::{
        ClientError,
        restore::{options::Restore, staging::Staging},
        volume::{PartialCopy, format::JOB_VOLUME, link_files},
    },
    domain::{JournalRef, Offset},
    env::{fs, task},
};

fn partial_copy<'a>(
    restore: &Restore<'a>,
    staging: &Staging,
    (journal, position): (&'a JournalRef, Offset),
) -> Result<PartialCopy<'a>, ClientError> {
    let directory = staging.files().join(JOB_VOLUME);
    fs::create_dir(&directory).map_err(|e| ClientError::local("create", &directory, e))?;
    Ok(PartialCopy {
        client: restore.client,
        journal,
        position,
        directory,
        prefix: format!("{JOB_VOLUME}/"),
        on_progress: restore.on_progress,
    })
}

impl Native {
    /// Fetches only the wanted paths. Returns what each member has sent; `None` if the servers refuse.
    pub(super) async fn fetch_paths(
        &self,
        restore: &Restore<'_>,
        staging: &Staging,
        end: (&JournalRef, Offset),
    ) -> Result<Option<BTreeMap<String, u64>>, ClientError> {
        clear(staging).await?;
        let fetched = partial_copy(restore, staging, end)?.fetch(&self.only).await;
        match fetched {
            Ok(None) => clear(staging).await.map(|()| None),
            Err(ClientError::Refused { .. }) if !has_volume(&staging.files()) => {
                Err(has_no_paths(&restore.options.worker))
            }
            fetched => fetched,
        }
    }

    /// Makes the volume of a resume from the files that the worker's directory has, and fetches only the
    /// blocks that differ. Returns false if all must be fetched.
    pub(super) async fn resync(
        &self,
        restore: &Restore<'_>,
        staging: &Staging,
        end: (&JournalRef, Offset),
    ) -> Result<bool, ClientError> {
        let directory = self.target.directory().to_owned();
        if restore.resume.is_none() || !has_volume(&in_place::old_content_of(&directory)?) {
            return Ok(false);
        }

        clear(staging).await?;
        let copy = partial_copy(restore, staging, end)?;
        let (volume, kept) = (copy.directory.clone(), staging.clone());
        let linked = task::blocking(move || {
            let linked = link_files(&in_place::give_up(&directory)?, &volume);
            drop(kept);
            linked
        });
        let is_done = linked.await? > 0 && copy.resync().await? && has_volume(&staging.files());
        if !is_done {
            clear(staging).await?;
        }
        Ok(is_done)
    }
}
