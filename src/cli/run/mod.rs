//! `dos-cluster run`, and the hidden command of the guard.

mod clients;
mod exec;
pub(super) mod line;
mod max_size;

use std::{
    ffi::OsString,
    io,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::PathBuf,
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use clap::Args;
use glob::Pattern;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::{restore::Drawn, service_manager, threads_of_node, worker_name::Named};
use crate::{
    client::FoldOptions,
    console::{
        Context, Failure, arguments, cannot,
        log::{self, LogFormat, LogFormatArgument},
        signals,
    },
    domain::WorkerRef,
    env::{fs, limits, sync::Mutex},
    pb,
    run::{self, Event, Host, KillCommand, PendingKill, Signals, Status, Variables, guard, seal},
    ssh,
};
pub(super) use exec::Exec;

const STANDBY_FREEZE_FOR: Duration = Duration::from_mins(5);

/// Run a program on a replicated directory, with optional failover
///
/// What it has fsynced survives the loss of its host.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  dos-cluster run --job shop --worker db --dir /srv/shop -- python app.py
  dos-cluster run shop/db --dir /srv/shop --import -- python app.py
  dos-cluster run --job shop --worker db --dir /srv/shop --standby \\
    --publish 80=3000 -- ./app

Restores the files if this host lacks them, mounts them at DIR with FUSE, and starts the program. An fsync there returns once a
majority of the servers has everything written before it. Signals are passed on. When the program exits, what it left running gets
SIGTERM, and `run` exits with its code once all is durable.

The host that runs the program is the primary. Exit code 4 if the
worker already has a live primary, the directory is refused, or another host has taken over.")]
pub(super) struct Run {
    #[command(flatten)]
    named: Named,
    /// Directory to mount; the local copy is kept below the mount
    #[arg(long, value_parser = arguments::local_path(), help_heading = "Files")]
    dir: PathBuf,
    /// Working directory of the program, which may be in the mount [default: the current one]
    #[arg(long, value_name = "DIR")]
    workdir: Option<PathBuf>,
    /// File with environment variables for the program, its check and `exec`, as NAME=VALUE in
    /// dotenv's syntax; ${NAME} gives the value of an earlier line
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    /// Set by `deploy`: what it has given this host
    #[arg(long, hide = true, value_parser = ssh::deploy::parse_stamp)]
    deploy: Option<pb::Deploy>,
    /// Import the directory's existing files, if the worker is new
    #[arg(long, help_heading = "Files")]
    import: bool,
    /// Allow symbolic links that lead out of the directory, in an import and in the mount; what the program writes through them is not replicated
    #[arg(long, help_heading = "Files")]
    allow_outside_links: bool,
    /// Open the mount to other users, such as Docker, as far as the files' modes allow; needs `user_allow_other` in /etc/fuse.conf [default: only if `run` is root]
    #[arg(long, help_heading = "Files")]
    allow_other: bool,
    /// The program has no files by design, so do not warn if it serves without using any
    #[arg(long, help_heading = "Files")]
    stateless: bool,
    /// Take the worker over from a live primary, whose program is ended
    #[arg(long, help_heading = "Failover")]
    take_over: bool,
    /// Keep a copy while another host is the primary, and start the program when that host is lost
    /// (failover)
    #[arg(long, help_heading = "Failover")]
    standby: bool,
    /// How long the primary counts as alive after its last contact with the cluster: 2s to 1h
    /// [default: 3.5s; up to 30s while commits are slow]
    #[arg(long, value_name = "DURATION", value_parser = lease, help_heading = "Failover")]
    lease: Option<Duration>,
    /// How long the program stays frozen without a lease before it is killed; with 0 or --kill-command it is killed at once
    /// [default: 5m with --standby; otherwise no limit, or --sync-timeout if there is neither --publish nor --check]
    #[arg(long, value_name = "DURATION", value_parser = duration_or_zero, help_heading = "Failover")]
    freeze_for: Option<Duration>,
    /// Set by the driver for Kubernetes: the pods in this directory of the kubelet that have the mount are frozen and killed with the program
    #[arg(long, hide = true)]
    pods_dir: Option<String>,
    /// Name under which `worker show` and messages list this host [default: its hostname]
    #[arg(long, value_name = "NAME", value_parser = host_name, help_heading = "Failover")]
    host_name: Option<String>,
    /// Address that becomes the worker's endpoint when this host becomes the primary; may be
    /// repeated
    #[arg(long = "address", value_name = "ROLE=HOST:PORT", value_parser = arguments::role_and_address, help_heading = "Ports")]
    addresses: Vec<(String, String)>,
    /// Make each write to files with this name, or this path below DIR, wait like an fsync; may be repeated
    #[arg(long, value_name = "GLOB", value_parser = pattern, help_heading = "Files")]
    sync_writes: Vec<Pattern>,
    /// Fail an fsync with EIO when the cluster has not responded for this long [default: wait]
    #[arg(long, value_name = "DURATION", value_parser = arguments::positive_duration, help_heading = "Files")]
    sync_timeout: Option<Duration>,
    #[command(flatten)]
    max_size: max_size::MaxSize,
    /// Give up the lease when this host's disk has not responded for this long, and completes no
    /// other writes
    #[arg(long, value_name = "DURATION", value_parser = at_least_a_second, default_value = "30s", help_heading = "Failover")]
    disk_timeout: Duration,
    /// How often a standby scrubs its copy, comparing every byte with the cluster to find
    /// corruption
    #[arg(long, value_name = "DURATION", value_parser = at_least_a_second, default_value = "24h", help_heading = "Files")]
    verify_every: Duration,
    #[command(flatten)]
    clients: clients::Clients,
    /// Signal with which `run` stops the program, as for a switchover or after failed checks; if given, also at SIGTERM [default: TERM]
    #[arg(long, value_name = "SIGNAL", value_parser = stop_signal, help_heading = "Shutdown")]
    stop_signal: Option<i32>,
    /// How long the program gets to stop after --stop-signal, and its other processes after its exit, before they are killed
    #[arg(long, value_name = "DURATION", value_parser = arguments::positive_duration, default_value = "30s", help_heading = "Shutdown")]
    stop_timeout: Duration,
    #[command(flatten)]
    kill: Kill,
    /// Log filter: a level, or directives such as warn,dos_cluster=info
    #[arg(
        long,
        value_name = "FILTER",
        env = "DOS_CLUSTER_LOG",
        default_value = "warn,fuser=error"
    )]
    log: String,
    #[command(flatten)]
    pub(super) format: LogFormatArgument,
    /// For tests: fold the history from this size on, whenever that shortens it
    #[arg(long, hide = true, value_parser = arguments::bytes)]
    fold_from: Option<u64>,
    /// The program and its arguments
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
struct Kill {
    /// Shell command that ends what the program has started elsewhere, such as 'docker rm -f shop'
    ///
    /// It runs whenever the program ends, and is repeated until it exits with 0, which it must also do if nothing is left to end.
    #[arg(long, value_name = "COMMAND", value_parser = clap::builder::NonEmptyStringValueParser::new(), help_heading = "Shutdown")]
    kill_command: Option<String>,
    /// How long --kill-command may take, up to 1h; a standby waits this much longer before it
    /// replaces a lost primary
    #[arg(long, value_name = "DURATION", value_parser = at_most_an_hour, default_value = "5s", requires = "kill_command", help_heading = "Shutdown")]
    kill_timeout: Duration,
}

impl Kill {
    fn command(&self, variables: &Variables) -> Option<KillCommand> {
        Some(KillCommand {
            command: self.kill_command.clone()?,
            variables: variables.clone(),
            timeout: self.kill_timeout,
        })
    }
}

fn duration_or_zero(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(Duration::ZERO) => Ok(Duration::ZERO),
        _ => arguments::positive_duration(text),
    }
}

fn at_most_an_hour(text: &str) -> Result<Duration, String> {
    let time =
        Some(arguments::positive_duration(text)?).filter(|time| *time <= Duration::from_hours(1));
    time.ok_or_else(|| "it must be at most 1h".into())
}

/// Shows the user and the service manager what happens.
fn reporter(context: &Context, worker: WorkerRef) -> impl Fn(Event) + use<> {
    let (output, drawn) = (context.output.clone(), Mutex::new(None));
    move |event| {
        let mut drawn = drawn.lock();
        match event {
            Event::Note(text) => output.talk(&format!("note: {text}")),
            Event::Ready(condition) => service_manager::ready(condition.as_str()),
            Event::Restoring(Some(progress)) => drawn
                .get_or_insert_with(|| Drawn::new(&worker))
                .draw(progress),
            Event::Restoring(None) => *drawn = None,
        }
    }
}

fn runtime(threads: usize) -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()
        .context("cannot start the async runtime")
}

fn lease(text: &str) -> Result<Duration, String> {
    let lease = arguments::positive_duration(text)?;
    let is_allowed = (Duration::from_secs(2)..=Duration::from_hours(1)).contains(&lease);
    is_allowed
        .then_some(lease)
        .ok_or_else(|| "it must be between 2s and 1h".into())
}

fn host_name(text: &str) -> Result<String, String> {
    let is_name = (1..=200).contains(&text.len()) && text.chars().all(|c| c.is_ascii_graphic());
    is_name
        .then(|| text.to_owned())
        .ok_or_else(|| "expected up to 200 characters without spaces, such as host1".into())
}

fn stop_signal(text: &str) -> Result<i32, String> {
    use signal_hook::consts::signal::{
        SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH,
    };
    let name = format!("SIG{}", text.to_uppercase().trim_start_matches("SIG"));
    let mut known = [SIGTERM, SIGINT, SIGQUIT, SIGHUP, SIGUSR1, SIGUSR2, SIGWINCH].into_iter();
    let found = known.find(|signal| signal_hook::low_level::signal_name(*signal) == Some(&name));
    found.ok_or_else(|| "expected TERM, INT, QUIT, HUP, USR1, USR2 or WINCH".into())
}

fn at_least_a_second(text: &str) -> Result<Duration, String> {
    let time = Some(arguments::positive_duration(text)?).filter(|time| time.as_secs() > 0);
    time.ok_or_else(|| "it must be at least 1s".into())
}

fn pattern(text: &str) -> Result<Pattern, String> {
    if text.split('/').any(|part| ["", ".", ".."].contains(&part)) {
        return Err(
            "expected a file name or a path relative to --dir, such as '*-wal' or 'db/*.log'"
                .into(),
        );
    }
    if text.contains('{') {
        return Err("braces are not expanded: repeat the flag for each pattern".into());
    }
    Pattern::new(text).map_err(|error| error.to_string())
}

impl Run {
    /// The guard writes its notes in the same format, and gives the program the limits that `run` was started with.
    fn guard_flags(&self, context: &Context) -> Vec<String> {
        let mut flags = Vec::new();
        if !self.clients.publish.is_empty() {
            // Each connection takes two descriptors. The program keeps the limit that it would have had.
            flags.push(format!("--open-files={}", limits::open_files()));
            super::gateway::raise_open_files();
        }
        if let Some(command) = &self.kill.kill_command {
            flags.push(format!("--kill-command={command}"));
            flags.push(format!(
                "--kill-timeout={}",
                humantime::format_duration(self.kill.kill_timeout)
            ));
        }
        flags.extend((!self.standby).then(|| "--refreeze".into()));
        flags.extend(self.pods_dir.iter().map(|it| format!("--pods-dir={it}")));
        flags.extend(context.output.is_json().then(|| "--output=json".into()));
        flags.push(format!(
            "--log-format={}",
            if self.format.log_format == LogFormat::Json {
                "json"
            } else {
                "text"
            }
        ));
        flags
    }

    fn variables(&self, context: &Context) -> Result<Variables, Failure> {
        let variables = Variables::read(self.env_file.clone(), self.deploy.is_some())
            .map_err(Failure::usage)?;
        if let Some(file) = &self.env_file
            && fs::metadata(file).is_ok_and(|it| it.is_file() && it.mode() & 0o004 != 0)
        {
            context.output.warn(&format!(
                "warning: all users may read {}; if it has secrets, give it the mode 600",
                file.display()
            ));
        }
        Ok(variables)
    }

    fn is_service(&self) -> bool {
        let has_check = self.clients.check(&Variables::default()).is_some();
        self.standby || has_check || !self.clients.publish.is_empty()
    }

    fn freeze_for(&self) -> Option<Duration> {
        match self.freeze_for {
            // What the command ends is no descendant of the guard, and so cannot be frozen.
            _ if self.kill.kill_command.is_some() => Some(Duration::ZERO),
            Some(given) => Some(given),
            None if self.standby => Some(STANDBY_FREEZE_FOR),
            // A frozen command could not react to the EIO, and its caller does not want to wait.
            None => self.sync_timeout.filter(|_| !self.is_service()),
        }
    }

    /// Returns the program's exit code.
    pub(super) fn run(self, context: &Context) -> Result<u8, Failure> {
        let (freeze_for, is_service) = (self.freeze_for(), self.is_service());
        let signals = Signals::install(signals::ignored()).context("cannot listen for signals")?;
        let interrupt = signals.interrupt();
        log::start(&self.log)?;
        let guard_flags = self.guard_flags(context);
        let variables = self.variables(context)?;
        let (runtime, renewals) = (runtime(threads_of_node().min(2))?, runtime(1)?);
        let worker = self.named.worker();
        let fold = self.fold_from.map(|bytes_min| FoldOptions {
            times: 1,
            bytes_min,
        });
        let addresses = Some(self.addresses).filter(|given| !given.is_empty());
        let ended = runtime.block_on(async {
            signals::survive_file_size_limit()?;
            let status = Arc::new(Status::new(reporter(context, worker.clone())));
            let _http = self.clients.serve_http(context, &worker, &status).await?;
            let ports = self.clients.publish(context, &worker, &status).await?;
            let host = Host {
                client: context.client()?,
                renewals: (context.client()?, renewals.handle().clone()),
                worker,
                whoami: run::whoami(self.host_name.as_deref()),
                status,
            };
            let run = run::Run {
                check: self.clients.check(&variables),
                stop_signal: self.stop_signal,
                stop_timeout: self.stop_timeout,
                kill: self.kill.command(&variables),
                variables,
                deploy: self.deploy,
                dir: self.dir,
                workdir: self.workdir,
                command: self.command,
                addresses: addresses.map(arguments::addresses).transpose()?,
                import: self.import,
                allows_outside_links: self.allow_outside_links,
                allows_other: self.allow_other,
                is_stateless: self.stateless,
                take_over: self.take_over,
                standby: self.standby,
                lease: self.lease,
                freeze_for,
                is_service,
                is_for_pods: self.pods_dir.is_some(),
                sync_timeout: self.sync_timeout,
                syncs_at_gate: self.clients.fsync == clients::Fsync::AtGate,
                sync_writes: self.sync_writes,
                max_size: self.max_size.follow()?,
                disk_timeout: self.disk_timeout,
                verify_every: self.verify_every,
                guard_flags,
                fold,
            };
            let ended = Box::pin(run::supervise(&run, &host, &ports, signals)).await;
            host.status.tell(Event::Restoring(None));
            Ok(ended?)
        });
        runtime.shutdown_background();
        renewals.shutdown_background();
        ended.inspect(|code| interrupt.pass_up(*code))
    }
}

/// The parent of the program of `run`
#[derive(Debug, Args)]
#[command(hide = true)]
pub(super) struct RunGuard {
    /// The descriptor of the pipe from `run`
    #[arg(long, required_unless_present_any = ["parent", "unseal", "env_file"])]
    pipe: Option<u32>,
    /// Become the program, as a child of this guard
    #[arg(long)]
    parent: Option<i32>,
    /// Become the command, with the variables of this file
    #[arg(long)]
    env_file: Option<PathBuf>,
    /// Lift the seal of the directory that is stdout, when stdin closes
    #[arg(long)]
    unseal: bool,
    /// The soft limit of open files for the program
    #[arg(long)]
    open_files: Option<u64>,
    /// The worker, for --pods-dir and for those who list processes
    #[arg(long)]
    worker: Option<String>,
    /// As for `run`
    #[arg(long)]
    pods_dir: Option<PathBuf>,
    /// Freeze a program again that somebody else has stopped or continued, instead of killing it
    #[arg(long)]
    refreeze: bool,
    /// The file that says whether --kill-command is still to be run
    #[arg(long)]
    kill_pending: Option<PathBuf>,
    /// As for `run` [default: no limit]
    #[arg(long, value_parser = duration_or_zero)]
    freeze_for: Option<Duration>,
    /// As for `run`
    #[arg(long, value_parser = arguments::positive_duration, default_value = "30s")]
    stop_timeout: Duration,
    #[command(flatten)]
    kill: Kill,
    #[command(flatten)]
    pub(super) format: LogFormatArgument,
    /// The program and its arguments
    #[arg(last = true, required_unless_present = "unseal")]
    command: Vec<OsString>,
}

impl RunGuard {
    pub(super) fn run(self, context: &Context) -> Result<u8, Failure> {
        if self.unseal {
            return Ok(seal::keep()
                .map(|()| 0)
                .context("cannot make the directory writable again after `run` ended")?);
        }
        if let Some(pipe) = self.pipe {
            // Nobody who fails to read the notes may keep the guard from its deadline.
            log::never_block()?;
            if let Some(current) = self.open_files {
                let limit = Rlimit {
                    current: Some(current),
                    ..getrlimit(Resource::Nofile)
                };
                setrlimit(Resource::Nofile, limit).context("cannot set the limit of open files")?;
            }
            let note = |text: &str| context.output.warn(&format!("note: {text}"));
            let kill = self
                .kill
                .command(&Variables::default())
                .zip(self.kill_pending)
                .map(|(kill, path)| PendingKill::open(&kill, &path));
            let kill = kill.transpose().context("cannot prepare --kill-command")?;
            let worker = self.worker.and_then(|it| it.parse().ok());
            let pods = self.pods_dir.zip(worker);
            let terms = guard::Terms {
                stop_timeout: self.stop_timeout,
                freeze_for: self.freeze_for,
                refreezes: self.refreeze,
                pods: pods.map(|(directory, worker)| guard::Pods::new(directory, &worker)),
            };
            return Ok(guard::guard(pipe, &self.command, terms, kill, &note)
                .context("`dos-guard` cannot supervise the program for `run`")?);
        }
        let error = match &self.env_file {
            Some(path) => {
                let file = run::env_file::EnvFile::read(path).map_err(Failure::usage)?;
                Command::new(&self.command[0])
                    .args(&self.command[1..])
                    .envs(file.values)
                    .exec()
            }
            None => guard::exec(self.parent.unwrap_or_default(), &self.command),
        };
        let mut failure = cannot("start", self.command[0].as_ref(), &error);
        if let Some(interpreter) = run::missing_interpreter(self.command[0].as_ref()) {
            failure.message += &format!(
                "; the script exists, but its first line names the interpreter {interpreter:?}, which this host lacks"
            );
        }
        context.output.failure(&failure);
        // As in a shell.
        Ok(if error.kind() == io::ErrorKind::NotFound {
            127
        } else {
            126
        })
    }
}
