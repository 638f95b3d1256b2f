//! The words that clients and servers share: names, offsets, epochs, limits and refusals.

pub mod checkpoint;
pub mod endpoint;
pub mod ids;
pub mod journal;
pub(crate) mod legacy;
pub mod limits;
pub mod offset;
pub mod rejected;
pub mod retention;
pub(crate) mod runner;
pub(crate) mod size;
pub(crate) mod takeover;
pub(crate) mod text;
pub mod token;
pub(crate) mod version;
pub(crate) mod wire;

pub use checkpoint::CheckpointId;
pub use endpoint::{AddressError, Addresses, Endpoint};
pub use ids::{
    ClusterId, GroupId, JobId, JobName, JournalId, JournalName, JournalRef, NameError, NodeId,
    WorkerId, WorkerName, WorkerRef,
};
pub use journal::JournalKind;
pub use offset::{Offset, OffsetRange};
pub use rejected::Rejected;
pub use retention::Retention;
pub use size::ByteSize;
pub use takeover::{Consent, RestorePoint, TakenOver, TakeoverInfo};
pub use token::{Epoch, FencingToken, Writer};
pub use version::ClusterVersion;
