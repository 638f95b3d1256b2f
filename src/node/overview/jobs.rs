//! The jobs, summed up from this node's own copy of the state: that needs no majority.

use std::{cmp::Reverse, collections::BTreeMap};

use super::room::Room;
use crate::{
    codec::wire::worker_to_pb,
    domain::{CheckpointId, JobName, WorkerName},
    node::{context::NodeContext, history, tasks::all_workers},
    pb,
    rules::{
        Checkpoint, State, Worker, history::History, job::space::JobSpace, lease::Lease,
        recovery_line::JobCheckpoints,
    },
};

/// Most jobs that a status names for one kind of problem.
pub(super) const JOBS_NAMED_MAX: usize = 8;
const BOOKMARKS_NAMED_MAX: usize = 12;
/// A savepoint is large if it holds this much, and at least a tenth of its job's bytes.
const LARGE_SAVEPOINT_BYTES: u64 = 64 << 20;
/// A holder is silent this long after its lease has run out: a standby would have taken over by then.
const SILENT_AFTER_MS: u64 = 10_000;

/// A checkpoint and its age.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct Aged {
    pub(in crate::node) id: CheckpointId,
    pub(in crate::node) age_ms: u64,
}

#[derive(Debug, Clone)]
pub(in crate::node) struct WorkerSummary<'a> {
    pub(in crate::node) now: u64,
    pub(in crate::node) bytes: u64,
    pub(in crate::node) newest: Option<Aged>,
    /// Its checkpoint on the recovery line.
    line: Option<Aged>,
    /// How long the recovery line has waited for it, if that is too long.
    pub(in crate::node) late_ms: Option<u64>,
    pub(in crate::node) lease: Option<&'a Lease>,
    /// How long the holder of the lease has not renewed it, if that is too long.
    pub(in crate::node) silent_ms: Option<u64>,
    /// Of a worker of `run`: its history, and whether that reaches less far back than its job asks for.
    pub(in crate::node) reach: Option<(&'a History, bool)>,
    keep_bytes_needed: Option<u64>,
    /// Why its history is beyond its bound, or cannot be folded.
    pub(in crate::node) history_problem: Option<String>,
    /// Whether old history has lately been dropped for lack of space.
    was_dropped: bool,
    /// Whether it had a standby, and has none that has caught up.
    pub(in crate::node) has_lost_standby: bool,
    /// How often and why its program has failed, if it does so again and again.
    failing: Option<String>,
    /// Which host has another deploy than the current one.
    differing: Option<String>,
    /// The target of a rollback that has left it stopped.
    rolling_back: Option<u64>,
    /// The holder, if its program uses none of the files.
    unused: Option<String>,
    pub(in crate::node) room: Room,
}

impl<'a> WorkerSummary<'a> {
    fn of(context: &NodeContext, state: &'a State, worker: &Worker, now: u64) -> Self {
        let aged = |checkpoint: &Checkpoint| Aged {
            id: checkpoint.id,
            age_ms: now.saturating_sub(checkpoint.at_unix_ms),
        };
        let reach = state.volume_of(worker).map(|(journal, it)| {
            (
                it,
                history::stat::falls_short(state, journal, it, now).is_some(),
            )
        });
        let made = state
            .job_checkpoints(&worker.name.job)
            .ok()
            .filter(|_| state.line_waits_for(worker));
        let line = made.and_then(JobCheckpoints::line);
        let waited = made
            .filter(|_| state.recovery(&worker.name.job).stop.is_none())
            .and_then(|made| made.awaited_since(worker))
            .map(|since| now.saturating_sub(since));
        let limit = context.config.worker_late_after;
        let lease = state.lease(worker.id);
        let holder = lease
            .filter(|it| !it.is_stopped())
            .and_then(|lease| lease.holder.as_ref())
            .filter(|_| worker.is_in_roster());
        Self {
            now,
            lease,
            silent_ms: holder.and_then(|holder| {
                let silent = now.saturating_sub(holder.seen_unix_ms);
                (silent.saturating_sub(holder.lease_ms) > SILENT_AFTER_MS).then_some(silent)
            }),
            bytes: state.kept_bytes(worker),
            reach,
            keep_bytes_needed: history::stat::keep_bytes_needed(state, worker, now),
            history_problem: history::stat::problem(state, worker),
            was_dropped: history::stat::was_dropped(state, worker, now),
            has_lost_standby: holder.is_some() && lease.is_some_and(|it| it.has_lost_standby(now)),
            failing: lease.and_then(|it| it.repeated_failure(now)).map(|it| {
                format!(
                    "{} times in a row, last on {}: {}",
                    it.count, it.host, it.why
                )
            }),
            differing: lease.and_then(|it| it.differing_host(now)),
            rolling_back: lease.and_then(Lease::unfinished_rollback),
            unused: holder
                .filter(|_| lease.is_some_and(|it| it.has_unused_files(worker.epoch)))
                .map(|it| it.host.clone()),
            room: (lease.filter(|_| holder.is_some()))
                .map_or_else(Room::default, |it| Room::of(it, now)),
            newest: worker.newest_checkpoint().map(aged),
            line: line
                .and_then(|line| worker.checkpoints.get(&line.id))
                .map(aged),
            late_ms: waited
                .filter(|ms| limit.is_some_and(|limit| u128::from(*ms) >= limit.as_millis())),
        }
    }
}

/// The workers of a job that have one kind of problem.
#[derive(Debug, Default)]
pub(in crate::node) struct Overdue {
    pub(in crate::node) count: u64,
    /// For how many milliseconds one has had it at most, and its name.
    longest: Option<(u64, WorkerName)>,
}

impl Overdue {
    fn add(&mut self, worker: &Worker, for_ms: Option<u64>) {
        if let Some(ms) = for_ms {
            self.count += 1;
            self.longest = self
                .longest
                .take()
                .max(Some((ms, worker.name.worker.clone())));
        }
    }
}

#[derive(Debug)]
pub(in crate::node) struct JobSummary {
    pub(in crate::node) name: JobName,
    /// Without the removed ones.
    pub(in crate::node) workers: u64,
    pub(in crate::node) bytes: u64,
    pub(in crate::node) space: JobSpace,
    /// The recovery line, as old as the newest of its checkpoints.
    pub(in crate::node) line: Option<Aged>,
    pub(in crate::node) late: Overdue,
    pub(in crate::node) silent: Overdue,
    pub(in crate::node) unbounded: Option<pb::WorkerProblemStat>,
    pub(in crate::node) dropped: Option<pb::WorkerProblemStat>,
    pub(in crate::node) lost_standby: Option<pb::WorkerProblemStat>,
    pub(in crate::node) failing: Option<pb::WorkerProblemStat>,
    pub(super) differing: Option<pb::WorkerProblemStat>,
    pub(super) rolling_back: Option<pb::WorkerProblemStat>,
    pub(super) unused: Option<pb::WorkerProblemStat>,
    pub(super) short: Option<pb::WorkerProblemStat>,
    pub(in crate::node) blocked: Option<pb::WorkerProblemStat>,
    pub(in crate::node) tight: Option<pb::WorkerProblemStat>,
    pub(in crate::node) differing_limits: Option<pb::WorkerProblemStat>,
    /// For how many milliseconds all its workers have been gone, if that is too long.
    pub(in crate::node) down_ms: Option<u64>,
    /// Its rollbacks, if it has confirmed nothing for too long.
    pub(in crate::node) rollback_loop: Option<pb::RollbackLoopStat>,
    pub(in crate::node) has_checkpoints: bool,
    /// The largest workers with bookmarks, and their bytes.
    pub(super) bookmarks: Vec<(u64, pb::WorkerProblemStat)>,
    /// For each savepoint, the bytes that it keeps from being compacted or pruned.
    savepoints: BTreeMap<String, u64>,
}

impl JobSummary {
    fn new(context: &NodeContext, state: &State, name: JobName, now: u64) -> Self {
        let down = state.ongoing((name.as_str(), ""), |it| it == pb::EventKind::WorkersDown);
        let down = down.filter(|_| state.has_lost_all_workers(&name));
        let limit = context.config.worker_late_after;
        let has_lasted = |ms| limit.is_some_and(|limit| u128::from(ms) >= limit.as_millis());
        Self {
            rollback_loop: (state.rollback_loop(&name, now))
                .filter(|it| has_lasted(it.first_ago_ms)),
            down_ms: down.map(|it| now.saturating_sub(it.unix_ms)),
            has_checkpoints: state.has_checkpoints(&name),
            blocked: None,
            tight: None,
            differing_limits: None,
            space: state.empty_job_space(&name),
            name,
            workers: 0,
            bytes: 0,
            line: None,
            late: Overdue::default(),
            silent: Overdue::default(),
            unbounded: None,
            dropped: None,
            lost_standby: None,
            failing: None,
            differing: None,
            rolling_back: None,
            unused: None,
            short: None,
            bookmarks: Vec::new(),
            savepoints: BTreeMap::new(),
        }
    }

    fn add(&mut self, worker: &Worker, summary: &WorkerSummary<'_>) {
        self.workers += u64::from(worker.is_in_roster());
        self.bytes += summary.bytes;
        self.line = self
            .line
            .into_iter()
            .chain(summary.line)
            .min_by_key(|line| line.age_ms);
        self.late.add(worker, summary.late_ms);
        self.silent.add(worker, summary.silent_ms);
        let bookmarks = summary
            .reach
            .iter()
            .flat_map(|(it, _)| &it.timeline.bookmarks);
        let mut names: Vec<_> = bookmarks
            .map(|it| it.name.as_str())
            .take(BOOKMARKS_NAMED_MAX + 1)
            .collect();
        if let Some(last) = names.get_mut(BOOKMARKS_NAMED_MAX) {
            *last = "and more";
        }
        if !names.is_empty() {
            let stat = pb::WorkerProblemStat {
                worker: Some(worker_to_pb(&worker.name)),
                workers: 1,
                why: names.join(", "),
            };
            self.bookmarks.push((summary.bytes, stat));
            keep_largest(&mut self.bookmarks);
        }
        let dropped = summary.was_dropped.then(String::new);
        for (first, why) in [
            (&mut self.unbounded, summary.history_problem.clone()),
            (&mut self.dropped, dropped),
            (
                &mut self.short,
                summary
                    .keep_bytes_needed
                    .map(|it| format!("{}GiB", it >> 30)),
            ),
            (&mut self.failing, summary.failing.clone()),
            (&mut self.differing, summary.differing.clone()),
            (
                &mut self.rolling_back,
                summary.rolling_back.map(|it| it.to_string()),
            ),
            (&mut self.unused, summary.unused.clone()),
            (&mut self.blocked, summary.room.blocked.clone()),
            (&mut self.tight, summary.room.tight.clone()),
            (&mut self.differing_limits, summary.room.differing.clone()),
            (
                &mut self.lost_standby,
                summary.has_lost_standby.then(String::new),
            ),
        ] {
            if let Some(why) = why {
                let new = || pb::WorkerProblemStat {
                    worker: Some(worker_to_pb(&worker.name)),
                    workers: 0,
                    why,
                };
                first.get_or_insert_with(new).workers += 1;
            }
        }
    }
}

pub(super) fn keep_largest(workers: &mut Vec<(u64, pb::WorkerProblemStat)>) {
    workers.sort_by_key(|(bytes, _)| Reverse(*bytes));
    workers.truncate(JOBS_NAMED_MAX);
}

/// All jobs by name; `each` is shown every worker on the way.
pub(in crate::node) async fn jobs(
    context: &NodeContext,
    mut each: impl FnMut(&Worker, &WorkerSummary<'_>) + Send,
) -> Vec<JobSummary> {
    let mut jobs = Vec::<JobSummary>::new();
    let Ok(active) = context.active() else {
        return jobs;
    };
    let now = context.now();
    all_workers::for_each(active.router.group().view(), |state, worker| {
        let summary = WorkerSummary::of(context, state, worker, now);
        let job = jobs.pop_if(|job| job.name == worker.name.job);
        let mut job =
            job.unwrap_or_else(|| JobSummary::new(context, state, worker.name.job.clone(), now));
        job.add(worker, &summary);
        job.space.add(state, worker);
        for (name, bytes) in state.held_by_savepoints(worker) {
            *job.savepoints.entry(name.to_owned()).or_default() += bytes;
        }
        jobs.push(job);
        each(worker, &summary);
    })
    .await;
    jobs
}

/// The jobs that are stopped for lack of space, and then those that are nearest to their limits.
pub(super) fn tight(jobs: &[JobSummary]) -> Vec<pb::JobSpaceStat> {
    let mut found: Vec<_> = jobs.iter().filter(|it| it.space.is_near_limit()).collect();
    found.sort_by_key(|it| Reverse((it.space.is_stopped(), it.space.needed_percent())));
    found.truncate(JOBS_NAMED_MAX);
    found.iter().map(|it| it.space.stat(&it.name)).collect()
}

/// The savepoints that hold the most space, if that is much.
pub(super) fn large_savepoints(jobs: &[JobSummary]) -> Vec<pb::LargeSavepointStat> {
    let mut found = Vec::new();
    for job in jobs {
        let least = LARGE_SAVEPOINT_BYTES.max(job.bytes / 10);
        let large = job.savepoints.iter().filter(|(_, bytes)| **bytes >= least);
        found.extend(large.map(|(name, bytes)| pb::LargeSavepointStat {
            job: job.name.to_string(),
            name: name.clone(),
            bytes: *bytes,
        }));
    }

    found.sort_by_key(|it| Reverse(it.bytes));
    found.truncate(JOBS_NAMED_MAX);
    found
}

/// The jobs whose workers are all gone, those that have been so longest first.
pub(super) fn down(jobs: &[JobSummary]) -> Vec<pb::OverdueStat> {
    let found = jobs.iter().filter_map(|job| {
        Some(pb::OverdueStat {
            job: job.name.to_string(),
            workers: job.workers,
            worker: String::new(),
            for_ms: job.down_ms?,
        })
    });
    longest(found.collect())
}

/// The jobs that are rolled back again and again, those that have been so longest first.
pub(super) fn rollback_loops(jobs: &[JobSummary]) -> Vec<pb::RollbackLoopStat> {
    let mut found = Vec::from_iter(jobs.iter().filter_map(|it| it.rollback_loop.clone()));
    found.sort_by_key(|it| Reverse(it.first_ago_ms));
    found.truncate(JOBS_NAMED_MAX);
    found
}

fn longest(mut found: Vec<pb::OverdueStat>) -> Vec<pb::OverdueStat> {
    found.sort_by_key(|job| Reverse(job.for_ms));
    found.truncate(JOBS_NAMED_MAX);
    found
}

/// The jobs that have had a kind of problem longest.
pub(super) fn overdue(
    jobs: &[JobSummary],
    kind: fn(&JobSummary) -> &Overdue,
) -> Vec<pb::OverdueStat> {
    let found = jobs.iter().filter_map(|job| {
        let (for_ms, worker) = kind(job).longest.as_ref()?;
        Some(pb::OverdueStat {
            job: job.name.to_string(),
            workers: kind(job).count,
            worker: worker.to_string(),
            for_ms: *for_ms,
        })
    });
    longest(found.collect())
}
