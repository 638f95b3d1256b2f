//! The files of a job's worker, which its journal has as a [volume](crate::client::volume::format).

use std::{
    collections::HashSet,
    ffi::OsString,
    path::{Path, PathBuf},
};

use super::{in_place, old_attributes};
use crate::{
    client::{
        ClientError,
        restore::options::RestoreOptions,
        stream_job::REMOVED_JOURNALS_FILE,
        volume::format::{self, Content, DATA_DIR, FORMAT_FILE, JOB_VOLUME, Tree},
    },
    domain::WorkerRef,
    env::fs,
};

/// Whether a directory has the complete tables of a job's volume.
pub(in crate::client::restore) fn has_volume(directory: &Path) -> bool {
    let format = directory.join(JOB_VOLUME).join(FORMAT_FILE);
    fs::symlink_metadata(format).is_ok_and(|it| it.is_file() && it.len() > 0)
}

/// The error for `--path` with a worker that has no volume.
pub(in crate::client::restore) fn has_no_paths(worker: &WorkerRef) -> ClientError {
    ClientError::Refused {
        what: format!("copy a part of worker {worker}"),
        why:
            "--path is only for workers of `dos-cluster run`, and for the checkpoints that workers \
              of `job.resume` have made since release 0.7.0"
                .into(),
    }
}

/// Checks the replayed `files`, and counts them if they are a volume.
pub(super) fn count(
    files: &Path,
    options: &RestoreOptions,
    only: &[PathBuf],
) -> Result<Option<u64>, ClientError> {
    match has_volume(files) {
        false if only.is_empty() => Ok(None),
        false => Err(has_no_paths(&options.worker)),
        true if !options.map.is_empty() => Err(ClientError::Refused {
            what: format!("restore worker {}", options.worker),
            why: "--map is not for a worker of `job.resume`; leave it out, and move the files \
                  afterwards"
                .into(),
        }),
        true => Ok(Some(
            Tree::load(&files.join(JOB_VOLUME))?.only(only)?.files(),
        )),
    }
}

/// Turns the replayed `files` into the worker's own. Returns the names of those at the top that have
/// got their modes. Of a volume, the tables stay.
pub(super) fn unpack(
    files: &Path,
    only: &[PathBuf],
    is_scanned: bool,
) -> Result<HashSet<OsString>, ClientError> {
    let volume = files.join(JOB_VOLUME);
    let names = || {
        let names = fs::list_dir(files).map_err(|e| ClientError::local("list", files, e))?;
        Ok::<_, ClientError>(names.into_iter().filter(|it| it != JOB_VOLUME))
    };
    if !has_volume(files) {
        // The worker may have begun to move its files into one.
        in_place::remove(&volume)?;
        return match old_attributes::apply(files, is_scanned)? {
            true => names().map(Iterator::collect),
            false => Ok(HashSet::new()),
        };
    }

    for name in names()? {
        in_place::remove(&files.join(name))?;
    }
    format::export(&volume, files, Content::Move, only)?;
    in_place::remove(&volume.join(DATA_DIR))?;
    names().map(Iterator::collect)
}

/// Removes from a copy what only the worker needs.
pub(super) fn remove_own(files: &Path) -> Result<(), ClientError> {
    in_place::remove(&files.join(JOB_VOLUME))?;
    in_place::remove(&files.join(REMOVED_JOURNALS_FILE))
}
