//! The state store over one live database, which an install replaces.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use bytes::Bytes;

use super::super::batch::{chunk_key, seal_chunks};
use super::super::quarantine::Quarantine;
use super::super::read::{CheckedChunk, RangeReader, chunk_of};
use super::super::{Chunk, Corruption, StateBatch, StateStore};
use super::database::{self, Database, damage_of};
use super::engine::{self, WriteBatch};
use super::errors::{is_failed_read, names_a_table, rocks};
use super::layout::{database_path, forget_damage, left_overs, read_pointer, write_pointer};
use super::usage::{Counts, Usage};
use super::walk::{Position, after};
use super::waste;
use crate::env::fs;
use crate::storage::{StorageError, crashsafe, is_corrupt_read};
use crate::{
    domain::{JournalId, Offset, OffsetRange},
    rules::State,
};

/// A chunk of this size that cannot stay in the log goes into a segment without being staged.
const OWN_CHUNK_BYTES_MIN: usize = 4 << 10;
/// That takes a sync, so a batch must have so many bytes of them.
const OWN_BATCH_BYTES_MIN: usize = 1 << 20;

/// Settings of a [`RocksStore`].
#[derive(Debug, Clone, Copy)]
pub struct RocksOptions {
    /// Memory for the block cache and the memtables together, half each, in bytes. RocksDB keeps to it roughly.
    pub memory_bytes: usize,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            memory_bytes: 128 << 20,
        }
    }
}

impl RocksOptions {
    /// Size at which a memtable is written out.
    pub(super) fn memtable_bytes(self) -> usize {
        (self.memory_bytes / 4).min(32 << 20)
    }
}

/// The store.
pub struct RocksStore {
    pub(super) dir: PathBuf,
    pub(super) options: RocksOptions,
    current: RwLock<Arc<Database>>,
    /// Locked by writes and installs, so that no batch goes to a database that is being replaced.
    writer: Mutex<()>,
    /// Locked by flushes and snapshots: when one ends, it frees what it has made durable itself.
    flusher: Mutex<()>,
    frees_space: AtomicBool,
    pub(super) quarantine: Quarantine,
}

impl fmt::Debug for RocksStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RocksStore")
            .field("dir", &self.dir)
            .finish_non_exhaustive()
    }
}

impl RocksStore {
    /// Opens the store in `dir`, or makes it when the directory is empty or does not exist. Removes what a crash during an
    /// install or a creation has left.
    ///
    /// # Errors
    /// `StateDamaged` when `CURRENT_STATE`, or the database it names, is missing or damaged; `Io`.
    pub fn open(dir: &Path, options: RocksOptions) -> Result<Self, StorageError> {
        fs::create_private_dir_all(dir).map_err(StorageError::io("create", dir))?;
        crashsafe::sync_parent(dir)?;
        let pointer = read_pointer(dir)?;
        for path in left_overs(dir, pointer)? {
            crashsafe::remove_dir(&path)?;
        }
        let number = pointer.unwrap_or(1);
        let database = Database::open(dir, number, options, pointer.is_none())?;
        if pointer.is_none() {
            // Nothing has been written yet, so a database without a pointer to it holds nothing that matters.
            fs::sync_dir(dir).map_err(StorageError::io("sync directory", dir))?;
            write_pointer(dir, number)?;
        }
        Ok(Self::over(dir, options, database))
    }

    /// Opens the store in `dir` for reading only; `None` if none was made there.
    pub(crate) fn open_to_read(dir: &Path) -> Result<Option<Self>, StorageError> {
        let Some(number) = read_pointer(dir)? else {
            if fs::exists(dir).map_err(StorageError::io("inspect", dir))? {
                left_overs(dir, None)?;
            }
            return Ok(None);
        };
        let database = Database::open_image(&database_path(dir, number))?;
        Ok(Some(Self::over(dir, RocksOptions::default(), database)))
    }

    fn over(dir: &Path, options: RocksOptions, database: Database) -> Self {
        Self {
            dir: dir.to_owned(),
            options,
            current: RwLock::new(Arc::new(database)),
            writer: Mutex::new(()),
            flusher: Mutex::new(()),
            frees_space: AtomicBool::new(true),
            quarantine: Quarantine::default(),
        }
    }

    /// The live database. Whoever holds it can read on, even when another one is installed.
    pub(super) fn current(&self) -> Arc<Database> {
        let current = self
            .current
            .read()
            .expect("swapping a pointer cannot panic");
        Arc::clone(&current)
    }

    pub(super) fn writer(&self) -> MutexGuard<'_, ()> {
        self.writer.lock().expect("an earlier writer panicked")
    }

    /// Locks the writer; `None` if the database has been replaced.
    pub(super) fn writer_of(&self, database: &Database) -> Option<MutexGuard<'_, ()>> {
        let writer = self.writer();
        (database.number == self.current().number).then_some(writer)
    }

    fn read_range(
        &self,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, StorageError> {
        let database = self.current();
        let _reading = database.segments.reading();
        let mut reader = RangeReader::new(&database.path, journal, range, bytes_max);
        if !reader.wants_more() {
            return reader.finish();
        }
        let mut read = read_chunks(&database, journal, range, bytes_max);
        // The corruption of a database that was replaced meanwhile needs no repair.
        if database.number == self.current().number {
            read = self.reporting(read);
        }
        for chunk in read? {
            if reader.wants_more() {
                reader.push(chunk)?;
            }
        }
        reader.finish()
    }

    fn write_batch(&self, batch: StateBatch) -> Result<(), StorageError> {
        let _writer = self.writer();
        let database = self.current();
        let records = database.records()?;
        let bytes = batch.bytes();
        database
            .written_bytes
            .fetch_add(bytes as u64, Ordering::Relaxed);
        let mut out = WriteBatch::with_capacity_bytes(bytes);
        let mut usage = Usage::default();
        for (journal, at) in batch.cuts() {
            if let Some(damage) = database.cut(&mut out, &mut usage, journal, at)? {
                self.report(&damage);
            }
        }
        for range in batch.releases() {
            if let Some(damage) = database.release(&mut out, &mut usage, range)? {
                self.report(&damage);
            }
        }
        put_chunks(&database, &batch, &mut out, &mut usage)?;
        for (key, raw) in batch.records {
            match raw {
                Some(raw) => out.put_cf(records, key, raw),
                None => out.delete_cf(records, key),
            }
        }
        database.write(out, usage)
    }

    /// Drains the staged chunks before RocksDB would write them into a table.
    fn drain_if_due(&self) -> Result<(), StorageError> {
        let database = self.current();
        // A write must not wait for a snapshot.
        if self.is_drain_due(&database)?
            && let Ok(_flusher) = self.flusher.try_lock()
        {
            self.if_possible(|| {
                self.drain_staged(&database, waste::room(database.segments.free_bytes()?))?;
                // The memtable has mostly tombstones now, which each read would have to skip.
                self.flush_database(&database)
            })?;
        }
        Ok(())
    }

    /// Does work that only frees space. Neither a full disk nor corruption makes the caller fail.
    fn if_possible(
        &self,
        work: impl FnOnce() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        // After a compaction that meets a corrupt table, RocksDB takes no more writes.
        let has_corrupt_tables = self.quarantine.summary().of_tables.is_some();
        if has_corrupt_tables || !self.frees_space.load(Ordering::Relaxed) {
            return Ok(());
        }
        match self.reporting(work()) {
            Err(StorageError::StateDamaged { .. }) => Ok(()),
            Err(error) if error.is_full() => {
                tracing::debug!(%error, "no room to move chunks; the next snapshot goes on");
                Ok(())
            }
            done => done,
        }
    }

    fn snapshot_into(&self, dir: &Path) -> Result<(), StorageError> {
        let _flusher = self.flusher.lock().expect("an earlier flush panicked");
        let database = self.current();
        database.removed_bytes.store(0, Ordering::Relaxed);

        // First, so that the image does not keep what was removed.
        self.if_possible(|| self.empty_segments(&database))?;
        let room = waste::room(database.segments.free_bytes()?);
        self.if_possible(|| self.drain_and_compact(&database, room))?;
        self.flush_database(&database)?;

        database.segments.with_counts(Counts::begin_flush);
        {
            // The tables refer to these segments, which must stay until the image has them, too.
            let _reading = database.segments.reading();
            engine::snapshot_into(&database.db, dir)
                .map_err(rocks("create a Raft snapshot in", dir))?;
            database.segments.link_into(dir)?;
        }
        crashsafe::sync_parent(dir)?;
        self.collect_garbage(&database)
    }

    /// Makes every batch durable, and frees the space of what is removed by them. Needs the flusher's lock.
    pub(super) fn flush_database(&self, database: &Database) -> Result<(), StorageError> {
        database.segments.with_counts(Counts::begin_flush);
        let families = [database.chunks()?, database.places()?, database.records()?];
        let flushed = engine::flush(&database.db, &families);
        flushed.map_err(rocks("flush", &database.path))?;
        self.collect_garbage(database)
    }

    /// Frees the space of cuts made before the last flush, which has made them durable.
    fn collect_garbage(&self, database: &Database) -> Result<(), StorageError> {
        let _writer = self.writer();
        database.segments.remove_unused()
    }
}

/// Reads the stored chunks that have the first `bytes_max` bytes of a range, as far as there are any.
fn read_chunks(
    database: &Database,
    journal: JournalId,
    range: OffsetRange,
    bytes_max: usize,
) -> Result<Vec<CheckedChunk>, StorageError> {
    let mut chunks = database.chunks_of(journal, range.to)?;
    chunks.seek_for_prev(&chunk_key(journal, range.from));
    // As many as the reader will want.
    let enough = range.from.0.saturating_add(bytes_max.max(1) as u64);
    let enough = enough.min(range.to.0);
    let (mut found, mut end) = (Vec::new(), range.from);
    // A chunk that cannot be read is damage only if it has the next byte: the others may be elsewhere.
    let has_next = |item: &Option<database::StoredChunk>, next: Offset| {
        let item = item.as_ref();
        item.is_some_and(|(_, at, stored)| {
            *at <= next && at.0.saturating_add(stored.bytes()) > next.0
        })
    };
    while end.0 < enough {
        let mut item = database.item(&chunks)?;
        if !has_next(&item, end)
            && let Err(unread) = database.check(&chunks, journal, end)
        {
            let in_segment = item.map(|(_, at, _)| at).filter(|at| *at <= end);
            let earliest = Offset(end.0.saturating_sub(database::CHUNK_BYTES_MAX));
            let earliest = if found.is_empty() {
                in_segment.unwrap_or_default().max(earliest)
            } else {
                end
            };

            chunks.seek(&chunk_key(journal, end));
            item = database.item(&chunks)?;
            if !has_next(&item, end) {
                let exact = database.last_corrupt_blob((journal, earliest), after((journal, end)));
                return Err(exact.unwrap_or(unread));
            }
        }
        let Some((journal, at, stored)) = item else {
            break;
        };
        end = Offset(at.0.saturating_add(stored.bytes()));
        found.push((journal, at, stored));
        chunks.next();
    }
    database.open_chunks(found)
}

/// Adds the new chunks of a batch: with their places in segments where that is possible, and else with their bytes.
fn put_chunks(
    database: &Database,
    batch: &StateBatch,
    out: &mut WriteBatch,
    usage: &mut Usage,
) -> Result<(), StorageError> {
    let mut placed = Vec::new();
    let (mut large, mut large_bytes) = (Vec::new(), 0);
    for (key, run) in batch.chunk_puts() {
        let kept = match (run, run[0].place()) {
            ([piece], Some(place)) => database.segments.keep(place, &piece.data)?,
            _ => None,
        };
        let bytes: usize = run.iter().map(|piece| piece.data.len()).sum();
        match kept {
            Some(place) => placed.push((key, place)),
            None if bytes >= OWN_CHUNK_BYTES_MIN => {
                large_bytes += bytes;
                large.push((key, run));
            }
            None => database.stage(out, key, seal_chunks(run))?,
        }
    }

    if large_bytes >= OWN_BATCH_BYTES_MIN {
        let data = large
            .iter()
            .map(|(_, run)| run.iter().map(|it| &it.data[..]).collect());
        let data: Vec<_> = data.collect();
        match database.segments.append(&data) {
            Ok(places) => placed.extend(large.drain(..).map(|(key, _)| key).zip(places)),
            // The database waits for room.
            Err(error) if error.is_full() => {}
            Err(error) => return Err(error),
        }
    }

    for (key, run) in large {
        database.stage(out, key, seal_chunks(run))?;
    }
    for (key, place) in placed {
        usage.add_chunk(chunk_of(&database.path, key.as_ref())?, &place);
        out.put_cf(database.places()?, key, place.encode());
    }
    Ok(())
}

/// Reads a whole image, and returns its applied mark.
pub(in crate::storage::state) fn verify(dir: &Path) -> Result<Option<Bytes>, StorageError> {
    let image = Database::open_image(dir)?;
    image.check_chunks(&image.load()?)?;
    image.applied()
}

impl StateStore for RocksStore {
    fn applied(&self) -> Result<Option<Bytes>, StorageError> {
        self.current().applied()
    }

    fn load(&self) -> Result<State, StorageError> {
        self.current().load()
    }

    fn write(&self, batch: StateBatch) -> Result<(), StorageError> {
        self.reporting(self.write_batch(batch))?;
        self.drain_if_due()
    }

    fn read(
        &self,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, StorageError> {
        let read = self.read_range(journal, range, bytes_max);
        // Missing bytes are not reported, but a repair that is due anyway must cover them.
        if let Err(StorageError::JournalDamaged { at, .. }) = &read {
            self.quarantine.widen(journal, *at);
        }
        read
    }

    fn found_damaged(&self, journal: JournalId) {
        self.quarantine.add_incomplete(journal);
    }

    fn resume_repair(&self, journal: JournalId) {
        self.quarantine.add_from_before_start(journal);
    }

    fn damaged(&self) -> Vec<JournalId> {
        self.quarantine.list()
    }

    fn damaged_range(&self, journal: JournalId) -> OffsetRange {
        self.quarantine.range(journal)
    }

    fn repair(&self, journal: JournalId, at: Offset, data: &[u8]) -> Result<(), StorageError> {
        let _writer = self.writer();
        // IMPORTANT: the journal may have been cut and written anew since `data` was fetched.
        let first_byte = OffsetRange {
            from: at,
            to: Offset(at.0.saturating_add(1)),
        };
        match damage_of(self.read_range(journal, first_byte, 1).map(drop))? {
            None => Ok(()),
            // IMPORTANT: an unreadable table hides where the chunks begin. If it could be read
            // again later, a new chunk might overlap an old one.
            Some(damage) if matches!(&damage, StorageError::JournalDamaged { why, .. } if names_a_table(why) && is_failed_read(why)) => {
                Err(damage)
            }
            Some(_) => self.reporting(self.current().repair(journal, at, data)),
        }
    }

    fn corruption(&self) -> Corruption {
        self.quarantine.summary()
    }

    fn recheck_tables(&self) -> Result<(), StorageError> {
        self.withdraw_if_readable()
    }

    fn found_corrupt_file(&self, file: &Path, why: &str) {
        if let Err(error @ StorageError::Io { .. }) = self.reporting(self.report_file(file, why)) {
            tracing::warn!(%error, "cannot find out which journals have bytes in a corrupt file");
        }
    }

    fn discard_corrupt(&self, journal: JournalId, range: OffsetRange) -> Result<(), StorageError> {
        self.reporting(self.discard(journal, range))
    }

    fn check_lengths(&self, from: Position) -> Result<Option<Position>, StorageError> {
        self.reporting(self.check_lengths_from(from))
    }

    fn begin_scrub(&self) -> Result<(), StorageError> {
        let database = self.current();
        engine::empty_cache(&database.cache, self.options);

        let dir = &database.path;
        let names = fs::list_dir(dir).map_err(StorageError::io("list", dir))?;
        // Closing RocksDB's LOCK file would release the lock.
        for name in names.iter().filter(|name| *name != "LOCK") {
            let path = dir.join(name);
            match fs::drop_cached(&path) {
                // The scrub's reads or its snapshot meet that file too, and start the repair.
                Err(error) if is_corrupt_read(&error) => {}
                dropped => dropped.map_err(StorageError::io("open", &path))?,
            }
        }

        self.reporting(database.load()).map(drop)
    }

    fn repaired(&self, journal: JournalId) {
        self.quarantine.remove(journal);
    }

    fn flush(&self) -> Result<(), StorageError> {
        let _flusher = self.flusher.lock().expect("an earlier flush panicked");
        self.reporting(self.flush_database(&self.current()))
    }

    fn snapshot(&self, dir: &Path) -> Result<(), StorageError> {
        self.reporting(self.snapshot_into(dir))
    }

    fn snapshot_applied(&self, dir: &Path) -> Result<Option<Bytes>, StorageError> {
        let applied = Database::open_image(dir).and_then(|image| image.applied());
        applied.inspect_err(|error| self.report_of_image(dir, error))
    }

    fn verify(&self, dir: &Path) -> Result<Option<Bytes>, StorageError> {
        verify(dir).inspect_err(|error| self.report_of_image(dir, error))
    }

    fn install(&self, dir: &Path) -> Result<State, StorageError> {
        let _writer = self.writer();
        let old = self.current();
        let number = old.number + 1;
        let path = database_path(&self.dir, number);
        // An install of this process may have failed and left it; opening the store would have removed it.
        crashsafe::remove_dir(&path)?;
        fs::rename(dir, &path).map_err(StorageError::io("rename", dir))?;
        fs::sync_dir(&self.dir).map_err(StorageError::io("sync directory", &self.dir))?;
        let opened = Database::open(&self.dir, number, self.options, false)
            .and_then(|new| Ok((new.load()?, new)));
        let (state, new) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                crashsafe::remove_dir(&path)?;
                return Err(error);
            }
        };
        // IMPORTANT: after a crash the pointer decides; so the old database is removed only after the pointer names the new one.
        write_pointer(&self.dir, number)?;
        forget_damage(&self.dir)?;
        self.quarantine.clear();
        let mut current = self
            .current
            .write()
            .expect("swapping a pointer cannot panic");
        *current = Arc::new(new);
        drop(current);
        old.remove_when_dropped();
        Ok(state)
    }

    fn stop_freeing_space(&self) {
        self.frees_space.store(false, Ordering::Relaxed);
    }

    fn garbage_bytes(&self) -> Result<u64, StorageError> {
        let database = self.current();
        // How much of a backlog is garbage shows only when it is drained.
        let backlog_bytes = engine::bytes(&database.db, database.chunks()?);
        let removed_bytes = database.removed_bytes.load(Ordering::Relaxed);
        Ok(backlog_bytes + removed_bytes + database.segments.garbage_bytes()?)
    }

    fn bytes(&self) -> u64 {
        let database = self.current();
        [database.chunks(), database.places(), database.records()]
            .into_iter()
            .flatten()
            .map(|family| engine::bytes(&database.db, family))
            .sum::<u64>()
            + database
                .segments
                .with_counts(|counts| counts.used.values().sum::<u64>())
    }
}
