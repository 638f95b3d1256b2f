//! The parts of a data directory: `log/`, `state/` and `snapshots/`. Each may be a mount point or a symbolic link. Such a part stays
//! where it is, and what it holds is moved or removed in its place.
//!
//! ```text
//! PART/*  <->  PART/damaged.moving/*  <->  PART/damaged/*
//!      file by file               one rename
//! ```
//! While `damaged.moving` exists the part holds nothing newer, so after a crash its files are moved back.

use std::{
    ffi::OsString,
    io::ErrorKind::{NotADirectory, NotFound, PermissionDenied},
    path::{Path, PathBuf},
};

use super::{StorageError, crashsafe};
use crate::env::fs;

pub(super) const LOG: &str = "log";
pub(super) const STATE: &str = "state";
pub(super) const SNAPSHOTS: &str = "snapshots";
pub(super) const SET_ASIDE: &str = "damaged";
const MOVING: &str = "damaged.moving";
/// Free space and inodes that a node sets aside on each of its disks.
pub(crate) const RESERVE: &str = "RESERVE";

/// The parts of a data directory, whether they exist or not.
pub(crate) fn of(data_dir: &Path) -> [PathBuf; 3] {
    [SNAPSHOTS, STATE, LOG].map(|name| data_dir.join(name))
}

/// Where the snapshots are. They are hard links to files of the state store, so they must be on its mount.
pub(crate) fn snapshots_dir(data_dir: &Path) -> PathBuf {
    let (state, usual) = (data_dir.join(STATE), data_dir.join(SNAPSHOTS));
    let place = match exists(&usual) {
        Ok(true) => &usual,
        _ => data_dir,
    };
    let state_place = match exists(&state) {
        Ok(true) => &state,
        _ => data_dir,
    };
    let inside = state.join(SNAPSHOTS);
    if fs::crosses_mounts(state_place, place) || exists(&inside).unwrap_or(false) {
        inside
    } else {
        usual
    }
}

pub(super) fn exists(path: &Path) -> Result<bool, StorageError> {
    fs::exists(path).map_err(StorageError::io("inspect", path))
}

/// The names in a directory, without what belongs to its disk or was set aside; none if it does not exist.
pub(crate) fn content(dir: &Path) -> Result<Vec<OsString>, StorageError> {
    if !exists(dir)? {
        return Ok(Vec::new());
    }
    let mut names = fs::list_content(dir).map_err(StorageError::io("list", dir))?;
    names.retain(|name| {
        name != SET_ASIDE && name != MOVING && !name.to_string_lossy().starts_with(RESERVE)
    });
    Ok(names)
}

/// Makes every name in a data directory durable. A process that was killed after a rename leaves
/// a name that a power cut can still undo. Its successor sees that name, and would delete the
/// older snapshot or database, or vote under the new identity.
pub(super) fn sync_names(data_dir: &Path) -> Result<(), StorageError> {
    of(data_dir)
        .iter()
        .try_for_each(|part| sync_dirs_from(part))?;
    sync_found(&data_dir.join(SET_ASIDE))?;
    sync_found(data_dir)
}

/// Syncs the directories below `dir`, and then `dir`.
fn sync_dirs_from(dir: &Path) -> Result<(), StorageError> {
    let names = match fs::list_content(dir) {
        // Opening the part creates it, or reports what is wrong with it.
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
            return Ok(());
        }
        names => names.map_err(StorageError::io("list", dir))?,
    };

    for path in names.iter().map(|name| dir.join(name)) {
        if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
            sync_dirs_from(&path)?;
        }
    }
    sync_found(dir)
}

fn sync_found(dir: &Path) -> Result<(), StorageError> {
    fs::sync_found_dir(dir).map_err(StorageError::io("sync directory", dir))
}

/// Removes a directory, durably; of a mount point or a symbolic link, the content.
pub(crate) fn clear(dir: &Path) -> Result<(), StorageError> {
    if fs::is_attached(dir) || exists(&dir.join(SET_ASIDE))? {
        empty(dir)
    } else {
        crashsafe::remove_dir(dir)?;
        sync_found(fs::parent_dir(dir))
    }
}

/// Removes the content of a directory, durably.
fn empty(dir: &Path) -> Result<(), StorageError> {
    for name in content(dir)? {
        let path = dir.join(name);
        let removed = fs::symlink_metadata(&path).and_then(|found| match found.is_dir() {
            true => fs::remove_dir_all(&path),
            false => fs::remove_file(&path),
        });
        removed.map_err(StorageError::io("remove", &path))?;
    }
    sync(dir)
}

/// The place of a part in the data directory's `damaged/`.
fn beside(part: &Path) -> PathBuf {
    let name = part.file_name().unwrap_or_default();
    part.with_file_name(SET_ASIDE).join(name)
}

/// Where a part was set aside, if it was.
pub(super) fn find_aside(part: &Path) -> Result<Option<PathBuf>, StorageError> {
    for place in [beside(part), part.join(SET_ASIDE)] {
        if exists(&place)? {
            return Ok(Some(place));
        }
    }
    Ok(None)
}

/// Sets a part aside. What an earlier attempt has set aside stays: what came after it is worth less.
pub(super) fn set_aside(part: &Path) -> Result<(), StorageError> {
    if !exists(part)? || find_aside(part)?.is_some() {
        return Ok(());
    }
    if !fs::is_attached(part) {
        return rename(part, &beside(part));
    }
    let moving = part.join(MOVING);
    fs::create_private_dir_all(&moving).map_err(StorageError::io("create directory", &moving))?;
    sync(part)?;
    move_content(part, &moving)?;
    rename(&moving, &part.join(SET_ASIDE))?;
    sync(part)
}

/// Replaces a part by what was set aside of it, if anything was.
pub(super) fn take_back(part: &Path) -> Result<(), StorageError> {
    let Some(aside) = find_aside(part)? else {
        return Ok(());
    };
    if !aside.starts_with(part) {
        crashsafe::remove_dir(part)?;
        return rename(&aside, part);
    }
    empty(part)?;
    rename(&aside, &part.join(MOVING))?;
    sync(part)?;
    move_back(part)
}

/// Moves the files back that are on their way between a part and its `damaged/`.
pub(super) fn move_back(part: &Path) -> Result<(), StorageError> {
    let moving = part.join(MOVING);
    if !exists(&moving).unwrap_or(false) {
        return Ok(()); // opening the part reports what is wrong with it
    }
    move_content(&moving, part)?;
    crashsafe::remove_dir(&moving)?;
    sync(part)
}

fn move_content(from: &Path, to: &Path) -> Result<(), StorageError> {
    for name in content(from)? {
        rename(&from.join(&name), &to.join(&name))?;
    }
    sync(to)?;
    sync(from)
}

fn rename(from: &Path, to: &Path) -> Result<(), StorageError> {
    fs::rename(from, to).map_err(StorageError::io("rename", from))
}

fn sync(dir: &Path) -> Result<(), StorageError> {
    fs::sync_dir(dir).map_err(StorageError::io("sync directory", dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_linked_part_is_set_aside_in_place_and_is_whole_after_an_interrupted_move() {
        let (data, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let part = data.path().join(LOG);
        fs::symlink(disk.path(), &part).unwrap();
        for name in ["a", "b"] {
            crashsafe::replace(&part.join(name), b"old").unwrap();
        }
        fs::create_dir(part.join(MOVING)).unwrap();
        rename(&part.join("a"), &part.join(MOVING).join("a")).unwrap();
        move_back(&part).unwrap();
        assert_eq!(fs::list_dir(disk.path()).unwrap(), ["a", "b"]);
        for _ in 0..2 {
            set_aside(&part).unwrap();
            clear(&part).unwrap();
            assert_eq!(fs::list_dir(disk.path()).unwrap(), [SET_ASIDE]);
            crashsafe::replace(&part.join("c"), b"new").unwrap();
        }
        // As in a copy of the data directory, where the part is an ordinary directory.
        for part in [disk.path(), &part] {
            take_back(part).unwrap();
            assert_eq!(fs::list_dir(part).unwrap(), ["a", "b"]);
        }
    }
}
