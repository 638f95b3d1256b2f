//! Writes applied batches to the state store in the background: an answer waits for the log of a majority, not for the store.
//!
//! Batches that arrive within [`GATHER_FOR`] are written as one, or at once when somebody waits to read them. A store that stalls
//! delays applying only when [`QUEUED_BYTES_MAX`] are waiting, and never delays anything else.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};

use super::{StateBatch, StateStore};
use crate::env::{sync::Mutex, task, time};
use crate::storage::{StorageError, WriteGate, wal::Wal};

/// How long the first batch waits for others, if nobody wants to read it. Many small batches would rewrite the same records again
/// and again, and make a separate key for every few bytes.
const GATHER_FOR: Duration = Duration::from_millis(100);
/// Most bytes that wait to be written.
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// Most bytes that are written as one; the last batch may exceed it.
const WRITTEN_BYTES_MAX: usize = 4 << 20;
/// Least bytes that a batch counts as.
const BATCH_BYTES_MIN: usize = 4 << 10;
/// A slow write is forgotten over so many times its duration, and within about a minute.
const FADE_FACTOR: u32 = 16;
const REMEMBERED_MAX: Duration = Duration::from_secs(4);

/// Writes batches to a store in call order. Cheap to clone; all clones are one writer, which ends with the last of them.
#[derive(Debug, Clone)]
pub struct StateWriter {
    /// Bounded by `room`.
    queue: mpsc::UnboundedSender<Queued>,
    room: Arc<Semaphore>,
    progress: Arc<Progress>,
    gate: WriteGate,
}

/// Progress of the writer, as log indexes: everything before them.
#[derive(Debug)]
struct Progress {
    written: watch::Sender<u64>,
    /// The index up to which somebody waits to read.
    wanted: watch::Sender<u64>,
    times: Mutex<WriteTimes>,
}

/// How long writes take. Most only reach memory, so the last one says little about the disk.
#[derive(Debug, Default)]
struct WriteTimes {
    /// When the write began that is under way.
    since: Option<time::Instant>,
    /// What [`Self::recent`] was at the end of the last write, and when that was.
    slowest: Option<(Duration, time::Instant)>,
}

impl WriteTimes {
    fn begin(&mut self) {
        self.since = Some(time::Instant::now());
    }

    fn end(&mut self) {
        self.slowest = Some((self.recent().min(REMEMBERED_MAX), time::Instant::now()));
        self.since = None;
    }

    fn running(&self) -> Duration {
        self.since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn recent(&self) -> Duration {
        let faded = self
            .slowest
            .map(|(took, at)| took.saturating_sub(at.elapsed() / FADE_FACTOR));
        faded.unwrap_or_default().max(self.running())
    }
}

impl Progress {
    fn want(&self, end: u64) {
        self.wanted.send_if_modified(|wanted| {
            let is_more = end > *wanted;
            *wanted = end.max(*wanted);
            is_more
        });
    }

    /// Resolves when somebody waits for a batch that is not written yet.
    async fn is_wanted(&self) {
        let written = *self.written.borrow();
        // `self` holds the sender, so it cannot have been dropped.
        let _ = self.wanted.subscribe().wait_for(|end| *end > written).await;
    }
}

/// A queued batch, and the log index after its last entry.
#[derive(Debug)]
struct Queued {
    batch: StateBatch,
    end: u64,
    /// One permit for each byte it counts as; released when it is written.
    room: OwnedSemaphorePermit,
}

impl StateWriter {
    /// Starts the writer for a store that already has everything before the log index `end`. Must be called inside a runtime. The
    /// first failed write closes the gate of `wal`, the log that the batches come from.
    #[must_use]
    pub fn start(store: &Arc<dyn StateStore>, end: u64, wal: Wal) -> Self {
        let gate = wal.gate().clone();
        let progress = Arc::new(Progress {
            written: watch::Sender::new(end),
            wanted: watch::Sender::new(end),
            times: Mutex::default(),
        });
        let (queue, queued) = mpsc::unbounded_channel();
        // Only a weak reference, so that the store is closed as soon as nobody else needs it.
        let store = Arc::downgrade(store);
        task::spawn(run(store, queued, progress.clone(), wal));
        Self {
            queue,
            room: Arc::new(Semaphore::new(QUEUED_BYTES_MAX)),
            progress,
            gate,
        }
    }

    /// Queues a batch of entries applied before the log index `end`. Waits while too much is queued.
    ///
    /// # Errors
    /// When an earlier write has failed.
    pub async fn write(&self, batch: StateBatch, end: u64) -> Result<(), StorageError> {
        let bytes = batch.bytes().clamp(BATCH_BYTES_MIN, QUEUED_BYTES_MAX);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let room = self.room.clone().acquire_many_owned(permits).await;
        self.gate.check()?;
        let room = room.map_err(|_| StorageError::Closed)?;
        let sent = self.queue.send(Queued { batch, end, room });
        sent.map_err(|_| StorageError::Closed)?;
        if self.room.available_permits() < QUEUED_BYTES_MAX - WRITTEN_BYTES_MAX {
            self.progress.want(end);
        }
        Ok(())
    }

    /// Waits until everything before the log index `end` can be read from the store.
    ///
    /// # Errors
    /// When writing has failed: it will never be there.
    pub async fn reach(&self, end: u64) -> Result<(), StorageError> {
        self.progress.want(end);
        let mut written = self.progress.written.subscribe();
        tokio::select! {
            biased;
            _ = written.wait_for(|written| *written >= end) => Ok(()),
            reason = self.gate.closed() => Err(StorageError::GateClosed { reason }),
        }
    }

    /// The log index before which everything can be read from the store.
    #[must_use]
    pub fn written(&self) -> u64 {
        *self.progress.written.borrow()
    }

    /// How long the write has taken that is under way; zero without one.
    pub(crate) fn writing_for(&self) -> Duration {
        self.progress.times.lock().running()
    }

    /// How long the slowest of the recent writes has taken, including one that is under way.
    pub(crate) fn write_time(&self) -> Duration {
        self.progress.times.lock().recent()
    }

    /// Takes note that the whole store was replaced by one that ends before `end`. Nothing may be queued.
    pub fn replaced(&self, end: u64) {
        self.progress.written.send_replace(end);
    }
}

async fn run(
    store: Weak<dyn StateStore>,
    mut queue: mpsc::UnboundedReceiver<Queued>,
    progress: Arc<Progress>,
    wal: Wal,
) {
    while let Some(Queued {
        mut batch,
        mut end,
        mut room,
    }) = queue.recv().await
    {
        let _ = time::timeout(GATHER_FOR, progress.is_wanted()).await;
        while room.num_permits() < WRITTEN_BYTES_MAX
            && let Ok(later) = queue.try_recv()
        {
            batch.extend(later.batch);
            end = later.end;
            room.merge(later.room);
        }
        let Some(store) = store.upgrade() else {
            return;
        };
        if wal.gate().check().is_err() {
            continue;
        }
        batch.find_in(&wal);
        progress.times.lock().begin();
        let written = task::blocking(move || store.write(batch)).await;
        progress.times.lock().end();
        match written {
            Ok(()) => {
                progress.written.send_replace(end);
            }
            Err(error) => wal.gate().close(&error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rules::State,
        storage::{state::open_in_memory, wal::WalOptions},
    };
    use bytes::Bytes;

    fn open(dir: &std::path::Path) -> (Arc<dyn StateStore>, StateWriter, WriteGate) {
        let store = open_in_memory(&dir.join("state"));
        let gate = WriteGate::new();
        let log = Wal::open(&dir.join("log"), WalOptions::default(), gate.clone());
        let writer = StateWriter::start(&store, 0, log.unwrap().0);
        (store, writer, gate)
    }

    fn batch(mark: u64) -> StateBatch {
        let mark = Bytes::copy_from_slice(&mark.to_le_bytes());
        StateBatch::of(&State::default(), Vec::new(), mark)
    }

    #[tokio::test]
    async fn what_was_queued_is_in_the_store_once_it_is_reached() {
        let dir = tempfile::tempdir().unwrap();
        let (store, writer, _) = open(dir.path());
        for index in 1..=100 {
            writer.write(batch(index), index).await.unwrap();
        }
        writer.reach(100).await.unwrap();
        let applied = store.applied().unwrap().unwrap();
        assert_eq!(applied, Bytes::copy_from_slice(&100_u64.to_le_bytes()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_write_counts_for_a_while_although_fast_ones_follow() {
        let (mut times, second) = (WriteTimes::default(), Duration::from_secs(1));
        times.begin();
        time::sleep(2 * second).await;
        assert_eq!(times.recent(), 2 * second);
        times.end();

        time::sleep(FADE_FACTOR * second).await;
        times.begin();
        times.end();
        assert_eq!((times.recent(), times.running()), (second, Duration::ZERO));

        times.begin();
        time::sleep(3600 * second).await;
        times.end();
        time::sleep(FADE_FACTOR * REMEMBERED_MAX).await;
        assert_eq!(times.recent(), Duration::ZERO);
    }

    #[tokio::test]
    async fn after_a_failure_nobody_waits_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let (_store, writer, gate) = open(dir.path());
        gate.close("the disk is gone");
        assert!(writer.write(batch(1), 1).await.is_err());
        assert!(writer.reach(1).await.is_err());
    }
}
