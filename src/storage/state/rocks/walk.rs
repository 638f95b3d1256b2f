//! Reads the chunks of one column family in bounded parts, and goes on past corrupt ones.

use bytes::Bytes;

use super::super::batch::chunk_key;
use super::super::read::{CheckedChunk, chunk_of, open_chunk};
use super::cursor::Stored;
use super::database::{Database, PART_BYTES, damage_of};
use super::engine::{ColumnFamily, DBRawIterator, ReadOptions};
use super::errors::{is_corruption, names_a_table, rocks};
use super::place::Place;
use crate::domain::{JournalId, Offset};
use crate::storage::StorageError;

/// Keys that one part examines at most.
const PART_KEYS: usize = 10_000;

#[cfg(test)]
thread_local! {
    /// How many keys of chunks in segments this thread has examined.
    pub(super) static EXAMINED_KEYS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A position among the chunks of all journals, in the order of their keys.
pub(super) type Position = (JournalId, Offset);

pub(super) const FIRST: Position = (JournalId(0), Offset::ZERO);
pub(super) const LAST: Position = (JournalId(u64::MAX), Offset(u64::MAX));

/// Some chunks, in key order.
pub(super) struct Part<T> {
    pub(super) chunks: Vec<T>,
    /// A `JournalDamaged` for each chunk that was left out, with the offset where it begins.
    pub(super) corrupt: Vec<StorageError>,
    /// Where the next part begins; `None` after the last.
    pub(super) next: Option<Position>,
}

impl<T> Part<T> {
    fn empty() -> Self {
        Self {
            chunks: Vec::new(),
            corrupt: Vec::new(),
            next: None,
        }
    }
}

impl Database {
    /// Reads the first chunks of a range whose bytes are in segments, as far as they are `wanted`.
    /// No segment may be removed meanwhile.
    pub(super) fn walk_segments(
        &self,
        range: (Position, Position),
        mut is_wanted: impl FnMut(Position, &Place) -> Result<bool, StorageError>,
    ) -> Result<Part<(CheckedChunk, Place)>, StorageError> {
        let mut entries = self.first_of(self.places()?, range);
        let (mut part, mut bytes, mut keys) = (Part::empty(), 0, 0);
        while let Some((key, raw)) = entries.item() {
            let (journal, at) = chunk_of(&self.path, key)?;
            if bytes >= PART_BYTES || keys >= PART_KEYS {
                part.next = Some((journal, at));
                break;
            }

            let place = self.place(raw)?;
            if is_wanted((journal, at), &place)? {
                bytes += u64::from(place.bytes);
                let opened = self.open_chunks(vec![(journal, at, Stored::InLog(place))]);
                let kept = opened.map(|it| part.chunks.extend(it.into_iter().zip([place])));
                part.corrupt.extend(damage_of(kept)?);
            }
            keys += 1;
            entries.next();
        }
        entries.status().map_err(rocks("read", &self.path))?;
        #[cfg(test)]
        EXAMINED_KEYS.set(EXAMINED_KEYS.get() + keys);
        Ok(part)
    }

    /// Reads the first chunks of a range whose bytes are in RocksDB. A corrupt blob ends the part.
    pub(super) fn walk_staged(
        &self,
        (from, to): (Position, Position),
    ) -> Result<Part<CheckedChunk>, StorageError> {
        let mut entries = self.first_of(self.chunks()?, (from, to));
        let (mut part, mut bytes, mut unread) = (Part::empty(), 0, from);
        while let Some((key, raw)) = entries.item() {
            let position = chunk_of(&self.path, key)?;
            if bytes >= PART_BYTES {
                part.next = Some(position);
                break;
            }

            bytes += (key.len() + raw.len()) as u64;
            match open_chunk(&self.path, position, Bytes::copy_from_slice(raw)) {
                Ok(chunk) => part.chunks.push(chunk),
                Err(corrupt) => part.corrupt.push(corrupt),
            }
            unread = after(position);
            entries.next();
        }

        match entries.status() {
            Err(error) if is_corruption(&error) && !names_a_table(error.as_ref()) => {
                let (journal, at) = self.find_unreadable_blob(unread, to)?;
                let (path, why) = (self.path.clone(), error.into_string());
                part.corrupt.push(StorageError::JournalDamaged {
                    path,
                    journal,
                    at,
                    why,
                });
                part.next = Some(after((journal, at))).filter(|next| *next < to);
            }
            status => status.map_err(rocks("read", &self.path))?,
        }
        Ok(part)
    }

    /// Finds the first key of a range by bisection, because an iterator does not tell a key whose
    /// blob it cannot read.
    fn find_unreadable_blob(&self, from: Position, to: Position) -> Result<Position, StorageError> {
        let (mut low, mut high, mut step) = (to_number(from), to_number(to), 1_u128 << 12);
        while high.saturating_sub(low) > 1 {
            // The key is mostly close to the beginning, so the steps begin small.
            let middle = low + step.min((high - low) / 2);
            let entries = self.first_of(self.chunks()?, (from_number(low), from_number(middle)));
            if entries.key().is_some() || entries.status().is_err() {
                high = middle;
            } else {
                (low, step) = (middle, step.saturating_mul(2));
            }
        }
        Ok(from_number(low))
    }

    pub(super) fn first_of(
        &self,
        family: &ColumnFamily,
        (from, to): (Position, Position),
    ) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(chunk_key(from.0, from.1));
        options.set_iterate_upper_bound(chunk_key(to.0, to.1));
        let mut entries = self.iterator(family, options);
        entries.seek_to_first();
        entries
    }
}

/// The next possible position.
pub(super) fn after(position: Position) -> Position {
    from_number(to_number(position).saturating_add(1))
}

fn to_number((journal, at): Position) -> u128 {
    u128::from(journal.0) << 64 | u128::from(at.0)
}

#[expect(clippy::cast_possible_truncation, reason = "it takes the two halves")]
fn from_number(number: u128) -> Position {
    (JournalId((number >> 64) as u64), Offset(number as u64))
}
