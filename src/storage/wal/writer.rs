//! The log's only writer: takes requests in order, turns a batch into one write and one sync, answers, and recycles segments.

use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::active::{Active, begin_segment, chain, resume_segment};
use super::block_buffer::BlockBuffer;
use super::index::{Location, MaxByIndex};
use super::marker::{Marker, MarkerFile};
use super::memory::SharedLog;
use super::record::{LogState, Record, encode, encoded_bytes};
use super::recovery::RecoveredLog;
use super::request::{Done, Request};
use super::segment::{SPARES_MAX, Segment, given_back, remove, rename_if_room, spare_path};
use super::{GroupId, LogEntry, LogId, OnDurable, Vote, WalOptions};
use crate::env::task::{BatchWorker, IDLE_AFTER};
use crate::env::{fs, time};
use crate::planted::{self, Bug};
use crate::storage::{StorageError, disk_failed};

/// The marker is written with the first batch after this time, and when the log is idle.
const MARKER_EVERY: Duration = IDLE_AFTER;
/// On a slow disk, so many syncs are left to appends between two markers.
const SYNCS_PER_MARKER: u32 = 8;

/// A write of at most this many bytes that makes a file longer adds zeros, the more the longer writes have been small: a sync that makes a file
/// longer takes the file system several times as long as one that overwrites, and small appends would make it longer each time.
/// Large ones pay for it anyhow. A database's commit of a few pages counts as small.
pub(super) const SMALL_WRITE_BYTES: usize = 48 << 10;
/// A commit waits for these zeros. With 1 MiB it took eight times as long as the others, often enough to set the p99.
const AHEAD_BYTES_MAX: usize = 128 << 10;

/// A request that was written and waits for its sync.
enum Outcome {
    Appended {
        locations: Vec<(LogId, Location)>,
        serial: u64,
        bytes: usize,
        on_durable: OnDurable,
    },
    Voted {
        vote: Vote,
        done: Done,
    },
    Committed(Option<LogId>),
    Truncated(Option<LogId>),
    Purged(LogId),
    Sealed {
        done: Done,
    },
    Closed {
        done: Done,
    },
}

pub(super) struct Writer {
    dir: PathBuf,
    options: WalOptions,
    shared: Arc<SharedLog>,
    active: Active,
    /// The state after all records so far, synced or not: a new segment begins with it.
    head: LogState,
    /// Whether segments are written past the page cache.
    direct: bool,
    buffer: BlockBuffer,
    /// How long the writes took since the last sync.
    unsynced_writing: Duration,
    /// Bytes of the small writes since the last large one.
    small_bytes: usize,
    /// The longest payload in the buffer.
    longest_entry: usize,
    outcomes: Vec<Outcome>,
    /// Whether a request is waiting for a sync.
    sync_wanted: bool,
    marker: MarkerFile,
    marked: Marker,
    marked_at: time::Instant,
    /// Whether only routine entries were written since the log was last idle.
    is_settled: bool,
    /// The last entry that is not routine. The log is not settled before that is marked as committed.
    last_data_index: u64,
    /// Truncations written so far.
    truncations: u64,
    spares: Vec<(PathBuf, u64)>,
    /// The segments up to this sequence may have bad sectors, and are not reused.
    renewed_sequence: u64,
    /// Purged segments that a reader may still be using.
    retired: Vec<Arc<Segment>>,
    /// Set after the first failure and after a close: nothing is written any more.
    stopped: bool,
}

impl Writer {
    /// Takes over a recovered log; if it is new, creates its first segment durably.
    pub(super) fn start(
        dir: &Path,
        log: RecoveredLog,
        shared: Arc<SharedLog>,
        options: WalOptions,
    ) -> Result<Self, StorageError> {
        let RecoveredLog {
            index,
            segments,
            active,
            marker,
            marked,
            spares,
            retired,
            ..
        } = log;
        let head = LogState {
            vote: index.vote,
            committed: index.committed,
            last_purged: index.last_purged,
            last: index.last,
            previous_end: 0,
        };
        let direct = fs::takes_direct_io(dir);
        tracing::debug!(dir = %dir.display(), past_the_page_cache = direct, "writing the log");
        let mut buffer = BlockBuffer::default();
        let is_new = active.is_none();
        let active = match active {
            Some(active) => resume_segment(active, direct, &mut buffer)?,
            None => begin_segment(dir, 1, None, &head, direct, &mut buffer)?,
        };
        {
            let mut memory = shared.lock();
            memory.disk = index;
            memory.segments = segments;
            memory
                .segments
                .insert(active.segment.generation.sequence, active.segment.clone());
        }
        let mut writer = Self {
            dir: dir.to_owned(),
            options,
            shared,
            active,
            head,
            direct,
            buffer,
            unsynced_writing: Duration::ZERO,
            small_bytes: 0,
            longest_entry: 0,
            outcomes: Vec::new(),
            sync_wanted: is_new,
            marker,
            marked,
            marked_at: time::Instant::now(),
            is_settled: false,
            last_data_index: 0,
            truncations: 0,
            spares,
            retired,
            renewed_sequence: 0,
            stopped: false,
        };
        // A committed mark that was withdrawn must not hold again when the log has grown past it with other entries.
        let clamped = writer.shared.lock().committed;
        if clamped != writer.head.committed {
            writer.put(&Record::Committed(clamped))?;
            writer.head.committed = clamped;
        }
        writer.flush_buffer()?;
        writer.sync_active()?;
        writer.mark()?;
        writer.release()?;
        Ok(writer)
    }

    fn note_unless_routine(&mut self, request: &Request) {
        match request {
            Request::Append {
                is_routine: true, ..
            }
            | Request::RemoveSpare => return,
            Request::Append { entries, .. } => {
                self.last_data_index = entries.last().map_or(0, |it| it.log_id.index)
            }
            _ => {}
        }
        self.is_settled = false;
    }

    fn take(&mut self, request: Request) -> Result<(), StorageError> {
        self.note_unless_routine(&request);
        match request {
            Request::Append {
                entries,
                serial,
                bytes,
                on_durable,
                ..
            } => {
                let mut locations = Vec::with_capacity(entries.len());
                let written = self.put_entries(&entries, &mut locations);
                self.outcomes.push(Outcome::Appended {
                    locations,
                    serial,
                    bytes,
                    on_durable,
                });
                self.sync_wanted = true;
                written
            }
            Request::Vote { vote, done } => {
                self.outcomes.push(Outcome::Voted { vote, done });
                if !planted::has(Bug::VoteNotSynced) {
                    self.sync_wanted = true;
                    self.put(&Record::Vote(vote))?;
                }
                self.head.vote = Some(vote);
                Ok(())
            }
            Request::TruncateAfter(after) => {
                self.outcomes.push(Outcome::Truncated(after));
                self.sync_wanted = true;
                self.put(&Record::TruncateAfter(after))?;
                self.head.last = after;
                self.truncations += 1;
                Ok(())
            }
            Request::Purge(through) => {
                self.outcomes.push(Outcome::Purged(through));
                self.sync_wanted = true;
                self.put(&Record::Purge(through))?;
                self.head.last_purged = Some(through);
                self.head.last = self.head.last.max_by_index(Some(through));
                Ok(())
            }
            Request::SealShared { done } => {
                self.outcomes.push(Outcome::Sealed { done });
                self.sync_wanted = true;
                let path = &self.active.segment.path;
                if fs::has_other_names(path).map_err(StorageError::io("inspect", path))? {
                    self.seal()?;
                }
                Ok(())
            }
            Request::Renew => self.renew(),
            Request::RemoveSpare => self.remove_a_spare(),
            Request::Close { done } => {
                self.outcomes.push(Outcome::Closed { done });
                self.sync_wanted = true;
                Ok(())
            }
        }
    }

    /// Writes how far the log is committed, but no further than it is written. This is not queued like other requests: a majority
    /// goes on committing while this disk hangs, and only the newest mark counts.
    fn put_committed(&mut self) -> Result<(), StorageError> {
        let committed = {
            let memory = self.shared.lock();
            // IMPORTANT: until the truncation is written, too, the committed entries may belong to another history than the
            // written ones.
            if memory.truncations != self.truncations {
                return Ok(());
            }
            memory.committed
        };
        let mark = match (committed, self.head.last) {
            (Some(committed), Some(last)) if committed.index > last.index => Some(last),
            (_, None) => None,
            (committed, _) => committed,
        };
        if mark == self.head.committed {
            return Ok(());
        }
        self.outcomes.push(Outcome::Committed(mark));
        self.put(&Record::Committed(mark))?;
        self.head.committed = mark;
        Ok(())
    }

    fn put_entries(
        &mut self,
        entries: &[LogEntry],
        locations: &mut Vec<(LogId, Location)>,
    ) -> Result<(), StorageError> {
        for entry in entries {
            let LogId { term, node_id, .. } = entry.log_id;
            self.longest_entry = self.longest_entry.max(entry.payload.len());
            let (sequence, offset, bytes) = self.put(&Record::Entry {
                log_id: entry.log_id,
                kind: entry.kind,
                payload: &entry.payload,
            })?;
            let location = Location {
                term,
                node_id,
                sequence,
                offset,
                bytes,
            };
            locations.push((entry.log_id, location));
            self.head.last = Some(entry.log_id);
        }
        Ok(())
    }

    /// Encodes a record into the buffer; begins a new segment if it does not fit the current one.
    fn put(&mut self, record: &Record<'_>) -> Result<(u64, u32, u32), StorageError> {
        let bytes = encoded_bytes(record);
        let end = self.active.written as usize + self.buffer.len() + bytes;
        // A commit is quicker in a spare than in a file that must grow.
        let prefers_spare = self.small_bytes > 0
            && end as u64 > self.active.segment.file_bytes.load(Ordering::Relaxed)
            && self.shared.has_long_spare.load(Ordering::Relaxed);
        if (end > self.options.segment_bytes || prefers_spare) && self.active.has_records {
            self.roll()?;
        }
        let buffered = u32::try_from(self.buffer.len()).expect("a batch is bounded");
        let offset = self.active.written + buffered;
        let generation = self.active.segment.generation;
        let crc = encode(
            record,
            generation,
            self.active.synced,
            GroupId::ONLY,
            self.buffer.end(),
        );
        self.active.chain = chain(self.active.chain, crc);
        self.active.has_records = true;
        if self.buffer.len() >= self.options.batch_bytes_max {
            self.flush_buffer()?;
        }
        Ok((
            generation.sequence,
            offset,
            u32::try_from(bytes).expect("a record is bounded"),
        ))
    }

    fn flush_buffer(&mut self) -> Result<(), StorageError> {
        let bytes = self.buffer.len();
        if bytes == 0 {
            return Ok(());
        }
        let Active {
            segment,
            file,
            written,
            ..
        } = &mut self.active;
        let end = *written as usize + bytes;
        let grows = segment.file_bytes.load(Ordering::Relaxed) < end as u64;
        let longest_entry = mem::take(&mut self.longest_entry);
        self.small_bytes = if bytes <= SMALL_WRITE_BYTES {
            self.shared.note_small_write(bytes, longest_entry);
            self.small_bytes.saturating_add(bytes)
        } else {
            0
        };
        let ahead = if grows && bytes <= SMALL_WRITE_BYTES {
            self.small_bytes
                .saturating_mul(8)
                .min(AHEAD_BYTES_MAX)
                .min(self.options.segment_bytes.saturating_sub(end))
        } else {
            0
        };
        let began = time::Instant::now();
        let waiting = self.shared.wait_for_disk();
        let buffer = &mut self.buffer;
        let file_bytes = fs::with_room(|| buffer.write(file, *written, ahead), fs::is_full)
            .map_err(StorageError::io("write", &segment.path))?;
        drop(waiting);
        self.unsynced_writing += began.elapsed();
        segment.file_bytes.fetch_max(file_bytes, Ordering::Relaxed);
        *written = u32::try_from(end).expect("a segment is bounded");
        Ok(())
    }

    fn sync_active(&mut self) -> Result<(), StorageError> {
        let bytes = self.active.written - self.active.synced;
        if bytes == 0 {
            return Ok(());
        }
        let began = time::Instant::now();
        self.injected_failure()?;
        let path = &self.active.segment.path;
        if !planted::has(Bug::AckBeforeSync) {
            let _waiting = self.shared.wait_for_disk();
            let synced = self.active.file.sync_data();
            synced.map_err(StorageError::io("sync", path))?;
        }
        self.active.synced = self.active.written;
        self.shared
            .synced_bytes
            .fetch_add(u64::from(bytes), Ordering::Relaxed);
        self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        let took = mem::take(&mut self.unsynced_writing) + began.elapsed();
        self.shared.lock().last_sync = took;
        if let Some(on_sync) = &self.options.on_sync {
            on_sync(took, bytes as usize);
        }
        Ok(())
    }

    /// Fails in tests that want the disk to fail; otherwise does nothing.
    fn injected_failure(&self) -> Result<(), StorageError> {
        #[cfg(test)]
        if let Some(left) = &self.options.syncs_before_failure
            && left.fetch_sub(1, Ordering::Relaxed) <= 0
        {
            let error = std::io::Error::other("injected failure");
            return Err(StorageError::io("sync", &self.active.segment.path)(error));
        }
        Ok(())
    }

    /// Ends the active segment before it is full.
    fn seal(&mut self) -> Result<(), StorageError> {
        self.flush_buffer()?;
        self.active.drop_leftover()?;
        self.roll()
    }

    fn renew(&mut self) -> Result<(), StorageError> {
        self.renewed_sequence = self.active.segment.generation.sequence;
        self.seal()?;

        // The entries of the old segment may all be purged already.
        self.flush_buffer()?;
        self.sync_active()?;
        self.publish();
        self.mark()?;
        self.release()
    }

    fn take_spare(&mut self) -> Result<Option<(PathBuf, u64)>, StorageError> {
        self.shared.has_long_spare.store(false, Ordering::Relaxed);
        let spare = match self.spares.pop() {
            None => given_back(&self.dir)?,
            own => own,
        };
        self.count_spares();
        Ok(spare)
    }

    fn remove_a_spare(&mut self) -> Result<(), StorageError> {
        let spare = self.take_spare();
        let removed = spare.and_then(|spare| match spare {
            Some((path, _)) => fs::remove_file(&path).map_err(StorageError::io("remove", &path)),
            None => Ok(()),
        });
        // A lack of descriptors, for example, is no reason to stop.
        removed.or_else(|error| {
            if disk_failed(&error) {
                Err(error)
            } else {
                Ok(())
            }
        })
    }

    /// Ends the active segment and begins the next one.
    fn roll(&mut self) -> Result<(), StorageError> {
        self.flush_buffer()?;
        // IMPORTANT: the old segment must be durable as a whole, and marked so, before the new one has a file name. Recovery
        // relies on it: a segment with a successor has no torn tail.
        self.sync_active()?;
        self.mark()?;
        self.head.previous_end = self.active.written;
        let sequence = self.active.segment.generation.sequence + 1;
        let spare = self.take_spare()?;
        self.active = begin_segment(
            &self.dir,
            sequence,
            spare,
            &self.head,
            self.direct,
            &mut self.buffer,
        )?;
        self.shared
            .lock()
            .segments
            .insert(sequence, self.active.segment.clone());
        Ok(())
    }

    /// Writes the marker, durably. Everything written must be synced already, because the chain covers all records.
    fn mark(&mut self) -> Result<(), StorageError> {
        debug_assert_eq!(self.active.synced, self.active.written);
        let marker = Marker {
            sequence: self.active.segment.generation.sequence,
            offset: self.active.synced,
            chain: self.active.chain,
            last: self.head.last,
            vote: self.head.vote,
        };
        if marker != self.marked {
            let _waiting = self.shared.wait_for_disk();
            self.marker.write(marker)?;
            self.marked = marker;
        }
        self.marked_at = time::Instant::now();
        Ok(())
    }

    /// Updates the index, then answers, both in call order.
    fn publish(&mut self) {
        let mut answers = Vec::with_capacity(self.outcomes.len());
        let mut memory = self.shared.lock();
        for outcome in self.outcomes.drain(..) {
            match outcome {
                Outcome::Appended {
                    locations,
                    serial,
                    bytes,
                    on_durable,
                } => {
                    for (log_id, location) in locations {
                        let follows = memory.disk.append(log_id, location);
                        assert!(
                            follows,
                            "entry {} does not follow the log on disk",
                            log_id.index
                        );
                    }
                    memory.durable_up_to(serial);
                    self.shared.take_queued(bytes);
                    answers.push(Answer::Callback(on_durable));
                }
                Outcome::Voted { vote, done } => {
                    memory.disk.vote = Some(vote);
                    answers.push(Answer::Ticket(done));
                }
                Outcome::Committed(committed) => memory.disk.committed = committed,
                Outcome::Truncated(after) => memory.disk.truncate_after(after),
                Outcome::Purged(through) => memory.disk.purge(through),
                Outcome::Sealed { done } | Outcome::Closed { done } => {
                    answers.push(Answer::Ticket(done));
                }
            }
        }
        self.shared.evict(&mut memory);
        drop(memory);
        for answer in answers {
            answer.give(Ok(()));
        }
    }

    /// Sets segments aside that hold nothing needed any more, for reuse or removal. Their purge is durable already.
    fn release(&mut self) -> Result<(), StorageError> {
        {
            let mut memory = self.shared.lock();
            let active = self.active.segment.generation.sequence;
            let needed = memory
                .disk
                .oldest_sequence()
                .map_or(active, |oldest| oldest.min(active));
            let kept = memory.segments.split_off(&needed);
            let released = mem::replace(&mut memory.segments, kept);
            self.retired.extend(released.into_values());
        }
        let mut changed = false;
        for segment in mem::take(&mut self.retired) {
            if Arc::strong_count(&segment) > 1 {
                self.retired.push(segment); // a reader has it: next time
                continue;
            }
            changed = true;
            // IMPORTANT: a segment with a second file name holds bytes of journals for the state store, so it must not be reused.
            let is_kept = match fs::has_other_names(&segment.path) {
                // Somebody has deleted it. Nothing needs its entries any more.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                found => found.map_err(StorageError::io("inspect", &segment.path))?,
            };
            let is_sound = segment.generation.sequence > self.renewed_sequence;
            let is_wanted = self.spares.len() < SPARES_MAX && !is_kept && is_sound;
            let spare = spare_path(&self.dir, segment.generation.sequence);
            if is_wanted
                && rename_if_room(&segment.path, &spare)
                    .map_err(StorageError::io("rename", &segment.path))?
            {
                self.spares
                    .push((spare, segment.file_bytes.load(Ordering::Relaxed)));
            } else {
                remove(&segment.path)?;
            }
        }
        if changed {
            fs::sync_dir(&self.dir).map_err(StorageError::io("sync directory", &self.dir))?;
        }
        self.count_spares();
        Ok(())
    }

    fn count_spares(&self) {
        self.shared
            .spares
            .store(self.spares.len(), Ordering::Relaxed);
        self.shared.spare_bytes.store(
            self.spares.iter().map(|(_, bytes)| bytes).sum(),
            Ordering::Relaxed,
        );
    }

    /// Ends all writing after the first failure, and answers everybody who waits.
    fn fail(&mut self, error: &StorageError) {
        self.stopped = true;
        self.shared.gate.close(&error.to_string());
        self.buffer.clear();
        for outcome in mem::take(&mut self.outcomes) {
            self.refuse(outcome);
        }
    }

    fn refuse(&self, outcome: Outcome) {
        let answer = match outcome {
            Outcome::Appended {
                bytes, on_durable, ..
            } => {
                self.shared.take_queued(bytes);
                Answer::Callback(on_durable)
            }
            Outcome::Voted { done, .. } | Outcome::Sealed { done } | Outcome::Closed { done } => {
                Answer::Ticket(done)
            }
            Outcome::Committed(_) | Outcome::Truncated(_) | Outcome::Purged(_) => return,
        };
        answer.give(Err(self.shared.ended()));
    }

    fn refuse_request(&self, request: Request) {
        self.refuse(match request {
            Request::Append {
                serial,
                bytes,
                on_durable,
                ..
            } => Outcome::Appended {
                locations: Vec::new(),
                serial,
                bytes,
                on_durable,
            },
            Request::Vote { vote, done } => Outcome::Voted { vote, done },
            Request::TruncateAfter(after) => Outcome::Truncated(after),
            Request::Renew | Request::RemoveSpare => return,
            Request::Purge(through) => Outcome::Purged(through),
            Request::SealShared { done } => Outcome::Sealed { done },
            Request::Close { done } => Outcome::Closed { done },
        });
    }

    fn finish_batch(&mut self) -> Result<(), StorageError> {
        let closing = self
            .outcomes
            .iter()
            .any(|outcome| matches!(outcome, Outcome::Closed { .. }));
        let purging = self
            .outcomes
            .iter()
            .any(|outcome| matches!(outcome, Outcome::Purged(_)));
        if mem::take(&mut self.sync_wanted) {
            self.sync_active()?;
        }
        if closing {
            self.mark()?;
        }
        self.stopped = closing;
        self.publish();
        if closing {
            return Ok(());
        }
        if purging {
            self.release()?;
        }
        // Mark the beginning of a new segment soon: if it became unreadable without a mark, the whole segment would look as if it
        // had never begun.
        let is_new = self.marked.sequence != self.active.segment.generation.sequence;
        let all_synced = self.active.synced == self.active.written;
        let is_due = !self.is_settled && self.marked_at.elapsed() >= self.marker_every();
        if all_synced && (is_new || is_due) {
            self.mark()?;
        }
        Ok(())
    }

    fn marker_every(&self) -> Duration {
        match self.shared.lock().last_sync {
            slow if slow > MARKER_EVERY => slow * SYNCS_PER_MARKER,
            _ => MARKER_EVERY,
        }
    }

    fn settle(&mut self) -> Result<(), StorageError> {
        if self.is_settled && self.retired.is_empty() {
            return Ok(());
        }

        // By the committed mark a restarted node knows that its last entries were acknowledged, should the others have lost them. On a
        // slow disk the next append would wait for it.
        if self.marker_every() == MARKER_EVERY {
            self.put_committed()?;
            self.flush_buffer()?;
        }
        self.sync_active()?;
        self.publish();
        self.mark()?;
        self.is_settled = self.head.committed.map_or(0, |it| it.index) >= self.last_data_index;
        if self.retired.is_empty() {
            Ok(())
        } else {
            self.release()
        }
    }
}

impl BatchWorker for Writer {
    type Item = Request;

    fn weight(request: &Request) -> usize {
        match request {
            Request::Append { bytes, .. } => *bytes,
            _ => 0,
        }
    }

    fn write(&mut self, requests: &mut Vec<Request>) {
        for request in requests.drain(..) {
            if self.stopped {
                self.refuse_request(request);
            } else if let Err(error) = self.take(request) {
                self.fail(&error);
            }
        }
        if !self.stopped
            && (self.sync_wanted || !self.is_settled)
            && let Err(error) = self.put_committed().and_then(|()| self.flush_buffer())
        {
            self.fail(&error);
        }
    }

    fn sync(&mut self) {
        if !self.stopped
            && let Err(error) = self.finish_batch()
        {
            self.fail(&error);
        }
    }

    #[cfg(sim)]
    fn answer_before_sync(&mut self) {
        if !self.stopped {
            self.publish();
        }
    }

    fn idle(&mut self) {
        if !self.stopped
            && let Err(error) = self.settle()
        {
            self.fail(&error);
        }
    }

    fn stop(&mut self) {
        self.is_settled = false;
        self.idle();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.shared.gate.close("the log writer panicked");
        }
    }
}

enum Answer {
    Callback(OnDurable),
    Ticket(Done),
}

impl Answer {
    fn give(self, answer: Result<(), StorageError>) {
        match self {
            Self::Callback(on_durable) => on_durable(answer.map_err(Into::into)),
            // Nobody waits for it any more.
            Self::Ticket(done) => drop(done.send(answer)),
        }
    }
}
