//! A worker's checkpoint: the point up to which its journals belong together.

use std::collections::BTreeMap;

use crate::{
    domain::{CheckpointId, JournalId, Offset},
    pb,
};

/// A durable checkpoint of one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Its id.
    pub id: CheckpointId,
    /// The end, in each journal, of the bytes that it covers. A journal that is missing here is covered up to 0.
    pub offsets: BTreeMap<JournalId, Offset>,
    /// It does not need the bytes of these raw journals before these offsets.
    pub released: BTreeMap<JournalId, Offset>,
    /// The ends that the journals had which it does not cover. A rollback to it keeps those bytes, which are older.
    pub left_out: BTreeMap<JournalId, Offset>,
    /// The log index that committed it: any member that has applied this index can serve the checkpoint.
    pub log_index: u64,
    /// The proposer's wall clock, in milliseconds since 1970: for people, and for the job's [`Retention`](crate::domain::Retention).
    pub at_unix_ms: u64,
    /// Whether it was recognised in a legacy worker's journals, and not committed by a call.
    pub found: bool,
}

impl Checkpoint {
    /// The end of the bytes that it covers in a journal.
    #[must_use]
    pub fn covered(&self, journal: JournalId) -> Offset {
        self.offsets.get(&journal).copied().unwrap_or_default()
    }

    /// Where a rollback to it cuts a journal.
    #[must_use]
    pub fn cut_at(&self, journal: JournalId) -> Offset {
        let left_out = self.left_out.get(&journal).copied();
        left_out.unwrap_or_else(|| self.covered(journal))
    }

    /// The beginning of the bytes that it needs of a journal.
    #[must_use]
    pub fn needs_from(&self, journal: JournalId) -> Offset {
        self.released.get(&journal).copied().unwrap_or_default()
    }
}

pub(super) fn offsets_to_pb(offsets: &BTreeMap<JournalId, Offset>) -> Vec<pb::JournalOffset> {
    let each = offsets.iter().map(|(journal, offset)| pb::JournalOffset {
        journal: journal.0,
        offset: offset.0,
    });
    each.collect()
}

pub(super) fn offsets_from_pb(offsets: Vec<pb::JournalOffset>) -> BTreeMap<JournalId, Offset> {
    let each = offsets.into_iter();
    each.map(|it| (JournalId(it.journal), Offset(it.offset)))
        .collect()
}
