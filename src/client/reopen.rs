//! Lets an instance of a worker go on after its job was stopped and started.

use super::{Client, ClientError, OpenOptions};
use crate::{
    domain::{Epoch, Rejected, WorkerRef},
    pb,
};

impl Client {
    /// Attaches to a worker, like [`Client::open_worker_with`] with the epoch that the caller holds. If
    /// only stops of the job have ended that epoch, returns the current one, with which the caller
    /// goes on. Writes are still refused until the job is started. Safe to repeat.
    ///
    /// # Errors
    /// `Rejected` with `EpochFenced` after a takeover, a rollback or a removal; or as any call.
    pub async fn reopen_worker(
        &self,
        worker: &WorkerRef,
        mut options: OpenOptions,
    ) -> Result<(Epoch, bool), ClientError> {
        let held = options.epoch;
        loop {
            let opened = self.open_worker_with(worker, options.clone()).await;
            let refusal = opened.as_ref().err().and_then(ClientError::rejected);
            if !matches!(refusal, Some(Rejected::EpochFenced { .. })) {
                return opened;
            }
            match self.stat_worker(worker).await? {
                Some(stat)
                    if Some(Epoch(stat.epoch)) > options.epoch
                        && held.is_some_and(|it| stat.was_only_stopped_since(it)) =>
                {
                    options.epoch = Some(Epoch(stat.epoch));
                }
                _ => return opened,
            }
        }
    }
}

impl pb::WorkerStat {
    /// Whether stops of the job have ended this epoch, and nothing else has fenced the worker since.
    pub(crate) fn was_only_stopped_since(&self, held: Epoch) -> bool {
        self.stops
            .is_some_and(|it| (it.from_epoch..self.epoch).contains(&held.0))
    }
}

impl pb::ListWorkersResponse {
    /// Whether the cluster's last restore went to an earlier state on purpose.
    pub(crate) fn is_of_chosen_state(&self) -> bool {
        let era = Epoch(self.abandoned_below_epoch).era();
        era > 0 && era == Epoch(self.first_epoch).era()
    }
}
