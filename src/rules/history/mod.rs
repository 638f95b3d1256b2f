//! The history of an `ops` journal: the bases that folds have replaced, the one that is being made, and when it ended where.
//!
//! ```text
//! generation 0   own ..........|
//! generation 1   base 1 ..|    |own_from ..........|
//! generation 2   base 2 ...|                       |own_from ......|     a rewind leaves a gap
//! current        base 3 ..|                                           |own_from .....tail
//! ```
//!
//! A base and the journal's own bytes after it make the files at any offset from its `own_from` on, up to the next gap. Bases
//! [share](shared) the bytes that have not changed.

mod bounds;
mod costs;
mod dating;
mod item;
mod marks;
pub(crate) mod plan;
mod problem;
mod ranges;
mod revive;
mod saved;
mod shared;
#[cfg(test)]
mod tests;
mod timeline;

use std::iter::once;

pub(crate) use item::Item;
pub(in crate::rules) use item::changed;
pub(crate) use marks::{Mark, Marks, SECOND_MS, SKEW_MS_MAX};
pub(crate) use problem::Problem;
pub(crate) use ranges::{List, RangeSet, StoredRange};
pub(crate) use revive::Revived;
pub(crate) use shared::{Piece, Shared};
pub(crate) use timeline::{DEPLOY_BOOKMARK_ID, UNDO, is_bookmark_name};
pub(crate) use {costs::NewBase, item::HistoryRecord, shared::Layout};

use super::{Journal, State, StoreChange, journal::Fold};
use crate::{
    domain::journal::VOLUME_JOURNAL,
    domain::{
        ClusterVersion, JournalId, Offset, OffsetRange,
        wire::{Field, Wire, message},
    },
    pb,
};

/// A base that a fold has replaced, with the records that followed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Generation {
    /// `None`: the journal's own beginning.
    pub(crate) fold: Option<Fold>,
    /// Where its records end. The next generation begins there, unless that is a rewind.
    pub(crate) end: Offset,
    /// The largest size of the files in it.
    pub(crate) peak_bytes: u64,
    /// The log index at which it was replaced.
    pub(crate) replaced_at: u64,
}

impl Generation {
    pub(crate) fn own_from(&self) -> Offset {
        self.fold.map_or(Offset::ZERO, |fold| fold.own_from)
    }

    fn own_bytes(&self) -> u64 {
        self.end.since(self.own_from())
    }
}

/// A base that the servers are making.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pending {
    /// The nameless journal that holds the bytes which it shares with no earlier base.
    pub(crate) base: JournalId,
    /// The offset whose files it makes.
    pub(crate) at: Offset,
    /// CRC-32C of its bytes so far. With it another member can continue the work.
    pub(crate) crc32c: u32,
    pub(crate) rewind: Option<pb::Rewind>,
    /// Set once it is complete, while a checkpoint still needs the present base.
    pub(crate) own_from: Option<Offset>,
    /// The size of the files when it was begun.
    pub(crate) files_bytes: u64,
}

/// A journal has one from its first fold on; that of a worker of `run` from its first byte on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// The oldest first.
    pub(crate) earlier: Vec<Generation>,
    /// The [`saved`] states, the oldest first. A worker of `run` has none.
    pub(crate) saved: Vec<Generation>,
    pub(crate) pending: Option<Pending>,
    /// Measured for workers of `run` only.
    pub(crate) size: pb::FilesSize,
    pub(crate) problem: Problem,
    pub(crate) shortened: Option<pb::Shortened>,
    pub(crate) rewound: Option<pb::Rewound>,
    /// `replaced_at` of the newest dropped generation.
    pub(crate) dropped_at: u64,
    pub(crate) timeline: pb::Timeline,
    pub(crate) dating: pb::Dating,
    /// They have records of their own, for one changes with each append.
    pub(crate) marks: Marks,
    pub(crate) shared: Shared,
    pub(crate) costs: costs::Costs,
}

impl History {
    /// Each earlier generation, and where the next one begins.
    pub(crate) fn with_next(
        &self,
        journal: &Journal,
    ) -> impl Iterator<Item = (&Generation, Offset)> {
        let next = self.earlier.iter().skip(1).map(Generation::own_from);
        self.earlier
            .iter()
            .zip(next.chain(once(journal.own_from())))
    }

    /// The offsets that rewinds have skipped.
    pub(crate) fn gaps(&self, journal: &Journal) -> impl Iterator<Item = OffsetRange> {
        let ends = self.with_next(journal);
        ends.filter(|(generation, next)| generation.end < *next)
            .map(|(generation, to)| OffsetRange {
                from: generation.end,
                to,
            })
    }

    /// Where the journal's records begin that can be read.
    pub(crate) fn kept_from(&self, journal: &Journal) -> Offset {
        let oldest = self.earlier.first();
        oldest.map_or(journal.own_from(), Generation::own_from)
    }

    /// Whether the records from an offset on can be read.
    pub(crate) fn has_records_at(&self, journal: &Journal, at: Offset) -> bool {
        (self.kept_from(journal)..=journal.tail).contains(&at)
            && !self
                .gaps(journal)
                .any(|gap| (gap.from..gap.to).contains(&at))
    }

    /// The bytes that only earlier generations, whole states, bookmarks and savepoints need.
    pub(crate) fn old_bytes(&self) -> u64 {
        self.costs.total()
    }
}

/// A journal as it reads with one of its bases.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) journal: Journal,
    /// Whether no records follow its end: a rewind has left it there, or it is a whole or saved state.
    pub(crate) is_rewound: bool,
}

impl Journal {
    /// How often its end was cut off: `cuts` counts its folds, too.
    pub(crate) fn end_cuts(&self) -> u64 {
        let folds = self.fold.map_or(0, |fold| fold.count);
        self.cuts.saturating_sub(folds)
    }
}

impl State {
    pub(crate) fn history(&self, journal: JournalId) -> Option<&History> {
        self.histories.get(&journal)
    }

    /// The journals that have a history, from `first` on.
    pub(crate) fn histories_from(
        &self,
        first: JournalId,
    ) -> impl Iterator<Item = (&Journal, &History)> {
        let histories = self.histories.range(first..);
        histories.filter_map(|(id, history)| Some((self.journals.get(id)?, history)))
    }

    /// Whether this is the journal of a worker of `run`, which the servers fold unasked and whose earlier states they keep.
    pub(crate) fn is_volume(&self, journal: &Journal) -> bool {
        self.version() >= ClusterVersion::HISTORY
            && self.leases.contains_key(&journal.owner)
            && journal.base_of.is_none()
            && journal.name.as_str() == VOLUME_JOURNAL
    }

    pub(crate) fn has_bookmarks(&self) -> bool {
        self.version() >= ClusterVersion::BOOKMARKS
    }

    pub(crate) fn has_pieces(&self) -> bool {
        self.version() >= ClusterVersion::PIECES
    }

    /// Whether all appends are those of workers of `run`.
    pub(crate) fn are_for_volumes(&self, batch: &super::AppendBatch) -> bool {
        let mut journals = batch
            .appends
            .iter()
            .map(|it| self.journals.get(&it.journal));
        journals.all(|journal| journal.is_some_and(|journal| self.is_volume(journal)))
    }

    /// The journal and the history of a worker of `run`.
    pub(crate) fn volume_of(&self, worker: &super::Worker) -> Option<(&Journal, &History)> {
        self.leases.get(&worker.id)?;
        let mut journals = worker.journals.iter();
        let (_, id) = journals.find(|(name, _)| name.as_str() == VOLUME_JOURNAL)?;
        Some((self.journals.get(id)?, self.histories.get(id)?))
    }

    /// The journal with the whole or saved state at `at`, or with the newest base that is not after
    /// `at`, or else with the oldest that has records.
    pub(crate) fn view(&self, journal: &Journal, at: Offset) -> View {
        let mut view = View {
            journal: journal.clone(),
            is_rewound: false,
        };
        let history = self.history(journal.id);
        let Some(history) = history.filter(|_| at < journal.own_from()) else {
            return view;
        };
        let state = history
            .timeline
            .states
            .iter()
            .find(|it| it.own_from == at.0);
        if let Some(state) = state.filter(|_| at < history.kept_from(journal)) {
            (view.journal.fold, view.journal.cuts) =
                (Some(state.fold()), journal.end_cuts() + state.folds);
            (view.journal.tail, view.is_rewound) = (at, true);
            return view;
        }
        if let Some(saved) = history.saved_at(at)
            && at < history.kept_from(journal)
        {
            view.journal.fold = saved.fold;
            view.journal.cuts = journal.end_cuts() + saved.fold.map_or(0, |fold| fold.count);
            (view.journal.tail, view.is_rewound) = (saved.end, true);
            return view;
        }
        let mut earlier = history.earlier.iter();
        let found = earlier.rfind(|generation| generation.own_from() <= at);
        if let Some(found) = found.or(history.earlier.first()) {
            view.journal.fold = found.fold;
            view.journal.cuts = journal.end_cuts() + found.fold.map_or(0, |fold| fold.count);
            if let Some(gap) = history.gaps(journal).find(|gap| gap.from >= found.end) {
                (view.journal.tail, view.is_rewound) = (gap.from, true);
            }
        }
        view
    }

    /// How many bytes a worker's journals take on a server, with their histories.
    pub(crate) fn kept_bytes(&self, worker: &super::Worker) -> u64 {
        let stored = |id: &JournalId| self.journals.get(id).map_or(0, Journal::stored_bytes);
        let of_history = |history: &History| {
            let pending = history.pending.as_ref();
            history.old_bytes() + pending.map_or(0, |pending| stored(&pending.base))
        };
        let all = |id| stored(id) + self.histories.get(id).map_or(0, of_history);
        worker.journals.values().map(all).sum()
    }

    /// A history, which is created if it is missing, and counts as changed.
    pub(in crate::rules) fn history_mut(
        &mut self,
        journal: JournalId,
        changes: &mut Vec<StoreChange>,
    ) -> &mut History {
        changes.push(changed(journal, 0));
        self.histories.entry(journal).or_default()
    }

    /// Notes where the journal of a worker of `run` ends at this time.
    pub(in crate::rules) fn mark(
        &mut self,
        id: JournalId,
        mut unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let Some(journal) = self.journals.get(&id).filter(|it| self.is_volume(it)) else {
            return;
        };
        let has_dating = self.version() >= ClusterVersion::DATING;
        let has_doubts = self.has_bookmarks();
        let history = self.histories.entry(id).or_insert_with(|| {
            changes.push(changed(id, 0));
            History::default()
        });
        // One of the two dates is wrong. No mark is given up for that, and the doubt lasts until the next good one.
        if let Some(last) = history
            .marks
            .last()
            .copied()
            .filter(|it| has_doubts && it.is_after(unix_ms))
        {
            unix_ms = match history.doubts(last.offset, last.offset) {
                true => last.unix_ms,
                false => {
                    let peak_unix_ms = history.marks.add(unix_ms, journal.tail).unix_ms;
                    if has_dating {
                        history.dating.add_setback(pb::Setback {
                            peak_unix_ms,
                            dated_to: last.offset.0,
                            position: last.offset.0,
                        });
                    }
                    peak_unix_ms
                }
            };
            history.doubt(last.offset.0, journal.tail.0 + 1);
            changes.push(changed(id, 0));
        }
        let numbers = history.marks.note(unix_ms, journal.tail);
        changes.extend(numbers.map(|number| changed(id, number)));
    }

    /// Gives up the base that is being made, if any.
    pub(in crate::rules) fn abandon_fold(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        if let Some(pending) = self.take_pending(id, changes) {
            self.drop_journal(pending.base, changes);
        }
    }

    /// Ends the making of a base, and leaves its nameless journal to the caller.
    pub(in crate::rules) fn take_pending(
        &mut self,
        id: JournalId,
        changes: &mut Vec<StoreChange>,
    ) -> Option<Pending> {
        let pending = self.histories.get_mut(&id)?.pending.take()?;
        let history = self.history_mut(id, changes);
        history.timeline.making = None;
        changes.extend(
            history
                .shared
                .choice
                .take()
                .map(|_| Item::Sharing(id).change()),
        );
        Some(pending)
    }

    /// Follows a cut of the journal at `at`: returns to the base that makes the files there. The caller releases the others.
    pub(in crate::rules) fn cut_history(
        &mut self,
        id: JournalId,
        at: Offset,
        changes: &mut Vec<StoreChange>,
    ) {
        let pending = self.history(id).and_then(|it| it.pending.as_ref());
        if pending.is_some_and(|pending| at < pending.at) {
            self.abandon_fold(id, changes);
        }
        let has_saved = self.history(id).is_some_and(|it| !it.saved.is_empty());
        while let Some(journal) = self.journals.get_mut(&id)
            && journal.fold.is_some_and(|fold| at < fold.cut_min)
        {
            let history = self.histories.get_mut(&id);
            let before = history.and_then(|it| it.earlier.pop().or_else(|| it.saved.pop()));
            journal.fold = before.and_then(|generation| generation.fold);
        }
        if has_saved {
            self.trim_saved(id, changes);
        }
        if let Some(history) = self.histories.get_mut(&id) {
            history.size.at = 0;
            // A whole state cannot outlive the records that it shares.
            let lists = &history.shared.lists;
            history
                .timeline
                .states
                .retain(|it| it.position <= at.0 || !lists.contains_key(&JournalId(it.base)));
            // A takeover cuts only an incomplete end, which no bookmark's files have.
            for bookmark in &mut history.timeline.bookmarks {
                bookmark.position = bookmark.position.min(at.0);
            }
            let numbers = once(0).chain(history.marks.cut(at));
            changes.extend(numbers.map(|number| changed(id, number)));
        }
    }

    /// Removes a history with its bases. The journal's own bytes are left to the caller.
    pub(in crate::rules) fn drop_history(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        self.abandon_fold(id, changes);
        let Some(mut history) = self.histories.remove(&id) else {
            return;
        };
        for fold in history.old_bases() {
            self.drop_journal(fold.base, changes);
        }
        self.drop_shared(id, &history.shared, changes);
        let numbers = once(0).chain(history.marks.drop_before(Offset(u64::MAX)));
        changes.extend(numbers.map(|number| changed(id, number)));
    }
}

message! { Fold = pb::StoredFold { count, base, base_end, own_from, cut_min } }
message! { Generation = pb::StoredGeneration { fold, end, peak_bytes, replaced_at } }
message! { Pending = pb::StoredPending { base, at, crc32c, rewind, own_from, files_bytes } }
message! { Mark = pb::StoredMark { number, unix_ms, offset } }

impl Field<pb::StoredFold> for Fold {
    fn to_pb(&self) -> pb::StoredFold {
        (*self).into()
    }

    fn from_pb(pb: pb::StoredFold) -> Wire<Self> {
        pb.try_into()
    }
}

impl From<&History> for pb::StoredHistory {
    fn from(history: &History) -> Self {
        Self {
            earlier: history.earlier.iter().map(|it| (*it).into()).collect(),
            pending: history.pending.clone().map(Into::into),
            size: Some(history.size),
            problem: history.problem.text().to_owned(),
            shortened: history.shortened,
            rewound: history.rewound,
            dropped_at: history.dropped_at,
        }
    }
}

impl TryFrom<pb::StoredHistory> for History {
    type Error = crate::domain::wire::CodecError;
    fn try_from(stored: pb::StoredHistory) -> Wire<Self> {
        let earlier = stored.earlier.into_iter().map(TryInto::try_into);
        Ok(Self {
            earlier: earlier.collect::<Wire<_>>()?,
            pending: stored.pending.map(TryInto::try_into).transpose()?,
            size: stored.size.unwrap_or_default(),
            problem: stored.problem.into(),
            shortened: stored.shortened,
            rewound: stored.rewound,
            dropped_at: stored.dropped_at,
            ..Self::default()
        })
    }
}
