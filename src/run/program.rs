//! The program as `run` sees it: through its [guard](super::guard).

use std::{
    ffi::OsString,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    io::{FdFlags, fcntl_setfd},
    process::{self, Pid},
};
use tokio::process::{Child, Command};

use super::{
    Host, PendingKill, Run,
    directory::is_inside,
    guard::{self, GuardPipe},
    lease::Held,
    processes,
};
use crate::env::{fs, time};

#[derive(Debug)]
pub(super) struct Program {
    guard: Child,
    pipe: GuardPipe,
    /// Processes that are not the program's: a shell that became `run` may have left children.
    others: Vec<Pid>,
    /// How long the guard may take for `--kill-command`.
    kill_timeout: Option<Duration>,
}

impl Program {
    /// Checks what can be known before the mount is there.
    pub(super) fn check(name: &Path, path: Option<OsString>, mount: &Path) -> io::Result<()> {
        if fs::read_link(Path::new("/proc/self"))? != Path::new(&std::process::id().to_string()) {
            return Err(io::Error::other(
                "/proc belongs to another PID namespace; mount a /proc for the namespace of this \
                 process",
            ));
        }
        let places: Vec<PathBuf> = match path {
            _ if name.components().count() > 1 => vec![name.to_owned()],
            Some(path) => std::env::split_paths(&path)
                .map(|directory| directory.join(name))
                .collect(),
            None => return Ok(()),
        };
        let may_be_there = |place: &PathBuf| {
            place.is_file() && rustix::fs::access(place, rustix::fs::Access::EXEC_OK).is_ok()
                || is_inside(place, mount)
        };
        match places.iter().any(may_be_there) {
            true => Ok(()),
            false if places.iter().any(|place| place.is_file()) => {
                Err(rustix::io::Errno::ACCESS.into())
            }
            false => Err(rustix::io::Errno::NOENT.into()),
        }
    }

    /// Starts the program; in `directory`, if the working directory must be entered anew.
    pub(super) fn start(
        run: &Run,
        host: &Host,
        held: &Held,
        kill: Option<PendingKill>,
        directory: Option<&Path>,
    ) -> io::Result<Self> {
        process::set_child_subreaper(Some(process::getpid()))?;
        let (pipe, inherited) = GuardPipe::open(held.tenure.clone(), &host.renewals.1)?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        let mut flags = [
            &run.guard_flags[..],
            &guard::time_flags(run),
            &[
                format!("--pipe={}", inherited.as_raw_fd()),
                guard::worker_flag(&host.worker),
            ],
        ]
        .concat();
        if let Some(kill) = &kill {
            fcntl_setfd(&kill.file, FdFlags::empty())?;
            flags.push(format!(
                "--kill-pending=/proc/self/fd/{}",
                kill.file.as_raw_fd()
            ));
        }
        let mut command = Command::from(guard::command(&flags, &run.command));
        command
            .envs(run.variables.all())
            .env_remove("NOTIFY_SOCKET");
        if let Some(directory) = directory {
            command.current_dir(directory);
        }
        Ok(Self {
            others: processes::descendants(&[]),
            guard: command.spawn()?,
            pipe,
            kill_timeout: run.kill.as_ref().map(|it| it.timeout),
        })
    }

    /// The children of `run` that no check has started.
    pub(super) fn processes(&self) -> Vec<Pid> {
        self.others.iter().copied().chain(self.guard()).collect()
    }

    pub(super) fn guard(&self) -> Option<Pid> {
        Pid::from_raw(self.guard.id()?.cast_signed())
    }

    /// False if somebody has stopped the guard.
    fn is_guarded(&self) -> bool {
        !self.guard().is_some_and(processes::is_stopped)
    }

    /// Whether the guard can keep it frozen. A hidden process is killed, but may need this one to end its wait in the mount.
    pub(super) fn can_be_frozen(&self) -> bool {
        let mut all = processes::descendants(&self.others).into_iter();
        self.is_guarded() && !all.any(processes::is_hidden)
    }

    /// Whether [`Program::wait`] has returned.
    pub(super) fn has_exited(&self) -> bool {
        self.guard.id().is_none()
    }

    pub(super) fn signal(&self, number: i32) {
        self.pipe.signal(number);
    }

    /// The program's exit code; `None` if the guard has ended it. Cancelling this loses nothing.
    pub(super) async fn wait(&mut self) -> Option<u8> {
        guard::code_of(self.guard.wait().await.ok()?)
    }

    /// Kills what is left of the program, without relying on the guard. Does not wait for processes that hang.
    pub(super) async fn kill(&mut self) {
        // The guard may be running `--kill-command` already, which must not be cut short.
        if let Some(timeout) = self.kill_timeout {
            self.pipe.expire();
            if self.is_guarded() {
                time::timeout(timeout, self.wait()).await.ok();
            }
        }
        processes::doom_descendants(&self.others);
    }

    /// Waits until a program that was killed is gone.
    pub(super) async fn await_end(mut self) {
        self.wait().await;
        processes::end_descendants(&self.others).await;
    }
}

/// The interpreter in a script's first line. A carriage return belongs to it, as for the kernel.
pub(crate) fn interpreter_of(script: &Path) -> Option<PathBuf> {
    let mut head = [0; 256];
    let length = fs::read_at(&fs::open(script).ok()?, &mut head, 0).ok()?;
    let text = String::from_utf8_lossy(head[..length].strip_prefix(b"#!")?);
    text.trim_start_matches([' ', '\t'])
        .split([' ', '\t', '\n'])
        .next()
        .map(PathBuf::from)
}

/// The interpreter of a program that is a script, if that is why it cannot be started.
pub(crate) fn missing_interpreter(name: &Path) -> Option<PathBuf> {
    let script = match name.components().count() {
        1 => std::env::split_paths(&std::env::var_os("PATH")?)
            .map(|it| it.join(name))
            .find(|it| it.is_file())?,
        _ => Some(name.to_owned()).filter(|it| it.is_file())?,
    };
    interpreter_of(&script).filter(|it| !it.exists())
}
