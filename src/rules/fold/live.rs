//! Which bytes of a journal are still in its files.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;

use super::edit::Edit;

/// A file takes about as much memory as so many ranges, without its path.
const FILE_WEIGHT: usize = 2;
pub(super) const RANGE_MEMORY_BYTES: usize = 64;

/// A place in the order of all files.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) path: Bytes,
    pub(super) offset: u64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct File {
    number: u64,
    pub(super) length: u64,
}

/// A part of a file that one part of the journal holds.
#[derive(Debug, Clone, Copy)]
struct Extent {
    end: u64,
    /// Where its first byte is in the journal.
    source: u64,
}

/// The files from one key up to another. That one moves down whenever there would be too many ranges.
#[derive(Debug)]
pub(super) struct Live {
    from: Key,
    pub(super) to: Option<Key>,
    pub(super) files: BTreeMap<Bytes, File>,
    /// By the file's number and the offset in it.
    extents: BTreeMap<(u64, u64), Extent>,
    weight_max: usize,
    files_weight: usize,
    next_number: u64,
}

impl Live {
    pub(super) fn new(from: Key, weight_max: usize) -> Self {
        Self {
            from,
            to: None,
            files: BTreeMap::new(),
            extents: BTreeMap::new(),
            weight_max,
            files_weight: 0,
            next_number: 0,
        }
    }

    pub(super) fn weight_of(path: &[u8]) -> usize {
        FILE_WEIGHT + path.len() / RANGE_MEMORY_BYTES
    }

    pub(super) fn weight(&self) -> usize {
        self.files_weight + self.extents.len()
    }

    /// The written ranges of a file, in order, and where their data is in the journal.
    pub(super) fn extents_of(&self, file: &File) -> impl Iterator<Item = (Range<u64>, u64)> {
        let extents = self
            .extents
            .range((file.number, 0)..=(file.number, u64::MAX));
        extents.map(|((_, start), extent)| (*start..extent.end, extent.source))
    }

    pub(super) fn apply(&mut self, path: &[u8], edit: &Edit) {
        match edit {
            Edit::SetLength(length) => self.set_length(path, *length),
            Edit::Write(range, source) => self.write(path, range.clone(), *source),
            Edit::Remove => self.remove(path),
        }
    }

    /// The part of a file that is between the two keys; `None` if there is none.
    fn part_of(&self, path: &[u8]) -> Option<Range<u64>> {
        let start = match self.from.path[..].cmp(path) {
            std::cmp::Ordering::Greater => return None,
            std::cmp::Ordering::Equal => self.from.offset,
            std::cmp::Ordering::Less => 0,
        };
        let end = match &self.to {
            Some(to) if to.path[..] < *path => 0,
            Some(to) if to.path[..] == *path => to.offset,
            _ => u64::MAX,
        };
        (start < end).then_some(start..end)
    }

    /// Changes the length of a file, which is created if it is missing.
    fn resize(&mut self, path: &[u8], length: impl Fn(u64) -> u64) -> File {
        if let Some(file) = self.files.get_mut(path) {
            file.length = length(file.length);
            return *file;
        }
        let file = File {
            number: self.next_number,
            length: length(0),
        };
        self.next_number += 1;
        self.files_weight += Self::weight_of(path);
        // A copy, because the path in a record keeps all of the record's bytes.
        self.files.insert(Bytes::copy_from_slice(path), file);
        file
    }

    fn set_length(&mut self, path: &[u8], length: u64) {
        if self.part_of(path).is_some() {
            let file = self.resize(path, |_| length);
            self.clear(file.number, length..u64::MAX);
            self.keep_to_bound();
        }
    }

    fn write(&mut self, path: &[u8], range: Range<u64>, source: u64) {
        let Some(part) = self.part_of(path) else {
            return;
        };
        // Writing nothing creates a file, but makes it no longer.
        let reaches = if range.is_empty() { 0 } else { range.end };
        let file = self.resize(path, |length| length.max(reaches));
        let (start, end) = (range.start.max(part.start), range.end.min(part.end));
        if start < end {
            self.clear(file.number, start..end);
            self.insert(file.number, start..end, source + (start - range.start));
        }
        self.keep_to_bound();
    }

    fn remove(&mut self, path: &[u8]) {
        if let Some(file) = self.files.remove(path) {
            self.files_weight -= Self::weight_of(path);
            self.clear(file.number, 0..u64::MAX);
        }
    }

    /// The last extent of a file that begins before an offset, and where.
    fn before(&self, file: u64, offset: u64) -> Option<(u64, Extent)> {
        let found = self.extents.range((file, 0)..(file, offset)).next_back();
        found.map(|((_, start), extent)| (*start, *extent))
    }

    fn clear(&mut self, file: u64, range: Range<u64>) {
        while let Some((start, extent)) = self.before(file, range.end)
            && extent.end > range.start
        {
            if extent.end > range.end {
                let source = extent.source + (range.end - start);
                self.extents
                    .insert((file, range.end), Extent { source, ..extent });
            }
            if start < range.start {
                let end = range.start;
                self.extents.insert((file, start), Extent { end, ..extent });
                return;
            }
            self.extents.remove(&(file, start));
        }
    }

    /// Adds a range that is clear, joined with the neighbours whose bytes it continues.
    fn insert(&mut self, file: u64, Range { mut start, mut end }: Range<u64>, mut source: u64) {
        let next = self.extents.get(&(file, end));
        if let Some(next) = next.filter(|next| next.source == source + (end - start)) {
            let joined = std::mem::replace(&mut end, next.end);
            self.extents.remove(&(file, joined));
        }
        if let Some((from, before)) = self.before(file, start)
            && (before.end, before.source + (before.end - from)) == (start, source)
        {
            (start, source) = (from, before.source);
        }
        self.extents.insert((file, start), Extent { end, source });
    }

    /// Leaves the last quarter to a later pass if there is too much.
    fn keep_to_bound(&mut self) {
        if self.weight() <= self.weight_max {
            return;
        }
        while self.weight() > self.weight_max / 4 * 3
            && let Some((path, file)) = self.files.last_key_value()
        {
            let (path, number) = (path.clone(), file.number);
            let offset = self.before(number, u64::MAX).map_or(0, |(start, _)| start);
            let to = Key { path, offset };
            if to <= self.from || (offset == 0 && self.files.len() == 1) {
                return; // each pass must get something done
            }
            match offset {
                0 => self.remove(&to.path),
                _ => self.clear(number, offset..u64::MAX),
            }
            self.to = Some(to);
        }
    }
}
