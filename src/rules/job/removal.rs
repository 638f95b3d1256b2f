//! `job rm`, and the way back from it.
//!
//! A removal retires all workers, and sets the job's rosters aside. That ends the recovery line, so
//! that new workers can take the job's name. The removed job comes back as a whole: by a rollback,
//! or as soon as one of its members is revived or restored. A single worker would otherwise
//! complete checkpoints that lack the state of the others. Once new workers have taken the name,
//! only a rollback brings the removed job back.

use super::{Recovery, Roster, has, sorted};
use crate::{
    domain::{
        CheckpointId, JobName, Rejected, TakeoverInfo, WorkerId, WorkerKind, rejected::what,
        wire::message,
    },
    pb,
    rules::{State, StoreChange, Worker},
};

/// How many removed jobs of one name can be brought back.
const REMOVALS_MAX: usize = 16;

/// A job as it was when `job rm` removed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(super) workers: Vec<WorkerId>,
    pub(super) rosters: Vec<Roster>,
    /// `None` if the job had no recovery line, or a worker has lost that checkpoint since.
    pub(super) line: Option<Roster>,
    /// The mirrors and plain writers that were removed with the job.
    pub(super) others: Vec<WorkerId>,
}

impl Removal {
    fn rosters(&self) -> impl DoubleEndedIterator<Item = &Roster> {
        self.rosters.iter().chain(&self.line)
    }

    /// Whether a worker belonged to the job at its removal, or to one of its checkpoints.
    pub(super) fn has_member(&self, worker: WorkerId) -> bool {
        has(&self.workers, worker) || self.rosters().any(|it| has(&it.workers, worker))
    }

    pub(super) fn roster_at(&self, id: CheckpointId) -> Option<&Roster> {
        self.rosters().rfind(|it| it.has_completed(id))
    }

    fn line_with(&self, worker: WorkerId) -> Option<CheckpointId> {
        let line = self.line.as_ref().filter(|it| has(&it.workers, worker));
        line.map(|it| it.last)
    }
}

impl Recovery {
    /// Turns the only fact that release 0.5.0 has recorded of a removal into a whole record.
    pub(super) fn adopt_removed_line(&mut self) {
        if let Some(line) = self.removed_line.take() {
            self.removals.push(Removal {
                workers: line.workers.clone(),
                rosters: vec![line.clone()],
                line: Some(line),
                others: Vec::new(),
            });
        }
    }

    /// The place of the newest removed job that has this worker.
    pub(super) fn removal_of(&self, worker: WorkerId) -> Option<usize> {
        self.removals.iter().rposition(|it| it.has_member(worker))
    }

    /// Ends the lines of the removed jobs that need a worker, because its journals are lost.
    pub(super) fn lose_removed_worker(&mut self, worker: WorkerId) {
        for removal in &mut self.removals {
            if removal.line_with(worker).is_some() {
                removal.line = None;
                removal.rosters.clear();
            }
        }
    }

    /// The recovery line of the job that was removed last.
    pub(crate) fn last_removed_line(&self) -> Option<CheckpointId> {
        let line = self.removals.last().and_then(|it| it.line.as_ref());
        line.or(self.removed_line.as_ref()).map(|it| it.last)
    }

    /// Notes that the job runs again. Removed jobs with a line can still be brought back.
    pub(super) fn note_running(&mut self) {
        self.is_removed = false;
        self.removed_line = None;
        self.removals.retain(|it| it.line.is_some());
    }
}

impl State {
    /// Refuses a removal for which the oldest removed job of this name would have to be forgotten.
    pub(in crate::rules) fn check_removal(&self, job: &JobName) -> Result<(), Rejected> {
        let removals = self.recovery(job).removals.iter();
        let is_full = removals.filter(|it| it.line.is_some()).count() >= REMOVALS_MAX;
        match is_full && self.own_line(job).is_some() && self.needs_consent() {
            true => Err(Rejected::TooMany {
                what: what::REMOVED_JOBS,
                count_max: REMOVALS_MAX as u64,
            }),
            false => Ok(()),
        }
    }

    /// Retires all workers, and sets the recovery line aside.
    pub(in crate::rules) fn retire_job(
        &mut self,
        job: &JobName,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        self.set_spent_ids_aside(job, changes);
        let is_recorded = self.records_rollbacks();
        if is_recorded {
            self.record_roster(job, changes);
            self.end_waits(job, self.line_id(job), by.log_index, changes);
        }
        let line = self.own_line(job).map(|id| {
            let recorded = self.recovery(job).recorded_workers(id);
            Roster::at(id, self.workers_at(job, id, recorded))
        });
        let workers = self.members_of(job);

        let is_choice_recorded = self.records_kinds();
        let present = self.workers_of(job).filter(|it| it.is_in_roster());
        let others = self.workers_of(job).filter(|it| {
            it.is_in_roster() && matches!(it.kind, WorkerKind::Mirror | WorkerKind::Writer)
        });
        let others = sorted(others.map(|it| it.id));
        for id in sorted(present.map(|it| it.id)) {
            let (worker, of_job) = self.checkpoints_mut(id);
            of_job.remove_worker(worker);
            worker.retired_at_unix_ms = Some(by.at_unix_ms);
            worker.is_removed_by_operator = is_choice_recorded;
            self.fence_worker(id, by.clone(), changes);
        }

        self.change_recovery(job, changes, |it| {
            let rosters = std::mem::take(&mut it.rosters);
            it.is_removed = true;
            (it.stop, it.resumes_itself) = (None, false);
            it.has_lost_line |= line.is_some();
            if !is_recorded {
                it.removed_line = it.removed_line.take().or(line);
                return;
            }

            // Nobody may join the last rollback any more, even after the job's return.
            if let Some(rollback) = &mut it.rollback {
                rollback.waiting.clear();
            }

            // Workers that have completed nothing do not take the place of an earlier removed job.
            it.removals.retain(|it| it.line.is_some());
            if line.is_some() || it.removals.is_empty() {
                it.removals.push(Removal {
                    workers,
                    rosters,
                    line,
                    others,
                });
            }
            if it.removals.len() > REMOVALS_MAX {
                it.removals.remove(0);
            }
        });
    }

    /// A worker with a new name begins a new job. That has lost no line: the removed job keeps its own.
    pub(in crate::rules) fn note_new_worker(
        &mut self,
        job: &JobName,
        changes: &mut Vec<StoreChange>,
    ) {
        let recovery = self.recovery(job);
        if self.needs_consent()
            && recovery.is_removed
            && recovery.last_removed_line().is_some()
            && recovery.rosters.is_empty()
            && self.roster_of(job).next().is_none()
        {
            self.change_recovery(job, changes, |it| it.has_lost_line = false);
        }
    }

    /// Converts the records of removed jobs when the cluster reaches version 16.
    pub(in crate::rules) fn adopt_removed_lines(&mut self, changes: &mut Vec<StoreChange>) {
        let jobs = self.jobs.keys();
        let removed = jobs.filter(|it| self.recovery(it).removed_line.is_some());
        for job in Vec::from_iter(removed.cloned()) {
            self.change_recovery(&job, changes, Recovery::adopt_removed_line);
        }
    }

    /// The recovery line. A job keeps it when `worker rm` removes its last worker.
    pub(super) fn own_line(&self, job: &JobName) -> Option<CheckpointId> {
        let recorded = self.recovery(job).recorded_line();
        self.line_id(job)
            .or(recorded.filter(|_| self.records_rollbacks()))
    }

    /// The members of a job, also of a removed one.
    pub(crate) fn members_of(&self, job: &JobName) -> Vec<WorkerId> {
        let recovery = self.recovery(job);
        let roster = sorted(self.roster_of(job).map(|it| it.id));
        let members = match (recovery.rosters.last(), recovery.removals.last()) {
            // The workers were removed one by one.
            (Some(last), _) if roster.is_empty() => &last.workers,
            (None, Some(removal))
                if recovery.is_removed && roster.iter().all(|it| has(&removal.workers, *it)) =>
            {
                &removal.workers
            }
            _ => return roster,
        };
        let kept = members.iter().filter(|it| self.workers.contains_key(it));
        let is_member = |id: &WorkerId| self.is_member(*id) || !self.records_kinds();
        kept.copied().filter(is_member).collect()
    }

    /// The checkpoint at which a job without a recovery line would come back.
    pub(crate) fn removed_line(&self, job: &JobName) -> Option<CheckpointId> {
        if !self.records_rollbacks() || self.line_id(job).is_some() {
            return None;
        }
        self.own_line(job)
            .or(self.recovery(job).last_removed_line())
    }

    /// The checkpoint that a worker keeps for the recovery line of its removed job.
    pub(in crate::rules) fn removed_line_of(&self, worker: &Worker) -> Option<CheckpointId> {
        let removals = self.recovery(&worker.name.job).removals.iter();
        removals
            .filter_map(|it| it.line_with(worker.id))
            .next_back()
    }

    /// The recovery line that includes a worker: that of its job, or of its removed job.
    pub(crate) fn line_with(&self, worker: &Worker) -> Option<CheckpointId> {
        let recovery = self.recovery(&worker.name.job);
        let is_included = |id: &CheckpointId| {
            let recorded = recovery.recorded_workers(*id);
            recorded.is_some_and(|it| has(it, worker.id))
                || self.line_waits_for(worker) && worker.checkpoints.contains_key(id)
        };
        let line = self.own_line(&worker.name.job).filter(is_included);
        line.or(self.removed_line_of(worker))
    }

    /// The workers of a removed job that a checkpoint consists of. If the checkpoint was never
    /// complete, those are the workers that have made any.
    pub(super) fn removed_workers_at(&self, removal: &Removal, id: CheckpointId) -> Vec<WorkerId> {
        match removal.roster_at(id) {
            Some(roster) => roster.workers.clone(),
            None => self.with_checkpoints(removal).map(|it| it.id).collect(),
        }
    }

    fn with_checkpoints(&self, removal: &Removal) -> impl Iterator<Item = &Worker> + Clone {
        let workers = removal.workers.iter().filter_map(|it| self.workers.get(it));
        workers.filter(|it| !it.checkpoints.is_empty())
    }

    /// The checkpoint at which a removed job comes back. If the job never had a recovery line,
    /// workers without any checkpoint do not count, because they can no longer be taken out.
    pub(super) fn return_point(&self, job: &JobName, removal: &Removal) -> Option<CheckpointId> {
        if let Some(line) = &removal.line {
            return Some(line.last);
        }
        if self.recovery(job).has_lost_line || self.roster_of(job).next().is_some() {
            return None;
        }
        let workers = self.with_checkpoints(removal);
        let mut ids = workers.clone().next()?.checkpoints.keys().copied();
        ids.rfind(|id| workers.clone().all(|it| it.checkpoints.contains_key(id)))
    }

    /// Whether other workers have taken the name of a removed job.
    fn is_replaced(&self, job: &JobName, removal: &Removal) -> bool {
        self.own_line(job).is_some() || self.roster_of(job).any(|it| !removal.has_member(it.id))
    }

    /// Refuses the return of a worker whose checkpoints would count as those of a new job. Wallaroo's
    /// workers begin their ids anew with each run, and that drops their old checkpoints.
    pub(in crate::rules) fn check_return(&self, worker: &Worker) -> Result<(), Rejected> {
        if worker.is_in_roster() || !self.needs_consent() {
            return Ok(());
        }
        let job = &worker.name.job;
        let recovery = self.recovery(job);
        let removal = recovery.removal_of(worker.id);
        let is_replaced = removal.is_some_and(|it| self.is_replaced(job, &recovery.removals[it]));
        match is_replaced && worker.newest_checkpoint().is_some_and(|it| !it.found) {
            true => Err(Rejected::OfRemovedJob {
                worker: worker.name.clone(),
            }),
            false => Ok(()),
        }
    }

    /// Brings a removed job back with its recovery line, because one of its workers returns. If
    /// other workers have taken the job's name, the worker joins those instead.
    pub(in crate::rules) fn return_job_of(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let job = &self.workers[&id].name.job;
        let recovery = self.recovery(job);
        let Some(place) = recovery.removal_of(id) else {
            return;
        };
        let removal = &recovery.removals[place];
        // Workers that make no checkpoints, such as mirrors, do not depend on each other.
        if self.with_checkpoints(removal).next().is_none() || self.is_replaced(job, removal) {
            return;
        }

        let job = &job.clone();
        for id in [&*removal.workers, &*removal.others].concat() {
            self.undo_removal_of(id, changes);
        }
        self.change_recovery(job, changes, |it| {
            let removal = it.removals.remove(place);
            it.is_removed = false;
            if removal.line.is_some() {
                it.rosters = removal.rosters;
                it.has_lost_line = false;
            }
        });
    }

    /// Brings back a worker of a job that returns, unless it has expired or is back already.
    pub(super) fn undo_removal_of(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        if self.workers.get(&id).is_some_and(|it| !it.is_in_roster()) {
            let (worker, of_job) = self.checkpoints_mut(id);
            worker.unretire();
            of_job.add_worker(worker);
            changes.push(StoreChange::Worker(id));
        }
    }

    /// Ends the lines of removed jobs whose checkpoint a worker has lost.
    pub(super) fn lose_removed_lines(
        &mut self,
        (job, worker): (&JobName, WorkerId),
        dropped: &[CheckpointId],
        changes: &mut Vec<StoreChange>,
    ) {
        // A rollback can do without deleted workers.
        let is_lost = |line: &Roster| match self.workers.contains_key(&worker) {
            true => dropped.contains(&line.last),
            false => !line.workers.iter().any(|it| self.workers.contains_key(it)),
        };
        let lost = |(place, removal): (usize, &Removal)| {
            let line = removal.line.as_ref()?;
            (has(&line.workers, worker) && is_lost(line)).then_some((place, line.last))
        };
        let removals = self.recovery(job).removals.iter().enumerate();
        for (place, line) in Vec::from_iter(removals.filter_map(lost)) {
            self.change_recovery(job, changes, |it| it.removals[place].line = None);
            self.note_setback(job, (Some(line), None), changes);
        }
    }
}

message! { Removal = pb::StoredRemoval { workers, rosters, line, others } }
