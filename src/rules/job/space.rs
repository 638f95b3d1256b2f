//! How much space a job takes, and how much it may take.
//!
//! Limits are kept by name in one record of the cluster, so they outlive the job's workers.

use crate::{
    domain::{ByteSize, JobName},
    pb,
    rules::{Journal, State, Worker},
};

/// A job's own setting that exempts it from the default limit.
pub(crate) const UNLIMITED: u64 = u64::MAX;
/// From so many percent of its limit on, a job is [tight](JobSpace::is_tight).
pub(crate) const TIGHT_PERCENT: u64 = 80;

/// What a job takes on each server, and what limits it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct JobSpace {
    /// Without the copies of unfinished compactions, which must be possible at the limit too.
    pub(crate) bytes: u64,
    /// The part of `bytes` that the servers may drop: old history that no bookmark needs.
    pub(crate) old_bytes: u64,
    pub(crate) max_bytes: Option<u64>,
    /// Whether the leader has stopped its appends, because it was filling the disks.
    pub(crate) is_held_back: bool,
}

impl JobSpace {
    pub(crate) fn add(&mut self, state: &State, worker: &Worker) {
        for id in worker.journals.values() {
            self.bytes += state.journal_by_id(*id).map_or(0, Journal::stored_bytes);
            if let Some(history) = state.history(*id) {
                self.bytes += history.old_bytes();
                self.old_bytes += history.costs.spare();
            }
        }
    }

    /// The bytes that stay if all old history is dropped.
    pub(crate) fn needed_bytes(self) -> u64 {
        self.bytes - self.old_bytes
    }

    /// How many percent of the limit those bytes take.
    pub(crate) fn needed_percent(self) -> Option<u64> {
        Some(self.needed_bytes().saturating_mul(100) / self.max_bytes?.max(1))
    }

    /// How many percent of the limit the job takes with its old history.
    pub(crate) fn percent(self) -> Option<u64> {
        Some(self.bytes.saturating_mul(100) / self.max_bytes?.max(1))
    }

    /// Whether the operator is warned. That comes before the limit costs any history.
    pub(crate) fn is_near_limit(self) -> bool {
        self.is_stopped() || self.percent().is_some_and(|it| it >= TIGHT_PERCENT)
    }

    /// How much old history must go. A tenth of the limit is kept free for the next appends.
    pub(crate) fn excess_bytes(self) -> u64 {
        let kept = self.max_bytes.map_or(u64::MAX, |max| max - max / 10);
        self.bytes.saturating_sub(kept)
    }

    /// Whether the job's appends wait.
    pub(crate) fn is_stopped(self) -> bool {
        self.is_held_back || self.max_bytes.is_some_and(|max| self.bytes >= max)
    }

    /// Whether dropping history is not enough, so that compactions free all that they can.
    pub(crate) fn is_tight(self) -> bool {
        self.is_stopped() || self.needed_percent().is_some_and(|it| it >= TIGHT_PERCENT)
    }

    /// The same job once its old history is dropped.
    pub(crate) fn without_history(self) -> Self {
        Self {
            bytes: self.needed_bytes(),
            old_bytes: 0,
            ..self
        }
    }

    /// Why the job's appends wait, and what to do. Writers get this text, so it names no other job.
    pub(crate) fn refusal(self, job: &JobName) -> Option<String> {
        let why = match self.max_bytes.filter(|max| self.bytes >= *max) {
            Some(max) => format!(
                "it has reached its limit of {}; remove some of its data, or raise the limit with \
                 `dos-cluster job set --max-bytes`",
                ByteSize(max)
            ),
            None if self.is_held_back => "it was filling the servers' disks, and the remaining \
                space is left to the other jobs; remove some data, or enlarge the disks"
                .to_owned(),
            None => return None,
        };
        Some(format!("job {job} takes no new data, because {why}"))
    }

    pub(crate) fn stat(self, job: &JobName) -> pb::JobSpaceStat {
        pb::JobSpaceStat {
            job: job.to_string(),
            bytes: self.bytes,
            old_bytes: self.old_bytes,
            max_bytes: self.max_bytes,
            is_held_back: self.is_held_back,
        }
    }
}

impl From<&pb::JobSpaceStat> for JobSpace {
    fn from(stat: &pb::JobSpaceStat) -> Self {
        Self {
            bytes: stat.bytes,
            old_bytes: stat.old_bytes.min(stat.bytes),
            max_bytes: stat.max_bytes,
            is_held_back: stat.is_held_back,
        }
    }
}

impl State {
    /// The limit that applies to a job, or the default limit.
    pub(crate) fn max_bytes(&self, job: Option<&JobName>) -> Option<u64> {
        let own = job.and_then(|job| self.job_limits.max_bytes.get(job.as_str()));
        let limit = own.copied().or(self.job_limits.default_max_bytes);
        limit.filter(|bytes| *bytes != UNLIMITED)
    }

    pub(crate) fn job_limits(&self) -> &pb::StoredJobLimits {
        &self.job_limits
    }

    pub(crate) fn put_job_limits(&mut self, limits: pb::StoredJobLimits) {
        self.job_limits = limits;
    }

    /// A job's limits with no bytes yet. The caller [adds](JobSpace::add) its workers.
    pub(crate) fn empty_job_space(&self, job: &JobName) -> JobSpace {
        JobSpace {
            max_bytes: self.max_bytes(Some(job)),
            is_held_back: self.job_limits.held_back.contains_key(job.as_str()),
            ..JobSpace::default()
        }
    }

    /// The space of a job that has a limit or is held back.
    pub(crate) fn limited_job_space(&self, job: &JobName) -> Option<JobSpace> {
        let mut space = Some(self.empty_job_space(job)).filter(|it| *it != JobSpace::default())?;
        for worker in self.workers_of(job) {
            space.add(self, worker);
        }
        Some(space)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_warned_of_then_loses_history_and_then_is_stopped() {
        for (bytes, old_bytes, expected) in [
            (790, 0, (false, 0, false)),
            (800, 0, (true, 0, false)),
            (950, 500, (false, 50, false)),
            (1000, 0, (true, 100, true)),
        ] {
            let it = JobSpace {
                bytes,
                old_bytes,
                max_bytes: Some(1000),
                is_held_back: false,
            };
            let found = (it.is_tight(), it.excess_bytes(), it.is_stopped());
            assert_eq!(found, expected, "{it:?}");
        }
    }

    #[test]
    fn the_warning_comes_before_the_limit_costs_history() {
        let space = |bytes| JobSpace {
            bytes,
            old_bytes: 50,
            max_bytes: Some(100),
            is_held_back: false,
        };
        assert!(!space(79).is_near_limit());
        assert!(space(80).is_near_limit() && !space(80).is_tight());
        assert_eq!(space(80).excess_bytes(), 0);
    }
}
