//! Sets how long a job keeps what is not needed any more.

use super::Outcome;
use crate::{
    domain::{JobId, JobName, Rejected, Retention, wire::message},
    pb,
    rules::{JobRecord, State, StoreChange},
};

/// Sets the retention of a job, or the defaults of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetRetention {
    /// The job; `None`: all jobs that have no retention of their own.
    pub job: Option<JobName>,
    /// [`Retention::checkpoints`]; `None` leaves it.
    pub checkpoints: Option<u32>,
    /// [`Retention::time_ms`]; `None` leaves it.
    pub time_ms: Option<u64>,
}

impl State {
    pub(in crate::rules) fn set_retention(
        &mut self,
        set: &SetRetention,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let (id, before) = match &set.job {
            Some(name) => {
                let first = self.job(name)?.map(|worker| worker.id).min();
                let own = self.jobs.get(name).and_then(|job| job.record);
                let new = first.map_or(JobId::DEFAULTS, |first| JobId(first.0));
                (own.unwrap_or(new), self.retention(name))
            }
            None => {
                let known = self.job_record(JobId::DEFAULTS);
                let known = known.map(|record| record.retention);
                (JobId::DEFAULTS, known.unwrap_or_default())
            }
        };
        let most = Retention::ALL.checkpoints;
        let retention = Retention {
            checkpoints: set.checkpoints.unwrap_or(before.checkpoints).min(most),
            time_ms: set.time_ms.unwrap_or(before.time_ms),
        };
        self.put_keep_bytes(id, self.keep_bytes(set.job.as_ref()));
        self.put_job_record(JobRecord {
            id,
            job: set.job.clone(),
            retention,
        });
        changes.push(StoreChange::Job(id));
        Ok(Outcome::RetentionSet(retention))
    }

    /// Lets the jobs that are there keep all checkpoints that there is room for, until somebody sets their retention.
    pub(super) fn keep_all_checkpoints(&mut self, changes: &mut Vec<StoreChange>) {
        let jobs: Vec<_> = self.jobs.keys().cloned().collect();
        for job in jobs {
            let all = SetRetention {
                job: Some(job),
                checkpoints: Some(Retention::ALL.checkpoints),
                time_ms: Some(Retention::ALL.time_ms),
            };
            // A job that is there is not refused.
            let _ = self.set_retention(&all, changes);
        }
    }
}

message! { SetRetention = pb::SetRetention { job, checkpoints, time_ms } }

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    /// Job `j` with one worker that has made checkpoints 1 to 20.
    fn twenty(bench: &mut Bench) {
        bench.open_worker("j/a");
        for number in 1..=20 {
            bench.accept(&commit("j/a", 1, number, &[]));
        }
    }

    #[test]
    fn a_job_keeps_so_many_checkpoints_before_its_line() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        twenty(&mut bench);
        assert_eq!(bench.checkpoints("j/a"), (10..=20).collect::<Vec<_>>());
        let set = |checkpoints| set_retention(Some("j"), Some(checkpoints), None);
        bench.accept(&set(2));
        bench.accept(&commit("j/a", 1, 21, &[]));
        assert_eq!(bench.checkpoints("j/a"), [19, 20, 21]);
        // Who waits for another worker keeps all from the line on.
        bench.open_worker("j/b");
        bench.accept(&commit("j/b", 1, 21, &[]));
        bench.accept(&set(0));
        (22..40).for_each(|number| drop(bench.accept(&commit("j/a", 1, number, &[]))));
        assert_eq!(bench.checkpoints("j/a"), (21..40).collect::<Vec<_>>());
    }

    #[test]
    fn the_defaults_count_for_jobs_without_a_retention_of_their_own() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        bench.open_worker("k/a");
        bench.accept(&set_retention(Some("k"), None, Some(7)));
        bench.accept(&set_retention(None, Some(3), None));
        let of = |bench: &Bench, job: &str| bench.state.retention(&job.parse().unwrap());
        let day = Retention::default().time_ms;
        let retention = |checkpoints, time_ms| Retention {
            checkpoints,
            time_ms,
        };
        assert_eq!(of(&bench, "j"), retention(3, day));
        assert_eq!(of(&bench, "k"), retention(10, 7));
        let too_many = set_retention(Some("j"), Some(u32::MAX), None);
        let most = Retention {
            time_ms: day,
            ..Retention::ALL
        };
        assert_eq!(bench.accept(&too_many), Outcome::RetentionSet(most));
        assert_eq!(
            bench.refuse(&set_retention(Some("nope"), Some(1), None)),
            unknown_job()
        );
    }

    #[test]
    fn jobs_from_before_keep_all_their_checkpoints_until_their_retention_is_set() {
        let mut bench = Bench::default();
        twenty(&mut bench);
        bench.raise_to_newest();
        bench.accept(&commit("j/a", 1, 21, &[]));
        assert_eq!(bench.checkpoints("j/a").len(), 21);
        bench.open_worker("new/a");
        let of = |job: &str| bench.state.retention(&job.parse().unwrap());
        assert_eq!(of("j"), Retention::ALL);
        assert_eq!(of("new"), Retention::default());
    }
}
