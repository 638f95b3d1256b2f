//! `dos-cluster job`: lists and removes jobs, and changes their settings.

mod bookmark;
mod rewind;
pub(super) mod rollback;

use std::{collections::HashSet, time::Duration};

use clap::{ArgGroup, Args, Subcommand};
use indicatif::HumanBytes;
use serde::Serialize;

use super::removal::{RemovalArguments, ask, kept_in_words, remove};
use crate::{
    client::Floor,
    console::{
        Column, Context, Exit, Failure, Progress,
        arguments::{self, FloorArguments, checkpoint_name},
        counted, fields, or_dash,
        output::whoami,
    },
    domain::{JobName, Retention},
    pb,
};

/// Show, bookmark, roll back or remove jobs, and set retention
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
    /// Set a job's retention: how much history it keeps, and for how long
    #[command(group(ArgGroup::new("kept").required(true).multiple(true).args(["keep_checkpoints", "keep_for", "keep_bytes", "use_defaults", "archive"])))]
    #[command(after_help = "\
Examples:
  dos-cluster job set wordcount --keep-checkpoints 10 --keep-for 24h
  dos-cluster job set shop --keep-for 3d --keep-bytes 20GiB
  dos-cluster job set --defaults --keep-for 7d
  dos-cluster job set wordcount --use-defaults

A worker of `run` can be restored to any time within --keep-for (point-in-time recovery), as far
as --keep-bytes allows. For other workers, a checkpoint before the recovery line is deleted once
it exceeds --keep-checkpoints or --keep-for. The recovery line and newer checkpoints are always
kept. The bytes of a worker that `worker rm` has retired stay as long as --keep-for says.")]
    Set {
        /// The job
        #[arg(required_unless_present = "defaults")]
        job: Option<JobName>,
        /// Set it for all jobs that have no setting of their own
        #[arg(long, conflicts_with = "job")]
        defaults: bool,
        /// Drop the job's own setting: the defaults apply again
        #[arg(long, conflicts_with_all = ["defaults", "keep_checkpoints", "keep_for", "keep_bytes"])]
        use_defaults: bool,
        /// Maximum number of checkpoints before the recovery line that each worker keeps
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(..=i64::from(Retention::ALL.checkpoints)))]
        keep_checkpoints: Option<u32>,
        /// Retention window: how long history is kept, such as 24h or 7d; or `forever`
        #[arg(long, value_name = "TIME", value_parser = keep_for)]
        keep_for: Option<u64>,
        /// Maximum size of the old history of each worker of `run`, such as 20GiB; or `auto`: 1
        /// GiB, or twice the largest size of its files
        #[arg(long, value_name = "SIZE", value_parser = keep_bytes)]
        keep_bytes: Option<KeepBytes>,
        /// Which of the job's workers are copied to the servers' --archive
        #[arg(long, value_enum, conflicts_with = "defaults")]
        archive: Option<Archived>,
    },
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Archived {
    All,
    RunOnly,
}

fn archived(run_only: bool) -> &'static str {
    if run_only { "run-only" } else { "all" }
}

/// Parses how long something is kept, to milliseconds.
fn keep_for(text: &str) -> Result<u64, String> {
    if text == "forever" {
        return Ok(Retention::ALL.time_ms);
    }
    let parsed = humantime::parse_duration(text);
    let kept = parsed.map_err(|error| format!("{error}; write it as 90m, 24h, 7d or forever"))?;
    u64::try_from(kept.as_millis()).map_err(|_| "write `forever` instead".to_owned())
}

/// A bound of old history; `None`: it follows from the size of the files.
#[derive(Debug, Clone, Copy)]
struct KeepBytes(Option<u64>);

fn keep_bytes(text: &str) -> Result<KeepBytes, String> {
    match text {
        "auto" => Ok(KeepBytes(None)),
        "0" => Ok(KeepBytes(Some(0))),
        _ => arguments::bytes(text).map(|bytes| KeepBytes(Some(bytes))),
    }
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
}

const COLUMNS: &[Column<JobRow>] = &[
    ("job", |row| row.job.clone()),
    ("workers", |row| row.workers.to_string()),
    ("journals", |row| row.journals.to_string()),
    ("bytes", |row| row.bytes.to_string()),
    ("line", |row| or_dash(row.line.as_ref())),
    ("keeps", |row| row.keep_checkpoints.to_string()),
    ("for", |row| kept_for(row.retention().time_ms)),
];

impl JobRow {
    fn of(stat: pb::JobStat) -> Self {
        let retention = stat.retention.map(Retention::from).unwrap_or_default();
        Self {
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
struct Set {
    /// `null`: the defaults.
    job: Option<String>,
    keep_checkpoints: u32,
    keep_for_ms: Option<u64>,
    keep_bytes: Option<u64>,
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
            Verb::Set {
                job,
                defaults: _,
                use_defaults,
                keep_checkpoints,
                keep_for,
                keep_bytes,
                archive,
            } => {
                let client = context.client()?;
                if let Some((job, archive)) = job.as_ref().zip(archive) {
                    let run_only = archive == Archived::RunOnly;
                    client.archive_run_only(job, run_only).await?;
                    // The job keeps following the default retention.
                    if !use_defaults
                        && keep_checkpoints.is_none()
                        && keep_for.is_none()
                        && keep_bytes.is_none()
                    {
                        let archive = archived(run_only);
                        let set = serde_json::json!({ "job": job.as_str(), "archive": archive });
                        context
                            .output
                            .show(&set, |_| format!("job {job} archives: {archive}"))?;
                        return Ok(Exit::Done);
                    }
                }

                // First, because a cluster that is not upgraded yet refuses it.
                if let Some(KeepBytes(bytes)) = keep_bytes {
                    client.set_keep_bytes(job.as_ref(), bytes).await?;
                }
                let retention = match &job {
                    Some(job) if use_defaults => client.reset_retention(job).await?,
                    job => {
                        client
                            .set_retention(job.as_ref(), keep_checkpoints, keep_for)
                            .await?
                    }
                };
                let listed = client.list_jobs(job.as_ref(), Floor::Linearizable).await?;
                let keep_bytes = match job {
                    Some(_) => listed.jobs.first().and_then(|job| job.keep_bytes),
                    None => listed.default_keep_bytes,
                };
                show_set(context, job.as_ref(), retention, keep_bytes)
            }
            Verb::Rollback(it) => Box::pin(it.run(context)).await,
            Verb::Bookmark(it) => Box::pin(it.run(context)).await,
            Verb::Rewind(it) => Box::pin(it.run(context)).await,
            Verb::Rm { job, removal } => rm(context, &job, &removal).await,
        }
    }
}

async fn list(context: &Context, floor: FloorArguments) -> Result<Exit, Failure> {
    let listed = context.client()?.list_jobs(None, floor.floor()).await?;
    let rows = listed.jobs.into_iter().map(JobRow::of);
    context
        .output
        .list("jobs", rows, COLUMNS, listed.stale, listed.applied_index)?;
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
        let whose = if row.keeps_defaults {
            ", the default"
        } else {
            ""
        };
        fields(&[
            ("job", row.job.clone()),
            ("workers", workers),
            ("journals", row.journals.to_string()),
            ("bytes", row.bytes.to_string()),
            ("line", or_dash(row.line.as_ref())),
            ("archive", row.archive.into()),
            (
                "keeps",
                format!(
                    "{} before the line, {}{whose}{}",
                    counted(u64::from(row.keep_checkpoints), "checkpoint"),
                    how_long(row.retention().time_ms),
                    bound_in_words(row.keep_bytes)
                ),
            ),
        ])
    })?;
    context
        .output
        .say_if_stale(listed.stale, listed.applied_index);
    Ok(Exit::Done)
}

fn bound_in_words(keep_bytes: Option<u64>) -> String {
    let words = |bytes| {
        format!(
            "; at most {} of old history for each worker of `run`",
            HumanBytes(bytes)
        )
    };
    keep_bytes.map(words).unwrap_or_default()
}

fn show_set(
    context: &Context,
    job: Option<&JobName>,
    retention: Retention,
    keep_bytes: Option<u64>,
) -> Result<Exit, Failure> {
    let set = Set {
        keep_bytes,
        job: job.map(ToString::to_string),
        keep_checkpoints: retention.checkpoints,
        keep_for_ms: Some(retention.time_ms).filter(|time| *time != Retention::ALL.time_ms),
    };
    context.output.show(&set, |set| {
        let who = match &set.job {
            Some(job) => format!("job {job} keeps"),
            None => "jobs without a setting of their own keep".to_owned(),
        };
        let kept = how_long(retention.time_ms);
        format!(
            "{who} {} before the recovery line, {kept}{}",
            counted(u64::from(set.keep_checkpoints), "checkpoint"),
            bound_in_words(set.keep_bytes)
        )
    })?;
    Ok(Exit::Done)
}

async fn rm(context: &Context, job: &JobName, removal: &RemovalArguments) -> Result<Exit, Failure> {
    let client = context.client()?;
    let workers = client.list_workers(Some(job), Floor::Linearizable).await?;
    let mut workers = workers.workers;
    let bytes: u64 = workers.iter().map(|worker| worker.bytes).sum();
    let workers_there = counted(workers.len() as u64, "worker");
    let lost = format!("{workers_there} with {}", HumanBytes(bytes));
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
    } else if client.can_roll_back(job).await? {
        client.retire_job(job, whoami("dos-cluster job rm")).await?;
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
