//! Decides from a listing alone which segment a time means. States are ordered by position, and their dates may be wrong.
//!
//! Where the dates go back, the clocks were ahead before or behind afterwards. A date that is later than its own upload, or than the
//! present, proves the first. Without that proof the second is assumed, because it never gives a later state than was asked for.

use super::format::{Segment, UnixMs};
use crate::{domain::Offset, volume::history::SKEW_MS_MAX};

/// A date and the time of its upload agree if they differ by no more than this.
const LAG_MS_MAX: u64 = 60_000;

impl UnixMs {
    fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns 0 if `earlier` is in fact later.
    fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// A segment, with the time of its upload by the store's clock. A copy of the archive has later times.
#[derive(Debug, Clone, Copy)]
pub(super) struct Upload {
    pub(super) segment: Segment,
    pub(super) written: UnixMs,
}

impl Upload {
    /// Returns the upload time if `date` is implausibly later.
    pub(super) fn believed(self, date: UnixMs) -> UnixMs {
        if date > self.written.plus_ms(LAG_MS_MAX) {
            self.written
        } else {
            date
        }
    }

    /// Whether the store's clock agrees with a date in this segment.
    pub(super) fn confirms(self, date: UnixMs) -> bool {
        self.written.0.abs_diff(date.0) <= LAG_MS_MAX
    }

    fn lag_ms(self) -> u64 {
        self.written.ms_since(self.segment.last_date)
    }

    fn lead_ms(self, now: UnixMs) -> u64 {
        self.segment.last_date.ms_since(self.written.min(now))
    }
}

/// A segment, with what the others show about its dates.
#[derive(Debug, Clone, Copy)]
pub(super) struct Dated {
    pub(super) upload: Upload,
    /// Its dates before this time are too early.
    floor: UnixMs,
    /// Its last date is too late, and the clocks were put right afterwards.
    was_ahead: bool,
}

impl Dated {
    /// Whether its state with this date was reached by the time `at`.
    pub(super) fn is_reached(&self, date: UnixMs, at: UnixMs) -> bool {
        date <= at && (date >= self.floor || self.is_uploaded(self.floor, at))
    }

    /// Whether it was uploaded between two times. An earlier upload shows that the store has shared the wrong clock.
    pub(super) fn is_uploaded(&self, from: UnixMs, to: UnixMs) -> bool {
        // Stores count whole seconds.
        (from..=to).contains(&self.upload.written.plus_ms(1000))
    }
}

/// Judges the dates of segments that are in the order of their positions. No change of the chain is earlier than `floor`.
pub(super) fn judge(
    uploads: impl Iterator<Item = Upload>,
    floor: UnixMs,
    now: UnixMs,
) -> Vec<Dated> {
    let mut all = Vec::<Dated>::new();
    // The places of the segments whose dates are believed, and grow.
    let mut peaks = Vec::<usize>::new();
    // By how much the clocks are behind that of the store, since they went back.
    let mut behind_ms = None::<u64>;
    for upload in uploads {
        let segment = upload.segment;
        let goes_back = |peak: Segment| {
            // The segments of two leaders may overlap.
            let date = if peak.to <= segment.from {
                segment.first_date
            } else {
                segment.last_date
            };
            date.plus_ms(SKEW_MS_MAX) < peak.last_date
        };
        while let Some(nth) = peaks.pop_if(|nth| {
            goes_back(all[*nth].upload.segment) && all[*nth].upload.lead_ms(now) > SKEW_MS_MAX
        }) {
            all[nth].was_ahead = true;
        }
        let peak = peaks.last().map(|nth| all[*nth].upload.segment);
        let mut floor = peak
            .filter(|it| goes_back(*it))
            .map_or(floor, |it| it.last_date.plus_ms(1));
        behind_ms = match segment.last_date < floor {
            true => Some(upload.lag_ms()).filter(|it| *it > LAG_MS_MAX),
            false => behind_ms.filter(|it| it.abs_diff(upload.lag_ms()) < LAG_MS_MAX / 2),
        };
        if behind_ms.is_some() {
            floor = floor.max(segment.last_date.plus_ms(1));
        }
        if segment.last_date >= floor {
            peaks.push(all.len());
        }
        all.push(Dated {
            upload,
            floor,
            was_ahead: false,
        });
    }
    all
}

/// The last segment that has a state which was reached by the time `at`, and is not after the position `limit`.
pub(super) fn find(all: &[Dated], at: UnixMs, limit: Offset) -> Option<Dated> {
    let passes = all
        .iter()
        .position(|it| it.upload.segment.last_date > at && !it.was_ahead);
    all[..passes.map_or(all.len(), |nth| nth + 1)]
        .iter()
        .copied()
        .rfind(|it| {
            let segment = it.upload.segment;
            (segment.from < limit || segment.to == limit)
                && segment.first_date <= at
                && it.is_reached(segment.last_date.min(at), at)
        })
}

/// A segment after a position that may have been reached by the time `at`, because some date is wrong.
pub(super) fn rival(all: &[Dated], position: Offset, at: UnixMs, now: UnixMs) -> Option<Segment> {
    let later = &all[all.partition_point(|it| it.upload.segment.to <= position)..];
    let next = later.first()?;
    if next.was_ahead || next.upload.lead_ms(now) > LAG_MS_MAX {
        return Some(next.upload.segment);
    }
    // The store has seen the next change in time, and its own clock did not go back afterwards.
    let is_refuted = |it: &Dated| {
        next.upload.confirms(next.upload.segment.last_date)
            && next.floor <= next.upload.segment.first_date
            && it.is_uploaded(it.floor, UnixMs(u64::MAX))
    };
    let is_rival = |it: &&Dated| {
        let first_date = it.upload.segment.first_date;
        first_date <= at && first_date < it.floor && !is_refuted(it)
    };
    later.iter().rfind(is_rival).map(|it| it.upload.segment)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    #[test]
    fn a_time_never_finds_a_later_state_and_an_earlier_one_only_with_a_rival() {
        // The changes at the positions 1 to 4 happen in these minutes.
        const TRUE: [u64; 4] = [100, 110, 120, 130];
        const BEHIND: [u64; 4] = [100, 110, 20, 130];
        const AHEAD: [u64; 4] = [100, 150, 120, 130];
        const COPIED: [u64; 4] = [190; 4];
        #[rustfmt::skip]
        let cases = [
            ("good clocks", TRUE, TRUE, 115, 2, false),
            ("a copy", TRUE, COPIED, 115, 2, false),
            ("the store's clock is behind", TRUE, [1, 11, 21, 31], 115, 2, true),
            ("before a late boot", BEHIND, TRUE, 105, 1, false),
            ("just before it", BEHIND, TRUE, 115, 2, true),
            ("after its upload", BEHIND, TRUE, 125, 3, false),
            ("put right", BEHIND, TRUE, 135, 4, false),
            ("the wrong date itself", BEHIND, TRUE, 25, 0, false),
            ("the store shares the late clock", BEHIND, BEHIND, 115, 2, true),
            ("a copy after a late boot", BEHIND, COPIED, 125, 2, true),
            ("a late clock passes the old dates", [100, 110, 105, 115], TRUE, 125, 3, true),
            ("while it was ahead", AHEAD, TRUE, 115, 1, true),
            ("after it was ahead", AHEAD, TRUE, 125, 3, false),
            ("nothing proves that it was ahead", AHEAD, COPIED, 125, 1, true),
            ("the store shares the early clock", AHEAD, AHEAD, 125, 1, true),
            ("the present proves it", [100, 900, 120, 130], [100, 900, 120, 130], 125, 3, false),
            ("still ahead", [100, 110, 120, 900], TRUE, 135, 3, true),
        ];
        for (case, dates, written, at, position, has_rival) in cases {
            let uploads = (0..)
                .zip(dates)
                .zip(written)
                .map(|((from, date), written)| Upload {
                    segment: Segment {
                        to: Offset(from + 1),
                        number: from,
                        from: Offset(from),
                        after: Some(Offset(from)),
                        first_date: UnixMs(date * MINUTE),
                        last_date: UnixMs(date * MINUTE),
                    },
                    written: UnixMs(written * MINUTE),
                });
            let now = UnixMs(200 * MINUTE);
            let all = judge(uploads, UnixMs(0), now);
            let found = find(&all, UnixMs(at * MINUTE), Offset(u64::MAX))
                .map_or(Offset::ZERO, |it| it.upload.segment.to);
            assert_eq!(found, Offset(position), "{case}");
            assert_eq!(
                rival(&all, found, UnixMs(at * MINUTE), now).is_some(),
                has_rival,
                "{case}"
            );
        }
    }
}
