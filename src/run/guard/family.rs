//! The program's processes as the guard has them: it passes signals on to them, and gives those that are left time to exit.

use std::{
    collections::{HashMap, HashSet},
    io,
    path::Path,
    time::Duration,
};

use rustix::process::{self, Pid, Signal, WaitOptions, WaitStatus};
use signal_hook::consts::SIGSTOP;

use super::{
    freezer::{Frozen, Thawed},
    send,
};
use crate::{
    env::{fs, time::uptime},
    run::{
        processes::{self, descendants},
        signals::exit_code,
    },
};

/// The processes of the program.
pub(super) struct Family<'a> {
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
    frozen: Option<Frozen>,
    thawed: Option<Thawed>,
}

impl<'a> Family<'a> {
    pub(super) fn new(
        run: Option<Pid>,
        main: Pid,
        stop_timeout: Duration,
        note: &'a dyn Fn(&str),
    ) -> Self {
        Self {
            run,
            main,
            has_terminal: fs::open(Path::new("/dev/tty")).is_ok(),
            stop_timeout,
            note,
            terminated: HashSet::new(),
            handlers: HashMap::new(),
            is_asked_to_stop: false,
            has_stopped_run: false,
            exited: None,
            frozen: None,
            thawed: None,
        }
    }

    /// Freezes the program, or checks that it still is frozen. If it must be killed instead, says why and returns false.
    pub(super) fn keep_frozen(&mut self) -> bool {
        let kept = match &self.frozen {
            Some(frozen) => frozen.check(),
            None if self.exited.is_some() => Err("its main process has exited".into()),
            None if processes::is_stopped(self.main) => {
                Err("somebody else has stopped it, and may continue it".into())
            }
            None => Frozen::freeze().map(|frozen| self.frozen = Some(frozen)),
        };
        kept.inspect_err(|why| {
            (self.note)(&format!("killing the program, which has no lease: {why}"))
        })
        .is_ok()
    }

    /// To be called again and again while the lease is valid.
    pub(super) fn keep_thawed(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            self.thawed = Some(frozen.thaw());
        }
        self.thawed.take_if(|it| it.settle());
    }

    fn recipients(&mut self, signal: Signal) -> Vec<Pid> {
        processes::recipients(signal, self.handlers.entry(signal.as_raw()).or_default())
    }

    /// A shell script does not pass a request to stop on to its server, so that gets it too. A server stops its own processes.
    pub(super) fn pass_on(&mut self, signal: Signal) {
        if signal == Signal::CONT && self.frozen.is_some() {
            return;
        }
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
    pub(super) fn reap(&mut self) -> io::Result<Option<u8>> {
        loop {
            match process::wait(
                WaitOptions::NOHANG | WaitOptions::UNTRACED | WaitOptions::CONTINUED,
            ) {
                // The other processes must not be continued in order to exit.
                Ok(Some((pid, status))) if self.frozen.is_some() => {
                    if let Some(code) = code_of(status).filter(|_| pid == self.main) {
                        return Ok(Some(code));
                    }
                }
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
            self.has_stopped_run =
                self.thawed.is_none() && (self.has_terminal || signal != SIGSTOP);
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
        let Some(code) = code_of(status) else {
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

/// The exit code, if the process has ended.
fn code_of(status: WaitStatus) -> Option<u8> {
    let code = status.exit_status().and_then(|code| code.try_into().ok());
    code.or(status.terminating_signal().map(exit_code))
}
