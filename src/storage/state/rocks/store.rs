//! The state store over one live database, which an install replaces.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, atomic::Ordering};

use bytes::Bytes;

use super::super::batch::{chunk_key, seal_chunks};
use super::super::quarantine::Quarantine;
use super::super::read::RangeReader;
use super::super::{Chunk, StateBatch, StateStore};
use super::database::{self, Database, chunk_keys, rocks};
use super::engine::{self, WriteBatch};
use super::layout::{
    database_path, forget_damage, left_overs, note_damage, read_pointer, write_pointer,
};
use super::usage::{Counts, Usage};
use crate::codec::value;
use crate::domain::{JournalId, Offset, OffsetRange, State};
use crate::env::fs;
use crate::storage::{StorageError, crashsafe};

/// A chunk of this size that cannot stay in the log goes into a segment of the store's own. A blob file would keep it too long.
const OWN_CHUNK_BYTES_MIN: usize = 16 << 10;
/// That takes a sync, so a batch must have so many bytes of them.
const OWN_BATCH_BYTES_MIN: usize = 1 << 20;
/// A store that got less since its last snapshot has time to free all that it can.
const QUIET_BYTES_MAX: u64 = 8 << 20;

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

/// The store.
pub struct RocksStore {
    dir: PathBuf,
    options: RocksOptions,
    current: RwLock<Arc<Database>>,
    /// Locked by writes and installs, so that no batch goes to a database that is being replaced.
    writer: Mutex<()>,
    /// Locked by flushes and snapshots: when one ends, it frees what it has made durable itself.
    flusher: Mutex<()>,
    quarantine: Quarantine,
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
            if fs::exists(dir).map_err(StorageError::io("look at", dir))? {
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

    fn writer(&self) -> MutexGuard<'_, ()> {
        self.writer.lock().expect("an earlier writer panicked")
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
                chunks.seek(&chunk_key(journal, end));
                item = database.item(&chunks)?;
                if !has_next(&item, end) {
                    return Err(unread);
                }
            }
            let Some((journal, at, stored)) = item else {
                break;
            };
            end = Offset(at.0.saturating_add(stored.bytes()));
            found.push((journal, at, stored));
            chunks.next();
        }
        for chunk in database.open_chunks(found)? {
            if reader.wants_more() {
                reader.push(chunk)?;
            }
        }
        reader.finish()
    }

    /// Takes note of damage that only another member can make good.
    fn noting<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        result.inspect_err(|error| {
            if let StorageError::StateDamaged { what, .. } = error {
                note_damage(&self.dir, what);
            }
        })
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
                self.quarantine.cut(&damage);
            }
        }
        for range in batch.releases() {
            database.release(&mut out, &mut usage, range)?;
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

    fn snapshot_into(&self, dir: &Path) -> Result<(), StorageError> {
        let _flusher = self.flusher.lock().expect("an earlier flush panicked");
        let database = self.current();
        database.removed_bytes.store(0, Ordering::Relaxed);
        // First, so that the image does not keep what was removed.
        self.empty_segments(&database)?;
        self.flush_database(&database)?;
        let tables_bytes = engine::bytes(&database.db, database.chunks()?);
        database.segments.with_counts(Counts::begin_flush);
        {
            // The tables refer to these segments, which must stay until the image has them, too.
            let _reading = database.segments.reading();
            engine::snapshot_into(&database.db, dir).map_err(rocks("make a snapshot in", dir))?;
            database.segments.link_into(dir)?;
        }
        database
            .snapshot_bytes
            .store(tables_bytes, Ordering::Relaxed);
        crashsafe::sync_parent(dir)?;
        self.collect_garbage(&database)
    }

    /// Makes every batch durable, and frees the space of what is removed by them. Needs the flusher's lock.
    fn flush_database(&self, database: &Database) -> Result<(), StorageError> {
        database.segments.with_counts(Counts::begin_flush);
        let families = [database.chunks()?, database.places()?, database.records()?];
        let flushed = engine::flush(&database.db, &families);
        flushed.map_err(rocks("flush", &database.path))?;
        self.collect_garbage(database)
    }

    /// Frees the space of cuts made before the last flush, which has made them durable.
    fn collect_garbage(&self, database: &Database) -> Result<(), StorageError> {
        database.collect_garbage()?;
        let _writer = self.writer();
        database.segments.remove_unused()
    }

    /// Moves the remaining chunks out of the segments that waste the most; the segments are removed after the next flush.
    fn empty_segments(&self, database: &Arc<Database>) -> Result<(), StorageError> {
        if database.segments.with_counts(|counts| counts.are_too_high) {
            let places = {
                let _writer = self.writer();
                database.begin_recount()?
            };
            let counted = database.counted(places)?;
            let _writer = self.writer();
            database.end_recount(&counted)?;
        }
        let is_quiet = database.written_bytes.swap(0, Ordering::Relaxed) < QUIET_BYTES_MAX;
        let wasteful = database.segments.wasteful(is_quiet)?.segments;
        let mut next = (!wasteful.is_empty()).then(|| chunk_keys().0);
        while let Some(from) = next {
            let survivors;
            (survivors, next) = database.survivors(&wasteful, &from)?;
            // Writes may come in between the parts.
            let _writer = self.writer();
            if !Arc::ptr_eq(database, &self.current()) {
                break;
            }
            match database.move_out(survivors) {
                // The snapshot still frees the segments that are empty by now.
                Err(error) if error.is_full() => break,
                moved => moved?,
            }
        }
        Ok(())
    }
}

/// Adds the new chunks of a batch: with their places in segments where that is possible, and else with their bytes.
fn put_chunks(
    database: &Database,
    batch: &StateBatch,
    out: &mut WriteBatch,
    usage: &mut Usage,
) -> Result<(), StorageError> {
    let mut placed = Vec::new();
    let mut large = Vec::new();
    for (key, run) in batch.chunk_puts() {
        let kept = match run {
            [piece] => piece
                .place()
                .and_then(|place| database.segments.keep(place, &piece.data)),
            _ => None,
        };
        match (kept, run) {
            (Some(place), _) => placed.push((key, place)),
            (None, [piece]) if piece.data.len() >= OWN_CHUNK_BYTES_MIN => {
                large.push((key, &piece.data))
            }
            (None, _) => out.put_cf(database.chunks()?, key, seal_chunks(run)),
        }
    }
    let data: Vec<_> = large.iter().map(|(_, data)| &data[..]).collect();
    if data.iter().map(|it| it.len()).sum::<usize>() >= OWN_BATCH_BYTES_MIN {
        match database.segments.append(&data) {
            Ok(places) => placed.extend(large.drain(..).map(|(key, _)| key).zip(places)),
            // The database waits for room.
            Err(error) if error.is_full() => {}
            Err(error) => return Err(error),
        }
    }
    for (key, data) in large {
        out.put_cf(database.chunks()?, key, value::seal(data));
    }
    for (key, place) in placed {
        usage.add(&place);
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
        self.noting(self.write_batch(batch))
    }

    fn read(
        &self,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, StorageError> {
        self.noting(self.read_range(journal, range, bytes_max))
    }

    fn found_damaged(&self, journal: JournalId) {
        self.quarantine.add(journal);
    }

    fn damaged(&self) -> Vec<JournalId> {
        self.quarantine.list()
    }

    fn repair(&self, journal: JournalId, at: Offset, data: &[u8]) -> Result<(), StorageError> {
        let _writer = self.writer();
        self.current().repair(journal, at, data)
    }

    fn repaired(&self, journal: JournalId) {
        self.quarantine.remove(journal);
    }

    fn flush(&self) -> Result<(), StorageError> {
        let _flusher = self.flusher.lock().expect("an earlier flush panicked");
        self.noting(self.flush_database(&self.current()))
    }

    fn snapshot(&self, dir: &Path) -> Result<(), StorageError> {
        self.noting(self.snapshot_into(dir))
    }

    fn snapshot_applied(&self, dir: &Path) -> Result<Option<Bytes>, StorageError> {
        Database::open_image(dir)?.applied()
    }

    fn verify(&self, dir: &Path) -> Result<Option<Bytes>, StorageError> {
        verify(dir)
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
        let mut current = self
            .current
            .write()
            .expect("swapping a pointer cannot panic");
        *current = Arc::new(new);
        drop(current);
        old.remove_when_dropped();
        Ok(state)
    }

    fn garbage_bytes(&self) -> Result<u64, StorageError> {
        let database = self.current();
        let tables_bytes = engine::bytes(&database.db, database.chunks()?);
        let compacted_bytes = database
            .snapshot_bytes
            .load(Ordering::Relaxed)
            .saturating_sub(tables_bytes);
        let removed_bytes = database
            .removed_bytes
            .load(Ordering::Relaxed)
            .min(tables_bytes);
        Ok(compacted_bytes + removed_bytes + database.segments.garbage_bytes()?)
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
