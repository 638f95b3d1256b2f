//! The state store: everything a node has applied, behind one trait.
//!
//! | file | owns |
//! | --- | --- |
//! | `mod.rs` | [`StateStore`] and its promises |
//! | `batch.rs` | [`StateBatch`]: what applied commands changed, as puts, deletes and cuts |
//! | `writer.rs` | [`StateWriter`]: who writes them, behind the applying |
//! | `quarantine.rs` | the corruption that was found |
//! | `read.rs` | bytes of the store to chunks and records, checked |
//! | `rocks/` | [`RocksStore`]: RocksDB without its write-ahead log; in the simulation, tables in memory instead |
//! | `rocks_in_memory.rs` | the simulation's form of `rocks/`, for unit tests |
//! | `contract/` | the tests that both forms pass |
//!
//! Writes are not durable by themselves, because the Raft log is: after a crash the store is as it was at some flush, its applied
//! mark says which, and the log is replayed from there. So the log may be purged up to the applied mark that a
//! [`StateStore::flush`] or [`StateStore::snapshot`] has made durable, and never further.

mod batch;
#[cfg(test)]
mod contract;
mod quarantine;
mod read;
mod rocks;
#[cfg(test)]
#[cfg(feature = "rocksdb")]
mod rocks_in_memory;
mod writer;

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::StorageError;
use crate::{
    domain::{GroupId, JournalId, Offset, OffsetRange},
    rules::State,
};

pub use batch::StateBatch;
pub use quarantine::Corruption;
pub use rocks::{RocksOptions, RocksStore};
pub(crate) use rocks::{check_located, give_back_segments, is_segment, locate, names_a_disk_error};
pub use writer::StateWriter;

/// The only group there is yet; part of every key.
const GROUP: GroupId = GroupId(0);

/// A part of a journal's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Offset of the first byte.
    pub at: Offset,
    /// The bytes; never empty.
    pub data: Bytes,
}

/// Records and journal bytes on one disk. One writer at a time calls [`write`](Self::write) and
/// [`install`](Self::install); everything else may be called from anywhere at any time. All calls block.
///
/// After an error of `write` or `flush`, or `Io` of `install`, the caller must not write again: the last write may or may not
/// have happened, and opening the store again shows which.
pub trait StateStore: Debug + Send + Sync + 'static {
    /// Returns the applied mark of the last batch, unchanged; `None` when nothing was ever written.
    ///
    /// # Errors
    /// `StateDamaged` or `Io`.
    fn applied(&self) -> Result<Option<Bytes>, StorageError>;

    /// Loads all records into a state. The journals' bytes are not read.
    ///
    /// # Errors
    /// `StateDamaged` when any record does not match its checksum, does not parse, or is missing; `Io`.
    fn load(&self) -> Result<State, StorageError>;

    /// Writes a batch: all of it with its applied mark, or nothing. Readable on return; durable only after a later
    /// [`flush`](Self::flush). After a crash the store holds a prefix of the batches, in call order. A damaged chunk that a cut
    /// should shorten stays unreadable, and its journal is [`damaged`](Self::damaged).
    ///
    /// # Errors
    /// `Io`, `StateDamaged`.
    fn write(&self, batch: StateBatch) -> Result<(), StorageError>;

    /// Returns chunks that cover `range`, in order and without holes; the first and the last are trimmed to the range. Stops
    /// early once they hold `bytes_max` bytes or more, by less than one chunk, but never before the first one. An empty range has
    /// none.
    ///
    /// # Errors
    /// `JournalDamaged`, with the journal and the offset, when a byte of the range is missing or a chunk does not match its
    /// checksum or cannot be read; then no chunk is returned. The store reports such a chunk itself.
    /// Missing bytes may have been cut or folded away meanwhile. The reader checks that, and
    /// otherwise calls [`found_damaged`](Self::found_damaged). `Io`.
    fn read(
        &self,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Result<Vec<Chunk>, StorageError>;

    /// Takes note that a journal is damaged.
    fn found_damaged(&self, journal: JournalId);

    /// Lists a journal that awaited a repair before the store was opened. It may be intact by now,
    /// because a crash can come between a repair and the record of its end.
    fn resume_repair(&self, journal: JournalId) {
        self.found_damaged(journal);
    }

    /// The journals that were found damaged, by a reader or a cut, since the store was opened, and that are not
    /// [`repaired`](Self::repaired).
    fn damaged(&self) -> Vec<JournalId>;

    /// The first and the last offset at which a damaged journal has failed, as far as that is known.
    fn damaged_range(&self, _journal: JournalId) -> OffsetRange {
        quarantine::ANYWHERE
    }

    /// Replaces the damaged chunk that begins at `at`, or fills the hole there, by `data`: as much of it as there is room up to the
    /// next readable chunk or the journal's tail. `at` is the offset that a [`read`](Self::read) has reported.
    ///
    /// # Errors
    /// `Io`, `StateDamaged`, and `JournalDamaged` when the next chunk cannot be found.
    fn repair(&self, journal: JournalId, at: Offset, data: &[u8]) -> Result<(), StorageError>;

    /// Takes note that the [damaged range](Self::damaged_range) of a journal was read again, or that it is gone.
    fn repaired(&self, journal: JournalId);

    /// The corruption that was found since the store was opened.
    fn corruption(&self) -> Corruption {
        Corruption::default()
    }

    /// Reads a table again whose read has failed, and forgets the failure if that works now.
    ///
    /// # Errors
    /// `Io`.
    fn recheck_tables(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Takes note that a file of one of this store's images is corrupt. The store may share it.
    fn found_corrupt_file(&self, _file: &Path, _why: &str) {}

    /// Removes the corrupt chunks that lie within a range of bytes which nothing needs.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    fn discard_corrupt(
        &self,
        _journal: JournalId,
        _range: OffsetRange,
    ) -> Result<(), StorageError> {
        Ok(())
    }

    /// Reports files that are shorter than the metadata says, without reading the journals' bytes.
    /// Examines some chunks from a position on, and returns the next position, if there is any.
    ///
    /// # Errors
    /// `Io`, `StateDamaged`.
    fn check_lengths(
        &self,
        _from: (JournalId, Offset),
    ) -> Result<Option<(JournalId, Offset)>, StorageError> {
        Ok(None)
    }

    /// Drops the cached data, so that the next reads reach the disk, and checks all records.
    ///
    /// # Errors
    /// `Io`, `StateDamaged`.
    fn begin_scrub(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Makes every batch durable that was written before this call: after a crash, [`applied`](Self::applied) returns at least
    /// the mark that it returns now.
    ///
    /// # Errors
    /// `Io`, `StateDamaged`.
    fn flush(&self) -> Result<(), StorageError>;

    /// Writes a durable image of everything, applied mark included, into the new directory `dir`. It holds at least the
    /// batches written before the call, and whole batches only. Where the file system can, files are hard-linked, so it
    /// takes little time and room: `dir` must be on the store's file system, and its parent must exist.
    ///
    /// # Errors
    /// `Io`, also when `dir` is there already; `StateDamaged`.
    fn snapshot(&self, dir: &Path) -> Result<(), StorageError>;

    /// Returns the applied mark of an image that [`snapshot`](Self::snapshot) made, here or at another member. Changes nothing.
    ///
    /// # Errors
    /// `StateDamaged` or `Io` when it is no such image.
    fn snapshot_applied(&self, dir: &Path) -> Result<Option<Bytes>, StorageError>;

    /// Reads a whole image, however large it is, and returns its applied mark. Checks that every record parses, and that every
    /// journal's bytes are there up to its tail, as they were written. Changes nothing.
    ///
    /// # Errors
    /// `StateDamaged` or `JournalDamaged` when the image is not as a store made it; `Io`.
    fn verify(&self, dir: &Path) -> Result<Option<Bytes>, StorageError>;

    /// Replaces all content by the image in `dir`, which is consumed, and returns the image's records. Durable on return; a crash
    /// before that leaves either the old content or the new, whole. Reads in progress finish on the old content. `dir` must be on
    /// the store's file system. Only the records are read before the old content is removed, not the journals' bytes, so an image
    /// from elsewhere must be [verified](Self::verify) first.
    ///
    /// # Errors
    /// `StateDamaged` when the image cannot be opened or a record is damaged: the old content stays and may be written to
    /// as before, and `dir` may be gone. `Io`.
    fn install(&self, dir: &Path) -> Result<State, StorageError>;

    /// Ends all work that only frees space, for a store that will be thrown away. That work would read any journal's bytes.
    fn stop_freeing_space(&self) {}

    /// Roughly how many bytes the store takes on disk, for metrics.
    fn bytes(&self) -> u64;

    /// Roughly how much space the next [`snapshot`](Self::snapshot) frees, once the last one and the log before it are gone.
    ///
    /// # Errors
    /// `Io`.
    fn garbage_bytes(&self) -> Result<u64, StorageError> {
        Ok(0)
    }
}

/// Reads a whole image where there is no store, and returns its applied mark: see [`StateStore::verify`].
///
/// # Errors
/// As for [`StateStore::verify`].
pub fn verify(dir: &Path) -> Result<Option<Bytes>, StorageError> {
    rocks::verify(dir)
}

/// The damage that an earlier run has met in the store in `dir`, and that would end this one, too: other members can make it good.
///
/// # Errors
/// `Io`.
pub fn noted_damage(dir: &Path) -> Result<Option<StorageError>, StorageError> {
    rocks::noted_damage(dir)
}

/// Opens a node's store in `dir`, with about `memory_bytes` of memory.
///
/// # Errors
/// As for [`RocksStore::open`].
pub fn open(dir: &Path, memory_bytes: usize) -> Result<Arc<dyn StateStore>, StorageError> {
    let options = RocksOptions { memory_bytes };
    Ok(Arc::new(RocksStore::open(dir, options)?))
}

/// Opens a store over the simulation's tables in memory, for the unit tests of other modules.
/// While it has no journals, its snapshots consist of one file.
#[cfg(test)]
pub(crate) fn open_in_memory(dir: &Path) -> Arc<dyn StateStore> {
    #[cfg(feature = "rocksdb")]
    use rocks_in_memory::{RocksOptions, RocksStore};

    Arc::new(RocksStore::open(dir, RocksOptions::default()).unwrap())
}
