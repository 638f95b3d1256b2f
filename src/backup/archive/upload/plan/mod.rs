//! Decides what is uploaded next. These functions are pure: the uploader supplies the facts, and carries the result out.

#[cfg(test)]
mod tests;

use crate::{
    backup::archive::format::{Base, Gap, Header, Mark, Segment},
    domain::Offset,
};

/// A restore reads at most three times the size of the files, plus this.
const SLACK_BYTES: u64 = 96 << 20;
/// A restore needs a request for each segment, so a base is due after a busy day's segments.
const SEGMENTS_MAX: u64 = 8640;
/// The changes of one second share a mark.
const MARK_MS: u64 = 1000;

/// Where a chain ends. The default is an empty chain.
#[derive(Debug, Default)]
pub(super) struct End {
    pub(super) segment: Option<Segment>,
    /// The last segment's header, without marks.
    pub(super) header: Header,
    /// The newest base of the last span.
    pub(super) base: Option<Base>,
    /// Whether that base was finished after the last segment.
    pub(super) is_base_new: bool,
}

/// What the servers still have of a journal.
#[derive(Debug)]
pub(super) struct Stored {
    /// The base at which a new chain begins.
    pub(super) first_base: Offset,
    pub(super) newest_base: Offset,
    /// Whether the records after the chain's end are stored.
    pub(super) has_next_records: bool,
    /// Where the journal goes on, if it was rewound at the chain's end.
    pub(super) rewound_to: Option<Offset>,
}

/// Where the next segment begins, and why there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    First(Offset),
    AtEnd(Offset),
    AfterRewind(Offset),
    AfterGap(Offset),
}

impl Start {
    pub(super) fn offset(self) -> Offset {
        let (Self::First(at) | Self::AtEnd(at) | Self::AfterRewind(at) | Self::AfterGap(at)) = self;
        at
    }

    pub(super) fn begins_span(self) -> bool {
        !matches!(self, Self::AtEnd(_))
    }
}

impl End {
    pub(super) fn offset(&self) -> Offset {
        self.segment.map_or(Offset::ZERO, |it| it.to)
    }

    pub(super) fn next(&self, stored: &Stored) -> Start {
        match (self.segment, stored.rewound_to) {
            (None, _) => Start::First(stored.first_base),
            (_, Some(to)) => Start::AfterRewind(to),
            _ if stored.has_next_records => Start::AtEnd(self.offset()),
            // The oldest records are the next to be dropped, so after a gap the newest base is taken.
            _ => Start::AfterGap(stored.newest_base),
        }
    }

    /// Names the segment that has these `marks`, the last of which is its end. `oldest` is the oldest mark that the servers have.
    pub(super) fn next_segment(
        &self,
        start: Start,
        marks: &[Mark],
        oldest: Mark,
    ) -> Option<Segment> {
        let end = marks.last()?;
        // Marks expire before their records do, and no time finds a state whose mark is gone.
        let lacks_times = |last: &Segment| {
            last.to < end.position().min(oldest.position())
                && oldest.unix_ms.abs_diff(last.last_date.0) > MARK_MS
        };
        let previous = self
            .segment
            .filter(|it| !matches!(start, Start::AfterGap(_)) && !lacks_times(it));
        Some(Segment {
            to: end.position(),
            number: self.segment.map_or(0, |it| it.number + 1),
            from: start.offset(),
            after: previous.map(|it| it.to),
            first_date: marks.first()?.date(),
            last_date: end.date(),
        })
    }

    /// The last header, with the span, the base and the gap that apply to the next `segment`. `base_ms` dates the newest base.
    pub(super) fn next_header(&self, start: Start, segment: Segment, base_ms: u64) -> Header {
        let mut header = self.header.clone();
        let span = header.span;
        if start.begins_span() {
            if self.segment.is_some() && self.base.is_none() {
                note_gap(&mut header, span.unix_ms, segment.first_date.0);
            }
            header.span = Mark {
                unix_ms: segment.first_date.0,
                offset: segment.from.0,
            };
            header.based_since = (segment.from == Offset::ZERO).then_some(segment.number);
        } else if let Some(base) = self.base.filter(|_| self.is_base_new) {
            if header.based_since.is_none() && base.at > span.position() {
                note_gap(&mut header, span.unix_ms, base_ms);
            }
            header.based_since = Some(segment.number);
        }
        if let Some(last) = self.segment.filter(|_| segment.after.is_none()) {
            note_gap(
                &mut header,
                last.last_date.0.min(segment.first_date.0),
                segment.first_date.0,
            );
        }
        header
    }

    /// Moves the end behind a segment that was uploaded.
    pub(super) fn advance(&mut self, start: Start, segment: Segment, header: Header) {
        if start.begins_span() {
            self.base = header.based_since.map(|_| Base::default());
        }
        self.segment = Some(segment);
        self.header = Header {
            marks: Vec::new(),
            ..header
        };
        self.is_base_new = false;
    }

    /// The offset whose base is of most use: the span's beginning while that has no base, and then its end.
    pub(super) fn base_wanted_at(&self) -> Offset {
        self.base
            .map_or(self.header.span.position(), |_| self.offset())
    }

    /// Whether to upload a base: the span has none, or a restore would read too much.
    pub(super) fn is_base_due(&self, new: Base) -> bool {
        let Some(last) = self.segment.filter(|it| new.valid_from <= it.to) else {
            return false;
        };
        self.base.is_none_or(|old| {
            let read_bytes = old.bytes + last.to.0 - old.at.0;
            old.at < new.at
                && (read_bytes >= 3 * new.bytes + SLACK_BYTES || self.has_many_segments())
        })
    }

    pub(super) fn has_many_segments(&self) -> bool {
        let since_base = self
            .segment
            .zip(self.header.based_since)
            .map_or(0, |(last, first)| last.number.saturating_sub(first));
        !self.is_base_new && since_base >= SEGMENTS_MAX
    }
}

/// A header has room for one gap. The new one replaces the last, or extends it if they touch.
fn note_gap(header: &mut Header, from_ms: u64, to_ms: u64) {
    let touched = header.gap.filter(|it| it.to_ms >= from_ms);
    header.gap = Some(Gap {
        from_ms: touched.map_or(from_ms, |it| it.from_ms.min(from_ms)),
        to_ms,
    });
}
