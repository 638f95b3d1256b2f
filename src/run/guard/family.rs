//! The program's processes as the guard has them: it passes signals on to them, and gives those that are left time to exit.

use std::{io, path::Path, time::Duration};

use rustix::process::{self, Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus};
use signal_hook::consts::SIGSTOP;

use super::{
    Terms,
    courier::Courier,
    freezer::{Frozen, Thawed},
    pods::Pods,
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
    pods: Option<Pods>,
    refreezes: bool,
    has_terminal: bool,
    stop_timeout: Duration,
    note: &'a dyn Fn(&str),
    courier: Courier,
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
        courier: Courier,
        terms: Terms,
        note: &'a dyn Fn(&str),
    ) -> Self {
        Self {
            run,
            main,
            has_terminal: fs::open(Path::new("/dev/tty")).is_ok(),
            pods: terms.pods,
            refreezes: terms.refreezes,
            stop_timeout: terms.stop_timeout,
            note,
            courier,
            is_asked_to_stop: false,
            has_stopped_run: false,
            exited: None,
            frozen: None,
            thawed: None,
        }
    }

    /// Freezes the program, or checks that it still is frozen. If it must be killed instead, says why and returns false.
    pub(super) fn keep_frozen(&mut self) -> bool {
        let pods = self.pods.as_mut().map_or(Ok(()), Pods::keep_frozen);
        let kept = match &mut self.frozen {
            frozen if self.refreezes && self.exited.is_none() => frozen
                .get_or_insert_default()
                .hold(&mut || descendants(&[])),
            Some(frozen) => frozen.check(),
            None if self.exited.is_some() => {
                Err("its main process has exited, and left other processes behind".into())
            }
            None if processes::is_stopped(self.main) => Err(
                "another process has stopped the program with a signal, and could resume it \
                     at any time"
                    .into(),
            ),
            None => Frozen::freeze().map(|frozen| self.frozen = Some(frozen)),
        };
        kept.and(pods)
            .inspect_err(|why| {
                (self.note)(&format!(
                    "killing the program, which has no lease and cannot be frozen: {why}"
                ))
            })
            .is_ok()
    }

    /// To be called again and again while the lease is valid.
    pub(super) fn keep_thawed(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            self.thawed = Some(frozen.thaw());
        }
        self.thawed.take_if(|it| it.settle());
        self.pods.iter_mut().for_each(Pods::keep_thawed);
    }

    /// A shell script does not pass a request to stop on to its server, so that gets it too. A server stops its own processes.
    pub(super) fn pass_on(&mut self, signal: Signal) {
        if let Some(frozen) = self.frozen.as_mut().filter(|_| signal == Signal::CONT) {
            return frozen.continue_later(self.main);
        }
        let is_for_all = [Signal::TERM, Signal::INT].contains(&signal);
        self.is_asked_to_stop |= is_for_all || signal == Signal::QUIT;
        // IMPORTANT: the courier might deliver SIGCONT after the next freeze. The processes that are left were continued before.
        if is_for_all || self.exited.is_some() && signal != Signal::CONT {
            self.courier.send(signal);
        } else if self.exited.is_none() {
            send(self.main, signal);
        }
    }

    /// Sends SIGKILL to all processes, and waits for none.
    pub(super) fn kill(self) {
        // The main process is known even where `/proc` neither shows nor lists it. Its id is its own until it is reaped.
        if is_child(WaitId::Pid(self.main)) {
            send(self.main, Signal::KILL);
        }
        processes::doom_descendants(&[]);
        self.pods.into_iter().for_each(Pods::kill);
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
                    // The lease is renewed only if `run` goes on, too.
                    if pid == self.main && status.continued() {
                        self.follow(status);
                    }
                }
                Ok(Some((pid, status))) if pid == self.main && self.exited.is_none() => {
                    self.follow(status)
                }
                // What it has started is the guard's now.
                Ok(Some((_, status)))
                    if self.exited.is_some() && (status.exited() || status.signaled()) =>
                {
                    self.courier.terminate()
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
        self.courier.terminate();
        for pid in rest {
            send(pid, Signal::CONT);
        }
    }
}

/// Kills what is left of the program, until the kernel says that the guard has no child any more.
pub(super) fn await_end() {
    loop {
        processes::kill_descendants(&[]);
        while let Ok(Some(_)) = process::wait(WaitOptions::NOHANG) {}
        if !is_child(WaitId::All) {
            return;
        }
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

fn is_child(id: WaitId<'_>) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    process::waitid(id, options).is_ok()
}

/// The exit code, if the process has ended.
fn code_of(status: WaitStatus) -> Option<u8> {
    let code = status.exit_status().and_then(|code| code.try_into().ok());
    code.or(status.terminating_signal().map(exit_code))
}
