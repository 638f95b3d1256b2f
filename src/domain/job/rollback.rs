//! Returns all workers of a job to one checkpoint, in one log entry.

use std::ops::Bound::{Excluded, Unbounded};

use super::{Discard, Refusal, has, sorted};
use crate::{
    domain::{
        CheckpointId, JobName, Offset, Rejected, State, StoreChange, TakeoverInfo, Worker,
        WorkerId,
        token::EPOCHS_SKIPPED,
        wire::{checkpoint_id_from_pb, message},
    },
    pb,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rollback {
    /// `None`: the job's beginning.
    pub(crate) checkpoint: Option<CheckpointId>,
    /// The rollback epoch in which the job goes on.
    pub(crate) rollback_epoch: u64,
    /// The workers that the checkpoint consists of.
    pub(crate) workers: Vec<WorkerId>,
    /// Those of them that nobody has restored or opened since.
    pub(crate) waiting: Vec<WorkerId>,
    /// The workers that had joined after the checkpoint.
    pub(crate) retired: Vec<WorkerId>,
    /// The workers that had left after the checkpoint.
    pub(crate) returned: Vec<WorkerId>,
    /// How many workers of the checkpoint were deleted for good.
    pub(crate) deleted: u64,
}

fn newest(worker: &Worker) -> Option<CheckpointId> {
    worker.newest_checkpoint().map(|it| it.id)
}

impl State {
    /// The rollback that answers a request. That is the last one, if it has done the same.
    pub(crate) fn plan_rollback(
        &self,
        job: &JobName,
        target: &pb::RollbackTarget,
    ) -> Result<Rollback, Refusal> {
        let last = self.recovery(job).rollback.as_ref();
        let named = self.named_checkpoint(job, target)?;
        let failed = target.failed_rollback_epoch;
        if let Some(last) = last.filter(|it| failed.is_some_and(|own| own < it.rollback_epoch)) {
            // A restore at that rollback's checkpoint would now discard confirmed ones.
            if self.line_id(job) > last.checkpoint && last.waiting != last.workers {
                let why = "that epoch was rolled back already, and the job has completed a checkpoint since";
                return Err(Refusal::Other(why.into()));
            }
            if named.is_some() && named != last.checkpoint {
                let why = "another rollback came first, and went to another checkpoint";
                return Err(Refusal::Other(why.into()));
            }
            return Ok(last.clone());
        }

        let checkpoint = named.or(self.line_id(job));
        if let Some(last) = last.filter(|it| it.checkpoint == checkpoint && failed.is_none())
            && self.is_awaited(job, last, target.worker.as_deref())
        {
            return Ok(last.clone());
        }

        let all = match checkpoint {
            Some(id) => self.workers_of_target(job, id, target)?,
            None => self.workers_at_beginning(job, target)?,
        };
        for worker in self.workers_of(job) {
            if let Some(why) = self.harm_of_rollback(worker, checkpoint) {
                return Err(Refusal::Other(why));
            }
        }

        let made = self
            .workers_of(job)
            .filter_map(newest)
            .map(|it| it.rollback_epoch);
        let used = made
            .chain(failed)
            .chain(last.map(|it| it.rollback_epoch))
            .max();
        // A cluster that was lost may have given rollback epochs that this one does not know of.
        let skipped = self.counters.first_epoch.era() * EPOCHS_SKIPPED;
        let rollback_epoch = used.unwrap_or(0).max(skipped).checked_add(1);
        let kept = all.iter().filter_map(|it| self.workers.get(it));
        let workers = sorted(kept.clone().map(|it| it.id));
        Ok(Rollback {
            checkpoint,
            rollback_epoch: rollback_epoch
                .ok_or_else(|| Refusal::Other("no larger rollback epoch is left".into()))?,
            waiting: workers.clone(),
            retired: sorted(
                self.roster_of(job)
                    .map(|it| it.id)
                    .filter(|it| !has(&all, *it)),
            ),
            returned: sorted(kept.filter(|it| !it.is_in_roster()).map(|it| it.id)),
            deleted: (all.len() - workers.len()) as u64,
            workers,
        })
    }

    fn named_checkpoint(
        &self,
        job: &JobName,
        target: &pb::RollbackTarget,
    ) -> Result<Option<CheckpointId>, Refusal> {
        self.job_checkpoints(job)?;
        match &target.savepoint {
            Some(name) => self.checkpoint_of_savepoint(job, name).map(Some),
            None => Ok(checkpoint_id_from_pb(target.checkpoint).ok()),
        }
    }

    /// Whether nothing that the caller may have lost has happened since a rollback.
    fn is_awaited(&self, job: &JobName, last: &Rollback, caller: Option<&str>) -> bool {
        match self
            .workers_of(job)
            .find(|it| Some(it.name.worker.as_str()) == caller)
        {
            Some(own) if own.is_in_roster() => has(&last.waiting, own.id),
            Some(own) => has(&last.retired, own.id),
            None => {
                last.waiting == last.workers
                    && last.workers == sorted(self.roster_of(job).map(|it| it.id))
            }
        }
    }

    fn workers_of_target(
        &self,
        job: &JobName,
        id: CheckpointId,
        target: &pb::RollbackTarget,
    ) -> Result<Vec<WorkerId>, Rejected> {
        let recovery = self.recovery(job);
        let mut saved = recovery.savepoints.iter().filter(|it| !it.is_lost);
        let saved = saved.rfind(|it| match &target.savepoint {
            Some(name) => it.name == *name,
            None => it.checkpoint == Some(id),
        });
        let recorded = recovery
            .recorded_workers(id)
            .or(saved.map(|it| &*it.workers));
        let mut workers = self.workers_at(job, id, recorded);
        workers.extend(saved.into_iter().flat_map(|it| &it.workers));
        let workers = sorted(
            workers
                .into_iter()
                .filter(|it| !self.leases.contains_key(it)),
        );

        let mut kept = workers
            .iter()
            .filter_map(|it| self.workers.get(it))
            .peekable();
        if kept.peek().is_none() {
            return Err(Rejected::NoRecoveryLine {
                job: job.clone(),
                late: Vec::new(),
            });
        }
        match kept.find(|it| !it.checkpoints.contains_key(&id)) {
            Some(lacks) => Err(Rejected::UnknownCheckpoint {
                worker: lacks.name.clone(),
                id,
            }),
            None => Ok(workers),
        }
    }

    fn workers_at_beginning(
        &self,
        job: &JobName,
        target: &pb::RollbackTarget,
    ) -> Result<Vec<WorkerId>, Refusal> {
        let workers = sorted(self.roster_of(job).map(|it| it.id));
        if !target.allow_empty || workers.is_empty() {
            self.line(job)?;
        }
        if self.recovery(job).has_lost_line {
            return Err(Refusal::Other(
                "it has lost a recovery line, so it is not emptied. `restore --all --at latest` \
                 gives its newest bytes, and `job rm --now` deletes them"
                    .into(),
            ));
        }
        Ok(workers)
    }

    /// Carries a planned rollback out, unless it is done.
    pub(in crate::domain) fn roll_back_job(
        &mut self,
        job: &JobName,
        plan: Rollback,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        if self.recovery(job).rollback.as_ref() == Some(&plan) {
            return;
        }
        self.record_roster(job, changes);
        let discard = Discard {
            after: plan.checkpoint,
            newest_dropped: self.workers_of(job).filter_map(newest).max(),
            log_index: by.log_index,
            ..Discard::default()
        };

        // The other workers keep their bytes for now: they may have nothing to do with the job.
        let others = self.workers_of(job).filter(|it| {
            !has(&plan.workers, it.id)
                && !self.leases.contains_key(&it.id)
                && (it.is_in_roster() || newest(it) > plan.checkpoint)
        });
        let others: Vec<_> = others.map(|it| it.id).collect();
        for id in &others {
            self.drop_checkpoints_after(*id, plan.checkpoint, changes);
        }
        for id in &plan.workers {
            self.cut_back(*id, plan.checkpoint, changes);
        }

        // The roster changes only now, or it would complete checkpoints that are discarded.
        for id in &plan.workers {
            self.rejoin(*id, changes);
            self.fence_worker(*id, by.clone(), changes);
        }
        for id in &plan.retired {
            self.retire(*id, by.clone(), changes);
        }

        let earlier = self.recovery(job).left_out.iter().copied();
        let left_out = sorted(
            earlier
                .filter(|it| self.workers.contains_key(it))
                .chain(others),
        );
        self.change_recovery(job, changes, |it| {
            it.add_discard(discard);
            it.left_out = left_out;
            it.rollback = Some(plan);
            it.has_lost_line = false;
            it.end_removal();
        });
    }

    fn drop_checkpoints_after(
        &mut self,
        id: WorkerId,
        last: Option<CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        let later = self.workers[&id]
            .checkpoints
            .range((last.map_or(Unbounded, Excluded), Unbounded));
        let later: Vec<_> = later.map(|(id, _)| *id).collect();
        self.drop_checkpoints(id, later, changes);
    }

    /// Returns a worker to a checkpoint that it has, or to its beginning.
    fn cut_back(&mut self, id: WorkerId, to: Option<CheckpointId>, changes: &mut Vec<StoreChange>) {
        if let Some(to) = to {
            let point = self.workers[&id].checkpoints[&to].clone();
            return self.roll_back(id, &point, changes);
        }
        self.drop_checkpoints_after(id, None, changes);
        for journal in self.workers[&id].journals.clone().into_values() {
            self.cut_journal(journal, Offset::ZERO, changes);
        }
    }

    /// Lets a worker that a rollback has retired join again, without the discarded run's writes.
    pub(in crate::domain) fn reset_if_left_out(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        if has(&self.recovery(&worker.name.job).left_out, id) && !self.leases.contains_key(&id) {
            self.cut_back(id, newest(worker), changes);
            changes.extend(
                self.workers[&id]
                    .journals
                    .values()
                    .copied()
                    .map(StoreChange::Journal),
            );
        }
    }

    /// Notes that a worker was restored or opened.
    pub(in crate::domain) fn note_active(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let job = &self.workers[&id].name.job;
        let recovery = self.recovery(job);
        if has(&recovery.left_out, id) || recovery.rollback.iter().any(|it| has(&it.waiting, id)) {
            self.change_recovery(&job.clone(), changes, |recovery| {
                recovery.left_out.retain(|it| *it != id);
                if let Some(rollback) = &mut recovery.rollback {
                    rollback.waiting.retain(|it| *it != id);
                }
            });
        }
    }
}

message! { Rollback = pb::StoredRollback {
    checkpoint, rollback_epoch, workers, waiting, retired, returned, deleted
} }
