//! Frees the disk space of cut and removed journals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::super::GROUP;
use super::super::batch::chunk_key;
use super::super::read::chunk_of;
use super::cursor::{ChunkCursor, Stored};
use super::database::{Database, StoredChunk, chunk_keys, rocks};
use super::engine::{self, WriteBatch};
use super::usage::{Counts, Usage};
use crate::codec::key::{Key, MetaItem};
use crate::codec::value::Place;
use crate::storage::StorageError;

/// The part of all blob bytes, one in this many, that may be garbage from cut or removed journals.
pub(super) const GARBAGE_PART_MAX: u64 = 3;
/// Bytes of chunks that are moved at a time; the last chunk may exceed it.
const PART_BYTES: u64 = 4 << 20;
/// Keys that are examined in one go.
const PART_KEYS: usize = 10_000;

/// A chunk that is to leave its segment.
pub(super) struct Survivor {
    key: Vec<u8>,
    place: Place,
    data: Bytes,
}

impl Database {
    /// Lets compactions rewrite blob files only while much of their content is garbage. RocksDB chooses files by age, so
    /// otherwise each compaction would copy blobs even when nothing is gone.
    pub(super) fn collect_garbage(&self) -> Result<(), StorageError> {
        let chunks = self.chunks()?;
        // RocksDB does not see by itself how much a deleted range had.
        let emptied = std::mem::take(&mut *self.emptied.lock().expect("a push cannot panic"));
        let from = emptied.iter().map(|(from, _)| &from[..]).min();
        let to = emptied.iter().map(|(_, to)| &to[..]).max();
        if let Some(range) = from.zip(to) {
            engine::compact(&self.db, chunks, range);
        }
        let (all, garbage) =
            engine::blob_bytes(&self.db, chunks).map_err(rocks("look at", &self.path))?;
        let collects = garbage > all / GARBAGE_PART_MAX;
        if self.collecting.swap(collects, Ordering::Relaxed) != collects {
            let set = engine::collect_blobs(&self.db, chunks, collects);
            set.map_err(rocks("set options of", &self.path))?;
        }
        Ok(())
    }

    /// Starts to count how much of each segment is used at this moment. Nobody may write during this call, but may while the
    /// chunks are [counted](Self::counted).
    pub(super) fn begin_recount(&self) -> Result<ChunkCursor<'_>, StorageError> {
        let (first, last) = chunk_keys();
        let chunks = self.chunks_between(&first, &last)?;
        self.segments.with_counts(Counts::begin_recount);
        Ok(chunks)
    }

    /// Counts the used bytes of each segment.
    pub(super) fn counted(
        &self,
        mut chunks: ChunkCursor<'_>,
    ) -> Result<BTreeMap<u64, u64>, StorageError> {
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
    pub(super) fn end_recount(&self, counted: &BTreeMap<u64, u64>) -> Result<(), StorageError> {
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

    /// Reads some of the chunks in these segments, from the key `from` on; also returns the key to continue with, if any. Damaged
    /// chunks stay where they are, and reading them reports the damage.
    pub(super) fn survivors(
        &self,
        segments: &BTreeSet<u64>,
        from: &[u8],
    ) -> Result<(Vec<Survivor>, Option<Vec<u8>>), StorageError> {
        let (chunks, next) = self.chunks_in(segments, from)?;
        let mut survivors = Vec::new();
        for chunk in chunks {
            let place = chunk.2.place();
            match self.open_chunks(vec![chunk]) {
                Err(error @ StorageError::JournalDamaged { .. }) => {
                    tracing::error!(%error, "cannot move a damaged chunk out of a log segment that is mostly garbage");
                }
                opened => {
                    let found = opened?.into_iter().zip(place);
                    survivors.extend(found.map(|((journal, at, data), place)| Survivor {
                        key: chunk_key(journal, at),
                        place,
                        data,
                    }));
                }
            }
        }
        Ok((survivors, next))
    }

    /// Moves chunks into a segment of the store's own, unless they were removed since they were read. Nobody may write meanwhile.
    pub(super) fn move_out(&self, survivors: Vec<Survivor>) -> Result<(), StorageError> {
        let mut moved = Vec::new();
        for survivor in survivors {
            let now = self.db.get_cf(self.places()?, &survivor.key);
            if now.map_err(rocks("read", &self.path))? == Some(survivor.place.encode()) {
                moved.push(survivor);
            }
        }
        if moved.is_empty() {
            return Ok(());
        }
        let data: Vec<_> = moved.iter().map(|it| &it.data[..]).collect();
        let mut out = WriteBatch::default();
        let mut usage = Usage::default();
        for (survivor, place) in moved.iter().zip(self.segments.append(&data)?) {
            usage.take(&survivor.place);
            usage.add(&place);
            out.put_cf(self.places()?, &survivor.key, place.encode());
        }
        self.write(out, usage)
    }

    /// Finds the first [`PART_BYTES`] of chunks in these segments, from the key `from` on; also returns the key to continue with,
    /// if any. Examines [`PART_KEYS`] keys at most.
    fn chunks_in(
        &self,
        segments: &BTreeSet<u64>,
        from: &[u8],
    ) -> Result<(Vec<StoredChunk>, Option<Vec<u8>>), StorageError> {
        let mut chunks = self.chunks_between(from, &chunk_keys().1)?;
        chunks.in_log.seek_to_first();
        let (mut found, mut bytes, mut keys) = (Vec::new(), 0, 0);
        while let Some((key, raw)) = chunks.in_log.item() {
            if bytes >= PART_BYTES || keys >= PART_KEYS {
                return Ok((found, Some(key.to_vec())));
            }
            keys += 1;
            let place = self.place(raw)?;
            if segments.contains(&place.segment) {
                let (journal, at) = chunk_of(&self.path, key)?;
                bytes += u64::from(place.bytes);
                found.push((journal, at, Stored::InLog(place)));
            }
            chunks.in_log.next();
        }
        let status = chunks.in_log.status();
        status.map_err(rocks("read", &self.path))?;
        Ok((found, None))
    }
}
