//! The stored records of histories, and their keys.
//!
//! These records are stored under the keys of checkpoints, with worker
//! ids that no worker reaches: the top four bits are 8 plus the kind, and the rest is a journal's id.

use super::StoredRange;
use super::{History, List, Mark, Piece};
use crate::{
    domain::{CheckpointId, JournalId, Offset, WorkerId},
    rules::StoreChange,
};
use crate::{pb, rules::State};

const JOURNAL_BITS: u32 = 60;

/// What such a key stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Item {
    /// A history's own record (number 0), or one of its marks.
    History(JournalId, u64),
    Sharing(JournalId),
    /// The list of this base.
    List(JournalId),
    Piece(StoredRange),
    /// No record: nothing needs these bytes any more.
    Release(StoredRange),
}

impl Item {
    pub fn key(self) -> (WorkerId, CheckpointId) {
        let (kind, journal, rollback_epoch, number) = match self {
            Self::History(journal, number) => (8, journal, 0, number),
            Self::Sharing(journal) => (9, journal, 0, 0),
            Self::List(base) => (10, base, 0, 0),
            Self::Piece(it) => (11, it.holder, it.from.0, it.to.0),
            Self::Release(it) => (12, it.holder, it.from.0, it.to.0),
        };
        (
            WorkerId(kind << JOURNAL_BITS | journal.0),
            CheckpointId {
                rollback_epoch,
                number,
            },
        )
    }

    /// `None` for the key of a real checkpoint.
    pub fn of_key(worker: WorkerId, id: CheckpointId) -> Option<Self> {
        let journal = JournalId(worker.0 % (1 << JOURNAL_BITS));
        let range = StoredRange::new(journal, Offset(id.rollback_epoch), Offset(id.number));
        Some(match worker.0 >> JOURNAL_BITS {
            8 => Self::History(journal, id.number),
            9 => Self::Sharing(journal),
            10 => Self::List(journal),
            11 => Self::Piece(range),
            12 => Self::Release(range),
            _ => return None,
        })
    }

    pub(crate) fn change(self) -> StoreChange {
        StoreChange::History(self)
    }

    /// The journal that has the history, or one of its nameless journals.
    pub(crate) fn journal(self) -> JournalId {
        match self {
            Self::History(journal, _) | Self::Sharing(journal) | Self::List(journal) => journal,
            Self::Piece(range) | Self::Release(range) => range.holder,
        }
    }
}

/// The change of a history's record (`number` 0), or of one of its marks.
pub(in crate::rules) fn changed(journal: JournalId, number: u64) -> StoreChange {
    Item::History(journal, number).change()
}

/// One stored record of a history.
#[derive(Debug)]
pub(crate) enum HistoryRecord {
    /// Without the parts that have records of their own.
    History(Box<History>),
    Mark(Mark),
    Sharing(pb::StoredSharing),
    List(List),
    Piece(StoredRange, Piece),
}

impl State {
    /// The journal itself, or the one that a nameless journal belongs to.
    pub(crate) fn named_journal(&self, id: JournalId) -> Option<&crate::rules::Journal> {
        self.journals
            .get(&self.journals.get(&id)?.base_of.unwrap_or(id))
    }

    /// Puts the stored records into place, which are in the order of their keys. `None` if the journal of one is missing.
    pub(crate) fn put_history_records(
        &mut self,
        records: impl IntoIterator<Item = (Item, HistoryRecord)>,
    ) -> Option<()> {
        for (item, record) in records {
            let id = self.named_journal(item.journal())?.id;
            let history = self.histories.entry(id).or_default();
            match record {
                HistoryRecord::History(stored) => *history = *stored,
                HistoryRecord::Mark(mark) => history.marks.push(mark),
                HistoryRecord::Sharing(stored) => {
                    history.shared.indexes = stored.indexes.map(JournalId);
                    history.shared.choice = stored.choice;
                }
                HistoryRecord::List(list) => {
                    history.shared.lists.insert(item.journal(), list.into());
                }
                HistoryRecord::Piece(range, piece) => {
                    history.shared.pieces.insert(range, piece);
                }
            }
        }
        for (id, history) in &mut self.histories {
            history.count_costs(&self.journals[id]);
        }
        Some(())
    }
}
