//! What a node says of itself and of its copy of the state: for `Cluster.Status`, the status page and the metrics.

mod jobs;
mod room;

use std::{sync::atomic::Ordering, time::Duration};

pub(super) use jobs::{Aged, JobSummary, WorkerSummary, jobs};

use super::{
    access::{Port, Security},
    context::{ActiveNode, NodeContext, Phase},
    status::NodeError,
};
use crate::{
    domain::NodeId,
    env::time,
    pb,
    raft::{GroupStatus, MemberProgress, Role},
    rules::{Member, State},
};

/// A sync that has taken this long counts before it is over.
const HANGS_AFTER: Duration = Duration::from_secs(1);
/// Most certificates of clients that a status names.
const DUE_CLIENTS_MAX: usize = 8;

/// The status, without what takes a look at every worker.
pub(super) fn status(context: &NodeContext) -> pb::StatusResponse {
    let identity = context.identity();
    let mut response = pb::StatusResponse {
        cluster_id: identity
            .map(|identity| identity.cluster.to_string())
            .unwrap_or_default(),
        node_id: identity.map_or(0, |identity| identity.node.0),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        client_address: context.addresses.client.clone(),
        peer_address: context.addresses.peer.clone(),
        http_address: context.addresses.http.clone(),
        tls: tls(&context.security),
        is_dev: context.is_dev.load(Ordering::Relaxed),
        now_unix_ms: time::unix_millis(),
        backup_old_after_s: context.config.backup_old_after.map(|age| age.as_secs()),
        ..Default::default()
    };
    match context.phase() {
        Phase::Active(active) => describe(context, &active, &mut response),
        Phase::Waiting(_) => {
            response.state = pb::NodeState::Waiting.into();
            let waiting = context.active().err().unwrap_or(NodeError::Waiting);
            response.problem = waiting.to_string();
        }
        Phase::Starting => {
            response.state = pb::NodeState::Starting.into();
            response.problem = NodeError::Starting.to_string();
        }
        Phase::Stopping => {
            response.state = pb::NodeState::Stopping.into();
            response.problem = NodeError::Stopping.to_string();
        }
        Phase::Failed(why) => {
            response.state = pb::NodeState::Stopping.into();
            response.problem = why;
        }
    }
    response
}

/// The status with all that the checks and the charts need.
pub(super) fn detailed_status(context: &NodeContext, jobs: &[JobSummary]) -> pb::StatusResponse {
    let mut status = status(context);
    status.late_workers = jobs::overdue(jobs, |job| &job.late);
    status.silent_holders = jobs::overdue(jobs, |job| &job.silent);
    let named = |kind: fn(&JobSummary) -> Option<pb::WorkerProblemStat>| {
        jobs.iter()
            .filter_map(kind)
            .take(jobs::JOBS_NAMED_MAX)
            .collect()
    };
    status.history_problems = named(|job| job.unbounded.clone());
    status.histories_dropped = named(|job| job.dropped.clone());
    status.lost_standbys = named(|job| job.lost_standby.clone());
    status.short_histories = named(|job| job.short.clone());
    let mut bookmarks = jobs.iter().flat_map(|job| job.bookmarks.clone()).collect();
    jobs::keep_largest(&mut bookmarks);
    status.bookmarks = bookmarks.into_iter().map(|(_, it)| it).collect();
    status.large_savepoints = jobs::large_savepoints(jobs);
    status.tight_jobs = jobs::tight(jobs);
    status.unused_files = named(|job| job.unused.clone());
    status.differing_hosts = named(|job| job.differing.clone());
    status.unfinished_rollbacks = named(|job| job.rolling_back.clone());
    status.failing_programs = named(|job| job.failing.clone());
    status.blocked_programs = named(|job| job.blocked.clone());
    status.tight_programs = named(|job| job.tight.clone());
    status.differing_limits = named(|job| job.differing_limits.clone());
    status.down_jobs = jobs::down(jobs);
    status.rollback_loops = jobs::rollback_loops(jobs);
    status.disk_parts = Some(context.disk.parts(jobs.iter().map(|job| job.bytes).sum()));
    context.metrics.appends().describe(&mut status);
    status
}

fn tls(security: &Security) -> Option<pb::TlsStat> {
    let credentials = security.credentials.as_ref()?;
    let in_use = credentials.in_use();
    let due = credentials
        .due_clients()
        .into_iter()
        .take(DUE_CLIENTS_MAX)
        .map(|it| pb::ClientCertificate {
            name: it.name,
            role: it.subject.role.to_string(),
            serial: it.serial,
            expires_unix_ms: it.expires_unix_s.saturating_mul(1000),
        });
    Some(pb::TlsStat {
        due_clients: due.collect(),
        mode: security.mode.as_str().to_owned(),
        serial: in_use.serial,
        expires_unix_ms: in_use.expires_unix_s.saturating_mul(1000),
        renew_unix_ms: in_use.renew_unix_s.saturating_mul(1000),
        unusable: credentials.unusable(),
        plaintext_clients: security.plaintext_connections(Port::Client),
    })
}

fn describe_disk(context: &NodeContext, active: &ActiveNode, response: &mut pb::StatusResponse) {
    let disks = active.router.group().peers().disks();
    let stalled = active.router.group().wal().stalled_for();
    let hangs = (stalled >= HANGS_AFTER).then_some(stalled);
    let sync = context.metrics.sync_time().max(hangs);
    response.sync_us = sync.and_then(|took| took.as_micros().try_into().ok());
    response.disk = disks.own();
    response.disk_shortage = context.disk.shortage();
    response.rehearsals = context.rehearsals.summary();
    response.scrubbed_unix_ms = context.scrubs.finished_unix_ms();
    response.archive.clone_from(&context.archive.lock());
    let refused = disks.watch().borrow().clone();
    let is_low = response
        .disk
        .as_ref()
        .is_some_and(|room| room.band() >= pb::DiskBand::Low);
    if let Some((job, percent)) = context.disk.largest_job()
        && (is_low || refused.is_some())
    {
        (response.largest_job, response.largest_job_percent) = (job, percent);
    }
    response.no_new_data = refused.map_or_else(String::new, |refused| refused.why.to_string());
}

fn describe(context: &NodeContext, active: &ActiveNode, response: &mut pb::StatusResponse) {
    let group = active.router.group();
    let status = group.status();
    let me = active.identity.node;
    response.state = match (status.role, status.leader) {
        (Role::Leader, _) => pb::NodeState::Leader,
        (Role::Candidate, _) => pb::NodeState::Candidate,
        (Role::Stopped, _) => pb::NodeState::Stopping,
        (_, None) => pb::NodeState::Starting,
        (Role::Follower, _) => pb::NodeState::Follower,
        (Role::Learner, _) => pb::NodeState::Learner,
    }
    .into();
    response.term = status.term;
    response.leader_id = status.leader.map_or(0, |leader| leader.0);
    response.leader_address = status
        .leader
        .and_then(|leader| group.peers().client_address(leader))
        .unwrap_or_default();
    response.last_log_index = status.last_log_index;
    response.snapshot_index = status.snapshot_index;
    response.purged_index = status.purged_index;
    response.quorum_acknowledged_ms = status.quorum_acknowledged_ms;
    response.log_bytes = group.wal().stats().bytes_on_disk;
    let lag = group.lag();
    response.lag_ms = lag.time.as_millis().try_into().ok();
    response.is_stalled = lag.is_stalled;
    response.awaits_upgrade = super::tasks::cluster_version::too_old(active).unwrap_or_default();
    response.has_lost_entries = status.lost.is_some();
    describe_disk(context, active, response);
    describe_problem(active, &status, response);
    let state = group.view().read();
    response.state_hash = state.counters().hash;
    response.applied_index = group.view().applied_index();
    response.members = member_statuses(&status, &state, me);
    response.backups = Some(state.backups());
}

fn describe_problem(active: &ActiveNode, status: &GroupStatus, response: &mut pb::StatusResponse) {
    let group = active.router.group();
    if group.wal().is_pristine() {
        response.state = pb::NodeState::Waiting.into();
        response.problem = format!(
            "this node was assigned to cluster {} by an init or a join that has not finished: run \
             that command again",
            active.identity.cluster
        );
    }
    if let Some(lost) = &status.lost {
        response.problem = lost.to_string();
    }
    response.fork = group.fork().unwrap_or_default();
    if !response.fork.is_empty() && group.isolation().is_some() {
        response.problem.clone_from(&response.fork);
    }
    response.slowly_sent_bytes = group.slowly_sent_bytes();
    response.slow = group.slowness().unwrap_or_default();
    response.warnings = group.wrong_clocks();
    if let Some(failed) = &status.failed {
        response.problem.clone_from(failed);
    }
    if response.problem.is_empty() {
        response.problem = group.awaited_snapshot().unwrap_or_default();
    }
    if response.problem.is_empty() {
        response.problem = group.split().unwrap_or_default();
    }
    if response.problem.is_empty() && status.leader.is_none() {
        response.problem = group.peers().outcast().unwrap_or_default();
    }
    if response.problem.is_empty()
        && let Some(why) = group.view().store().corruption().of_tables
    {
        response.problem = format!(
            "its state database is corrupt ({why}): it gets a new state from the other \
             members once the cluster can do without it, or at its next start; \
             without other members, restore a backup"
        );
        response.problem_is_corrupt_table = true;
    }
    let damaged = active.router.damaged_journals();
    if response.problem.is_empty() && !damaged.is_empty() {
        let damaged = damaged.join(", ");
        let cure = match status.members.len() {
            1 => "no other member has a copy; if this lasts, restore a backup",
            _ => "other members serve the data, and this copy is being repaired from theirs",
        };
        response.problem = format!("its copy of {damaged} is corrupt: {cure}");
        response.problem_is_corrupt_journals = true;
    }
    if let Some(why) = group.peers().replacement() {
        response.problem_is_corrupt_journals = false;
        response.problem_is_corrupt_table = false;
        // Raft may still name a leader, which takes nothing.
        (response.leader_id, response.leader_address) = (0, String::new());
        response.set_state(pb::NodeState::Starting);
        response.problem = why;
    }
}

/// The members, each with the last addresses it announced.
pub(super) fn member_statuses(
    status: &GroupStatus,
    state: &State,
    me: NodeId,
) -> Vec<pb::MemberStatus> {
    let one = |progress: &MemberProgress| {
        let node = progress.member.node;
        let member: &Member = state.member(node).unwrap_or(&progress.member);
        let leads = status.leader == Some(me);
        pb::MemberStatus {
            member: Some(member.into()),
            voter: progress.voter,
            leader: status.leader == Some(node),
            matched_index: if leads && node == me {
                Some(status.last_log_index)
            } else {
                progress.matched_index
            },
            last_answer_ms: if leads && node == me {
                Some(0)
            } else {
                progress.last_answer_ms
            },
        }
    };
    status.members.iter().map(one).collect()
}
