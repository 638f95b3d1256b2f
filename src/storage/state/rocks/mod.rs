//! The state store on RocksDB. RocksDB's own write-ahead log is off, because the Raft log is replayed after a crash.
//!
//! ```text
//! state/CURRENT_STATE         names the database that is live; replaced atomically by an install
//! state/DAMAGE                what was found to be damaged of it while it was in use, if anything
//! state/db-1/                 a database with three column families: chunks, places of chunks, and records (everything else)
//! state/db-1/log-NUMBER.blob  a segment of the log, or of the store's own, that has bytes of chunks
//! ```
//! The column families are flushed together (atomic flush), so that after a crash the chunks, the records and the applied mark
//! all come from the same moment.
//!
//! | file | owns |
//! | --- | --- |
//! | `store.rs` | [`RocksStore`]: writes, reads, flushes and snapshots |
//! | `layout.rs` | the databases in the directory |
//! | `database.rs` | one of them: its settings, what is looked up in it |
//! | `engine_rocksdb.rs` | RocksDB, with its settings |
//! | `engine_memory.rs` | the same interface over tables in memory, for the simulation |
//! | `cursor.rs` | chunks in key order, wherever their bytes are |
//! | `segments.rs` | the segments of the log that have some |
//! | `place.rs` | where a chunk is in them |
//! | `locate.rs` | where an image has some journals in them |
//! | `usage.rs` | how much of each segment is used |
//! | `waste.rs` | which of them are worth emptying |
//! | `garbage.rs` | emptying those segments |
//! | `spans.rs` | between which keys their chunks are |
//! | `drain.rs` | moving chunks out of RocksDB into segments |
//! | `blob_files.rs` | the blob files that releases before 0.5.0 have left |
//! | `walk.rs` | reading all chunks in bounded parts, past corrupt ones |
//! | `errors.rs` | what RocksDB's errors mean |
//! | `repair.rs` | putting back what the disk has damaged |

mod blob_files;
mod cursor;
mod database;
mod drain;
#[cfg(not(feature = "rocksdb"))]
mod engine_memory;
#[cfg(feature = "rocksdb")]
mod engine_rocksdb;
mod errors;
mod garbage;
mod layout;
mod locate;
mod place;
mod repair;
mod segments;
mod spans;
mod store;
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod tests;
mod usage;
mod walk;
mod waste;

#[cfg(not(feature = "rocksdb"))]
use self::engine_memory as engine;
#[cfg(feature = "rocksdb")]
use self::engine_rocksdb as engine;
pub(crate) use self::errors::names_a_disk_error;
pub(crate) use self::locate::{check_located, is_segment, locate};
pub(super) use self::repair::noted_damage;
pub(crate) use self::segments::give_back_segments;
pub(super) use self::store::verify;
pub use self::store::{RocksOptions, RocksStore};
