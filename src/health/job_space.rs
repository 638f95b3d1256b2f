//! The checks of jobs that are short of space.

use super::{Finding, Report};
use crate::{
    domain::{ByteSize, job::space::TIGHT_PERCENT},
    quote::argument,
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
    for stat in &report.tight_jobs {
        let (job, Some(max_bytes)) = (&stat.job, stat.max_bytes) else {
            continue;
        };
        let needed = stat.bytes.saturating_sub(stat.old_bytes);
        let (percent, limit) = (
            needed.saturating_mul(100) / max_bytes.max(1),
            ByteSize(max_bytes),
        );
        if stat.bytes >= max_bytes {
            found.fact(format!(
                "job {job} has reached its limit of {limit}, so its writes wait"
            ));
        } else if percent >= TIGHT_PERCENT {
            found.fact(format!(
                "job {job} takes {percent} % of its limit of {limit}"
            ));
        } else {
            if stat.bytes.saturating_mul(100) / max_bytes.max(1) >= TIGHT_PERCENT {
                found.fact(format!(
                    "job {job} takes {} of its limit of {limit} with its old history, so the \
                     limit shortens its retention window",
                    ByteSize(stat.bytes)
                ));
                found.command(
                    "raise its limit, or keep less history with --keep-bytes",
                    format!("dos-cluster job set --max-bytes SIZE {}", argument(job)),
                );
            }
            continue;
        }
        found.command(
            "remove files, bookmarks or workers (with --now) of the job, or raise its limit",
            format!("dos-cluster job set --max-bytes SIZE {}", argument(job)),
        );
    }
}
