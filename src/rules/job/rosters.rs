//! Which workers a complete checkpoint consists of.
//!
//! While no worker joins or leaves, the complete checkpoints are those that all workers have. They
//! are recorded just before the roster changes, so that they stay complete afterwards.

use super::{Recovery, Removal, has, insert, sorted};
use crate::{
    domain::{CheckpointId, JobName, Rejected, WorkerId, wire::message},
    pb,
    rules::{State, StoreChange, Worker},
};

const ROSTERS_MAX: usize = 64;

/// The workers that have completed the checkpoints from `first` to `last`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Roster {
    first: CheckpointId,
    pub(crate) last: CheckpointId,
    pub(super) workers: Vec<WorkerId>,
}

impl Roster {
    /// The workers of a single checkpoint.
    pub(super) fn at(id: CheckpointId, workers: Vec<WorkerId>) -> Self {
        Self {
            first: id,
            last: id,
            workers,
        }
    }

    pub(super) fn has_completed(&self, id: CheckpointId) -> bool {
        (self.first..=self.last).contains(&id)
    }
}

impl Recovery {
    /// The newest complete checkpoint from before the last change of the roster.
    pub(super) fn recorded_line(&self) -> Option<CheckpointId> {
        self.rosters.last().map(|it| it.last)
    }

    pub(super) fn recorded_workers(&self, id: CheckpointId) -> Option<&[WorkerId]> {
        let roster = self
            .rosters
            .iter()
            .chain(&self.removed_line)
            .rfind(|it| it.has_completed(id));
        roster.map(|it| &*it.workers)
    }

    /// Replaces the rosters by `earlier` ones, which then end with the checkpoint of `last`.
    pub(super) fn reinstate_rosters(&mut self, mut earlier: Vec<Roster>, last: Roster) {
        earlier.retain(|it| it.first < last.first);
        for roster in &mut earlier {
            roster.last = roster.last.min(last.last);
        }
        self.rosters = earlier;
        self.add_roster(last);
    }

    fn add_roster(&mut self, roster: Roster) {
        self.rosters.pop_if(|it| it.first == roster.first);
        self.rosters.push(roster);
        if self.rosters.len() > ROSTERS_MAX {
            self.rosters.remove(0);
        }
    }
}

impl State {
    /// The workers that a checkpoint consists of. Some may be retired or deleted by now.
    pub(super) fn workers_at(
        &self,
        job: &JobName,
        id: CheckpointId,
        recorded: Option<&[WorkerId]>,
    ) -> Vec<WorkerId> {
        // A worker that has joined later belongs to the checkpoint if it has made it too.
        let present = self
            .roster_of(job)
            .filter(|it| recorded.is_none() || it.checkpoints.contains_key(&id));
        let recorded = recorded.into_iter().flatten().copied();
        let all = recorded.chain(present.map(|it| it.id));
        sorted(all.filter(|it| self.is_member(*it)))
    }

    /// Whether the recovery line or a savepoint needs a retired worker of a job that goes on.
    pub(crate) fn is_needed(&self, worker: &Worker) -> bool {
        let job = &worker.name.job;
        let recovery = self.recovery(job);
        let of_line = self
            .line_id(job)
            .and_then(|it| recovery.recorded_workers(it));
        let is_saved = self.savepoint_of(worker).is_some();

        // A removed job's line and savepoints expire with the job.
        let is_of_removed = recovery
            .removed_line
            .iter()
            .any(|it| has(&it.workers, worker.id))
            || self.removed_line_of(worker).is_some()
            || is_saved && self.records_rollbacks();
        let outlasts = |it: &Worker| it.retired_at_unix_ms > worker.retired_at_unix_ms;
        is_of_removed && self.workers_of(job).any(outlasts)
            || of_line.is_some_and(|it| has(it, worker.id))
            || is_saved && self.workers_of(job).any(Worker::is_in_roster)
    }

    /// Records the checkpoints that the present roster has completed.
    pub(in crate::rules) fn record_roster(
        &mut self,
        job: &JobName,
        changes: &mut Vec<StoreChange>,
    ) {
        let found = self.jobs.get(job).filter(|_| self.has_job_recovery());
        let Some((first, last)) = found.and_then(|it| it.checkpoints.unrecorded()) else {
            return;
        };
        let workers = sorted(self.roster_of(job).map(|it| it.id));
        self.change_recovery(job, changes, |it| {
            it.add_roster(Roster {
                first,
                last,
                workers,
            })
        });
    }

    pub(in crate::rules) fn return_to_roster(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        self.return_job_of(id, changes);
        if self.workers[&id].is_in_roster() {
            return;
        }

        // Workers that were all removed return one at a time. The first has completed nothing alone.
        let job = self.workers[&id].name.job.clone();
        if !self.recovery(&job).is_removed {
            self.record_roster(&job, changes);
        }

        let (worker, of_job) = self.checkpoints_mut(id);
        worker.unretire();
        of_job.add_worker(worker);
    }

    /// Stops waiting for a worker, which the caller then retires or deletes.
    pub(in crate::rules) fn leave_roster(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        if !self.line_waits_for(&self.workers[&id]) {
            return;
        }
        let job = &self.workers[&id].name.job.clone();
        self.forget_retries(job, changes);
        let is_listed = |it: &Removal| it.line.is_none() && has(&it.workers, id);
        if self.recovery(job).removals.iter().any(is_listed) {
            self.change_recovery(job, changes, |it| {
                for removal in it.removals.iter_mut().filter(|it| is_listed(it)) {
                    removal.workers.retain(|it| *it != id);
                }
            });
        }

        self.record_roster(job, changes);
        if let Some(roster) = self.recovery(job).rosters.last()
            && !has(&roster.workers, id)
            && self.workers[&id].checkpoints.contains_key(&roster.last)
        {
            let mut grown = Roster {
                first: roster.last,
                ..roster.clone()
            };
            insert(&mut grown.workers, id);
            self.change_recovery(job, changes, |it| it.add_roster(grown));
        }

        let line = self.line_id(job);
        let (worker, of_job) = self.checkpoints_mut(id);
        of_job.remove_worker(worker);
        if of_job.has_workers() {
            self.note_line_moved(job, line, changes);
        } else {
            self.change_recovery(job, changes, |it| {
                it.is_removed = true;
                it.has_lost_line |= line.is_some();
            });
        }
    }

    /// Refuses a new checkpoint that the job has already passed without this worker.
    pub(in crate::rules) fn check_not_before_line(
        &self,
        worker: &Worker,
        id: CheckpointId,
    ) -> Result<(), Rejected> {
        match self.line_id(&worker.name.job) {
            Some(line) if id < line => Err(Rejected::CheckpointBeforeLine {
                worker: worker.name.clone(),
                id,
                line,
            }),
            _ => Ok(()),
        }
    }

    /// Whether a worker's checkpoint completes an older one than the line. A new worker that does
    /// so has been part of the job all along, and has only registered late. A returning one has not.
    ///
    /// From version 18 on, only Wallaroo's workers can make such a checkpoint.
    fn moves_line_back(&self, worker: &Worker, id: CheckpointId) -> bool {
        let job = &worker.name.job;
        let Some(line) = self.recovery(job).rosters.last().filter(|it| id < it.last) else {
            return false;
        };
        let made = line
            .workers
            .iter()
            .filter_map(|it| self.workers.get(it)?.checkpoints.get(&line.last));
        let completed_at = made.map(|it| it.log_index).max();
        worker
            .checkpoints
            .values()
            .all(|it| Some(it.log_index) > completed_at)
            && self
                .roster_of(job)
                .all(|it| it.id == worker.id || it.checkpoints.contains_key(&id))
    }

    /// Follows a worker's new checkpoint. `line` is the recovery line from before.
    pub(in crate::rules) fn note_checkpoint(
        &mut self,
        worker: WorkerId,
        id: CheckpointId,
        line: Option<CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        if !self.has_job_recovery() || !self.line_waits_for(&self.workers[&worker]) {
            return;
        }
        let job = &self.workers[&worker].name.job.clone();
        if self.recovery(job).is_removed {
            self.change_recovery(job, changes, Recovery::note_running);
        }

        if self.jobs[job].checkpoints.is_shared(id)
            && self.moves_line_back(&self.workers[&worker], id)
        {
            self.shorten_rosters(job, id, changes);
            if self.records_rollbacks() {
                self.change_recovery(job, changes, |it| {
                    it.reopened_line = it.reopened_line.max(line);
                });
            }
        }

        self.note_resumed(job, worker, id, changes);
        self.note_line_moved(job, line, changes);
    }

    /// Follows the loss of some checkpoints of a worker. `line` is the recovery line from before.
    pub(in crate::rules) fn note_dropped(
        &mut self,
        (job, worker): (&JobName, WorkerId),
        dropped: &[CheckpointId],
        line: Option<CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        let before = line.or(self.recovery(job).recorded_line());
        self.lose_savepoints(job, worker, dropped, changes);
        if let Some(roster) = self.recovery(job).rosters.last()
            && has(&roster.workers, worker)
            && dropped.contains(&roster.last)
        {
            self.shorten_rosters(job, roster.last, changes);
        }
        if line.is_some() && self.line_id(job).is_none() {
            self.change_recovery(job, changes, |it| it.has_lost_line = true);
        }

        self.note_setback(job, (before, self.own_line(job)), changes);
        self.lose_removed_lines((job, worker), dropped, changes);
    }

    /// Ends the rosters at the newest checkpoint up to `limit` that all its workers still have.
    fn shorten_rosters(
        &mut self,
        job: &JobName,
        limit: CheckpointId,
        changes: &mut Vec<StoreChange>,
    ) {
        let newest_of = |roster: &Roster| {
            let workers = roster.workers.iter().filter_map(|it| self.workers.get(it));
            let ids = workers.clone().next()?.checkpoints.keys().copied();
            ids.filter(|id| (roster.first..=roster.last.min(limit)).contains(id))
                .rfind(|id| workers.clone().all(|it| it.checkpoints.contains_key(id)))
        };
        let mut rosters = self.recovery(job).rosters.iter().enumerate().rev();
        let end = rosters.find_map(|(nth, it)| Some((nth, newest_of(it)?)));

        self.change_recovery(job, changes, |it| match end {
            Some((nth, last)) => {
                it.rosters.truncate(nth + 1);
                it.rosters[nth].last = last;
            }
            None => it.rosters.clear(),
        });
    }
}

message! { Roster = pb::StoredRoster { first, last, workers } }
