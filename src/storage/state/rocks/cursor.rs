//! Walks the chunks in key order, whether their bytes are in RocksDB or in segments of the log.

use bytes::Bytes;

use super::engine::{DBRawIterator, Error, Snapshot};
use super::place::Place;
use crate::codec::CodecError;
use crate::rules::value::FRAME_BYTES;

/// A chunk's value.
#[derive(Debug)]
pub(super) enum Stored {
    /// The bytes themselves, sealed.
    Bytes(Bytes),
    /// The place of the bytes in a segment of the log.
    InLog(Place),
}

impl Stored {
    /// How many bytes the chunk has.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Bytes(raw) => raw.len().saturating_sub(FRAME_BYTES) as u64,
            Self::InLog(place) => u64::from(place.bytes),
        }
    }

    pub(super) fn place(&self) -> Option<Place> {
        match self {
            Self::Bytes(_) => None,
            Self::InLog(place) => Some(*place),
        }
    }
}

/// Walks both column families that hold chunks at once. No key is in both.
pub(super) struct ChunkCursor<'a> {
    pub(super) with_bytes: DBRawIterator<'a>,
    pub(super) in_log: DBRawIterator<'a>,
    /// Both iterators read from this snapshot, because a chunk may move from one family to the other meanwhile. Dropped after
    /// them.
    pub(super) _view: Snapshot<'a>,
}

impl ChunkCursor<'_> {
    /// Goes to the last chunk whose key is not after `key`, or else to the first one after it. Only [`status`](Self::status) tells whether
    /// that is the one.
    pub(super) fn seek_for_prev(&mut self, key: &[u8]) {
        self.with_bytes.seek_for_prev(key);
        self.in_log.seek_for_prev(key);
        // Another seek would forget that one of them could not be read, and a later chunk would stand in its place.
        if self.status().is_err() {
            return;
        }
        let before = self.with_bytes.key().max(self.in_log.key());
        let start = before.unwrap_or(key).to_vec();
        for family in [&mut self.with_bytes, &mut self.in_log] {
            if family.key() != Some(&start) {
                family.seek(&start);
            }
        }
    }

    /// Goes to the first chunk whose key is not before `key`.
    pub(super) fn seek(&mut self, key: &[u8]) {
        self.with_bytes.seek(key);
        self.in_log.seek(key);
    }

    /// Goes to the last chunk, as far as [`status`](Self::status) tells.
    pub(super) fn seek_to_last(&mut self) {
        self.with_bytes.seek_to_last();
        self.in_log.seek_to_last();
        let (bytes, log) = (self.with_bytes.key(), self.in_log.key());
        // Move the family whose last key is smaller past its end, so that its chunk does not come next.
        if bytes > log {
            self.in_log.next();
        } else if log.is_some() {
            self.with_bytes.next();
        }
    }

    /// Goes to the first chunk.
    pub(super) fn seek_to_first(&mut self) {
        self.with_bytes.seek_to_first();
        self.in_log.seek_to_first();
    }

    fn is_in_log(&self) -> bool {
        match (self.with_bytes.key(), self.in_log.key()) {
            (Some(bytes), Some(log)) => log < bytes,
            (_, log) => log.is_some(),
        }
    }

    /// The current chunk's key.
    pub(super) fn key(&self) -> Option<&[u8]> {
        if self.is_in_log() {
            self.in_log.key()
        } else {
            self.with_bytes.key()
        }
    }

    /// The current chunk; `None` after the last one, or when a family [cannot be read](Self::status).
    ///
    /// # Errors
    /// When the record of a chunk in the log is damaged.
    pub(super) fn item(&self) -> Result<Option<(&[u8], Stored)>, CodecError> {
        if self.is_in_log() {
            let item = self.in_log.item();
            let item = item.map(|(key, raw)| {
                let place = Place::decode(raw)?;
                Ok((key, Stored::InLog(place)))
            });
            item.transpose()
        } else {
            let item = self.with_bytes.item();
            Ok(item.map(|(key, raw)| (key, Stored::Bytes(Bytes::copy_from_slice(raw)))))
        }
    }

    /// The error that RocksDB met in either family.
    pub(super) fn status(&self) -> Result<(), Error> {
        self.with_bytes.status()?;
        self.in_log.status()
    }

    /// Goes to the next chunk.
    pub(super) fn next(&mut self) {
        if self.is_in_log() {
            self.in_log.next();
        } else {
            self.with_bytes.next();
        }
    }
}
