//! `dos-cluster demo legacy`: workers that speak only the original's TCP protocol survive everything that the original's own
//! demos do to them, and more.
//!
//! The workers are processes that keep the original's files and speak its protocol (`dos_client`) to a `dos-cluster gateway`
//! beside them. `dos-cluster restore` brings them back, as an operator would run it. The sink releases results once the recovery
//! line covers them, and a validator checks every sequence.

mod crew;
pub(crate) mod dos_client;
mod files;
mod journal;
mod process;
mod sink;
mod source;
mod state;
mod story;
mod talk;
mod validator;
mod worker;

use std::path::PathBuf;

use clap::Args;

use crate::console::{Context, Exit, Failure};

/// Restart and move workers that speak Wallaroo's protocol, kill them together with a server, and
/// check that nothing is lost
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster demo legacy
  dos-cluster demo legacy --dir /tmp/demo

Starts three servers on this machine and runs six scenarios (acts): a restart in place, a move
with two workers and with three, the loss of a worker and the leading server together, one worker
moved three times, and the loss of a whole job. The workers are processes that speak only
Wallaroo's TCP protocol, to a `dos-cluster gateway` beside each. A validator checks that no
sequence number is lost, duplicated or out of order; exit code 6 if one is.")]
pub(super) struct Legacy {
    /// Directory for all data, which is kept [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl Legacy {
    pub(super) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        story::tell(self.dir.as_deref(), context).await
    }
}

/// A legacy worker of the demo: a process of its own, started by `demo legacy`
#[derive(Debug, Args)]
#[command(hide = true)]
#[command(
    after_help = "Example: see what `dos-cluster demo legacy` starts, with `ps -C dos-cluster -f`"
)]
pub(crate) struct DemoLegacyWorker {
    #[command(flatten)]
    task: worker::Task,
}

impl DemoLegacyWorker {
    pub(crate) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        worker::run(self.task, context).await
    }
}
