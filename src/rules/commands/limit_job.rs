//! Limits the space of a job.

use super::Outcome;
use crate::{
    domain::{JobId, JobName, Rejected, limits::JOB_LIMITS_MAX, rejected::what, wire::message},
    pb,
    rules::{State, StoreChange},
};

impl JobId {
    /// The number under which the limits of all jobs are stored.
    pub(crate) const LIMITS: Self = Self(u64::MAX);
}

/// Sets the most bytes that a job may take on each server. The job need not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SetMaxBytes {
    /// `None`: all jobs that have no limit of their own.
    pub(crate) job: Option<JobName>,
    /// `None` drops the setting.
    pub(crate) bytes: Option<u64>,
}

/// Stops or resumes the appends of a job that is filling the disks. Only the leader proposes it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HoldBackJob {
    pub(crate) job: JobName,
    /// The job's size before it grew, by which any leader can judge it later. `None` resumes it.
    pub(crate) from_bytes: Option<u64>,
}

impl State {
    pub(in crate::rules) fn set_max_bytes(
        &mut self,
        set: &SetMaxBytes,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        match &set.job {
            Some(job) => put(&mut self.job_limits.max_bytes, job, set.bytes)?,
            None => self.job_limits.default_max_bytes = set.bytes,
        }
        changes.push(StoreChange::Job(JobId::LIMITS));
        Ok(Outcome::Recorded)
    }

    pub(in crate::rules) fn hold_back_job(
        &mut self,
        hold: &HoldBackJob,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        put(&mut self.job_limits.held_back, &hold.job, hold.from_bytes)?;
        changes.push(StoreChange::Job(JobId::LIMITS));
        Ok(Outcome::Recorded)
    }
}

/// Sets or removes a job's entry.
fn put(
    entries: &mut std::collections::BTreeMap<String, u64>,
    job: &JobName,
    bytes: Option<u64>,
) -> Result<(), Rejected> {
    let Some(bytes) = bytes else {
        entries.remove(job.as_str());
        return Ok(());
    };
    if entries.len() >= JOB_LIMITS_MAX && !entries.contains_key(job.as_str()) {
        return Err(Rejected::TooMany {
            what: what::JOB_LIMITS,
            count_max: JOB_LIMITS_MAX as u64,
        });
    }
    entries.insert(job.to_string(), bytes);
    Ok(())
}

message! { SetMaxBytes = pb::SetMaxBytes { job, bytes } }
message! { HoldBackJob = pb::HoldBackJob { job, from_bytes } }

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{
        Command, bench::*, commands::remove_worker::tests::remove_worker, job::space::UNLIMITED,
    };

    fn set(job: Option<&str>, bytes: Option<u64>) -> Command {
        let job = job.map(|it| it.parse().unwrap());
        Command::SetMaxBytes(SetMaxBytes { job, bytes })
    }

    fn limit(state: &State, job: &str) -> Option<u64> {
        state.max_bytes(Some(&job.parse().unwrap()))
    }

    #[test]
    fn a_limit_overrides_the_default_and_outlives_its_job() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.accept(&set(None, Some(5)));
        bench.accept(&set(Some("j"), Some(7)));
        bench.accept(&set(Some("free"), Some(UNLIMITED)));

        bench.open_worker("j/a");
        bench.accept(&Command::ResetRetention("j".parse().unwrap()));
        bench.accept(&remove_worker("j/a", true));
        let limits = ["j", "free", "other"].map(|job| limit(&bench.state, job));
        assert_eq!(limits, [Some(7), None, Some(5)]);

        bench.accept(&set(Some("j"), None));
        assert_eq!(limit(&bench.state, "j"), Some(5));
    }

    #[test]
    fn limits_come_back_from_the_archive() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        bench.accept(&set(None, Some(5)));
        bench.accept(&set(Some("j"), Some(7)));

        let mut new = State::default();
        new.import_job(
            bench.state.export_job(&"j".parse().unwrap()),
            &mut Vec::new(),
        );
        assert_eq!(
            ["j", "other"].map(|job| limit(&new, job)),
            [Some(7), Some(5)]
        );
    }

    #[test]
    fn the_number_of_limits_is_bounded() {
        let mut entries = (0..JOB_LIMITS_MAX).map(|it| (it.to_string(), 1)).collect();
        let mut put = |job: &str, bytes| put(&mut entries, &job.parse().unwrap(), bytes);
        put("new", Some(1)).unwrap_err();
        put("0", Some(2)).unwrap();
        put("0", None).unwrap();
        put("new", Some(1)).unwrap();
    }
}
