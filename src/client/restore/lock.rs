//! Keeps a worker and `run` out of a directory that a restore looks at or replaces.

use std::path::Path;

use crate::{
    client::{
        ClientError,
        identity::{DirectoryLock, LOCK_FILE},
        volume::format,
    },
    env::fs,
};

/// Locks a directory that a worker or `run` has used before; returns `None` if there is none, or neither ever used it.
pub(super) fn lock_if_used(directory: &Path) -> Result<Option<DirectoryLock>, ClientError> {
    if format::volume_in(directory).is_some() {
        let path = directory.join(format::RUN_DIR);
        let lock = DirectoryLock::on(fs::open(&path), &path, directory)?;
        // A `run` that was killed with its container, or a host that went down, has left it sealed.
        #[cfg(feature = "cli")]
        crate::client::volume::seal::lift_all(directory)
            .map_err(|error| ClientError::local("unseal", directory, error))?;
        return Ok(Some(lock));
    }
    let path = directory.join(LOCK_FILE);
    let is_used = fs::exists(&path).map_err(|error| ClientError::local("look at", path, error))?;
    is_used.then(|| DirectoryLock::take(directory)).transpose()
}
