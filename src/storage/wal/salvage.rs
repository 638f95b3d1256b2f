//! Keeps of a damaged log what can still be read. That loses what had been acknowledged, so only a node does it that begins a new
//! cluster: whoever votes in an old one must not.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::marker::{self, MarkerFile};
use super::recovery::{last_before, recover};
use super::segment::{FIRST_RECORD, list, segment_path};
use crate::env::fs;
use crate::storage::{StorageError, crashsafe};

/// Gives the files of the log in `from` a second name in `to`, which is made anew; copies them to another file system. Durable, and
/// complete, once `to` is there.
///
/// # Errors
/// `Io`.
pub(crate) fn link_log(from: &Path, to: &Path) -> Result<(), StorageError> {
    let unfinished = to.with_extension("unfinished");
    crashsafe::remove_dir(&unfinished)?;
    crashsafe::remove_dir(to)?;
    fs::create_private_dir_all(&unfinished)
        .map_err(StorageError::io("create directory", &unfinished))?;
    for (path, link) in files(from, &unfinished)? {
        match fs::hard_link(&path, &link) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
                crashsafe::replace(&link, &bytes)?;
            }
            linked => linked.map_err(StorageError::io("link", &link))?,
        }
    }
    fs::sync_dir(&unfinished).map_err(StorageError::io("sync directory", &unfinished))?;
    fs::rename(&unfinished, to).map_err(StorageError::io("rename", &unfinished))?;
    crashsafe::sync_parent(to)
}

/// Makes a log in the new directory `to` that may be opened and cut while the one in `from` is only read: it consists of symbolic
/// links, and of copies of what is written to.
pub(crate) fn shadow_log(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::create_private_dir_all(to).map_err(StorageError::io("create directory", to))?;
    for (path, link) in files(from, to)? {
        fs::symlink(&path, &link).map_err(StorageError::io("link", &link))?;
    }
    own_what_is_written(to)
}

/// The segments and the marker of the log in `from`, each with its path in `to`.
fn files(from: &Path, to: &Path) -> Result<Vec<(PathBuf, PathBuf)>, StorageError> {
    let listing = list(from)?;
    let segments = listing.segments.iter();
    let segments = segments.map(|number| (segment_path(from, *number), segment_path(to, *number)));
    let marker = (from.join(marker::FILE_NAME), to.join(marker::FILE_NAME));
    Ok(segments
        .chain(listing.has_marker.then_some(marker))
        .collect())
}

/// Ends the log in `dir` before its first damage. Returns what was damaged, as a clause. What is damaged of the entries up to index
/// `applied` costs nothing, for the state has them: those behind stay. The files there are replaced and not changed, for they may have
/// other names.
///
/// # Errors
/// `Io`; `Damaged` when nothing can be told of the log.
pub(crate) fn cut_at_damage(
    dir: &Path,
    applied: Option<u64>,
) -> Result<Option<String>, StorageError> {
    let mut damage = None;
    loop {
        own_what_is_written(dir)?;
        match recover(dir, applied) {
            Ok(_) => return Ok(damage),
            Err(StorageError::Damaged { path, offset, what }) => {
                if drop_applied(dir, &path, applied)? {
                    continue;
                }
                cut(dir, &path, offset, &what)?;
                let file = path.strip_prefix(dir).unwrap_or(&path).display();
                // The last one counts: the log ends there.
                damage = Some(match path == dir {
                    true => what,
                    false => format!("{file} at byte {offset}: {what}"),
                });
            }
            Err(error) => return Err(error),
        }
    }
}

/// Gives the log its own copy of the files that it goes on writing to, for they may have other names.
fn own_what_is_written(dir: &Path) -> Result<(), StorageError> {
    // Recovery drops a newest segment that was never begun, and writes to the one before.
    let newest = list(dir)?.segments.into_iter().rev().take(2);
    let newest = newest.map(|sequence| segment_path(dir, sequence));
    for path in newest.chain([dir.join(marker::FILE_NAME)]) {
        let is_shared = match fs::has_other_names(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false, // there may be no marker
            is_shared => is_shared.map_err(StorageError::io("inspect", &path))?,
        };
        if is_shared {
            let bytes = fs::read(&path).map_err(StorageError::io("read", &path))?;
            crashsafe::replace(&path, &bytes)?;
        }
    }
    Ok(())
}

/// Removes a damaged segment if the state has all that it holds. False if it does not.
pub(super) fn drop_applied(
    dir: &Path,
    damaged: &Path,
    applied: Option<u64>,
) -> Result<bool, StorageError> {
    let segments = list(dir)?.segments.into_iter();
    let mut from_damaged = segments.skip_while(|sequence| segment_path(dir, *sequence) != damaged);
    if from_damaged.next().is_none() {
        return Ok(false);
    }
    for later in from_damaged {
        if let Some(last) = last_before(dir, later)? {
            if Some(last.index) > applied {
                return Ok(false);
            }
            fs::remove_file(damaged).map_err(StorageError::io("remove", damaged))?;
            fs::sync_dir(dir).map_err(StorageError::io("sync directory", dir))?;
            return Ok(true);
        }
    }
    Ok(false)
}

fn cut(dir: &Path, path: &Path, offset: u64, what: &str) -> Result<(), StorageError> {
    let segments = list(dir)?.segments;
    let from_damaged = if path == dir {
        // Segments are gone. What follows them is of no use.
        let is_gap = |pair: &[u64]| matches!(pair, [one, next] if one + 1 != *next);
        segments.windows(2).rposition(is_gap).map_or(0, |at| at + 1)
    } else {
        let is_damaged = |sequence: &u64| segment_path(dir, *sequence) == path;
        match segments.iter().position(is_damaged) {
            Some(at) => at,
            // The marker, or a segment that is gone and had been synced: a new marker is enough.
            None if path.ends_with(marker::FILE_NAME)
                || path.extension().is_some_and(|extension| extension == "log") =>
            {
                segments.len()
            }
            None => return Err(StorageError::damaged(path, offset, what)),
        }
    };
    // IMPORTANT: the last one first. After a crash in between there is no gap, which would count as purged.
    for sequence in segments.into_iter().skip(from_damaged).rev() {
        let later = segment_path(dir, sequence);
        if later == path && offset > u64::from(FIRST_RECORD) {
            let bytes = fs::read(path).map_err(StorageError::io("read", path))?;
            let whole = usize::try_from(offset).unwrap_or(usize::MAX);
            crashsafe::replace(path, bytes.get(..whole).unwrap_or(&bytes))?;
        } else {
            fs::remove_file(&later).map_err(StorageError::io("remove", &later))?;
        }
    }
    fs::sync_dir(dir).map_err(StorageError::io("sync directory", dir))?;
    MarkerFile::create(dir)?;
    Ok(())
}
