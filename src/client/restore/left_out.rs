//! Refuses a restore of a whole job that would leave one of its workers out.

use super::job::JobRestoreOptions;
use crate::{
    client::{Client, ClientError},
    codec::wire::{checkpoint_id_from_pb, worker_from_pb},
    domain::WorkerRef,
    pb,
};

impl JobRestoreOptions {
    /// Refuses a job with a worker of `run`, which has no checkpoint in common with the others.
    pub(super) fn refuse_run_workers(&self, listed: &[pb::WorkerStat]) -> Result<(), ClientError> {
        let of_run = listed.iter().filter(|it| it.is_program());
        let mut live = of_run.filter(|it| it.retired_at_unix_ms.is_none());
        let Some(worker) = live.find_map(|it| worker_from_pb(it.worker.clone()).ok()) else {
            return Ok(());
        };
        let has_others = listed.iter().any(|it| !it.is_program());
        let others = match has_others {
            true if self.skip_run_workers => return Ok(()),
            true => ". To restore only the job's other workers, add --skip-run-workers",
            false => "",
        };
        Err(self.refusal(format!(
            "{worker} would be left out, because it is a worker of `dos-cluster run`. `dos-cluster \
             restore {worker} --copy` gives its files, and `dos-cluster job rewind` returns such \
             workers to an earlier state{others}"
        )))
    }

    /// Refuses to restore only the chosen `workers` if a removed worker had reached their checkpoint.
    /// This is for a restore without a rollback. In a rollback, the servers choose the workers.
    pub(super) async fn refuse_removed_workers(
        &self,
        client: &Client,
        listed: &[pb::WorkerStat],
        workers: &[WorkerRef],
    ) -> Result<(), ClientError> {
        let removed = listed.iter().filter_map(|it| {
            let worker = worker_from_pb(it.worker.clone()).ok()?;
            let newest = checkpoint_id_from_pb(it.newest_checkpoint).ok()?;
            let is_left_out = it.retired_at_unix_ms.is_some() && !workers.contains(&worker);
            is_left_out.then_some((newest, worker))
        });
        let Some(((newest, removed), first)) = removed.max().zip(workers.first()) else {
            return Ok(());
        };

        let checkpoint = client.checkpoint_now(first, self.point).await?;
        match checkpoint.and_then(|it| checkpoint_id_from_pb(it.id).ok()) {
            Some(id) if id <= newest => Err(self.refusal(format!(
                "{removed} would be left out, although it was removed only at or after checkpoint \
                 {id}. Restore each worker that the job needs with `dos-cluster restore \
                 JOB/WORKER --at {id}`"
            ))),
            _ => Ok(()),
        }
    }

    fn refusal(&self, why: String) -> ClientError {
        ClientError::Refused {
            what: format!("restore job {}", self.job),
            why,
        }
    }
}
