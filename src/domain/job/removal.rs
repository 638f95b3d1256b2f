//! `job rm`, and the way back from it.
//!
//! A removal retires all workers, and sets the job's rosters aside. That ends the recovery line, so
//! that new workers can take the job's name. The removed job comes back as a whole: by a rollback,
//! or as soon as one of its workers is opened or restored. A single worker would otherwise
//! complete checkpoints that lack the state of the others.

use super::{Recovery, Roster, has, sorted};
use crate::domain::{CheckpointId, JobName, State, StoreChange, TakeoverInfo, Worker, WorkerId};

impl Recovery {
    /// The workers that the job had at its removal. Release 0.5.0 recorded only those of the line.
    pub(super) fn removed(&self) -> &[WorkerId] {
        match &self.removed_line {
            Some(line) if self.removed_workers.is_empty() => &line.workers,
            _ => &self.removed_workers,
        }
    }

    /// Whether a worker has ever belonged to the removed job's checkpoints.
    pub(super) fn is_of_removed_job(&self, worker: WorkerId) -> bool {
        let mut rosters = self.removed_rosters.iter().chain(&self.removed_line);
        has(self.removed(), worker) || rosters.any(|it| has(&it.workers, worker))
    }

    /// Forgets the removal, and returns the rosters that it has set aside.
    pub(super) fn take_removal(&mut self) -> Vec<Roster> {
        self.removed_workers.clear();
        let line = self.removed_line.take();
        let mut rosters = std::mem::take(&mut self.removed_rosters);
        if rosters.is_empty() {
            rosters.extend(line);
        }
        rosters
    }

    /// Notes that the job runs again. With `keeps_line`, a removed job can still be brought back.
    pub(super) fn note_running(&mut self, keeps_line: bool) {
        self.is_removed = false;
        if !keeps_line || self.removed_line.is_none() {
            self.take_removal();
        }
    }
}

impl State {
    /// Retires all workers, and sets the recovery line aside.
    pub(in crate::domain) fn retire_job(
        &mut self,
        job: &JobName,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let is_recorded = self.records_rollbacks();
        let mut line = self.line_id(job);
        if is_recorded {
            self.record_roster(job, changes);
            line = line.or(self.recovery(job).recorded_line());
        }
        let line = line.map(|id| {
            let recorded = self.recovery(job).recorded_workers(id);
            Roster::at(id, self.workers_at(job, id, recorded))
        });
        let members = self.members_of(job);

        let present = self.workers_of(job).filter(|it| it.is_in_roster());
        for id in sorted(present.map(|it| it.id)) {
            let (worker, of_job) = self.checkpoints_mut(id);
            of_job.remove_worker(worker);
            worker.retired_at_unix_ms = Some(by.at_unix_ms);
            self.fence_worker(id, by.clone(), changes);
        }

        self.change_recovery(job, changes, |it| {
            let rosters = std::mem::take(&mut it.rosters);
            it.is_removed = true;
            it.has_lost_line |= line.is_some();
            if !is_recorded {
                it.removed_line = it.removed_line.take().or(line);
                return;
            }

            // Nobody may join the last rollback any more, even after the job's return.
            if let Some(rollback) = &mut it.rollback {
                rollback.waiting.clear();
            }

            // New workers that have completed nothing do not replace an earlier removal's line.
            if line.is_some() || it.removed_line.is_none() {
                it.removed_line = line;
                it.removed_rosters = rosters;
                it.removed_workers = members;
            }
        });
    }

    /// The workers that make up a job, also a removed one. Workers of `run` do not count.
    pub(crate) fn members_of(&self, job: &JobName) -> Vec<WorkerId> {
        let recovery = self.recovery(job);
        let roster = sorted(self.roster_of(job).map(|it| it.id));
        let members = match recovery.rosters.last() {
            // The workers were removed one by one.
            Some(last) if roster.is_empty() => &last.workers,
            None if recovery.is_removed && roster.iter().all(|it| has(recovery.removed(), *it)) => {
                recovery.removed()
            }
            _ => return roster,
        };
        let kept = members.iter().filter(|it| self.workers.contains_key(it));
        kept.copied().collect()
    }

    /// The recovery line of a removed job, unless new workers have completed a checkpoint since.
    pub(crate) fn removed_line(&self, job: &JobName) -> Option<CheckpointId> {
        let recovery = self.recovery(job);
        let is_replaced = self.line_id(job).is_some() || !recovery.rosters.is_empty();
        let line = recovery.removed_line.as_ref();
        line.filter(|_| self.records_rollbacks() && !is_replaced)
            .map(|it| it.last)
    }

    /// The workers that a job had at its removal, as far as they still exist.
    pub(super) fn removed_workers(&self, job: &JobName) -> impl Iterator<Item = &Worker> + Clone {
        let removed = self.recovery(job).removed().iter();
        removed.filter_map(|it| self.workers.get(it))
    }

    /// The workers of a removed job that a checkpoint consists of. If the checkpoint was never
    /// complete, those are the workers that have made any.
    pub(super) fn removed_workers_at(&self, job: &JobName, id: CheckpointId) -> Vec<WorkerId> {
        let recovery = self.recovery(job);
        let mut rosters = recovery
            .removed_rosters
            .iter()
            .chain(&recovery.removed_line);
        if let Some(roster) = rosters.rfind(|it| it.has_completed(id)) {
            return roster.workers.clone();
        }
        let workers = self.removed_workers(job);
        sorted(
            workers
                .filter(|it| !it.checkpoints.is_empty())
                .map(|it| it.id),
        )
    }

    /// The newest checkpoint of a removed job that never had a recovery line. Workers without any
    /// checkpoint do not count: one that was opened by mistake can no longer be taken out.
    pub(super) fn newest_of_removed(&self, job: &JobName) -> Option<CheckpointId> {
        if self.recovery(job).has_lost_line || self.roster_of(job).next().is_some() {
            return None;
        }
        let workers = self
            .removed_workers(job)
            .filter(|it| !it.checkpoints.is_empty());
        let mut ids = workers.clone().next()?.checkpoints.keys().copied();
        ids.rfind(|id| workers.clone().all(|it| it.checkpoints.contains_key(id)))
    }

    /// The checkpoint that a worker keeps for the recovery line of its removed job.
    pub(in crate::domain) fn removed_line_of(&self, worker: &Worker) -> Option<CheckpointId> {
        let line = self.recovery(&worker.name.job).removed_line.as_ref();
        line.filter(|it| self.records_rollbacks() && has(&it.workers, worker.id))
            .map(|it| it.last)
    }

    /// Brings a removed job back with its recovery line, because one of its workers returns.
    pub(in crate::domain) fn return_job_of(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let job = &self.workers[&id].name.job;
        if self.removed_line(job).is_none() || !self.recovery(job).is_of_removed_job(id) {
            return;
        }

        let job = &job.clone();
        for id in self.recovery(job).removed().to_vec() {
            if self.workers.get(&id).is_some_and(|it| !it.is_in_roster()) {
                let (worker, of_job) = self.checkpoints_mut(id);
                worker.retired_at_unix_ms = None;
                of_job.add_worker(worker);
                changes.push(StoreChange::Worker(id));
            }
        }
        self.change_recovery(job, changes, |it| {
            it.rosters = it.take_removal();
            it.is_removed = false;
            it.has_lost_line = false;
        });
    }

    /// Ends a removed job's line if a worker has lost that checkpoint. Returns the line then.
    pub(super) fn lose_removed_line(
        &mut self,
        (job, worker): (&JobName, WorkerId),
        dropped: &[CheckpointId],
        changes: &mut Vec<StoreChange>,
    ) -> Option<CheckpointId> {
        let line = self.recovery(job).removed_line.as_ref()?;
        if !self.records_rollbacks() || !has(&line.workers, worker) {
            return None;
        }

        // A rollback does without the deleted workers, and warns of them.
        let is_lost = match self.workers.contains_key(&worker) {
            true => dropped.contains(&line.last),
            false => !line.workers.iter().any(|it| self.workers.contains_key(it)),
        };
        let lost = is_lost.then_some(line.last)?;
        self.change_recovery(job, changes, |it| {
            it.removed_workers = it.removed().to_vec();
            it.removed_line = None;
        });
        Some(lost)
    }
}
