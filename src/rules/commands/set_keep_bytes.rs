//! Bounds the old history of a job's workers.

use super::{Outcome, SetRetention};
use crate::{
    domain::{JobId, JobName, Rejected, wire::message},
    pb,
    rules::{State, StoreChange},
};

/// Bounds the old history of each worker of `run` in a job, which has a retention of its own from then on. The answer is
/// [`Outcome::RetentionSet`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetKeepBytes {
    /// `None`: all jobs that have no retention of their own.
    pub(crate) job: Option<JobName>,
    /// `None`: it follows from the size of each worker's files.
    pub(crate) bytes: Option<u64>,
}

impl State {
    pub(in crate::rules) fn set_keep_bytes(
        &mut self,
        set: &SetKeepBytes,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let unchanged = SetRetention {
            job: set.job.clone(),
            checkpoints: None,
            time_ms: None,
        };
        let outcome = self.set_retention(&unchanged, changes)?;
        let own = set.job.as_ref().and_then(|job| self.jobs.get(job)?.record);
        self.put_keep_bytes(own.unwrap_or(JobId::DEFAULTS), set.bytes);
        Ok(outcome)
    }
}

message! { SetKeepBytes = pb::SetKeepBytes { job, bytes } }
