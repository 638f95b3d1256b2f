//! What the parts of a history cost. Each stored byte counts once: for the present files, or else for the bookmarks, or else for the
//! newest part that has it. So dropping the oldest part frees exactly its cost.

use std::collections::BTreeMap;

use super::{Generation, History, RangeSet};
use crate::{domain::Offset, pb::WholeState, rules::Journal};

/// A whole state that shares all its bytes still has a list.
const STATE_BYTES_MIN: u64 = 1 << 10;

/// It follows from the rest of the history, and is not stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Costs {
    pub(crate) bookmarks: u64,
    saved: u64,
    /// Bytes per generation or snapshot, keyed by base id (0: none).
    parts: BTreeMap<u64, u64>,
}

/// What a base that is about to be made will be.
#[derive(Debug, Clone, Copy)]
pub(crate) enum NewBase {
    /// A fold at this offset.
    Fold(Offset),
    Rewind,
    State,
}

fn number(generation: &Generation) -> u64 {
    generation.fold.map_or(0, |it| it.base.0)
}

impl Costs {
    pub(crate) fn of_generation(&self, generation: &Generation) -> u64 {
        self.parts.get(&number(generation)).copied().unwrap_or(0)
    }

    pub(crate) fn of_state(&self, state: &WholeState) -> u64 {
        self.parts
            .get(&state.base)
            .copied()
            .unwrap_or(0)
            .max(STATE_BYTES_MIN)
    }

    /// What a lack of space may take.
    pub(crate) fn spare(&self) -> u64 {
        self.parts.values().sum()
    }

    pub(super) fn total(&self) -> u64 {
        self.bookmarks + self.saved + self.spare()
    }
}

impl History {
    /// To be called whenever its bases or bookmarks have changed.
    pub(in crate::rules) fn count_costs(&mut self, journal: &Journal) {
        let mut counted = RangeSet::default();
        self.shared
            .add_to(&mut counted, journal.id, journal.fold, journal.tail);
        let bookmarks = counted.add(self.bookmarked_bytes(journal, |_| true).ranges());
        let saved = self.add_saved(&mut counted, journal);
        let states = self
            .timeline
            .states
            .iter()
            .map(|it| (it.base, Some(it.fold()), Offset::ZERO));
        let earlier = self.earlier.iter().map(|it| (number(it), it.fold, it.end));
        let parts = states.chain(earlier).rev();
        let parts = parts.map(|(base, fold, end)| {
            (
                base,
                self.shared.add_to(&mut counted, journal.id, fold, end),
            )
        });
        self.costs = Costs {
            bookmarks,
            saved,
            parts: parts.collect(),
        };
    }

    /// Adds the bytes of the saved states to a set. Returns how many are new there.
    fn add_saved(&self, set: &mut RangeSet, journal: &Journal) -> u64 {
        let saved = self.saved.iter();
        saved
            .map(|it| self.shared.add_to(set, journal.id, it.fold, it.end))
            .sum()
    }

    /// The bytes that stay even on a full disk, whichever pieces a new base keeps. Old records,
    /// other whole states and readers pin nothing, because a lack of space drops their bytes.
    pub(crate) fn pinned(&self, journal: &Journal, base: NewBase) -> RangeSet {
        let mut pinned = self.bookmarked_bytes(journal, |position| match base {
            _ if self.state_at(position.0).is_some() => true,
            // A later bookmark is read through the new base.
            NewBase::Fold(at) => position < at,
            NewBase::Rewind => true,
            // The other bookmarks will become whole states too, and then give up the same waste.
            NewBase::State => false,
        });

        // Only a fold replaces the present base. After a rewind, the undo keeps it.
        if !matches!(base, NewBase::Fold(_)) {
            self.shared
                .add_to(&mut pinned, journal.id, journal.fold, journal.tail);
        } else {
            self.add_saved(&mut pinned, journal);
        }
        pinned
    }

    /// For each bookmark, the bytes that neither the present files nor another bookmark need.
    pub(crate) fn exclusive_bytes(&self, journal: &Journal) -> Vec<u64> {
        let mut present = RangeSet::default();
        self.shared
            .add_to(&mut present, journal.id, journal.fold, journal.tail);
        let bookmarks = &self.timeline.bookmarks;
        let sets = bookmarks
            .iter()
            .map(|it| self.bookmarked_bytes(journal, |at| at.0 == it.position));
        let mut edges = Vec::new();
        for (user, set) in sets.chain([present]).enumerate() {
            edges.extend(
                set.ranges()
                    .flat_map(|it| [(it.holder, it.from, user), (it.holder, it.to, user)]),
            );
        }
        edges.sort_unstable();

        // Between two edges of ranges, the same users need all bytes.
        let mut exclusive = vec![0; bookmarks.len()];
        let (mut users, mut last) = (std::collections::BTreeSet::<usize>::new(), Offset::ZERO);
        for (_, at, user) in edges {
            if let Some(bytes) = users
                .first()
                .filter(|_| users.len() == 1)
                .and_then(|it| exclusive.get_mut(*it))
            {
                *bytes += at.since(last);
            }
            if !users.remove(&user) {
                users.insert(user);
            }
            last = at;
        }
        exclusive
    }

    /// The bytes that make the files of the bookmarks at the chosen positions.
    fn bookmarked_bytes(&self, journal: &Journal, is_chosen: impl Fn(Offset) -> bool) -> RangeSet {
        let mut bytes = RangeSet::default();
        for bookmark in &self.timeline.bookmarks {
            let at = Offset(bookmark.position);
            let mut bases = self.earlier.iter().map(|it| it.fold).chain([journal.fold]);
            let base = match self.state_at(at.0) {
                Some(state) => Some(Some(state.fold())),
                None => bases.rfind(|it| it.is_none_or(|fold| fold.own_from <= at)),
            };
            if let Some(fold) = base.filter(|_| is_chosen(at)) {
                self.shared.add_to(&mut bytes, journal.id, fold, at);
            }
        }
        bytes
    }
}
