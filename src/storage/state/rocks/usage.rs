//! Counts how many bytes of each log segment are used by chunks.

use std::collections::{BTreeMap, BTreeSet};

use super::{place::Place, spans::Spans, walk::Position};

/// How many bytes of each segment some batches begin or cease to use.
#[derive(Debug, Default)]
pub(super) struct Usage {
    added: BTreeMap<u64, u64>,
    taken: BTreeMap<u64, u64>,
    /// The new chunks, each with its segment.
    chunks: Vec<(u64, Position)>,
    /// More bytes may have been freed than are counted here.
    pub(super) is_partial: bool,
    /// Whether the batches remove or replace chunks.
    pub(super) removes_chunks: bool,
}

impl Usage {
    pub(super) fn add(&mut self, place: &Place) {
        *self.added.entry(place.segment).or_default() += u64::from(place.bytes);
    }

    /// Adds a chunk that its segment did not have under that key.
    pub(super) fn add_chunk(&mut self, chunk: Position, place: &Place) {
        self.add(place);
        self.chunks.push((place.segment, chunk));
    }

    pub(super) fn take(&mut self, place: &Place) {
        *self.taken.entry(place.segment).or_default() += u64::from(place.bytes);
    }

    fn extend(&mut self, later: Self) {
        for (segment, bytes) in later.added {
            *self.added.entry(segment).or_default() += bytes;
        }
        for (segment, bytes) in later.taken {
            *self.taken.entry(segment).or_default() += bytes;
        }
        self.is_partial |= later.is_partial;
    }

    fn segments(&self) -> BTreeSet<u64> {
        self.added
            .keys()
            .chain(self.taken.keys())
            .copied()
            .collect()
    }

    /// The used bytes of a segment after this change, given that `used` were before.
    fn after(&self, segment: u64, used: u64) -> u64 {
        let of = |changed: &BTreeMap<u64, u64>| changed.get(&segment).copied().unwrap_or(0);
        (used + of(&self.added)).saturating_sub(of(&self.taken))
    }
}

/// The used bytes of each segment; also kept as records in the database.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) used: BTreeMap<u64, u64>,
    pub(super) spans: Spans,
    /// Some sums may be too high, so everything must be counted again.
    pub(super) are_too_high: bool,
    /// Changes written since the recount began.
    since: Option<Usage>,
    /// Segments that were unused when the current flush began, and still are.
    unused: BTreeSet<u64>,
}

impl Counts {
    /// The new sums of the segments in `usage`, once its batch is written.
    pub(super) fn after(&self, usage: &Usage) -> Vec<(u64, u64)> {
        let named = usage.segments().into_iter();
        let after = named.map(|segment| {
            let used = self.used.get(&segment).copied().unwrap_or(0);
            (segment, usage.after(segment, used))
        });
        after.collect()
    }

    /// Records that a batch was written; `after` is what [`after`](Self::after) returned for it.
    pub(super) fn written(&mut self, usage: Usage, after: Vec<(u64, u64)>) {
        for (segment, _) in after.iter().filter(|(_, used)| *used > 0) {
            self.unused.remove(segment);
        }
        self.used.extend(after);
        for (segment, chunk) in &usage.chunks {
            self.spans.note(*segment, *chunk);
        }
        self.are_too_high |= usage.is_partial;
        if let Some(since) = &mut self.since {
            since.extend(usage);
        }
    }

    /// Starts to count everything again, as of now.
    pub(super) fn begin_recount(&mut self) {
        self.since = Some(Usage::default());
    }

    /// Combines a finished count with the changes since it began; returns all sums, to be written.
    pub(super) fn end_recount(&mut self, counted: &BTreeMap<u64, u64>) -> Vec<(u64, u64)> {
        let since = self.since.take().unwrap_or_default();
        for (segment, used) in &mut self.used {
            let counted = counted.get(segment).copied().unwrap_or(0);
            *used = since.after(*segment, counted);
        }
        self.are_too_high = since.is_partial;
        self.used
            .iter()
            .map(|(segment, used)| (*segment, *used))
            .collect()
    }

    /// Notes that a flush begins: segments that are unused now are so durably when it ends.
    pub(super) fn begin_flush(&mut self) {
        let unused = self.used.iter().filter(|(_, used)| **used == 0);
        self.unused = unused.map(|(segment, _)| *segment).collect();
    }

    /// Notes that the flush has ended; returns the segments that may be removed.
    pub(super) fn end_flush(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.unused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(segment: u64, bytes: u32) -> Place {
        Place {
            segment,
            offset: 0,
            bytes,
            cut_bytes: 0,
            crc32c: 0,
        }
    }

    fn write(counts: &mut Counts, added: &[Place], taken: &[Place]) {
        let mut usage = Usage::default();
        added.iter().for_each(|place| usage.add(place));
        taken.iter().for_each(|place| usage.take(place));
        let after = counts.after(&usage);
        counts.written(usage, after);
    }

    #[test]
    fn what_was_used_while_a_flush_ran_does_not_go_though_it_is_unused_again() {
        let mut counts = Counts::default();
        let [one, other] = [place(1, 10), place(2, 10)];
        write(&mut counts, &[one, other], &[one, other]);
        counts.begin_flush();
        write(&mut counts, &[one], &[]);
        write(&mut counts, &[], &[one]);
        assert_eq!(counts.end_flush(), BTreeSet::from([2]));
        counts.begin_flush();
        assert_eq!(counts.end_flush(), BTreeSet::from([1, 2]));
    }

    #[test]
    fn a_recount_takes_in_what_was_written_meanwhile() {
        let mut counts = Counts::default();
        write(
            &mut counts,
            &[place(1, 10), place(2, 20), place(3, 30)],
            &[],
        );
        let partial = Usage {
            is_partial: true,
            ..Usage::default()
        };
        counts.written(partial, Vec::new());
        assert!(counts.are_too_high);
        counts.begin_recount();
        write(&mut counts, &[place(1, 5), place(4, 40)], &[place(3, 30)]);
        let counted = BTreeMap::from([(1, 10), (3, 30)]);
        let all = counts.end_recount(&counted);
        assert_eq!(all, [(1, 15), (2, 0), (3, 0), (4, 40)]);
        assert!(!counts.are_too_high);
    }
}
