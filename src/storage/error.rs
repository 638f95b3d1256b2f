//! Errors of a node's own disk. Each message names the object, the cause and the next step.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::io::Errno;

use crate::domain::{JournalId, Offset};
use crate::env::fs;

/// A failure of a node's storage.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    /// The operating system refused.
    #[error("cannot {operation} {}: {source}; check the disk, then start the node again", path.display())]
    Io {
        /// The operation, as a verb: "open", "sync".
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Bytes that had been synced are missing or changed. They are never repaired by guessing.
    #[error(
        "{} is corrupt at byte {offset}: {what}. With corrupt data, this node must not vote: \
         remove it with `dos-cluster member remove`, then run `dos-cluster join` with an empty \
         data directory. If no majority of the servers is intact, `dos-cluster recover` makes a \
         new cluster from the data that is still readable",
        path.display()
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where in it, in bytes.
        offset: u64,
        /// The damage, and what should be there.
        what: String,
    },
    /// The state store has a record that it must not have, or lacks one that it must have.
    #[error(
        "the state store {} is corrupt: {what}; start this node again, and it fetches a new state from the other members. If it reports \
         that none of them has one, restore a backup (`dos-cluster backup restore`)",
        path.display()
    )]
    StateDamaged {
        /// The store's directory or file.
        path: PathBuf,
        /// The damage.
        what: String,
    },
    /// Bytes of a journal are missing or changed on this node. They are never served.
    #[error(
        "journal {journal} is corrupt at offset {at} in {}: {why}; other members serve the \
         journal, and this node repairs its copy from theirs",
        path.display()
    )]
    JournalDamaged {
        /// The store's directory or file.
        path: PathBuf,
        /// The journal.
        journal: JournalId,
        /// The first byte that cannot be read, or the start of the damaged chunk.
        at: Offset,
        /// The damage.
        why: String,
    },
    /// An earlier write or sync failed; since then nothing is written.
    #[error("this node has stopped writing: {reason}; fix the cause, then start the node again")]
    GateClosed {
        /// The first failure.
        reason: Arc<str>,
    },
    /// The log was closed by its owner.
    #[error("this node is stopping, and has closed its Raft log; ask another node")]
    Closed,
    /// Another process is using this directory.
    #[error(
        "data directory {} is in use by process {owner}; stop that process or choose another directory",
        path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The process id that its LOCK file names, or "unknown".
        owner: String,
    },
    /// Written by a newer version of this program.
    #[error(
        "{} has format version {found}, but this program only reads up to {supported}; start the \
         node with a newer dos-cluster",
        path.display()
    )]
    ForeignFormat {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
        /// The newest version this program reads.
        supported: u32,
    },
    /// `IDENTITY` exists, but the log is gone.
    #[error(
        "the Raft log of node n{node_id} of cluster {cluster_id:032x} in {} is gone. A node that \
         lost its log must not vote under its old identity: remove the node with `dos-cluster \
         member remove n{node_id}`, then run `dos-cluster join` with an empty data directory",
        path.display()
    )]
    LogGone {
        /// The data directory.
        path: PathBuf,
        /// From `IDENTITY`.
        cluster_id: u128,
        /// From `IDENTITY`.
        node_id: u64,
    },
    /// The directory holds data, but no `IDENTITY`.
    #[error(
        "{} holds data ({found}) but no IDENTITY file, so it is not known which node it belongs \
         to; put IDENTITY back, or run `dos-cluster join` with an empty data directory",
        path.display()
    )]
    NoIdentity {
        /// The data directory.
        path: PathBuf,
        /// A file that was found.
        found: String,
    },
    /// `IDENTITY` would be changed into another node's, or written before there is a log.
    #[error("cannot write the identity of {}: {why}", path.display())]
    IdentityRefused {
        /// The data directory.
        path: PathBuf,
        /// The rule that forbids it.
        why: String,
    },
    /// A `recover` of this directory was interrupted: it belongs to no cluster yet.
    #[error(
        "the recovery of {0} was interrupted, so no node can start from that directory; finish \
         the recovery with `dos-cluster recover --data-dir {0}`",
        path.display()
    )]
    RecoveryUnfinished {
        /// The data directory.
        path: PathBuf,
    },
    /// The log does not hold all the entries asked for.
    #[error(
        "entries {from}..{until} were requested, but the Raft log holds only \
         {held_from}..{held_until}; a snapshot is needed"
    )]
    NotHeld {
        /// First index asked for.
        from: u64,
        /// One past the last index asked for.
        until: u64,
        /// First index held.
        held_from: u64,
        /// One past the last index held.
        held_until: u64,
    },
    /// The entry does not follow the last one: appending it would leave a hole or overwrite.
    #[error(
        "log entry {index} cannot be appended: the next index is {expected}; this is a bug in \
         dos-cluster"
    )]
    NotConsecutive {
        /// The index that must come next.
        expected: u64,
        /// The index of the entry.
        index: u64,
    },
    /// The entry is longer than the log allows.
    #[error(
        "log entry {index} has {bytes} bytes, but the limit is {bytes_max}; send the data in \
         smaller requests"
    )]
    EntryTooLarge {
        /// Its index.
        index: u64,
        /// Its payload's length.
        bytes: usize,
        /// The bound.
        bytes_max: usize,
    },
    /// Too many requests are queued.
    #[error(
        "{queued_max} writes to the Raft log are waiting, and no more can be queued; the disk is \
         too slow for the current load"
    )]
    QueueFull {
        /// The bound of the queue.
        queued_max: usize,
    },
    /// An option is out of bounds, or contradicts another one.
    #[error("log option {name} is {value}, but must be {allowed}; correct it")]
    BadOption {
        /// The option.
        name: &'static str,
        /// Its value.
        value: usize,
        /// The allowed values.
        allowed: String,
    },
}

impl StorageError {
    /// Makes an argument for `map_err` that adds the operation and the path to a system error.
    pub(crate) fn io(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::Io {
            operation,
            source: fs::name_shortage(&path, source),
            path,
        }
    }

    /// Whether there was no room on the disk.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if fs::is_full(source))
    }

    /// Reports damage at a position in a file.
    pub(crate) fn damaged(path: &Path, offset: u64, what: impl Into<String>) -> Self {
        Self::Damaged {
            path: path.to_owned(),
            offset,
            what: what.into(),
        }
    }
}

/// Whether the disk itself has failed, and does not only lack room. Whoever meets that anywhere must close the
/// [gate](super::WriteGate): a node that waits for a snapshot may write nothing else for long.
pub(crate) fn disk_failed(error: &(dyn Error + 'static)) -> bool {
    // Linux makes a file system read-only when it cannot write to it.
    let failures = [Errno::IO, Errno::ROFS].map(Errno::raw_os_error);
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.any(|cause| {
        let cause = cause.downcast_ref::<io::Error>();
        let code = cause.and_then(io::Error::raw_os_error);
        code.is_some_and(|code| failures.contains(&code))
    })
}

/// Whether a failed read means that the stored bytes are corrupt or missing, and not that the
/// process lacks memory, descriptors or permissions.
pub(crate) fn is_corrupt_read(error: &io::Error) -> bool {
    use io::ErrorKind::{NotFound, UnexpectedEof};
    matches!(error.kind(), NotFound | UnexpectedEof) || fs::is_bad_sector(error)
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        let kind = match &error {
            StorageError::Io { source, .. } => source.kind(),
            StorageError::Damaged { .. }
            | StorageError::StateDamaged { .. }
            | StorageError::JournalDamaged { .. } => io::ErrorKind::InvalidData,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_without_room_has_not_failed() {
        let failed = |code: Errno| {
            let error = StorageError::io("write", "log/1".as_ref())(code.into());
            disk_failed(&error) && disk_failed(&io::Error::from(error))
        };
        assert!(failed(Errno::IO));
        assert!(failed(Errno::ROFS));
        assert!(!failed(Errno::NOSPC));
        assert!(!failed(Errno::NOENT));
    }
}
