//! `--kill-command`: ends a program that is no descendant of the guard, such as a container of an engine.
//!
//! From before the program's start until the command has succeeded, a file in `DIR/.dos` is not empty. The guard, `run`, or the next
//! `run` finishes that work, whichever is alive. Each start has a new file and each attempt locks it, so a late attempt never hits a
//! later program.

use std::{io, os::unix::fs::MetadataExt, path::Path, time::Duration};

use super::{Run, Variables, directory::Directory, shell};
use crate::{
    client::retry::Backoff,
    env::{
        fs::{self, File, Locked},
        task, time,
    },
};

const FILE: &str = "kill-pending";
/// The shortest and the longest pause between two attempts.
const REPEAT_AFTER: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(3));
const WARN_EVERY: Duration = Duration::from_secs(60);

/// The options that begin with `--kill`.
#[derive(Debug, Clone)]
pub(crate) struct KillCommand {
    pub(crate) command: String,
    pub(crate) variables: Variables,
    pub(crate) timeout: Duration,
}

/// The duty to run the command for one start of the program.
#[derive(Debug)]
pub(crate) struct PendingKill {
    kill: KillCommand,
    pub(super) file: File,
}

impl PendingKill {
    /// Notes that the program is about to start.
    pub(super) fn begin(kill: &KillCommand, directory: &Directory) -> io::Result<Self> {
        let path = directory.own().join(FILE);
        fs::unless_missing(fs::remove_file(&path))?;
        let pending = Self::open(kill, &path)?;
        // A length needs no space. It is synced because an engine keeps its containers through a reboot.
        pending.file.set_len(1)?;
        pending.file.sync_all()?;
        Ok(pending)
    }

    /// That of the last start in this directory, if there was one.
    pub(super) fn find(kill: &KillCommand, directory: &Directory) -> io::Result<Option<Self>> {
        let path = directory.own().join(FILE);
        fs::exists(&path)?
            .then(|| Self::open(kill, &path))
            .transpose()
    }

    pub(crate) fn open(kill: &KillCommand, path: &Path) -> io::Result<Self> {
        Ok(Self {
            kill: kill.clone(),
            file: fs::open_or_create(path)?,
        })
    }

    /// Repeats the command until it has succeeded here or elsewhere; false if the caller `gives_up` after a failure. Does not wait for the
    /// disk.
    pub(super) async fn repeat(&self, gives_up: impl Fn() -> bool, warn: &dyn Fn(&str)) -> bool {
        let (mut pauses, mut warn_at) = (
            Backoff::new(REPEAT_AFTER.0, REPEAT_AFTER.1),
            time::Instant::now(),
        );
        while let Err(why) = self.attempt().await {
            if gives_up() {
                return false;
            }
            if time::Instant::now() >= warn_at {
                warn(&format!(
                    "--kill-command has failed ({why}), so the program may still run here; repeating it until it exits with 0"
                ));
                warn_at = time::deadline(WARN_EVERY);
            }
            time::sleep(pauses.pause()).await;
        }
        true
    }

    async fn attempt(&self) -> io::Result<()> {
        let file = Locked(self.file.try_clone()?);
        if !fs::lock_exclusive(&file.0)? {
            return Err(io::Error::other("an earlier attempt is still running"));
        }
        if self.is_settled() {
            return Ok(());
        }
        shell::run(&self.kill.command, &self.kill.variables, self.kill.timeout)
            .await
            .map_err(io::Error::other)
    }

    /// A disk that has failed must not keep the command from being run.
    fn is_settled(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.len() == 0)
    }

    /// Notes that the command has succeeded.
    pub(super) async fn settle(&self) {
        if self.is_settled() {
            return;
        }
        let file = self.file.try_clone();
        if let Err(error) = task::blocking(move || file?.set_len(0)).await {
            tracing::warn!(%error, "--kill-command has succeeded, but will be run again");
        }
    }

    /// Whether the directory was removed. A `run` in a new one knows nothing of this duty.
    pub(super) fn is_removed(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.nlink() == 0)
    }
}

/// Names the flag without which an engine cannot enter the mount.
pub(super) fn warn_of_engine(run: &Run, client: &str) {
    if run.is_private() {
        tracing::warn!(
            "only this user may enter {}, so the engine of {client} cannot access it; add \
             --allow-other, and a line `user_allow_other` to /etc/fuse.conf",
            run.dir.display()
        );
    }
}
