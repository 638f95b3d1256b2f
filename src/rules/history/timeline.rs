//! Bookmarks, and the whole states that outlive the records.
//!
//! A bookmark is only a position at first. Its records are not dropped until a whole state has taken their place.

use super::History;
use crate::{
    domain::{JournalId, Offset},
    pb::{Bookmark, Span, WholeState},
    rules::{Journal, journal::Fold},
};

/// Beyond so many spans of unknown times, the oldest two become one.
const DOUBTS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;
/// How the bookmarks of rewinds begin.
pub(crate) const UNDO: &str = "undo-";
/// The id of each bookmark that the servers make for a deploy.
pub(crate) const DEPLOY_BOOKMARK_ID: u64 = u64::MAX;

/// Whether a bookmark can have this name. It needs no quotes in a shell, and is neither a number nor a flag.
pub(crate) fn is_bookmark_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|it: char| it.is_ascii_alphanumeric())
        && name.contains(|it: char| it.is_ascii_alphabetic())
        && name
            .chars()
            .all(|it| it.is_ascii_alphanumeric() || "._-".contains(it))
}

impl WholeState {
    pub(in crate::rules) fn of(fold: Fold, position: Offset, unix_ms: u64) -> Self {
        Self {
            position: position.0,
            unix_ms,
            base: fold.base.0,
            bytes: fold.base_end.0,
            own_from: fold.own_from.0,
            folds: fold.count,
        }
    }

    pub(super) fn fold(&self) -> Fold {
        let own_from = Offset(self.own_from);
        Fold {
            count: self.folds,
            base: JournalId(self.base),
            base_end: Offset(self.bytes),
            own_from,
            cut_min: own_from,
        }
    }
}

impl History {
    /// All complete bases but the one in force.
    pub(crate) fn old_bases(&self) -> impl Iterator<Item = Fold> {
        let states = self.timeline.states.iter().map(WholeState::fold);
        let generations = self.saved.iter().chain(&self.earlier);
        states.chain(generations.filter_map(|it| it.fold))
    }

    pub(crate) fn state_at(&self, position: u64) -> Option<&WholeState> {
        self.timeline
            .states
            .iter()
            .find(|it| it.position == position)
    }

    pub(in crate::rules) fn add_state(&mut self, state: WholeState) {
        self.timeline.states.push(state);
        self.timeline.states.sort_by_key(|it| it.position);
    }

    pub(crate) fn is_bookmarked(&self, position: u64) -> bool {
        self.timeline
            .bookmarks
            .iter()
            .any(|it| it.position == position)
    }

    /// The whole states that no bookmark needs.
    pub(crate) fn loose_states(&self) -> impl Iterator<Item = &WholeState> {
        self.timeline
            .states
            .iter()
            .filter(|it| !self.is_bookmarked(it.position))
    }

    /// The bookmarks whose files only records can make, in the order of their positions.
    pub(crate) fn baseless_bookmarks(&self, journal: &Journal) -> impl Iterator<Item = &Bookmark> {
        self.timeline.bookmarks.iter().filter(move |it| {
            let mut bases = self
                .earlier
                .iter()
                .filter_map(|it| it.fold)
                .chain(journal.fold);
            self.state_at(it.position).is_none() && bases.all(|fold| fold.own_from.0 != it.position)
        })
    }

    /// The furthest trim point up to `wanted` that spares bookmarks and running folds.
    pub(crate) fn droppable_to(&self, journal: &Journal, wanted: Offset) -> Offset {
        let needed = self
            .baseless_bookmarks(journal)
            .map(|it| Offset(it.position));
        let limit = needed
            .chain(self.pending.as_ref().map(|it| it.at))
            .fold(wanted, Offset::min);
        // A whole state can be read only by an offset before the records.
        let hides = |to: &Offset| {
            self.timeline
                .states
                .iter()
                .any(|it| it.position < to.0 && to.0 <= it.own_from)
        };
        let ends = self
            .with_next(journal)
            .map(|(_, next)| next)
            .take_while(|next| *next <= limit);
        ends.filter(|to| !hides(to))
            .last()
            .unwrap_or(self.kept_from(journal))
    }

    /// Notes that the times of the changes between two positions are unknown.
    pub(in crate::rules) fn doubt(&mut self, mut from: u64, mut to: u64) {
        let doubts = &mut self.timeline.doubts;
        while let Some(last) = doubts.pop_if(|last| last.to >= from) {
            (from, to) = (from.min(last.from), to.max(last.to));
        }
        doubts.push(Span { from, to });
        if doubts.len() > DOUBTS_MAX {
            doubts[0].to = doubts.remove(1).to;
        }
    }

    /// Whether a change between two positions has an unknown time.
    pub(crate) fn doubts(&self, from: Offset, to: Offset) -> bool {
        self.timeline
            .doubts
            .iter()
            .any(|it| it.from < to.0 && from.0 < it.to)
    }

    /// The earliest time that has a state, leaving bookmarks aside.
    pub(crate) fn reach(&self) -> Option<u64> {
        let states = self.loose_states().map(|it| it.unix_ms);
        states.chain(self.marks.first().map(|it| it.unix_ms)).min()
    }

    /// Why the history does not reach back to `since`, although the worker is that old.
    pub(crate) fn falls_short(&self, since: u64) -> Option<crate::pb::Shortened> {
        self.shortened
            .filter(|_| self.reach() > Some(since.max(self.timeline.first_unix_ms)))
    }
}
