//! Finds what the servers would delete after a change of a job's settings, or without a bookmark.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    cli::confirm::confirm,
    client::{Client, Floor},
    codec::wire::{checkpoint_id_from_pb, worker_from_pb},
    console::{Context, Failure, arguments::worker_name, counted},
    domain::{CheckpointId, JobName, Retention, WorkerRef},
    pb,
    volume::history::exact_time,
};

/// The least that `--keep-bytes auto` allows.
const AUTO_KEEP_BYTES_MIN: u64 = 1 << 30;

/// The settings that decide what a job keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Keeps {
    pub(super) retention: Retention,
    pub(super) keep_bytes: Option<u64>,
    pub(super) max_bytes: Option<u64>,
}

impl Keeps {
    pub(super) fn of(job: &pb::JobStat) -> Self {
        Self {
            retention: job.retention.map(Retention::from).unwrap_or_default(),
            keep_bytes: job.keep_bytes,
            max_bytes: job.max_bytes,
        }
    }
}

/// Names the losses, if there are any, and asks for them. The user answers with `word`.
pub(in crate::cli) async fn ask(
    context: &Context,
    losses: &[String],
    word: &str,
) -> Result<(), Failure> {
    if losses.is_empty() {
        return Ok(());
    }
    let told = format!("This deletes for good:\n  {}", losses.join("\n  "));
    context.output.talk(&told);
    confirm(context, "Delete that", &[word]).await
}

fn is_over(retention: Retention, since: u64, now: u64) -> bool {
    retention.end(since).is_some_and(|end| end < now)
}

/// A job's checkpoints before its recovery line: for each worker their ids and times, the newest first.
struct Earlier(Vec<Vec<(CheckpointId, u64)>>);

impl Earlier {
    async fn of(client: &Client, name: &JobName, job: &pb::JobStat) -> Result<Self, Failure> {
        let line = checkpoint_id_from_pb(job.line).ok();
        let listed = client.list_checkpoints(name, None, Floor::Linearizable);
        let mut workers = BTreeMap::<_, BTreeMap<_, _>>::new();
        for it in listed.await?.checkpoints {
            let id = checkpoint_id_from_pb(it.id).ok();
            if let Some(id) = id.filter(|id| Some(*id) < line) {
                let own = workers.entry(worker_name(it.worker.as_ref())).or_default();
                own.insert(id, it.at_unix_ms);
            }
        }
        let workers = workers.into_values();
        Ok(Self(
            workers.map(|it| it.into_iter().rev().collect()).collect(),
        ))
    }

    /// Those that some worker would not keep without a savepoint.
    fn expired(&self, retention: Retention, now: u64) -> BTreeSet<CheckpointId> {
        let all = self.0.iter().flat_map(|own| (0_u32..).zip(own));
        all.filter(|(newer, (_, at))| {
            *newer >= retention.checkpoints || is_over(retention, *at, now)
        })
        .map(|(_, (id, _))| *id)
        .collect()
    }
}

/// What a job has now, and loses with the `new` settings.
pub(super) async fn losses_by_settings(
    client: &Client,
    job: &pb::JobStat,
    new: Keeps,
) -> Result<Vec<String>, Failure> {
    let old = Keeps::of(job);
    let Some(name) = job.job.parse::<JobName>().ok().filter(|_| new != old) else {
        return Ok(Vec::new());
    };
    let now = client.status().await?.now_unix_ms;
    let earlier = Earlier::of(client, &name, job).await?;
    let mut gone = &earlier.expired(new.retention, now) - &earlier.expired(old.retention, now);
    for savepoint in client.job_details(&name).await?.savepoints {
        gone.retain(|id| checkpoint_id_from_pb(savepoint.checkpoint).ok() != Some(*id));
    }

    let mut losses = Vec::from_iter(gone.first().zip(gone.last()).map(|(first, last)| {
        let count = counted(gone.len() as u64, "checkpoint");
        format!("{count} of job {name}, from {first} to {last}")
    }));
    let is_at_limit = new.max_bytes.is_some_and(|limit| {
        // From 90 % of its limit on, a job loses its oldest history.
        old.max_bytes.is_none_or(|before| limit < before) && job.bytes > limit - limit / 10
    });
    let is_shorter =
        |since| new.retention.time_ms < old.retention.time_ms && is_over(new.retention, since, now);

    let workers = client.list_workers(Some(&name), Floor::Linearizable);
    for stat in workers.await?.workers {
        let worker = worker_name(stat.worker.as_ref());
        let history = stat.history.unwrap_or_default();
        let oldest = history.thinned_from_unix_ms.or(history.reach_unix_ms);
        let old_bytes = history.old_bytes.saturating_sub(history.bookmarked_bytes);
        let auto = AUTO_KEEP_BYTES_MIN.max(2 * history.files_bytes);
        let bound = new.keep_bytes.unwrap_or(auto);
        let is_too_large =
            new.keep_bytes != old.keep_bytes && bound < old_bytes.min(history.old_bytes_max);

        if stat.retired_at_unix_ms.is_some_and(is_shorter) {
            losses.push(format!("all data of the removed worker {worker}"));
        } else if let Some(oldest) =
            oldest.filter(|it| is_shorter(*it) || is_too_large || is_at_limit && old_bytes > 0)
        {
            losses.push(format!(
                "the oldest history of worker {worker}, which reaches back to {}",
                exact_time(oldest)
            ));
        }
    }
    Ok(losses)
}

/// The states that only this savepoint keeps.
pub(super) async fn losses_without_savepoint(
    client: &Client,
    job: &JobName,
    name: &str,
) -> Result<Vec<String>, Failure> {
    let savepoints = client.job_details(job).await?.savepoints;
    let Some(savepoint) = savepoints.iter().find(|it| it.name == name) else {
        return Ok(Vec::new());
    };

    let mut losses = Vec::new();
    let Ok(id) = checkpoint_id_from_pb(savepoint.checkpoint) else {
        let workers = client.list_workers(Some(job), Floor::Linearizable).await?;
        let of_run = workers
            .workers
            .into_iter()
            .filter(|it| it.history.is_some());
        for worker in of_run.flat_map(|it| worker_from_pb(it.worker)) {
            losses.extend(loss_without_bookmark(client, &worker, name).await?);
        }
        return Ok(losses);
    };

    let keeps_it = |it: &pb::SavepointStat| {
        it.name != name && !it.is_lost && it.checkpoint == savepoint.checkpoint
    };
    if savepoint.is_lost || savepoints.iter().any(keeps_it) {
        return Ok(losses);
    }
    let now = client.status().await?.now_unix_ms;
    for stat in client.list_jobs(Some(job), Floor::Linearizable).await?.jobs {
        let earlier = Earlier::of(client, job, &stat).await?;
        if earlier
            .expired(Keeps::of(&stat).retention, now)
            .contains(&id)
        {
            losses.push(format!(
                "checkpoint {id} of job {job}, which only savepoint {name} keeps"
            ));
        }
    }
    Ok(losses)
}

/// The state of a bookmark, if the worker's history would not have it without that bookmark.
pub(in crate::cli) async fn loss_without_bookmark(
    client: &Client,
    worker: &WorkerRef,
    name: &str,
) -> Result<Option<String>, Failure> {
    let what = format!("remove bookmark {name} of worker {worker}");
    let (timeline, found) = client.timeline(worker, &what).await?;
    let history = found.history.unwrap_or_default();
    let window_from = found.now_unix_ms.saturating_sub(history.keep_for_ms);
    let exact_from = window_from.max(history.reach_unix_ms.unwrap_or_default());

    let all = &timeline.bookmarks;
    let is_alone = |it: &pb::Bookmark| {
        all.iter()
            .all(|other| other.name == name || other.position != it.position)
    };
    let lost = all
        .iter()
        .find(|it| it.name == name && it.unix_ms < exact_from && is_alone(it));
    Ok(lost.map(|it| {
        format!(
            "the files that worker {worker} had at {}, which only bookmark {name} keeps",
            exact_time(it.unix_ms)
        )
    }))
}
