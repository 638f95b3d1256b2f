//! Frees the disk space of cut and removed journals.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use super::super::GROUP;
use super::super::batch::chunk_key;
use super::super::read::CheckedChunk;
use super::cursor::ChunkCursor;
use super::database::{Database, chunk_keys};
use super::engine::WriteBatch;
use super::errors::rocks;
use super::place::Place;
use super::store::RocksStore;
use super::usage::{Counts, Usage};
use super::walk::{FIRST, LAST};
use crate::codec::key::{Key, MetaItem};
use crate::storage::StorageError;

/// A store that got less since its last snapshot has time to free all that it can.
const QUIET_BYTES_MAX: u64 = 8 << 20;

impl RocksStore {
    /// Moves the remaining chunks out of the segments that waste the most. The segments are removed
    /// after the next flush. Corrupt chunks stay until they are repaired. Needs the flusher's lock.
    pub(super) fn empty_segments(&self, database: &Database) -> Result<(), StorageError> {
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
        database.segments.stop_appending_to(&wasteful);

        let mut next = (!wasteful.is_empty()).then_some(FIRST);
        while let Some(from) = next {
            let part =
                database.walk_segments((from, LAST), |it| Ok(wasteful.contains(&it.segment)))?;
            part.corrupt.iter().for_each(|it| self.report(it));
            // Writes may come in between the parts.
            let Some(_writer) = self.writer_of(database) else {
                break;
            };
            database.move_out(part.chunks)?;
            next = part.next;
        }
        Ok(())
    }
}

impl Database {
    /// Starts to count how much of each segment is used at this moment. Nobody may write during this call, but may while the
    /// chunks are [counted](Self::counted).
    fn begin_recount(&self) -> Result<ChunkCursor<'_>, StorageError> {
        let (first, last) = chunk_keys();
        let chunks = self.chunks_between(&first, &last)?;
        self.segments.with_counts(Counts::begin_recount);
        Ok(chunks)
    }

    /// Counts the used bytes of each segment.
    fn counted(&self, mut chunks: ChunkCursor<'_>) -> Result<BTreeMap<u64, u64>, StorageError> {
        let mut counted = BTreeMap::new();
        chunks.in_log.seek_to_first();
        while let Some((_, raw)) = chunks.in_log.item() {
            let place = self.place(raw)?;
            *counted.entry(place.segment).or_default() += u64::from(place.bytes);
            chunks.in_log.next();
        }
        let status = chunks.in_log.status();
        status.map_err(rocks("read", &self.path))?;
        Ok(counted)
    }

    /// Takes over the counted sums. Nobody may write meanwhile.
    fn end_recount(&self, counted: &BTreeMap<u64, u64>) -> Result<(), StorageError> {
        let (all, are_too_high) = self.segments.with_counts(|counts| {
            let all = counts.end_recount(counted);
            (all, counts.are_too_high)
        });
        let mut out = WriteBatch::default();
        self.put_counts(&mut out, &all)?;
        if !are_too_high {
            out.delete_cf(self.places()?, Key::Meta(MetaItem::Recount).encode(GROUP));
        }
        self.write_unlogged(out)
    }

    /// Moves chunks into a segment of the store's own, unless they were removed since they were read. Nobody may write meanwhile.
    fn move_out(&self, chunks: Vec<(CheckedChunk, Place)>) -> Result<(), StorageError> {
        let mut moved = Vec::new();
        for ((journal, at, data), place) in chunks {
            let key = chunk_key(journal, at);
            let now = self.db.get_cf(self.places()?, &key);
            if now.map_err(rocks("read", &self.path))? == Some(place.encode()) {
                moved.push((key, place, data));
            }
        }
        if moved.is_empty() {
            return Ok(());
        }

        let data: Vec<_> = moved.iter().map(|(.., data)| vec![&data[..]]).collect();
        let mut out = WriteBatch::default();
        let mut usage = Usage::default();
        for ((key, old, _), new) in moved.iter().zip(self.segments.append(&data)?) {
            usage.take(old);
            usage.add(&new);
            out.put_cf(self.places()?, key, new.encode());
        }
        self.write(out, usage)
    }
}
