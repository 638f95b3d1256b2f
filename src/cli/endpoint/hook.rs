//! Runs the command of `endpoint watch --exec`: once for each change, one at a time, and beside the watch, which never waits for it.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    process::{Command, Stdio},
};

use clap::Args;
use tokio::sync::watch;

use super::{super::children::Child, Row, format::variable};
use crate::{
    console::{Output, arguments, log},
    domain::WorkerRef,
    env::time::{self, Duration},
};

/// The command, and how long it may take.
#[derive(Debug, Args)]
pub(super) struct HookArguments {
    /// Command to run with `sh -c` for each change
    #[arg(long, value_name = "CMD")]
    exec: Option<String>,
    /// Kill a command that has run this long, once another change waits for it
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "30s",
        requires = "exec"
    )]
    #[arg(value_parser = arguments::positive_duration)]
    exec_timeout: Duration,
}

/// The changes whose command has not begun: the newest one of each worker, in order of arrival.
#[derive(Debug, Default)]
struct Due {
    order: VecDeque<WorkerRef>,
    rows: BTreeMap<WorkerRef, Row>,
}

/// The command with the changes that wait for it.
#[derive(Debug)]
pub(super) struct Hook {
    arguments: HookArguments,
    due: watch::Sender<Due>,
}

impl Hook {
    pub(super) fn new(arguments: HookArguments) -> Self {
        Self {
            arguments,
            due: watch::Sender::default(),
        }
    }

    /// Queues changes. Never waits.
    pub(super) fn queue(&self, changes: BTreeMap<WorkerRef, Row>) {
        self.due.send_modify(|due| {
            for (worker, row) in changes {
                if due.rows.insert(worker.clone(), row).is_none() {
                    due.order.push_back(worker);
                }
            }
        });
    }

    /// Runs the command for what is queued, and reports its failures. Never returns; cancelling this kills a running command.
    pub(super) async fn serve(&self, output: &Output) {
        loop {
            self.until_due().await;
            let mut next = None;
            self.due.send_modify(|due| {
                next = due
                    .order
                    .pop_front()
                    .and_then(|worker| due.rows.remove_entry(&worker));
            });
            let (Some(command), Some((worker, row))) = (&self.arguments.exec, next) else {
                continue;
            };
            if let Err(why) = self.run(shell(command, &worker, &row)).await {
                let generation = row.generation;
                output.warn(&format!(
                    "note: the command for {worker} generation {generation} {why}"
                ));
            }
        }
    }

    async fn until_due(&self) {
        // `self` holds the sender, so this cannot fail.
        self.due
            .subscribe()
            .wait_for(|due| !due.order.is_empty())
            .await
            .ok();
    }

    async fn run(&self, mut command: Command) -> Result<(), String> {
        let cannot = |error: io::Error| format!("cannot be run: {error}");
        log::relay_output(&mut command).map_err(cannot)?;
        let mut child = Child::spawn(command).map_err(cannot)?;
        let timeout = self.arguments.exec_timeout;
        let overdue = async {
            time::sleep_until(time::deadline(timeout)).await;
            self.until_due().await;
        };
        tokio::select! {
            biased;
            status = child.wait() => {
                if status.success() { Ok(()) } else { Err(format!("failed: {status}")) }
            }
            () = overdue => {
                child.terminate().await;
                let timeout = humantime::format_duration(timeout);
                Err(format!("was killed: it ran for more than {timeout} (--exec-timeout)"))
            }
        }
    }
}

fn shell(command: &str, worker: &WorkerRef, row: &Row) -> Command {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .env("DOS_JOB", worker.job.as_str())
        .env("DOS_WORKER", worker.worker.as_str())
        .env("DOS_GENERATION", row.generation.to_string())
        .env("DOS_ADDRESSES", row.addresses())
        .stdin(Stdio::null());
    for (role, address) in &row.addresses {
        shell.env(format!("DOS_ADDRESS_{}", variable(role)), address);
    }
    shell
}
