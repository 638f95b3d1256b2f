//! The signals that end a process in order.

use std::{
    future::{Future, pending},
    io::{IsTerminal, stderr, stdin, stdout},
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::exit::{Exit, Failure};
use crate::env::fs;

/// Whether the command handles the signals itself.
static TAKEN_OVER: AtomicBool = AtomicBool::new(false);

/// SIGTERM, SIGINT, and the end of the terminal that the process was started from.
#[derive(Debug)]
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if the process was told to ignore it, as by `nohup`.
    hangup: Option<Signal>,
    /// Whether the process was started from a terminal, whose end then means SIGHUP.
    has_terminal: bool,
}

impl Signals {
    /// Takes the signals over: from now on they do not kill the process.
    pub(crate) fn install() -> Result<Self, Failure> {
        TAKEN_OVER.store(true, Ordering::Relaxed);
        let hangup = (!ignores_hangup()).then(|| listen(SignalKind::hangup()));
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            hangup: hangup.transpose()?,
            has_terminal: stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal(),
        })
    }

    /// Waits for the next signal to stop. Cancelling this loses nothing.
    pub(crate) async fn next(&mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return,
                _ = self.interrupt.recv() => return,
                () = next(&mut self.hangup) => {
                    if self.has_terminal {
                        return;
                    }
                    // To a daemon it means: read your configuration again.
                    tracing::info!("SIGHUP changes nothing: a changed configuration needs a restart");
                }
            }
        }
    }
}

/// Waits for the first signal that stops a command which otherwise never ends.
pub(crate) fn stop_signal() -> Result<impl Future<Output = ()>, Failure> {
    let mut signals = Signals::install()?;
    Ok(async move { signals.next().await })
}

/// Resolves when a signal ends a command that does not handle signals itself, in a container where it is the first process: there
/// the system ignores what is not handled. Never resolves elsewhere, where the signal ends the process.
pub(crate) fn ends_first_process() -> impl Future<Output = Exit> {
    // Not only when the future is polled: a signal that comes before would be lost.
    let signals = (std::process::id() == 1).then(|| {
        let (terminate, interrupt) = (SignalKind::terminate(), SignalKind::interrupt());
        (listen(terminate), listen(interrupt))
    });
    async move {
        let Some((Ok(mut terminate), Ok(mut interrupt))) = signals else {
            return pending().await;
        };
        let exit = tokio::select! {
            _ = terminate.recv() => Exit::Terminated,
            _ = interrupt.recv() => Exit::Interrupted,
        };
        if TAKEN_OVER.load(Ordering::Relaxed) {
            return pending().await;
        }
        exit
    }
}

/// Makes a write beyond `ulimit -f` fail with an error, where SIGXFSZ would kill the process.
pub(crate) fn survive_file_size_limit() -> anyhow::Result<()> {
    // The handler stays when its listener is dropped.
    listen(SignalKind::from_raw(rustix::process::Signal::XFSZ.as_raw())).map(drop)
}

async fn next(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => {
            signal.recv().await;
        }
        None => pending().await,
    }
}

fn listen(kind: SignalKind) -> anyhow::Result<Signal> {
    signal(kind).context("cannot listen for signals")
}

/// Whether the process that started this one had it ignore SIGHUP, which must outlive the terminal then.
fn ignores_hangup() -> bool {
    ignored() & 1 == 1
}

/// The mask of the signals that this process ignores; signal 1 is its lowest bit.
pub(crate) fn ignored() -> u64 {
    let status = fs::read("/proc/self/status").unwrap_or_default();
    ignored_in(&String::from_utf8_lossy(&status))
}

fn ignored_in(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .unwrap_or(0)
}

/// Drops `work` at a signal, so that locks and scratch space are removed.
pub(crate) async fn until_signal<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let signal = stop_signal()?;
    tokio::select! {
        result = work => result,
        () = signal => Err(Failure::new(Exit::Interrupted, "interrupted by a signal")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_found_in_the_mask_of_ignored_signals() {
        let status = |mask: &str| format!("Name:\tx\nSigBlk:\t0000000000000001\nSigIgn:\t{mask}\n");
        assert_eq!(ignored_in(&status("0000000000001001")), 0x1001);
        assert_eq!(ignored_in(""), 0);
    }
}
