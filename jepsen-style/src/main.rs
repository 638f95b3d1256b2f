//! `dos-jepsen`: a cluster of real processes, each on a host of its own, under real faults; and whether it kept its promises.
//!
//! | module | owns |
//! | --- | --- |
//! | `run` | one run from the first process to the verdict |
//! | `hosts` | network namespaces, disks and processes; what removes them |
//! | `faults` | one fault a file, and the list of all |
//! | `nemesis` | which fault comes when |
//! | `clients` | who runs the library's workloads meanwhile, and the workloads that need real processes |
//! | `record` | `history.jsonl`, in which everything is written down |
//! | `verdict` | valid, invalid or unknown, from that file alone |
//! | `report` | the page about a run, from the same file |

#![expect(
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    unreachable_pub,
    reason = "a program for real time, files and processes, which prints"
)]

mod archive;
mod clients;
mod cluster;
mod faults;
mod hosts;
mod nemesis;
mod record;
mod report;
mod run;
mod shell;
mod verdict;

use std::{path::PathBuf, process::ExitCode};

use clap::{Parser, Subcommand};

/// Plays real faults on a cluster of real processes, and checks what its clients were told
#[derive(Debug, Parser)]
#[command(
    name = "dos-jepsen",
    version,
    after_help = "\
Exit codes: 0 valid, 1 invalid (a promise was broken) or a failure, 2 wrong usage, 6 unknown (the run proves too little)."
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Run(run::Options),
    /// Give the verdict on a run again, from its history alone
    Check {
        /// The run's history.jsonl
        history: PathBuf,
    },
    /// List the faults
    Faults,
    #[command(hide = true)]
    Worker(clients::file_process::Arguments),
    /// The program under `dos-cluster run`.
    #[command(hide = true)]
    Mounted {
        name: String,
        dir: PathBuf,
        /// By default its process id: one `run` may start it many times.
        seed: Option<u64>,
        /// Instead of syncing, tells a client of this address about each change.
        #[arg(long)]
        answer_at: Option<std::net::SocketAddr>,
    },
    /// Waits until stdin closes, then removes what the run has made.
    #[command(hide = true)]
    CleanUp {
        run: u32,
    },
}

fn main() -> ExitCode {
    let ended = match Arguments::parse().command {
        Command::Run(options) => run::run(options),
        Command::Check { history } => verdict::of_file(&history).map(|findings| findings.print()),
        Command::Faults => Ok(faults::list()),
        Command::Worker(arguments) => clients::file_process::work(arguments),
        Command::Mounted {
            name,
            dir,
            seed,
            answer_at,
        } => clients::mounted::work(
            &name,
            &dir,
            seed.unwrap_or(std::process::id().into()),
            answer_at,
        ),
        Command::CleanUp { run } => hosts::leftovers::clean_up_after(run),
    };
    match ended {
        Ok(verdict) => verdict.into(),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
