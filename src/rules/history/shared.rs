//! The bytes that the bases of a history share, and their release.
//!
//! A base is a [`List`] of stored ranges: some of the journal's own records, and some that folds have written into nameless journals.
//! A base without a list is its nameless journal as a whole. Nothing counts references: a command compares what is needed before and
//! after its change, and releases the difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{History, Item, List, RangeSet, StoredRange};
use crate::{
    domain::{JournalId, Offset, OffsetRange},
    pb,
    planted::{self, Bug},
    rules::{Journal, State, StoreChange, journal::Fold},
};

/// A stored range that has an index. Indexes only spare reading: one that is missing is made again from the records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Piece {
    /// In the journal of indexes.
    pub(crate) index: pb::Span,
    pub(crate) groups: pb::GroupEffect,
}

/// Empty until the cluster has version 12.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Shared {
    /// By the nameless journal of their base.
    pub(crate) lists: BTreeMap<JournalId, Arc<List>>,
    /// They overlap where a base ends within a longer one.
    pub(crate) pieces: BTreeMap<StoredRange, Piece>,
    /// The nameless journal that holds their indexes.
    pub(crate) indexes: Option<JournalId>,
    /// That of the base which is being made.
    pub(crate) choice: Option<pb::BaseChoice>,
}

impl Shared {
    pub(crate) fn list(&self, fold: Option<Fold>) -> Arc<List> {
        let known = fold.and_then(|it| self.lists.get(&it.base)).cloned();
        known.unwrap_or_else(|| {
            let whole = fold.map(|it| StoredRange::new(it.base, Offset::ZERO, it.base_end));
            Arc::new(whole.into_iter().collect())
        })
    }

    /// Adds a base and the records after it, up to `end`, to a set. Returns how many bytes are new there.
    pub(super) fn add_to(
        &self,
        set: &mut RangeSet,
        id: JournalId,
        fold: Option<Fold>,
        end: Offset,
    ) -> u64 {
        let own = StoredRange::new(id, fold.map_or(Offset::ZERO, |it| it.own_from), end);
        set.add(self.list(fold).ranges().chain([own]))
    }

    fn index_ranges(&self) -> impl Iterator<Item = StoredRange> {
        self.pieces.values().filter_map(|it| {
            Some(StoredRange::new(
                self.indexes?,
                Offset(it.index.from),
                Offset(it.index.to),
            ))
        })
    }
}

/// Where the bytes of one [view](super::View) of a journal are stored.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    journal: JournalId,
    pub(crate) base: Arc<List>,
    pub(crate) own_from: Offset,
}

impl Layout {
    /// Where the first bytes of a range are; `None` if they are padding.
    pub(crate) fn find(&self, range: OffsetRange) -> Option<StoredRange> {
        match range.from < self.own_from {
            true => self.base.find(range),
            false => Some(StoredRange::new(self.journal, range.from, range.to)),
        }
    }

    /// Where all bytes of these spans are; `None` if some are padding.
    pub(in crate::rules) fn find_all(&self, spans: &[pb::Span]) -> Option<Vec<StoredRange>> {
        let mut found = Vec::new();
        for span in spans {
            let mut rest = span.offsets();
            while rest.from < rest.to {
                let range = self.find(rest)?;
                rest.from.0 += range.bytes();
                found.push(range);
            }
        }
        Some(found)
    }
}

/// What a journal and its history need of the store.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    pub(crate) bytes: RangeSet,
    /// These journals stay even if none of their bytes do.
    journals: BTreeSet<JournalId>,
}

impl Needs {
    fn holders(&self) -> BTreeSet<JournalId> {
        self.bytes
            .ranges()
            .map(|it| it.holder)
            .chain(self.journals.iter().copied())
            .collect()
    }
}

impl State {
    pub(crate) fn layout(&self, view: &Journal) -> Layout {
        let none = Shared::default();
        Layout {
            journal: view.id,
            base: self
                .history(view.id)
                .map_or(&none, |it| &it.shared)
                .list(view.fold),
            own_from: view.own_from(),
        }
    }

    /// What a journal with a name needs.
    pub(crate) fn needs(&self, journal: &Journal) -> Needs {
        let none = History::default();
        let history = self.history(journal.id).unwrap_or(&none);
        let shared = &history.shared;
        let mut needs = Needs::default();
        if journal.first > Offset::ZERO {
            let own = StoredRange::new(journal.id, journal.first, journal.tail);
            needs.bytes.add([own]);
            return needs;
        }
        let earlier = history.saved.iter().chain(&history.earlier);
        let earlier = earlier.map(|it| (it.fold, it.end));
        let states = history
            .timeline
            .states
            .iter()
            .map(|it| (Some(it.fold()), Offset::ZERO));
        for (fold, end) in earlier.chain(states).chain([(journal.fold, journal.tail)]) {
            shared.add_to(&mut needs.bytes, journal.id, fold, end);
            needs.journals.extend(fold.map(|it| it.base));
        }
        if let Some(base) = history
            .pending
            .as_ref()
            .and_then(|it| self.journals.get(&it.base))
        {
            needs
                .bytes
                .add([StoredRange::new(base.id, Offset::ZERO, base.tail)]);
            needs.journals.insert(base.id);
        }
        needs.bytes.add(shared.index_ranges());
        needs
            .journals
            .extend(shared.indexes.into_iter().chain([journal.id]));
        needs
    }

    /// Makes a change after which a journal may need fewer bytes, and releases the others.
    pub(in crate::rules) fn releasing<T>(
        &mut self,
        id: JournalId,
        changes: &mut Vec<StoreChange>,
        change: impl FnOnce(&mut Self, &mut Vec<StoreChange>) -> T,
    ) -> T {
        let before = self.needs(&self.journals[&id]);
        let result = change(self, changes);
        self.forget_unneeded(id, changes);
        let after = self.needs(&self.journals[&id]);
        let staying = after.holders();
        for holder in before.holders() {
            let Some(journal) = self
                .journals
                .get(&holder)
                .filter(|_| staying.contains(&holder))
            else {
                self.drop_journal(holder, changes);
                continue;
            };
            // Whole gaps are released, because a stored chunk goes only when all of it is.
            let gaps = after.bytes.gaps(holder, journal.tail).into_iter();
            changes.extend(gaps.filter(|gap| before.bytes.overlaps(*gap)).map(release));
        }
        result
    }

    /// Removes the lists and pieces that nothing refers to.
    fn forget_unneeded(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        let journal = &self.journals[&id];
        let needs = self.needs(journal);
        let Some(history) = self.histories.get_mut(&id) else {
            return;
        };
        let lists = history
            .shared
            .lists
            .extract_if(.., |base, _| !needs.journals.contains(base));
        changes.extend(lists.map(|(base, _)| Item::List(base).change()));
        let pieces = history
            .shared
            .pieces
            .extract_if(.., |range, _| !needs.bytes.contains(*range));
        changes.extend(pieces.map(|(range, _)| Item::Piece(range).change()));
        history.count_costs(journal);
    }

    /// Removes the records and the nameless journals of a history that is gone.
    pub(super) fn drop_shared(
        &mut self,
        id: JournalId,
        shared: &Shared,
        changes: &mut Vec<StoreChange>,
    ) {
        changes.extend(shared.lists.keys().map(|base| Item::List(*base).change()));
        changes.extend(
            shared
                .pieces
                .keys()
                .map(|range| Item::Piece(*range).change()),
        );
        changes.extend(shared.indexes.map(|_| Item::Sharing(id).change()));
        let holders = shared
            .lists
            .values()
            .flat_map(|it| it.ranges())
            .map(|it| it.holder);
        for holder in holders.chain(shared.indexes).filter(|it| *it != id) {
            self.drop_journal(holder, changes);
        }
    }
}

fn release(gap: StoredRange) -> StoreChange {
    match gap.from == Offset::ZERO || planted::has(Bug::ReleasesEarly) {
        true => StoreChange::Trim {
            journal: gap.holder,
            to: gap.to,
        },
        false => Item::Release(gap).change(),
    }
}
