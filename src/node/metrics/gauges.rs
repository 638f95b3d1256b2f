//! The metrics that are read from the node at each scrape, most of them from its status.

use std::{cmp::Reverse, fmt::Debug, sync::atomic::AtomicU64};

use prometheus_client::{
    encoding::EncodeGaugeValue,
    metrics::{
        counter::ConstCounter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
};

use super::Scrape;
use crate::{
    domain::NodeId,
    health::report::Backups,
    node::{
        context::NodeContext,
        http,
        overview::{self, JobSummary},
    },
    pb,
};

/// So many jobs have a label of their own: those that are short of space, and then the largest. The
/// others share one that no job can have.
const JOBS_LABELLED_MAX: usize = 100;
const OTHER_JOBS: &str = "/other";

type Labelled = Family<[(&'static str, String); 1], Gauge<u64, AtomicU64>>;

impl Scrape {
    fn gauge(
        &mut self,
        name: &str,
        help: &str,
        value: impl EncodeGaugeValue + Debug + Send + Sync + 'static,
    ) {
        self.add(name, help, ConstGauge::new(value));
    }

    fn optional(&mut self, name: &str, help: &str, value: Option<u64>) {
        if let Some(value) = value {
            self.gauge(name, help, value);
        }
    }

    fn labelled(&mut self, name: &str, help: &str) -> Labelled {
        let family = Labelled::default();
        self.add(name, help, family.clone());
        family
    }
}

pub(super) async fn register(context: &NodeContext, scrape: &mut Scrape) {
    let status = overview::status(context);
    raft(&status, scrape);
    stores(context, &status, scrape);
    disk(&status, scrape);
    restores(&status, scrape);
    security(&status, scrape);

    let all = overview::jobs(context, |_, _| ()).await;
    jobs(&all, scrape);
    job_space(&all, scrape);
    job_outages(&all, scrape);
}

fn raft(status: &pb::StatusResponse, scrape: &mut Scrape) {
    let leads = status.state() == pb::NodeState::Leader;
    scrape.gauge("raft_term", "Raft's term", status.term);
    scrape.gauge(
        "raft_leader_id",
        "The leader's number; 0: none known",
        status.leader_id,
    );
    scrape.gauge("raft_is_leader", "1 on the leader", u64::from(leads));
    scrape.gauge(
        "raft_last_log_index",
        "The last log index of this node",
        status.last_log_index,
    );
    scrape.gauge(
        "raft_applied_index",
        "The last log index applied here",
        status.applied_index,
    );
    scrape.gauge(
        "raft_snapshot_index",
        "The log index of the newest snapshot",
        status.snapshot_index,
    );
    scrape.gauge(
        "raft_purged_index",
        "The log index up to which the log is purged",
        status.purged_index,
    );
    scrape.gauge(
        "lag_seconds",
        "Age of the oldest committed entry that this node has not synced and stored",
        status.lag_ms.unwrap_or(0) as f64 / 1000.0,
    );
    let voters = status.members.iter().filter(|it| it.voter).count() as u64;
    scrape.optional(
        "raft_voters",
        "Voting members of the cluster",
        Some(voters).filter(|it| *it > 0),
    );
    let lag = scrape.labelled(
        "member_lag_entries",
        "On the leader: how many of its log entries a member has not synced",
    );
    for progress in status.members.iter().filter(|_| leads) {
        if let (Some(member), Some(matched)) = (&progress.member, progress.matched_index) {
            let label = [("member", NodeId(member.node_id).to_string())];
            lag.get_or_create(&label)
                .set(status.last_log_index.saturating_sub(matched));
        }
    }
}

fn stores(context: &NodeContext, status: &pb::StatusResponse, scrape: &mut Scrape) {
    let reads = context
        .active()
        .map(|it| it.router.group().wal().background_reads());
    scrape.add(
        "background_reads",
        "Parts read for downloads that no program waits for, which yield to commits",
        ConstCounter::new(reads.unwrap_or(0)),
    );
    let (state_bytes, damaged, corrupt_reads) = context.active().map_or((0, 0, 0), |active| {
        let group = active.router.group();
        let store = group.view().store();
        let of_log = u64::from(group.wal().unreadable_through() > 0);
        (
            store.bytes(),
            store.damaged().len(),
            store.corruption().reads + of_log,
        )
    });
    scrape.gauge(
        "ready",
        "1 while /readyz answers 200",
        u64::from(http::is_ready(context)),
    );
    scrape.gauge(
        "log_size_bytes",
        "Size of the log on disk",
        status.log_bytes,
    );
    scrape.gauge(
        "state_size_bytes",
        "Size of the state on disk, about, what it shares with the log included",
        state_bytes,
    );
    scrape.gauge(
        "write_gate_closed",
        "1 after the first failed write or sync, until restart",
        u64::from(context.gate.check().is_err()),
    );
    scrape.gauge(
        "damaged_journals",
        "Journals of which this server's copy is corrupt, until it is repaired from another member",
        damaged,
    );
    scrape.add(
        "damaged_records",
        "Corrupt records found; none was served",
        ConstCounter::new(corrupt_reads),
    );
    scrape.optional(
        "scrub_finished_timestamp_seconds",
        "When this server last finished checking all its data",
        status.scrubbed_unix_ms.map(|it| it / 1000),
    );
}

fn disk(status: &pb::StatusResponse, scrape: &mut Scrape) {
    let disk = status.disk.unwrap_or_default();
    scrape.gauge(
        "disk_free_bytes",
        "Free space on the disk of the data directory",
        disk.free_bytes,
    );
    scrape.gauge(
        "disk_size_bytes",
        "Size of the disk of the data directory",
        disk.size_bytes,
    );
    scrape.gauge(
        "disk_band",
        "1: there is room; 2: little; 3: no new data is taken; 4: nearly none",
        disk.band,
    );
    scrape.gauge(
        "disk_growth_per_day_bytes",
        "By how much the free space shrinks in a day, at the pace of the last hour",
        disk.growth_per_day_bytes,
    );
    scrape.gauge(
        "disk_full_in_seconds",
        "After how long no new data is taken, at that pace; infinite: not within a year",
        disk.full_in_s
            .map_or(f64::INFINITY, |seconds| seconds as f64),
    );
    scrape.gauge(
        "no_new_data",
        "1 while the cluster takes no new data, because a majority of the disks is full",
        u64::from(!status.no_new_data.is_empty()),
    );
}

/// Only a node that has rehearsed has these.
fn rehearsals(found: &pb::Rehearsals, scrape: &mut Scrape) {
    if found.verified_workers > 0 {
        scrape.gauge(
            "restore_verified_timestamp_seconds",
            "The oldest of the workers' last successful trial restores",
            found.oldest_unix_ms as f64 / 1000.0,
        );
        scrape.gauge(
            "restore_duration_seconds",
            "How long the longest of these restores took",
            found.longest_ms as f64 / 1000.0,
        );
    }
    scrape.gauge(
        "restore_verified_workers",
        "Workers that could be restored for a trial",
        found.verified_workers,
    );
    scrape.gauge(
        "restore_failed_workers",
        "Workers that could not be restored when that was last tried",
        found.failed_workers,
    );
    scrape.gauge(
        "restore_skipped_workers",
        "Workers whose last restore test was skipped, for instance for lack of free space",
        found.skipped_workers,
    );
}

fn archive(found: &pb::ArchiveStat, scrape: &mut Scrape) {
    scrape.gauge(
        "archive_every_seconds",
        "The setting archive_every",
        found.every_ms as f64 / 1000.0,
    );
    scrape.gauge(
        "archive_restore_failed",
        "1 if this node's last trial restore from the archive has failed",
        u64::from(!found.rehearsal_failure.is_empty()),
    );
    scrape.gauge(
        "archive_unshared",
        "1 if this node does not find the leader's uploads in its archive",
        u64::from(!found.unshared.is_empty()),
    );
    // Only the leader has these.
    let Some(uploads) = &found.uploads else {
        return;
    };
    scrape.gauge(
        "archive_lag_seconds",
        "Age of the oldest change that the archive cannot restore",
        uploads.lag_ms as f64 / 1000.0,
    );
    scrape.gauge(
        "archive_gap_workers",
        "Workers whose archive got a gap within the last day",
        uploads.gap_workers,
    );
    scrape.gauge(
        "archive_other_writers",
        "Other clusters that have written to the archive within the last day",
        uploads.other_writers.len() as u64,
    );
    scrape.gauge(
        "archive_unpruned",
        "1 if the archive has not been pruned for two weeks",
        u64::from(uploads.unpruned_ms > 0),
    );
    scrape.add(
        "archive_uploaded_bytes",
        "Bytes that this node has sent to the archive",
        ConstCounter::new(uploads.uploaded_bytes),
    );
}

fn restores(status: &pb::StatusResponse, scrape: &mut Scrape) {
    if let Some(found) = &status.archive {
        archive(found, scrape);
    }
    if let Some(found) = &status.rehearsals {
        rehearsals(found, scrape);
    }
    if let Some(backups) = Backups::of(status) {
        scrape.optional(
            "backup_age_seconds",
            "Age of the newest backup",
            backups.newest_age_s,
        );
        scrape.optional(
            "backup_restored_age_seconds",
            "Age of the newest backup that `backup verify --restore` has restored",
            backups.restored_age_s,
        );
        scrape.optional(
            "backup_old_after_seconds",
            "The setting backup_old_after",
            backups.old_after_s,
        );
    }
}

fn security(status: &pb::StatusResponse, scrape: &mut Scrape) {
    let Some(tls) = &status.tls else {
        return;
    };
    scrape.gauge(
        "certificate_expiry_timestamp_seconds",
        "When the certificate expires that this node has in use",
        tls.expires_unix_ms / 1000,
    );
    scrape.gauge(
        "certificate_renew_timestamp_seconds",
        "From when on that certificate needs renewal",
        tls.renew_unix_ms / 1000,
    );
    scrape.gauge(
        "client_certificates_due",
        "Certificates of this node's clients that need renewal, up to 8",
        tls.due_clients.len() as u64,
    );
    scrape.gauge(
        "plaintext_clients",
        "Connections of clients without TLS, on a node that has a certificate",
        tls.plaintext_clients,
    );
}

/// Each job with its label. `job` is Prometheus' own label.
fn with_labels(
    jobs: &[JobSummary],
) -> impl Iterator<Item = ([(&'static str, String); 1], &JobSummary)> {
    let mut jobs = Vec::from_iter(jobs);
    jobs.sort_by_key(|job| Reverse((job.space.is_near_limit(), job.bytes)));
    jobs.into_iter().enumerate().map(|(rank, job)| {
        let name = if rank < JOBS_LABELLED_MAX {
            job.name.as_str()
        } else {
            OTHER_JOBS
        };
        ([("job_name", name.to_owned())], job)
    })
}

fn job_space(jobs: &[JobSummary], scrape: &mut Scrape) {
    let used = scrape.labelled(
        "job_limit_used_percent",
        "How much of its --max-bytes a job takes, without the old history that would be dropped",
    );
    let with_history = scrape.labelled(
        "job_limit_used_with_history_percent",
        "How much of its --max-bytes a job takes in all; from 90 on, its old history is dropped",
    );
    let stopped = scrape.labelled(
        "job_no_new_data",
        "1 while a job's appends wait, because it is at its limit or was filling the disks",
    );
    for (label, job) in with_labels(jobs) {
        stopped
            .get_or_create(&label)
            .inc_by(job.space.is_stopped().into());
        for (metric, percent) in [
            (&used, job.space.needed_percent()),
            (&with_history, job.space.percent()),
        ] {
            if let Some(percent) = percent {
                let most = metric.get_or_create(&label);
                most.set(most.get().max(percent));
            }
        }
    }
}

fn job_outages(jobs: &[JobSummary], scrape: &mut Scrape) {
    let down = scrape.labelled(
        "job_workers_down",
        "1 if no worker of a library's job has run for worker_late_after, although it is neither stopped nor finished",
    );
    let looping = scrape.labelled(
        "job_rollback_loop",
        "1 if a job is rolled back again and again, and has confirmed no checkpoint for worker_late_after",
    );
    let blocked = scrape.labelled(
        "job_blocked_programs",
        "Workers of `run` whose gate holds all responses back, because the cluster has no room for their writes",
    );
    let tight = scrape.labelled(
        "job_programs_near_max_size",
        "Workers of `run` whose files take 80 % of their --max-size, or whose writes fail at it",
    );
    let differing = scrape.labelled(
        "job_differing_max_sizes",
        "Workers of `run` whose hosts have different values of --max-size",
    );
    for (label, job) in with_labels(jobs) {
        down.get_or_create(&label)
            .inc_by(job.down_ms.is_some().into());
        looping
            .get_or_create(&label)
            .inc_by(job.rollback_loop.is_some().into());
        for (family, first) in [
            (&blocked, &job.blocked),
            (&tight, &job.tight),
            (&differing, &job.differing_limits),
        ] {
            let workers = first.as_ref().map_or(0, |first| first.workers);
            family.get_or_create(&label).inc_by(workers);
        }
    }
}

fn jobs(jobs: &[JobSummary], scrape: &mut Scrape) {
    let bytes = scrape.labelled("job_size_bytes", "Bytes in the journals of a job");
    let workers = scrape.labelled("job_workers", "Workers of a job, without removed ones");
    let late = scrape.labelled(
        "job_late_workers",
        "Workers for which a job's recovery line has waited longer than worker_late_after",
    );
    let silent = scrape.labelled(
        "job_silent_holders",
        "Workers of `run` whose lease has run out, and was neither released nor taken over",
    );
    let unbounded = scrape.labelled(
        "job_history_problems",
        "Workers whose history is beyond its bound, or cannot be compacted",
    );
    let dropped = scrape.labelled(
        "job_histories_dropped",
        "Workers whose old history was dropped in the last hour, because disks were short of space",
    );
    let lost = scrape.labelled(
        "job_lost_standbys",
        "Workers of `run` that had a standby, and have none that has caught up",
    );
    let failing = scrape.labelled(
        "job_failing_programs",
        "Workers of `run` whose program exits or fails its check again and again",
    );
    let line_age = scrape.labelled(
        "recovery_line_age_seconds",
        "Time since the last worker of a job made the checkpoint that is its recovery line",
    );
    for (label, job) in with_labels(jobs) {
        bytes.get_or_create(&label).inc_by(job.bytes);
        workers.get_or_create(&label).inc_by(job.workers);
        late.get_or_create(&label).inc_by(job.late.count);
        silent.get_or_create(&label).inc_by(job.silent.count);
        for (family, first) in [
            (&unbounded, &job.unbounded),
            (&dropped, &job.dropped),
            (&lost, &job.lost_standby),
            (&failing, &job.failing),
        ] {
            let workers = first.as_ref().map_or(0, |first| first.workers);
            family.get_or_create(&label).inc_by(workers);
        }
        if let Some(line) = job.line {
            let oldest = line_age.get_or_create(&label);
            oldest.set(oldest.get().max(line.age_ms / 1000));
        }
    }
}
