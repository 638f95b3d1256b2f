//! The checksums that the slots of a volume's tables must have.
//!
//! A slot's own checksum cannot show that its block reads as zeros, or has older content. So a host
//! gets the checksums from the cluster once, keeps them in memory, and updates them from each
//! record. They are never taken from the host's own tables.

use std::{io, ops::Range};

use super::{
    FORMAT_BYTES_MAX, FORMAT_FILE, Inode, Name, Slot, Xattrs, inode_of, xattrs::CHECKSUM_BYTES,
};
use crate::codec::ops::Op;

/// The head of an inode's slot ends with its mode, which tells whether it is a set of attributes.
const MODE: Range<usize> = 6..10;

/// The default is that of an empty volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TableChecksums {
    /// The first has the whole file `format`.
    tables: [Heads; 3],
    /// The first bytes of each inode's content. Only those of sets of attributes are complete.
    sets: Vec<[u8; CHECKSUM_BYTES]>,
}

/// The first bytes of each slot of one file.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Heads {
    path: &'static str,
    slot_bytes: usize,
    head_bytes: usize,
    slots_max: usize,
    /// All later bytes are zeros.
    bytes: Vec<u8>,
}

impl Heads {
    fn of<S: Slot>(head_bytes: usize) -> Self {
        Self {
            path: S::FILE,
            slot_bytes: S::BYTES,
            head_bytes,
            slots_max: S::COUNT_MAX,
            bytes: Vec::new(),
        }
    }

    /// Where `bytes` has the heads in a range of the file.
    fn places(&self, range: &Range<u64>) -> Range<usize> {
        let place = |offset| {
            let offset = usize::try_from(offset).unwrap_or(usize::MAX);
            let place = offset / self.slot_bytes * self.head_bytes
                + (offset % self.slot_bytes).min(self.head_bytes);
            place.min(self.slots_max * self.head_bytes)
        };
        place(range.start)..place(range.end)
    }
}

impl Default for TableChecksums {
    fn default() -> Self {
        let format = Heads {
            path: FORMAT_FILE,
            slot_bytes: 1,
            head_bytes: 1,
            slots_max: FORMAT_BYTES_MAX,
            bytes: Vec::new(),
        };
        Self {
            tables: [
                format,
                Heads::of::<Inode>(MODE.end),
                Heads::of::<Name>(CHECKSUM_BYTES),
            ],
            sets: Vec::new(),
        }
    }
}

impl TableChecksums {
    /// The heads of the three tables, and those of the sets.
    pub(crate) fn to_lists(&self) -> [Vec<u8>; 4] {
        let [format, inodes, names] = self.tables.each_ref().map(|it| it.bytes.clone());
        [format, inodes, names, self.sets.as_flattened().to_vec()]
    }

    /// The inverse of [`Self::to_lists`].
    pub(crate) fn from_lists([format, inodes, names, sets]: [Vec<u8>; 4]) -> Self {
        let mut checksums = Self {
            sets: sets.as_chunks().0.to_vec(),
            ..Self::default()
        };
        for (heads, bytes) in checksums.tables.iter_mut().zip([format, inodes, names]) {
            heads.bytes = bytes;
        }
        checksums
    }

    pub(crate) fn note(&mut self, op: &Op) {
        match op {
            Op::WriteV { path, offset, data } => self.write(path, *offset, data),
            Op::SetLength { path, length } => self.clear(path, &(*length..u64::MAX)),
            Op::Remove { path } => self.clear(path, &(0..u64::MAX)),
        }
    }

    pub(crate) fn write(&mut self, path: &[u8], offset: u64, data: &[u8]) {
        if let Some(checksum) = self.set_mut(path, offset) {
            checksum
                .iter_mut()
                .zip(data)
                .for_each(|(old, new)| *old = *new);
        }

        let Some((heads, from)) = self.heads_mut(path).zip(usize::try_from(offset).ok()) else {
            return;
        };
        let places = heads.places(&(offset..offset.saturating_add(data.len() as u64)));
        heads.bytes.resize(heads.bytes.len().max(places.end), 0);
        for place in places {
            let at = place / heads.head_bytes * heads.slot_bytes + place % heads.head_bytes;
            heads.bytes[place] = data[at - from];
        }
    }

    pub(crate) fn clear(&mut self, path: &[u8], range: &Range<u64>) {
        if let Some(heads) = self.heads_mut(path) {
            let places = heads.places(range);
            match places.end < heads.bytes.len() {
                true => heads.bytes[places].fill(0),
                false => heads.bytes.truncate(places.start),
            }
        }
    }

    /// Whether the bytes of a slot begin with its checksum.
    pub(super) fn matches<S: Slot>(&self, slot: usize, bytes: &[u8]) -> bool {
        bytes.starts_with(self.checksum::<S>(slot).unwrap_or(&[0; CHECKSUM_BYTES]))
    }

    /// The first slot in use that a table with `count` slots lacks.
    pub(super) fn first_missing<S: Slot>(&self, count: usize) -> Option<usize> {
        let mut later = (count..).map_while(|it| self.checksum::<S>(it));
        Some(count + later.position(|it| *it != [0; CHECKSUM_BYTES])?)
    }

    pub(super) fn format(&self) -> &[u8] {
        &self.tables[0].bytes
    }

    /// The inodes that are sets of attributes, each with the bytes that are needed of its content.
    pub(crate) fn sets(&self) -> impl Iterator<Item = (usize, u64)> {
        let inodes = 0..self.tables[1].bytes.len() / MODE.end;
        inodes
            .filter(|it| self.is_set(*it))
            .map(|it| (it, CHECKSUM_BYTES as u64))
    }

    fn is_set(&self, inode: usize) -> bool {
        let (heads, _) = self.tables[1].bytes.as_chunks::<{ MODE.end }>();
        heads.get(inode).is_some_and(|it| {
            it[..MODE.start] != [0; MODE.start] && it[MODE] == Inode::SET_MODE.to_be_bytes()
        })
    }

    /// Whether a file holds a set of attributes.
    pub(crate) fn has_set_at(&self, path: &[u8]) -> bool {
        str::from_utf8(path)
            .ok()
            .and_then(inode_of)
            .is_some_and(|it| self.is_set(it))
    }

    /// Fails if a set is an earlier one that had the same inode.
    pub(crate) fn check_set(&self, inode: usize, set: &Xattrs) -> io::Result<()> {
        if self
            .sets
            .get(inode)
            .is_some_and(|it| set.encode().starts_with(it))
        {
            return Ok(());
        }
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "the extended attributes of a file differ from the cluster's",
        ))
    }

    fn checksum<S: Slot>(&self, slot: usize) -> Option<&[u8; CHECKSUM_BYTES]> {
        let heads = self.tables.iter().find(|it| it.path == S::FILE)?;
        heads.bytes.get(slot * heads.head_bytes..)?.first_chunk()
    }

    /// What a write at this offset may change of the first bytes of an inode's content.
    fn set_mut(&mut self, path: &[u8], offset: u64) -> Option<&mut [u8]> {
        let from = usize::try_from(offset)
            .ok()
            .filter(|it| *it < CHECKSUM_BYTES)?;
        let inode = inode_of(str::from_utf8(path).ok()?).filter(|it| *it < Inode::COUNT_MAX)?;
        self.sets
            .resize(self.sets.len().max(inode + 1), [0; CHECKSUM_BYTES]);
        Some(&mut self.sets[inode][from..])
    }

    fn heads_mut(&mut self, path: &[u8]) -> Option<&mut Heads> {
        self.tables.iter_mut().find(|it| it.path.as_bytes() == path)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_checksums_follow_any_writes_and_holes(
            changes in prop::collection::vec((0..400_usize, prop::collection::vec(any::<u8>(), 0..150), any::<bool>()), 0..12),
        ) {
            let (mut table, mut checksums) = ([0; 640], TableChecksums::default());
            checksums.write(b"inodes", 0, &table);
            for (at, mut data, is_hole) in changes {
                if is_hole {
                    data.fill(0);
                    checksums.clear(b"inodes", &(at as u64..(at + data.len()) as u64));
                } else {
                    checksums.write(b"inodes", at as u64, &data);
                }
                table[at..at + data.len()].copy_from_slice(&data);
            }

            for (slot, bytes) in table.chunks_mut(Inode::BYTES).enumerate() {
                prop_assert!(checksums.matches::<Inode>(slot, bytes));
                bytes[slot % CHECKSUM_BYTES] ^= 1;
                prop_assert!(!checksums.matches::<Inode>(slot, bytes));
            }
        }
    }
}
