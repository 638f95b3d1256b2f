//! Delivers requests to stop to the program's processes, on a thread of its own. Finding out which of them handle a signal may wait for the
//! mount, and the guard must keep its deadline meanwhile.

use std::{
    collections::{HashMap, HashSet},
    io,
    sync::mpsc::{self, Receiver, SyncSender},
};

use rustix::process::Signal;

use super::send;
use crate::run::processes;

/// Further ones are dropped, as the kernel merges signals that are pending.
const WAITING_MAX: usize = 256;

enum Delivery {
    Signal(Signal),
    TermOnce,
}

/// Its thread ends when it is dropped.
pub(super) struct Courier(SyncSender<Delivery>);

impl Courier {
    pub(super) fn start() -> io::Result<Self> {
        let (sender, deliveries) = mpsc::sync_channel(WAITING_MAX);
        std::thread::Builder::new().spawn(|| deliver(deliveries))?;
        Ok(Self(sender))
    }

    /// Sends a signal to the processes that no other one will stop.
    pub(super) fn send(&self, signal: Signal) {
        self.0.try_send(Delivery::Signal(signal)).ok();
    }

    /// Sends SIGTERM to those of them that have not got it yet.
    pub(super) fn terminate(&self) {
        self.0.try_send(Delivery::TermOnce).ok();
    }
}

fn deliver(deliveries: Receiver<Delivery>) {
    let mut terminated = HashSet::new();
    // For each signal, the processes that were seen to handle it. They may not show that while they act on it.
    let mut handlers = HashMap::<_, HashSet<_>>::new();
    for delivery in deliveries {
        let signal = match delivery {
            Delivery::Signal(Signal::TERM) => {
                terminated.clear();
                Signal::TERM
            }
            Delivery::Signal(signal) => signal,
            Delivery::TermOnce => Signal::TERM,
        };
        for pid in processes::recipients(signal, handlers.entry(signal.as_raw()).or_default()) {
            if signal != Signal::TERM || terminated.insert(pid) {
                send(pid, signal);
            }
        }
    }
}
