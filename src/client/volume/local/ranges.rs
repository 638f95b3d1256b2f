//! A set of ranges of files.

use std::{
    collections::{BTreeMap, HashMap},
    ops::Range,
};

use bytes::Bytes;

use crate::{codec::ops::Op, pb::FileRange};

const RANGES_MAX: usize = 1 << 20;

/// Beyond their bound, a file counts as a whole.
#[derive(Debug, Default)]
pub(super) struct Ranges {
    /// The end of each range by its start.
    files: HashMap<Bytes, BTreeMap<u64, u64>>,
    count: usize,
}

impl Ranges {
    pub(super) fn add(&mut self, path: &[u8], range: Range<u64>) {
        let Range { mut start, mut end } = if self.count < RANGES_MAX {
            range
        } else {
            0..u64::MAX
        };
        // A copy, because the path in a record keeps all of its bytes.
        let ranges = self.files.entry(Bytes::copy_from_slice(path)).or_default();
        while let Some((&from, &to)) = ranges
            .range(..=end)
            .next_back()
            .filter(|(_, to)| **to >= start)
        {
            (start, end) = (start.min(from), end.max(to));
            ranges.remove(&from);
            self.count -= 1;
        }
        ranges.insert(start, end);
        self.count += 1;
    }

    pub(super) fn add_change(&mut self, op: &Op) {
        self.add(op.path(), op.changed_range());
    }

    pub(super) fn has(&self, path: &[u8]) -> bool {
        self.files.contains_key(path)
    }

    /// The first offset of `within` that is in no range of a file.
    pub(super) fn first_outside(&self, path: &[u8], within: Range<u64>) -> Option<u64> {
        let before = self
            .files
            .get(path)
            .and_then(|ranges| ranges.range(..=within.start).next_back());
        Some(before.map_or(within.start, |(_, end)| within.start.max(*end)))
            .filter(|at| *at < within.end)
    }

    pub(super) fn into_list(self) -> Vec<FileRange> {
        let of_file = |(path, ranges): (Bytes, BTreeMap<u64, u64>)| {
            ranges.into_iter().map(move |(from, to)| FileRange {
                path: path.clone(),
                from,
                to,
            })
        };
        self.files.into_iter().flat_map(of_file).collect()
    }
}
