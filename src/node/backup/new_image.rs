//! Makes a new cluster's data directory of workers that come from an archive.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use bytes::Bytes;

use super::{BackupError, Manifest, OldCluster, Restoring, STATE_BYTES};
use crate::{
    domain::{ClusterId, JournalId, NodeId, Offset},
    env::{fs, task},
    pb,
    raft::mark_of_image,
    rules::{Journal, State, StoreChange, history::Revived, job::JobExport},
    storage::{
        StorageError, crashsafe,
        state::{self, StateBatch, StateStore},
        wal::LogId,
    },
};

/// The log entry that such an image is said to end with.
const LAST: LogId = LogId {
    term: 1,
    node_id: 0,
    index: 1,
};
const CHUNK_BYTES: usize = 256 << 10;
/// The folder of the store, beside the image that is made of it.
const STORE: &str = "restoring-store";

pub(crate) struct NewImage {
    restoring: Restoring,
    store: Arc<dyn StateStore>,
    state: State,
}

impl NewImage {
    /// The free space of the disk that would hold an image in this directory, which may be missing.
    pub(crate) fn free_bytes(data_dir: &Path) -> Result<u64, BackupError> {
        let state = data_dir.join("state");
        let nearest = state
            .ancestors()
            .find(|it| it.exists())
            .unwrap_or(Path::new("."));
        Ok(fs::available_bytes(nearest).map_err(StorageError::io("inspect", nearest))?)
    }

    /// Notes that the operator has chosen an earlier state than the latest.
    pub(crate) fn abandon_later_changes(&mut self) {
        self.restoring.abandons_later = true;
    }

    /// Sets the length of a base that was added with an estimate.
    pub(crate) async fn end_base(
        &mut self,
        journal: JournalId,
        end: Offset,
    ) -> Result<(), BackupError> {
        let mut changes = Vec::new();
        self.state.end_revived_base(journal, end, &mut changes);
        self.write(changes).await
    }

    /// Begins one of about so many bytes, in place of the cluster `from`.
    pub(crate) async fn begin(
        from: ClusterId,
        data_dir: &Path,
        bytes: u64,
    ) -> Result<Self, BackupError> {
        let restoring = Restoring::begin(
            // The image has no time of its own: each worker is known up to its last change.
            Manifest::new(from, LAST, 0, Vec::new()),
            data_dir.to_owned(),
            bytes,
        )
        .await?;
        let dir = restoring.image.with_file_name(STORE);
        let store = task::blocking(move || state::open(&dir, STATE_BYTES)).await?;
        Ok(Self {
            restoring,
            store,
            state: State::default(),
        })
    }

    pub(crate) async fn add(&mut self, worker: Revived) -> Result<Journal, BackupError> {
        let mut changes = Vec::new();
        let journal = self.state.revive(worker, &mut changes);
        self.write(changes).await.map(|()| journal)
    }

    /// Adds a job after its workers of `run`. Returns its journals and their saved states, by their
    /// old [`Journal::view_id`].
    pub(crate) async fn add_job(
        &mut self,
        job: JobExport,
    ) -> Result<BTreeMap<(JournalId, Offset), Journal>, BackupError> {
        let mut changes = Vec::new();
        let journals = self.state.import_job(job, &mut changes);
        self.write(changes).await.map(|()| journals)
    }

    /// Revokes certificates. Other names than serial numbers are skipped, such as those of a directory's temporary files.
    pub(crate) async fn revoke(
        &mut self,
        names: impl IntoIterator<Item = String>,
    ) -> Result<(), BackupError> {
        let mut changes = Vec::new();
        for revocation in names
            .into_iter()
            .flat_map(|serial| pb::RevokeCertificate { serial }.try_into())
        {
            if let Err(why) = self.state.revoke_certificate(&revocation, &mut changes) {
                tracing::warn!("not all revocations are restored, so replace the CA: {why}");
                break;
            }
        }
        self.write(changes).await
    }

    /// Stores bytes of a journal's base, or of its records.
    pub(crate) async fn append(
        &self,
        journal: &Journal,
        at: Offset,
        data: Bytes,
    ) -> Result<(), BackupError> {
        let journal = journal
            .fold
            .filter(|it| at < it.base_end)
            .map_or(journal.id, |it| it.base);
        let chunks = (at.0..).step_by(CHUNK_BYTES).zip(data.chunks(CHUNK_BYTES));
        self.write(
            chunks
                .map(|(at, chunk)| StoreChange::Chunk {
                    journal,
                    at: Offset(at),
                    data: data.slice_ref(chunk),
                })
                .collect(),
        )
        .await
    }

    async fn write(&self, changes: Vec<StoreChange>) -> Result<(), BackupError> {
        let (store, batch) = (
            self.store.clone(),
            StateBatch::of(&self.state, changes, mark_of_image(LAST)),
        );
        Ok(task::blocking(move || store.write(batch)).await?)
    }

    pub(crate) async fn finish(self, old: OldCluster) -> Result<(ClusterId, NodeId), BackupError> {
        let (store, image) = (self.store, self.restoring.image.clone());
        task::blocking(move || {
            crashsafe::remove_dir(&image)?;
            store.snapshot(&image)?;
            drop(store);
            crashsafe::remove_dir(&image.with_file_name(STORE))?;
            state::verify(&image)
        })
        .await?;
        self.restoring.finish(old).await
    }
}
