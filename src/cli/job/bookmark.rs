//! `dos-cluster job bookmark`.

use clap::Args;
use serde::Serialize;

use super::expiry;
use crate::{
    cli::when,
    console::{
        Column, Context, Exit, Failure, arguments::checkpoint_name, fields, or_dash,
        output::relevant, table,
    },
    domain::JobName,
    pb,
    rules::history::UNDO,
    volume::history::exact_time,
};

/// Make a savepoint: name the state of a whole job, and keep it until the name is removed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster job bookmark orders before-upgrade
  dos-cluster job rewind orders --at before-upgrade
  dos-cluster job bookmark orders --list
  dos-cluster job bookmark orders --rm before-upgrade

Workers of `run` each get a bookmark of this name, all at the same moment. For workers with
checkpoints it keeps the recovery line, which takes about the space of their files.
--rm asks first if the job's retention does not keep the state without the savepoint.
Exit code 4 if the name is taken, or the job has both kinds of workers, or no recovery line.")]
pub(super) struct Bookmark {
    /// The job
    job: JobName,
    /// The name: letters, digits, '.', '_' and '-'
    #[arg(value_parser = when::bookmark, required_unless_present = "list")]
    name: Option<String>,
    /// Show the savepoints
    #[arg(long, conflicts_with_all = ["name", "rm"])]
    list: bool,
    /// Remove the savepoint
    #[arg(long)]
    rm: bool,
    /// Do not ask before removing a state that only this savepoint keeps
    #[arg(long, short, requires = "rm")]
    yes: bool,
}

#[derive(Debug, Serialize)]
struct Row {
    name: String,
    at_unix_ms: u64,
    /// `null` for workers of `run`.
    checkpoint: Option<String>,
    workers: u64,
    /// Whether a worker no longer has its part.
    lost: bool,
}

const COLUMNS: &[Column<Row>] = &[
    ("name", |it| it.name.clone()),
    ("made", |it| exact_time(it.at_unix_ms)),
    ("checkpoint", |it| or_dash(it.checkpoint.as_ref())),
    ("workers", |it| it.workers.to_string()),
    ("condition", |it| {
        if it.lost { "lost" } else { "complete" }.into()
    }),
];

impl From<pb::SavepointStat> for Row {
    fn from(it: pb::SavepointStat) -> Self {
        Self {
            name: it.name,
            at_unix_ms: it.unix_ms,
            checkpoint: it.checkpoint.map(checkpoint_name),
            workers: it.workers,
            lost: it.is_lost,
        }
    }
}

impl Bookmark {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (client, job) = (context.client()?, &self.job);
        let (done, savepoint) = match &self.name {
            Some(name) if self.rm => {
                if !self.yes {
                    let losses = expiry::losses_without_savepoint(&client, job, name).await?;
                    expiry::ask(context, &losses, name).await?;
                }
                ("removed", client.remove_savepoint(job, name).await?)
            }
            Some(name) if name.starts_with(UNDO) => {
                let message = format!(
                    "names that begin with {UNDO} are reserved for rewinds; choose another"
                );
                return Err(Failure::usage(message));
            }
            Some(name) => ("savepoint", client.add_savepoint(job, name).await?),
            None => {
                let savepoints = client.job_details(job).await?.savepoints;
                let rows: Vec<_> = savepoints.into_iter().map(Row::from).collect();
                let listed = serde_json::json!({ "bookmarks": rows });
                let columns = relevant(COLUMNS, rows.iter().any(|it| it.checkpoint.is_some()));
                context.output.show(&listed, |_| table(&rows, &columns))?;
                return Ok(Exit::Done);
            }
        };

        context.output.show(&Row::from(savepoint), |it| {
            let state = match &it.checkpoint {
                Some(id) => ("checkpoint", id.clone()),
                None => ("as of", exact_time(it.at_unix_ms)),
            };
            fields(&[
                (done, it.name.clone()),
                state,
                ("workers", it.workers.to_string()),
            ])
        })?;
        Ok(Exit::Done)
    }
}
