//! Moves and removes trees with read-only directories, which a worker of `run` may have. Root needs none of this; their owner has to
//! make them writable first.

use std::{
    io::{self, ErrorKind::PermissionDenied},
    os::unix::fs::MetadataExt,
    path::Path,
};

use super::fs;

const OWNER_WRITES: u32 = 0o200;

/// Renames a file or directory. A directory holds the name of its parent, so a read-only one is writable meanwhile.
pub(crate) fn move_tree(from: &Path, to: &Path) -> io::Result<()> {
    let denied = match fs::rename(from, to) {
        Err(error) if error.kind() == PermissionDenied => error,
        renamed => return renamed,
    };
    let found = fs::symlink_metadata(from)?;
    let is_read_only = found.is_dir() && found.mode() & OWNER_WRITES == 0;
    if !is_read_only || fs::set_mode(from, found.mode() | OWNER_WRITES).is_err() {
        return Err(denied);
    }
    let renamed = fs::rename(from, to);
    // The result must say where the directory is, even if it stays writable.
    let now = if renamed.is_ok() { to } else { from };
    fs::set_mode(now, found.mode()).ok();
    renamed
}

/// Removes a directory with all its content, without following links.
pub(crate) fn remove_tree(root: &Path) -> io::Result<()> {
    match fs::remove_dir_all(root) {
        Err(error) if error.kind() == PermissionDenied => {}
        removed => return removed,
    }
    let mut left = vec![root.to_owned()];
    while let Some(path) = left.pop() {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            fs::make_private(&path).ok(); // the removal says what is still in the way
            let names = fs::list_dir(&path).unwrap_or_default();
            left.extend(names.iter().map(|name| path.join(name)));
        }
    }
    fs::remove_dir_all(root)
}
