//! Saves what a journal has no records for: directories, and permissions.
//!
//! The journal has them as the content of one more file, which a resume applies and removes. Each
//! entry ends with a NUL byte, and a directory comes before its content:
//!
//! ```text
//! d755 PATH      every directory
//! f600 PATH      every file whose permissions are not 644
//! ```

use std::{collections::BTreeMap, io::ErrorKind, path::Path};

use super::tree::{Excludes, Tree, place};
use crate::{
    client::{ClientError, WorkerIdentity, replay::PathMap},
    env::fs,
};

pub(in crate::client) const FILE: &str = ".dos-attributes";
/// The permissions of a file that has no entry.
const USUAL_MODE: u32 = 0o644;

/// Empty for a directory of ordinary files.
pub(super) fn encode(tree: &Tree) -> Vec<u8> {
    let directories = tree
        .directories
        .iter()
        .map(|(path, mode)| ('d', path, *mode));
    let files = tree.files.iter().map(|(path, file)| ('f', path, file.mode));

    let mut content = Vec::new();
    for (kind, path, mode) in directories.chain(files.filter(|(.., mode)| *mode != USUAL_MODE)) {
        content.extend_from_slice(format!("{kind}{mode:03o} ").as_bytes());
        content.extend_from_slice(path);
        content.push(0);
    }
    content
}

fn decode(entry: &[u8]) -> Option<(bool, u32, &[u8])> {
    let ([kind @ (b'd' | b'f'), mode @ .., b' '], path) = entry.split_first_chunk::<5>()? else {
        return None;
    };
    let mode = u32::from_str_radix(str::from_utf8(mode).ok()?, 8).ok()?;
    Some((*kind == b'd', mode, path.strip_suffix(b"\0")?))
}

/// Applies the file to a directory that was just restored, and removes it. Returns its content.
///
/// A restore leaves all files private. Those without an entry get the usual mode only if the worker is known to be scanned: because
/// the caller says so, or else because the file has entries.
pub(in crate::client) fn apply(
    directory: &Path,
    is_scanned: Option<bool>,
) -> Result<Vec<u8>, ClientError> {
    let file = directory.join(FILE);
    let content = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|error| ClientError::local("read", &file, error))?,
    };
    fs::unless_missing(fs::remove_unsynced(&file))
        .map_err(|error| ClientError::local("remove", &file, error))?;
    let mut tree = Tree::list(directory, &Excludes::default())?;
    remove_empty_directories(directory, &tree)?;
    let journals = WorkerIdentity::read(directory)?
        .map(|it| it.journals)
        .unwrap_or_default();
    tree.leave_out(&Vec::from_iter(journals.into_keys()));

    let malformed = || {
        let why = "it is not a list of directories and permissions that this release can read";
        ClientError::unusable(
            &file,
            why,
            "use the release of dos-cluster that made the checkpoint",
        )
    };

    // A worker that has turned the scan off since may have removed or replaced any of the paths.
    let map = PathMap::new(directory.into());
    let mut modes = BTreeMap::new();
    if is_scanned.unwrap_or(!content.is_empty()) {
        modes.extend(
            tree.files
                .keys()
                .map(|it| (place(directory, it), USUAL_MODE)),
        );
    }
    for entry in content.split_inclusive(|byte| *byte == 0) {
        let (is_directory, mode, path) = decode(entry).ok_or_else(malformed)?;
        map.resolve(path).map_err(|_| malformed())?;
        let path = place(directory, path);
        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() != is_directory => continue,
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::NotFound && is_directory => {
                fs::create_dir(&path)
                    .map_err(|error| ClientError::local("create", &path, error))?;
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                continue;
            }
            Err(error) => return Err(ClientError::local("inspect", path, error)),
        }
        modes.insert(path, mode);
    }

    // A directory may become read-only, so its content comes first.
    for (path, mode) in modes.into_iter().rev() {
        fs::set_mode(&path, mode)
            .map_err(|error| ClientError::local("set the permissions of", path, error))?;
    }
    Ok(content)
}

/// A replay leaves the directories of all files that the journal has ever made.
fn remove_empty_directories(root: &Path, tree: &Tree) -> Result<(), ClientError> {
    for path in tree.directories.keys().rev().map(|it| place(root, it)) {
        match fs::remove_dir(&path) {
            Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => {
                return Err(ClientError::local("remove", path, error));
            }
            _ => {}
        }
    }
    Ok(())
}
