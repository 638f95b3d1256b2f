//! Frees the disk space of cut and removed journals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use super::super::GROUP;
use super::super::batch::chunk_key;
use super::super::read::{CheckedChunk, chunk_of};
use super::cursor::ChunkCursor;
use super::database::{Database, chunk_keys};
use super::engine::WriteBatch;
use super::errors::rocks;
use super::place::Place;
use super::spans::Span;
use super::store::RocksStore;
use super::usage::{Counts, Usage};
use crate::rules::key::{Key, MetaItem};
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

        let segments = &database.segments;
        segments.with_counts(|counts| counts.spans.retain(|it| counts.used.contains_key(&it)));
        if wasteful.is_empty() {
            return Ok(());
        }

        for span in segments.with_counts(|counts| counts.spans.covering(&wasteful)) {
            if !self.empty_span(database, span, &wasteful)? {
                return Ok(());
            }
        }

        // If a chunk has stayed, the next step looks at all keys again.
        segments.with_counts(|counts| {
            let is_empty = |segment| counts.used.get(segment).is_none_or(|used| *used == 0);
            counts.spans.are_complete = wasteful.iter().all(is_empty);
        });
        Ok(())
    }

    /// Moves those chunks of a span that are in `wasteful` segments. Returns false if the database
    /// was replaced meanwhile.
    fn empty_span(
        &self,
        database: &Database,
        (from, to): Span,
        wasteful: &BTreeSet<u64>,
    ) -> Result<bool, StorageError> {
        let mut next = Some(from);
        while let Some(from) = next {
            let mut seen = Vec::new();
            let part = database.walk_segments((from, to), |chunk, place| {
                seen.push((place.segment, chunk));
                Ok(wasteful.contains(&place.segment))
            })?;
            part.corrupt.iter().for_each(|it| self.report(it));

            // Writes may come in between the parts.
            let Some(_writer) = self.writer_of(database) else {
                return Ok(false);
            };
            database.segments.with_counts(|counts| {
                for (segment, chunk) in seen {
                    counts.spans.note(segment, chunk);
                }
            });
            database.move_out(part.chunks)?;
            next = part.next;
        }
        Ok(true)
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
            usage.add_chunk(chunk_of(&self.path, key.as_ref())?, &new);
            out.put_cf(self.places()?, key, new.encode());
        }
        self.write(out, usage)
    }
}
