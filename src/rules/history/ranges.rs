//! Ranges of stored bytes: single ones, the lists that bases are, and sets.

use std::collections::BTreeMap;

use crate::{
    domain::{JournalId, Offset, OffsetRange},
    pb,
};

/// Bytes in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredRange {
    /// The journal under whose number they are stored.
    pub(crate) holder: JournalId,
    pub(crate) from: Offset,
    pub(crate) to: Offset,
}

impl StoredRange {
    pub(crate) fn new(holder: JournalId, from: Offset, to: Offset) -> Self {
        Self { holder, from, to }
    }

    pub(crate) fn bytes(self) -> u64 {
        self.to.since(self.from)
    }

    pub(crate) fn offsets(self) -> OffsetRange {
        OffsetRange {
            from: self.from,
            to: self.to,
        }
    }
}

/// Stored ranges that read as one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct List(
    /// Each range with the offset at which it is read.
    Vec<(Offset, StoredRange)>,
);

impl List {
    pub(crate) fn end(&self) -> Offset {
        Offset(self.0.last().map_or(0, |(at, range)| at.0 + range.bytes()))
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = StoredRange> {
        self.0.iter().map(|(_, range)| *range)
    }

    /// Where the first bytes of `wanted` are stored; `None` beyond the end.
    pub(crate) fn find(&self, wanted: OffsetRange) -> Option<StoredRange> {
        let next = self.0.partition_point(|(at, _)| *at <= wanted.from);
        let (at, range) = self.0[..next].last()?;
        let from = Offset(range.from.0 + wanted.from.since(*at));
        let to = range.to.min(Offset(from.0.saturating_add(wanted.bytes())));
        (from < to).then_some(StoredRange::new(range.holder, from, to))
    }

    /// The offsets at which the first bytes of `stored` are read; `None` if the list lacks the first one.
    pub(crate) fn offsets_of(&self, stored: StoredRange) -> Option<OffsetRange> {
        let (at, range) = self.0.iter().find(|(_, it)| {
            it.holder == stored.holder && (it.from..it.to).contains(&stored.from)
        })?;
        Some(OffsetRange {
            from: Offset(at.0 + stored.from.since(range.from)),
            to: Offset(at.0 + stored.to.min(range.to).since(range.from)),
        })
    }
}

impl FromIterator<StoredRange> for List {
    /// Joins neighbours, so data that never changes is one range however large it is.
    fn from_iter<I: IntoIterator<Item = StoredRange>>(ranges: I) -> Self {
        let mut list = Self::default();
        for range in ranges.into_iter().filter(|it| it.from < it.to) {
            match list.0.last_mut() {
                Some((_, last)) if (last.holder, last.to) == (range.holder, range.from) => {
                    last.to = range.to
                }
                _ => list.0.push((list.end(), range)),
            }
        }
        list
    }
}

/// A set of stored bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RangeSet(BTreeMap<JournalId, rangemap::RangeSet<Offset>>);

impl RangeSet {
    /// Returns how many of the bytes are new.
    pub(crate) fn add(&mut self, ranges: impl IntoIterator<Item = StoredRange>) -> u64 {
        let mut new_bytes = 0;
        for range in ranges.into_iter().filter(|it| it.from < it.to) {
            new_bytes += range.bytes() - self.bytes_within(range);
            self.0
                .entry(range.holder)
                .or_default()
                .insert(range.from..range.to);
        }
        new_bytes
    }

    /// The parts of a range that the set has.
    fn within(&self, range: StoredRange) -> impl Iterator<Item = StoredRange> {
        let StoredRange { holder, from, to } = range;
        let set = self.0.get(&holder).into_iter();
        set.flat_map(move |set| set.overlapping(from..to))
            .map(move |it| StoredRange::new(holder, it.start.max(from), it.end.min(to)))
    }

    pub(crate) fn contains(&self, range: StoredRange) -> bool {
        self.bytes_within(range) == range.bytes()
    }

    /// The first bytes that the set has from `at` on.
    pub(crate) fn next(&self, holder: JournalId, at: Offset) -> Option<StoredRange> {
        self.within(StoredRange::new(holder, at, Offset(u64::MAX)))
            .next()
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = StoredRange> {
        self.0.iter().flat_map(|(holder, set)| {
            set.iter()
                .map(|it| StoredRange::new(*holder, it.start, it.end))
        })
    }

    /// All that the set lacks of a journal which ends at `tail`.
    pub(crate) fn gaps(&self, holder: JournalId, tail: Offset) -> Vec<StoredRange> {
        let empty = rangemap::RangeSet::new();
        let set = self.0.get(&holder).unwrap_or(&empty);
        set.gaps(&(Offset::ZERO..tail))
            .map(|it| StoredRange::new(holder, it.start, it.end))
            .collect()
    }

    /// How many bytes of a range the set has.
    pub(crate) fn bytes_within(&self, range: StoredRange) -> u64 {
        self.within(range).map(StoredRange::bytes).sum()
    }

    pub(crate) fn overlaps(&self, range: StoredRange) -> bool {
        self.next(range.holder, range.from)
            .is_some_and(|it| it.from < range.to)
    }
}

impl From<StoredRange> for pb::StoredRange {
    fn from(range: StoredRange) -> Self {
        Self {
            holder: range.holder.0,
            from: range.from.0,
            to: range.to.0,
        }
    }
}

impl From<pb::StoredRange> for StoredRange {
    fn from(range: pb::StoredRange) -> Self {
        Self::new(
            JournalId(range.holder),
            Offset(range.from),
            Offset(range.to),
        )
    }
}

impl pb::Span {
    pub(crate) fn offsets(self) -> OffsetRange {
        OffsetRange {
            from: Offset(self.from),
            to: Offset(self.to),
        }
    }
}
