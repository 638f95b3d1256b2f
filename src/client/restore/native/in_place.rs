//! Replaces the content of a directory that cannot be replaced itself, such as a volume.
//!
//! ```text
//! 1  .dos-replacing/     is made, with a copy of the old identity
//! 2  .dos-worker         says that a restore is under way, so no worker opens the directory
//! 3  .dos-replacing/     gets the old content, entry by entry
//! 4  .dos-replaced/      is its name from then on: everything beside it is new
//! 5  ...                 the new content comes in, entry by entry
//! 6  .dos-worker         is the new identity, or gone if plain files came in: done. What was replaced is removed
//! ```
//!
//! Each step is durable before the next one. Whatever ends a restore between 2 and 6, [`undo`] puts the old content back.
//!
//! A resume reuses the old files, so it makes the first four steps before it fetches anything, and [gives them up](give_up). They
//! never come back then, and the next resume finds them where they are.

use std::{
    ffi::OsString,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use crate::{
    client::{
        ClientError, IDENTITY_FILE, WorkerIdentity,
        files::sync_dir,
        identity::{LOCK_FILE, Provenance, is_identity_name, is_lock_name, is_marked, mark},
        volume::format::copy_xattrs,
    },
    env::fs,
};

const REPLACING: &str = ".dos-replacing";
const REPLACED: &str = ".dos-replaced";
/// In the old content, once that may be a mixture of two states.
const GIVEN_UP: &str = ".dos-given-up";
/// The beginning of the names of staging directories.
pub(super) const STAGING: &str = ".dos-restoring-";
/// Every new ext4 volume has this directory, which belongs to the file system.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

/// Lists what a restore into a directory would replace; `stays`: the directory itself is not replaced.
pub(super) fn content(directory: &Path, stays: bool) -> Result<Vec<OsString>, ClientError> {
    let mut names = visible(directory, stays)?;
    if is_marked(directory)? {
        // The next restore begins with putting the old content back.
        names.retain(|name| name != IDENTITY_FILE);
        for (name, has_all) in [(REPLACING, false), (REPLACED, true)] {
            let old = directory.join(name);
            if exists(&old)? {
                names.retain(|_| !has_all);
                names.extend(visible(&old, stays)?);
            }
        }
    }
    Ok(names)
}

/// Where a directory has its identity and its files, even if a restore into it was interrupted.
pub(in crate::client) fn old_content_of(directory: &Path) -> Result<PathBuf, ClientError> {
    if !is_marked(directory)? {
        return Ok(directory.to_owned());
    }
    let replaced = directory.join(REPLACED);
    Ok(match exists(&replaced)? {
        true => replaced,
        false => directory.join(REPLACING),
    })
}

/// Moves the content out of other programs' reach, so that the caller may change its files. Returns where it is.
pub(super) fn give_up(directory: &Path) -> Result<PathBuf, ClientError> {
    put_away(directory)?;
    let replaced = directory.join(REPLACED);
    let note = replaced.join(GIVEN_UP);
    fs::open_or_create(&note).map_err(|e| ClientError::local("create", note, e))?;
    sync(&replaced).map(|()| replaced)
}

/// The names in a directory, without those of restores and file systems.
fn visible(directory: &Path, stays: bool) -> Result<Vec<OsString>, ClientError> {
    let names = fs::list_dir(directory);
    let mut names = names.map_err(|e| ClientError::local("list", directory, e))?;
    names.retain(|name| {
        let name = name.as_bytes();
        let is_of_restores = [REPLACING, REPLACED].map(str::as_bytes).contains(&name)
            || name.starts_with(STAGING.as_bytes());
        let is_content = !stays || name != LOST_AND_FOUND.as_bytes();
        is_content && !is_of_restores && !is_lock_name(name)
    });
    Ok(names)
}

/// Replaces the content of `directory` by that of `files`, which is durable. Puts the old content back if that fails.
///
/// A volume's top directory has attributes of its own. Any other `files` has only inherited them, and must not pass them back.
pub(super) fn replace(directory: &Path, files: &Path, is_volume: bool) -> Result<(), ClientError> {
    let replaced = put_away(directory).and_then(|()| move_in(directory, files, is_volume));
    let Err(error) = replaced else {
        return Ok(());
    };
    undo(directory).map_err(|back| {
        ClientError::unusable(
            directory,
            format!(
                "its content could not be replaced ({error}), and the old content could not be \
                 put back ({back})"
            ),
            "repeat the restore, which first puts the old content back",
        )
    })?;
    Err(error)
}

/// Puts back the old content of a directory in which a restore did not end. In any other, removes what restores have left.
pub(super) fn undo(directory: &Path) -> Result<(), ClientError> {
    // IMPORTANT: the last step of a killed restore must be durable before anything is removed.
    fs::sync_found_dir(directory).map_err(|e| ClientError::local("sync", directory, e))?;

    if !is_marked(directory)? {
        return clean(directory).map(drop);
    }
    let (replacing, replaced) = (directory.join(REPLACING), directory.join(REPLACED));
    if exists(&replaced)? {
        for name in other_entries(directory)? {
            remove(&directory.join(name))?;
        }
        sync(directory)?;
        if exists(&replaced.join(GIVEN_UP))? {
            return Ok(());
        }
        rename(&replaced, &replacing)?;
        sync(directory)?;
    }
    let identity = replacing.join(IDENTITY_FILE);
    if exists(&replacing)? {
        for name in other_entries(&replacing)? {
            rename(&replacing.join(&name), &directory.join(&name))?;
        }
        sync(directory)?;
    }
    // IMPORTANT: the mark goes last.
    if exists(&identity)? {
        rename(&identity, &directory.join(IDENTITY_FILE))?;
    } else {
        remove(&directory.join(IDENTITY_FILE))?;
    }
    sync(directory)?;
    clean(directory).map(drop)
}

/// Removes what was replaced; returns what could not be removed.
pub(super) fn clean(directory: &Path) -> Result<Vec<PathBuf>, ClientError> {
    let mut left = Vec::new();
    for name in [REPLACING, REPLACED] {
        let path = directory.join(name);
        if exists(&path)? && fs::remove_tree(&path).is_err() {
            left.push(path);
        }
    }
    Ok(left)
}

fn put_away(directory: &Path) -> Result<(), ClientError> {
    let (replacing, replaced) = (directory.join(REPLACING), directory.join(REPLACED));
    if is_marked(directory)? && exists(&replaced)? {
        return Ok(());
    }
    clean(directory)?;
    let made = fs::create_dir(&replacing).and_then(|()| fs::make_private(&replacing));
    made.map_err(|e| ClientError::local("create", &replacing, e))?;
    if let Some(identity) = WorkerIdentity::read(directory)? {
        identity.write_with(&replacing, &Provenance::read(directory)?)?;
    }
    sync(directory)?;
    mark(directory)?;
    for name in other_entries(directory)? {
        let (from, to) = (directory.join(&name), replacing.join(&name));
        match fs::move_tree(&from, &to) {
            // A directory of a container's image cannot be renamed, only removed.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => remove(&from)?,
            moved => moved.map_err(|e| ClientError::local("move", &from, e))?,
        }
    }
    sync(&replacing)?;
    sync(directory)?;
    rename(&replacing, &replaced)?;
    sync(directory)
}

fn move_in(directory: &Path, files: &Path, is_volume: bool) -> Result<(), ClientError> {
    // A worker's own `lost+found` replaces the volume's, if that is empty.
    for name in visible(files, false)? {
        if !is_identity_name(name.as_bytes()) {
            rename(&files.join(&name), &directory.join(&name))?;
        }
    }
    sync(directory)?;
    // IMPORTANT: from here on the directory is the new incarnation's.
    let (identity, mark) = (files.join(IDENTITY_FILE), directory.join(IDENTITY_FILE));
    if exists(&identity)? {
        rename(&identity, &mark)?;
    } else {
        if is_volume {
            copy_xattrs(files, directory)
                .map_err(|e| ClientError::local("set the attributes of", directory, e))?;
        }
        remove(&mark)?;
        remove(&directory.join(LOCK_FILE))?;
    }
    sync(directory)
}

/// The content without the files of the identity.
fn other_entries(directory: &Path) -> Result<Vec<OsString>, ClientError> {
    let mut names = visible(directory, true)?;
    names.retain(|name| !is_identity_name(name.as_bytes()));
    Ok(names)
}

fn exists(path: &Path) -> Result<bool, ClientError> {
    fs::exists(path).map_err(|e| ClientError::local("inspect", path, e))
}

fn rename(from: &Path, to: &Path) -> Result<(), ClientError> {
    fs::move_tree(from, to).map_err(|e| ClientError::local("rename", from, e))
}

fn sync(directory: &Path) -> Result<(), ClientError> {
    sync_dir(directory).map_err(|e| ClientError::local("sync", directory, e))
}

/// Removes a file, or a directory with its content.
pub(super) fn remove(path: &Path) -> Result<(), ClientError> {
    let removed = fs::symlink_metadata(path).and_then(|found| match found.is_dir() {
        true => fs::remove_tree(path),
        false => fs::remove_file(path),
    });
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(ClientError::local("remove", path, error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::domain::Epoch;

    fn write(directory: &Path, files: &[&str], epoch: u64) {
        for name in files {
            let path = directory.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = fs::open_or_create(&path).unwrap();
            fs::write_all_at(&file, format!("{name} {epoch}").as_bytes(), 0).unwrap();
        }
        let identity = WorkerIdentity {
            worker: "job/w".parse().unwrap(),
            epoch: Epoch(epoch),
            in_use: None,
            journals: BTreeMap::new(),
        };
        identity.write(directory).unwrap();
    }

    /// Everything below a directory, with its content.
    fn tree(directory: &Path) -> BTreeMap<String, String> {
        let mut found = BTreeMap::new();
        for name in fs::list_dir(directory).unwrap() {
            let (path, name) = (directory.join(&name), name.into_string().unwrap());
            if path.is_dir() {
                let inside = tree(&path).into_iter();
                found.extend(inside.map(|(below, text)| (format!("{name}/{below}"), text)));
            } else {
                found.insert(name, std::fs::read_to_string(path).unwrap());
            }
        }
        found
    }

    /// A copy, as a crash leaves it: names and content, and nothing that is still in memory.
    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir(to).unwrap();
        for name in fs::list_dir(from).unwrap() {
            let (from, to) = (from.join(&name), to.join(&name));
            if from.is_dir() {
                copy(&from, &to);
            } else {
                std::fs::copy(from, to).unwrap();
            }
        }
    }

    /// Moves the entries of `from` one by one to `to`, and calls `each` before every move.
    fn moving(from: &Path, to: &Path, each: &mut dyn FnMut()) {
        for name in other_entries(from).unwrap() {
            each();
            fs::rename(&from.join(&name), &to.join(&name)).unwrap();
        }
        each();
    }

    #[test]
    fn wherever_a_replacement_is_interrupted_the_old_content_comes_back_and_nobody_opens_a_mixture()
    {
        let dir = tempfile::tempdir().unwrap();
        let (volume, files) = (dir.path().join("volume"), dir.path().join("files"));
        let (replacing, replaced) = (volume.join(REPLACING), volume.join(REPLACED));
        write(&volume, &["a", "d/old", "both"], 1);
        write(&files, &["b", "d/new", "both"], 2);
        let (old, new) = (tree(&volume), tree(&files));

        // The same steps as in `replace`, with a look at each state in between.
        let mut states = 0;
        let mut interrupted = || {
            assert!(
                WorkerIdentity::read(&volume).is_err(),
                "a worker could open it"
            );
            let crashed = dir.path().join(format!("crashed{states}"));
            copy(&volume, &crashed);
            states += 1;
            undo(&crashed).unwrap();
            assert_eq!(tree(&crashed), old, "state {states}");
        };
        fs::create_dir(&replacing).unwrap();
        let identity = WorkerIdentity::read(&volume).unwrap().unwrap();
        identity.write(&replacing).unwrap();
        mark(&volume).unwrap();
        moving(&volume, &replacing, &mut interrupted);
        fs::rename(&replacing, &replaced).unwrap();
        moving(&files, &volume, &mut interrupted);
        assert_eq!(states, 8);

        undo(&volume).unwrap();
        assert_eq!(tree(&volume), old);
        write(&files, &["b", "d/new", "both"], 2);
        replace(&volume, &files, false).unwrap();
        assert_eq!(clean(&volume).unwrap(), Vec::<PathBuf>::new());
        assert_eq!(tree(&volume), new);
        undo(&volume).unwrap();
        assert_eq!(tree(&volume), new, "there is nothing to undo");
    }

    #[test]
    fn a_replacement_that_fails_puts_the_old_content_back() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, files) = (dir.path().join("volume"), dir.path().join("files"));
        write(&volume, &["a", "lost+found/found"], 1);
        let old = tree(&volume);
        write(&files, &["b", "lost+found/own"], 2);
        let error = replace(&volume, &files, false).unwrap_err();
        assert!(error.to_string().contains("cannot rename"), "{error}");
        assert_eq!(tree(&volume), old);
    }
}
