//! The guard: a process between `run` and the program. It passes signals on, and gives what the program leaves running time to exit.
//! It kills the program with all its descendants when the lease runs out or the pipe from `run` closes, so also when `run` is stopped
//! or killed. However the program ends, the guard then runs [`--kill-command`](super::kill).
//!
//! It is a subreaper, so no descendant escapes. It has a name and a session of its own, so what is sent to `run` by name or by
//! group does not reach it. The program stays in the group of `run`, and with it at the terminal.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsString,
    io::{self, Read},
    os::unix::{net::UnixStream, process::CommandExt},
    path::Path,
    process::Command,
    time::Duration,
};

use rustix::{
    event::{PollFd, PollFlags, poll},
    process::{self, Pid, Signal, WaitOptions, WaitStatus},
};
use rustix_libc_wrappers::process::SignalExt;
use signal_hook::consts::{SIGCHLD, SIGSTOP};

use super::{
    kill::PendingKill,
    lease::uptime,
    processes::{self, descendants, kill_descendants},
    signals::{exit_code, passed_on},
};
use crate::{
    domain::WorkerRef,
    env::fs::{self, File},
};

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

/// Runs the program, and returns its exit code once all its processes are gone. `pipe` is an inherited descriptor.
pub(crate) fn guard(
    pipe: u32,
    program: &[OsString],
    stop_timeout: Duration,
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
        if processes::is_in_a_container() {
            processes::skip_to_round_id();
        }
        let child = command(&[format!("--parent={}", std::process::id())], program).spawn()?;
        let mut family = Family {
            run,
            main: Pid::from_child(&child),
            has_terminal: fs::open(Path::new("/dev/tty")).is_ok(),
            stop_timeout,
            note,
            terminated: HashSet::new(),
            handlers: HashMap::new(),
            is_asked_to_stop: false,
            has_stopped_run: false,
            exited: None,
        };
        let watched = watch(&pipe, &mut family, deadline);
        if let Some((kill, runtime)) = kill {
            kill_descendants(&[]);
            // `run` repeats a command that has failed, if it can.
            let has_run = || process::getppid() == run && !run.is_some_and(processes::is_stopped);
            runtime.block_on(kill.complete(|| has_run() || kill.is_removed(), note));
        }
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

/// Returns the exit code of the program, or `None` at the deadline.
fn watch(pipe: &File, family: &mut Family<'_>, mut deadline: Duration) -> io::Result<Option<u8>> {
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
            Some(Message::Signal(number)) => Signal::from_raw(number)
                .into_iter()
                .for_each(|signal| family.pass_on(signal)),
            None => {}
        }
    }
}

/// The processes of the program.
struct Family<'a> {
    run: Option<Pid>,
    /// The one that the guard has started.
    main: Pid,
    has_terminal: bool,
    stop_timeout: Duration,
    note: &'a dyn Fn(&str),
    /// Those that got SIGTERM from the guard.
    terminated: HashSet<Pid>,
    /// For each signal, those that were seen to handle it. They may not show that while they act on it.
    handlers: HashMap<i32, HashSet<Pid>>,
    is_asked_to_stop: bool,
    has_stopped_run: bool,
    /// The exit code of the main process, and the uptime at which the others are killed.
    exited: Option<(u8, Duration)>,
}

impl Family<'_> {
    fn recipients(&mut self, signal: Signal) -> Vec<Pid> {
        processes::recipients(signal, self.handlers.entry(signal.as_raw()).or_default())
    }

    /// A shell script does not pass a request to stop on to its server, so that gets it too. A server stops its own processes.
    fn pass_on(&mut self, signal: Signal) {
        let is_for_all = [Signal::TERM, Signal::INT].contains(&signal);
        self.is_asked_to_stop |= is_for_all || signal == Signal::QUIT;
        let pids = if is_for_all || self.exited.is_some() {
            self.recipients(signal)
        } else {
            vec![self.main]
        };
        for pid in &pids {
            send(*pid, signal);
        }
        if signal == Signal::TERM {
            self.terminated = pids.into_iter().collect();
        }
    }

    /// Returns the program's exit code once its last process has exited, or has had its time.
    fn reap(&mut self) -> io::Result<Option<u8>> {
        loop {
            match process::wait(
                WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED,
            ) {
                Ok(Some((pid, status))) if pid == self.main && self.exited.is_none() => {
                    self.follow(status)
                }
                // What it has started is the guard's now.
                Ok(Some((_, status)))
                    if self.exited.is_some() && (status.exited() || status.signaled()) =>
                {
                    self.terminate()
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(rustix::io::Errno::CHILD) => return Ok(self.exited.map(|(code, _)| code)),
                Err(error) => return Err(error.into()),
            }
        }
        let Some((code, _)) = self.exited.filter(|(_, until)| uptime() >= *until) else {
            return Ok(None);
        };
        if let Some(names) = processes::names(&descendants(&[])) {
            let waited = humantime::format_duration(self.stop_timeout);
            (self.note)(&format!(
                "killing {names}: still running {waited} after the program's exit (--stop-timeout)"
            ));
        }
        Ok(Some(code))
    }

    /// Sends SIGTERM to those that no other process will stop, once.
    fn terminate(&mut self) {
        for pid in self.recipients(Signal::TERM) {
            if self.terminated.insert(pid) {
                send(pid, Signal::TERM);
            }
        }
    }

    /// Lets `run` stop and continue with the main process, because a shell sees only `run`. Begins the end when that has exited.
    fn follow(&mut self, status: WaitStatus) {
        if let Some(signal) = status.stopping_signal() {
            // Without a terminal SIGSTOP comes from a debugger or the like, and the mount must go on.
            self.has_stopped_run = self.has_terminal || signal != SIGSTOP;
            self.run
                .filter(|_| self.has_stopped_run)
                .inspect(|run| send(*run, Signal::STOP));
            return;
        }
        if std::mem::take(&mut self.has_stopped_run) {
            // A shell continues both by itself, and `run` would pass a second signal on.
            self.run
                .filter(|run| processes::is_stopped(*run))
                .inspect(|run| send(*run, Signal::CONT));
        }
        let code = status.exit_status().and_then(|code| code.try_into().ok());
        let Some(code) = code.or(status.terminating_signal().map(exit_code)) else {
            return;
        };
        self.exited = Some((code, uptime().saturating_add(self.stop_timeout)));
        let rest = descendants(&[]);
        if let Some(names) = processes::names(&rest).filter(|_| !self.is_asked_to_stop) {
            (self.note)(&format!(
                "the program has exited and left {names} running; sending SIGTERM. A daemon must be told to stay in the foreground"
            ));
        }
        self.terminate();
        for pid in rest {
            send(pid, Signal::CONT);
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
        _ => io::Error::other("its guard is gone"),
    }
}
