//! Remembers between which keys each segment's chunks are, so that a segment can be emptied without
//! a look at all keys of the state.
//!
//! This is only in memory. A span may include chunks of other segments, and chunks that are gone.

use std::collections::{BTreeMap, BTreeSet};

use super::walk::{FIRST, LAST, Position, after};

/// A segment with chunks of more journals gets one span for all of them.
const SPANS_MAX: usize = 64;

/// From a position to just before another.
pub(super) type Span = (Position, Position);

#[derive(Debug, Default)]
pub(super) struct Spans {
    /// For each segment, in ascending order.
    of: BTreeMap<u64, Vec<Span>>,
    /// Whether all chunks were noted, also those from before the database was opened.
    pub(super) are_complete: bool,
}

impl Spans {
    pub(super) fn note(&mut self, segment: u64, chunk: Position) {
        let spans = self.of.entry(segment).or_default();
        let place = spans.partition_point(|(_, to)| to.0 < chunk.0);
        match spans.get_mut(place).filter(|(from, _)| from.0 <= chunk.0) {
            Some((from, to)) => (*from, *to) = (chunk.min(*from), after(chunk).max(*to)),
            None => spans.insert(place, (chunk, after(chunk))),
        }
        if spans.len() > SPANS_MAX {
            *spans = vec![(spans[0].0, spans[SPANS_MAX].1)];
        }
    }

    pub(super) fn retain(&mut self, exists: impl Fn(u64) -> bool) {
        self.of.retain(|segment, _| exists(*segment));
    }

    /// Spans that cover all chunks of these segments, in ascending order and without overlap.
    pub(super) fn covering(&self, segments: &BTreeSet<u64>) -> Vec<Span> {
        if !self.are_complete {
            return vec![(FIRST, LAST)];
        }

        let known = segments.iter().filter_map(|it| self.of.get(it));
        let mut spans: Vec<Span> = known.flatten().copied().collect();
        spans.sort_unstable();
        spans.dedup_by(|later, earlier| {
            let overlaps = later.0 <= earlier.1;
            if overlaps {
                earlier.1 = earlier.1.max(later.1);
            }
            overlaps
        });
        spans
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::{JournalId, Offset};

    fn at(journal: u64, offset: u64) -> Position {
        (JournalId(journal), Offset(offset))
    }

    #[test]
    fn the_keys_to_look_at_do_not_grow_with_the_rest_of_the_state() {
        for segments in [10, 100] {
            let mut spans = Spans::default();
            for offset in 0..segments * 100 {
                spans.note(offset / 100, at(7, offset));
                spans.note(offset / 100, at(3, 2 * offset));
            }
            let wasteful = BTreeSet::from([2, 3]);
            assert_eq!(spans.covering(&wasteful), [(FIRST, LAST)]);

            spans.are_complete = true;
            let wanted = [
                (at(3, 400), at(3, 599)),
                (at(3, 600), at(3, 799)),
                (at(7, 200), at(7, 400)),
            ];
            assert_eq!(spans.covering(&wasteful), wanted);
        }
    }

    #[test]
    fn many_journals_share_a_span_that_still_covers_every_chunk() {
        let mut spans = Spans {
            are_complete: true,
            ..Spans::default()
        };
        let chunks = Vec::from_iter((0..1000).map(|nth| at(nth * 37 % 501, nth * 91 % 200)));
        for chunk in &chunks {
            spans.note(1, *chunk);
        }

        let covering = spans.covering(&BTreeSet::from([1]));
        assert!(covering.len() <= SPANS_MAX);
        for chunk in chunks {
            assert!(covering.iter().any(|it| (it.0..it.1).contains(&chunk)));
        }
    }
}
