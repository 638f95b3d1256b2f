//! The index of a piece: what its records do to each file, in the order of paths and offsets.
//!
//! ```text
//! index  = file*                                       every number is a varint; stored, so it never changes
//! file   = path size | path | cut + 1 | length + 1 | count | count x extent
//! extent = distance from the end of the last one | size | offset of its data in the piece
//! ```
//!
//! A file that the piece does not cut has 0 for `cut + 1`, and one that it removes has 0 for `length + 1`.

use std::{collections::BTreeMap, ops::Range};

use bytes::{Buf, Bytes, BytesMut};
use prost::encoding::{decode_varint, encode_varint};

use super::{
    Source, Unfoldable,
    edit::{Edit, edit_of},
    live::{Key, Live},
};
use crate::{
    codec::ops::{OpenGroup, RawRecord},
    domain::{Offset, OffsetRange},
    pb::GroupEffect,
    planted::{self, Bug},
};

/// A piece ends when its index has so many entries, as [`Live::weight`] counts. So an index fits one log entry.
const WEIGHT_MAX: usize = 1 << 14;
/// No file system takes a longer one.
const PATH_BYTES_MAX: usize = 4096;
const VARINT_BYTES_MAX: usize = 10;
/// Stands for any group that is open before the piece.
const EARLIER_GROUP: Offset = Offset(u64::MAX);

/// Where an index is.
#[derive(Debug, Clone)]
pub(crate) enum Index {
    /// In the journal of indexes.
    Stored(OffsetRange),
    InMemory(Bytes),
}

impl Index {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Stored(range) => range.bytes(),
            Self::InMemory(bytes) => bytes.len() as u64,
        }
    }
}

/// Whole records with their index.
#[derive(Debug, Clone)]
pub(crate) struct Indexed {
    /// Where they are read in the journal.
    pub(crate) range: OffsetRange,
    pub(crate) index: Index,
    pub(crate) groups: GroupEffect,
}

/// Makes the index of one piece.
#[derive(Debug)]
pub(super) struct Indexer {
    pub(super) range: OffsetRange,
    live: Live,
    /// The lowest length that each file was given; 0 for a removal.
    cuts: BTreeMap<Bytes, u64>,
    cuts_weight: usize,
    group: OpenGroup,
    begins_group: bool,
}

impl Indexer {
    pub(super) fn new(at: Offset) -> Self {
        Self {
            range: OffsetRange { from: at, to: at },
            live: Live::new(Key::default(), usize::MAX),
            cuts: BTreeMap::new(),
            cuts_weight: 0,
            group: OpenGroup(Some(EARLIER_GROUP)),
            begins_group: false,
        }
    }

    /// Takes the next record, which ends at `end`. Returns whether it may have removed data.
    pub(super) fn push(&mut self, raw: RawRecord, end: u64) -> Result<bool, Unfoldable> {
        let offset = raw.offset;
        let edit = edit_of(raw, end, &mut self.group)?;
        self.range.to = Offset(end);
        self.begins_group |= self.group.0 == Some(Offset(offset));
        let Some((path, edit)) = edit else {
            return Ok(false);
        };
        if path.len() > PATH_BYTES_MAX {
            return Err(Unfoldable::Outside(offset));
        }
        self.live.apply(&path, &edit);
        let cut = match edit {
            Edit::Write(..) => return Ok(false),
            Edit::SetLength(length) => length,
            Edit::Remove => 0,
        };
        match self.cuts.get_mut(&path) {
            Some(known) if planted::has(Bug::FoldDropsTruncation) => *known = cut,
            Some(known) => *known = cut.min(*known),
            None => {
                self.cuts_weight += Live::weight_of(&path);
                // A copy, because the path in a record keeps all of the record's bytes.
                self.cuts.insert(Bytes::copy_from_slice(&path), cut);
            }
        }
        Ok(true)
    }

    pub(super) fn weight(&self) -> usize {
        self.live.weight() + self.cuts_weight
    }

    pub(super) fn is_full(&self, piece_bytes: u64) -> bool {
        self.range.bytes() >= piece_bytes || self.weight() >= WEIGHT_MAX
    }

    /// The piece of the records so far; `None` without any.
    pub(super) fn piece(&self) -> Option<Indexed> {
        (self.range.bytes() > 0).then(|| Indexed {
            range: self.range,
            index: Index::InMemory(self.encode()),
            groups: self.groups(),
        })
    }

    pub(super) fn groups(&self) -> GroupEffect {
        GroupEffect {
            begins: self.begins_group,
            ends: self.group.0 != Some(EARLIER_GROUP),
            open_at: self
                .group
                .0
                .filter(|at| *at != EARLIER_GROUP)
                .map(|at| at.since(self.range.from)),
        }
    }

    fn encode(&self) -> Bytes {
        let mut paths: Vec<_> = self.live.files.keys().chain(self.cuts.keys()).collect();
        paths.sort();
        paths.dedup();
        let mut out = BytesMut::new();
        for path in paths {
            let file = self.live.files.get(path);
            let extents = || file.into_iter().flat_map(|it| self.live.extents_of(it));
            encode_varint(path.len() as u64, &mut out);
            out.extend_from_slice(path);
            encode_varint(self.cuts.get(path).map_or(0, |cut| cut + 1), &mut out);
            encode_varint(file.map_or(0, |it| it.length + 1), &mut out);
            encode_varint(extents().count() as u64, &mut out);
            let mut end = 0;
            for (range, source) in extents() {
                for number in [
                    range.start - end,
                    range.end - range.start,
                    source - self.range.from.0,
                ] {
                    encode_varint(number, &mut out);
                }
                end = range.end;
            }
        }
        out.freeze()
    }
}

/// What a piece does to the length of a file.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Resize {
    /// Older data from here on is gone.
    pub(super) cut: Option<u64>,
    /// `None`: the file is removed. Without a cut it may be longer.
    length: Option<u64>,
}

impl Resize {
    /// The length afterwards; `None` stands for no file.
    pub(super) fn after(self, before: Option<u64>) -> Option<u64> {
        match self.cut {
            Some(_) => self.length,
            None => self.length.max(before),
        }
    }
}

/// Reads an index from front to back, a block at a time.
#[derive(Debug)]
pub(super) struct Cursor {
    piece: OffsetRange,
    block: Bytes,
    block_bytes: u64,
    /// What follows the block in the journal of indexes.
    unread: OffsetRange,
    /// That of the current file.
    pub(super) resize: Resize,
    extents_left: u64,
    extent_end: u64,
}

impl Cursor {
    pub(super) fn new(piece: &Indexed, block_bytes: u64) -> Self {
        let (block, unread) = match &piece.index {
            Index::Stored(range) => (Bytes::new(), *range),
            Index::InMemory(bytes) => (bytes.clone(), OffsetRange::default()),
        };
        Self {
            piece: piece.range,
            block,
            block_bytes,
            unread,
            resize: Resize::default(),
            extents_left: 0,
            extent_end: 0,
        }
    }

    /// Goes to the next file, once all extents of the last one were taken, and returns its path.
    pub(super) fn next_file<S: Source>(
        &mut self,
        source: &mut S,
    ) -> Result<Option<Bytes>, S::Error> {
        if self.block.is_empty() && self.unread.bytes() == 0 {
            return Ok(None);
        }
        let size = usize::try_from(self.number(source)?).unwrap_or(usize::MAX);
        self.fill(size.min(PATH_BYTES_MAX), source)?;
        let path = Bytes::copy_from_slice(self.block.get(..size).ok_or(self.malformed())?);
        self.block.advance(size);
        self.resize = Resize {
            cut: self.number(source)?.checked_sub(1),
            length: self.number(source)?.checked_sub(1),
        };
        self.extents_left = self.number(source)?;
        self.extent_end = 0;
        Ok(Some(path))
    }

    /// The next range that the piece writes in the current file, and where its data is in the journal.
    pub(super) fn next_extent<S: Source>(
        &mut self,
        source: &mut S,
    ) -> Result<Option<(Range<u64>, u64)>, S::Error> {
        if self.extents_left == 0 {
            return Ok(None);
        }
        self.extents_left -= 1;
        let start = self.extent_end.saturating_add(self.number(source)?);
        let size = self.number(source)?;
        let data_at = self.number(source)?;
        if data_at.saturating_add(size) > self.piece.bytes() {
            return Err(self.malformed().into());
        }
        self.extent_end = start.saturating_add(size);
        Ok(Some((start..self.extent_end, self.piece.from.0 + data_at)))
    }

    fn number<S: Source>(&mut self, source: &mut S) -> Result<u64, S::Error> {
        self.fill(VARINT_BYTES_MAX, source)?;
        decode_varint(&mut self.block).map_err(|_| self.malformed().into())
    }

    /// Makes the block so long, unless the index ends before.
    fn fill<S: Source>(&mut self, bytes: usize, source: &mut S) -> Result<(), S::Error> {
        while self.block.len() < bytes && self.unread.bytes() > 0 {
            let to = self
                .unread
                .to
                .min(Offset(self.unread.from.0 + self.block_bytes));
            let mut parts = source.indexes(OffsetRange { to, ..self.unread })?;
            self.unread.from.0 += parts.iter().map(|it| it.len() as u64).sum::<u64>();
            parts.insert(0, self.block.clone());
            self.block = parts.concat().into();
        }
        Ok(())
    }

    fn malformed(&self) -> Unfoldable {
        Unfoldable::Index(self.piece.from.0)
    }
}
