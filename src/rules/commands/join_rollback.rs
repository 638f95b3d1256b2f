//! Takes a worker over at the checkpoint of its job's rollback, unless that rollback is over.

use super::{Outcome, Takeover};
use crate::{
    domain::{Addresses, Consent, Epoch, Rejected, RestorePoint, WorkerRef, wire::message},
    pb,
    rules::{State, StoreChange},
};

/// A [`Takeover`] that belongs to one rollback. It never discards anything: the rollback has
/// truncated the journals, and the command is refused once the worker has written again.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinRollback {
    pub(crate) worker: WorkerRef,
    pub(crate) rollback_epoch: u64,
    pub(crate) expected_epoch: Option<Epoch>,
    pub(crate) by: String,
    pub(crate) at_unix_ms: u64,
    pub(crate) endpoint: Option<Addresses>,
}

impl State {
    pub(in crate::rules) fn join_rollback(
        &mut self,
        log_index: u64,
        it: &JoinRollback,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&it.worker)?;
        let (id, rollback) = (worker.id, &self.recovery(&it.worker.job).rollback);
        if self.check_join(worker, it.rollback_epoch).is_err() {
            return Ok(Outcome::JobUnchanged);
        }

        let checkpoint = rollback.as_ref().and_then(|it| it.checkpoint);
        let takeover = Takeover {
            worker: it.worker.clone(),
            expected_epoch: it.expected_epoch,
            point: checkpoint.map_or(RestorePoint::Latest, RestorePoint::Checkpoint),
            by: it.by.clone(),
            at_unix_ms: it.at_unix_ms,
            endpoint: it.endpoint.clone(),
            consent: Some(Consent::ALL),
        };
        let taken = self.take_over(log_index, &takeover, changes)?;
        self.note_joined(id, changes);
        Ok(taken)
    }
}

message! { JoinRollback = pb::JoinRollback {
    worker, rollback_epoch, expected_epoch, by, at_unix_ms, endpoint
} }
