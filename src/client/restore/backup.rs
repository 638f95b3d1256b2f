//! Restores a worker from an opened backup. Its server is thrown away afterwards, so no other
//! worker depends on it, and nobody is fenced.

use super::{
    RestoreOptions, RestoreReport,
    options::Restore,
    strategy::{Found, Goal},
};
use crate::{
    client::{Client, ClientError, Consent, Floor, identity::Provenance},
    codec::wire::{checkpoint_id_from_pb, checkpoint_id_to_pb},
    domain::{CheckpointId, WorkerRef},
    pb,
};

impl Client {
    /// Makes the directory that a restore would have made at the time of the backup.
    pub(crate) async fn restore_from_backup(
        &self,
        mut options: RestoreOptions,
        made_at_unix_ms: u64,
    ) -> Result<RestoreReport, ClientError> {
        options.consent = Consent::ALL;
        let restore = Restore::new(self, options, &|_| {}).await?;
        let found = Found::find(self, &restore.options, Goal::Worker).await?;
        if found.is_volume() {
            return self.copy_files(restore.options, &|_| {}).await;
        }

        // A copy would lack the epoch and the journals with which the worker can go on.
        if let Some(to) = found.checkpoint {
            Box::pin(self.give_up_savepoints_beyond(&restore.options.worker, to)).await?;
        }
        let report = match self.restore_found(restore, found).await {
            Err(ClientError::AfterTakeover { source, .. }) => return Err(*source),
            restored => restored?,
        };
        Provenance::backdate(&report.directory, made_at_unix_ms)?;
        Ok(report)
    }

    /// Removes the savepoints for whose sake the server would refuse a takeover at this checkpoint.
    /// The others stay, because they show which journals the worker had given up by then.
    async fn give_up_savepoints_beyond(
        &self,
        worker: &WorkerRef,
        to: CheckpointId,
    ) -> Result<(), ClientError> {
        let listed = self.list_checkpoints(&worker.job, Some(worker), Floor::Linearizable);
        let listed = listed.await?.checkpoints;
        let offsets = |id| {
            let id = Some(checkpoint_id_to_pb(id));
            let found = listed.iter().filter(move |it| it.id == id);
            found.flat_map(|it| &it.offsets)
        };
        let is_cut = |saved: &pb::NamedOffset| {
            offsets(to)
                .any(|it| it.journal == saved.journal && (1..saved.offset).contains(&it.offset))
        };

        for savepoint in self.job_details(&worker.job).await?.savepoints {
            let id = checkpoint_id_from_pb(savepoint.checkpoint);
            if id.is_ok_and(|id| id > to || offsets(id).any(is_cut)) {
                self.remove_savepoint(&worker.job, &savepoint.name).await?;
            }
        }
        Ok(())
    }
}
