//! Follows writes from the kernel into the journal, for the [gate](super::gate).
//!
//! The kernel puts a write into its cache before it sends it here, so another thread of the program can read it and answer with it. That
//! answer must wait for the writes in the kernel's queue, and for those that are being journaled.
//!
//! The queue tells only whether it is empty, which under load it may never be. So time is divided into *rounds*: all that was queued when
//! a round began has been taken when it ends.

use std::{collections::HashSet, sync::OnceLock, time::Duration};

use tokio::sync::Notify;

use super::mount::Kernel;
use crate::env::{sync::Mutex, time};

/// More requests than a program's threads have in the queue at one time.
const QUEUED_MAX: u32 = 4096;
/// Some requests are answered without passing here, so a wait also looks at the queue by itself: at first, and when it lasts.
const LOOK_EVERY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

#[derive(Debug, Default)]
pub(super) struct Intake {
    /// Set once the volume is mounted.
    pub(super) kernel: OnceLock<Kernel>,
    state: Mutex<State>,
    progress: Notify,
}

#[derive(Debug, Default)]
struct State {
    writes: u64,
    /// The numbers of the writes that are not in the journal yet.
    open: Vec<u64>,
    round: u64,
    /// Rounds are counted only up to the last one that somebody waits for.
    awaited: u64,
    /// The requests of this round, and the files that they have locked.
    taken: u32,
    locked: HashSet<usize>,
}

/// A write that is not in the journal until this is dropped.
pub(super) struct Writing<'a>(&'a Intake, u64);

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        self.0.state.lock().open.retain(|write| *write != self.1);
        self.0.progress.notify_waiters();
    }
}

impl State {
    /// Counts a request; returns whether a round has ended. The second request that has `locked` a file was queued after the answer to
    /// the first, and so behind all that was there when the round began.
    fn take(&mut self, locked: Option<usize>, is_queued: bool) -> bool {
        self.taken += 1;
        let is_second = locked.is_some_and(|inode| !self.locked.insert(inode));
        self.round = match is_queued {
            false => self.awaited,
            true if is_second || self.taken >= QUEUED_MAX => self.round + 1,
            true => return false,
        };
        self.taken = 0;
        self.locked.clear();
        true
    }
}

impl Intake {
    /// Notes a write that has left the queue. The kernel has `locked` its file, unless it comes from a mapping.
    pub(super) fn take_write(&self, locked: Option<usize>) -> Writing<'_> {
        let state = &mut *self.state.lock();
        state.writes += 1;
        state.open.push(state.writes);
        self.count(state, locked);
        Writing(self, state.writes)
    }

    /// Notes any other request.
    pub(super) fn take(&self) {
        self.count(&mut self.state.lock(), None);
    }

    fn count(&self, state: &mut State, locked: Option<usize>) {
        if state.round < state.awaited && state.take(locked, self.is_queued()) {
            self.progress.notify_waiters();
        }
    }

    fn is_queued(&self) -> bool {
        self.kernel.get().is_some_and(Kernel::has_requests)
    }

    /// Waits until the writes that the kernel has sent so far are in the journal, or have failed.
    pub(super) async fn settled(&self) {
        if self.is_queued() {
            // The present round has begun too early to count.
            let round = {
                let mut state = self.state.lock();
                state.awaited = state.round + 2;
                state.awaited
            };
            let mut pause = LOOK_EVERY.0;
            while time::timeout(pause, self.until(|it| it.round >= round))
                .await
                .is_err()
                && self.is_queued()
            {
                pause = (2 * pause).min(LOOK_EVERY.1);
            }
        }
        let last = self.state.lock().writes;
        self.until(|it| it.open.iter().all(|write| *write > last))
            .await;
    }

    async fn until(&self, holds: impl Fn(&State) -> bool) {
        loop {
            let progress = self.progress.notified();
            if holds(&self.state.lock()) {
                return;
            }
            progress.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn rounds_end_although_the_queue_is_never_empty() {
        let mut state = State {
            awaited: 9,
            ..State::default()
        };
        let ends = [1, 2, 3, 1, 2, 3, 1, 2].map(|inode| state.take(Some(inode), true));
        assert_eq!(ends, [false, false, false, true, false, false, false, true]);
        assert!((0..QUEUED_MAX).any(|_| state.take(None, true)));
        assert_eq!(state.round, 3);
        assert!(state.take(None, false) && state.round == 9);
    }

    #[test]
    fn an_answer_waits_for_earlier_writes_and_not_for_later_ones() {
        let intake = Intake::default();
        let (earlier, mut settled) = (intake.take_write(None), Box::pin(intake.settled()));
        assert_eq!((&mut settled).now_or_never(), None);
        let _later = intake.take_write(None);
        drop(earlier);
        assert_eq!(settled.now_or_never(), Some(()));
    }
}
