//! Returns a job to the default retention.

use super::Outcome;
use crate::{
    domain::{
        JobName, Rejected,
        wire::{CodecError, job_from_pb},
    },
    pb,
    rules::{State, StoreChange},
};

impl State {
    pub(in crate::rules) fn reset_retention(
        &mut self,
        name: &JobName,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let job = self.jobs.get_mut(name);
        let job = job.ok_or_else(|| Rejected::UnknownJob { job: name.clone() })?;
        if let Some(record) = job.record.take() {
            self.drop_job_record(record, changes);
        }
        Ok(Outcome::RetentionSet(self.retention(name)))
    }
}

impl From<JobName> for pb::ResetRetention {
    fn from(job: JobName) -> Self {
        Self {
            job: job.to_string(),
        }
    }
}

impl TryFrom<pb::ResetRetention> for JobName {
    type Error = CodecError;
    fn try_from(reset: pb::ResetRetention) -> Result<Self, CodecError> {
        job_from_pb(&reset.job)
    }
}
