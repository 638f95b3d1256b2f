//! Makes a bulk writer wait instead of the commits.
//!
//! All changes share one ordered journal, so an `fsync` waits for every write before it. While one
//! thread keeps syncing, other threads' writes to other files therefore get a small window: such a
//! write is answered once all but that many bytes of its file are durable. The journal's order
//! does not change.
//!
//! Even a small window keeps a cloud disk at its limit of bandwidth. So while one sync follows the
//! other, a delayed write also leaves the disks to the syncs for a multiple of its wait.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{LiveVolume, Wait, Waited};
use crate::{
    domain::Offset,
    env::time::{self, Instant},
    volume::VolumeJournal,
};

const WINDOW_BYTES_MIN: u64 = 256 << 10;
const WINDOW_BYTES_MAX: u64 = 8 << 20;
/// With a long round trip, the window grows to allow about so many bytes a second.
const WINDOW_RATE: u64 = 32 << 20;
/// No writer is slowed below so many bytes a second, so an outage still lets the backlog fill.
const RATE_MIN: u64 = 4 << 20;

/// Another sync is expected for so long after the answer to one.
const EXPECTED_FOR: Duration = Duration::from_secs(1);
/// A sync that waits longer is not waiting for a backlog, but for the end of an outage.
const OUTAGE: Duration = Duration::from_secs(5);

/// A sync that begins so soon after the previous one continues a series.
const SERIES_GAP_MAX: Duration = Duration::from_millis(10);
/// During a series of so many syncs, a delayed write rests for so many times its wait.
const SERIES_MIN: u32 = 4;
const RESTS: u32 = 2;

/// Writes to further files get no window.
const FILES_MAX: usize = 64;
/// A write counts as at least so many bytes, which bounds the number of writes in a window.
const WRITE_BYTES_MIN: u64 = 512;

/// A file, and the thread that writes or syncs it.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) struct Access {
    pub(in crate::run) inode: usize,
    pub(in crate::run) thread: u32,
}

/// Delays the answer to a write until the journal is durable up to `end`, and then for `rests`
/// times as long. Both together take `at_most`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::run) struct Delay {
    end: Offset,
    rests: u32,
    at_most: Duration,
}

/// Decides which writes are delayed.
#[derive(Debug, Default)]
pub(super) struct BulkWriters {
    /// The last sync, and until when writers yield to it.
    sync: Option<(Access, Instant)>,
    /// The usual time of a sync that waits for no bulk writer.
    round_trip: Duration,
    has_delayed: bool,
    /// How many syncs have followed each other closely, and when the last one ended.
    series: u32,
    ended_at: Option<Instant>,
    /// For each inode, the writes that are not durable yet.
    files: HashMap<usize, InFlight>,
}

#[derive(Debug, Default)]
struct InFlight {
    /// Each write's end in the journal, and its size.
    writes: VecDeque<(Offset, u64)>,
    bytes: u64,
}

impl InFlight {
    /// Forgets the oldest writes that are durable or beyond the window. Returns where they end.
    fn shorten(&mut self, durable: Offset, window: u64) -> Offset {
        let mut forgotten = Offset(0);
        while let Some(&(end, bytes)) = self.writes.front()
            && (end <= durable || self.bytes > window)
        {
            self.writes.pop_front();
            self.bytes -= bytes;
            forgotten = end;
        }
        forgotten
    }
}

impl BulkWriters {
    fn sync_begins(&mut self, by: Access) {
        self.sync = Some((by, Instant::now() + OUTAGE));
        self.series = match self.ended_at {
            Some(at) if at.elapsed() > SERIES_GAP_MAX => 0,
            _ => self.series.saturating_add(1),
        };
        self.ended_at = None;
    }

    fn sync_ends(&mut self, took: Duration) {
        if let Some((_, until)) = &mut self.sync {
            *until = Instant::now() + EXPECTED_FOR;
        }
        self.ended_at = Some(Instant::now());

        // A sync behind a full window takes longer the larger that is, so it must not enlarge it.
        if !std::mem::take(&mut self.has_delayed) || took < self.round_trip {
            self.round_trip = (self.round_trip * 7 + took.min(EXPECTED_FOR)) / 8;
        }
    }

    fn window(&self) -> u64 {
        let bytes = u64::from(self.round_trip.subsec_millis()) * WINDOW_RATE / 1000;
        bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }

    /// Notes a write that has added the range `from..end` to the journal.
    fn wrote(&mut self, by: Access, from: Offset, end: Offset, durable: Offset) -> Option<Delay> {
        let (sync, until) = self.sync?;
        if Instant::now() >= until {
            self.sync = None;
            self.files.clear();
            return None;
        }
        if sync.inode == by.inode || sync.thread == by.thread {
            return None;
        }

        let is_new = !self.files.contains_key(&by.inode);
        if is_new && self.files.len() >= FILES_MAX {
            let is_needed = |file: &InFlight| file.writes.back().is_some_and(|it| it.0 > durable);
            self.files.retain(|_, file| is_needed(file));
            if self.files.len() >= FILES_MAX {
                return None;
            }
        }

        let (bytes, window) = (end.since(from).max(WRITE_BYTES_MIN), self.window());
        let file = self.files.entry(by.inode).or_default();
        file.writes.push_back((end, bytes));
        file.bytes += bytes;
        let end = file.shorten(durable, window);
        if end <= durable {
            return None;
        }

        self.has_delayed = true;
        let at_most = Duration::from_micros(bytes * 1_000_000 / RATE_MIN);
        let goes_on = self
            .ended_at
            .is_none_or(|at| at.elapsed() <= SERIES_GAP_MAX);
        let rests = RESTS * u32::from(goes_on && self.series >= SERIES_MIN);
        Some(Delay {
            end,
            rests,
            at_most,
        })
    }
}

/// A sync that waits until this is dropped.
#[derive(Debug)]
pub(in crate::run) struct WaitingSync {
    live: Arc<LiveVolume>,
    began: Instant,
}

impl Drop for WaitingSync {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        self.live.bulk_writers.lock().sync_ends(took);
    }
}

impl LiveVolume {
    /// Has bulk writers yield to a sync, and to the next ones.
    pub(in crate::run) fn note_sync(self: &Arc<Self>, by: Access) -> WaitingSync {
        self.bulk_writers.lock().sync_begins(by);
        WaitingSync {
            live: self.clone(),
            began: Instant::now(),
        }
    }

    /// Notes a write that has filled the journal `from` an offset on. Sends it if it must wait.
    pub(in crate::run) fn note_write(
        &self,
        by: Access,
        from: Offset,
        journal: &VolumeJournal,
    ) -> Option<Delay> {
        let (end, durable) = (journal.end(), self.mirror.durable());
        let delay = self.bulk_writers.lock().wrote(by, from, end, durable)?;
        if self.mirror.announced() < delay.end {
            journal.send();
        }
        Some(delay)
    }

    /// As [`Self::when_durable`], but after the delay, if there is one.
    pub(in crate::run) fn when_delayed_and_durable(
        self: &Arc<Self>,
        delay: Option<Delay>,
        wait: Wait,
        answer: impl FnOnce(Waited) + Send + 'static,
    ) {
        let Some(Delay {
            end,
            rests,
            at_most,
        }) = delay
        else {
            return self.when_durable(wait, answer);
        };
        let live = self.clone();
        self.runtime.spawn(async move {
            let yielding = async {
                let began = Instant::now();
                // The delay promises nothing. The next `fsync` reports a failure of the mirror.
                if live.mirror.wait_durable(end).await.is_ok() && rests > 0 {
                    time::sleep(time::rest_after(began.elapsed(), rests, at_most)).await;
                }
            };
            let _ = time::timeout(at_most, yielding).await;
            live.when_durable(wait, answer);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: Access = Access {
        inode: 2,
        thread: 10,
    };
    const BULK: Access = Access {
        inode: 3,
        thread: 11,
    };

    /// How many KiB are answered at once while nothing becomes durable, up to 16 MiB.
    fn answered_kib(writers: &mut BulkWriters, by: Access) -> u64 {
        writers.files.clear();
        let at = |kib: u64| Offset(kib << 10);
        let mut all = 0..16 << 10;
        let delayed = all.find(|kib| writers.wrote(by, at(*kib), at(kib + 1), at(0)).is_some());
        delayed.unwrap_or(16 << 10)
    }

    #[tokio::test(start_paused = true)]
    async fn only_another_threads_file_yields_and_only_while_syncs_are_expected() {
        let (mut writers, all) = (BulkWriters::default(), 16 << 10);
        assert_eq!(answered_kib(&mut writers, BULK), all);

        writers.sync_begins(LOG);
        writers.sync_ends(Duration::from_millis(1));
        assert_eq!(answered_kib(&mut writers, BULK), 256);
        assert_eq!(answered_kib(&mut writers, Access { inode: 2, ..BULK }), all);
        assert_eq!(answered_kib(&mut writers, Access { inode: 3, ..LOG }), all);
        time::sleep(EXPECTED_FOR).await;
        assert_eq!(answered_kib(&mut writers, BULK), all);

        writers.sync_begins(LOG);
        time::sleep(EXPECTED_FOR).await;
        assert_eq!(answered_kib(&mut writers, BULK), 256);
        time::sleep(OUTAGE).await;
        assert_eq!(answered_kib(&mut writers, BULK), all);
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_grows_with_the_round_trip_but_not_with_its_own_queue() {
        let mut writers = BulkWriters::default();
        writers.sync_begins(LOG);
        for _ in 0..100 {
            writers.sync_ends(Duration::from_millis(50));
        }
        let window = answered_kib(&mut writers, BULK);
        assert!((1500..1700).contains(&window), "{window} KiB");

        for _ in 0..100 {
            writers.sync_ends(Duration::from_millis(500));
            assert_eq!(answered_kib(&mut writers, BULK), window);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_rests_only_during_a_series_of_syncs() {
        let mut writers = BulkWriters::default();
        let rests = |writers: &mut BulkWriters| {
            let delay = writers.wrote(BULK, Offset(0), Offset(1 << 20), Offset(0));
            delay.unwrap().rests
        };

        for (gap, expected) in [(2 * SERIES_GAP_MAX, 0), (SERIES_GAP_MAX / 2, RESTS)] {
            for _ in 0..=SERIES_MIN {
                time::sleep(gap).await;
                writers.sync_begins(LOG);
                writers.sync_ends(Duration::from_millis(1));
            }
            assert_eq!(rests(&mut writers), expected);
        }
        time::sleep(2 * SERIES_GAP_MAX).await;
        assert_eq!(rests(&mut writers), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn delays_and_the_number_of_files_are_bounded() {
        let mut writers = BulkWriters::default();
        writers.sync_begins(LOG);
        let (start, end) = (Offset(0), Offset(1 << 20));
        let at_most = Duration::from_millis(250);
        let delay = writers.wrote(BULK, start, end, start);
        assert_eq!(
            delay,
            Some(Delay {
                end,
                rests: 0,
                at_most
            })
        );

        for inode in 10..1000 {
            writers.wrote(Access { inode, ..BULK }, start, Offset(100), start);
        }
        assert_eq!(writers.files.len(), FILES_MAX);
    }
}
