//! Makes, checks and restores backups, in a [directory] or in [a bucket](s3). The format of their image is in [`crate::node::backup`].
//! The [archive] shares their buckets and keys.

mod advice;
pub(crate) mod archive;
mod compression;
pub(crate) mod directory;
mod error;
mod place;
pub(crate) mod rehearsal;
pub(crate) mod s3;
mod scratch;
mod sealing;
mod shared_dir;
mod source;
mod survivors;
pub(crate) mod workers;

use std::{fmt::Display, io};

use crate::{
    console::{Exit, Failure, cannot},
    node::backup::BackupError,
    quote::quoted,
    storage::StorageError,
};
use error::Flaw;
pub(crate) use error::{Error, Unreadable};
pub(crate) use place::{Kind, Location, Place};
pub(crate) use sealing::Key;
pub(crate) use source::Source;
pub(crate) use survivors::Survivors;

const COMMAND: &str = "dos-cluster backup";

/// A `backup` command for a directory or a prefix, as it is typed into a shell.
pub(crate) fn command(verb: &str, place: impl Display) -> String {
    format!("{COMMAND} {verb} {}", quoted(&place.to_string()))
}

/// Adds flags to each [`command`] that a failure suggests. Each flag begins with a space.
pub(crate) fn suggest_with(flags: &str, mut failure: Failure) -> Failure {
    for step in &mut failure.tries {
        *step = step.replacen(COMMAND, &format!("{COMMAND}{flags}"), 1);
    }
    failure
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let message = error.to_string();
        match &error {
            BackupError::Incomplete(dir) if !dir.is_dir() => {
                cannot("read", dir, &io::ErrorKind::NotFound.into())
            }
            BackupError::Incomplete(dir) if !dir.join(directory::UNFINISHED).exists() => {
                Failure::new(Exit::Verification, message)
                    .try_next("check the path, and that its disk is mounted")
            }
            BackupError::Incomplete(dir) => Failure::new(Exit::Verification, message).try_next(
                format!("{}, which completes it", command("create", dir.display())),
            ),
            BackupError::Damaged { .. } => {
                Failure::new(Exit::Verification, message).try_next("an earlier backup")
            }
            BackupError::NotEmpty(_) => Failure::refused(message).try_next("another --data-dir"),
            BackupError::PartlyRewound(_) => Failure::refused(message)
                .try_next("an earlier backup")
                .try_next("--independent, and then repeat the `job rewind` in the new cluster"),
            BackupError::NoSpace { .. } => Failure::error(message),
            BackupError::Storage(StorageError::Io {
                operation,
                path,
                source,
            }) => cannot(operation, path, source),
            BackupError::Storage(StorageError::InUse { .. }) => Failure::refused(message)
                .try_next("stop the server first: systemctl stop dos-cluster, or SIGTERM"),
            BackupError::Storage(_) => Failure::error(message),
        }
    }
}
