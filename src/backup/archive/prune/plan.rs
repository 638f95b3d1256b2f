//! Decides what `prune` removes. These functions are pure.
//!
//! States are kept as ranges of offsets, and only what lies outside all ranges goes. The last range has no end, so whatever the leader
//! writes meanwhile stays, and no lock is needed. A listing that lacks an object only makes a range longer.
//!
//! What a kept base lists stays too. A new base shares only what the newest one lists, and the records after that, so all of it is kept.

use std::collections::HashSet;

use serde::Serialize;

use crate::{
    backup::{
        archive::{
            extent::Extent,
            format::{Base, Parts, Segment},
            index::Index,
            listing::{Lack, Listing},
        },
        s3::{Condition, Folder, Keep, Object},
    },
    domain::{ClusterId, Offset},
    volume::history::SKEW_MS_MAX,
};

/// What the thinning of a chain depends on beside its objects.
pub(super) struct Facts {
    pub(super) keep: Keep,
    pub(super) now_ms: u64,
    /// Every state from this time on stays.
    pub(super) since_ms: u64,
    /// The offset up to which the bookmarks are known.
    pub(super) end: Offset,
    pub(super) bookmarks: Vec<Offset>,
}

pub(super) struct Plan<'a> {
    /// The times of the states before `since_ms` that the rules keep.
    pub(super) kept_ms: Vec<u64>,
    /// In the order in which they must be made.
    pub(super) removals: Vec<Removal<'a>>,
    /// A part that a kept state needs, and that is not listed.
    pub(super) missing: Option<Lack>,
    /// The kept bases that are lists. IMPORTANT: each must be [spared](Self::spare) before anything is removed.
    pub(super) lists: Vec<Base>,
}

impl Plan<'_> {
    /// Leaves the objects that a base lists. If its list cannot be read, those may be any before it.
    pub(super) fn spare(&mut self, base: Base, extents: Option<&[Extent]>) {
        let names = |it: &Extent| it.sources().map(|it| it.name).chain(it.unit.map_name());
        let needed: Option<HashSet<_>> = extents.map(|all| all.iter().flat_map(names).collect());
        let earlier = Kept(vec![(Offset::ZERO, base.at)]);
        let is_needed = |name: &String| match &needed {
            Some(needed) => needed.contains(name),
            None => {
                let records = Segment::parse(name).map(|it| Parts::Records(it.from, it.to));
                records
                    .or_else(|| Parts::of(name))
                    .is_some_and(|it| earlier.needs(it))
            }
        };
        for removal in &mut self.removals {
            removal.objects.retain(|it| !is_needed(&it.name));
        }
    }
}

pub(super) struct Removal<'a> {
    pub(super) folder: Folder,
    pub(super) objects: Vec<&'a Object>,
}

/// Ranges with both their ends, each from a base to a state.
struct Kept(Vec<(Offset, Offset)>);

impl Kept {
    /// Keeps the states at some `offsets`, and all from the last one that is not after `recent`.
    fn new(index: &Index, offsets: impl Iterator<Item = Offset>, recent: Offset) -> Self {
        let last = index.last_state(recent);
        let all = (
            last.map_or(Offset::ZERO, |it| index.base_for(it.to).at),
            Offset(u64::MAX),
        );
        Self(
            offsets
                .map(|it| (index.base_for(it).at, it))
                .chain([all])
                .collect(),
        )
    }

    fn removals<'a>(&self, listing: &'a Listing) -> Vec<Removal<'a>> {
        let bases = listing
            .bases
            .iter()
            .filter(|(it, _)| !self.needs(Parts::Base(**it)));
        let segments = listing
            .segments
            .iter()
            .filter(|(it, _)| !self.needs(Parts::Records(it.from, it.to)));
        let parts = listing
            .parts
            .values()
            .filter(|it| Parts::of(&it.name).is_some_and(|it| !self.needs(it)));
        // IMPORTANT: parts go last, so that an interruption leaves nothing that lacks them.
        vec![
            Removal {
                folder: Folder::Bases,
                objects: bases.map(|it| it.1).collect(),
            },
            Removal {
                folder: Folder::Segments,
                objects: segments.map(|it| it.1).collect(),
            },
            Removal {
                folder: Folder::Parts,
                objects: parts.collect(),
            },
        ]
    }

    fn needs(&self, what: Parts) -> bool {
        let (from, to) = match what {
            Parts::Base(Base { at, .. }) | Parts::Piece { at, .. } => (at, at),
            Parts::Records(from, to) => (from, to),
        };
        self.0
            .iter()
            .any(|&(first, last)| to >= first && (from < last || to <= last))
    }
}

/// Removes all objects of a chain.
pub(super) fn all(listing: &Listing) -> Vec<Removal<'_>> {
    Kept(Vec::new()).removals(listing)
}

pub(super) fn thin<'a>(listing: &'a Listing, facts: &Facts) -> Plan<'a> {
    let dated = dated(listing, facts.now_ms);
    let recent = dated
        .iter()
        .filter(|it| it.changed_ms.max(it.uploaded_ms) > facts.since_ms)
        .map(|it| {
            Offset(it.segment.from.0.saturating_sub(1))
                .max(it.segment.after.unwrap_or(Offset::ZERO))
        })
        .fold(facts.end, Offset::min);
    let offsets = |states: &[Dated]| -> Vec<Offset> {
        states
            .iter()
            .map(|it| it.segment.to)
            .chain(facts.bookmarks.iter().copied())
            .collect()
    };
    let listed = listing.index();
    let mut states = chosen(&dated, &listed, facts.keep);
    let mut kept = Kept::new(&listed, offsets(&states).into_iter(), recent);
    // A state with cold or missing objects stays, but takes the place of no readable one.
    let readable = listing.readable_index();
    if let Some(first) = readable.segments.iter().find(|it| readable.has(it.to)) {
        states.extend(chosen(&dated, &readable, facts.keep));
        let offsets = offsets(&states).into_iter().filter(|it| readable.has(*it));
        kept.0
            .extend(Kept::new(&readable, offsets, recent.max(first.to)).0);
    }
    let mut kept_ms: Vec<_> = states
        .iter()
        .map(|it| it.changed_ms)
        .filter(|it| *it < facts.since_ms)
        .collect();
    kept_ms.sort_unstable();
    kept_ms.dedup();
    let bases = listing.bases.keys().copied().map(Parts::Base);
    let parts = bases.chain(listing.segments.keys().filter_map(|it| it.parts()));
    let mut lacks = parts
        .filter(|it| kept.needs(*it))
        .filter_map(|it| listing.lack_in_parts(it));
    Plan {
        kept_ms,
        removals: kept.removals(listing),
        lists: listing
            .bases
            .keys()
            .copied()
            .filter(|it| it.is_list && kept.needs(Parts::Base(*it)))
            .collect(),
        missing: lacks.find(|it| !it.is_cold),
    }
}

/// A segment with times that can be believed.
#[derive(Clone, Copy)]
struct Dated {
    segment: Segment,
    changed_ms: u64,
    uploaded_ms: u64,
}

/// The segments, the newest first. A time is corrected only if two others contradict it, because any one clock may have been behind.
fn dated(listing: &Listing, now_ms: u64) -> Vec<Dated> {
    let is_after = |time_ms: u64, other_ms: u64| time_ms > other_ms + SKEW_MS_MAX;
    let mut all = Vec::<Dated>::new();
    for (&segment, object) in listing.segments.iter().rev() {
        let next = all.last();
        let mut uploaded_ms = object.written_ms();
        if is_after(uploaded_ms, now_ms) {
            uploaded_ms = next.map_or(uploaded_ms, |it| it.uploaded_ms);
        }
        let mut changed_ms = segment.last_date.0;
        let next_ms = next.map_or(now_ms, |it| it.changed_ms);
        if is_after(changed_ms, uploaded_ms) && is_after(changed_ms, next_ms) {
            changed_ms = uploaded_ms;
        }
        all.push(Dated {
            segment,
            changed_ms,
            uploaded_ms,
        });
    }
    all
}

/// The states that the rules keep. The rules count by position and again by date, so that a wrong date takes the place of no right one.
fn chosen(dated: &[Dated], index: &Index, keep: Keep) -> Vec<Dated> {
    let by_position: Vec<_> = dated
        .iter()
        .copied()
        .filter(|it| index.has(it.segment.to))
        .collect();
    let mut by_date = by_position.clone();
    by_date.sort_by_key(|it| std::cmp::Reverse(it.changed_ms));
    let mut chosen = Vec::new();
    for states in [by_position, by_date] {
        let times: Vec<_> = states
            .iter()
            .map(|it| (it.changed_ms, Condition::Complete))
            .collect();
        let with_reasons = states.into_iter().zip(keep.reasons(&times));
        chosen.extend(
            with_reasons
                .filter(|(_, why)| !why.is_empty())
                .map(|it| it.0),
        );
    }
    chosen
}

/// What decides whether a chain is discarded.
pub(super) struct Life {
    pub(super) cluster: ClusterId,
    /// When its worker was removed.
    pub(super) removed_ms: Option<u64>,
    /// Without a readable header, its place among the chains of other clusters is unknown.
    pub(super) is_readable: bool,
}

/// What becomes of the chain of a removed worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Fate {
    Discarded,
    /// Nobody has asked to discard it.
    Kept,
    /// The removal is within the period of which every state stays.
    Recent,
    /// An earlier chain stays, and would count again without this one.
    HidesEarlier,
}

/// The fates of one worker's chains, which are given the oldest first. A chain whose worker was not removed has none.
pub(super) fn fates(chains: &[Life], discards: bool, removed_by_ms: u64) -> Vec<Option<Fate>> {
    let stays = |it: &Life| it.removed_ms.is_none_or(|at| at > removed_by_ms);
    let fate = |(nth, chain): (usize, &Life)| {
        let may_be_earlier = |other: &&Life| !chain.is_readable && other.cluster != chain.cluster;
        let mut earlier = chains[..nth]
            .iter()
            .chain(chains.iter().filter(may_be_earlier));
        Some(match chain.removed_ms? {
            at if at > removed_by_ms => Fate::Recent,
            _ if earlier.any(stays) => Fate::HidesEarlier,
            _ if discards => Fate::Discarded,
            _ => Fate::Kept,
        })
    };
    chains.iter().enumerate().map(fate).collect()
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};
    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::backup::archive::{
        format::UnixMs,
        index::tests::index,
        listing::tests::{listing, segment},
    };

    const DAY_MS: u64 = 86_400_000;
    const RIGHT: [u64; 6] = [95, 96, 97, 98, 99, 100];

    /// Six segments with the days of their changes and of their uploads. Segment N ends at offset 10 * N, and has a base within it.
    fn chain(changed: [u64; 6], uploaded: [u64; 6]) -> Listing {
        let segments: Vec<_> = (1..)
            .zip(changed)
            .map(|(nth, day)| Segment {
                last_date: UnixMs(day * DAY_MS),
                ..segment(nth * 10 - 10, nth * 10)
            })
            .collect();
        let mut listing = listing(&segments, &[5, 15, 25, 35, 45, 55]);
        for (object, day) in listing.segments.values_mut().zip(uploaded) {
            object.written_unix_s = (day * DAY_MS / 1000).cast_signed();
        }
        listing
    }

    /// The plan on day 100, which keeps all states of the last day.
    fn planned<'a>(listing: &'a Listing, rule: &str, bookmarks: &[u64]) -> Plan<'a> {
        let flags = Keep::augment_args(Command::new("prune")).get_matches_from(["prune", rule]);
        let keep = Keep::from_arg_matches(&flags).unwrap();
        thin(
            listing,
            &Facts {
                keep,
                now_ms: 100 * DAY_MS,
                since_ms: 99 * DAY_MS,
                end: Offset(60),
                bookmarks: bookmarks.iter().copied().map(Offset).collect(),
            },
        )
    }

    /// The numbers of the segments that go.
    fn removed(plan: &Plan<'_>) -> String {
        let objects = plan.removals.iter().flat_map(|it| &it.objects);
        objects
            .filter_map(|it| Some((Segment::parse(&it.name)?.to.0 / 10).to_string()))
            .collect()
    }

    #[test]
    fn wrong_clocks_neither_stop_prune_nor_cost_a_state() {
        let ahead = [95, 156, 97, 98, 99, 100];
        let behind = [95, 96, 97, 98, 69, 100];
        #[rustfmt::skip]
        let table = [
            // case, the days of the changes and of the uploads, the rule, and the segments that go
            ("right clocks",          RIGHT,                         RIGHT,                      "--keep-last=1",  "1234"),
            ("daily states",          RIGHT,                         RIGHT,                      "--keep-daily=4", "12"),
            ("one date ahead",        ahead,                         RIGHT,                      "--keep-last=1",  "1234"),
            ("the store ahead too",   ahead,                         ahead,                      "--keep-last=1",  "1234"),
            ("a date that has come",  [95, 100, 97, 98, 99, 100],    RIGHT,                      "--keep-last=1",  "1234"),
            ("dates that stay ahead", [95, 156, 156, 156, 156, 156], RIGHT,                      "--keep-daily=4", "12"),
            ("one date behind",       behind,                        behind,                     "--keep-daily=3", "12"),
            ("the last date behind",  [95, 96, 100, 100, 100, 70],   [95, 96, 100, 100, 100, 70], "--keep-last=1", "1"),
            ("the store behind",      [95, 96, 100, 100, 100, 100],  [60; 6],                    "--keep-last=1",  "1"),
            ("this machine behind",   [130; 6],                      [130; 6],                   "--keep-last=1",  ""),
            ("a late upload",         RIGHT,                         [95, 96, 97, 100, 100, 100], "--keep-last=1", "12"),
        ];
        for (case, changed, uploaded, rule, expected) in table {
            assert_eq!(
                removed(&planned(&chain(changed, uploaded), rule, &[])),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn a_bookmark_stays_and_an_unreadable_base_replaces_no_readable_one() {
        let mut listing = chain(RIGHT, RIGHT);
        assert_eq!(removed(&planned(&listing, "--keep-last=1", &[18])), "134");
        let part = "2d-2d-1-2d.0";
        listing.parts.get_mut(part).unwrap().is_archived = true;
        let plan = planned(&listing, "--keep-last=1", &[]);
        assert_eq!(removed(&plan), "123");
        assert_eq!(plan.missing, None);
        listing.parts.remove(part);
        let plan = planned(&listing, "--keep-last=1", &[]);
        assert_eq!(removed(&plan), "123");
        assert_eq!(plan.missing.unwrap().name, part);
    }

    #[test]
    fn what_a_kept_base_lists_stays() {
        let listing = chain(RIGHT, RIGHT);
        let base = crate::backup::archive::listing::tests::base(25);
        let second = *listing.segments.keys().nth(1).unwrap();
        let list = [Extent::of_records(second, Offset(12)..Offset(15))];
        for (list, expected) in [(Some(&list[..]), "134"), (None, "4")] {
            let mut plan = planned(&listing, "--keep-last=1", &[]);
            plan.spare(base, list);
            assert_eq!(removed(&plan), expected);
        }
    }

    #[test]
    fn cold_states_are_thinned_like_others() {
        let mut listing = chain(RIGHT, RIGHT);
        for base in listing.bases.values_mut().take(5) {
            base.is_archived = true;
        }
        for segment in listing.segments.values_mut().take(5) {
            segment.is_archived = true;
        }
        assert_eq!(removed(&planned(&listing, "--keep-last=1", &[18])), "134");
    }

    #[test]
    fn a_removed_worker_is_discarded_only_if_that_brings_no_earlier_chain_back() {
        use Fate::{Discarded, HidesEarlier, Kept, Recent};
        let live = |cluster| Life {
            cluster: ClusterId(cluster),
            removed_ms: None,
            is_readable: true,
        };
        let gone = |cluster, at| Life {
            removed_ms: Some(at),
            ..live(cluster)
        };
        let cold = |cluster| Life {
            is_readable: false,
            ..gone(cluster, 5)
        };
        #[rustfmt::skip]
        let table = [
            ("not asked",             [gone(1, 5), live(1)],     false, [Some(Kept), None]),
            ("created again",         [gone(1, 5), live(1)],     true,  [Some(Discarded), None]),
            ("removed again",         [gone(1, 5), gone(1, 11)], true,  [Some(Discarded), Some(Recent)]),
            ("removed by a clone",    [live(1), gone(2, 5)],     true,  [None, Some(HidesEarlier)]),
            ("cold",                  [cold(1), live(1)],        true,  [Some(Discarded), None]),
            ("cold, and maybe later", [cold(2), live(1)],        true,  [Some(HidesEarlier), None]),
        ];
        for (case, chains, discards, expected) in table {
            assert_eq!(fates(&chains, discards, 10), expected, "{case}");
        }
    }

    proptest! {
        #[test]
        fn kept_states_stay_even_if_a_listing_lacks_objects(
            ranges in vec((0..90u64, 0..20u64), 1..20), bases in vec(2..100u64, 0..8), offsets in vec(0..100u64, 0..4), recent in 0..110u64, unlisted in 0..3usize,
        ) {
            let segments: Vec<_> = ranges.iter().map(|&(from, bytes)| (Some(from), from, from + bytes)).collect();
            let listed = index(&segments[unlisted.min(segments.len())..], &bases[unlisted.min(bases.len())..]);
            let (kept, all) = (Kept::new(&listed, offsets.iter().copied().map(Offset), Offset(recent)), index(&segments, &bases));
            let segments = all.segments.iter().copied().filter(|it| kept.needs(Parts::Records(it.from, it.to)));
            let left = Index::new(segments.collect(), all.bases.iter().copied().filter(|it| kept.needs(Parts::Base(*it))).collect());
            for offset in offsets.into_iter().chain(recent..110).map(Offset).filter(|it| all.has(*it)) {
                prop_assert!(left.has(offset));
                prop_assert_eq!(left.records(offset).iter().map(|(_, it)| it.end.0 - it.start.0).sum::<u64>(), offset.0 - left.base_for(offset).at.0);
            }
        }
    }
}
