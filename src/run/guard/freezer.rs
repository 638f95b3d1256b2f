//! Freezes the program: stops every thread of every descendant of the guard.
//!
//! SIGSTOP to a process is not enough. The kernel hands it to one thread, and while that waits in `fsync` the others run on. The freezer of
//! cgroups would need a delegated cgroup, which most hosts of `run` do not have.

use std::{collections::HashSet, time::Duration};

use rustix::{
    io::Errno,
    process::{Pid, Signal},
};

use super::send;
use crate::{
    env::{sys, time::uptime},
    run::processes::{self, descendants},
};

/// The program is killed if it still starts threads after this time. Standbys wait half a second beyond the lease.
const FREEZES_WITHIN: Duration = Duration::from_millis(300);
/// For so long the next process is stopped only when the last one has: a parent that is still in `wait` would see its child stop.
const PARENTS_STOP_WITHIN: Duration = Duration::from_millis(100);
const SETTLES_WITHIN: Duration = Duration::from_secs(2);

/// A program of which no thread can run.
#[derive(Debug)]
pub(super) struct Frozen {
    /// All threads, each after its process.
    threads: Vec<(Pid, Pid)>,
    /// The processes that were not stopped before, parents first.
    stopped: Vec<Pid>,
}

impl Frozen {
    /// Parents are stopped first, so that none reacts to the stop of its child. The error says why the program must be killed.
    pub(super) fn freeze() -> Result<Self, String> {
        let (began, mut stopped, mut known) = (uptime(), Vec::new(), HashSet::new());
        // One pass may miss a process whose parent is exiting.
        let mut was_quiet = false;
        loop {
            let (is_late, mut is_quiet, mut threads) =
                (uptime() > began + FREEZES_WITHIN, true, Vec::new());
            for process in descendants(&[]) {
                for thread in processes::threads(process) {
                    threads.push((process, thread));
                    if processes::can_run(process, thread) {
                        stop(process, thread)?;
                        stopped.extend(known.insert(process).then_some(process));
                        is_quiet = false;
                    }
                }
                while processes::is_runnable(process) && uptime() < began + PARENTS_STOP_WITHIN {
                    std::thread::park_timeout(Duration::from_micros(100));
                }
            }
            if is_late && !is_quiet {
                return Err("it could not be frozen in time".into());
            }
            if std::mem::replace(&mut was_quiet, is_quiet) && is_quiet {
                return Ok(Self { threads, stopped });
            }
        }
    }

    /// Fails if somebody else has continued a process.
    pub(super) fn check(&self) -> Result<(), String> {
        match self
            .threads
            .iter()
            .find(|(process, thread)| processes::can_run(*process, *thread))
        {
            Some((process, _)) => Err(format!("somebody else has continued {}", name(*process))),
            None => Ok(()),
        }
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
    processes::names(&[process]).unwrap_or_else(|| format!("pid {}", process.as_raw_pid()))
}
