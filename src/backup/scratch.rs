//! A private directory for an opened backup.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::{
    console::{Failure, cannot},
    env::{fs, rng},
};

const PREFIX: &str = "dos-cluster-scratch-";
const OTHER: &str = "another --scratch DIR";

/// Removed when it is dropped; after a kill, by the next command.
#[derive(Debug)]
pub(super) struct Scratch {
    pub(super) dir: PathBuf,
    _lock: fs::File,
}

impl Scratch {
    /// Makes one in `parent`, if that has room for so many bytes.
    pub(super) fn new(parent: &Path, bytes: u64) -> Result<Self, Failure> {
        let made = Self::make(parent);
        let scratch = made.map_err(|error| cannot("write in", parent, &error).try_next(OTHER))?;
        scratch.check_space(bytes).map(|()| scratch)
    }

    /// Fails unless there is room for so many more bytes.
    pub(super) fn check_space(&self, bytes: u64) -> Result<(), Failure> {
        let checked = crate::node::backup::check_space(fs::parent_dir(&self.dir), bytes);
        checked.map_err(|error| Failure::from(error).try_next(OTHER))
    }

    fn make(parent: &Path) -> std::io::Result<Self> {
        for name in fs::list_dir(parent)? {
            if name.to_string_lossy().starts_with(PREFIX) {
                let _ = remove_if_abandoned(&parent.join(name));
            }
        }
        let dir = parent.join(format!("{PREFIX}{:016x}", rng::u64()));
        fs::create_private_dir_all(&dir)?;
        let lock = fs::open(&dir)?;
        // Where directories cannot be locked, none counts as abandoned.
        let _ = fs::lock_exclusive(&lock);
        Ok(Self { dir, _lock: lock })
    }
}

fn remove_if_abandoned(dir: &Path) -> std::io::Result<()> {
    let found = fs::symlink_metadata(dir)?;
    let is_own = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    // An empty one may be about to be locked.
    if is_own && !fs::list_dir(dir)?.is_empty() && fs::lock_exclusive(&fs::open(dir)?)? {
        fs::remove_tree(dir)?;
    }
    Ok(())
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_tree(&self.dir);
    }
}
