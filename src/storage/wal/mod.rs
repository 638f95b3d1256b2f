//! The Raft log on disk: entries, votes, and committed, truncate and purge marks, as one ordered stream of records in recycled
//! segments. The log does not interpret its entries.
//!
//! Order and durability:
//!
//! - Calls take effect in memory at once, and go to disk in call order, none overtaking another. That is what Raft
//!   needs most: a vote is not durable before the entries that were appended before it.
//! - One writer thread gathers what is queued, writes once, syncs once, then answers: callbacks and tickets in call
//!   order, after the sync that covers them and never before.
//! - The first failed write or sync closes the [`WriteGate`]: what is queued and what comes later gets an error. Nothing
//!   is tried again.
//! - Recovery tells a torn tail (written but never synced: cut silently) from damage (synced, and now missing or changed:
//!   [`StorageError::Damaged`]). It knows damage by a later record that vouches for the place, by a later segment, or by
//!   `MARKER`. Only what was synced after the last mark, usually 50 ms before a kill, cannot be told from a torn tail.
//!
//! | module | owns |
//! | --- | --- |
//! | `record` | bytes of one record |
//! | `segment` | files of the directory, the block a segment begins with |
//! | `marker` | how far the log was synced |
//! | `active` | the segment that is written to |
//! | `index` | what the records say, and where each entry is |
//! | `writer` | the writer: batches, segments, recycling |
//! | `block_buffer` | what a batch gathers, in whole blocks |
//! | `reader` | entries from disk, verified |
//! | `upkeep` | finding corrupt segments, and getting rid of them and of spare ones |
//! | `zero_fill` | preparing a spare segment |
//! | `background_reads` | downloads that yield to commits |
//! | `recovery` | from files to a log, or to a reason why not |
//! | `log_end` | the vote and the last entry of a corrupt log |
//! | `salvage` | what can still be read of a damaged log, for a new cluster |

mod active;
mod background_reads;
mod block_buffer;
mod index;
mod log_end;
mod marker;
mod memory;
mod reader;
mod record;
mod recovery;
mod request;
mod salvage;
mod segment;
#[cfg(test)]
mod tests;
mod upkeep;
mod writer;
mod zero_fill;

use std::fmt;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;

use self::index::MaxByIndex;
pub(crate) use self::log_end::LogEnd;
use self::memory::SharedLog;
pub(crate) use self::recovery::RecoveryReport;
pub(crate) use self::salvage::shadow_log;
pub(crate) use self::salvage::{cut_at_damage, link_log};
use self::segment::Segment;
pub(crate) use self::segment::give_back;
pub(crate) use self::upkeep::corruption;
pub(crate) use self::zero_fill::{STEP_BYTES, ZeroFill};
use self::{request::Request, writer::Writer};
use super::{StorageError, WriteGate, running_reads};
use crate::codec::CheckedBytes;
use crate::env::limits;
use crate::env::task::{self, BatchLimits, QueueError, Wake, WorkerQueue, spawn_worker};

/// The longest payload of one entry, in bytes.
pub(crate) const ENTRY_BYTES_MAX: usize = 2 << 20;

/// The longest segment that can be asked for, in bytes.
pub(crate) const SEGMENT_BYTES_MAX: usize = 120 << 20;

/// Requests that one batch gathers at most.
const BATCH_REQUESTS_MAX: usize = 4096;

/// A Raft group. Every record carries one, so that several groups can share a node later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct GroupId(pub u32);

impl GroupId {
    /// The only group there is yet.
    pub(crate) const ONLY: Self = Self(0);
}

/// The identity of a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct LogId {
    /// The term of the leader that made it.
    pub term: u64,
    /// That leader.
    pub node_id: u64,
    /// Its place in the log.
    pub index: u64,
}

/// A vote: the leader that this node voted for, or follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Vote {
    /// The term.
    pub term: u64,
    /// The candidate, or leader.
    pub node_id: u64,
    /// Whether a majority voted for it.
    pub committed: bool,
}

/// One entry. The log does not look into `kind` and `payload`.
#[derive(Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Its identity.
    pub log_id: LogId,
    /// Tells the caller how to read the payload.
    pub kind: u8,
    /// At most [`ENTRY_BYTES_MAX`] bytes.
    pub payload: CheckedBytes,
}

impl fmt::Debug for LogEntry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("LogEntry")
            .field("log_id", &self.log_id)
            .field("kind", &self.kind)
            .field("bytes", &self.payload.len())
            .finish()
    }
}

/// Called once, on the writer's thread: with `Ok` after the sync, else with the failure. Must not block.
pub(crate) type OnDurable = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Called after each sync of the log, with the time that the sync and the writes before it took, and the number of bytes made
/// durable.
pub(crate) type OnSync = Arc<dyn Fn(Duration, usize) + Send + Sync>;

/// Settings and bounds of a log.
#[derive(Clone)]
pub struct WalOptions {
    /// Length after which a new segment begins, in bytes; at least 8 KiB, at most 120 MiB. A single record may exceed it.
    pub segment_bytes: usize,
    /// Most bytes that one write gathers.
    pub batch_bytes_max: usize,
    /// Payload bytes of durable entries that are kept in memory for readers.
    pub cache_bytes_max: usize,
    /// Most requests that may wait for the writer. A caller beyond that gets [`StorageError::QueueFull`].
    pub queue_len: usize,
    /// The state has the entries up to this index: the log need not, where some of them are gone.
    pub applied: Option<u64>,
    /// Called after each sync.
    pub on_sync: Option<OnSync>,
    /// Makes this many syncs succeed, then one fail; for tests.
    #[cfg(test)]
    pub(crate) syncs_before_failure: Option<Arc<std::sync::atomic::AtomicI64>>,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            batch_bytes_max: 8 << 20,
            cache_bytes_max: 64 << 20,
            queue_len: 16_384,
            applied: None,
            on_sync: None,
            #[cfg(test)]
            syncs_before_failure: None,
        }
    }
}

impl fmt::Debug for WalOptions {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("WalOptions")
            .field("segment_bytes", &self.segment_bytes)
            .field("batch_bytes_max", &self.batch_bytes_max)
            .field("cache_bytes_max", &self.cache_bytes_max)
            .field("queue_len", &self.queue_len)
            .finish_non_exhaustive()
    }
}

impl WalOptions {
    fn check(&self) -> Result<(), StorageError> {
        let bad = |name, value, allowed: &str| {
            Err(StorageError::BadOption {
                name,
                value,
                allowed: allowed.into(),
            })
        };
        if !(8 << 10..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            return bad("segment_bytes", self.segment_bytes, "8 KiB to 120 MiB");
        }
        if !(4 << 10..=64 << 20).contains(&self.batch_bytes_max) {
            return bad("batch_bytes_max", self.batch_bytes_max, "4 KiB to 64 MiB");
        }
        if self.queue_len == 0 {
            return bad("queue_len", self.queue_len, "1 or more");
        }
        Ok(())
    }
}

const _: () = assert!(
    SEGMENT_BYTES_MAX + record::RECORD_BYTES_MAX <= record::SEGMENT_BYTES_MAX as usize,
    "the last record of the longest segment still has an offset"
);

/// The content of a log when it was opened.
#[derive(Debug, Clone)]
pub struct Recovered {
    /// The newest vote.
    pub vote: Option<Vote>,
    /// The newest committed mark, no further than the last entry that is there.
    pub committed: Option<LogId>,
    /// The newest purge.
    pub last_purged: Option<LogId>,
    /// The first entry that is there.
    pub first_log_id: Option<LogId>,
    /// The last entry that is there, or else `last_purged`.
    pub last_log_id: Option<LogId>,
    /// What recovery found.
    pub report: RecoveryReport,
}

/// Where the payload of a durable entry is on this disk. While this is held, the segment keeps its file name.
#[derive(Debug, Clone)]
pub struct PayloadPlace {
    segment: Arc<Segment>,
    /// Offset of the payload's first byte in the segment.
    pub offset: u32,
}

impl PayloadPlace {
    /// The segment's random number, drawn when it was begun; no other segment has it, on any node.
    #[must_use]
    pub fn segment(&self) -> u64 {
        self.segment.generation.secret
    }

    /// The segment's file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.segment.path
    }
}

/// Figures of an open log, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WalStats {
    /// Length of all segments and spares, in bytes.
    pub bytes_on_disk: u64,
    /// Segments that hold records.
    pub segments: usize,
    /// Segments that wait to be used again.
    pub spares: usize,
    /// Bytes made durable since the log was opened.
    pub synced_bytes: u64,
    /// Syncs since the log was opened, without those of the marker.
    pub syncs: u64,
    /// Payload bytes that are queued and not durable yet.
    pub queued_bytes: usize,
}

/// A handle to the log; clones share it. No method blocks on the disk except [`entries`](Self::entries), which may read.
/// The writer ends when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Wal {
    dir: Arc<Path>,
    shared: Arc<SharedLog>,
    queue: WorkerQueue<Request>,
}

impl Wal {
    /// Opens the log in `dir`, or begins one if there is none. Blocks while it reads the log. In a simulation it must be called
    /// inside a runtime. On return the whole log is durable, including anything that earlier runs wrote and never synced.
    pub fn open(
        dir: &Path,
        mut options: WalOptions,
        gate: WriteGate,
    ) -> Result<(Self, Recovered), StorageError> {
        options.check()?;
        // Under a file size limit shorter segments still take votes and removals.
        let allowed = usize::try_from(limits::file_bytes() / 2).unwrap_or(usize::MAX);
        options.segment_bytes = options.segment_bytes.min(allowed);
        let log = recovery::recover(dir, options.applied)?;
        let (last, absent_through) = (log.index.last, log.absent_through);
        let recovered = Recovered {
            vote: log.index.vote,
            // Entries are committed and applied without waiting for the local sync, so the mark may have outlived the entries.
            committed: log
                .index
                .committed
                .zip(last)
                .map(|(mark, last)| if mark.index > last.index { last } else { mark }),
            last_purged: log.index.last_purged,
            first_log_id: log.index.first_log_id(),
            last_log_id: last,
            report: log.report.clone(),
        };
        let limits = BatchLimits {
            items_max: BATCH_REQUESTS_MAX,
            weight_max: options.batch_bytes_max,
        };
        let queue_len = options.queue_len;
        let shared = Arc::new(SharedLog::new(gate, &options, &recovered));
        let writer = Writer::start(dir, log, shared.clone(), options)?;
        let queue = spawn_worker("log-writer", queue_len, limits, writer)
            .map_err(StorageError::io("start", dir))?;
        let this = Self {
            dir: dir.into(),
            shared,
            queue,
        };
        if let Some(through) = absent_through {
            this.purge(through)?;
        }
        Ok((this, recovered))
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The gate that the first failed write closes, whether of this log or of anything else that shares the gate.
    #[must_use]
    pub fn gate(&self) -> &WriteGate {
        &self.shared.gate
    }

    /// Appends consecutive entries; the first one follows [`last_log_id`](Self::last_log_id) (an empty log takes any).
    /// They can be read when this returns; `on_durable` is called after their sync. If this fails, nothing was
    /// appended and `on_durable` is dropped uncalled.
    ///
    /// The caller bounds what is queued: see [`room`](Self::room).
    pub fn append(
        &self,
        entries: Vec<LogEntry>,
        on_durable: OnDurable,
    ) -> Result<(), StorageError> {
        self.append_as(entries, false, on_durable).map(drop)
    }

    /// The same. Entries that only renew leases (`is_routine`) are synced like all others, but the
    /// marker and the committed mark get no syncs for them. The writer is woken when the result is dropped.
    pub(crate) fn append_as(
        &self,
        entries: Vec<LogEntry>,
        is_routine: bool,
        on_durable: OnDurable,
    ) -> Result<Wake, StorageError> {
        let mut memory = self.shared.lock();
        memory.check_open()?;
        memory.check_append(&entries)?;
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        let serial = memory.serial + entries.len() as u64;
        self.shared.add_queued(bytes);
        let request = Request::Append {
            entries: entries.clone(),
            is_routine,
            serial,
            bytes,
            on_durable,
        };
        let queued = self.queue.try_send_without_waking(request);
        let wake = queued.map_err(|error| {
            self.shared.take_queued(bytes);
            self.refusal(error)
        })?;
        memory.append(entries);
        if !is_routine {
            self.shared.background_reads.note_append(bytes);
        }
        Ok(wake)
    }

    /// Saves a vote. The ticket resolves when the vote is durable, and everything before it too.
    pub fn save_vote(&self, vote: Vote) -> Durable {
        let (ticket, done) = Durable::new();
        let mut memory = self.shared.lock();
        match memory
            .check_open()
            .and_then(|()| self.send(Request::Vote { vote, done }))
        {
            Ok(()) => {
                memory.vote = Some(vote);
                ticket
            }
            Err(error) => Durable::failed(error),
        }
    }

    /// Saves how far the log is committed: a hint for the next start, written to disk together with the next record.
    pub fn save_committed(&self, committed: Option<LogId>) -> Result<(), StorageError> {
        let mut memory = self.shared.lock();
        memory.check_open()?;
        memory.committed = committed;
        Ok(())
    }

    /// Waits while too many appended entries are not durable: this disk is slower than the callers, who can continue with a
    /// majority of other nodes. Returns at once when writing has ended; the append then says why.
    pub async fn room(&self) {
        self.shared.room().await;
    }

    /// How long nothing was synced although entries are waiting for it.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        self.shared.lock().stalled_for()
    }

    /// How long a sync takes: the last one, or what is waited for now if that is longer.
    pub(crate) fn sync_time(&self) -> Duration {
        let memory = self.shared.lock();
        let running = memory.syncing_since.map(|since| since.elapsed());
        memory.last_sync.max(running.unwrap_or_default())
    }

    /// The newest vote that is on the disk.
    pub(crate) fn durable_vote(&self) -> Option<Vote> {
        self.shared.lock().disk.vote
    }

    /// Drops the entries after `after`, or all of them. Readers see that at once; on disk it comes before anything called later.
    pub fn truncate_after(&self, after: Option<LogId>) -> Result<(), StorageError> {
        let mut memory = self.shared.lock();
        memory.check_open()?;
        let after = after.max_by_index(memory.last_purged);
        let keeps_all = match (after, memory.last) {
            (_, None) => true,
            (Some(after), Some(last)) => after.index >= last.index,
            (None, Some(_)) => false,
        };
        if keeps_all {
            return Ok(());
        }
        self.send(Request::TruncateAfter(after))?;
        memory.truncate_after(after);
        Ok(())
    }

    /// Drops the entries up to and including `through`. If that is past the last entry, the log is empty and continues after
    /// `through`. Readers see that at once; segments are reused once it is durable.
    pub fn purge(&self, through: LogId) -> Result<(), StorageError> {
        let mut memory = self.shared.lock();
        memory.check_open()?;
        if memory
            .last_purged
            .is_some_and(|purged| purged.index >= through.index)
        {
            return Ok(());
        }
        self.send(Request::Purge(through))?;
        memory.purge(through);
        Ok(())
    }

    /// The newest vote that was saved, durable or not.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.shared.lock().vote
    }

    /// Whether nothing was ever written: no vote, no entry, no purge.
    #[must_use]
    pub fn is_pristine(&self) -> bool {
        let memory = self.shared.lock();
        memory.vote.is_none() && memory.last.is_none()
    }

    /// The newest committed mark.
    #[must_use]
    pub fn committed(&self) -> Option<LogId> {
        self.shared.lock().committed
    }

    /// The newest purge.
    #[must_use]
    pub fn last_purged(&self) -> Option<LogId> {
        self.shared.lock().last_purged
    }

    /// The first entry that is held.
    #[must_use]
    pub fn first_log_id(&self) -> Option<LogId> {
        self.shared.lock().first_log_id()
    }

    /// The last entry, durable or not; if the log is empty, the last one purged.
    #[must_use]
    pub fn last_log_id(&self) -> Option<LogId> {
        self.shared.lock().last
    }

    /// The last entry that is durable; if no entry is held, the last one purged.
    #[must_use]
    pub fn last_durable(&self) -> Option<LogId> {
        self.shared.lock().disk.last
    }

    /// The identity of the entry with this index, without reading the disk; `None` if it is not held.
    #[must_use]
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.shared.lock().log_id(index)
    }

    /// Bytes on disk of the durable entries after `index`, or with `None` of all entries held.
    #[must_use]
    pub fn bytes_after(&self, index: Option<u64>) -> u64 {
        self.shared.lock().disk.bytes_after(index)
    }

    /// How many entries the log can hold before its index takes more memory than its cache may.
    pub(crate) fn indexed_entries_max(&self) -> u64 {
        (self.shared.cache_bytes_max / index::BYTES_PER_ENTRY) as u64
    }

    /// Reads entries of `range`, in order: as many as fit `bytes_max` payload bytes, but at least one (unless the range is
    /// empty). Recent ones come from memory, others from disk, verified, on a thread that may block. An index that is not held is
    /// [`StorageError::NotHeld`]; bytes that do not verify are [`StorageError::Damaged`] and are never returned.
    pub async fn entries(
        &self,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let plan = self.shared.lock().plan(range, bytes_max)?;
        match plan {
            memory::Plan::Cached(entries) => Ok(entries),
            memory::Plan::OnDisk(spans) => {
                let last = spans.last().map_or(0, reader::Span::last_index);
                let read =
                    task::blocking(move || running_reads::watch(|| reader::read(&spans))).await;
                if let Err(error) = &read {
                    self.report_failed_read(last, error)?;
                }
                read
            }
        }
    }

    /// Where the payload of an entry is on disk; `None` when it is not durable yet, or no longer held. Those bytes never change.
    /// A purge does not reuse a segment that has a second file name (a hard link) by then, so that link keeps the bytes.
    #[must_use]
    pub fn place(&self, log_id: LogId) -> Option<PayloadPlace> {
        let memory = self.shared.lock();
        let location = memory.disk.location(log_id.index)?;
        // IMPORTANT: the disk may still have another entry at this index, whose truncation is not written yet.
        if (location.term, location.node_id) != (log_id.term, log_id.node_id) {
            return None;
        }
        Some(PayloadPlace {
            segment: memory.segments.get(&location.sequence)?.clone(),
            offset: location.offset + record::ENTRY_PAYLOAD_AT,
        })
    }

    /// Starts a new segment if the current one has a second file name by now. When the ticket resolves, no segment that had one
    /// before changes any more.
    pub fn seal_shared(&self) -> Durable {
        let (ticket, done) = Durable::new();
        let memory = self.shared.lock();
        match memory
            .check_open()
            .and_then(|()| self.send(Request::SealShared { done }))
        {
            Ok(()) => ticket,
            Err(error) => Durable::failed(error),
        }
    }

    /// Payload bytes that are appended and not durable yet.
    #[must_use]
    pub fn queued_bytes(&self) -> usize {
        self.shared.queued_bytes()
    }

    /// Current figures, for metrics.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        self.shared.stats()
    }

    /// Refuses further requests. The ticket resolves when everything queued is durable, and `MARKER` says so.
    pub fn close(&self) -> Durable {
        let (ticket, done) = Durable::new();
        let mut memory = self.shared.lock();
        match memory
            .check_open()
            .and_then(|()| self.send(Request::Close { done }))
        {
            Ok(()) => {
                memory.closed = true;
                ticket
            }
            Err(error) => Durable::failed(error),
        }
    }

    fn send(&self, request: Request) -> Result<(), StorageError> {
        self.queue.try_send(request).map_err(|it| self.refusal(it))
    }

    fn refusal(&self, error: QueueError) -> StorageError {
        match error {
            QueueError::Full => StorageError::QueueFull {
                queued_max: self.shared.queue_len,
            },
            QueueError::Ended => self.shared.ended(),
        }
    }
}

/// Whether a directory holds a log.
pub(super) fn has_segments(dir: &Path) -> Result<bool, StorageError> {
    Ok(!segment::list(dir)?.segments.is_empty())
}

/// Whether nothing was ever written to the log in `dir`; reads all of it.
pub(super) fn is_pristine_in(dir: &Path) -> Result<bool, StorageError> {
    let index = recovery::recover(dir, None)?.index;
    Ok(index.vote.is_none() && index.last.is_none())
}

/// A ticket: resolves when something is durable, or with the failure. Dropping it changes nothing.
#[derive(Debug)]
#[must_use = "durable only when awaited"]
pub struct Durable {
    done: oneshot::Receiver<Result<(), StorageError>>,
}

impl Durable {
    fn new() -> (Self, oneshot::Sender<Result<(), StorageError>>) {
        let (sender, done) = oneshot::channel();
        (Self { done }, sender)
    }

    fn failed(error: StorageError) -> Self {
        let (ticket, done) = Self::new();
        // The receiver is held above, so that this cannot fail.
        let _ = done.send(Err(error));
        ticket
    }
}

impl Future for Durable {
    type Output = Result<(), StorageError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.done).poll(context).map(|answer| {
            answer.unwrap_or_else(|_| {
                Err(StorageError::GateClosed {
                    reason: "the thread that writes the Raft log has exited".into(),
                })
            })
        })
    }
}
