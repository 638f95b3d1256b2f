//! The released form of [`StoreChange`], for programs that apply commands themselves.
//!
//! [`Change`] cannot get a new variant. It carries a history's item as the checkpoint under whose
//! key that item is stored.

use bytes::Bytes;

use super::{State, StoreChange};
use crate::domain::{
    CheckpointId, Command, JobId, JournalId, Member, NodeId, Offset, Outcome, Rejected, WorkerId,
    history::Item,
};

/// One change by a command. The store writes all of them, in order, in one batch with the applied log id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The worker's record: written when it is still there, else deleted.
    Worker(WorkerId),
    /// A job's record: written when it is still there, else deleted.
    Job(JobId),
    /// The journal's record: written when it is still there, else deleted.
    Journal(JournalId),
    /// A checkpoint's record: written when the worker still has it, else deleted.
    Checkpoint(WorkerId, CheckpointId),
    /// A member's record: written when it is still there, else deleted.
    Member(NodeId),
    /// New bytes of a journal.
    Chunk {
        /// The journal.
        journal: JournalId,
        /// Offset of the first byte.
        at: Offset,
        /// The bytes.
        data: Bytes,
    },
    /// The journal's bytes from `at` on were cut off.
    Cut {
        /// The journal.
        journal: JournalId,
        /// The new tail.
        at: Offset,
    },
    /// The journal's own bytes before `to` are needed no more.
    Trim {
        /// The journal.
        journal: JournalId,
        /// Where those begin that are.
        to: Offset,
    },
}

impl From<StoreChange> for Change {
    fn from(change: StoreChange) -> Self {
        match change {
            StoreChange::Worker(id) => Self::Worker(id),
            StoreChange::Job(id) => Self::Job(id),
            StoreChange::Journal(id) => Self::Journal(id),
            StoreChange::Member(node) => Self::Member(node),
            StoreChange::Chunk { journal, at, data } => Self::Chunk { journal, at, data },
            StoreChange::Cut { journal, at } => Self::Cut { journal, at },
            StoreChange::Trim { journal, to } => Self::Trim { journal, to },
            StoreChange::Checkpoint(worker, id) => Self::Checkpoint(worker, id),
            StoreChange::History(item) => {
                let (worker, id) = item.key();
                Self::Checkpoint(worker, id)
            }
        }
    }
}

impl From<Change> for StoreChange {
    fn from(change: Change) -> Self {
        match change {
            Change::Worker(id) => Self::Worker(id),
            Change::Job(id) => Self::Job(id),
            Change::Journal(id) => Self::Journal(id),
            Change::Member(node) => Self::Member(node),
            Change::Chunk { journal, at, data } => Self::Chunk { journal, at, data },
            Change::Cut { journal, at } => Self::Cut { journal, at },
            Change::Trim { journal, to } => Self::Trim { journal, to },
            Change::Checkpoint(worker, id) => {
                Item::of_key(worker, id).map_or(Self::Checkpoint(worker, id), Self::History)
            }
        }
    }
}

impl State {
    /// Applies one command; every member gets the same answer. `digest` is a checksum of the
    /// encoded command, and is chained into [`Counters::hash`](super::Counters::hash). Adds the
    /// command's changes to `changes`.
    ///
    /// # Errors
    /// The rejection; then only the hash has changed.
    pub fn apply(
        &mut self,
        log_index: u64,
        digest: u32,
        command: &Command,
        changes: &mut Vec<Change>,
    ) -> Result<Outcome, Rejected> {
        let mut made = Vec::new();
        let answer = self.execute(log_index, digest, command, &mut made);
        changes.extend(made.into_iter().map(Change::from));
        answer
    }

    /// Follows a membership entry: registers new members, and forgets those that have left.
    pub fn follow_membership(
        &mut self,
        log_index: u64,
        members: &[Member],
        changes: &mut Vec<Change>,
    ) {
        let mut made = Vec::new();
        self.apply_membership(log_index, members, &mut made);
        changes.extend(made.into_iter().map(Change::from));
    }
}
