//! The signals that `run` passes on to its program.

use std::{
    io::{self, IsTerminal},
    thread,
};

use signal_hook::{
    consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2},
    iterator::{SignalsInfo, exfiltrator::WithRawSiginfo},
};
use tokio::sync::mpsc;

pub(super) const PASSED_ON: [i32; 6] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2];
/// The `si_code` of a signal that no process has sent.
const SI_KERNEL: i32 = 0x80;

#[derive(Debug, Clone, Copy)]
pub(super) struct Received {
    pub(super) number: i32,
    /// Whether it was typed at the terminal, which sends it to the program, too.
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
}

impl Signals {
    /// An ignored SIGHUP stays so, for the program to inherit.
    pub(crate) fn install(ignores_hangup: bool) -> io::Result<Self> {
        let wanted = PASSED_ON
            .into_iter()
            .filter(|signal| !ignores_hangup || *signal != SIGHUP);
        let mut signals = SignalsInfo::<WithRawSiginfo>::new(wanted)?;
        let (sender, received) = mpsc::channel(PASSED_ON.len());
        thread::Builder::new().spawn(move || {
            for info in &mut signals {
                let (number, is_typed) = (
                    info.si_signo,
                    info.si_code == SI_KERNEL && info.si_signo != SIGHUP,
                );
                sender.blocking_send(Received { number, is_typed }).ok();
            }
        })?;
        Ok(Self {
            received,
            has_terminal: io::stderr().is_terminal(),
        })
    }

    pub(super) async fn next(&mut self) -> Received {
        self.received
            .recv()
            .await
            .expect("the sending thread never ends")
    }

    /// Waits for a signal that ends `run` while there is no program; returns its exit code. SIGHUP does so only at a terminal:
    /// elsewhere it asks a service to reload.
    pub(super) async fn stop(&mut self) -> u8 {
        loop {
            let signal = self.next().await;
            if signal.asks_to_stop() || signal.number == SIGHUP && self.has_terminal {
                return exit_code(signal.number);
            }
        }
    }
}
