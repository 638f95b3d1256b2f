//! What a job's [`Retention`] lets go, and its record.

use super::{Checkpoint, Worker};
use crate::domain::{CheckpointId, JobId, JobName, Retention};

impl Retention {
    fn is_over(self, since_unix_ms: u64, now_unix_ms: u64) -> bool {
        self.end(since_unix_ms).is_some_and(|end| end < now_unix_ms)
    }

    /// Whether a worker was retired long enough ago to go.
    #[must_use]
    pub fn ends_for(self, worker: &Worker, now_unix_ms: u64) -> bool {
        let retired = worker.retired_at_unix_ms;
        retired.is_some_and(|since| self.is_over(since, now_unix_ms))
    }

    /// The checkpoints of a worker that go, while its job's recovery line is at `line`.
    pub fn expired(
        self,
        worker: &Worker,
        line: CheckpointId,
        now_unix_ms: u64,
    ) -> impl Iterator<Item = CheckpointId> {
        let older = worker.checkpoints.range(..line).rev();
        let goes = move |(newer, checkpoint): &(u32, &Checkpoint)| {
            *newer >= self.checkpoints || self.is_over(checkpoint.at_unix_ms, now_unix_ms)
        };
        let older = (0..).zip(older.map(|(_, checkpoint)| checkpoint));
        older.filter(goes).map(|(_, checkpoint)| checkpoint.id)
    }
}

/// The record of a retention that was set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobRecord {
    /// The job's number, or [`JobId::DEFAULTS`].
    pub id: JobId,
    /// The job; `None` in the record of the defaults.
    pub job: Option<JobName>,
    /// What was set.
    pub retention: Retention,
}
