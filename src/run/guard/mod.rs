//! The guard: a process between `run` and the program, which keeps the program from running without a lease even if `run` is stopped
//! or killed. It [freezes](freezer) the program at the lease's deadline, and thaws it at a later one. It kills the program when that fails
//! or takes too long, or the pipe from `run` closes. However the program ends, the guard then runs [`--kill-command`](super::kill).
//!
//! It is a subreaper, so no descendant escapes. It has a name and a session of its own, so what is sent to `run` by name or by
//! group does not reach it. The program stays in the group of `run`, and with it at the terminal.

mod courier;
mod family;
mod freezer;
mod pipe;
mod pods;

use std::{
    ffi::OsString,
    io::{self, Read},
    os::unix::{
        net::UnixStream,
        process::{CommandExt, ExitStatusExt},
    },
    path::Path,
    process::{Command, ExitStatus},
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    process::{self, Pid, Signal},
};
use rustix_libc_wrappers::process::SignalExt;
use signal_hook::consts::SIGCHLD;

use super::{
    Run,
    kill::PendingKill,
    processes,
    signals::{exit_code, passed_on},
};
use crate::{
    client::restore::mounts,
    domain::WorkerRef,
    env::{
        fs::{self, File},
        time::uptime,
    },
    planted::{self, Bug},
};
use courier::Courier;
use family::Family;
pub(super) use pipe::GuardPipe;
use pipe::Message;
pub(crate) use pods::Pods;

/// The signal by which the guard ends itself when the lease has run out: every exit code may be the program's.
const EXPIRED: Signal = Signal::ALARM;
/// The clock of `poll` stops while the host sleeps, so the guard wakes this often.
const WAKE_EVERY: Duration = Duration::from_millis(100);
/// How soon it is noticed that somebody has continued a frozen process. Of the main one the kernel tells at once.
const CHECK_FROZEN_EVERY: Duration = Duration::from_millis(20);

/// How a guard treats its program.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) stop_timeout: Duration,
    /// As [`Run::freeze_for`].
    pub(crate) freeze_for: Option<Duration>,
    /// Whether a program that somebody else stops or continues is frozen again, instead of killed. Without `--standby` it may be an
    /// editor after Ctrl-Z, and nothing would start it again.
    pub(crate) refreezes: bool,
    pub(crate) pods: Option<Pods>,
}

/// This program as `run-guard FLAGS -- COMMAND`, even if its file was replaced since.
pub(super) fn command(flags: &[String], program: &[OsString]) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("dos-guard")
        .arg("run-guard")
        .args(flags)
        .arg("--")
        .args(program);
    command
}

/// The argument by which `ps`, and other hosts on this machine, see whose guard it is.
pub(super) fn worker_flag(worker: &WorkerRef) -> String {
    format!("--worker={worker}")
}

/// The limits that hold for the program and for the commands of `exec` alike.
pub(super) fn time_flags(run: &Run) -> Vec<String> {
    let times = [
        ("stop-timeout", Some(run.stop_timeout)),
        ("freeze-for", run.freeze_for),
    ];
    let flag = |(flag, time): (&str, Option<Duration>)| {
        Some(format!("--{flag}={}", humantime::format_duration(time?)))
    };
    times.into_iter().filter_map(flag).collect()
}

/// The exit code of the program whose guard has exited so; `None` if the guard has killed it.
pub(super) fn code_of(status: ExitStatus) -> Option<u8> {
    let signal = status.signal().filter(|signal| *signal != EXPIRED.as_raw());
    status
        .code()
        .and_then(|code| code.try_into().ok())
        .or(signal.map(exit_code))
}

/// Runs the program, and returns its exit code once all its processes are gone. `pipe` is an inherited descriptor.
pub(crate) fn guard(
    pipe: u32,
    program: &[OsString],
    terms: Terms,
    kill: Option<PendingKill>,
    note: &dyn Fn(&str),
) -> io::Result<u8> {
    rustix::thread::set_name(c"dos-guard")?;
    process::set_child_subreaper(Some(process::getpid()))?;
    let pipe = fs::open(Path::new(&format!("/proc/self/fd/{pipe}")))?;
    // The runtime is made before the program can use up any resource.
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
    };
    let kill = kill
        .map(|kill| runtime().map(|runtime| (kill, runtime)))
        .transpose()?;
    let (run, mut code) = (process::getppid(), None);
    if let Message::Deadline(deadline) = Message::read(&pipe)?
        && uptime() < deadline
    {
        let courier = Courier::start()?;
        let is_in_a_mount = kill.is_some() && works_in_a_mount();
        if processes::is_in_a_container() {
            processes::skip_to_round_id();
        }
        let child = command(&[format!("--parent={}", std::process::id())], program).spawn()?;
        let freeze_for = terms.freeze_for;
        let mut family = Family::new(run, Pid::from_child(&child), courier, terms, note);
        let watched = watch(&pipe, &mut family, deadline, freeze_for);
        family.kill();
        if let Some((kill, runtime)) = kill {
            let has_run = || process::getppid() == run && !run.is_some_and(processes::is_stopped);
            // The mount may never answer again.
            if is_in_a_mount && !(matches!(watched, Ok(Some(_))) && has_run()) {
                process::chdir("/").ok();
            }
            runtime.block_on(async {
                // `run` repeats a command that has failed, if it can.
                if kill.repeat(|| has_run() || kill.is_removed(), note).await {
                    kill.settle().await;
                }
            });
        }
        family::await_end();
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

/// Whether the working directory is in a mount of `run`.
fn works_in_a_mount() -> bool {
    let is_mount =
        |path: &Path| mounts::source_at(path).is_some_and(|it| it.starts_with(mounts::RUN_SOURCE));
    std::env::current_dir().is_ok_and(|it| it.ancestors().any(is_mount))
}

/// Returns the exit code of the program, or `None` if it must be killed for lack of a lease.
fn watch(
    pipe: &File,
    family: &mut Family<'_>,
    mut deadline: Duration,
    freeze_for: Option<Duration>,
) -> io::Result<Option<u8>> {
    // A process group is not enough: the program's exit would then orphan the group of `run`, and the kernel hangs up such a group if a
    // member is stopped.
    process::setsid()?;
    // Signals only wake the guard: a service manager may send them to all processes.
    let (mut woken, waker) = UnixStream::pair()?;
    for signal in passed_on().chain([SIGCHLD]) {
        signal_hook::low_level::pipe::register(signal, waker.try_clone()?)?;
    }
    loop {
        if let Some(code) = family.reap()? {
            return Ok(Some(code));
        }
        let now = uptime();
        let left = match now.checked_sub(deadline) {
            Some(lapsed_for) if freeze_for.is_some_and(|it| lapsed_for >= it) => return Ok(None),
            Some(lapsed_for)
                if !planted::has(Bug::ThawsWithoutLease) || lapsed_for < WAKE_EVERY =>
            {
                if !family.keep_frozen() {
                    return Ok(None);
                }
                // A look at thousands of threads takes milliseconds.
                CHECK_FROZEN_EVERY.max(10 * uptime().saturating_sub(now))
            }
            _ => {
                family.keep_thawed();
                deadline.checked_sub(now).unwrap_or(WAKE_EVERY)
            }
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
            Some(Message::Deadline(Duration::ZERO)) => return Ok(None),
            Some(Message::Deadline(at)) => deadline = at,
            Some(Message::Signal(number)) => Signal::from_raw(number)
                .into_iter()
                .for_each(|signal| family.pass_on(signal)),
            None => {}
        }
    }
}

/// This fails if the process is gone, or is another user's by now: then it is waited for all the same.
fn send(pid: Pid, signal: Signal) {
    process::kill_process(pid, signal).ok();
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
        _ => io::Error::other("`dos-guard`, the process that supervises it for `run`, has exited"),
    }
}
