//! The command line: `dos-cluster NOUN VERB`, with one file for each noun. It parses, calls and prints.

use std::{ffi::OsString, path::PathBuf, process::ExitCode, time::Duration};

use anyhow::Context as _;
use clap::{Args, CommandFactory, Parser, Subcommand};
use futures::FutureExt;

mod backup;

mod certs;
mod checkpoint;
mod children;
mod completions;
mod confirm;
mod consent;
mod deploy;

mod endpoint;
mod events;
mod export;

mod gateway;
mod going_back;
mod help;
mod init;
mod job;
mod join;
mod journal;
mod leader;
mod logs;

mod man_pages;
mod member;
mod metrics;
mod mirror;

mod recover;

#[cfg(test)]
mod reference;
mod removal;
mod restore;
mod run;
mod serve;
mod service_manager;
mod setting_flags;

mod status;
mod usage;
mod when;
mod worker;
mod worker_name;

use crate::{
    client::IDENTITY_VARIABLE,
    client::volume::format::LOSSES,
    console::{
        Context, DEFAULT_ENDPOINT, Exit, Failure, Output, arguments, log, output::Format, signals,
    },
    env::task,
    ssh,
    tools::{bench, demo, dev},
};

/// How long a node that has stopped may take to close its stores.
const CLOSE_WITHIN: Duration = Duration::from_secs(10);

const EXIT_CODES: &str = "\
Exit codes:
  0  done
  1  error
  2  wrong usage or configuration
  3  cannot connect
  4  refused: fenced, conflict, unknown name, permission denied
  5  no quorum, or unhealthy
  6  verification failed
  8  timeout: the outcome is unknown

`run` and `exec` exit with the code of their program.";

/// High availability for any program: what it has fsynced survives the loss of its host
#[derive(Debug, Parser)]
#[command(name = "dos-cluster", version, after_help = EXIT_CODES)]
// clap's own help command is replaced by a hidden one: listed under every noun, it would be half of the help.
#[command(disable_help_subcommand = true)]
#[command(arg_required_else_help = true, max_term_width = 110)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Options that every command accepts.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Global options")]
struct Global {
    /// Client addresses of any nodes of the cluster; the client learns the others from them
    #[arg(
        long,
        global = true,
        env = "DOS_CLUSTER_ENDPOINTS",
        value_name = "HOST:PORT,..."
    )]
    #[arg(value_delimiter = ',', default_value = DEFAULT_ENDPOINT, hide_env_values = true)]
    endpoints: Vec<String>,
    /// Certificate for a cluster with TLS: a file from `certs issue`, or a folder with tls.crt, tls.key and ca.crt
    #[arg(long, global = true, env = IDENTITY_VARIABLE, value_name = "FILE", hide_env_values = true)]
    // A key that is pasted here begins with dashes, and clap would quote it.
    #[arg(allow_hyphen_values = true)]
    identity: Option<OsString>,
    /// Format of stdout: text for people, or JSON for programs
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    output: Format,
    /// How long to try a call before it fails
    #[arg(long, global = true, value_parser = arguments::positive_duration, default_value = "10s")]
    #[arg(value_name = "DURATION")]
    timeout: Duration,
}

impl Global {
    fn context(self) -> Context {
        let endpoints = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.trim().to_owned());
        Context::new(
            endpoints.filter(|endpoint| !endpoint.is_empty()).collect(),
            self.timeout,
            Output::new(self.output),
            self.identity
                .filter(|path| !path.is_empty())
                .map(PathBuf::from),
        )
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(Box<serve::Serve>),
    Init(init::Init),
    Join(join::Join),
    Deploy(Box<deploy::Deploy>),
    SshHelper(ssh::SshHelper),
    Status(status::Status),
    Events(events::Events),
    Member(member::Member),
    Leader(leader::Leader),
    Certs(certs::Certs),
    Recover(recover::Recover),
    Backup(backup::Backup),
    Job(job::Job),
    Journal(journal::Journal),
    Worker(worker::Worker),
    Checkpoint(checkpoint::Checkpoint),
    Endpoint(endpoint::Endpoint),
    Run(Box<run::Run>),
    RunGuard(run::RunGuard),
    Exec(run::Exec),
    Logs(logs::Logs),
    Export(export::Export),
    Restore(restore::Restore),
    Gateway(gateway::GatewayCommand),
    Mirror(mirror::Mirror),
    Dev(dev::Dev),
    Bench(bench::Bench),
    Demo(demo::Demo),
    DemoWorker(demo::DemoWorker),
    DemoLegacyWorker(demo::DemoLegacyWorker),
    Help(usage::Help),
    Completions(completions::Completions),
    ManPages(man_pages::ManPages),
}

impl Command {
    /// The format of the log, for a command that runs as a service.
    fn log_format(&self) -> Option<log::LogFormat> {
        match self {
            Self::Serve(command) => Some(command.format.log_format),
            Self::Gateway(command) => Some(command.format.log_format),
            Self::Run(command) => Some(command.format.log_format),
            Self::RunGuard(command) => Some(command.format.log_format),
            Self::Mirror(command) => Some(command.format.log_format),
            Self::Endpoint(command) => command.log_format(),
            _ => None,
        }
    }
}

/// Parses the command line, runs the command, and returns its exit code.
pub fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let cli = match help::parse(&words) {
        Ok(cli) => cli,
        Err(error) => return usage::report(&words, error).into(),
    };
    let context = cli.global.context();
    let output = &context.output;
    if let Some(format) = cli.command.log_format() {
        log::set_format(format);
        output.report_panics();
    }
    // These three exit with the code of another program, and handle signals and children themselves.
    let ended = match cli.command {
        Command::Run(command) => command.run(&context),
        Command::RunGuard(command) => command.run(&context),
        Command::Exec(command) => command.run(&context),
        command => run(&context, command).map(|exit| exit as u8),
    };
    let exit = ended.unwrap_or_else(|failure| {
        let failure = ssh::suggest_variables(&context, failure);
        output.failure(&failure);
        failure.exit as u8
    });
    log::flush();
    exit.into()
}

fn run(context: &Context, command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Completions(command) => return command.run(context, Cli::command()),
        Command::ManPages(command) => return command.run(context),
        Command::Help(command) => return command.run(context),
        Command::Restore(_) | Command::Export(_) | Command::Backup(_) => {
            log::show_warnings(LOSSES, context.output.clone())?
        }
        _ => {}
    }
    let is_node = matches!(command, Command::Serve(_));
    let opens_rocksdb = is_node || matches!(command, Command::Backup(_));
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if is_node && std::env::var_os(THREADS_VARIABLE).is_none() {
        runtime.worker_threads(threads_of_node());
    }
    let runtime = runtime
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let ended = runtime.block_on(async {
        tokio::select! {
            ended = Box::pin(run_online(context, command)) => ended,
            exit = signals::ends_first_process() => Ok(exit),
        }
    });
    if opens_rocksdb {
        // RocksDB must be closed before the process ends: background work that is still running would meet destructors at exit,
        // and abort.
        runtime.shutdown_timeout(CLOSE_WITHIN);
    } else {
        // A read of stdin that still waits for input must not delay the exit.
        runtime.shutdown_background();
    }
    ended
}

/// The runtime's own variable, which takes precedence if it is set.
const THREADS_VARIABLE: &str = "TOKIO_WORKER_THREADS";

/// Number of threads for a node's tasks: half as many as there are processors. An append passes through a dozen tasks, and waking
/// a thread for one of them takes longer than its work. The writers of the log and of the state, and RocksDB, have threads of
/// their own.
fn threads_of_node() -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (processors / 2).max(1)
}

/// Each command is boxed, because one future that contains all of them is slow to compile.
async fn run_online(context: &Context, command: Command) -> Result<Exit, Failure> {
    signals::survive_file_size_limit()?;
    // These wait for their children themselves.
    if !matches!(
        command,
        Command::Dev(_)
            | Command::Demo(_)
            | Command::Bench(_)
            | Command::Init(_)
            | Command::Join(_)
            | Command::Deploy(_)
            | Command::Logs(_)
            | Command::SshHelper(_)
    ) {
        children::reap()?;
    }

    let anonymous = || context.with_identity(None);
    match command {
        Command::Serve(command) => command.run().boxed_local().await,
        Command::Init(command) => command.run(context).boxed_local().await,
        Command::Join(command) => command.run(context).boxed_local().await,
        Command::Deploy(command) => command.run(context).boxed_local().await,
        Command::SshHelper(command) => command.run(context).boxed_local().await,
        Command::Status(command) => command.run(context).boxed_local().await,
        Command::Events(command) => command.run(context).boxed_local().await,
        Command::Member(command) => command.run(context).boxed_local().await,
        Command::Leader(command) => command.run(context).boxed_local().await,
        Command::Certs(command) => command.run(context).boxed_local().await,
        Command::Recover(command) => command.run(context).boxed_local().await,
        Command::Backup(command) => command.run(context).boxed_local().await,
        Command::Journal(command) if command.is_offline() => {
            let context = context.clone();
            task::blocking(move || command.run_offline(&context)).await
        }
        Command::Journal(command) => command.run(context).boxed_local().await,
        Command::Job(command) => command.run(context).boxed_local().await,
        Command::Worker(command) => command.run(context).boxed_local().await,
        Command::Checkpoint(command) => command.run(context).boxed_local().await,
        Command::Endpoint(command) => command.run(context).boxed_local().await,
        Command::Run(_) | Command::RunGuard(_) | Command::Exec(_) => {
            unreachable!("`main` runs them")
        }
        Command::Logs(command) => command.run(context).boxed_local().await,
        Command::Export(command) => command.run(context).boxed_local().await,
        Command::Restore(command) => command.run(context).boxed_local().await,
        Command::Gateway(command) => command.run(context).boxed_local().await,
        Command::Mirror(command) => command.run(context).boxed_local().await,
        Command::Dev(command) => command.run(&anonymous()).boxed_local().await,
        Command::Bench(command) => {
            command
                .run(context, certs::for_loopback)
                .boxed_local()
                .await
        }
        Command::Demo(command) => command.run(&anonymous()).boxed_local().await,
        Command::DemoWorker(command) => command.run(&anonymous()).boxed_local().await,
        Command::DemoLegacyWorker(command) => command.run(context).boxed_local().await,
        Command::Help(command) => command.run(context),
        Command::Completions(command) => command.run(context, Cli::command()),
        Command::ManPages(command) => command.run(context),
    }
}

#[cfg(test)]
mod tests;
