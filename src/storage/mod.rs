//! A node's own disk: the write-ahead log, the state store and the identity of the data directory.
//!
//! | module | owns |
//! | --- | --- |
//! | [`identity`] | whose directory this is: `IDENTITY`, `LOCK`, the format version |
//! | [`wal`] | `log/`: the Raft log, votes and marks as one ordered stream |
//! | [`state`] | `state/`: what was applied, on RocksDB or in memory |
//! | [`gate`] | the first failed write or sync ends all writing, for good |
//! | [`crashsafe`] | replacing a small file so that a crash leaves the old or the new one |

pub(crate) mod crashsafe;
pub(crate) mod error;
pub(crate) mod gate;
pub(crate) mod identity;
pub(crate) mod running_reads;
pub mod state;
pub(crate) mod wal;

pub use error::StorageError;
pub(crate) use error::{disk_failed, is_corrupt_read};
pub(crate) use gate::WriteGate;
pub(crate) use identity::{DataDir, Identity};
