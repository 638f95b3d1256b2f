//! Changes of the state by a command.

use bytes::Bytes;

use crate::{
    domain::{CheckpointId, JobId, JournalId, NodeId, Offset, WorkerId},
    rules::history::Item,
};

/// One change by a command. The store writes all of them, in order, in one batch with the applied
/// log id. A record that is named by its id is written if the state still has it, and else deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreChange {
    Worker(WorkerId),
    Job(JobId),
    Journal(JournalId),
    Checkpoint(WorkerId, CheckpointId),
    History(Item),
    Member(NodeId),
    /// New bytes of a journal.
    Chunk {
        journal: JournalId,
        at: Offset,
        data: Bytes,
    },
    /// The journal's bytes from `at` on were cut off.
    Cut {
        journal: JournalId,
        at: Offset,
    },
    /// The journal's own bytes before `to` are no longer needed.
    Trim {
        journal: JournalId,
        to: Offset,
    },
}
