//! Remembers which workers of a removed job a restore is bringing back, so that another one can finish it.
//!
//! With the first takeover the job is no longer removed, and its other workers look like any retired ones. So each takeover names
//! them in the text that says who took over, which the cluster keeps.

use std::ops::RangeInclusive;

use crate::pb;

const ALL: &str = "return of the workers removed at log ";
const WITH_CHECKPOINTS: &str = "return of the workers with checkpoints removed at log ";

/// The workers that went with their job.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Removal {
    /// The log entries that retired them. A worker that is retired again has a later one.
    log_indexes: RangeInclusive<u64>,
    only_with_checkpoints: bool,
}

impl Removal {
    /// The removal of the retired ones among `workers`, if there are any.
    pub(super) fn of(workers: &[pb::WorkerStat], only_with_checkpoints: bool) -> Option<Self> {
        let indexes = workers.iter().filter_map(retired_at);
        Some(Self {
            log_indexes: indexes.clone().min()?..=indexes.max()?,
            only_with_checkpoints,
        })
    }

    /// The removal that a worker's last takeover names.
    pub(super) fn named_by(worker: &pb::WorkerStat) -> Option<Self> {
        let by = &worker.succession.as_ref()?.by;
        let rest = by.strip_prefix(ALL).or(by.strip_prefix(WITH_CHECKPOINTS))?;
        let (first, last) = rest.split_once(':')?.0.split_once('-')?;
        Some(Self {
            log_indexes: first.parse().ok()?..=last.parse().ok()?,
            only_with_checkpoints: by.starts_with(WITH_CHECKPOINTS),
        })
    }

    /// Names the removal in front of `by`, whose end the cluster may cut off.
    pub(super) fn sign(&self, by: &str) -> String {
        let which = if self.only_with_checkpoints {
            WITH_CHECKPOINTS
        } else {
            ALL
        };
        let (first, last) = (self.log_indexes.start(), self.log_indexes.end());
        format!("{which}{first}-{last}: {by}")
    }

    /// Whether a worker is still to be brought back.
    pub(super) fn has(&self, worker: &pb::WorkerStat) -> bool {
        retired_at(worker).is_some_and(|index| self.log_indexes.contains(&index))
            && (!self.only_with_checkpoints || worker.newest_checkpoint.is_some())
    }
}

/// The log index at which a worker was retired.
fn retired_at(worker: &pb::WorkerStat) -> Option<u64> {
    worker.retired_at_unix_ms?;
    Some(worker.succession.as_ref()?.log_index)
}
