//! `dos-cluster run`: any program on a directory that the cluster keeps.
//!
//! ```text
//! supervisor   gets the lease, and hands it over       host     this process's connection to the cluster
//! directory    what is in DIR below the mount          seal     keeps other files out of it
//! disk         proves that this host's disk works      import   takes existing files in
//! standby      keeps a copy while it waits             usage    notices a program that uses no file
//! candidate    waits for the lease                     chance   decides when it may be taken
//! lease        keeps it                                signals  those that are passed on
//! program      starts and ends the guard               guard    the program's parent, which freezes it without a lease
//! processes    finds the program's processes           kill     ends a program that is no descendant
//! health       finds out whether the program serves    check    repeats `--check`
//! shell        runs the user's commands                mount    mounts and unmounts
//! fuse         the kernel's requests                   live     when they are answered
//! volume       the file system itself                  rhythm   predicts an fsync
//! ports        forwards clients to the program         gate     holds its answers back until they are durable
//! intake       the writes that are on their way here   stall    says when changes wait
//! status       what the user and `--http-listen` see   idle     many workers without programs, for `bench`
//! exec         commands beside the program             strays   moves other files aside
//! variables    what the program and its commands get   env_file   the syntax of `--env-file`
//! engine       finds a program that is no descendant   links    finds those that lead out of an import
//! host_state   what the renewals tell the cluster      commits  how long they take
//! ```
//!
//! The format of a volume is in [`format`](crate::client::volume::format), because restores read it, too. The simulation runs only the
//! [renewals and the count of silence](crate::client::lease).

mod app_writes;
mod candidate;
mod chance;
mod check;
mod commits;
mod directory;
mod disk;
pub(crate) mod engine;
pub(crate) mod env_file;
pub(crate) mod exec;
mod fuse;
mod gate;
pub(crate) mod guard;
mod health;
mod host;
mod host_state;
mod idle;
mod import;
mod intake;
mod kill;
mod lease;
mod links;
mod live;
mod mount;
mod ports;
mod processes;
mod program;
mod repairs;
mod rhythm;
pub(crate) mod seal;
mod shell;
mod signals;
mod size_limit;
mod space;
mod stall;
mod standby;
mod status;
mod strays;
mod supervisor;
mod usage;
mod variables;
mod volume;

use std::{ffi::OsString, path::PathBuf, sync::Arc, time::Duration};

use crate::{
    client::{ClientError, FoldOptions},
    domain::Addresses,
};
pub(crate) use check::Check;
pub(crate) use directory::export;
pub(crate) use host::{Host, runner_name, whoami};
pub(crate) use idle::Idlers;
pub(crate) use kill::{KillCommand, PendingKill};
pub(crate) use ports::{HostTls, Ports, Publish};
pub(crate) use program::{interpreter_of, missing_interpreter};
pub(crate) use signals::Signals;
pub(crate) use size_limit::SizeLimit;
pub(crate) use status::{Condition, Event, Status};
pub(crate) use supervisor::supervise;
pub(crate) use variables::{APP, APP_VARIABLE, Variables, with_app};

/// What to run, and how. `dos-cluster run --help` explains the options.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(crate) dir: PathBuf,
    pub(crate) workdir: Option<PathBuf>,
    pub(crate) command: Vec<OsString>,
    pub(crate) variables: Variables,
    /// Set if `deploy` has made the command line.
    pub(crate) deploy: Option<crate::pb::Deploy>,
    pub(crate) addresses: Option<Addresses>,
    pub(crate) import: bool,
    pub(crate) allows_outside_links: bool,
    pub(crate) allows_other: bool,
    pub(crate) is_stateless: bool,
    pub(crate) take_over: bool,
    pub(crate) standby: bool,
    /// `None`: as long as the cluster's speed asks for.
    pub(crate) lease: Option<Duration>,
    /// Zero: the program is killed when its lease runs out. `None`: it stays frozen until the lease is renewed or lost.
    pub(crate) freeze_for: Option<Duration>,
    /// Whether the program is meant to keep running, so that it may be started again.
    pub(crate) is_service: bool,
    /// Whether the driver for Kubernetes has started this process.
    pub(crate) is_for_pods: bool,
    pub(crate) sync_timeout: Option<Duration>,
    /// Whether only the gate waits for the cluster, and no `fsync`.
    pub(crate) syncs_at_gate: bool,
    pub(crate) sync_writes: Vec<glob::Pattern>,
    /// It may change at any time.
    pub(crate) max_size: Option<Arc<SizeLimit>>,
    pub(crate) disk_timeout: Duration,
    pub(crate) verify_every: Duration,
    pub(crate) check: Option<Check>,
    /// Without it the signal is SIGTERM, and a forwarded SIGTERM has no timeout.
    pub(crate) stop_signal: Option<i32>,
    pub(crate) stop_timeout: Duration,
    pub(crate) kill: Option<KillCommand>,
    /// Options of `run-guard` that are passed on.
    pub(crate) guard_flags: Vec<String>,
    /// For tests: when to ask for a fold, beside those that the servers decide on.
    pub(crate) fold: Option<FoldOptions>,
}

impl Run {
    /// The client of an engine such as Docker, if the program or `--kill-command` names one.
    fn engine_client(&self) -> Option<&str> {
        engine::client_in(&self.command).or_else(|| {
            let mut words = self.kill.as_ref()?.command.split([' ', '/']);
            words.find(|it| engine::is_client(it))
        })
    }

    /// Whether new links to outside directories are refused. In a container, their paths mean other places.
    fn checks_new_links(&self) -> bool {
        !self.allows_outside_links && !self.is_for_pods && self.kill.is_none()
    }

    /// Whether only this user may enter the mount. Root's is open, because its program may become another user.
    fn is_private(&self) -> bool {
        !self.allows_other && !rustix::process::geteuid().is_root()
    }
}

/// Whether the same step may succeed when it is repeated: after an outage, a cut of the journal, or a lost answer.
fn is_transient(error: &ClientError) -> bool {
    error.kind().is_outage()
        || matches!(
            error,
            ClientError::JournalCut { .. }
                | ClientError::Failed {
                    effect: crate::client::Effect::Unknown,
                    ..
                }
        )
}
