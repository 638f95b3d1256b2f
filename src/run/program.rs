//! The program as `run` sees it: through its [guard](super::guard).

use std::{
    io::{self, PipeWriter, Write},
    os::{fd::AsRawFd, unix::process::ExitStatusExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use rustix::{
    io::{FdFlags, fcntl_setfd, ioctl_fionbio},
    process::{self, Pid},
};
use tokio::process::{Child, Command};

use super::{
    Host, PendingKill, Run,
    directory::is_inside,
    guard::{self, EXPIRED, Message},
    lease::Held,
    processes,
    signals::exit_code,
};
use crate::env::{fs, task::JoinSet, time};

#[derive(Debug)]
pub(super) struct Program {
    guard: Child,
    pipe: Arc<PipeWriter>,
    /// Processes that are not the program's: a shell that became `run` may have left children.
    others: Vec<Pid>,
    deadlines: JoinSet<()>,
    /// How long the guard may take for `--kill-command`.
    kill_timeout: Option<Duration>,
}

impl Program {
    /// Checks what can be known before the mount is there.
    pub(super) fn check(name: &Path, mount: &Path) -> io::Result<()> {
        if fs::read_link(Path::new("/proc/self"))? != Path::new(&std::process::id().to_string()) {
            return Err(io::Error::other(
                "/proc is that of another PID namespace; mount this one's",
            ));
        }
        let places: Vec<PathBuf> = match std::env::var_os("PATH") {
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
        let (inherited, pipe) = io::pipe()?;
        fcntl_setfd(&inherited, FdFlags::empty())?;
        ioctl_fionbio(&pipe, true)?;
        let (pipe, mut deadlines) = (Arc::new(pipe), JoinSet::new());
        if run.standby {
            let (pipe, mut tenure) = (pipe.clone(), held.tenure.clone());
            send(&pipe, Message::Deadline(tenure.deadline()));
            let passing = async move {
                while tenure.changed().await {
                    send(&pipe, Message::Deadline(tenure.deadline()));
                }
            };
            deadlines.spawn_on(passing, &host.renewals.1);
        } else {
            send(&pipe, Message::Deadline(Duration::MAX));
        }
        let mut flags = [
            &run.guard_flags[..],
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
        command.env_remove("NOTIFY_SOCKET");
        if let Some(directory) = directory {
            command.current_dir(directory);
        }
        Ok(Self {
            others: processes::descendants(&[]),
            guard: command.spawn()?,
            pipe,
            deadlines,
            kill_timeout: run.kill.as_ref().map(|it| it.timeout),
        })
    }

    /// The children of `run` that no check has started.
    pub(super) fn processes(&self) -> Vec<Pid> {
        self.others.iter().copied().chain(self.guard()).collect()
    }

    fn guard(&self) -> Option<Pid> {
        Pid::from_raw(self.guard.id()?.cast_signed())
    }

    /// False if somebody has stopped the guard.
    pub(super) fn is_guarded(&self) -> bool {
        !self.guard().is_some_and(processes::is_stopped)
    }

    /// Whether [`Program::wait`] has returned.
    pub(super) fn has_exited(&self) -> bool {
        self.guard.id().is_none()
    }

    pub(super) fn signal(&self, number: i32) {
        send(&self.pipe, Message::Signal(number));
    }

    /// The program's exit code; `None` if the guard has ended it. Cancelling this loses nothing.
    pub(super) async fn wait(&mut self) -> Option<u8> {
        let status = self.guard.wait().await.ok()?;
        let signal = status.signal().filter(|signal| *signal != EXPIRED.as_raw());
        status
            .code()
            .and_then(|code| code.try_into().ok())
            .or(signal.map(exit_code))
    }

    /// Kills what is left of the program, without relying on the guard, and waits until it is gone.
    pub(super) async fn end(mut self) {
        // The guard may be running `--kill-command` already, which must not be cut short.
        if let Some(timeout) = self.kill_timeout {
            self.deadlines.abort_all();
            send(&self.pipe, Message::Deadline(Duration::ZERO));
            if self.is_guarded() {
                time::timeout(timeout, self.wait()).await.ok();
            }
        }
        // The guard goes last, in case this process is killed meanwhile.
        for pid in processes::descendants(&self.others).into_iter().rev() {
            process::kill_process(pid, process::Signal::KILL).ok();
        }
        self.wait().await;
        while !processes::kill_descendants(&self.others).is_empty() {
            time::sleep(Duration::from_millis(5)).await;
        }
    }
}

/// A guard that does not read is gone or stopped, which the supervisor handles.
fn send(mut pipe: &PipeWriter, message: Message) {
    pipe.write_all(&message.encode()).ok();
}
