//! What a volume remembers of its cluster, beyond what every worker's directory does.

use std::path::Path;

use crate::{
    client::{
        Client, ClientError,
        identity::{Provenance, WorkerIdentity},
        mirror,
    },
    domain::{JournalRef, WorkerRef},
};

impl Provenance {
    /// Of a volume that is current. `journal` is the id of its journal, or 0 if that is not there yet.
    pub(in crate::client) async fn of_volume(
        client: &Client,
        worker: &WorkerRef,
        journal: u64,
    ) -> Result<Self, ClientError> {
        let takeover = client
            .stat_worker(worker)
            .await?
            .and_then(|stat| stat.succession);
        Ok(Self {
            current_at_unix_ms: takeover.map(|it| it.at_unix_ms),
            journal: Some(journal).filter(|id| *id != 0),
            ..Self::default()
        })
    }

    /// Adds the id of a volume's journal, if that did not exist when the volume was made.
    pub(in crate::client) async fn learn_journal(
        client: &Client,
        journal: &JournalRef,
        directory: &Path,
    ) -> Result<(), ClientError> {
        let mut provenance = Self::read(directory)?;
        let Some(identity) =
            WorkerIdentity::read(directory)?.filter(|_| provenance.journal.is_none())
        else {
            return Ok(());
        };
        provenance.journal = mirror::stat(client, journal).await?.stat.map(|it| it.id);
        identity.write_with(directory, &provenance)
    }
}
