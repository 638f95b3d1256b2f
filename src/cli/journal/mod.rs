//! `dos-cluster journal`: appends to journals, reads and lists them.

use std::io::IsTerminal;

use clap::{Args, Subcommand};
use serde::Serialize;

use super::confirm::confirm;
use crate::{
    client::{Client, ClientError, Floor},
    console::{
        Column, Context, Exit, Failure,
        arguments::{FloorArguments, Scope, checkpoint_name, journal_name, kind_name},
        fields,
    },
    domain::{JournalRef, Rejected},
    pb,
};

mod append;
mod dump;
mod follow;
mod read;
mod records;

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
    /// Fences whoever is appending to it. Cannot be undone. Tells which checkpoints go, and asks for it on a terminal.
    #[command(after_help = "Example:\n  dos-cluster journal rm wordcount/w1/w1.journal")]
    Rm {
        /// The journal
        #[arg(value_name = "JOB/WORKER/JOURNAL")]
        journal: JournalRef,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    Dump(dump::Dump),
}

#[derive(Debug, Serialize)]
struct Removed {
    journal: String,
    /// The worker's checkpoints that have gone with it.
    checkpoints: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Stat {
    #[serde(flatten)]
    row: JournalRow,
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
            Verb::Rm { journal, yes } => rm(context, &journal, yes).await,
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

/// The checkpoints that cover bytes of a journal, and so go with it.
async fn covering(client: &Client, journal: &JournalRef) -> Result<Vec<String>, ClientError> {
    let owner = &journal.owner;
    let listed = client.list_checkpoints(&owner.job, Some(owner), Floor::Linearizable);
    let listed = match listed.await {
        Err(error) if error.rejected().is_some_and(is_unknown) => return Ok(Vec::new()),
        listed => listed?,
    };
    let covering = listed.checkpoints.into_iter();
    let covering = covering.filter(|stat| stat.needs(&journal.journal));
    Ok(covering
        .map(|stat| checkpoint_name(stat.id.unwrap_or_default()))
        .collect())
}

async fn rm(context: &Context, journal: &JournalRef, yes: bool) -> Result<Exit, Failure> {
    let client = context.client()?;
    let checkpoints = covering(&client, journal).await?;
    if let (Some(first), Some(last)) = (checkpoints.first(), checkpoints.last()) {
        let owner = &journal.owner;
        let range = match checkpoints.len() {
            1 => format!("checkpoint {first}"),
            many => format!("{many} checkpoints, {first} to {last},"),
        };
        context.output.talk(&format!(
            "note: {range} of worker {owner} cannot be restored without {journal}, and go with it"
        ));
        // Scripts have never been asked.
        if !yes && std::io::stdin().is_terminal() {
            confirm(
                context,
                &format!("Remove {journal}"),
                &[&journal.to_string()],
            )
            .await?;
        }
    }
    client.delete_journal(journal).await?;
    let removed = Removed {
        journal: journal.to_string(),
        checkpoints,
    };
    context
        .output
        .show(&removed, |removed| format!("removed {}", removed.journal))?;
    Ok(Exit::Done)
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
    let stat = Stat {
        row: JournalRow::of(&answer.stat.unwrap_or_default()),
        applied_index: answer.applied_index,
        stale: answer.stale,
    };
    context.output.show(&stat, |stat| {
        let cells = COLUMNS.iter().map(|(name, cell)| (*name, cell(&stat.row)));
        fields(&cells.collect::<Vec<_>>())
    })?;
    context
        .output
        .say_if_stale(answer.stale, answer.applied_index);
    Ok(Exit::Done)
}
