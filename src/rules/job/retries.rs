//! Notices a job that is rolled back again and again, and confirms nothing in between.
//!
//! Each worker has a count of its own. So a restart of all workers, one after the other, is no loop.

use crate::{
    domain::{ClusterVersion, JobName},
    pb,
    rules::{State, StoreChange},
};

/// So many rollbacks by one worker are a loop.
const LOOP_MIN: u64 = 3;

impl State {
    /// Counts a rollback that the start of `worker` has caused. A worker that goes back alone counts too.
    pub(in crate::rules) fn note_retry(
        &mut self,
        job: &JobName,
        worker: Option<&str>,
        unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        if self.version() < ClusterVersion::PROGRESS || self.recovery(job).stop.is_some() {
            return;
        }
        // A request may name any worker, and the list must not outgrow the job.
        let is_member = |name: &&str| {
            self.roster_of(job)
                .any(|it| it.name.worker.as_str() == *name)
        };
        let worker = worker.filter(is_member).unwrap_or_default();
        self.change_recovery(job, changes, |recovery| {
            match recovery.retries.iter_mut().find(|it| it.worker == worker) {
                Some(it) => (it.count, it.last_unix_ms) = (it.count + 1, unix_ms),
                None => recovery.retries.push(pb::StoredRetries {
                    worker: worker.into(),
                    count: 1,
                    first_unix_ms: unix_ms,
                    last_unix_ms: unix_ms,
                }),
            }
        });
    }

    /// Counts anew, because the job has confirmed a checkpoint, has ended, or has lost a member.
    pub(in crate::rules) fn forget_retries(
        &mut self,
        job: &JobName,
        changes: &mut Vec<StoreChange>,
    ) {
        if !self.recovery(job).retries.is_empty() {
            self.change_recovery(job, changes, |it| it.retries.clear());
        }
    }

    /// The job's rollbacks since it last confirmed a checkpoint, if they are a loop.
    pub(crate) fn rollback_loop(
        &self,
        job: &JobName,
        now_unix_ms: u64,
    ) -> Option<pb::RollbackLoopStat> {
        let all = self.recovery(job).retries.iter();
        let most = all.clone().max_by_key(|it| it.count)?;
        if most.count < LOOP_MIN || self.is_finished(job) {
            return None;
        }
        let first = all.clone().map(|it| it.first_unix_ms).min()?;
        let last = all.clone().map(|it| it.last_unix_ms).max()?;
        Some(pb::RollbackLoopStat {
            job: job.to_string(),
            rollbacks: all.map(|it| it.count).sum(),
            first_ago_ms: now_unix_ms.saturating_sub(first),
            last_ago_ms: now_unix_ms.saturating_sub(last),
            worker: most.worker.clone(),
        })
    }
}
