//! The words that clients and servers share: names, offsets, epochs, limits and refusals.

pub(crate) mod checkpoint;
mod cursor;
pub(crate) mod endpoint;
pub(crate) mod ids;
pub(crate) mod journal;
pub(crate) mod legacy;
pub(crate) mod limits;
pub(crate) mod offset;
pub(crate) mod rejected;
pub(crate) mod retention;
pub(crate) mod runner;
pub(crate) mod size;
pub(crate) mod takeover;
pub(crate) mod text;
pub(crate) mod token;
pub(crate) mod version;
pub(crate) mod wire;
mod worker_kind;

pub use checkpoint::CheckpointId;
pub use cursor::{Cursor, CursorError};
pub use endpoint::{AddressError, Addresses, Endpoint};
pub use ids::{
    ClusterId, GroupId, JobId, JobName, JournalId, JournalName, JournalRef, NameError, NodeId,
    WorkerId, WorkerName, WorkerRef,
};
pub use journal::JournalKind;
pub use offset::{Offset, OffsetRange};
pub use rejected::Rejected;
pub use retention::Retention;
pub(crate) use size::ByteSize;
pub use takeover::{Consent, RestorePoint, TakenOver, TakeoverInfo};
pub use token::{Epoch, FencingToken, Writer};
pub(crate) use version::ClusterVersion;
pub use worker_kind::WorkerKind;
