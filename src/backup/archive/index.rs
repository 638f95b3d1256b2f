//! Which states the names of a chain's objects allow. A state needs the newest base before it, and all records in between.

use std::{collections::BTreeMap, ops::Range};

use super::{
    dates::Upload,
    format::{Base, Parts, Segment, UnixMs},
};
use crate::{
    backup::{
        Unreadable,
        s3::{Folder, Object},
    },
    domain::Offset,
    volume::history::SKEW_MS_MAX,
};

pub(super) struct Index {
    /// The oldest first. Those of two leaders may overlap.
    pub(super) segments: Vec<Segment>,
    pub(super) bases: Vec<Base>,
    /// The first segment and the end of each stretch of records without a hole.
    stretches: Vec<(Segment, Offset)>,
    /// When each segment was uploaded.
    written_ms: BTreeMap<Segment, u64>,
    /// Whether a segment is listed in a cold storage class.
    pub(super) has_cold: bool,
}

impl Index {
    pub(super) fn new(mut segments: Vec<Segment>, mut bases: Vec<Base>) -> Self {
        let mut stretches = Vec::<(Segment, Offset)>::new();
        segments.sort_by_key(|it| (it.from, it.number));
        for segment in &segments {
            match stretches.last_mut() {
                Some((_, end)) if segment.from <= *end => *end = segment.to.max(*end),
                _ => stretches.push((*segment, segment.to)),
            }
        }
        segments.sort();
        bases.sort();
        Self {
            segments,
            bases,
            stretches,
            written_ms: BTreeMap::new(),
            has_cold: false,
        }
    }

    pub(super) fn of(segments: &[Object], bases: Vec<Base>) -> Self {
        let written_ms: BTreeMap<_, _> = segments
            .iter()
            .filter_map(|it| Some((Segment::parse(&it.name)?, it.written_ms())))
            .collect();
        let index = Self::new(written_ms.keys().copied().collect(), bases);
        Self {
            written_ms,
            has_cold: segments.iter().any(|it| it.is_archived),
            ..index
        }
    }

    /// The bases and records that need none of these objects.
    pub(super) fn without(&self, objects: &[Unreadable]) -> Self {
        let names = |folder| {
            objects
                .iter()
                .filter(move |it| it.folder == folder)
                .map(|it| it.name.as_str())
        };
        let lost_segments: Vec<_> = names(Folder::Segments).filter_map(Segment::parse).collect();
        let lost_bases = names(Folder::Bases)
            .chain(objects.iter().filter_map(|it| it.base.as_deref()))
            .filter_map(Base::parse)
            .map(Parts::Base);
        let lost: Vec<_> = names(Folder::Parts)
            .filter_map(Parts::of)
            .chain(lost_bases)
            .collect();
        let segments = self.segments.iter().copied().filter(|it| match it.parts() {
            Some(parts) => !lost.contains(&parts),
            None => !lost_segments.contains(it),
        });
        let bases = self
            .bases
            .iter()
            .copied()
            .filter(|it| !lost.contains(&Parts::Base(*it)));
        Self::new(segments.collect(), bases.collect())
    }

    /// The segments with a new state. One without records only repeats the last mark.
    pub(super) fn changes(&self) -> impl Iterator<Item = Upload> {
        self.written_ms
            .iter()
            .filter(|(it, _)| it.after != Some(it.to) || self.start_of(it.to) == Some(**it))
            .map(|(&segment, &written_ms)| Upload {
                segment,
                written: UnixMs(written_ms),
            })
    }

    pub(super) fn base_for(&self, offset: Offset) -> Base {
        self.bases[..self.bases.partition_point(|it| it.valid_from <= offset)]
            .last()
            .copied()
            .unwrap_or_default()
    }

    /// The earliest segment from which the records reach an offset without a hole.
    pub(super) fn start_of(&self, offset: Offset) -> Option<Segment> {
        let (first, _) = self
            .stretches
            .get(self.stretches.partition_point(|(_, end)| *end < offset))?;
        (first.from <= offset).then_some(*first)
    }

    /// Whether the files at an offset can be made.
    pub(super) fn has(&self, offset: Offset) -> bool {
        self.start_of(offset).map_or(offset, |it| it.from) <= self.base_for(offset).at
    }

    /// The last segment up to an offset at whose end the files can be made.
    pub(super) fn last_state(&self, offset: Offset) -> Option<Segment> {
        self.segments
            .iter()
            .copied()
            .rfind(|it| it.to <= offset && self.has(it.to))
    }

    /// The segment that follows a hole at this offset. A rewind is no hole.
    pub(super) fn hole_at(&self, offset: Offset) -> Option<Segment> {
        // The records go on across a gap in which the servers had dropped only their times.
        let next = self
            .segments
            .get(self.segments.partition_point(|it| it.to <= offset))?;
        if next.from == offset && next.after.is_none() && next.number > 0 {
            return Some(*next);
        }
        let (next, _) = self
            .stretches
            .get(self.stretches.partition_point(|(_, end)| *end <= offset))?;
        (next.from > offset && next.after != Some(offset)).then_some(*next)
    }

    /// What to read of which segments, after the base, for an offset that it [has](Self::has).
    pub(super) fn records(&self, offset: Offset) -> Vec<(Segment, Range<Offset>)> {
        let (mut at, mut records) = (self.base_for(offset).at, Vec::new());
        for segment in &self.segments {
            if at < offset && (segment.from..segment.to).contains(&at) {
                records.push((*segment, at..segment.to.min(offset)));
                at = segment.to;
            }
        }
        records
    }

    /// The times between which every state can be restored.
    pub(super) fn periods(&self) -> Vec<(u64, u64)> {
        let (mut periods, mut goes_on) = (Vec::<(u64, u64)>::new(), false);
        for segment in &self.segments {
            match (
                self.has(segment.from),
                self.has(segment.to),
                periods.last_mut(),
            ) {
                (true, true, Some((_, to)))
                    if goes_on && *to <= segment.last_date.0 + SKEW_MS_MAX =>
                {
                    *to = segment.last_date.0
                }
                (true, true, _) => periods.push((segment.first_date.0, segment.last_date.0)),
                (false, true, _) => periods.push((segment.last_date.0, segment.last_date.0)),
                (_, false, _) => {}
            }
            goes_on = self.has(segment.to) && self.hole_at(segment.to).is_none();
        }
        periods.dedup();
        periods
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Each offset is its own time.
    pub(in crate::backup) fn index(segments: &[(Option<u64>, u64, u64)], bases: &[u64]) -> Index {
        let segments = segments.iter().map(|&(after, from, to)| Segment {
            to: Offset(to),
            number: from,
            from: Offset(from),
            after: after.map(Offset),
            first_date: UnixMs(from + 1),
            last_date: UnixMs(to),
        });
        Index::new(
            segments.collect(),
            bases
                .iter()
                .map(|&at| Base {
                    valid_from: Offset(at),
                    at: Offset(at),
                    bytes: 1,
                    id: at,
                    is_list: false,
                })
                .collect(),
        )
    }

    #[test]
    fn an_earlier_base_or_another_leaders_segment_replaces_an_unreadable_one() {
        let index = index(
            &[
                (None, 0, 10),
                (Some(10), 10, 15),
                (Some(10), 10, 20),
                (Some(20), 20, 30),
            ],
            &[20],
        );
        let object = |folder, name| Unreadable {
            chain: None,
            folder,
            name,
            url: String::new(),
            flaw: crate::backup::Flaw::Cold,
            base: None,
            advice: None,
        };
        let segment = |nth: usize| object(Folder::Segments, index.segments[nth].to_string());
        let part = || object(Folder::Parts, format!("{}.0", index.bases[0]));
        for (lost, last) in [
            (vec![part(), segment(1)], Some(30)),
            (vec![segment(0)], Some(30)),
            (vec![segment(3)], Some(20)),
            (vec![part(), segment(2)], Some(15)),
            (vec![part(), segment(0)], None),
        ] {
            assert_eq!(
                index
                    .without(&lost)
                    .last_state(Offset(30))
                    .map(|it| it.to.0),
                last,
                "{lost:?}"
            );
        }
    }

    #[test]
    fn overlaps_are_read_once_and_holes_need_a_base() {
        let two_leaders = [
            (None, 0, 10),
            (Some(10), 10, 15),
            (Some(10), 10, 20),
            (Some(15), 15, 17),
        ];
        let (rewind, gap, after_a_loss) = ((Some(20), 50, 60), (None, 70, 80), (Some(90), 90, 99));
        let index = index(
            &[&two_leaders[..], &[rewind, gap, after_a_loss]].concat(),
            &[50, 75],
        );
        assert_eq!(
            index
                .records(Offset(19))
                .into_iter()
                .map(|(_, it)| it.start.0..it.end.0)
                .collect::<Vec<_>>(),
            [0..10, 10..15, 15..17, 17..19]
        );
        assert!(
            (0..100)
                .filter(|it| index.has(Offset(*it)))
                .eq((0..=20).chain(50..=60).chain(75..=80))
        );
        assert_eq!(index.periods(), [(1, 60), (80, 80)]);
    }
}
