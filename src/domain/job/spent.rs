//! The ids of discarded checkpoints, which the job's workers may not use again.
//!
//! A publisher that was told such an id may wait for it at any later time. If the id came back, the
//! wait would confirm work that the rollback has discarded.

use super::{Recovery, has, sorted};
use crate::{
    domain::{
        CheckpointId, JobName, Rejected, State, StoreChange, Worker, WorkerId, wire::message,
    },
    pb,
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

    /// The rollback epochs in which ids are spent.
    pub(super) fn spent_epochs(&self) -> impl Iterator<Item = u64> {
        self.spent.iter().map(|it| it.up_to.rollback_epoch)
    }
}

impl State {
    /// Records the ids that some workers are about to lose by going back to checkpoint `to`.
    /// Wallaroo's workers choose their ids themselves, and do use them again.
    pub(in crate::domain) fn spend_ids(
        &mut self,
        job: &JobName,
        (mut workers, to): (Vec<WorkerId>, Option<CheckpointId>),
        changes: &mut Vec<StoreChange>,
    ) {
        let made = workers
            .iter()
            .filter_map(|it| self.workers[it].newest_checkpoint());
        let newest = made.filter(|it| !it.found).map(|it| it.id).max();
        let Some(up_to) = newest.filter(|_| newest > to && self.needs_consent()) else {
            return;
        };

        // An independent worker that goes back alone does not hold the slower ones up.
        let recovery = self.recovery(job);
        if workers.len() > 1 || !recovery.is_independent {
            workers.clear();
        }
        let mut spent = recovery.spent.clone();
        spent.retain(|it| {
            let is_replaced = it.up_to <= up_to && (workers.is_empty() || it.workers == workers);
            let is_gone = |id| !self.workers.contains_key(id);
            !is_replaced && (it.workers.is_empty() || !it.workers.iter().all(is_gone))
        });
        if spent.iter().all(|it| it.workers != workers) {
            spent.push(SpentIds { up_to, workers });
        }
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

    /// Refuses a new checkpoint that has the id of a discarded one.
    pub(in crate::domain) fn check_not_spent(
        &self,
        worker: &Worker,
        id: CheckpointId,
    ) -> Result<(), Rejected> {
        match self.recovery(&worker.name.job).spent_up_to(worker.id) {
            Some(newest) if id <= newest => Err(Rejected::CheckpointDiscarded {
                worker: worker.name.clone(),
                id,
                newest,
            }),
            _ => Ok(()),
        }
    }
}

message! { SpentIds = pb::StoredSpentIds { up_to, workers } }
