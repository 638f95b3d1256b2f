//! `dos-cluster demo`: a worker and the leading server die together, and the counts are still correct. `demo legacy` does the
//! same with workers that speak only the original's protocol.
//!
//! Everything is real: three server processes, two word-count workers in processes of their own, and `kill -9`. The story is
//! printed to stdout with times. Any difference at the end is a failure.

mod input;
mod legacy;
mod stage;
mod story;
mod wordcount;
mod worker;

pub(crate) use legacy::{DemoLegacyWorker, dos_client};
pub(crate) use stage::bring_back;

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::console::{Context, Exit, Failure};

/// The job's name in the cluster.
const JOB: &str = "wordcount";

/// Kill a worker and the leader, and show that nothing is lost
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "\
Examples:
  dos-cluster demo
  dos-cluster demo --input /var/log/dpkg.log --dir /tmp/demo
  dos-cluster demo legacy

Starts three servers and two word-count workers on this machine, kills -9 one worker and the leading server at the same
moment, deletes the worker's directory, restores it elsewhere from the surviving servers, finishes the count and
compares it with a count made without the cluster. Exit code 6 if they differ.")]
pub(crate) struct Demo {
    #[command(subcommand)]
    other: Option<Other>,
    #[command(flatten)]
    native: Native,
}

#[derive(Debug, Subcommand)]
enum Other {
    Legacy(legacy::Legacy),
}

#[derive(Debug, Args)]
struct Native {
    /// Text to count [default: a text that is on every Debian, or a part of this program's source, repeated many times]
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Directory for all data, which is kept [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Lines that a worker counts between two checkpoints
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = clap::value_parser!(u64).range(1..))]
    checkpoint_lines: u64,
    /// Lines that each worker counts a second, so that there is time to watch; 0: as many as it can
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    lines_per_second: u64,
}

/// A word-count worker of the demo: a process of its own, started by `demo`
#[derive(Debug, Args)]
#[command(hide = true)]
#[command(after_help = "Example: see what `dos-cluster demo` starts, with `ps -C dos-cluster -f`")]
pub(crate) struct DemoWorker {
    #[command(flatten)]
    task: worker::Task,
}

impl Demo {
    pub(crate) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        match self.other {
            None => story::tell(self.native, context).await,
            Some(Other::Legacy(legacy)) => legacy.run(context).await,
        }
    }
}

impl DemoWorker {
    pub(crate) async fn run(self, context: &Context) -> Result<Exit, Failure> {
        worker::run(self.task, context).await
    }
}
