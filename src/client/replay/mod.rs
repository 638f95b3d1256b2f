//! Applies the operations of an `ops` journal to files below one directory.
//!
//! A journal may contain any path. [`PathMap`] decides which file below the directory is meant, or refuses the path; nothing
//! outside the directory is ever touched. The caller decides what a refused path means, and may continue with the next record.
//! Operations are applied in the order given; none is durable before [`Replayer::finish`] has returned.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use super::files::{AccessError, Components, Files};
use crate::codec::ops::{Op, OpRecord};

mod path_map;

pub(crate) use path_map::PathMap;

/// Largest end of a file that a signed offset can express.
pub(super) const FILE_BYTES_MAX: u64 = i64::MAX.cast_unsigned();

/// The result of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Applied {
    /// The file has the new length.
    SetLength,
    /// The bytes are in the file.
    Written,
    /// The file was removed.
    Removed,
    /// There is no file with that name (nothing, or a directory, which stays). Only worth a notice, because removals may well be
    /// repeated.
    NothingToRemove,
}

/// Why a path of a journal is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The path is empty.
    #[error("the path is empty")]
    Empty,
    /// The path contains a NUL byte.
    #[error("the path contains a NUL byte")]
    Nul,
    /// The path contains `..`.
    #[error("the path contains `..`")]
    ParentDirectory,
    /// A component is longer than 255 bytes, or than the file system allows.
    #[error("the path or one of its components is too long")]
    TooLong,
    /// The path is `/` or `.`, or has a trailing slash.
    #[error("the path names a directory")]
    Directory,
    /// The path is absolute, and no rule of the map covers it.
    #[error("the path is absolute, and no path rule maps it into the target directory")]
    Unmapped,
    /// The rule for this path leads out of the target directory.
    #[error("the path rule for `{}` leads outside the target directory", .prefix.escape_ascii())]
    Outside {
        /// The old prefix of the rule.
        prefix: Vec<u8>,
    },
    /// Links are not followed.
    #[error("{} is a symbolic link", .0.display())]
    Symlink(PathBuf),
    /// A component in the middle of the path is a file.
    #[error("{} is not a directory", .0.display())]
    NotADirectory(PathBuf),
    /// The path leads to a directory, a pipe, a device or a socket, not to a file.
    #[error("{} is not a regular file", .0.display())]
    NotAFile(PathBuf),
}

/// Why an operation was not applied. The offsets are those of the records in the journal.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    /// The path is refused. Nothing was changed, except that empty parent directories may have been created; the replay may
    /// continue.
    #[error("op record at offset {offset}: `{}` is refused: {rule}", .path.escape_ascii())]
    RefusedPath {
        /// The path, as in the journal.
        path: Bytes,
        /// Offset of the record.
        offset: u64,
        /// The reason.
        #[source]
        rule: Refusal,
    },
    /// The operation reaches beyond the longest possible file. Nothing was changed; the replay may continue.
    #[error(
        "op record at offset {offset}: writing {bytes} bytes at position {at} of `{}` would exceed \
         the largest file size, 2^63 bytes", .path.escape_ascii()
    )]
    RefusedRange {
        /// The path, as in the journal.
        path: Bytes,
        /// Offset of the record.
        offset: u64,
        /// Position in the file.
        at: u64,
        /// Number of bytes.
        bytes: u64,
    },
    /// A system call failed. The file may be partly changed, and the replay is closed.
    #[error("op record at offset {offset}: cannot {action} `{}`: {source}", .path.escape_ascii())]
    Io {
        /// The path, as in the journal.
        path: Bytes,
        /// Offset of the record.
        offset: u64,
        /// The action that failed.
        action: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// A changed file or directory could not be made durable.
    #[error("cannot sync {}: {source}", .path.display())]
    Sync {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// An earlier operation failed, so the files cannot be trusted.
    #[error("the replay cannot continue after an earlier failure: {first}")]
    Closed {
        /// The first failure.
        first: String,
    },
}

/// Applies records to files. At most 64 files are open, and none is synced before the end.
///
/// The first failed system call closes it for good. If it is dropped without [`finish`](Self::finish), the files must be
/// considered not written.
#[derive(Debug)]
pub(crate) struct Replayer {
    map: PathMap,
    files: Files,
    /// The last path, and what it means: most records change the same file as the one before.
    last: Option<(Bytes, Components)>,
    failed: Option<String>,
}

impl Replayer {
    /// Starts a replay into `map.root`, which must be a directory.
    pub(crate) fn new(map: PathMap) -> Self {
        let files = Files::new(map.root.clone());
        Self {
            map,
            files,
            last: None,
            failed: None,
        }
    }

    /// The same for a directory of new files, which nobody sees before [`Self::finish_unsynced`]: much less is written.
    pub(in crate::client) fn into_new_files(map: PathMap) -> Self {
        Self {
            files: Files::that_gather(map.root.clone()),
            ..Self::new(map)
        }
    }

    /// Applies the record at `offset` of its journal. Applying it twice in a row has the same effect as once.
    ///
    /// # Errors
    /// [`ReplayError::RefusedPath`] and [`ReplayError::RefusedRange`] leave the replay open; every other error closes it.
    pub(crate) fn apply(&mut self, offset: u64, record: &OpRecord) -> Result<Applied, ReplayError> {
        self.check_open()?;
        let path = record.op.path();
        let resolved = match self.last.take() {
            Some((last, components)) if last == path => Ok(components),
            _ => self.map.resolve(path).map_err(Failure::Refused),
        };
        let result = resolved.and_then(|components| {
            let applied = self.change(&components, &record.op);
            self.last = Some((path.clone(), components));
            applied
        });
        result.map_err(|failure| self.fail(offset, path.clone(), failure))
    }

    fn change(&mut self, components: &Components, op: &Op) -> Result<Applied, Failure> {
        match op {
            Op::SetLength { length, .. } => {
                check_range(0, *length)?;
                self.files.set_length(components, *length)?;
                Ok(Applied::SetLength)
            }
            Op::WriteV {
                offset: at, data, ..
            } => {
                check_range(*at, data.len() as u64)?;
                self.files.write(components, *at, data)?;
                Ok(Applied::Written)
            }
            Op::Remove { .. } => Ok(if self.files.remove(components)? {
                Applied::Removed
            } else {
                Applied::NothingToRemove
            }),
        }
    }

    /// Makes every changed file and directory durable. The name of the target directory itself is up to the caller.
    ///
    /// # Errors
    /// When one of them could not be synced, or the replay is closed.
    pub(crate) fn finish(mut self) -> Result<(), ReplayError> {
        self.check_open()?;
        self.files
            .sync()
            .map_err(|(path, source)| ReplayError::Sync { path, source })
    }

    /// Ends the replay without making anything durable: a restore does that once, with all its files.
    pub(in crate::client) fn finish_unsynced(mut self) -> Result<(), ReplayError> {
        self.check_open()?;
        let written = self.files.write_buffered();
        written.map_err(|(path, source)| ReplayError::Sync { path, source })
    }

    /// Closes the open files, because other code may rename or replace them.
    pub(in crate::client) fn close_files(&mut self) {
        self.files.close_all();
    }

    fn check_open(&self) -> Result<(), ReplayError> {
        match &self.failed {
            None => Ok(()),
            Some(first) => Err(ReplayError::Closed {
                first: first.clone(),
            }),
        }
    }

    fn fail(&mut self, offset: u64, path: Bytes, failure: Failure) -> ReplayError {
        match failure {
            Failure::Refused(rule) => ReplayError::RefusedPath { path, offset, rule },
            Failure::Range { at, bytes } => ReplayError::RefusedRange {
                path,
                offset,
                at,
                bytes,
            },
            Failure::Io { action, source } => {
                let error = ReplayError::Io {
                    path,
                    offset,
                    action,
                    source,
                };
                self.failed = Some(error.to_string());
                error
            }
        }
    }
}

/// Why an operation was not applied, without the record's offset and path.
enum Failure {
    Refused(Refusal),
    Range {
        at: u64,
        bytes: u64,
    },
    Io {
        action: &'static str,
        source: io::Error,
    },
}

impl From<AccessError> for Failure {
    fn from(error: AccessError) -> Self {
        Self::Refused(match error {
            AccessError::Symlink(path) => Refusal::Symlink(path),
            AccessError::NotADirectory(path) => Refusal::NotADirectory(path),
            AccessError::NotAFile(path) => Refusal::NotAFile(path),
            AccessError::Name => Refusal::TooLong,
            AccessError::Io(action, source) => return Self::Io { action, source },
        })
    }
}

fn check_range(at: u64, bytes: u64) -> Result<(), Failure> {
    match at.checked_add(bytes) {
        Some(end) if end <= FILE_BYTES_MAX => Ok(()),
        _ => Err(Failure::Range { at, bytes }),
    }
}

#[cfg(test)]
mod tests;
