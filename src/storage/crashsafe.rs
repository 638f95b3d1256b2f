//! Replaces small files so that a crash leaves either the old content or the new one.

use std::path::{Path, PathBuf};

use super::StorageError;
use crate::env::fs;

/// Replaces the content of `path`, or creates it. When this returns, the new content is durable; a crash before that
/// leaves the old content, or the new. Not for two writers at once.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let temporary = temporary_name(path);
    let file = fs::open_or_create(&temporary).map_err(StorageError::io("create", &temporary))?;
    file.set_len(0)
        .map_err(StorageError::io("empty", &temporary))?;
    fs::write_all_at(&file, bytes, 0).map_err(StorageError::io("write", &temporary))?;
    fs::put_in_place(&file, &temporary, path).map_err(StorageError::io("replace", path))?;
    sync_parent(path)
}

/// Reads `path`; `None` if there is no such file.
pub(crate) fn read(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    if !fs::exists(path).map_err(StorageError::io("check for the existence of", path))? {
        return Ok(None);
    }
    fs::read(path)
        .map(Some)
        .map_err(StorageError::io("read", path))
}

/// Removes a directory with all that is in it; does nothing if there is none.
pub(crate) fn remove_dir(path: &Path) -> Result<(), StorageError> {
    fs::unless_missing(fs::remove_dir_all(path)).map_err(StorageError::io("remove", path))
}

/// Makes the creation, renaming or removal of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> Result<(), StorageError> {
    let parent = fs::parent_dir(path);
    fs::sync_dir(parent).map_err(StorageError::io("sync directory", parent))
}

fn temporary_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_file_has_the_new_content_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("IDENTITY");
        assert_eq!(read(&path).unwrap(), None);
        replace(&path, b"a longer first content").unwrap();
        replace(&path, b"second").unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"second");
        assert_eq!(fs::list_dir(dir.path()).unwrap(), ["IDENTITY"]);
    }

    #[test]
    fn what_an_earlier_crash_left_in_the_temporary_file_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(
            &dir.path().join("file.tmp"),
            b"torn content of a crash, longer than the new",
        )
        .unwrap();
        replace(&path, b"new").unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"new");
    }

    #[test]
    fn a_directory_that_is_not_there_is_an_error_that_names_the_file() {
        let error = replace(Path::new("/nowhere/file"), b"x")
            .unwrap_err()
            .to_string();
        assert!(error.contains("/nowhere/file.tmp"), "{error}");
    }
}
