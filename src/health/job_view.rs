//! A status for a caller who may know of one job only.

use crate::{domain::JobName, pb};

/// How the problem of a node begins that goes on to name journals.
pub(crate) const DAMAGED_COPY: &str = "its copy is damaged of";

/// Removes all that names or counts other jobs, their workers and their journals. Findings are made of what is left.
pub(crate) fn restrict_to_job(status: &mut pb::StatusResponse, job: &JobName) {
    if status.largest_job != job.as_str() {
        (status.largest_job, status.largest_job_percent) = (String::new(), 0);
    }
    status.no_new_data = without_other_jobs(&status.no_new_data, job);
    if status.problem.starts_with(DAMAGED_COPY) {
        status.problem = format!("{DAMAGED_COPY} some journals, which other members serve");
    }
    status.late_workers.retain(|late| late.job == job.as_str());
    status
        .silent_holders
        .retain(|silent| silent.job == job.as_str());
    for all in [
        &mut status.history_problems,
        &mut status.histories_dropped,
        &mut status.lost_standbys,
    ] {
        all.retain(|it| it.worker.as_ref().is_some_and(|it| it.job == job.as_str()));
    }
    status.recent_appends.clear();
    status.rehearsals = status.rehearsals.take().map(|all| {
        let own = |mut lines: Vec<String>| {
            lines.retain(|line| line.split('/').next() == Some(job.as_str()));
            lines
        };
        let (failed, skipped) = (own(all.failed), own(all.skipped));
        pb::Rehearsals {
            newest_unix_ms: all.newest_unix_ms,
            failed_workers: failed.len() as u64,
            skipped_workers: skipped.len() as u64,
            first_failed: all.first_failed.filter(|first| first.job == job.as_str()),
            failed,
            skipped,
            ..pb::Rehearsals::default()
        }
    });
}

/// The reason why a cluster takes no new data, without its clause about the largest job if that is another one. The leader sends
/// the reason as text; a job's name may contain any of these words, so the outermost ones count.
fn without_other_jobs(text: &str, job: &JobName) -> String {
    let Some((before, rest)) = text.split_once("; job ") else {
        return text.to_owned();
    };
    let (name, rest) = rest.rsplit_once(" holds ").unwrap_or_default();
    if name == job.as_str() {
        return text.to_owned();
    }
    let (_, after) = rest.split_once(" of data").unwrap_or_default();
    format!("{before}{after}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_another_job_is_left_and_all_of_the_own() {
        let status = |job: &str| pb::StatusResponse {
            largest_job: job.to_owned(),
            no_new_data: format!("full; job {job} holds 9 % of the 1 GB of data; it goes on"),
            late_workers: vec![pb::OverdueStat {
                job: job.to_owned(),
                ..Default::default()
            }],
            silent_holders: vec![pb::OverdueStat {
                job: job.to_owned(),
                ..Default::default()
            }],
            rehearsals: Some(pb::Rehearsals {
                failed_workers: 1,
                skipped_workers: 1,
                failed: vec![format!("{job}/w: damaged")],
                skipped: vec![format!("{job}/w: no room")],
                first_failed: Some(pb::WorkerRef {
                    job: job.to_owned(),
                    worker: "w".to_owned(),
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let job = JobName::new("shop").unwrap();
        let mut own = status("shop");
        restrict_to_job(&mut own, &job);
        assert_eq!(own, status("shop"));
        for name in [
            "secret",
            "shop-secret",
            "shop holds 1 % of data; job secret",
        ] {
            let mut other = status(name);
            other.problem = format!("{DAMAGED_COPY} {name}/w/log: other members serve that");
            restrict_to_job(&mut other, &job);
            assert!(!format!("{other:?}").contains("secret"), "{other:?}");
            assert_eq!(other.no_new_data, "full; it goes on");
        }
    }
}
