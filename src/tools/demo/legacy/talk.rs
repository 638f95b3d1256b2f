//! The messages between the demo and its legacy workers, over stdin and stdout, one line of JSON each. They replace the
//! application's own channels: the source, the sink, and the barriers of its checkpoints. None of this reaches the cluster.

use serde::{Deserialize, Serialize};

/// A result of a worker: the next sequence number of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Emission {
    /// The key.
    pub(super) key: u32,
    /// The number, from 1 on.
    pub(super) number: u64,
}

/// An order to a worker.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub(super) enum Order {
    /// Process these positions of the source.
    Feed { from: u64, to: u64 },
    /// The initializer only: begin the next checkpoint.
    Begin { rollback: u64 },
    /// Write the state, as data of this checkpoint.
    Data { id: u64 },
    /// Write the checkpoint's id after the data.
    Id { id: u64 },
    /// The checkpoint is complete.
    Commit { id: u64, rollback: u64 },
    /// The initializer only: a worker was lost; say which checkpoint all workers go back to.
    Recover,
    /// Go back to a complete checkpoint.
    Rollback { id: u64 },
}

/// An answer of a worker: one to each order, and `Started` at first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "said", rename_all = "snake_case")]
pub(super) enum Said {
    /// It has opened its files: new ones, or those of an earlier run.
    Started { recovering: bool, complete: u64 },
    /// The results for the positions.
    Fed { emissions: Vec<Emission> },
    /// The checkpoint was begun.
    Begun { id: u64 },
    /// All workers go back to this checkpoint.
    GoesBackTo { id: u64 },
    /// Any other order was carried out.
    Done,
}
