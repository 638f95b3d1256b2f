//! Files that somebody has put beside a worker's copy while nothing was mounted. They must not keep the program from starting.

use std::io;

use super::{import::Creation, seal::Seal};
use crate::{
    client::{ClientError, WorkerIdentity, history::exact_time, volume::format::RUN_DIR},
    env::{fs, time},
};

impl Creation<'_> {
    /// Whether plain files are strays: the directory has this worker's copy, and no unfinished import.
    pub(super) fn is_settled(&self) -> bool {
        let identity = WorkerIdentity::read(&self.directory.volume());
        !self.is_importing()
            && identity.is_ok_and(|it| it.is_some_and(|it| it.worker == self.host.worker))
    }

    /// Moves strays into a new folder. Those that this user may not move stay, hidden by the mount.
    pub(super) fn move_strays(&self, seal: &mut Seal) -> Result<(), ClientError> {
        let (directory, names) = (self.directory, self.directory.plain_files()?);
        if names.is_empty() || !self.is_settled() {
            return Ok(());
        }
        let folder = format!("stray-{}", exact_time(time::unix_millis()));
        let kept = directory.own().join(&folder);
        seal.lift();
        // This fails if the folder exists, so nothing is ever replaced.
        let made = fs::create_dir(&kept);
        let (mut moved, mut left) = (Vec::new(), None);
        for name in &names {
            let made = made.as_ref().map_err(|it| io::Error::from(it.kind()));
            match made.and_then(|()| fs::move_tree(&directory.path.join(name), &kept.join(name))) {
                Ok(()) => moved.push(name),
                Err(error) => left = Some((name, error)),
            }
        }
        seal.set();
        let dir = self.run.dir.display();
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
