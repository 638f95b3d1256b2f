//! The steps by which the bases of a [history](crate::rules::history) come to share their bytes. Each is safe to repeat, by any member.

use super::Outcome;
use crate::{
    domain::{
        JournalId, Offset, Rejected,
        wire::{CodecError, required},
    },
    pb::{
        self,
        tend_pieces::{AddIndex, Step},
    },
    rules::{
        Journal, State, StoreChange,
        history::{Item, Piece, StoredRange},
    },
};

/// The checksum of a base with a choice, before its first byte. That of a whole copy is 0, so neither can be taken for the other.
pub(crate) const CHOSEN_CRC32C: u32 = 1;

/// One step of the servers' work on the pieces of a journal.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TendPieces {
    pub(crate) journal: JournalId,
    pub(crate) step: Step,
}

impl State {
    pub(in crate::rules) fn tend_pieces(
        &mut self,
        tend: &TendPieces,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let id = tend.journal;
        if self.history(id).is_none() {
            return Err(Rejected::UnknownJournalId { journal: id });
        }
        match &tend.step {
            Step::AddIndex(add) => self.add_index(id, add, changes)?,
            Step::DropIndex(at) => self.releasing(id, changes, |state, changes| {
                let pieces = &mut state.history_mut(id, changes).shared.pieces;
                let gone = pieces.extract_if(.., |_, it| (it.index.from..it.index.to).contains(at));
                changes.extend(gone.map(|(range, _)| Item::Piece(range).change()));
            }),
            Step::Choose(choice) => self.choose(id, choice, changes)?,
        }
        Ok(Outcome::Recorded)
    }

    fn add_index(
        &mut self,
        id: JournalId,
        add: &AddIndex,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        let range = StoredRange::from(add.range.unwrap_or_default());
        let journal = &self.journals[&id];
        let is_recent =
            range.holder == id && journal.own_from() <= range.from && range.to <= journal.tail;
        let is_stored =
            range.from < range.to && (is_recent || self.needs(journal).bytes.contains(range));
        // IMPORTANT: after a cut the same offsets may hold other records.
        if add.cuts != journal.end_cuts() || !is_stored {
            return Err(journal.wrong_offset(range.to));
        }
        let shared = &self.histories[&id].shared;
        if shared.pieces.contains_key(&range) {
            return Ok(());
        }
        let indexes = shared.indexes.unwrap_or_else(|| {
            changes.push(Item::Sharing(id).change());
            self.add_nameless(id, changes)
        });
        let at = self.journals[&indexes].tail;
        let index = pb::Span {
            from: at.0,
            to: at.0 + add.index.len() as u64,
        };
        self.journal_mut(indexes).tail = Offset(index.to);
        let shared = &mut self.history_mut(id, changes).shared;
        shared.indexes = Some(indexes);
        shared.pieces.insert(
            range,
            Piece {
                index,
                groups: add.groups.unwrap_or_default(),
            },
        );
        changes.extend([
            StoreChange::Chunk {
                journal: indexes,
                at,
                data: add.index.clone(),
            },
            StoreChange::Journal(indexes),
            Item::Piece(range).change(),
        ]);
        Ok(())
    }

    fn choose(
        &mut self,
        id: JournalId,
        choice: &pb::BaseChoice,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        let (pending, base) = self.pending(id, choice.base)?;
        if self.histories[&id].shared.choice.is_some()
            || base.tail > Offset::ZERO
            || pending.own_from.is_some()
        {
            return Ok(());
        }
        self.kept_by(&self.journals[&id], pending.at, choice)?;
        let history = self.history_mut(id, changes);
        history.shared.choice = Some(choice.clone());
        if let Some(pending) = &mut history.pending {
            pending.crc32c = CHOSEN_CRC32C;
            pending.files_bytes = choice.files_bytes;
        }
        changes.push(Item::Sharing(id).change());
        Ok(())
    }

    /// The stored bytes that a choice keeps. Refuses any that are no part of the journal up to `at`.
    pub(super) fn kept_by(
        &self,
        journal: &Journal,
        at: Offset,
        choice: &pb::BaseChoice,
    ) -> Result<Vec<StoredRange>, Rejected> {
        let view = self.view(journal, at).journal;
        let offsets = choice.kept.iter().flat_map(|it| [it.from, it.to]);
        let is_valid = choice.source == view.fold.map_or(0, |it| it.base.0)
            && offsets
                .chain([choice.position, at.0, view.tail.0])
                .is_sorted();
        let kept = is_valid.then(|| self.layout(&view).find_all(&choice.kept));
        kept.flatten().ok_or_else(|| journal.wrong_offset(at))
    }
}

impl From<TendPieces> for pb::TendPieces {
    fn from(tend: TendPieces) -> Self {
        Self {
            journal: tend.journal.0,
            step: Some(tend.step),
        }
    }
}

impl TryFrom<pb::TendPieces> for TendPieces {
    type Error = CodecError;
    fn try_from(tend: pb::TendPieces) -> Result<Self, CodecError> {
        Ok(Self {
            journal: JournalId(tend.journal),
            step: required("step", tend.step)?,
        })
    }
}
