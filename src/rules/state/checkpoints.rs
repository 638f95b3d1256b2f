//! Checkpoints: limits their number, and finds the recovery line.

use super::{State, StoreChange};
use crate::{
    domain::{
        CheckpointId, ClusterVersion, JobName, Rejected, WorkerId,
        limits::{CHECKPOINTS_PER_WORKER_MAX, LATE_WORKERS_NAMED_MAX},
    },
    rules::{Checkpoint, Line, Worker, recovery_line::JobCheckpoints},
};

impl State {
    /// The checkpoints of a job's workers together.
    ///
    /// # Errors
    /// `UnknownJob`.
    pub fn job_checkpoints(&self, job: &JobName) -> Result<&JobCheckpoints, Rejected> {
        Ok(&self.known_job(job)?.checkpoints)
    }

    /// The recovery line of a job.
    ///
    /// # Errors
    /// `UnknownJob`; `NoRecoveryLine`, which names the workers that hold it back.
    pub fn line(&self, job: &JobName) -> Result<Line, Rejected> {
        if let Some(line) = self.job_checkpoints(job)?.line() {
            return Ok(line);
        }
        let workers = self.job(job)?.filter(|worker| self.line_waits_for(worker));
        let all_have_some = workers.clone().all(|worker| !worker.checkpoints.is_empty());
        let late = workers
            .filter(|worker| all_have_some || worker.checkpoints.is_empty())
            .take(LATE_WORKERS_NAMED_MAX)
            .map(|worker| worker.name.worker.clone())
            .collect();
        Err(Rejected::NoRecoveryLine {
            job: job.clone(),
            late,
        })
    }

    /// A worker, and the checkpoints of its job, which must follow every change of its own while it is in the roster.
    pub(in crate::rules) fn checkpoints_mut(
        &mut self,
        owner: WorkerId,
    ) -> (&mut Worker, &mut JobCheckpoints) {
        let worker = self.workers.get_mut(&owner);
        let worker = worker.expect("a worker that this command has found by name");
        let job = self.jobs.get_mut(&worker.name.job);
        let job = job.expect("a worker is registered in its job");
        (worker, &mut job.checkpoints)
    }

    /// Adds a checkpoint that the worker does not have, and drops those that the job's [`Retention`](crate::domain::Retention) ends.
    /// Keeps to the limit by dropping the oldest one, but never the recovery line.
    ///
    /// So a worker is not refused because it is far ahead of the others. It keeps the line and its newest checkpoints, and the
    /// line moves on as soon as the last worker reaches any of these, even if it joined the job only now.
    pub(in crate::rules) fn add_checkpoint(
        &mut self,
        owner: WorkerId,
        checkpoint: Checkpoint,
        changes: &mut Vec<StoreChange>,
    ) {
        // Its date may be in the future where clocks disagree, so it ages nothing.
        let ages = self.version() < ClusterVersion::AGREED_TIME;
        let now_unix_ms = if ages { checkpoint.at_unix_ms } else { 0 };
        let (worker, of_job) = self.checkpoints_mut(owner);
        let (id, line) = (checkpoint.id, of_job.line().map(|it| it.id));
        of_job.add(owner, &checkpoint);
        changes.push(StoreChange::Checkpoint(owner, id));
        worker.checkpoints.insert(id, checkpoint);
        self.note_checkpoint(owner, id, line, changes);

        self.expire_checkpoints(owner, now_unix_ms, changes);
        let worker = &self.workers[&owner];
        if worker.checkpoints.len() > CHECKPOINTS_PER_WORKER_MAX {
            let line = self.line_id(&worker.name.job);
            let is_kept = |id| Some(id) == line || self.is_kept(worker, id);
            let oldest = worker.checkpoints.keys().copied().find(|id| !is_kept(*id));
            self.drop_checkpoints(owner, oldest, changes);
        }
    }

    /// Whether a savepoint, or the recovery line of a removed job, needs a worker's checkpoint.
    pub(in crate::rules) fn is_kept(&self, worker: &Worker, id: CheckpointId) -> bool {
        self.is_pinned(worker, id) || self.removed_line_of(worker) == Some(id)
    }

    /// The checkpoints of a worker that its job keeps no longer.
    #[must_use]
    pub fn expired_checkpoints(&self, worker: &Worker, now_unix_ms: u64) -> Vec<CheckpointId> {
        let job = &worker.name.job;
        let line = self
            .job_checkpoints(job)
            .ok()
            .and_then(JobCheckpoints::line);
        line.map_or_else(Vec::new, |line| {
            let retention = self.retention(job);
            let expired = retention.expired(worker, line.id, now_unix_ms);
            // A rollback returns a worker that lacks the line to its last checkpoint before it.
            let last = worker.checkpoints.range(..=line.id).next_back();
            let last = last.map(|it| *it.0).filter(|_| self.has_job_recovery());
            expired
                .filter(|id| Some(*id) != last && !self.is_kept(worker, *id))
                .collect()
        })
    }

    /// Drops the checkpoints of a worker that its job keeps no longer.
    pub(in crate::rules) fn expire_checkpoints(
        &mut self,
        owner: WorkerId,
        now_unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let expired = self.expired_checkpoints(&self.workers[&owner], now_unix_ms);
        self.drop_checkpoints(owner, expired, changes);
    }

    /// Drops checkpoints of a worker.
    pub(in crate::rules) fn drop_checkpoints(
        &mut self,
        owner: WorkerId,
        dropped: impl IntoIterator<Item = CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        let (dropped, mut removed) = (Vec::from_iter(dropped), Vec::new());
        let newest = self.workers[&owner].newest_checkpoint();
        if newest.is_some_and(|it| dropped.contains(&it.id)) {
            self.spend_ids(owner, changes);
        }

        let unconfirms = self.unconfirms(&self.workers[&owner], &dropped);
        let (worker, of_job) = self.checkpoints_mut(owner);
        let line = of_job.line().map(|it| it.id);
        for &id in &dropped {
            if let Some(checkpoint) = worker.checkpoints.remove(&id) {
                if worker.is_in_roster() {
                    of_job.remove(owner, &checkpoint);
                }
                changes.push(StoreChange::Checkpoint(owner, id));
                removed.push(checkpoint);
            }
        }

        if !dropped.is_empty() {
            let job = worker.name.job.clone();
            self.note_dropped((&job, owner), &dropped, line, changes);
            self.release_saved(&removed, changes);
            if unconfirms {
                let is_cut = |it: &&Worker| it.kind.is_member() || it.is_program();
                self.note_unconfirmed_of(&job, is_cut, changes);
            }
        }
    }
}
