//! Moves chunks out of RocksDB into segments, whose space can be freed in small steps.
//!
//! A write to a segment takes a sync, which is too slow for each small batch. So small chunks are
//! first *staged* in RocksDB's memtable. They are drained before that is full, and before each
//! snapshot. Neighbours are joined on the way, so that tiny commits do not cost a key each.
//!
//! A database of an earlier release has a *backlog* of chunks in blob files and tables. Each snapshot
//! drains a bounded part of it, one blob file after the other, so that each step frees whole files.

use std::sync::atomic::Ordering;

use super::super::batch::{JOINED_BYTES_MAX, chunk_key};
use super::super::read::{CheckedChunk, chunk_of};
use super::blob_files::BlobFile;
use super::database::{Database, TABLE_BYTES};
use super::engine::{self, WriteBatch};
use super::store::RocksStore;
use super::usage::Usage;
use super::walk::{FIRST, LAST, Position};
use super::waste;
use crate::domain::Offset;
use crate::env::fs;
use crate::storage::StorageError;

impl RocksStore {
    /// Whether so much is staged that it should be drained before the next snapshot.
    pub(super) fn is_drain_due(&self, database: &Database) -> Result<bool, StorageError> {
        let staged = database.staged_bytes.load(Ordering::Relaxed);
        Ok(staged >= self.options.memtable_bytes() as u64 / 2 && !self.has_backlog(database)?)
    }

    fn has_backlog(&self, database: &Database) -> Result<bool, StorageError> {
        let on_disk = engine::bytes(&database.db, database.chunks()?);
        Ok(on_disk > 2 * self.options.memtable_bytes() as u64
            || database.blob_files()?.is_none_or(|files| !files.is_empty()))
    }

    /// Drains about as many bytes as there is `room` for, and frees their tables and blob files.
    /// Needs the flusher's lock.
    pub(super) fn drain_and_compact(
        &self,
        database: &Database,
        room: u64,
    ) -> Result<(), StorageError> {
        let Some(mut files) = database.blob_files()? else {
            return Ok(());
        };
        let blob_bytes: u64 = files.iter().map(|it| it.bytes).sum();
        let table_bytes =
            engine::bytes(&database.db, database.chunks()?).saturating_sub(blob_bytes);
        files.retain(|it| it.number > database.drained_blob_file.load(Ordering::Relaxed));

        let (free_before, mut left) = (database.segments.free_bytes()?, room);
        for (nth, file) in files.iter().enumerate() {
            // The first file may exceed the room, or a full disk would never get its space back.
            let is_allowed = nth == 0 || file.bytes <= left;
            if !is_allowed || !self.drain_blob_file(database, file, table_bytes)? {
                return Ok(());
            }
            database
                .drained_blob_file
                .store(file.number, Ordering::Relaxed);

            // The last snapshot keeps the tables that a compaction replaces, which takes space too.
            let taken = free_before.saturating_sub(database.segments.free_bytes()?);
            left = left
                .saturating_sub(file.bytes)
                .min(room.saturating_sub(taken));
        }

        let reached = self.drain_staged(database, left)?;
        self.flush_database(database)?;
        database.compact((FIRST, reached))
    }

    /// Returns false if the file, or a part of it, has to wait.
    fn drain_blob_file(
        &self,
        database: &Database,
        file: &BlobFile,
        table_bytes: u64,
    ) -> Result<bool, StorageError> {
        let free = database.segments.free_bytes()?;
        // A file that is drained in part would only take space. So would one that a backup or a
        // transfer holds, beside the state and the newest snapshot.
        if file.bytes > free / 4 * 3 || fs::count_names(&file.path).is_ok_and(|names| names > 2) {
            return Ok(false);
        }

        // The ranges may also have many tiny chunks, whose bytes are in tables.
        let mut room = file.bytes.max(waste::room(free));
        let (mut drained, mut is_whole) = (Vec::new(), true);
        for (from, to) in file.key_ranges() {
            let reached = self.drain(database, (from, to), &mut room)?;
            drained.extend((from < reached).then_some((from, reached)));
            is_whole &= reached == to;
        }
        self.flush_database(database)?;

        // With many journals, one compaction of all tables is cheaper than one for each.
        if table_bytes < (drained.len() as u64 * TABLE_BYTES).min(free / 8) {
            drained = vec![(FIRST, LAST)];
        }
        for range in drained {
            if database.segments.free_bytes()? < free / 8 {
                return Ok(false);
            }
            database.compact(range)?;
        }
        Ok(is_whole)
    }

    /// Drains all journals in key order, as far as there is `room`. Returns where that has ended.
    pub(super) fn drain_staged(
        &self,
        database: &Database,
        mut room: u64,
    ) -> Result<Position, StorageError> {
        database.staged_bytes.store(0, Ordering::Relaxed);
        self.drain(database, (FIRST, LAST), &mut room)
    }

    fn drain(
        &self,
        database: &Database,
        (mut from, to): (Position, Position),
        room: &mut u64,
    ) -> Result<Position, StorageError> {
        while from < to && *room > 0 {
            // Writes go on while a part is read, unless they have just spoiled that attempt.
            let removals = database.removals.load(Ordering::SeqCst);
            let mut part = database.walk_staged((from, to))?;
            let Some(_writer) = self.writer_of(database) else {
                break;
            };
            if removals != database.removals.load(Ordering::SeqCst) {
                part = database.walk_staged((from, to))?;
            }

            database.move_to_segment(&part.chunks)?;
            *room = room.saturating_sub(part.chunks.iter().map(|it| it.2.len() as u64).sum());
            from = part.next.unwrap_or(to);

            part.corrupt.iter().for_each(|it| self.report(it));
            // A whole file may be unreadable. The rest of this journal waits for its repair.
            if part.chunks.is_empty() {
                from = to.min((from.0, Offset(u64::MAX)));
            }
        }
        Ok(from)
    }
}

impl Database {
    fn compact(&self, (from, to): (Position, Position)) -> Result<(), StorageError> {
        let keys = (chunk_key(from.0, from.1), chunk_key(to.0, to.1));
        engine::compact(&self.db, self.chunks()?, (&keys.0, &keys.1));
        Ok(())
    }

    /// Moves staged chunks, which are in key order. Nobody may write meanwhile.
    fn move_to_segment(&self, chunks: &[CheckedChunk]) -> Result<(), StorageError> {
        if chunks.is_empty() {
            return Ok(());
        }

        let (mut keys, mut runs) = (Vec::new(), Vec::<Vec<&[u8]>>::new());
        let (mut end, mut run_bytes) = (None, 0);
        let mut out = WriteBatch::default();
        for (journal, at, data) in chunks {
            let joins = end == Some((*journal, *at)) && run_bytes + data.len() <= JOINED_BYTES_MAX;
            match runs.last_mut().filter(|_| joins) {
                Some(run) => run.push(data),
                None => {
                    keys.push(chunk_key(*journal, *at));
                    runs.push(vec![data]);
                    run_bytes = 0;
                }
            }
            run_bytes += data.len();
            end = at.advance(data.len()).map(|end| (*journal, end));
            out.delete_cf(self.chunks()?, chunk_key(*journal, *at));
        }

        let mut usage = Usage::default();
        for (key, place) in keys.into_iter().zip(self.segments.append(&runs)?) {
            usage.add_chunk(chunk_of(&self.path, key.as_ref())?, &place);
            out.put_cf(self.places()?, key, place.encode());
        }
        self.write(out, usage)
    }
}
