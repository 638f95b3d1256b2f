//! The ids of discarded checkpoints, which the job's workers may not use again.
//!
//! A publisher that was told such an id may wait for it at any later time. If the id came back, the
//! wait would confirm work that the rollback has discarded.

use super::{Recovery, Rollback, discards::following, has, sorted};
use crate::{
    domain::{CheckpointId, JobName, Rejected, WorkerId, wire::message},
    pb,
    rules::{State, StoreChange, Worker},
};

/// The next checkpoints of these workers must be newer than `up_to`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SpentIds {
    up_to: CheckpointId,
    /// Empty: all workers of the job, also those that join later.
    pub(super) workers: Vec<WorkerId>,
}

impl Recovery {
    pub(super) fn spent_up_to(&self, worker: WorkerId) -> Option<CheckpointId> {
        let applies = |it: &&SpentIds| it.workers.is_empty() || has(&it.workers, worker);
        self.spent.iter().filter(applies).map(|it| it.up_to).max()
    }

    /// Whether the job's last rollback has fenced a worker, and nobody has taken it over since.
    fn is_unrestored(&self, worker: &Worker) -> bool {
        let fenced_at = worker.succession.log_index;
        self.rollback.iter().any(|it| has(&it.workers, worker.id))
            && self
                .discards
                .iter()
                .any(|it| it.workers.is_empty() && it.log_index == fenced_at && fenced_at > 0)
    }

    /// The rollback epochs in which ids are spent.
    pub(super) fn spent_epochs(&self) -> impl Iterator<Item = u64> {
        self.spent.iter().map(|it| it.up_to.rollback_epoch)
    }
}

impl State {
    /// Records the ids of a worker that is about to lose its newest checkpoint. Wallaroo's workers
    /// choose their ids themselves, and do use them again.
    pub(in crate::rules) fn spend_ids(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let worker = &self.workers[&id];
        let job = &worker.name.job.clone();
        let recovery = self.recovery(job);
        let newest = worker.newest_checkpoint().filter(|it| !it.found);
        let counts = self.needs_consent() && worker.kind.is_member();
        let newest = newest.map(|it| it.id).filter(|_| counts);
        let Some(up_to) = newest.filter(|_| newest > recovery.spent_up_to(id)) else {
            return;
        };

        // An independent worker does not hold the slower ones up, nor does a removed job a new one.
        let is_removed = !worker.is_in_roster() && recovery.removal_of(id).is_some();
        let workers = match recovery.is_independent || is_removed {
            true => vec![id],
            false => Vec::new(),
        };
        let mut spent = recovery.spent.clone();
        spent.retain(|it| {
            let is_replaced = it.up_to <= up_to && (workers.is_empty() || it.workers == workers);
            let is_gone = |id| !self.workers.contains_key(id);
            !is_replaced && (it.workers.is_empty() || !it.workers.iter().all(is_gone))
        });
        spent.push(SpentIds { up_to, workers });
        self.change_recovery(job, changes, |it| it.spent = spent);
    }

    /// Ties the job's spent ids to its present workers, so that a new job of its name may use them.
    pub(super) fn set_spent_ids_aside(&mut self, job: &JobName, changes: &mut Vec<StoreChange>) {
        let spent = &self.recovery(job).spent;
        if let Some(place) = spent.iter().position(|it| it.workers.is_empty()) {
            let workers = sorted(self.workers_of(job).map(|it| it.id));
            self.change_recovery(job, changes, |it| it.spent[place].workers = workers);
        }
    }

    /// Refuses a new checkpoint that has the id of a discarded one. After a rollback of the job, a
    /// higher number is not enough if the worker may have missed the rollback, and left a gap.
    pub(in crate::rules) fn check_not_spent(
        &self,
        worker: &Worker,
        id: CheckpointId,
    ) -> Result<(), Rejected> {
        let recovery = self.recovery(&worker.name.job);
        let spent = recovery.spent_up_to(worker.id);
        let may_have_missed = |rollback: &&Rollback| {
            let is_first = worker.newest_checkpoint().map(|it| it.id) <= rollback.checkpoint;
            id.rollback_epoch < rollback.rollback_epoch
                && (rollback.checkpoint < spent || is_first && recovery.is_unrestored(worker))
        };
        let missed = recovery.rollback.as_ref().filter(may_have_missed);
        if missed.is_none() && spent < Some(id) {
            return Ok(());
        }

        let rollback_epoch = missed.map_or(id.rollback_epoch, |it| it.rollback_epoch);
        let next = CheckpointId {
            rollback_epoch,
            ..id
        };
        Err(Rejected::CheckpointDiscarded {
            worker: worker.name.clone(),
            id,
            next: spent.map_or(next, |it| following(it).max(next)),
        })
    }
}

message! { SpentIds = pb::StoredSpentIds { up_to, workers } }
