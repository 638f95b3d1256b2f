//! One open RocksDB database: its settings, reads and writes.

use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;

use super::super::GROUP;
use super::super::batch::chunk_key;
use super::super::read::{
    CheckedChunk, ChunkCheck, Loader, applied_mark, chunk_of, open_chunk, shortened,
};
use super::cursor::{ChunkCursor, Stored};
use super::engine::{
    self, CHUNKS, Cache, ColumnFamily, DB, DBRawIterator, PLACES, RECORDS, ReadOptions, WriteBatch,
};
use super::errors::{is_corruption, is_failed_read, not_opened, rocks};
use super::layout::database_path;
use super::place::Place;
use super::segments::{NotRead, Segments};
use super::usage::{Counts, Usage};
use super::{RocksOptions, blob_files};
use crate::codec::CodecError;
use crate::env::fs;
use crate::rules::key::{Key, KeyKind, MetaItem};
use crate::rules::value;
use crate::storage::StorageError;
use crate::{
    domain::{JournalId, Offset},
    rules::{State, history::StoredRange},
};

/// From this many chunks on a cut is one range deletion, which is short to write but slows every later read of the
/// column family until it is compacted away.
const POINT_DELETES_MAX: usize = 1024;
/// Most chunks in segments that a cut examines to update how much of each segment is used. If a cut removes more, its effect is
/// not known exactly, and all chunks are counted again later.
const COUNTED_MAX: usize = if cfg!(test) { 50 } else { 100_000 };
/// Size of one of RocksDB's tables.
pub(super) const TABLE_BYTES: u64 = 16 << 20;
/// No append and no repair makes a longer chunk.
pub(super) const CHUNK_BYTES_MAX: u64 = 8 << 20;
/// Bytes of chunks that are checked or moved at a time; the last chunk may exceed it.
pub(super) const PART_BYTES: u64 = 4 << 20;

/// One open database. Fields are dropped in this order: it is closed before its directory may be removed.
pub(super) struct Database {
    pub(super) db: DB,
    pub(super) path: PathBuf,
    /// Its number among the databases of the store.
    pub(super) number: u64,
    pub(super) segments: Segments,
    pub(super) cache: Cache,
    /// Counts the writes that have removed or replaced chunks.
    pub(super) removals: AtomicU64,
    /// About how many bytes of chunks were put into RocksDB since it was last drained.
    pub(super) staged_bytes: AtomicU64,
    /// About how many bytes of chunks were removed from RocksDB since the last snapshot began.
    pub(super) removed_bytes: AtomicU64,
    /// How many bytes were written since then.
    pub(super) written_bytes: AtomicU64,
    /// The blob files up to this number have been drained since the database was opened.
    pub(super) drained_blob_file: AtomicU64,
    removal: Removal,
}

impl Database {
    /// Opens a database; with `create`, makes it if there is none.
    pub(super) fn open(
        dir: &Path,
        number: u64,
        options: RocksOptions,
        create: bool,
    ) -> Result<Self, StorageError> {
        let path = database_path(dir, number);
        if !create {
            // First, because these files may be what has filled the disk.
            blob_files::remove_unfinished(&path)?;
        }

        let cache = engine::cache(options);
        let db = engine::open(&path, options, &cache, create);
        let db = db.map_err(|error| match create {
            true => rocks("open", &path)(error),
            false => not_opened(&path, error),
        });
        let this = Self::over(db?, cache, path, number)?;
        this.segments.remove_unknown()?;
        Ok(this)
    }

    fn over(db: DB, cache: Cache, path: PathBuf, number: u64) -> Result<Self, StorageError> {
        let segments = Segments::new(&path, counts(&db, &path)?)?;
        Ok(Self {
            db,
            path,
            number,
            segments,
            cache,
            removals: AtomicU64::new(0),
            staged_bytes: AtomicU64::new(0),
            removed_bytes: AtomicU64::new(0),
            drained_blob_file: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            removal: Removal::default(),
        })
    }

    /// Opens an image for reading; nothing in it changes.
    pub(super) fn open_image(dir: &Path) -> Result<Self, StorageError> {
        // A small cache is enough: nothing is read twice.
        let memory = RocksOptions {
            memory_bytes: 1 << 20,
        };
        let cache = engine::cache(memory);
        let db = engine::open_read_only(dir, memory, &cache);
        let db = db.map_err(|error| not_opened(dir, error))?;
        Self::over(db, cache, dir.to_owned(), 0)
    }

    pub(super) fn chunks(&self) -> Result<&ColumnFamily, StorageError> {
        self.family(CHUNKS)
    }

    pub(super) fn records(&self) -> Result<&ColumnFamily, StorageError> {
        self.family(RECORDS)
    }

    pub(super) fn places(&self) -> Result<&ColumnFamily, StorageError> {
        self.family(PLACES)
    }

    fn family(&self, name: &str) -> Result<&ColumnFamily, StorageError> {
        let damaged = || StorageError::StateDamaged {
            path: self.path.clone(),
            what: format!("the RocksDB column family `{name}` is missing"),
        };
        self.db.cf_handle(name).ok_or_else(damaged)
    }

    pub(super) fn iterator(
        &self,
        family: &ColumnFamily,
        options: ReadOptions,
    ) -> DBRawIterator<'_> {
        self.db.raw_iterator_cf_opt(family, options)
    }

    /// Walks the chunks whose keys are in a range.
    pub(super) fn chunks_between(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> Result<ChunkCursor<'_>, StorageError> {
        let view = self.db.snapshot();
        let iterator = |family| {
            let mut options = ReadOptions::default();
            options.set_iterate_lower_bound(from);
            options.set_iterate_upper_bound(to);
            options.set_snapshot(&view);
            self.iterator(family, options)
        };
        Ok(ChunkCursor {
            with_bytes: iterator(self.chunks()?),
            in_log: iterator(self.places()?),
            _view: view,
        })
    }

    /// Walks the chunks of one journal that begin before `to`.
    pub(super) fn chunks_of(
        &self,
        journal: JournalId,
        to: Offset,
    ) -> Result<ChunkCursor<'_>, StorageError> {
        self.chunks_between(&chunk_key(journal, Offset::ZERO), &chunk_key(journal, to))
    }

    /// Reads the chunk at the cursor.
    pub(super) fn item(
        &self,
        chunks: &ChunkCursor<'_>,
    ) -> Result<Option<StoredChunk>, StorageError> {
        let found = chunks.item().map_err(|error| {
            let whose = chunks.key().map(|key| chunk_of(&self.path, key));
            match whose {
                Some(Ok((journal, at))) => StorageError::JournalDamaged {
                    path: self.path.clone(),
                    journal,
                    at,
                    why: error.to_string(),
                },
                _ => self.damaged(&error),
            }
        })?;
        let found = found.map(|(key, stored)| {
            let (journal, at) = chunk_of(&self.path, key)?;
            Ok((journal, at, stored))
        });
        found.transpose()
    }

    /// Reports an error that RocksDB met while it looked for the chunk at `at`.
    pub(super) fn check(
        &self,
        chunks: &ChunkCursor<'_>,
        journal: JournalId,
        at: Offset,
    ) -> Result<(), StorageError> {
        chunks
            .status()
            .map_err(|error| match is_corruption(&error) {
                true => StorageError::JournalDamaged {
                    path: self.path.clone(),
                    journal,
                    at,
                    why: error.into_string(),
                },
                false => rocks("read", &self.path)(error),
            })
    }

    /// Checks chunks, and reads the bytes of those that are in the log. They must be in key order.
    pub(super) fn open_chunks(
        &self,
        chunks: Vec<StoredChunk>,
    ) -> Result<Vec<CheckedChunk>, StorageError> {
        let in_log = chunks
            .iter()
            .filter_map(|(journal, at, stored)| match stored {
                Stored::InLog(place) => Some((*journal, *at, *place)),
                Stored::Bytes(_) => None,
            });
        let (whose, places): (Vec<_>, Vec<_>) = in_log
            .map(|(journal, at, place)| ((journal, at), place))
            .unzip();
        let read = self.segments.read(&places).map_err(|error| match error {
            NotRead::Damaged(nth, why) => {
                let (journal, at) = whose[nth];
                let path = self.path.clone();
                StorageError::JournalDamaged {
                    path,
                    journal,
                    at,
                    why,
                }
            }
            NotRead::Io(error) => error,
        });
        let mut read = read?.into_iter();
        let opened = chunks.into_iter().filter_map(|(journal, at, stored)| {
            Some(match stored {
                Stored::Bytes(raw) => open_chunk(&self.path, (journal, at), raw),
                Stored::InLog(_) => Ok((journal, at, read.next()?)),
            })
        });
        opened.collect()
    }

    pub(super) fn damaged(&self, error: &CodecError) -> StorageError {
        StorageError::StateDamaged {
            path: self.path.clone(),
            what: error.to_string(),
        }
    }

    /// Loads all records into a state.
    pub(super) fn load(&self) -> Result<State, StorageError> {
        let mut loader = Loader::default();
        self.scan(self.records()?, |key, raw| {
            loader.push(&self.path, key, raw)
        })?;
        loader.finish(&self.path)
    }

    /// Reads all chunks and compares them with the records.
    pub(super) fn check_chunks(&self, state: &State) -> Result<(), StorageError> {
        let mut check = ChunkCheck::new(&self.path, state);
        let (first, last) = chunk_keys();
        let mut chunks = self.chunks_between(&first, &last)?;
        chunks.seek_to_first();
        let (mut part, mut bytes) = (Vec::new(), 0);
        loop {
            let found = self.item(&chunks)?;
            let is_last = found.is_none();
            bytes += found.as_ref().map_or(0, |(_, _, stored)| stored.bytes());
            part.extend(found);
            if is_last || bytes >= PART_BYTES {
                for found in self.open_chunks(mem::take(&mut part))? {
                    check.push(found)?;
                }
                bytes = 0;
            }
            if is_last {
                break;
            }
            chunks.next();
        }
        chunks.status().map_err(rocks("read", &self.path))?;
        check.finish()
    }

    /// Reads a whole column family.
    fn scan(
        &self,
        family: &ColumnFamily,
        mut each: impl FnMut(&[u8], Bytes) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut entries = self.iterator(family, options);
        entries.seek_to_first();
        while let Some((key, raw)) = entries.item() {
            each(key, Bytes::copy_from_slice(raw))?;
            entries.next();
        }
        entries.status().map_err(rocks("read", &self.path))
    }

    pub(super) fn applied(&self) -> Result<Option<Bytes>, StorageError> {
        let key = Key::Meta(MetaItem::Applied).encode(GROUP);
        let raw = self.db.get_cf(self.records()?, key);
        let raw = raw.map_err(rocks("read", &self.path))?;
        raw.map(|raw| applied_mark(&self.path, raw.into()))
            .transpose()
    }

    /// Adds the removal of a journal's stored bytes from `at` on to a batch. Returns the damage if the last chunk before `at` cannot
    /// be shortened: a cut must not fail, for the other members carry it out.
    pub(super) fn cut(
        &self,
        out: &mut WriteBatch,
        usage: &mut Usage,
        journal: JournalId,
        at: Offset,
    ) -> Result<Option<StorageError>, StorageError> {
        // A chunk is never empty, so none begins at the last offset, which this range leaves out.
        let range = (chunk_key(journal, at), chunk_key(journal, Offset(u64::MAX)));
        self.remove(out, usage, journal, at, range)?;

        let mut before = self.chunks_of(journal, at)?;
        before.seek_to_last();
        let unread = self.check(&before, journal, at);
        // Chunks do not overlap: one that reaches the cut is the last, whatever cannot be read.
        let is_last = |stored: &StoredChunk| stored.1.0.saturating_add(stored.2.bytes()) >= at.0;
        let stored = match self.item(&before) {
            Ok(Some(stored)) if unread.is_ok() || is_last(&stored) => stored,
            // IMPORTANT: the chunk stays, and may reach beyond the cut. If a later read of it
            // succeeded, bytes that were cut off would be served.
            Ok(_) if before.status().is_err_and(|it| is_failed_read(it.as_ref())) => {
                return before
                    .status()
                    .map(|()| None)
                    .map_err(rocks("read", &self.path));
            }
            Ok(_) => return damage_of(unread),
            Err(error) => return damage_of(Err(error)),
        };
        if stored.1.0.saturating_add(stored.2.bytes()) <= at.0 {
            return Ok(None); // it ends before the cut
        }
        let (key, place) = (chunk_key(journal, stored.1), stored.2.place());
        let (mut kept, kept_bytes) = (None, at.since(stored.1));
        let opened = self.open_chunks(vec![stored]);
        let damage = damage_of(opened.map(|found| {
            kept = found.first().and_then(|found| shortened(at, found));
        }))?;
        match place {
            Some(place) if damage.is_some() => {
                let shorter = place.cut_to(kept_bytes);
                usage.take(&place);
                usage.add(&shorter);
                out.put_cf(self.places()?, &key, shorter.encode());
            }
            Some(place) => {
                usage.take(&place);
                out.delete_cf(self.places()?, &key);
            }
            None => out.delete_cf(self.chunks()?, &key),
        }
        if let Some((key, raw)) = kept {
            self.stage(out, key, raw)?;
        }
        Ok(damage)
    }

    /// Adds the removal of the chunks that lie within a range to a batch. Returns the damage if
    /// some have to stay because the last one cannot be read.
    pub(super) fn release(
        &self,
        out: &mut WriteBatch,
        usage: &mut Usage,
        range: StoredRange,
    ) -> Result<Option<StorageError>, StorageError> {
        let journal = range.holder;
        let from = chunk_key(journal, range.from);
        let mut chunks = self.chunks_between(&from, &chunk_key(journal, range.to))?;
        chunks.seek_to_last();

        // The last chunk stays unless it is known to end within the range.
        let last = self
            .check(&chunks, journal, range.from)
            .and_then(|()| self.item(&chunks));
        let to = match &last {
            Ok(None) => return Ok(None),
            Ok(Some((_, at, stored))) if at.0.saturating_add(stored.bytes()) > range.to.0 => *at,
            Ok(Some(_)) => range.to,
            Err(_) => Offset(range.to.0.saturating_sub(CHUNK_BYTES_MAX)),
        };
        let damage = damage_of(last.map(drop))?;

        if range.from < to {
            let keys = (from, chunk_key(journal, to));
            self.remove(out, usage, journal, range.from, keys)?;
        }
        Ok(damage)
    }

    /// Adds the removal of all chunks in a range of keys to a batch. The range begins at offset `at` of the journal.
    fn remove(
        &self,
        out: &mut WriteBatch,
        usage: &mut Usage,
        journal: JournalId,
        at: Offset,
        (from, to): (Vec<u8>, Vec<u8>),
    ) -> Result<(), StorageError> {
        let mut chunks = self.chunks_between(&from, &to)?;
        chunks.seek_to_first();
        let mut gone = Vec::new();
        let mut bytes = 0;
        while gone.len() < POINT_DELETES_MAX
            && let Some((key, raw)) = chunks.with_bytes.item()
        {
            bytes += raw.len() as u64;
            gone.push(key.to_vec());
            chunks.with_bytes.next();
        }
        if gone.len() == POINT_DELETES_MAX {
            bytes = bytes.max(self.staged_bytes.load(Ordering::Relaxed)); // the rest is not looked at
        }
        self.removed_bytes.fetch_add(bytes, Ordering::Relaxed);
        usage.removes_chunks = true;
        delete(out, self.chunks()?, gone, (&from, &to));
        let (mut gone, mut looked_at) = (Vec::new(), 0);
        while let Some((key, raw)) = chunks.in_log.item() {
            if looked_at == COUNTED_MAX {
                usage.is_partial = true;
                break;
            }
            looked_at += 1;
            if gone.len() < POINT_DELETES_MAX {
                gone.push(key.to_vec());
            }
            match self.place(raw) {
                Ok(place) => usage.take(&place),
                Err(_) => usage.is_partial = true, // a damaged record of what is removed anyway
            }
            chunks.in_log.next();
        }
        if usage.is_partial {
            out.delete_range_cf(self.places()?, &from, &to);
        } else {
            delete(out, self.places()?, gone, (&from, &to));
        }
        if let Some(damage) = damage_of(self.check(&chunks, journal, at))? {
            tracing::error!(error = %damage, "a corrupt part of a journal is removed");
            out.delete_range_cf(self.chunks()?, &from, &to);
            out.delete_range_cf(self.places()?, &from, &to);
            usage.is_partial = true;
        }
        Ok(())
    }

    /// Writes a batch, and updates how much of each segment is used. There is no write-ahead log here, because the Raft log is
    /// replayed after a crash.
    pub(super) fn write(&self, mut out: WriteBatch, usage: Usage) -> Result<(), StorageError> {
        let after = self.segments.with_counts(|counts| counts.after(&usage));
        self.put_counts(&mut out, &after)?;
        if usage.is_partial {
            let key = Key::Meta(MetaItem::Recount).encode(GROUP);
            out.put_cf(self.places()?, key, value::seal(&[]));
        }
        self.write_unlogged(out)?;
        self.removals
            .fetch_add(usage.removes_chunks.into(), Ordering::SeqCst);
        self.segments
            .with_counts(|counts| counts.written(usage, after));
        Ok(())
    }

    /// Adds a chunk to a batch with its bytes. It stays in RocksDB until that is [drained](super::drain).
    pub(super) fn stage(
        &self,
        out: &mut WriteBatch,
        key: Vec<u8>,
        raw: Vec<u8>,
    ) -> Result<(), StorageError> {
        // The memtable has the key twice in the end, the second time as a tombstone.
        let bytes = 2 * key.len() + raw.len();
        self.staged_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        out.put_cf(self.chunks()?, key, raw);
        Ok(())
    }

    /// Adds the used bytes of each segment to a batch.
    pub(super) fn put_counts(
        &self,
        out: &mut WriteBatch,
        counts: &[(u64, u64)],
    ) -> Result<(), StorageError> {
        for (segment, used) in counts {
            let key = Key::Segment(*segment).encode(GROUP);
            if *used > 0 {
                out.put_cf(self.places()?, key, value::seal(&used.to_le_bytes()));
            } else {
                out.delete_cf(self.places()?, key);
            }
        }
        Ok(())
    }

    pub(super) fn write_unlogged(&self, out: WriteBatch) -> Result<(), StorageError> {
        engine::write(&self.db, out).map_err(rocks("write to", &self.path))
    }

    /// Reads the place of a chunk that stayed in the log.
    pub(super) fn place(&self, raw: &[u8]) -> Result<Place, StorageError> {
        let place = Place::decode(raw);
        place.map_err(|error| self.damaged(&error))
    }

    /// Removes the directory once nobody reads from it any more.
    pub(super) fn remove_when_dropped(&self) {
        let mut path = self
            .removal
            .path
            .lock()
            .expect("setting a path cannot panic");
        *path = Some(self.path.clone());
    }
}

/// Separates damage of a journal from errors that concern everything.
pub(super) fn damage_of(
    result: Result<(), StorageError>,
) -> Result<Option<StorageError>, StorageError> {
    match result {
        Ok(()) => Ok(None),
        Err(damage @ StorageError::JournalDamaged { .. }) => Ok(Some(damage)),
        Err(error) => Err(error),
    }
}

/// A chunk as it is stored: its journal, where it begins, and its value.
pub(super) type StoredChunk = (JournalId, Offset, Stored);

/// The first and the last possible key of a chunk.
pub(super) fn chunk_keys() -> (Vec<u8>, Vec<u8>) {
    let last = chunk_key(JournalId(u64::MAX), Offset(u64::MAX));
    (Key::prefix(KeyKind::Chunk, GROUP), last)
}

/// Deletes the keys of a range: one by one if `gone` is all of them.
fn delete(
    out: &mut WriteBatch,
    family: &ColumnFamily,
    gone: Vec<Vec<u8>>,
    (from, to): (&[u8], &[u8]),
) {
    if gone.len() == POINT_DELETES_MAX {
        out.delete_range_cf(family, from, to);
    } else {
        for key in gone {
            out.delete_cf(family, key);
        }
    }
}

/// Reads how many bytes of each segment are used.
fn counts(db: &DB, path: &Path) -> Result<Counts, StorageError> {
    let damaged = |what: String| StorageError::StateDamaged {
        path: path.to_owned(),
        what,
    };
    let places = db.cf_handle(PLACES);
    let places = places
        .ok_or_else(|| damaged(format!("the RocksDB column family `{PLACES}` is missing")))?;
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(Key::prefix(KeyKind::Meta, GROUP));
    let mut records = db.raw_iterator_cf_opt(places, options);
    records.seek_to_first();
    let mut counts = Counts::default();
    while let Some((key, raw)) = records.item() {
        let used = value::open("use of a segment", Bytes::copy_from_slice(raw));
        let used = used.map_err(|error| damaged(error.to_string()))?;
        match (Key::decode(key), used.first_chunk::<8>()) {
            (Ok((_, Key::Segment(segment))), Some(used)) => {
                counts.used.insert(segment, u64::from_le_bytes(*used));
            }
            (Ok((_, Key::Meta(MetaItem::Recount))), _) => counts.are_too_high = true,
            _ => {
                return Err(damaged(
                    "the record of how much of a data file is in use is invalid".to_owned(),
                ));
            }
        }
        records.next();
    }
    records.status().map_err(rocks("read", path))?;
    Ok(counts)
}

/// Removes a directory when it is dropped, if one was set.
#[derive(Default)]
struct Removal {
    path: Mutex<Option<PathBuf>>,
}

impl Drop for Removal {
    fn drop(&mut self) {
        let path = self.path.get_mut().ok().and_then(Option::take);
        if let Some(path) = path
            && let Err(error) = fs::remove_dir_all(&path)
        {
            tracing::info!(path = %path.display(), %error, "a replaced state is removed at the next start");
        }
    }
}
