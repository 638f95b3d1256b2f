//! The guard: a process between `run` and the program. It kills the program with all its descendants when the lease runs out or the
//! pipe from `run` closes, so also when `run` is stopped or killed.
//!
//! It is a subreaper, so no descendant escapes. It has a name and a session of its own, so what is sent to `run` by name or by
//! group does not reach it. The program stays in the group of `run`, and with it at the terminal.

use std::{
    collections::HashMap,
    ffi::OsString,
    io::{self, Read},
    os::unix::{net::UnixStream, process::CommandExt},
    path::Path,
    process::Command,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    process::{self, Pid, Signal, WaitOptions},
};
use signal_hook::consts::SIGCHLD;

use super::{
    lease::uptime,
    signals::{PASSED_ON, exit_code},
};
use crate::env::fs::{self, File};

/// The signal by which the guard ends itself when the lease has run out: every exit code may be the program's.
pub(super) const EXPIRED: Signal = Signal::ALARM;
/// The clock of `poll` stops while the host sleeps, so the guard wakes this often.
const WAKE_EVERY: Duration = Duration::from_millis(100);

/// What `run` writes to the pipe. The first one is a deadline.
#[derive(Debug, Clone, Copy)]
pub(super) enum Message {
    /// The uptime at which the program is killed.
    Deadline(Duration),
    /// A signal for the program.
    Signal(i32),
}

impl Message {
    /// Milliseconds, or a negated signal.
    pub(super) fn encode(self) -> [u8; 8] {
        match self {
            Self::Deadline(at) => at.as_millis().try_into().unwrap_or(i64::MAX),
            Self::Signal(number) => -i64::from(number),
        }
        .to_ne_bytes()
    }

    fn read(mut pipe: &File) -> io::Result<Self> {
        let mut bytes = [0; 8];
        pipe.read_exact(&mut bytes)?;
        Ok(match i64::from_ne_bytes(bytes) {
            at @ 0.. => Self::Deadline(Duration::from_millis(at.unsigned_abs())),
            number => Self::Signal(number.unsigned_abs().try_into().unwrap_or(0)),
        })
    }
}

/// This program as `run-guard FLAG -- COMMAND`, even if its file was replaced since.
pub(super) fn command(flag: &str, program: &[OsString]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("dos-guard")
        .args(["run-guard", flag, "--"])
        .args(program);
    command
}

/// Runs the program, and returns its exit code once all its processes are gone. `pipe` is an inherited descriptor.
pub(crate) fn guard(pipe: u32, program: &[OsString]) -> io::Result<u8> {
    rustix::thread::set_name(c"dos-guard")?;
    process::set_child_subreaper(Some(process::getpid()))?;
    let pipe = fs::open(Path::new(&format!("/proc/self/fd/{pipe}")))?;
    let mut code = None;
    if let Message::Deadline(deadline) = Message::read(&pipe)?
        && uptime() < deadline
    {
        let child = command(&format!("--parent={}", std::process::id()), program).spawn()?;
        let watched = watch(&pipe, Pid::from_child(&child), deadline);
        while !kill_descendants(&[]).is_empty() {
            std::thread::park_timeout(Duration::from_millis(5));
        }
        code = watched.or_else(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => Ok(Some(exit_code(Signal::KILL.as_raw()))),
            _ => Err(error),
        })?;
    }
    if code.is_none() {
        signal_hook::low_level::emulate_default_handler(EXPIRED.as_raw())?;
    }
    Ok(code.unwrap_or(u8::MAX))
}

/// Returns the exit code of the child, or `None` at the deadline.
fn watch(pipe: &File, child: Pid, mut deadline: Duration) -> io::Result<Option<u8>> {
    // A process group is not enough: the program's exit would then orphan the group of `run`, and the kernel hangs up such a group if a
    // member is stopped.
    process::setsid()?;
    // Signals only wake the guard: a service manager may send them to all processes.
    let (mut woken, waker) = UnixStream::pair()?;
    for signal in PASSED_ON.into_iter().chain([SIGCHLD]) {
        signal_hook::low_level::pipe::register(signal, waker.try_clone()?)?;
    }
    loop {
        while let Some((pid, status)) = process::wait(WaitOptions::NOHANG)? {
            if pid == child {
                let code = status.exit_status().and_then(|code| code.try_into().ok());
                return Ok(code.or(status.terminating_signal().map(exit_code)));
            }
        }
        let Some(left) = deadline.checked_sub(uptime()) else {
            return Ok(None);
        };
        let mut polled = [
            PollFd::new(pipe, PollFlags::IN),
            PollFd::new(&woken, PollFlags::IN),
        ];
        let timeout = left.min(WAKE_EVERY).try_into().unwrap_or_default();
        rustix::io::retry_on_intr(|| poll(&mut polled, Some(&timeout)))?;
        let [has_message, is_woken] = polled.map(|polled| !polled.revents().is_empty());
        if is_woken {
            woken.read_exact(&mut [0])?;
        }
        match has_message.then(|| Message::read(pipe)).transpose()? {
            Some(Message::Deadline(at)) => deadline = at,
            Some(Message::Signal(number)) => {
                if let Some(signal) = Signal::from_named_raw(number) {
                    process::kill_process(child, signal).ok();
                }
            }
            None => {}
        }
    }
}

/// Becomes the program, which the kernel then kills if the guard `parent` is killed together with `run`.
pub(crate) fn exec(parent: i32, program: &[OsString]) -> io::Error {
    match (
        process::set_parent_process_death_signal(Some(Signal::KILL)),
        program,
    ) {
        (Err(error), _) => error.into(),
        (_, [name, arguments @ ..]) if Pid::as_raw(process::getppid()) == parent => {
            Command::new(name).args(arguments).exec()
        }
        _ => io::Error::other("its guard is gone"),
    }
}

/// All descendants of this process, parents first, but for `spared` and theirs.
pub(super) fn descendants(spared: &[Pid]) -> Vec<Pid> {
    let parent_of = |pid: Pid| {
        let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        Pid::from_raw(stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?)
    };
    let mut children = HashMap::<_, Vec<_>>::new();
    for name in fs::list_dir(Path::new("/proc")).unwrap_or_default() {
        let pid = name
            .to_str()
            .and_then(|name| Pid::from_raw(name.parse().ok()?));
        if let Some(pid) = pid.filter(|pid| !spared.contains(pid)) {
            children.entry(parent_of(pid)).or_default().push(pid);
        }
    }
    let (mut found, mut next) = (vec![process::getpid()], 0);
    while let Some(&parent) = found.get(next) {
        found.extend(children.remove(&Some(parent)).unwrap_or_default());
        next += 1;
    }
    found.split_off(1)
}

/// Kills the [`descendants`], and reaps those that have exited. To be repeated until it returns none.
pub(super) fn kill_descendants(spared: &[Pid]) -> Vec<Pid> {
    let found = descendants(spared);
    for pid in &found {
        process::kill_process(*pid, Signal::KILL).ok();
        process::waitpid(Some(*pid), WaitOptions::NOHANG).ok();
    }
    found
}
