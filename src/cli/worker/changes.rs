//! `dos-cluster worker changes`.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use crate::{
    console::{Column, Context, Exit, Failure, Progress, arguments, moment, or_dash, table},
    domain::WorkerRef,
    health::words::span,
    volume::history::{FileChange, When},
};

/// Show when the files and directories of a worker of `run` were created, written, renamed and removed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster worker changes shop/db uploads/
  dos-cluster restore --job shop --worker db --copy --at pos:81920 --path uploads/a.jpg --to ./found

Each line shows the --at value that restores the files as they were just before that change.
Writes are grouped into versions: a new one begins when the file is emptied, or after a pause of
two seconds (two minutes, once it is an hour old). THIS VERSION is the --at value that gets it
back. Rewinds are listed by `dos-cluster events`. The command reads all history that is still
exact, as `worker show` reports it.")]
pub(super) struct Changes {
    /// The worker
    #[arg(value_name = "JOB/WORKER")]
    worker: WorkerRef,
    /// Only this file, or this directory with all below it; relative to the worker's directory
    #[arg(value_parser = arguments::inner_path())]
    path: Option<PathBuf>,
    /// Show only this many of the newest changes
    #[arg(long, value_name = "COUNT", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    limit: u32,
}

#[derive(Debug, Serialize)]
struct Row {
    /// A time by which it had happened.
    at_unix_ms: u64,
    change: &'static str,
    path: String,
    /// Of a rename.
    new_path: Option<String>,
    /// The `--at` of the files just before it.
    before: String,
    /// The `--at` of the version that a write or a rename has made.
    version: Option<String>,
    /// Of a version: the time of its last write.
    until_unix_ms: Option<u64>,
}

impl Row {
    fn of((it, at_unix_ms): (FileChange, u64)) -> Self {
        let (change, path, new_path) = match (it.from, it.to) {
            (None, to) if it.written_unix_ms.is_some() => ("written", to.unwrap_or_default(), None),
            (None, to) => ("created", to.unwrap_or_default(), None),
            (Some(from), None) => ("removed", from, None),
            (Some(from), to) => ("renamed", from, to),
        };
        let text = |path: PathBuf| path.display().to_string();
        Self {
            version: (it.written_unix_ms.is_some() || new_path.is_some())
                .then(|| When::Position(it.after).to_string()),
            until_unix_ms: it.written_unix_ms,
            at_unix_ms,
            change,
            path: text(path),
            new_path: new_path.map(text),
            before: When::Position(it.before).to_string(),
        }
    }
}

#[derive(Debug, Serialize)]
struct Listed {
    changes: Vec<Row>,
    /// How many earlier ones `--limit` has left out.
    left_out: usize,
}

impl Changes {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        let (client, worker, path) = (
            context.client()?,
            &self.worker,
            self.path.unwrap_or_default(),
        );
        super::require_program(&client, worker, "list the changes of").await?;
        let progress = Progress::byte_counter(format!("read the history of {worker}"));
        let (changes, count) = Box::pin(client.file_changes(
            worker,
            (&path, self.limit as usize),
            |bytes| progress.set(bytes),
        ))
        .await?;
        drop(progress);
        let times = client
            .times_of(
                worker,
                &changes.iter().map(|it| it.before + 1).collect::<Vec<_>>(),
            )
            .await?;
        let listed = Listed {
            left_out: count - changes.len(),
            changes: changes.into_iter().zip(times).map(Row::of).collect(),
        };
        let columns: &[Column<Row>] = &[
            ("time", |it| moment(it.at_unix_ms)),
            ("just before", |it| format!("--at {}", it.before)),
            ("change", |it| {
                match it
                    .until_unix_ms
                    .map_or(0, |until| until.saturating_sub(it.at_unix_ms) / 1000)
                {
                    0..2 => it.change.into(),
                    seconds => format!("{} for {}", it.change, span(seconds)),
                }
            }),
            ("path", |it| {
                it.new_path
                    .as_ref()
                    .map_or(it.path.clone(), |new| format!("{} -> {new}", it.path))
            }),
            ("this version", |it| {
                or_dash(it.version.as_ref().map(|it| format!("--at {it}")))
            }),
        ];
        context
            .output
            .show(&listed, |it| table(&it.changes, columns))?;
        if listed.left_out > 0 {
            context.output.talk(&format!("note: there are {count} changes; raise --limit for the earlier ones, or name a path"));
        }
        Ok(Exit::Done)
    }
}
