//! `dos-cluster job`: lists and removes jobs, and changes their settings.

mod bookmark;
mod control;
pub(super) mod expiry;
mod rewind;
pub(super) mod rollback;
mod set;

use std::{collections::HashSet, time::Duration};

use clap::{Args, Subcommand};
use serde::Serialize;

use super::removal::{RemovalArguments, ask, kept_in_words, remove};
use crate::{
    client::{Client, Floor},
    console::{
        Column, Context, Exit, Failure, Progress,
        arguments::{FloorArguments, checkpoint_name},
        counted, fields, or_dash,
        output::{relevant, whoami},
    },
    domain::{ByteSize, JobName, Rejected, Retention},
    pb,
};

/// Show, stop, bookmark, roll back or remove jobs; set limits
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster job list
  dos-cluster job set wordcount --keep-checkpoints 10 --keep-for 24h
  dos-cluster job bookmark wordcount before-upgrade
  dos-cluster job rollback wordcount
  dos-cluster job rm wordcount")]
pub(super) struct Job {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show all jobs with their sizes and recovery lines
    #[command(after_help = "Example:\n  dos-cluster job list -o json")]
    List {
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Show one job, with its retention settings
    #[command(after_help = "Example:\n  dos-cluster job show wordcount")]
    Show {
        /// The job
        job: JobName,
        #[command(flatten)]
        floor: FloorArguments,
    },
    Set(set::Set),
    /// Fence all workers of a job, and keep them from going on until `job start`
    ///
    /// No data changes. Workers that call `job.resume` wait there, and say why. Programs under `run` are stopped, and the command waits
    /// for that. The writes of any other worker are refused. You can still read, bookmark, rewind and restore the job.
    #[command(after_help = "Example:\n  dos-cluster job stop wordcount")]
    Stop(control::JobControl),
    /// Let a stopped job go on
    ///
    /// Workers that wait in `job.resume` continue at the recovery line. All programs under `run` are started, and the command waits
    /// until they serve.
    #[command(after_help = "Example:\n  dos-cluster job start wordcount")]
    Start(control::JobControl),
    Rollback(rollback::Rollback),
    Bookmark(bookmark::Bookmark),
    Rewind(rewind::Rewind),
    /// Remove a job with all its workers
    ///
    /// Fences the workers. Their bytes stay as long as the job keeps them, unless --now is given.
    #[command(after_help = "\
Examples:
  dos-cluster job rm wordcount
  dos-cluster job rm wordcount --now --yes")]
    Rm {
        /// The job
        job: JobName,
        #[command(flatten)]
        removal: RemovalArguments,
    },
}

fn archived(run_only: bool) -> &'static str {
    if run_only { "run-only" } else { "all" }
}

/// How long something is kept, as the end of a sentence.
pub(super) fn how_long(time_ms: u64) -> String {
    match kept_for(time_ms) {
        forever if time_ms == Retention::ALL.time_ms => forever,
        time => format!("for {time}"),
    }
}

fn kept_for(time_ms: u64) -> String {
    if time_ms == Retention::ALL.time_ms {
        return "forever".to_owned();
    }
    humantime::format_duration(Duration::from_millis(time_ms)).to_string()
}

#[derive(Debug, Serialize)]
struct JobRow {
    job: String,
    workers: u32,
    retired_workers: u32,
    journals: u32,
    bytes: u64,
    /// The recovery line; `null` while the workers have no checkpoint in common.
    line: Option<String>,
    keep_checkpoints: u32,
    /// `null`: forever.
    keep_for_ms: Option<u64>,
    /// `null`: it follows from the size of each worker's files.
    keep_bytes: Option<u64>,
    /// Whether these are the cluster's defaults.
    keeps_defaults: bool,
    archive: &'static str,
    /// `null`: no limit.
    max_bytes: Option<u64>,
    /// Whether the user has said that the workers do not depend on each other.
    independent: bool,
    /// Who has stopped the job; `null` unless it is stopped.
    stopped_by: Option<String>,
    #[serde(skip)]
    has_checkpoints: bool,
}

const COLUMNS: &[Column<JobRow>] = &[
    ("job", |row| row.job.clone()),
    ("workers", |row| match row.stopped_by {
        Some(_) => format!("{} stopped", row.workers),
        None => row.workers.to_string(),
    }),
    ("journals", |row| row.journals.to_string()),
    ("size", |row| ByteSize(row.bytes).to_string()),
    ("line", |row| or_dash(row.line.as_ref())),
    ("keeps", |row| {
        or_dash(row.has_checkpoints.then_some(row.keep_checkpoints))
    }),
    ("history", |row| kept_for(row.retention().time_ms)),
];

impl JobRow {
    fn of(stat: pb::JobStat) -> Self {
        let retention = stat.retention.map(Retention::from).unwrap_or_default();
        Self {
            has_checkpoints: stat.has_checkpoints,
            job: stat.job,
            workers: stat.workers,
            retired_workers: stat.retired,
            journals: stat.journals,
            bytes: stat.bytes,
            line: stat.line.map(checkpoint_name),
            keep_checkpoints: retention.checkpoints,
            keep_for_ms: Some(retention.time_ms).filter(|time| *time != Retention::ALL.time_ms),
            keep_bytes: stat.keep_bytes,
            keeps_defaults: !stat.own_retention,
            archive: archived(stat.archives_run_only),
            max_bytes: stat.max_bytes,
            independent: stat.is_independent,
            stopped_by: stat.stop.map(|it| it.by),
        }
    }

    fn retention(&self) -> Retention {
        Retention {
            checkpoints: self.keep_checkpoints,
            time_ms: self.keep_for_ms.unwrap_or(Retention::ALL.time_ms),
        }
    }
}

#[derive(Debug, Serialize)]
struct Removed {
    job: String,
    workers: Vec<String>,
    /// When the last of the bytes go; `null`: they are gone, or stay until somebody removes them.
    kept_until_unix_ms: Option<u64>,
}

impl Job {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        match self.verb {
            Verb::List { floor } => list(context, floor).await,
            Verb::Show { job, floor } => show(context, &job, floor).await,
            Verb::Set(it) => Box::pin(it.run(context)).await,
            Verb::Stop(it) => Box::pin(it.run(context, true)).await,
            Verb::Start(it) => Box::pin(it.run(context, false)).await,
            Verb::Rollback(it) => Box::pin(it.run(context)).await,
            Verb::Bookmark(it) => Box::pin(it.run(context)).await,
            Verb::Rewind(it) => Box::pin(it.run(context)).await,
            Verb::Rm { job, removal } => rm(context, &job, &removal).await,
        }
    }
}

async fn list(context: &Context, floor: FloorArguments) -> Result<Exit, Failure> {
    let listed = context.client()?.list_jobs(None, floor.floor()).await?;
    let rows = Vec::from_iter(listed.jobs.into_iter().map(JobRow::of));
    let columns = relevant(COLUMNS, rows.iter().any(|it| it.has_checkpoints));
    context.output.list(
        "jobs",
        rows.into_iter(),
        &columns,
        listed.stale,
        listed.applied_index,
    )?;
    Ok(Exit::Done)
}

async fn show(context: &Context, job: &JobName, floor: FloorArguments) -> Result<Exit, Failure> {
    let listed = context
        .client()?
        .list_jobs(Some(job), floor.floor())
        .await?;
    let row = JobRow::of(listed.jobs.into_iter().next().unwrap_or_default());
    context.output.show(&row, |row| {
        let workers = match row.retired_workers {
            0 => row.workers.to_string(),
            retired => format!("{} and {retired} retired", row.workers),
        };
        let workers = match row.independent {
            true => format!("{workers}, independent of each other"),
            false => workers,
        };
        let workers = match &row.stopped_by {
            Some(by) => format!("{workers}, stopped by {by}"),
            None => workers,
        };
        let whose = if row.keeps_defaults {
            ", the default"
        } else {
            ""
        };
        let mut lines = vec![
            ("job", row.job.clone()),
            ("workers", workers),
            ("journals", row.journals.to_string()),
            ("size", ByteSize(row.bytes).to_string()),
            ("limit", or_dash(row.max_bytes.map(ByteSize).as_ref())),
            ("line", or_dash(row.line.as_ref())),
            ("archive", row.archive.into()),
            (
                "keeps",
                format!(
                    "{} {}{whose}{}",
                    kept_in_job(row.has_checkpoints.then_some(row.keep_checkpoints)),
                    how_long(row.retention().time_ms),
                    bound_in_words(row.keep_bytes)
                ),
            ),
        ];
        lines.retain(|(name, _)| row.has_checkpoints || *name != "line");
        fields(&lines)
    })?;
    context
        .output
        .say_if_stale(listed.stale, listed.applied_index);
    Ok(Exit::Done)
}

/// What a job keeps, given its number of old checkpoints if it has checkpoints at all.
fn kept_in_job(checkpoints: Option<u32>) -> String {
    match checkpoints {
        Some(count) => format!(
            "{} before the recovery line,",
            counted(count.into(), "checkpoint")
        ),
        None => "its history".into(),
    }
}

fn bound_in_words(keep_bytes: Option<u64>) -> String {
    let words = |bytes| {
        format!(
            "; at most {} of old history for each worker of `run`",
            ByteSize(bytes)
        )
    };
    keep_bytes.map(words).unwrap_or_default()
}

/// Retires all `workers` of a job at once.
async fn retire(
    client: &Client,
    job: &JobName,
    workers: &[pb::WorkerStat],
    removal: &RemovalArguments,
) -> Result<(), Failure> {
    let by = || whoami("dos-cluster job rm");
    match client.retire_job(job, by()).await {
        // The earlier jobs of this name are to be deleted anyway, and that makes room.
        Err(error) if removal.now && matches!(error.rejected(), Some(Rejected::TooMany { .. })) => {
            for stat in workers.iter().filter(|it| it.retired_at_unix_ms.is_some()) {
                remove(client, stat, removal).await?;
            }
            Ok(client.retire_job(job, by()).await?)
        }
        retired => Ok(retired?),
    }
}

async fn rm(context: &Context, job: &JobName, removal: &RemovalArguments) -> Result<Exit, Failure> {
    let client = context.client()?;
    let workers = client.list_workers(Some(job), Floor::Linearizable).await?;
    let mut workers = workers.workers;
    let bytes: u64 = workers.iter().map(|worker| worker.bytes).sum();
    let workers_there = counted(workers.len() as u64, "worker");
    let lost = format!("{workers_there} with {}", ByteSize(bytes));
    ask(context, &format!("job {job}"), job.as_str(), &lost, removal).await?;

    // Removed one by one, the last workers would complete checkpoints that the others lack. If a
    // worker was taken over during the question, its single removal below is refused instead.
    let list = async || {
        Ok::<_, Failure>(
            client
                .list_workers(Some(job), Floor::Linearizable)
                .await?
                .workers,
        )
    };
    let epochs = |all: &[pb::WorkerStat]| {
        HashSet::<_>::from_iter(all.iter().map(|it| (it.worker.clone(), it.epoch)))
    };
    let present = epochs(&list().await?);
    if present != epochs(&workers) {
        // The refusal comes before any removal.
        workers.sort_by_key(|it| present.contains(&(it.worker.clone(), it.epoch)));
    } else {
        retire(&client, job, &workers, removal).await?;
        workers = list().await?;
        if removal.now {
            for savepoint in client.job_details(job).await?.savepoints {
                client.remove_savepoint(job, &savepoint.name).await?;
            }
        }
    }

    let progress = Progress::spinner(format!("remove job {job}"));
    let (mut removed, mut kept_until) = (Vec::new(), None);
    for stat in &workers {
        let (worker, until) = remove(&client, stat, removal).await?;
        removed.push(worker.to_string());
        kept_until = kept_until.max(until);
    }
    drop(progress);

    let removed = Removed {
        job: job.to_string(),
        workers: removed,
        kept_until_unix_ms: kept_until.filter(|until| *until != u64::MAX),
    };
    context.output.show(&removed, |removed| {
        let workers = counted(removed.workers.len() as u64, "worker");
        let bytes = kept_in_words(kept_until);
        format!("removed job {} with {workers}: {bytes}", removed.job)
    })?;
    Ok(Exit::Done)
}
