//! The rules of the cluster: journals, workers, checkpoints, and the replicated commands that change them.
//!
//! Everything here is pure and deterministic: state and a command in, an answer and changes out. Every member applies the
//! same commands in the same order and so decides the same; nothing reads a clock, a disk or a random number.

#[cfg(test)]
mod bench;
pub mod checkpoint;
pub mod commands;
pub(crate) mod deploys;
pub mod endpoint;
pub(crate) mod history;
pub mod ids;
pub(crate) mod job;
pub mod journal;
pub(crate) mod lease;
pub mod legacy;
pub mod limits;
pub mod member;
pub mod offset;
pub mod recovery_line;
pub mod rejected;
pub mod retention;
pub mod size;
pub mod state;
#[cfg(feature = "cli")]
pub(crate) mod text;
pub mod token;
pub mod version;
pub(crate) mod wire;
pub mod worker;

pub use checkpoint::{Checkpoint, CheckpointId};
pub use commands::*;
pub use endpoint::{AddressError, Addresses, Endpoint};
pub use ids::{
    ClusterId, GroupId, JobId, JobName, JournalId, JournalName, JournalRef, NameError, NodeId,
    WorkerId, WorkerName, WorkerRef,
};
pub use job::Consent;
pub use journal::{Journal, JournalKind};
pub use member::Member;
pub use offset::{Offset, OffsetRange};
pub use recovery_line::Line;
pub use rejected::Rejected;
pub use retention::{JobRecord, Retention};
pub use size::ByteSize;
pub use state::{State, StoreChange};
pub use token::{Epoch, FencingToken, Writer};
pub use version::ClusterVersion;
pub use worker::{TakeoverInfo, Worker};
