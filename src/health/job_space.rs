//! The checks of jobs and programs that are short of space.

use super::{Finding, Report, checks::concerned};
use crate::{
    domain::ByteSize,
    quote::argument,
    rules::job::space::{JobSpace, TIGHT_PERCENT},
};

pub(super) fn held_back(report: &Report, found: &mut Finding) {
    for stat in report.tight_jobs.iter().filter(|it| it.is_held_back) {
        found.fact(format!(
            "job {} has grown to {} and was filling the disks, so its writes wait; the remaining \
             space is left to the other jobs",
            stat.job,
            ByteSize(stat.bytes)
        ));
        found.command(
            "enlarge the disks, or remove data of this job",
            format!("dos-cluster worker list {}", argument(&stat.job)),
        );
    }
}

pub(super) fn limit(report: &Report, found: &mut Finding) {
    const REMOVE_DATA: &str =
        "remove files, bookmarks or workers (with --now) of the job, or raise its limit";
    let high = |percent: Option<u64>| percent.filter(|it| *it >= TIGHT_PERCENT);

    for stat in &report.tight_jobs {
        let (job, Some(max_bytes)) = (&stat.job, stat.max_bytes) else {
            continue;
        };
        let (space, limit) = (JobSpace::from(stat), ByteSize(max_bytes));

        let cure = if space.bytes >= max_bytes {
            found.fact(format!(
                "job {job} has reached its limit of {limit}, so its writes wait"
            ));
            REMOVE_DATA
        } else if let Some(percent) = high(space.needed_percent()) {
            found.fact(format!(
                "job {job} takes {percent} % of its limit of {limit}"
            ));
            REMOVE_DATA
        } else if high(space.percent()).is_some() {
            found.fact(format!(
                "job {job} takes {} of its limit of {limit} with its old history, so the limit \
                 shortens its retention window",
                ByteSize(space.bytes)
            ));
            "raise its limit, or keep less history with --keep-bytes"
        } else {
            continue;
        };
        found.command(
            cure,
            format!("dos-cluster job set --max-bytes SIZE {}", argument(job)),
        );
    }
}

pub(super) fn blocked(report: &Report, found: &mut Finding) {
    for stat in &report.blocked_programs {
        let ((name, all), job) = (concerned(stat), stat.worker.clone().unwrap_or_default().job);
        found.fact(format!(
            "the program of {all} answers no client: its responses wait for writes that the \
             cluster has no room for"
        ));
        found.command(
            "enlarge the servers' disks if they are full, or else raise the job's limit",
            format!("dos-cluster job set --max-bytes SIZE {}", argument(&job)),
        );
        found.command(
            format!("or remove files, on {}", stat.why),
            format!("dos-cluster exec {} -- rm FILE", argument(&name)),
        );
    }
}

pub(super) fn max_size(report: &Report, found: &mut Finding) {
    for stat in &report.tight_programs {
        found.fact(format!("{}: {}", concerned(stat).1, stat.why));
    }
    found.advise(
        "remove files, or start each of its hosts with a higher --max-size; in Kubernetes, \
         enlarge the volume's claim",
    );
}

pub(super) fn max_size_differs(report: &Report, found: &mut Finding) {
    for stat in &report.differing_limits {
        let all = concerned(stat).1;
        found.fact(format!(
            "a failover would change the --max-size of {all}: it is {}",
            stat.why
        ));
    }
    found.advise("start all its hosts with the same --max-size");
}
