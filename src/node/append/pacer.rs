//! Bounds the bulk bytes that a small append finds ahead of it in the log, by the time that they take.
//!
//! Bulk appends beyond those that keep disks and links busy only queue. So while somebody makes small appends, they are admitted in
//! turn, within a window. That grows while they take little longer than one of them takes alone, and shrinks when they take longer.
//! A writer of one small append after the other would still wait behind bulk each time, so it gets a share of the time for itself.
//!
//! No stream is paced for its own small appends, because those wait for its earlier bytes in any case.

use std::{sync::Arc, time::Duration};

use tokio::sync::Notify;

use crate::env::{
    sync::Mutex,
    time::{self, Instant},
};

/// How long after a small append the next one is expected.
const EXPECTED_FOR: Duration = Duration::from_secs(2);
/// After so many times its own duration, one append goes alone again: disks and links change.
const PROBE_AFTER: u32 = 100;
const WINDOW_BYTES_MIN: usize = 128 << 10;
/// Longest wait. Where commits take seconds, taking turns would make bulk writers time out.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// Bulk appends pause after each period in which at least so many small ones found them ahead.
const DELAYED_MIN: usize = 3;
const PERIOD: Duration = Duration::from_millis(30);
const PAUSE: Duration = Duration::from_millis(12);

#[derive(Debug, Default)]
pub(super) struct Pacer {
    state: Mutex<State>,
    /// Held by the next append to go. Tokio's lock is fair, and each stream waits with one append only.
    turn: tokio::sync::Mutex<()>,
    settled: Notify,
}

/// Tells the streams of one pacer apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StreamId(u64);

#[derive(Debug, Default)]
struct State {
    streams: u64,
    /// The last two streams that have made a small append, the later one first, and when they did.
    small: [Option<(StreamId, Instant)>; 2],
    /// When the period began, and how many small appends were delayed in it.
    period: Option<(Instant, usize)>,
    under_way: usize,
    window: usize,
    /// How long a bulk append takes with none ahead of it, and when that was last seen.
    alone: Option<(Duration, Instant)>,
}

/// A bulk append that is under way, until this is dropped.
#[derive(Debug)]
pub(super) struct Paced {
    pacer: Arc<Pacer>,
    bytes: usize,
    /// The bytes that were under way before it.
    ahead: usize,
    since: Instant,
}

impl Pacer {
    pub(super) fn new_stream(&self) -> StreamId {
        let mut state = self.state.lock();
        state.streams += 1;
        StreamId(state.streams)
    }

    pub(super) fn expects_small(&self) -> bool {
        self.state.lock().expects_small_beside(None)
    }

    pub(super) fn note_small(&self, by: StreamId) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let other = state.small.into_iter().flatten().find(|it| it.0 != by);
        state.small = [Some((by, now)), other];
        if state.under_way > 0 {
            state.period.get_or_insert((now, 0)).1 += 1;
        }
    }

    /// Waits until a bulk append may go.
    pub(super) async fn admit(self: Arc<Self>, by: StreamId, bytes: usize) -> Paced {
        let turn = async {
            if !self.state.lock().expects_small_beside(Some(by)) {
                return None;
            }
            let turn = self.turn.lock().await;
            if self.state.lock().ends_busy_period() {
                time::sleep(PAUSE).await;
                self.state.lock().period = None;
            }
            while !self.state.lock().admits(by, bytes) {
                self.settled.notified().await;
            }
            Some(turn)
        };
        let _turn = time::timeout(WAIT_MAX, turn).await;
        let mut state = self.state.lock();
        let ahead = state.under_way;
        state.under_way += bytes;
        Paced {
            pacer: self.clone(),
            bytes,
            ahead,
            since: Instant::now(),
        }
    }
}

impl State {
    fn ends_busy_period(&mut self) -> bool {
        let ended = self.period.take_if(|(began, _)| began.elapsed() >= PERIOD);
        ended.is_some_and(|(began, delayed)| delayed >= DELAYED_MIN && began.elapsed() < 2 * PERIOD)
    }

    fn expects_small_beside(&self, stream: Option<StreamId>) -> bool {
        let mut small = self.small.into_iter().flatten();
        small.any(|(by, at)| Some(by) != stream && at.elapsed() <= EXPECTED_FOR)
    }

    fn admits(&self, by: StreamId, bytes: usize) -> bool {
        let now = Instant::now();
        let is_known = self
            .alone
            .is_some_and(|(took, at)| now < at + took * PROBE_AFTER);
        !self.expects_small_beside(Some(by))
            || self.under_way == 0
            || is_known && self.under_way + bytes <= self.window.max(WINDOW_BYTES_MIN)
    }
}

impl Drop for Paced {
    fn drop(&mut self) {
        let (mut state, now) = (self.pacer.state.lock(), Instant::now());
        let took = now - self.since;
        state.under_way -= self.bytes;
        let mut alone = state.alone.map_or(took, |(alone, _)| alone);
        if self.ahead == 0 {
            // One slow sync does not make a slow disk.
            alone = (alone * 3 + took.min(alone * 2)) / 4;
            state.alone = Some((alone, now));
        }
        if took > alone * 3 / 2 {
            state.window = state.window.saturating_sub(self.bytes / 2);
        } else if state.window < 2 * (self.ahead + self.bytes) {
            state.window += self.bytes / 4;
        }
        self.pacer.settled.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::task;

    const BULK: StreamId = StreamId(1);
    const OTHER: StreamId = StreamId(2);

    /// How many bulk appends are ahead of the last one of many, behind a disk that takes `each` and a link that adds `way`.
    async fn ahead(small: &[StreamId], each: u64, way: u64) -> usize {
        let (pacer, mut free_at, mut ahead) = (Arc::<Pacer>::default(), Instant::now(), 0);
        for _ in 0..80 {
            small.iter().for_each(|it| pacer.note_small(*it));
            let paced = pacer.clone().admit(BULK, WINDOW_BYTES_MIN).await;
            ahead = paced.ahead / WINDOW_BYTES_MIN;
            free_at = free_at.max(Instant::now()) + Duration::from_millis(each);
            task::spawn(async move {
                time::sleep_until(free_at + Duration::from_millis(way)).await;
                drop(paced);
            });
        }
        ahead
    }

    /// The percentage of the time in which a bulk writer is admitted, if a small append meets each `nth` of its appends.
    async fn share(nth: u128) -> u128 {
        let (pacer, began) = (Arc::<Pacer>::default(), Instant::now());
        for number in 0..500 {
            let _paced = pacer.clone().admit(BULK, WINDOW_BYTES_MIN).await;
            if number % nth == 0 {
                pacer.note_small(OTHER);
            }
            time::sleep(Duration::from_millis(2)).await;
        }
        100_000 / began.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn bulk_pauses_only_for_a_writer_that_would_use_the_time() {
        assert!((70..=85).contains(&share(1).await));
        assert_eq!(share(20).await, 100);
    }

    #[tokio::test(start_paused = true)]
    async fn beside_small_appends_bulk_keeps_the_way_busy_and_forms_no_queue() {
        assert_eq!(ahead(&[], 5, 0).await, 79, "nobody to wait for");
        assert_eq!(ahead(&[BULK], 5, 0).await, 79, "only its own commits");
        assert!(ahead(&[OTHER, BULK, BULK], 5, 0).await <= 2, "both commit");
        assert!(ahead(&[OTHER], 5, 0).await <= 2, "a near disk");
        assert!(ahead(&[OTHER], 1, 30).await >= 8, "a long way");
        assert!(ahead(&[OTHER], 1, 1500).await >= 25, "slow syncs");
    }
}
