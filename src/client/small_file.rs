//! Small text files in a worker's directory that identify its owner: read with a size limit, replaced atomically.

use std::{io, os::unix::fs::MetadataExt, path::Path};

use super::{ClientError, files::sync_dir};
use crate::env::fs::{self, File};

/// Reads the file's text; `None` if there is no file. `next` says what to do about a file that cannot be used.
///
/// # Errors
/// `Local` when it cannot be read; `LocalState` when it is longer than `bytes_max`, or not text.
pub(crate) fn read(path: &Path, bytes_max: u64, next: &str) -> Result<Option<String>, ClientError> {
    let read = |error| ClientError::local("read", path, error);
    if !fs::exists(path).map_err(read)? {
        return Ok(None);
    }
    let bad = |why: String| ClientError::unusable(path, why, next);
    if fs::metadata(path).map_err(read)?.len() > bytes_max {
        return Err(bad(format!("it is longer than {bytes_max} bytes")));
    }
    let text = String::from_utf8(fs::read(path).map_err(read)?);
    text.map(Some)
        .map_err(|_| bad("it is not UTF-8 text".into()))
}

/// Replaces the file's content by way of the file `new` beside it. Durable, and all or nothing; if two processes try at once, one is
/// refused.
///
/// # Errors
/// `Local` when a file operation fails; `LocalState` when another process is replacing the file.
pub(crate) fn replace(path: &Path, new: &Path, content: &[u8]) -> Result<(), ClientError> {
    let write = |error| ClientError::local("write", path, error);
    let file = fs::open_or_create(new).map_err(write)?;
    // The previous owner of the lock may have renamed this file into place.
    let is_ours =
        fs::lock_exclusive(&file).map_err(write)? && is_still(&file, new).map_err(write)?;
    if !is_ours {
        return Err(ClientError::unusable(
            path,
            "another process is writing it",
            "try again",
        ));
    }
    file.set_len(0).map_err(write)?;
    fs::write_all_at(&file, content, 0).map_err(write)?;
    fs::put_in_place(&file, new, path).map_err(write)?;
    sync_dir(path.parent().unwrap_or(path)).map_err(write)
}

/// Writes a new file. Durable once the directory around it is synced with all that is in it.
///
/// # Errors
/// `Local` when a file operation fails.
pub(crate) fn write_unsynced(path: &Path, content: &[u8]) -> Result<(), ClientError> {
    let written = fs::open_or_create(path).and_then(|file| fs::write_all_at(&file, content, 0));
    written.map_err(|error| ClientError::local("write", path, error))
}

/// Whether `path` still names this open file.
pub(super) fn is_still(file: &File, path: &Path) -> io::Result<bool> {
    let held = file.metadata()?;
    match fs::metadata(path) {
        Ok(found) => Ok((held.dev(), held.ino()) == (found.dev(), found.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_that_replace_at_once_one_is_refused_and_nothing_is_torn() {
        let dir = tempfile::tempdir().unwrap();
        let (path, new) = (dir.path().join("f"), dir.path().join("f.new"));
        replace(&path, &new, b"first").unwrap();
        let other = fs::open_or_create(&new).unwrap();
        assert!(fs::lock_exclusive(&other).unwrap());
        let refused = replace(&path, &new, b"second").unwrap_err();
        assert!(
            matches!(refused, ClientError::LocalState { .. }),
            "{refused}"
        );
        drop(other);
        assert_eq!(read(&path, 5, "").unwrap().as_deref(), Some("first"));
        replace(&path, &new, b"third!").unwrap();
        assert_eq!(read(&path, 6, "").unwrap().as_deref(), Some("third!"));
        assert!(read(&path, 5, "").is_err() && !new.exists());
        assert_eq!(read(&new, 5, "").unwrap(), None);
    }
}
