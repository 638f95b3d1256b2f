//! A set of ranges of files.

use std::{collections::HashMap, ops::Range};

use bytes::Bytes;
use rangemap::RangeSet;

use crate::{codec::ops::Op, pb::FileRange};

const RANGES_MAX: usize = 1 << 20;

/// Beyond their bound, a file counts as a whole.
#[derive(Debug, Default)]
pub(crate) struct Ranges {
    files: HashMap<Bytes, RangeSet<u64>>,
    count: usize,
}

impl Ranges {
    pub(crate) fn add(&mut self, path: &[u8], range: Range<u64>) {
        let range = if self.count < RANGES_MAX {
            range
        } else {
            0..u64::MAX
        };
        // A copy, because the path in a record keeps all of its bytes.
        let ranges = self.files.entry(Bytes::copy_from_slice(path)).or_default();
        if !range.is_empty() {
            self.count -= ranges.len();
            ranges.insert(range);
            self.count += ranges.len();
        }
    }

    pub(crate) fn add_change(&mut self, op: &Op) {
        self.add(op.path(), op.changed_range());
    }

    pub(crate) fn has(&self, path: &[u8]) -> bool {
        self.files.contains_key(path)
    }

    /// The first offset of `within` that is in no range of a file.
    pub(crate) fn first_outside(&self, path: &[u8], within: Range<u64>) -> Option<u64> {
        let around = self.files.get(path).and_then(|it| it.get(&within.start));
        Some(around.map_or(within.start, |it| it.end)).filter(|at| *at < within.end)
    }

    pub(crate) fn into_list(self) -> Vec<FileRange> {
        let of_file = |(path, ranges): (Bytes, RangeSet<u64>)| {
            // An empty write creates its file, so that file must be listed too.
            let empty = ranges.is_empty().then_some(0..0);
            ranges.into_iter().chain(empty).map(move |it| FileRange {
                path: path.clone(),
                from: it.start,
                to: it.end,
            })
        };
        self.files.into_iter().flat_map(of_file).collect()
    }
}
