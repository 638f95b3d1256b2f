//! `dos-cluster exec`.

use std::{ffi::OsString, io, os::unix::process::CommandExt, path::PathBuf, thread};

use anyhow::Context as _;
use clap::{ArgGroup, Args};
use rustix::{
    event::{PollFd, PollFlags, poll},
    process::{Signal, getpid, kill_process},
};

use crate::{
    client::Effect,
    console::{Context, Exit, Failure, cannot, output::plain, signals},
    domain::WorkerRef,
    run::{
        Signals,
        exec::{self, Executed},
    },
    ssh::remote,
};

/// A worker's name needs a cluster with ssh access, which `dev` and many hosts lack.
fn suggest_dir(failure: Failure) -> Failure {
    match failure.exit {
        Exit::Usage => {
            failure.try_next("dos-cluster exec --dir DIR -- COMMAND, on the program's host")
        }
        _ => failure,
    }
}

/// Run a command in the directory of a running program
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("place").args(["worker", "dir", "through_ssh"]).required(true))]
#[command(override_usage = "dos-cluster exec [OPTIONS] <JOB/WORKER|--dir <DIR>> -- <COMMAND>...")]
#[command(mut_arg("ssh", |it| it.conflicts_with("dir")), mut_arg("ca_dir", |it| it.conflicts_with("dir")))]
#[command(after_help = "\
Examples:
  dos-cluster exec shop/web -- {app}/manage.py createsuperuser
  dos-cluster exec --dir /srv/shop -- sqlite3 db
  dos-cluster exec shop/web --stopped -- rm server.pid
  dos-cluster exec --dir /srv/shop --if-holder -- {app}/send-invoices   # in every crontab

The command runs on the primary of a deployed worker, through ssh; with --dir it runs on this
host, for root and the program's user. It has the program's directory, user and environment
variables, and your terminal. {app} stands for the copy of `deploy --copy`. `exec` exits with the
command's code once all that it has written is durable. The command is frozen and killed with the
program.

Exit code 4 if the command was killed with the program, or the host is not the primary; 255 if
ssh fails.")]
pub(in crate::cli) struct Exec {
    /// A worker that was deployed
    #[arg(value_name = "JOB/WORKER")]
    worker: Option<WorkerRef>,
    #[command(flatten)]
    route: remote::Route,
    /// The directory that `run` was given on this host
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Do nothing, and exit with 0, if this host is not the primary
    #[arg(long, conflicts_with = "worker")]
    if_holder: bool,
    /// If the worker is stopped, take its lease and mount its files for this command, without starting the program
    #[arg(long, conflicts_with = "if_holder")]
    stopped: bool,
    /// The holder's side of JOB/WORKER
    #[arg(long, hide = true, allow_hyphen_values = true)]
    through_ssh: Option<WorkerRef>,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

impl Exec {
    /// Returns the command's exit code.
    pub(in crate::cli) fn run(self, context: &Context) -> Result<u8, Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let runtime = runtime.context("cannot start the async runtime")?;
        let path = match (&self.worker, &self.through_ssh) {
            (Some(worker), _) => {
                let ssh = self
                    .route
                    .exec(context, worker, &self.command, self.stopped);
                let mut ssh = runtime.block_on(Box::pin(ssh)).map_err(suggest_dir)?;
                return Err(cannot("start", "ssh".as_ref(), &ssh.exec()));
            }
            (_, Some(worker)) => {
                hang_up_with_caller().context("cannot start a thread")?;
                remote::deployed_dir(worker)?
            }
            _ => self.dir.expect("clap requires one of them"),
        };
        let signals = Signals::install(signals::ignored()).context("cannot listen for signals")?;
        let interrupt = signals.interrupt();
        let executed = runtime.block_on(exec::execute(
            &path,
            &self.command,
            (context.timeout, self.stopped),
            signals,
        ));
        let dir = path.display();
        let refusal =
            |why: &str| Failure::refused(format!("cannot run a command in {dir}: {}", plain(why)));
        match executed.map_err(|error| cannot("run a command in", &path, &error))? {
            Executed::Exited(code) | Executed::Interrupted(code) => {
                interrupt.pass_up(code);
                Ok(code)
            }
            Executed::Elsewhere(_) if self.if_holder => Ok(0),
            Executed::Elsewhere(why) => Err(refusal(&why).try_next(exec::WITHOUT_PROGRAM)),
            Executed::Refused(why) => Err(refusal(&why)),
            Executed::Killed => Err(Failure {
                effect: Some(Effect::Unknown),
                ..Failure::new(
                    Exit::Refused,
                    format!(
                        "the command in {dir} may not have finished, and its last writes may be \
                         lost: either it was killed when the worker's program stopped, or `run` \
                         did not confirm that the writes are durable"
                    ),
                )
                .try_next("read the output of `run` on this host")
            }),
        }
    }
}

/// Without a terminal sshd sends no signal when its client has gone, but only closes the pipes. Ctrl-C must end the command all the same.
fn hang_up_with_caller() -> io::Result<()> {
    let watch = || {
        let stderr = io::stderr();
        while poll(&mut [PollFd::new(&stderr, PollFlags::empty())], None).is_err() {}
        kill_process(getpid(), Signal::HUP).ok();
    };
    thread::Builder::new().spawn(watch).map(drop)
}
