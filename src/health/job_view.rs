//! A status for a caller who may know of one job only.

use crate::{domain::JobName, pb};

/// The fields of a status that say nothing about other jobs, and what the others say about this one. Findings are made of the result.
///
/// Every field is named here, so a new one does not compile until somebody has decided what a writer sees of it.
#[expect(clippy::too_many_lines, reason = "one line for each field")]
pub(crate) fn for_job(all: pb::StatusResponse, job: &JobName) -> pb::StatusResponse {
    let is_largest = all.largest_job == job.as_str();
    let overdue = |mut stats: Vec<pb::OverdueStat>| {
        stats.retain(|it| it.job == job.as_str());
        stats
    };
    let problems = |mut stats: Vec<pb::WorkerProblemStat>| {
        stats.retain(|it| it.worker.as_ref().is_some_and(|it| it.job == job.as_str()));
        stats
    };
    pb::StatusResponse {
        state: all.state,
        cluster_id: all.cluster_id,
        node_id: all.node_id,
        version: all.version,
        client_address: all.client_address,
        peer_address: all.peer_address,
        http_address: all.http_address,
        term: all.term,
        leader_id: all.leader_id,
        leader_address: all.leader_address,
        last_log_index: all.last_log_index,
        applied_index: all.applied_index,
        snapshot_index: all.snapshot_index,
        state_hash: all.state_hash,
        members: all.members,
        quorum_acknowledged_ms: all.quorum_acknowledged_ms,
        purged_index: all.purged_index,
        log_bytes: all.log_bytes,
        disk: all.disk,
        disk_shortage: all.disk_shortage,
        previous_cluster_id: all.previous_cluster_id,
        retired_cluster_id: all.retired_cluster_id,
        fork: all.fork,
        slow: all.slow,
        slowly_sent_bytes: all.slowly_sent_bytes,
        warnings: all.warnings,
        now_unix_ms: all.now_unix_ms,
        sync_us: all.sync_us,
        scrubbed_unix_ms: all.scrubbed_unix_ms,
        tls: all.tls.map(|tls| pb::TlsStat {
            due_clients: Vec::new(),
            ..tls
        }),
        backups: all.backups,
        archive: None,
        backup_old_after_s: all.backup_old_after_s,
        settled_index: all.settled_index,
        lag_ms: all.lag_ms,
        is_stalled: all.is_stalled,
        has_lost_entries: all.has_lost_entries,
        is_dev: all.is_dev,
        awaits_upgrade: all.awaits_upgrade,

        largest_job: if is_largest {
            all.largest_job
        } else {
            String::new()
        },
        largest_job_percent: if is_largest {
            all.largest_job_percent
        } else {
            0
        },
        no_new_data: without_other_jobs(&all.no_new_data, job),
        problem_is_corrupt_table: all.problem_is_corrupt_table,
        problem_is_corrupt_journals: all.problem_is_corrupt_journals,
        problem: match all.problem_is_corrupt_journals {
            true => "its copy of some journals is corrupt; other members serve them".to_owned(),
            false => all.problem,
        },
        late_workers: overdue(all.late_workers),
        silent_holders: overdue(all.silent_holders),
        history_problems: problems(all.history_problems),
        histories_dropped: problems(all.histories_dropped),
        short_histories: problems(all.short_histories),
        bookmarks: problems(all.bookmarks),
        large_savepoints: all
            .large_savepoints
            .into_iter()
            .filter(|it| it.job == job.as_str())
            .collect(),
        tight_jobs: all
            .tight_jobs
            .into_iter()
            .filter(|it| it.job == job.as_str())
            .collect(),
        lost_standbys: problems(all.lost_standbys),
        unused_files: problems(all.unused_files),
        differing_hosts: problems(all.differing_hosts),
        unfinished_rollbacks: problems(all.unfinished_rollbacks),
        failing_programs: problems(all.failing_programs),
        blocked_programs: problems(all.blocked_programs),
        tight_programs: problems(all.tight_programs),
        differing_limits: problems(all.differing_limits),
        down_jobs: overdue(all.down_jobs),
        rollback_loops: all
            .rollback_loops
            .into_iter()
            .filter(|it| it.job == job.as_str())
            .collect(),
        disk_parts: None,
        recent_appends: Vec::new(),
        rehearsals: all.rehearsals.map(|all| rehearsals_of(all, job)),
    }
}

fn rehearsals_of(all: pb::Rehearsals, job: &JobName) -> pb::Rehearsals {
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
}

/// Removes another job's name from the reason why a cluster takes no new data.
///
/// Only a leader of an older release, or one that has no certificates yet, puts that name into the
/// text. A job's name may contain any of these words, so the outermost ones count.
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
            rollback_loops: vec![pb::RollbackLoopStat {
                job: job.to_owned(),
                ..Default::default()
            }],
            tight_jobs: vec![pb::JobSpaceStat {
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
        assert_eq!(for_job(status("shop"), &job), status("shop"));
        for name in [
            "secret",
            "shop-secret",
            "shop holds 1 % of data; job secret",
        ] {
            let mut other = status(name);
            other.problem = format!("its copy of {name}/w/log is corrupt");
            other.problem_is_corrupt_journals = true;
            let other = for_job(other, &job);
            assert!(!format!("{other:?}").contains("secret"), "{other:?}");
            assert_eq!(other.no_new_data, "full; it goes on");
        }
    }
}
