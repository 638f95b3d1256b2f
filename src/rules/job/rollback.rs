//! Returns all workers of a job to one checkpoint, in one log entry.

use std::ops::Bound::{Excluded, Unbounded};

use super::{Discard, Recovery, Refusal, Removal, Roster, Savepoint, has, sorted};
use crate::{
    domain::{
        CheckpointId, JobName, Offset, Rejected, TakeoverInfo, WorkerId, WorkerKind,
        wire::{checkpoint_id_from_pb, message},
    },
    pb::{self, KindSource},
    rules::{State, StoreChange, Worker, kinds::Action},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rollback {
    /// `None`: the job's beginning.
    pub(crate) checkpoint: Option<CheckpointId>,
    /// The rollback epoch in which the job goes on.
    pub(crate) rollback_epoch: u64,
    /// The workers that the checkpoint consists of.
    pub(crate) workers: Vec<WorkerId>,
    /// Those of them that nobody has restored, and that have not written since.
    pub(crate) waiting: Vec<WorkerId>,
    /// The workers that had joined after the checkpoint.
    pub(crate) retired: Vec<WorkerId>,
    /// The workers that had left after the checkpoint.
    pub(crate) returned: Vec<WorkerId>,
    /// How many workers of the checkpoint were deleted for good.
    pub(crate) deleted: u64,
    /// The newest confirmed checkpoint that the rollback discards.
    pub(crate) discarded_line: Option<CheckpointId>,
    /// Set if a removed job comes back: its place among the removals before the rollback.
    pub(crate) removal: Option<u64>,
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
        self.check_asker(job, target.worker.as_deref())?;
        let failed = target.failed_rollback_epoch;
        if let Some(last) = last.filter(|it| failed.is_some_and(|own| own < it.rollback_epoch)) {
            // A restore at that rollback's checkpoint would now discard confirmed ones.
            let line = self.line_id(job).or(self.removed_line(job));
            if line > last.checkpoint && last.waiting != last.workers {
                let why = "the job was already rolled back from that rollback epoch, and has \
                    completed a checkpoint since";
                return Err(Refusal::Other(why.into()));
            }
            if named.is_some() && named != last.checkpoint {
                let why = "another rollback came first, and went to another checkpoint";
                return Err(Refusal::Other(why.into()));
            }
            return Ok(last.clone());
        }

        let (checkpoint, place) = self.choose_checkpoint(job, named, target);
        let removal = place.map(|it| &self.recovery(job).removals[it]);
        if let Some(last) = last.filter(|it| it.checkpoint == checkpoint && failed.is_none())
            && self.is_awaited(job, last, target.worker.as_deref())
        {
            return Ok(last.clone());
        }

        let all = match checkpoint {
            Some(id) => self.workers_of_target(job, id, target, removal)?,
            None => self.workers_at_beginning(job, target)?,
        };
        let concerned = self.workers_of(job);
        for worker in concerned.filter(|it| has(&all, it.id) || !self.is_spared(it, removal)) {
            if let Some(why) = self.harm_of_rollback(worker, checkpoint) {
                return Err(Refusal::Other(why));
            }
        }

        let made = self
            .workers_of(job)
            .filter_map(newest)
            .map(|it| it.rollback_epoch);
        let used = made
            .chain(self.recovery(job).spent_epochs())
            .chain(failed)
            .chain(last.map(|it| it.rollback_epoch))
            .max();
        let skipped = self.skipped_rollback_epochs();
        let rollback_epoch = used.unwrap_or(0).max(skipped).checked_add(1);
        let kept = all.iter().filter_map(|it| self.workers.get(it));
        let workers = sorted(kept.clone().map(|it| it.id));
        let mut present = sorted(self.roster_of(job).map(|it| it.id));
        let removed = removal.into_iter().flat_map(|it| &it.workers);
        let is_kept = |id: &&WorkerId| {
            self.workers.contains_key(id) && (self.is_member(**id) || !self.records_kinds())
        };
        present.extend(removed.filter(is_kept));
        Ok(Rollback {
            checkpoint,
            rollback_epoch: rollback_epoch.ok_or_else(|| {
                Refusal::Other(
                    "the job's rollback epoch has reached its maximum, so the job cannot be \
                     rolled back again"
                        .into(),
                )
            })?,
            waiting: workers.clone(),
            retired: sorted(present.into_iter().filter(|it| !has(&all, *it))),
            returned: sorted(kept.filter(|it| !it.is_in_roster()).map(|it| it.id)),
            deleted: (all.len() - workers.len()) as u64,
            discarded_line: self.discarded_line(job, checkpoint, &workers, place.is_some()),
            removal: place.map(|it| it as u64),
            workers,
        })
    }

    /// Refuses a rollback for the start of a worker that is removed, or is no member.
    fn check_asker(&self, job: &JobName, name: Option<&str>) -> Result<(), Rejected> {
        let is_asker = |it: &&Worker| Some(it.name.worker.as_str()) == name;
        if let Some(asker) = self.workers_of(job).find(is_asker) {
            asker.check_not_removed()?;
            self.check_kind(asker, Action::GoBack)?;
        }
        Ok(())
    }

    /// The checkpoint that a rollback goes to. If that is one of a removed job, also its removal.
    fn choose_checkpoint(
        &self,
        job: &JobName,
        named: Option<CheckpointId>,
        target: &pb::RollbackTarget,
    ) -> (Option<CheckpointId>, Option<usize>) {
        if let Some(id) = named {
            return (named, self.removal_with(job, id, target));
        }
        if let Some(line) = self.own_line(job) {
            return (Some(line), None);
        }

        let recovery = self.recovery(job);
        let is_asker = |it: &Worker| Some(it.name.worker.as_str()) == target.worker.as_deref();
        let of_asker = self
            .workers_of(job)
            .find(|it| is_asker(it))
            .and_then(|it| recovery.removal_of(it.id));
        let Some(place) = of_asker.or(recovery.removals.len().checked_sub(1)) else {
            return (None, None);
        };

        // The start of a new job under the same name must not bring the removed one back.
        let removal = &recovery.removals[place];
        let mut new = self.roster_of(job).filter(|it| !removal.has_member(it.id));
        match self.return_point(job, removal) {
            Some(id) if !new.any(|it| target.allow_empty || is_asker(it)) => {
                (Some(id), Some(place))
            }
            _ => (None, None),
        }
    }

    /// The removed job that a named checkpoint belongs to. New workers may have taken that job's
    /// name and made the same ids, and then theirs are meant.
    fn removal_with(
        &self,
        job: &JobName,
        id: CheckpointId,
        target: &pb::RollbackTarget,
    ) -> Option<usize> {
        let (recovery, mut roster) = (self.recovery(job), self.roster_of(job));
        if let Some(saved) = target.savepoint.as_ref().and(self.saved(job, id, target)) {
            let place = saved.workers.iter().find_map(|it| recovery.removal_of(*it));
            return place.filter(|_| !roster.any(|it| has(&saved.workers, it.id)));
        }

        let is_present = roster.any(|it| it.checkpoints.contains_key(&id))
            || recovery.rosters.iter().any(|it| it.has_completed(id));
        let place = recovery
            .removals
            .iter()
            .rposition(|it| it.roster_at(id).is_some());
        place
            .or(recovery.removals.len().checked_sub(1))
            .filter(|_| !is_present)
    }

    /// Whether a worker belongs to a removed job, other than the one that is `returning`.
    fn is_spared(&self, worker: &Worker, returning: Option<&Removal>) -> bool {
        !worker.is_in_roster()
            && self
                .recovery(&worker.name.job)
                .removal_of(worker.id)
                .is_some()
            && !returning.is_some_and(|it| it.has_member(worker.id))
    }

    /// The newest confirmed checkpoint that a rollback of these workers discards.
    fn discarded_line(
        &self,
        job: &JobName,
        to: Option<CheckpointId>,
        workers: &[WorkerId],
        returns_removed: bool,
    ) -> Option<CheckpointId> {
        let recovery = self.recovery(job);
        let present = self.own_line(job);
        let removed = workers
            .iter()
            .map(|it| self.removed_line_of(&self.workers[it]));
        let newest = removed
            .chain([present, recovery.reopened_line])
            .max()
            .flatten();

        // A removed job replaces all checkpoints of the new workers that have taken its name.
        let replaced = present.filter(|_| returns_removed);
        let discarded = newest.filter(|_| newest > to).or(replaced);
        discarded.filter(|_| self.records_rollbacks())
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
                // A worker may have joined, made a checkpoint and left again.
                let members = self.workers_of(job).filter(|it| it.kind.is_member());
                let mut made = members.filter_map(newest);
                let is_later = |id: CheckpointId| id.rollback_epoch >= last.rollback_epoch;
                last.waiting == last.workers
                    && last.workers == sorted(self.roster_of(job).map(|it| it.id))
                    && !(self.records_kinds() && made.any(is_later))
            }
        }
    }

    /// The savepoint that a target names, or else one of its checkpoint.
    fn saved(
        &self,
        job: &JobName,
        id: CheckpointId,
        target: &pb::RollbackTarget,
    ) -> Option<&Savepoint> {
        let savepoints = self.recovery(job).savepoints.iter();
        savepoints
            .filter(|it| !it.is_lost)
            .rfind(|it| match &target.savepoint {
                Some(name) => it.name == *name,
                None => it.checkpoint == Some(id),
            })
    }

    fn workers_of_target(
        &self,
        job: &JobName,
        id: CheckpointId,
        target: &pb::RollbackTarget,
        removal: Option<&Removal>,
    ) -> Result<Vec<WorkerId>, Rejected> {
        let recovery = self.recovery(job);

        // A removed job's savepoint may have the id of another job's checkpoint, and vice versa.
        let is_of_job = |id: &WorkerId| match removal {
            Some(removal) => removal.has_member(*id),
            None => self
                .workers
                .get(id)
                .is_none_or(|it| !self.is_spared(it, None)),
        };
        let saved = self
            .saved(job, id, target)
            .filter(|it| target.savepoint.is_some() || it.workers.iter().any(is_of_job));
        let of_saved = saved.map(|it| &*it.workers);
        let mut workers = match removal {
            Some(it) => of_saved.map_or_else(|| self.removed_workers_at(it, id), Vec::from),
            None => self.workers_at(job, id, recovery.recorded_workers(id).or(of_saved)),
        };
        workers.extend(saved.into_iter().flat_map(|it| &it.workers));
        let workers = sorted(workers.into_iter().filter(|it| self.is_member(*it)));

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
                "the job has lost its recovery line, so a rollback would discard all its data. To \
                 restore the newest data, use `restore --all --at latest`. To delete the data, \
                 use `job rm --now`"
                    .into(),
            ));
        }
        Ok(workers)
    }

    /// Carries a planned rollback out, unless it is done. The worker `asker` has requested it.
    pub(in crate::rules) fn roll_back_job(
        &mut self,
        job: &JobName,
        (plan, asker): (Rollback, Option<&str>),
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

        let mut removal = None;
        if let Some(place) = plan.removal.and_then(|it| usize::try_from(it).ok()) {
            self.end_waits(job, None, by.log_index, changes);
            self.change_recovery(job, changes, |it| removal = Some(it.removals.remove(place)));
        }
        for id in removal.iter().flat_map(|it| &it.others) {
            self.undo_removal_of(*id, changes);
        }

        // The other workers keep their bytes for now: they may have nothing to do with the job.
        let others = self.workers_of(job).filter(|it| {
            !has(&plan.workers, it.id)
                && it.kind.is_member()
                && !self.is_spared(it, removal.as_ref())
                && (it.is_in_roster() || newest(it) > plan.checkpoint)
        });
        let others: Vec<_> = others.map(|it| it.id).collect();
        for id in &others {
            let worker = &self.workers[id];
            // The ids of a job that is replaced must not pass for those of the one that returns.
            let kept = match removal.as_ref().is_some_and(|it| !it.has_member(*id)) {
                true if self.needs_consent() => self.pinned(worker).map(|it| it.1.id).max(),
                _ => plan.checkpoint,
            };
            let last = kept.max(self.removed_line_of(worker));
            self.drop_checkpoints_after(*id, last, changes);
        }
        for id in &plan.workers {
            self.cut_back(*id, plan.checkpoint, changes);
        }

        // A job with a line lets no other removed job return with one of these workers.
        let reinstate = |recovery: &mut Recovery| {
            if let Some((removal, id)) = removal.as_ref().zip(plan.checkpoint) {
                let last = Roster::at(id, plan.workers.clone());
                recovery.reinstate_rosters(removal.rosters.clone(), last);
            }
        };
        self.change_recovery(job, changes, reinstate);

        // The roster changes only now, or it would complete checkpoints that are discarded.
        let fenced = [&*plan.workers, &*plan.retired].concat();
        self.record_fenced(job, (fenced, asker), changes, |state, changes| {
            for id in &plan.workers {
                state.rejoin(*id, changes);
                state.fence_worker(*id, by.clone(), changes);
            }
            for id in &plan.retired {
                state.leave_by_rollback(*id, by, changes);
            }
        });

        let earlier = self.recovery(job).left_out.iter().copied();
        let left_out = sorted(
            earlier
                .filter(|it| self.workers.contains_key(it))
                .chain(others.into_iter().filter(|it| self.is_member(*it))),
        );
        self.change_recovery(job, changes, |it| {
            // The workers that were retired above belong to none of a returning job's checkpoints.
            reinstate(it);
            it.add_discard(discard);
            it.left_out = left_out;
            it.rollback = Some(plan.clone());
            it.has_lost_line = false;
            it.reopened_line = None;
            it.note_running();
        });
        self.note_retry(job, asker, by.at_unix_ms, changes);
    }

    /// Takes a worker out that has joined after the rollback's checkpoint. One that was a plain writer or a
    /// mirror before is that again, because the bytes of a retired worker expire.
    fn leave_by_rollback(
        &mut self,
        id: WorkerId,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        let earlier_kind = match worker.kind_source {
            KindSource::Upgrade | KindSource::Change => Some(WorkerKind::Writer),
            KindSource::Mirror => Some(WorkerKind::Mirror),
            _ => None,
        };
        if let Some(kind) = earlier_kind.filter(|_| worker.checkpoints.is_empty()) {
            self.change_kind(id, kind, changes);
            self.fence_worker(id, by.clone(), changes);
        } else {
            self.retire(id, by.clone(), changes);
        }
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
    pub(in crate::rules) fn reset_if_left_out(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        if self.recovery(&worker.name.job).is_left_out(id) && worker.kind.is_member() {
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

    /// Notes that a worker was restored or has written, so that the last rollback no longer waits for it.
    pub(in crate::rules) fn note_active(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let job = &self.workers[&id].name.job;
        let mut rollback = self.recovery(job).rollback.iter();
        if rollback.any(|it| has(&it.waiting, id)) {
            self.change_recovery(&job.clone(), changes, |recovery| {
                if let Some(rollback) = &mut recovery.rollback {
                    rollback.waiting.retain(|it| *it != id);
                }
            });
        }
    }

    /// Notes that a worker keeps the bytes that it has now, although a rollback has retired it.
    pub(in crate::rules) fn forget_left_out(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let job = &self.workers[&id].name.job;
        if self.recovery(job).is_left_out(id) {
            self.change_recovery(&job.clone(), changes, |it| {
                it.left_out.retain(|it| *it != id)
            });
        }
    }
}

impl Recovery {
    pub(in crate::rules) fn is_left_out(&self, worker: WorkerId) -> bool {
        has(&self.left_out, worker)
    }
}

message! { Rollback = pb::StoredRollback {
    checkpoint, rollback_epoch, workers, waiting, retired, returned, deleted, discarded_line,
    removal
} }
