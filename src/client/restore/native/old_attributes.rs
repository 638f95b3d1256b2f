//! Reads the directories and permissions of a job's worker as release 0.6.0 has saved them.
//!
//! The journal has them as the content of one more file. Each entry ends with a NUL byte, and a
//! directory comes before its content:
//!
//! ```text
//! d755 PATH      every directory
//! f600 PATH      every file whose permissions are not 644
//! ```

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    io::{self, ErrorKind},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use crate::{
    client::{ClientError, replay::PathMap, volume::format::OLD_ATTRIBUTES_FILE},
    env::fs,
};

/// The permissions of a file that has no entry.
const USUAL_MODE: u32 = 0o644;

type Modes = BTreeMap<PathBuf, u32>;

fn decode(entry: &[u8]) -> Option<(bool, u32, &[u8])> {
    let ([kind @ (b'd' | b'f'), mode @ .., b' '], path) = entry.split_first_chunk::<5>()? else {
        return None;
    };
    let mode = u32::from_str_radix(str::from_utf8(mode).ok()?, 8).ok()?;
    Some((*kind == b'd', mode, path.strip_suffix(b"\0")?))
}

/// Applies the file to a directory that was just replayed, and removes it. Returns whether the modes
/// are known: because the file is there, or because the caller knows that the worker `is_scanned`.
pub(super) fn apply(directory: &Path, is_scanned: bool) -> Result<bool, ClientError> {
    let file = directory.join(OLD_ATTRIBUTES_FILE);
    let content = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound && !is_scanned => return Ok(false),
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|error| ClientError::local("read", &file, error))?,
    };
    fs::unless_missing(fs::remove_unsynced(&file))
        .map_err(|error| ClientError::local("remove", &file, error))?;
    let mut modes =
        usual_modes(directory).map_err(|error| ClientError::local("list", directory, error))?;

    let malformed = || {
        let why = "it is not a list of directories and permissions that this release can read";
        let next = "use the release of dos-cluster that made the checkpoint";
        ClientError::unusable(&file, why, next)
    };

    // A worker that has turned the scan off since may have removed or replaced any of the paths.
    let map = PathMap::new(directory.into());
    for entry in content.split_inclusive(|byte| *byte == 0) {
        let (is_directory, mode, path) = decode(entry).ok_or_else(malformed)?;
        map.resolve(path).map_err(|_| malformed())?;
        let path = directory.join(OsStr::from_bytes(path));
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
    Ok(true)
}

/// Gives each file the usual mode. Removes the empty directories, because a replay leaves those of
/// all files that the journal has ever made.
fn usual_modes(root: &Path) -> io::Result<Modes> {
    let (mut modes, mut directories, mut next) = (Modes::new(), vec![root.to_owned()], 0);
    while let Some(directory) = directories.get(next).cloned() {
        next += 1;
        for path in fs::list_dir(&directory)?
            .iter()
            .map(|it| directory.join(it))
        {
            match fs::symlink_metadata(&path)?.is_dir() {
                true => directories.push(path),
                false => drop(modes.insert(path, USUAL_MODE)),
            }
        }
    }

    for directory in directories[1..].iter().rev() {
        match fs::remove_dir(directory) {
            Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => return Err(error),
            _ => {}
        }
    }
    Ok(modes)
}
