//! An index of the log on disk, built record by record: by the same rules when the log is written and when it is replayed.

use std::collections::VecDeque;

use super::record::LogState;
use super::{LogId, Vote};

/// Where an entry is on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) term: u64,
    pub(super) node_id: u64,
    /// The segment.
    pub(super) sequence: u64,
    /// Offset of the record in the segment.
    pub(super) offset: u32,
    /// Length of the whole record.
    pub(super) bytes: u32,
}

/// The memory that the index takes for each entry that is not purged.
pub(super) const BYTES_PER_ENTRY: usize = size_of::<(Location, u64)>();

/// The effect of all records so far.
#[derive(Debug, Default)]
pub(super) struct DiskIndex {
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) last_purged: Option<LogId>,
    pub(super) last: Option<LogId>,
    /// Index of the first location.
    first: u64,
    /// Each with the value that `appended_bytes` had before it.
    locations: VecDeque<(Location, u64)>,
    /// Length of the records of all entries so far, purged ones included.
    appended_bytes: u64,
    /// Entries up to this one are in segments that no longer exist; a later purge record must cover them.
    absent_through: Option<LogId>,
}

impl DiskIndex {
    /// Starts at a segment whose predecessors are gone.
    pub(super) fn begin(state: &LogState) -> Self {
        let held = state.last.filter(|last| {
            state
                .last_purged
                .is_none_or(|purged| last.index > purged.index)
        });
        Self {
            vote: state.vote,
            committed: state.committed,
            last_purged: state.last_purged,
            last: state.last,
            first: 0,
            locations: VecDeque::new(),
            appended_bytes: 0,
            absent_through: held,
        }
    }

    /// Whether a segment that begins with `state` continues this log. The committed mark is only a hint, so it is not compared.
    pub(super) fn is_continued_by(&self, state: &LogState) -> bool {
        (self.vote, self.last_purged, self.last) == (state.vote, state.last_purged, state.last)
    }

    /// The index of an entry that would be appended next; `None` if any would do.
    pub(super) fn next(&self) -> Option<u64> {
        self.last.map(|last| last.index + 1)
    }

    /// Adds an entry. False, and no effect, if it does not follow the last one.
    #[must_use]
    pub(super) fn append(&mut self, log_id: LogId, location: Location) -> bool {
        if self.next().is_some_and(|next| next != log_id.index) {
            return false;
        }
        if self.locations.is_empty() {
            self.first = log_id.index;
        }
        // Doubling would take twice the memory that the entries need.
        if self.locations.len() == self.locations.capacity() {
            self.locations.reserve_exact(self.locations.len() / 4 + 64);
        }
        self.locations.push_back((location, self.appended_bytes));
        self.appended_bytes += u64::from(location.bytes);
        self.last = Some(log_id);
        true
    }

    /// Drops the entries after `after`, or all of them.
    pub(super) fn truncate_after(&mut self, after: Option<LogId>) {
        self.last = after.max_by_index(self.last_purged);
        let Some(last) = self.last else {
            self.locations.clear();
            self.absent_through = None;
            return;
        };
        while self.end() > last.index + 1
            && let Some((_, before)) = self.locations.pop_back()
        {
            self.appended_bytes = before;
        }
        if let Some(through) = &mut self.absent_through
            && through.index > last.index
        {
            *through = last;
        }
        self.forget_purged();
    }

    /// Drops the entries up to and including `through`.
    pub(super) fn purge(&mut self, through: LogId) {
        self.last_purged = Some(through);
        self.last = self.last.max_by_index(self.last_purged);
        self.forget_purged();
    }

    fn forget_purged(&mut self) {
        let Some(purged) = self.last_purged else {
            return;
        };
        while !self.locations.is_empty() && self.first <= purged.index {
            self.locations.pop_front();
            self.first += 1;
        }
        if self.locations.len() < self.locations.capacity() / 8 {
            self.locations.shrink_to(2 * self.locations.len());
        }
        self.absent_through = self
            .absent_through
            .filter(|through| through.index > purged.index);
    }

    /// One past the last index with a location.
    fn end(&self) -> u64 {
        self.first + self.locations.len() as u64
    }

    /// Where the entry with this index is.
    pub(super) fn location(&self, index: u64) -> Option<Location> {
        let position = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.locations.get(position).map(|(location, _)| *location)
    }

    /// Length of the records of the entries behind `index`, or of all.
    pub(super) fn bytes_after(&self, index: Option<u64>) -> u64 {
        let behind = index.map_or(0, |index| (index + 1).saturating_sub(self.first));
        let next = self
            .locations
            .get(usize::try_from(behind).unwrap_or(usize::MAX));
        next.map_or(0, |(_, before)| self.appended_bytes - before)
    }

    /// The last entry that is held in this segment or an earlier one.
    pub(super) fn last_through(&self, sequence: u64) -> Option<u64> {
        let count = self
            .locations
            .partition_point(|(it, _)| it.sequence <= sequence);
        Some(self.first + count.checked_sub(1)? as u64)
    }

    /// The first entry that is held.
    pub(super) fn first_log_id(&self) -> Option<LogId> {
        let Location { term, node_id, .. } = self.locations.front()?.0;
        Some(LogId {
            term,
            node_id,
            index: self.first,
        })
    }

    /// The oldest segment that holds an entry which is needed.
    pub(super) fn oldest_sequence(&self) -> Option<u64> {
        self.locations
            .front()
            .map(|(location, _)| location.sequence)
    }

    /// The last of the entries that the log should hold but no segment has.
    pub(super) fn absent_through(&self) -> Option<LogId> {
        self.absent_through
    }
}

/// Picks the later of two positions in the log.
pub(super) trait MaxByIndex {
    fn max_by_index(self, other: Self) -> Self;
}

impl MaxByIndex for Option<LogId> {
    fn max_by_index(self, other: Self) -> Self {
        match (self, other) {
            (Some(a), Some(b)) => Some(if a.index >= b.index { a } else { b }),
            (a, b) => a.or(b),
        }
    }
}
