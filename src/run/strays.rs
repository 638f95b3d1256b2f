//! Files that somebody has put beside a worker's copy while nothing was mounted. They must not keep the program from starting.

use std::{ffi::OsString, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{import::Creation, seal::Seal};
use crate::{
    client::{ClientError, WorkerIdentity, volume::format::RUN_DIR},
    env::{fs, time},
    volume::history::sortable_time,
};

/// How the names of strays begin that are moved aside within the directory.
const ASIDE: &str = ".dos-stray-";

impl Creation<'_> {
    /// Whether plain files are strays: the directory has this worker's copy, and no unfinished import.
    pub(super) fn is_settled(&self) -> bool {
        let identity = WorkerIdentity::read(&self.directory.volume());
        !self.is_importing()
            && identity.is_ok_and(|it| it.is_some_and(|it| it.worker == self.host.worker))
    }

    /// Moves strays into a new folder. Another user's directory cannot leave its parent, and is renamed there.
    pub(super) fn move_strays(&self, seal: &mut Seal) -> Result<(), ClientError> {
        let (directory, mut names) = (self.directory, self.directory.plain_files()?);
        names.retain(|it| !it.as_encoded_bytes().starts_with(ASIDE.as_bytes()));
        if names.is_empty() || !self.is_settled() {
            return Ok(());
        }
        let (dir, now) = (self.run.dir.display(), sortable_time(time::unix_millis()));
        let folder = format!("stray-{now}");
        let kept = directory.own().join(&folder);
        seal.lift();
        // This fails if the folder exists, so nothing is ever replaced.
        let made = fs::create_dir(&kept);
        let (mut moved, mut left) = (Vec::new(), None);
        for name in &names {
            let (stray, mut aside) = (
                directory.path.join(name),
                OsString::from(format!("{ASIDE}{now}-")),
            );
            aside.push(name);
            let rename = || {
                renameat_with(
                    CWD,
                    &stray,
                    CWD,
                    directory.path.join(&aside),
                    RenameFlags::NOREPLACE,
                )
            };
            let made = made.as_ref().map_err(|it| io::Error::from(it.kind()));
            match made.and_then(|()| fs::move_tree(&stray, &kept.join(name))) {
                Ok(()) => moved.push(name),
                Err(_) if rename().is_ok() => tracing::warn!(
                    "{dir} had {name:?}, which is not the worker's; it is now named {aside:?}, and the mount hides it"
                ),
                Err(error) => left = Some((name, error)),
            }
        }
        seal.set();
        match moved.first() {
            Some(name) => tracing::warn!(
                "{dir} had files that are not the worker's, such as {name:?}; they are now in {dir}/{RUN_DIR}/{folder}, which the mount hides"
            ),
            // An empty folder does no harm.
            None => drop(fs::remove_dir(&kept)),
        }
        if let Some((name, error)) = left {
            tracing::warn!(
                "{dir} has files that are not the worker's, and that cannot be moved aside, such as {name:?}: {error}; the mount hides them"
            );
        }
        Ok(())
    }
}
