//! Reads what `backup restore --data-dir -o json` has printed on a server.

use serde::{Deserialize, Serialize};

use crate::{
    console::{Column, Exit, Failure, or_dash, table},
    volume::history::exact_time,
};

#[derive(Debug, Default)]
pub(super) struct Report {
    /// The new cluster, if its data directory was made.
    pub(super) cluster: Option<String>,
    pub(super) workers: Vec<RestoredWorker>,
    pub(super) warnings: Vec<String>,
    /// A restore that has left a worker out has both a cluster and a failure.
    pub(super) failure: Option<Failure>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestoredWorker {
    worker: String,
    at_unix_ms: Option<u64>,
    /// Why the worker may have had later files.
    inexact: Option<String>,
    /// Why it was left out.
    problem: Option<String>,
}

#[derive(Deserialize)]
struct Summary {
    restored: Restored,
    workers: Vec<RestoredWorker>,
}

#[derive(Deserialize)]
struct Restored {
    new_cluster_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Message {
    Note(String),
    Error {
        exit_code: u8,
        message: String,
        r#try: Vec<String>,
    },
}

impl Report {
    /// The output may end anywhere, if the restore still runs or was killed.
    pub(super) fn parse(stdout: &str, stderr: &str) -> Self {
        let mut report = Self::default();
        if let Ok(summary) = serde_json::from_str::<Summary>(stdout) {
            report.cluster = Some(summary.restored.new_cluster_id);
            report.workers = summary.workers;
        }
        for line in stderr.lines() {
            match serde_json::from_str(line) {
                Ok(Message::Note(note)) if note.starts_with("warning:") => {
                    report.warnings.push(note)
                }
                // The other notes advise steps that `init` takes itself.
                Ok(Message::Note(_)) => {}
                Ok(Message::Error {
                    exit_code,
                    message,
                    r#try,
                }) => {
                    report.failure = Some(Failure {
                        tries: r#try,
                        ..Failure::new(exit(exit_code), message)
                    });
                }
                Err(_) => report.warnings.push(line.into()),
            }
        }
        report
    }
}

fn exit(code: u8) -> Exit {
    [
        Exit::Usage,
        Exit::CannotConnect,
        Exit::Refused,
        Exit::Verification,
        Exit::Timeout,
    ]
    .into_iter()
    .find(|it| *it as u8 == code)
    .unwrap_or(Exit::Error)
}

impl RestoredWorker {
    pub(crate) fn table(rows: &[Self]) -> String {
        let columns: &[Column<Self>] = &[
            ("worker", |it| it.worker.clone()),
            ("result", |it| match &it.problem {
                Some(problem) => problem.clone(),
                None => format!("restored as of {}", or_dash(it.at_unix_ms.map(exact_time))),
            }),
        ];
        table(rows, columns)
    }
}
