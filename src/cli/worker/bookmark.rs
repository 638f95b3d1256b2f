//! `dos-cluster worker bookmark`.

use clap::Args;
use serde::Serialize;

use crate::{
    cli::{job::expiry, when},
    console::{Column, Context, Exit, Failure, fields, or_dash, table},
    domain::{ByteSize, WorkerRef},
    pb,
    rules::history::UNDO,
    volume::history::{When, exact_time},
};

/// Take a named snapshot (bookmark) of a worker of `run`, which is kept until you remove it
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster worker bookmark shop/db before-migration
  dos-cluster worker rewind shop/db --at before-migration
  dos-cluster worker bookmark shop/db --list
  dos-cluster worker bookmark shop/db --rm before-migration

A bookmark has exactly what is durable now, and every --at takes its name. On each server, it
takes about as much space as the data that changes after it. --rm asks first if the bookmark is
older than the worker's exact history, because its state is then gone for good.

Exit code 4 if the name is taken, the worker has 64 bookmarks, or the cluster is full.")]
pub(super) struct Bookmark {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// The name: letters, digits, '.', '_' and '-'
    #[arg(value_parser = when::bookmark, required_unless_present = "list")]
    name: Option<String>,
    /// Show the bookmarks, and about how much space removing each would free
    #[arg(long, conflicts_with_all = ["name", "rm"])]
    list: bool,
    /// Remove the bookmark
    #[arg(long)]
    rm: bool,
    /// Do not ask before removing a state that only this bookmark keeps
    #[arg(long, short, requires = "rm")]
    yes: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct Row {
    pub(super) name: String,
    at_unix_ms: u64,
    /// As `--at` takes it.
    position: String,
    /// Whether a rewind has made it.
    undo: bool,
    /// Whether it lasts for the job's `--keep-for`.
    expires: bool,
    /// About what its removal frees on each server. Only `--list` has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    frees_bytes: Option<u64>,
}

impl From<pb::Bookmark> for Row {
    fn from(it: pb::Bookmark) -> Self {
        Self {
            name: it.name,
            at_unix_ms: it.unix_ms,
            position: When::Position(it.position).to_string(),
            undo: it.is_undo,
            expires: it.is_undo || it.expires,
            frees_bytes: None,
        }
    }
}

#[derive(Debug, Serialize)]
struct Listed {
    bookmarks: Vec<Row>,
}

impl Bookmark {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (client, worker) = (context.client()?, &self.worker);
        super::require_program(&client, worker, "bookmark").await?;
        let (done, bookmark) = match &self.name {
            Some(name) if self.rm => {
                if !self.yes {
                    let loss = expiry::loss_without_bookmark(&client, worker, name).await?;
                    expiry::ask(context, loss.as_slice(), name).await?;
                }
                ("removed", client.remove_bookmark(worker, name).await?)
            }
            Some(name) if name.starts_with(UNDO) => {
                return Err(Failure::usage(format!(
                    "names that begin with {UNDO} are reserved for rewinds; choose another"
                )));
            }
            Some(name) => ("bookmark", client.add_bookmark(worker, name, false).await?),
            None => {
                let bookmarks = client.list_bookmarks(worker).await?;
                let columns: &[Column<Row>] = &[
                    ("name", |it| it.name.clone()),
                    ("as of", |it| exact_time(it.at_unix_ms)),
                    ("kept", |it| {
                        if it.expires {
                            "for --keep-for"
                        } else {
                            "until it is removed"
                        }
                        .into()
                    }),
                    ("removal frees", |it| or_dash(it.frees_bytes.map(ByteSize))),
                ];
                let listed = Listed {
                    bookmarks: bookmarks
                        .into_iter()
                        .map(|(it, frees_bytes)| Row {
                            frees_bytes,
                            ..it.into()
                        })
                        .collect(),
                };
                context
                    .output
                    .show(&listed, |it| table(&it.bookmarks, columns))?;
                return Ok(Exit::Done);
            }
        };
        context.output.show(&Row::from(bookmark), |it| {
            fields(&[
                (done, it.name.clone()),
                ("as of", exact_time(it.at_unix_ms)),
            ])
        })?;
        Ok(Exit::Done)
    }
}
