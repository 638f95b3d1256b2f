//! Keeps files from the other users of this machine.

use std::{io, os::unix::fs::MetadataExt, path::Path};

use super::fs::{self, File, OpenOptions};

/// Like [`fs::open_or_create`], but only its owner can read a new file.
pub(crate) fn open_or_create_private(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let options = options.read(true).write(true).create(true).truncate(false);
    #[cfg(not(sim))]
    std::os::unix::fs::OpenOptionsExt::mode(options, 0o600);
    options.open(path)
}

/// Takes from the group and from others the permissions that are not `allowed`, and skips a symbolic link. Returns false if this user
/// may not, or if the options of the mount decide the mode, as on many shares.
pub(crate) fn restrict(path: &Path, allowed: u32) -> io::Result<bool> {
    let found = fs::symlink_metadata(path)?;
    let mode = found.mode() & (allowed | !0o077);
    if mode == found.mode() || found.is_symlink() {
        return Ok(true);
    }
    match fs::set_mode(path, mode) {
        Err(error)
            if fs::is_unsupported(&error) || error.kind() == io::ErrorKind::PermissionDenied =>
        {
            Ok(false)
        }
        set => set.map(|()| true),
    }
}
