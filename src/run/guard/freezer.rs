//! Freezes the program: stops every thread of every descendant of the guard.
//!
//! SIGSTOP to a process is not enough. The kernel hands it to one thread, and while that waits in `fsync` the others run on. The freezer of
//! cgroups would need a delegated cgroup, which most hosts of `run` do not have.
//!
//! A thread that has stopped gets a second SIGSTOP, which stays pending. That tells a thread that a debugger wakes for a moment from one
//! that somebody has continued.

use std::{collections::HashSet, time::Duration};

use rustix::{
    io::Errno,
    process::{Pid, Signal},
};

use super::send;
use crate::{
    env::{sys, time::uptime},
    run::processes::{self, Activity, descendants},
};

/// The program is killed if a thread is not halted after this time. Standbys wait half a second beyond the lease.
const FREEZES_WITHIN: Duration = Duration::from_millis(300);
/// For so long the next process is stopped only when the last one has: a parent that is still in `wait` would see its child stop.
const PARENTS_STOP_WITHIN: Duration = Duration::from_millis(100);
const SETTLES_WITHIN: Duration = Duration::from_secs(2);

/// A program of which no thread can run. Its errors say why the program must be killed.
#[derive(Debug, Default)]
pub(super) struct Frozen {
    /// The threads that were seen.
    threads: HashSet<Pid>,
    /// The processes that were not stopped before, parents first.
    stopped: Vec<Pid>,
    /// Until then, a thread that runs is only stopped again.
    is_complete: bool,
}

impl Frozen {
    pub(super) fn freeze() -> Result<Self, String> {
        let began = uptime();
        let mut frozen = Self::default();
        let mut was_halted = false;
        // One sweep may miss a process whose parent is exiting.
        while !frozen.is_complete {
            let is_late = uptime() > began + FREEZES_WITHIN;
            let is_halted = frozen.sweep(descendants(&[]), began + PARENTS_STOP_WITHIN)?;
            if !is_halted {
                if is_late {
                    return Err("it could not be frozen in time".into());
                }
                std::thread::park_timeout(Duration::from_millis(1));
            }
            frozen.is_complete = std::mem::replace(&mut was_halted, is_halted) && is_halted;
        }
        Ok(frozen)
    }

    /// Fails if somebody else has continued a process. Stops one whose `fork` had been asleep in the kernel.
    pub(super) fn check(&mut self) -> Result<(), String> {
        self.sweep(descendants(&[]), Duration::ZERO).map(drop)
    }

    /// Stops the processes that `list` gives, also those that somebody has continued since the last call. A thread that is slow to stop
    /// is no error: it cannot leave the kernel, and the next call finds a child that it forks.
    pub(super) fn hold(&mut self, list: &mut dyn FnMut() -> Vec<Pid>) -> Result<(), String> {
        let began = uptime();
        while !self.sweep(list(), began + PARENTS_STOP_WITHIN)? && uptime() < began + FREEZES_WITHIN
        {
            std::thread::park_timeout(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Has a process continued at the thaw, even if it was stopped before the freeze.
    pub(super) fn continue_later(&mut self, process: Pid) {
        if !self.stopped.contains(&process) {
            self.stopped.push(process);
        }
    }

    /// Stops all threads, and returns whether all were halted before. Parents go first, so that none reacts to the stop of its child;
    /// until the uptime `patient_until`, each is waited for.
    fn sweep(&mut self, all: Vec<Pid>, patient_until: Duration) -> Result<bool, String> {
        let mut is_halted = true;
        for process in all {
            if processes::is_hidden(process) {
                return Err(format!(
                    "/proc hides pid {process} (hidepid, or ProtectProc in the unit), so that \
                     process cannot be frozen"
                ));
            }
            for thread in processes::threads(process) {
                is_halted &= self.halt(process, thread)?;
            }
            while uptime() < patient_until && processes::is_runnable(process) {
                std::thread::park_timeout(Duration::from_micros(100));
            }
        }
        Ok(is_halted)
    }

    /// Stops a thread, and returns whether it was halted before.
    fn halt(&mut self, process: Pid, thread: Pid) -> Result<bool, String> {
        let activity = processes::activity(process, thread);
        let is_new = self.threads.insert(thread);
        match activity {
            Activity::Ended | Activity::Halted => return Ok(true),
            Activity::Stopping => return Ok(false),
            Activity::Running if self.is_complete && !is_new => {
                return Err(format!(
                    "the program was frozen, but another process has resumed {}",
                    name(process)
                ));
            }
            Activity::Running | Activity::Traced if !self.stopped.contains(&process) => {
                self.stopped.push(process);
            }
            Activity::Running | Activity::Traced | Activity::Stopped => {}
        }
        stop(process, thread).map(|()| activity == Activity::Stopped)
    }

    pub(super) fn thaw(self) -> Thawed {
        for process in self.stopped.iter().rev() {
            send(*process, Signal::CONT);
        }
        Thawed {
            processes: self.stopped,
            until: uptime() + SETTLES_WITHIN,
        }
    }
}

/// A program just after a freeze. Wrappers such as `su` and `script` stop themselves when they learn that their child was stopped.
#[derive(Debug)]
pub(super) struct Thawed {
    processes: Vec<Pid>,
    until: Duration,
}

impl Thawed {
    /// Continues such wrappers. Returns true when no more are expected.
    pub(super) fn settle(&self) -> bool {
        for process in self
            .processes
            .iter()
            .filter(|it| processes::is_stopped(**it))
        {
            send(*process, Signal::CONT);
        }
        uptime() >= self.until
    }
}

fn stop(process: Pid, thread: Pid) -> Result<(), String> {
    match sys::stop_thread(process.as_raw_pid(), thread.as_raw_pid()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::SRCH) => {
            Err(format!("{} cannot be frozen: {error}", name(process)))
        }
        _ => Ok(()),
    }
}

fn name(process: Pid) -> String {
    processes::names(&[process]).unwrap_or_else(|| format!("pid {process}"))
}
