//! The signals that `run` passes on to its program.

use std::{
    io::{self, IsTerminal},
    thread,
};

use rustix::process::Signal;
use rustix_libc_wrappers::process::SignalExt;
use signal_hook::{
    consts::signal::*,
    iterator::{SignalsInfo, exfiltrator::WithRawSiginfo},
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::mpsc;

/// These are passed on even if `run` was started with them ignored, as a script's `&` does: the program may handle them all the same.
const ALWAYS: [i32; 5] = [SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
/// Most signals that wait to be passed on; the kernel keeps further ones.
const WAITING_MAX: usize = 16;
/// The `si_code` of a signal that no process has sent.
const SI_KERNEL: i32 = 0x80;

/// All signals that can be caught, but for those by which the kernel tells a process of its own faults, limits, children and I/O.
pub(super) fn passed_on() -> impl Iterator<Item = i32> {
    let others = [
        SIGHUP,
        SIGABRT,
        SIGALRM,
        SIGCONT,
        SIGTSTP,
        SIGURG,
        SIGVTALRM,
        SIGPROF,
        SIGWINCH,
        SIGIO,
        Signal::POWER.as_raw(),
    ];
    ALWAYS
        .into_iter()
        .chain(others)
        .chain(Signal::rt_min().as_raw()..=Signal::rt_max().as_raw())
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Received {
    pub(super) number: i32,
    /// Whether it comes from the terminal, which sends it to the program, too.
    pub(super) is_typed: bool,
}

impl Received {
    pub(super) fn asks_to_stop(self) -> bool {
        [SIGINT, SIGQUIT, SIGTERM].contains(&self.number)
    }
}

/// The exit code with which a shell reports a signal.
pub(super) fn exit_code(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

#[derive(Debug)]
pub(crate) struct Signals {
    received: mpsc::Receiver<Received>,
    has_terminal: bool,
    interrupt: Interrupt,
}

/// Remembers a Ctrl-C.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Ends this process by SIGINT if Ctrl-C has ended the program with this code. Only then does a shell give up its loop or script.
    pub(crate) fn pass_up(&self, code: u8) {
        if code == exit_code(SIGINT) && self.0.load(Ordering::Relaxed) {
            signal_hook::low_level::emulate_default_handler(SIGINT).ok();
        }
    }
}

impl Signals {
    /// The signals in the mask `ignored` stay so, for the program to inherit.
    pub(crate) fn install(ignored: u64) -> io::Result<Self> {
        let wanted = passed_on()
            .filter(|signal| ALWAYS.contains(signal) || ignored >> (signal - 1) & 1 == 0);
        let mut signals = SignalsInfo::<WithRawSiginfo>::new(wanted)?;
        let (sender, received) = mpsc::channel(WAITING_MAX);
        let interrupt = Interrupt::default();
        let typed = interrupt.clone();
        thread::Builder::new().spawn(move || {
            for info in &mut signals {
                let (number, is_typed) = (
                    info.si_signo,
                    info.si_code == SI_KERNEL && info.si_signo != SIGHUP,
                );
                typed
                    .0
                    .fetch_or(is_typed && number == SIGINT, Ordering::Relaxed);
                sender.blocking_send(Received { number, is_typed }).ok();
            }
        })?;
        Ok(Self {
            received,
            has_terminal: io::stderr().is_terminal(),
            interrupt,
        })
    }

    pub(crate) fn interrupt(&self) -> Interrupt {
        self.interrupt.clone()
    }

    pub(super) async fn next(&mut self) -> Received {
        self.received
            .recv()
            .await
            .expect("the sending thread never ends")
    }

    /// Like [`Signals::stop`], but ignores what arrives at once: that is the Ctrl-C which has just ended the program.
    pub(super) async fn insist(&mut self) -> u8 {
        crate::env::time::sleep(std::time::Duration::from_millis(100)).await;
        while self.received.try_recv().is_ok() {}
        self.stop().await
    }

    /// Waits for a signal that ends `run` while there is no program; returns its exit code. SIGHUP does so only at a terminal:
    /// elsewhere it asks a service to reload.
    pub(super) async fn stop(&mut self) -> u8 {
        loop {
            let signal = self.next().await;
            if signal.asks_to_stop() || signal.number == SIGHUP && self.has_terminal {
                return exit_code(signal.number);
            }
            if signal.number == SIGTSTP {
                signal_hook::low_level::emulate_default_handler(SIGTSTP).ok();
            }
        }
    }
}
