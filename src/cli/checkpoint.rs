//! `dos-cluster checkpoint`: the checkpoints of a job, and its recovery line.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    client::Floor,
    console::{
        Column, Context, Exit, Failure, Progress,
        arguments::{FloorArguments, Scope, checkpoint_name, journal_and_offset, worker_name},
        cannot, fields, moment, or_dash, table,
    },
    domain::{CheckpointId, Epoch, JobName, JournalName, Offset, WorkerRef},
    env::fs,
    health::words::listed,
    pb,
};

/// Make and list checkpoints, and show the recovery line
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster checkpoint commit wordcount/w1 42 --epoch 1
  dos-cluster checkpoint list wordcount/w1
  dos-cluster checkpoint line wordcount
  dos-cluster checkpoint await wordcount 42 --timeout 1m")]
pub(super) struct Checkpoint {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Make a checkpoint of a worker: a point that its journals can be restored to together
    #[command(after_help = "\
Examples:
  dos-cluster checkpoint commit wordcount/w1 42 --epoch 1
  dos-cluster checkpoint commit wordcount/w1 0:43 --epoch 1 counts=1200 log=96

Returns once a majority has fsynced the checkpoint and all that it covers. May be repeated with
the same offsets. Exit code 4 if another instance has taken over, or if a journal ends before its
offset. Also if the id is older than the worker's last or the recovery line, or if a rollback has
discarded it.")]
    Commit {
        /// The worker
        #[arg(value_name = "JOB/WORKER")]
        worker: WorkerRef,
        /// The new checkpoint: 42, or 1:42 in rollback epoch 1; ids must grow
        #[arg(value_name = "ID")]
        id: CheckpointId,
        /// Up to which offset a journal of the worker is covered [default: each journal up to its end]
        #[arg(value_name = "JOURNAL=OFFSET", value_parser = journal_and_offset)]
        offsets: Vec<(JournalName, Offset)>,
        /// The worker's epoch, as `worker open` or `restore` printed it
        #[arg(long, value_name = "EPOCH")]
        epoch: u64,
        /// Leave out journals that have no file in this directory, as those of a mirror whose files were removed
        #[arg(long, value_name = "DIR")]
        files_in: Option<PathBuf>,
        /// Give up the bytes of a raw journal before this offset; they are freed once no kept checkpoint needs them
        #[arg(long, value_name = "JOURNAL=OFFSET", value_parser = journal_and_offset)]
        release: Vec<(JournalName, Offset)>,
        /// After the loss of a cluster: the worker has written again whatever this cluster lacked
        #[arg(long)]
        complete: bool,
    },
    /// Show the durable checkpoints of a job or a worker, and what they cover
    #[command(after_help = "Example:\n  dos-cluster checkpoint list wordcount/w1")]
    List {
        /// The job or the worker
        #[arg(value_name = "JOB[/WORKER]")]
        scope: Scope,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Show the recovery line: the newest checkpoint that every worker of the job has made durable
    #[command(after_help = "\
Examples:
  dos-cluster checkpoint line wordcount
  dos-cluster checkpoint line --job wordcount")]
    Line {
        #[command(flatten)]
        job: JobArguments,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Wait until every worker of the job has this checkpoint or a newer one; after --timeout, name the late workers and exit
    /// with code 8
    #[command(
        allow_missing_positional = true,
        after_help = "\
Examples:
  dos-cluster checkpoint await wordcount 0:42 --timeout 1m
  dos-cluster checkpoint await --job wordcount 42

Exit code 4 if a rollback has discarded the checkpoint."
    )]
    Await {
        #[command(flatten)]
        job: JobArguments,
        /// The checkpoint: 42, or 1:42 in rollback epoch 1
        #[arg(value_name = "ID", required = true)]
        id: CheckpointId,
    },
}

/// The job, as the first argument or by name.
#[derive(Debug, Args)]
struct JobArguments {
    /// The job
    #[arg(value_name = "JOB")]
    place: Option<JobName>,
    /// The job, if it is not given as the first argument
    #[arg(long = "job", value_name = "JOB", conflicts_with = "place")]
    named: Option<JobName>,
}

impl JobArguments {
    fn job(self, verb: &str) -> Result<JobName, Failure> {
        let missing = || {
            Failure::usage(format!("cannot {verb}: no job was given"))
                .try_next("dos-cluster worker list, to see the jobs")
        };
        self.place.or(self.named).ok_or_else(missing)
    }
}

#[derive(Debug, Serialize)]
struct Committed {
    worker: String,
    checkpoint: String,
    epoch: u64,
    log_index: u64,
    offsets: Vec<Covered>,
}

#[derive(Debug, Serialize)]
struct CheckpointRow {
    worker: String,
    checkpoint: String,
    at_unix_ms: u64,
    log_index: u64,
    offsets: Vec<Covered>,
}

#[derive(Debug, Serialize)]
struct Covered {
    journal: String,
    offset: u64,
}

impl Covered {
    fn in_words(covers: &[Self]) -> String {
        let covers = covers.iter();
        let words = covers.map(|covered| format!("{}={}", covered.journal, covered.offset));
        words.collect::<Vec<_>>().join(" ")
    }
}

const COLUMNS: &[Column<CheckpointRow>] = &[
    ("worker", |row| row.worker.clone()),
    ("checkpoint", |row| row.checkpoint.clone()),
    ("made", |row| moment(row.at_unix_ms)),
    ("log index", |row| row.log_index.to_string()),
    ("covers", |row| Covered::in_words(&row.offsets)),
];

impl CheckpointRow {
    fn of(stat: pb::CheckpointStat) -> Self {
        let covered = |named: pb::NamedOffset| Covered {
            journal: named.journal,
            offset: named.offset,
        };
        Self {
            worker: worker_name(stat.worker.as_ref()),
            checkpoint: checkpoint_name(stat.id.unwrap_or_default()),
            at_unix_ms: stat.at_unix_ms,
            log_index: stat.log_index,
            offsets: stat.offsets.into_iter().map(covered).collect(),
        }
    }
}

#[derive(Debug, Serialize)]
struct Line {
    job: String,
    /// The recovery line; `null` while the workers have no checkpoint in common.
    line: Option<String>,
    /// The line at which a removed job comes back.
    #[serde(skip_serializing_if = "Option::is_none")]
    removed_line: Option<String>,
    applied_index: u64,
    stale: bool,
    workers: Vec<Newest>,
}

#[derive(Debug, Serialize)]
struct Newest {
    worker: String,
    newest_checkpoint: Option<String>,
    at_unix_ms: Option<u64>,
    /// Since when the worker has held the line back: another worker made a newer checkpoint then.
    behind_since_unix_ms: Option<u64>,
}

impl Newest {
    fn of(job: &JobName, newest: &pb::WorkerCheckpoint) -> Self {
        Self {
            worker: format!("{job}/{}", newest.worker),
            newest_checkpoint: newest.newest.map(checkpoint_name),
            at_unix_ms: newest.newest.map(|_| newest.at_unix_ms),
            behind_since_unix_ms: newest.behind_since_unix_ms,
        }
    }

    fn table(rows: &[Self]) -> String {
        let columns: &[Column<Self>] = &[
            ("worker", |row| row.worker.clone()),
            ("newest checkpoint", |row| {
                or_dash(row.newest_checkpoint.as_ref())
            }),
            ("made", |row| or_dash(row.at_unix_ms.map(moment))),
            ("behind since", |row| {
                or_dash(row.behind_since_unix_ms.map(moment))
            }),
        ];
        table(rows, columns)
    }
}

#[derive(Debug, Serialize)]
struct Reached {
    job: String,
    checkpoint: String,
    reached: bool,
    late: Vec<Newest>,
}

impl Checkpoint {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        match self.verb {
            Verb::Commit {
                worker,
                id,
                offsets,
                epoch,
                files_in,
                release,
                complete,
            } => {
                let (given, released) = (by_journal(offsets)?, by_journal(release)?);
                let covered = covered(context, &worker, given, files_in.as_deref()).await?;
                commit(
                    context,
                    &worker,
                    id,
                    (covered, released),
                    Epoch(epoch),
                    complete,
                )
                .await
            }
            Verb::List { scope, floor } => list(context, &scope, floor).await,
            Verb::Line { job, floor } => {
                line(context, &job.job("show the recovery line")?, floor).await
            }
            Verb::Await { job, id } => {
                await_line(context, &job.job("wait for a checkpoint")?, id).await
            }
        }
    }
}

/// The offsets that are given, each journal once.
fn by_journal(given: Vec<(JournalName, Offset)>) -> Result<BTreeMap<JournalName, Offset>, Failure> {
    let mut offsets = BTreeMap::new();
    for (journal, offset) in given {
        if offsets.contains_key(&journal) {
            return Err(Failure::usage(format!("journal {journal} is given twice")));
        }
        offsets.insert(journal, offset);
    }
    Ok(offsets)
}

/// What a checkpoint covers: each journal up to its end, unless something else is given, or its file is gone.
async fn covered(
    context: &Context,
    worker: &WorkerRef,
    given: BTreeMap<JournalName, Offset>,
    files_in: Option<&Path>,
) -> Result<BTreeMap<JournalName, Offset>, Failure> {
    if let Some(dir) = files_in {
        fs::list_dir(dir).map_err(|error| cannot("list", dir, &error))?;
    }
    // If somebody takes over behind this look, and cuts the journals, the commit is refused for its epoch.
    let journals = context
        .client()?
        .list_journals(None, Some(worker), Floor::Linearizable)
        .await?;
    let mut offsets = BTreeMap::new();
    for stat in journals.journals {
        let name = stat.journal.unwrap_or_default().journal;
        let name = JournalName::new(&name).map_err(|error| Failure::error(error.to_string()))?;
        let is_there =
            files_in.is_none_or(|dir| fs::symlink_metadata(dir.join(name.as_str())).is_ok());
        if is_there {
            offsets.insert(name, Offset(stat.tail));
        }
    }
    offsets.extend(given);
    Ok(offsets)
}

async fn commit(
    context: &Context,
    worker: &WorkerRef,
    id: CheckpointId,
    (offsets, released): (BTreeMap<JournalName, Offset>, BTreeMap<JournalName, Offset>),
    epoch: Epoch,
    is_complete: bool,
) -> Result<Exit, Failure> {
    let committed = context
        .client()?
        .commit_with_warning(worker, epoch, id, (&offsets, &released), is_complete)
        .await;
    let (log_index, warning) = committed.map_err(|error| {
        let failure = Failure::from(error);
        if failure.exit == Exit::Timeout {
            let step =
                format!("dos-cluster checkpoint list {worker}, to see whether it was committed");
            return failure.try_next(step);
        }
        failure
    })?;
    if let Some(warning) = warning {
        context.output.warn(&format!("warning: {warning}"));
    }

    let covered = |(journal, offset): (JournalName, Offset)| Covered {
        journal: journal.to_string(),
        offset: offset.0,
    };
    let committed = Committed {
        worker: worker.to_string(),
        checkpoint: id.to_string(),
        epoch: epoch.0,
        log_index,
        offsets: offsets.into_iter().map(covered).collect(),
    };
    context.output.show(&committed, |committed| {
        let covers = Covered::in_words(&committed.offsets);
        format!("worker {worker} has checkpoint {id}: {covers}")
    })?;
    Ok(Exit::Done)
}

async fn list(context: &Context, scope: &Scope, floor: FloorArguments) -> Result<Exit, Failure> {
    let client = context.client()?;
    let listed = client
        .list_checkpoints(scope.job(), scope.worker(), floor.floor())
        .await?;
    let rows = listed.checkpoints.into_iter().map(CheckpointRow::of);
    context.output.list(
        "checkpoints",
        rows,
        COLUMNS,
        listed.stale,
        listed.applied_index,
    )?;
    Ok(Exit::Done)
}

async fn line(context: &Context, job: &JobName, floor: FloorArguments) -> Result<Exit, Failure> {
    let answer = context.client()?.line(job, floor.floor()).await?;
    let line = Line {
        job: job.to_string(),
        line: answer.line.map(checkpoint_name),
        removed_line: answer.removed_line.map(checkpoint_name),
        applied_index: answer.applied_index,
        stale: answer.stale,
        workers: answer
            .workers
            .iter()
            .map(|newest| Newest::of(job, newest))
            .collect(),
    };
    context.output.show(&line, |line| {
        let shown = match &line.removed_line {
            Some(id) => format!("{id} (the job is removed; `job rollback` brings it back)"),
            None => or_dash(line.line.as_ref()),
        };
        let mut header = vec![("job", line.job.clone()), ("line", shown)];
        let late = answer
            .workers
            .iter()
            .filter(|it| it.behind_since_unix_ms.is_some());
        header.extend(listed(late.map(|it| &it.worker)).map(|it| ("waits for", it)));
        format!("{}\n{}", fields(&header), Newest::table(&line.workers))
    })?;
    context
        .output
        .say_if_stale(answer.stale, answer.applied_index);
    Ok(Exit::Done)
}

async fn await_line(context: &Context, job: &JobName, id: CheckpointId) -> Result<Exit, Failure> {
    let client = context.client()?;
    let progress = Progress::spinner(format!("waiting for checkpoint {id} of job {job}"));
    let answer = client.await_line(job, id, context.timeout).await;
    drop(progress);
    let answer = answer?;
    let reached = Reached {
        job: job.to_string(),
        checkpoint: id.to_string(),
        reached: answer.reached,
        late: answer
            .late
            .iter()
            .map(|newest| Newest::of(job, newest))
            .collect(),
    };
    context.output.show(&reached, |reached| {
        if reached.reached {
            format!("every worker of job {job} has checkpoint {id}")
        } else {
            Newest::table(&reached.late)
        }
    })?;
    if reached.reached {
        return Ok(Exit::Done);
    }
    let late: Vec<_> = answer
        .late
        .iter()
        .map(|newest| newest.worker.as_str())
        .collect();
    let after = humantime::format_duration(context.timeout);
    let why = match late.is_empty() {
        true => "the job has no worker that makes checkpoints".to_owned(),
        false => format!("these workers lack it: {}", late.join(", ")),
    };
    let mut message = format!("checkpoint {id} of job {job} was not reached within {after}: {why}");
    if answer.discarded_at > 0 {
        message += "; a rollback has discarded an earlier checkpoint with this id";
    }
    Err(Failure::new(Exit::Timeout, message).try_next("the same with a longer --timeout"))
}
