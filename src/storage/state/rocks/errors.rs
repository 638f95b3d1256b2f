//! Tells corruption and a full disk from RocksDB's other errors.

use std::{io, path::Path};

use super::engine::{self, ErrorKind};
use crate::env::fs;
use crate::{env::fs::CORRUPT_READS, storage::StorageError};

/// Whether RocksDB has read wrong bytes, or could not read stored ones.
pub(super) fn is_corruption(error: &engine::Error) -> bool {
    error.kind() == ErrorKind::Corruption || is_failed_read(error.as_ref())
}

/// Whether the text of an error is that of a read which the disk has failed. A write can return it
/// too, after a compaction has met the failure.
pub(super) fn is_failed_read(text: &str) -> bool {
    // To open a file, or to look at it, reads its inode.
    let is_read = [
        "While pread",
        "While read",
        "open a file for random read",
        "opening a file for sequentially read",
        "stat a file",
    ]
    .iter()
    .any(|it| text.contains(it));
    let is_gone = text.contains("open a file for random read") && text.contains("No such file");
    let is_link = text.contains("while link file to");
    is_gone
        || is_read && names_a_disk_error(text)
        || is_link && (names_one_of(&fs::CORRUPT_METADATA, text) || lacks_its_source(text))
}

/// Whether a link has failed because a file of the database is gone or unreadable. The text is the
/// same if the snapshot's directory is gone or cannot be written, which is no corruption.
fn lacks_its_source(text: &str) -> bool {
    let source = text.rsplit(": ").nth(1).map(Path::new);
    source.is_some_and(|it| {
        matches!(fs::exists(fs::parent_dir(it)), Ok(true))
            && fs::exists(it).map_or_else(|error| fs::is_bad_sector(&error), |exists| !exists)
    })
}

/// Whether the text of an error has the system's message for a bad sector or the like.
pub(crate) fn names_a_disk_error(text: &str) -> bool {
    names_one_of(&CORRUPT_READS, text)
}

fn names_one_of(codes: &[rustix::io::Errno], text: &str) -> bool {
    codes.iter().any(|code| {
        let message = io::Error::from(*code).to_string();
        message
            .split(" (os error")
            .next()
            .is_some_and(|it| text.contains(it))
    })
}

/// Whether the text of an error names a table. RocksDB cannot compact a corrupt table, so only a
/// new database gets rid of one.
pub(super) fn names_a_table(text: &str) -> bool {
    let mut words = text.split([' ', ':', ',']);
    words.any(|word| word.trim_end_matches('.').ends_with(".sst"))
}

/// The error when a database that must exist cannot be opened.
pub(super) fn not_opened(path: &Path, error: engine::Error) -> StorageError {
    match error.kind() {
        ErrorKind::InvalidArgument | ErrorKind::IOError if lacks_a_file(&error) => {
            StorageError::StateDamaged {
                path: path.to_owned(),
                what: error.into_string(),
            }
        }
        _ => rocks("open", path)(error),
    }
}

/// Whether RocksDB found no database, or not all of its files. Only the text of its error says so.
fn lacks_a_file(error: &engine::Error) -> bool {
    let text: &str = error.as_ref();
    ["No such file", "does not exist"]
        .iter()
        .any(|part| text.contains(part))
}

/// Makes an argument for `map_err` that adds the operation and the path to an error of RocksDB.
pub(super) fn rocks(
    operation: &'static str,
    path: &Path,
) -> impl FnOnce(engine::Error) -> StorageError {
    let path = path.to_owned();
    move |error| match is_corruption(&error) {
        true => StorageError::StateDamaged {
            path,
            what: error.into_string(),
        },
        false => StorageError::io(operation, &path)(io::Error::new(kind_of(&error), error)),
    }
}

/// In which way RocksDB found no room, or `Other`. Only the text of its error says so.
pub(super) fn kind_of(error: &engine::Error) -> io::ErrorKind {
    let text: &str = error.as_ref();
    match text.to_lowercase() {
        text if text.contains("no space left on device") => io::ErrorKind::StorageFull,
        text if text.contains("quota exceeded") => io::ErrorKind::QuotaExceeded,
        text if text.contains("file too large") => io::ErrorKind::FileTooLarge,
        _ => io::ErrorKind::Other,
    }
}
