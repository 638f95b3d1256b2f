//! `dos-cluster journal`: appends to journals, reads and lists them.

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::{
    console::{
        Column, Context, Exit, Failure,
        arguments::{FloorArguments, Scope, journal_name, kind_name},
        fields,
    },
    domain::{Epoch, JournalRef, Offset, Rejected},
    pb,
};

mod append;
mod dump;
mod follow;
mod read;
mod records;
mod remove;

/// Append to journals; read, list and inspect them
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  echo hello | dos-cluster journal append tour/w1/notes
  dos-cluster journal read tour/w1/notes --follow
  dos-cluster journal list tour
  dos-cluster journal dump ./w1/w1.journal -v")]
pub(super) struct Journal {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    Append(append::Append),
    Read(read::Read),
    /// Show journals with their kinds and tails
    #[command(after_help = "\
Examples:
  dos-cluster journal list
  dos-cluster journal list wordcount/w1")]
    List {
        /// Only journals of this job or worker
        #[arg(value_name = "JOB[/WORKER]")]
        scope: Option<Scope>,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Show a journal's kind, tail and newest writer
    #[command(after_help = "Example:\n  dos-cluster journal stat wordcount/w1/w1.journal")]
    Stat {
        /// The journal
        #[arg(value_name = "JOB/WORKER/JOURNAL")]
        journal: JournalRef,
        #[command(flatten)]
        floor: FloorArguments,
    },
    /// Remove a journal with its bytes, and the checkpoints that cover them
    ///
    /// Fences whoever is appending to it. Cannot be undone. Lists the affected checkpoints, and
    /// asks for confirmation. A script needs --yes.
    #[command(after_help = "Example:\n  dos-cluster journal rm wordcount/w1/w1.journal")]
    Rm {
        /// The journal
        #[arg(value_name = "JOB/WORKER/JOURNAL")]
        journal: JournalRef,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Remove a journal, unless the recovery line or a newer checkpoint needs it
    #[command(after_help = "\
Example:
  dos-cluster journal prune wordcount/w1/log-1 --epoch 1

Older checkpoints that cover the journal are removed with it. Bytes that no checkpoint covers do not protect a journal.
Exit code 4 if a checkpoint still needs the journal, or if --epoch is not the worker's epoch.")]
    Prune {
        /// The journal
        #[arg(value_name = "JOB/WORKER/JOURNAL")]
        journal: JournalRef,
        /// The worker's epoch, as `worker open` or `restore` printed it
        #[arg(long, value_name = "EPOCH")]
        epoch: u64,
    },
    Dump(dump::Dump),
}

#[derive(Debug, Serialize)]
struct Stat {
    #[serde(flatten)]
    row: JournalRow,
    /// The first offset that can be read.
    first: u64,
    /// The cursor after the confirmed bytes; `null` unless it is a raw journal of a job with checkpoints.
    confirmed: Option<String>,
    applied_index: u64,
    stale: bool,
}

#[derive(Debug, Serialize)]
struct JournalRow {
    journal: String,
    kind: &'static str,
    tail: u64,
    epoch: u64,
    writer: u64,
    /// How often its end was cut off.
    cuts: u64,
}

const COLUMNS: &[Column<JournalRow>] = &[
    ("journal", |row| row.journal.clone()),
    ("kind", |row| row.kind.to_owned()),
    ("tail", |row| row.tail.to_string()),
    ("epoch", |row| row.epoch.to_string()),
    ("writer", |row| row.writer.to_string()),
    ("cuts", |row| row.cuts.to_string()),
];

impl JournalRow {
    fn of(stat: &pb::JournalStat) -> Self {
        let token = stat.token.unwrap_or_default();
        Self {
            journal: journal_name(stat.journal.as_ref()),
            kind: kind_name(stat.kind),
            tail: stat.tail,
            epoch: token.epoch,
            writer: token.writer,
            cuts: stat.cuts,
        }
    }
}

impl Journal {
    /// Whether the command needs no cluster.
    pub(super) fn is_offline(&self) -> bool {
        matches!(self.verb, Verb::Dump(_))
    }

    /// Runs a command that needs no cluster.
    pub(super) fn run_offline(self, context: &Context) -> Result<Exit, Failure> {
        match self.verb {
            Verb::Dump(dump) => dump.run(context),
            _ => Err(Failure::error("this command needs a cluster")),
        }
    }

    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        match self.verb {
            Verb::Append(append) => append.run(context).await,
            Verb::Read(read) => read.run(context).await,
            Verb::List { scope, floor } => list(context, scope.as_ref(), floor).await,
            Verb::Stat { journal, floor } => stat(context, &journal, floor).await,
            Verb::Rm { journal, yes } => remove::rm(context, &journal, yes).await,
            Verb::Prune { journal, epoch } => remove::prune(context, &journal, Epoch(epoch)).await,
            Verb::Dump(dump) => dump.run(context),
        }
    }
}

/// Whether the journal is not there.
fn is_unknown(rejected: &Rejected) -> bool {
    matches!(
        rejected,
        Rejected::UnknownJob { .. }
            | Rejected::UnknownWorker { .. }
            | Rejected::UnknownJournal { .. }
    )
}

async fn list(
    context: &Context,
    scope: Option<&Scope>,
    floor: FloorArguments,
) -> Result<Exit, Failure> {
    let (job, worker) = (scope.map(Scope::job), scope.and_then(Scope::worker));
    let client = context.client()?;
    let listed = client.list_journals(job, worker, floor.floor()).await?;
    let rows = listed.journals.iter().map(JournalRow::of);
    context.output.list(
        "journals",
        rows,
        COLUMNS,
        listed.stale,
        listed.applied_index,
    )?;
    Ok(Exit::Done)
}

async fn stat(
    context: &Context,
    journal: &JournalRef,
    floor: FloorArguments,
) -> Result<Exit, Failure> {
    let answer = context.client()?.stat(journal, floor.floor()).await?;
    let found = answer.stat.unwrap_or_default();
    let confirmed = found.confirmed.as_ref().filter(|it| it.awaits_checkpoints);
    let stat = Stat {
        row: JournalRow::of(&found),
        first: found.first,
        confirmed: confirmed.map(|it| found.cursor(Offset(it.end)).to_string()),
        applied_index: answer.applied_index,
        stale: answer.stale,
    };
    context.output.show(&stat, |stat| {
        let cells = COLUMNS.iter().map(|(name, cell)| (*name, cell(&stat.row)));
        let first = (stat.first > 0).then(|| ("first", stat.first.to_string()));
        let confirmed = stat.confirmed.clone().map(|it| ("confirmed", it));
        fields(&cells.chain(first).chain(confirmed).collect::<Vec<_>>())
    })?;
    context
        .output
        .say_if_stale(answer.stale, answer.applied_index);
    Ok(Exit::Done)
}
