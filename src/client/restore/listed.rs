//! A worker's journals, as the cluster lists them before the takeover, and what a restore would fetch of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    client::local_journal::SEGMENT_BYTES,
    codec::wire,
    domain::{
        Epoch, JournalKind, JournalName, Offset, OffsetRange,
        journal::{fold_copy, is_fold_copy},
    },
    pb,
};

/// The journals of a worker.
pub(super) type Listed = BTreeMap<JournalName, ListedJournal>;

/// A journal before the takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ListedJournal {
    pub(super) kind: JournalKind,
    /// Its length.
    pub(super) bytes: u64,
    /// The epoch of its last writer or takeover.
    pub(super) epoch: Epoch,
    /// Where a takeover at the latest bytes would cut it, if at all.
    pub(super) restart_cut: Option<Offset>,
    /// What a fold has left out. Empty for a long journal whose first fold still waits, which is restored like a folded one.
    pub(super) padding: Option<OffsetRange>,
    /// The newest checkpoint does not need the bytes before this offset.
    pub(super) released: Offset,
}

/// The journals in an answer, without copies that are made to fold one, and those whose names this version does not allow.
pub(super) fn listed(answer: pb::ListJournalsResponse) -> Listed {
    let names = answer
        .journals
        .iter()
        .filter_map(|stat| stat.journal.as_ref());
    let names: BTreeSet<_> = names.map(|name| name.journal.clone()).collect();
    let journal = |stat: pb::JournalStat| {
        let journal = wire::journal_from_pb(stat.journal).ok()?;
        if is_fold_copy(journal.journal.as_str().as_bytes()) {
            return None;
        }
        let kind = wire::kind_from_pb(stat.kind).ok()?;
        let has_copy =
            fold_copy(&journal.journal).is_some_and(|copy| names.contains(copy.as_str()));
        let waiting = ((has_copy || stat.folding.is_some()) && stat.tail > SEGMENT_BYTES)
            .then(pb::Folded::default);
        let listed = ListedJournal {
            kind,
            bytes: stat.tail,
            epoch: Epoch(stat.token.unwrap_or_default().epoch),
            restart_cut: stat.restart_cut.map(Offset),
            padding: stat.folded.or(waiting).map(padding_of),
            released: Offset(stat.released),
        };
        Some((journal.journal, listed))
    };
    answer.journals.into_iter().filter_map(journal).collect()
}

pub(super) fn padding_of(folded: pb::Folded) -> OffsetRange {
    OffsetRange {
        from: Offset(folded.base_end),
        to: Offset(folded.own_from),
    }
}

/// A journal to fetch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedJournal {
    /// Its name.
    pub name: JournalName,
    /// Decides how it is restored.
    pub kind: JournalKind,
    /// Its current length.
    pub bytes: u64,
    /// Where it would be cut, if at all.
    pub cut_at: Option<Offset>,
}

impl PlannedJournal {
    /// Its length after the takeover.
    pub(super) fn bytes_restored(&self) -> u64 {
        self.cut_at.map_or(self.bytes, |at| at.0.min(self.bytes))
    }
}

/// The plans for journals at the latest bytes, or at a checkpoint, which may cover less.
pub(super) fn planned(
    listed: &Listed,
    checkpoint: Option<&pb::CheckpointStat>,
) -> Vec<PlannedJournal> {
    let journal = |(name, listed): (&JournalName, &ListedJournal)| {
        let cut_at = match checkpoint {
            None => listed.restart_cut,
            Some(checkpoint) => {
                let mut offsets = checkpoint.offsets.iter();
                let covered = offsets.find(|covered| covered.journal == name.as_str());
                let covered = covered.map_or(0, |covered| covered.offset);
                (covered < listed.bytes).then_some(Offset(covered))
            }
        };
        PlannedJournal {
            name: name.clone(),
            kind: listed.kind,
            bytes: listed.bytes,
            cut_at,
        }
    };
    listed.iter().map(journal).collect()
}
