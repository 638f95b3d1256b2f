//! Reaps all children of this process: those that it starts, and the orphans that it inherits as a container's first process.

use std::{
    io,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Command, ExitStatus},
    sync::MutexGuard,
};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, wait};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
};

use crate::env::{
    sync::Mutex,
    task,
    time::{self, Duration},
};

/// Time between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(2);

type Awaited = Vec<(Pid, oneshot::Sender<ExitStatus>)>;

/// The children whose exit status is wanted. Locked while one is started, so that it is not reaped before it is listed.
fn awaited() -> MutexGuard<'static, Awaited> {
    static AWAITED: Mutex<Awaited> = Mutex::new(Vec::new());
    AWAITED.lock()
}

/// Reaps every child that exits. From now on only a [`Child`] can be waited for.
pub(super) fn reap() -> anyhow::Result<()> {
    let mut exits = signal(SignalKind::child()).context("cannot listen for SIGCHLD")?;
    task::spawn(async move {
        reap_exited();
        while exits.recv().await.is_some() {
            reap_exited();
        }
    });
    Ok(())
}

fn reap_exited() {
    let mut awaited = awaited();
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        for (_, waiter) in awaited.extract_if(.., |(child, _)| *child == pid) {
            waiter.send(ExitStatus::from_raw(status.as_raw())).ok();
        }
    }
}

/// A child in a process group of its own. Dropping it kills the group, unless the child has exited by itself: what it left
/// running then is meant to stay.
#[derive(Debug)]
pub(super) struct Child {
    pid: Pid,
    exit: oneshot::Receiver<ExitStatus>,
    has_exited: bool,
}

impl Child {
    pub(super) fn spawn(mut command: Command) -> io::Result<Self> {
        let mut awaited = awaited();
        let pid = Pid::from_child(&command.process_group(0).spawn()?);
        let (waiter, exit) = oneshot::channel();
        awaited.push((pid, waiter));
        Ok(Self {
            pid,
            exit,
            has_exited: false,
        })
    }

    /// Waits for the exit. Cancelling this loses nothing.
    pub(super) async fn wait(&mut self) -> ExitStatus {
        let status = (&mut self.exit).await;
        self.has_exited = true;
        status.expect("a waiter is dropped only by sending")
    }

    /// Asks the group to exit, and then kills what is left of it.
    pub(super) async fn terminate(mut self) {
        kill_process_group(self.pid, Signal::TERM).ok();
        time::timeout(GRACE, &mut self.exit).await.ok();
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        if !self.has_exited {
            kill_process_group(self.pid, Signal::KILL).ok();
        }
    }
}
