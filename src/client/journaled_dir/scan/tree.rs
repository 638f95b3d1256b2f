//! Lists a worker's directory, and refuses the entries that a checkpoint cannot save.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::Metadata,
    io::ErrorKind,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

use bytes::Bytes;
use glob::{MatchOptions, Pattern};

use super::attributes;
use crate::{
    client::{ClientError, IDENTITY_FILE, identity},
    domain::JournalName,
    env::{
        fs,
        observe::{self, Stamp},
    },
};

/// The paths that the scan leaves out, as in a `.gitignore` without `!`.
#[derive(Debug, Clone, Default)]
pub(in crate::client) struct Excludes(Vec<Exclude>);

#[derive(Debug, Clone)]
struct Exclude {
    pattern: Pattern,
    /// Whether it is for paths from the top, rather than for names.
    is_path: bool,
    only_directories: bool,
}

impl Excludes {
    pub(in crate::client) fn new(patterns: &[String]) -> Result<Self, ClientError> {
        let parse = |given: &String| {
            let bad = |why: &str| ClientError::BadRequest {
                what: format!("exclude {given:?}"),
                why: why.into(),
            };
            let path = given.trim_end_matches('/');
            let text = path.trim_start_matches("./").trim_start_matches('/');
            if text.split('/').any(|name| matches!(name, "" | "." | "..")) {
                return Err(bad(
                    "a pattern must be a file name, or a path within the worker's directory",
                ));
            }
            if given.starts_with('!') {
                return Err(bad(
                    "a pattern cannot begin with `!`: exceptions are not supported",
                ));
            }

            Ok(Exclude {
                pattern: Pattern::new(text).map_err(|error| bad(error.msg))?,
                is_path: path.contains('/'),
                only_directories: given.ends_with('/'),
            })
        };
        patterns
            .iter()
            .map(parse)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    fn has(&self, parent: &[u8], name: &[u8], is_directory: bool) -> bool {
        let options = MatchOptions {
            require_literal_separator: true,
            ..MatchOptions::new()
        };
        let matches = |it: &Exclude| {
            let text = join(if it.is_path { parent } else { b"" }, name);
            (is_directory || !it.only_directories)
                && it
                    .pattern
                    .matches_with(&String::from_utf8_lossy(&text), options)
        };

        // The library's own files are saved whatever the patterns say.
        !(parent.is_empty() && name.starts_with(b".dos-")) && self.0.iter().any(matches)
    }
}

#[derive(Debug)]
pub(super) struct Listed {
    pub(super) stamp: Stamp,
    pub(super) mode: u32,
}

/// The content of a worker's directory, by relative paths.
#[derive(Debug, Default)]
pub(super) struct Tree {
    pub(super) files: BTreeMap<Bytes, Listed>,
    /// With their permissions.
    pub(super) directories: BTreeMap<Bytes, u32>,
}

impl Tree {
    pub(super) fn list(root: &Path, excludes: &Excludes) -> Result<Self, ClientError> {
        let (mut tree, owners) = (Self::default(), Owners::of(root)?);
        let mut left = vec![Bytes::new()];
        while let Some(parent) = left.pop() {
            for (path, found) in entries(root, &parent, excludes)? {
                if let Some(why) = owners
                    .foreign(&path, &found)
                    .or_else(|| unsavable(&path, &found))
                {
                    return Err(ClientError::Refused {
                        what: format!("save {:?} in a checkpoint", place(root, &path)),
                        why: format!("{why}; move it out of the worker's directory, or exclude it"),
                    });
                }

                let mode = found.mode() & 0o777;
                if found.is_dir() {
                    left.push(path.clone());
                    tree.directories.insert(path, mode);
                } else {
                    let stamp = Stamp::of(&found);
                    tree.files.insert(path, Listed { stamp, mode });
                }
            }
        }
        Ok(tree)
    }

    pub(super) fn leave_out(&mut self, journals: &[JournalName]) {
        for name in journals {
            self.files.remove(name.as_str().as_bytes());
        }
    }
}

/// Refuses to replace a worker's directory that has anything of another user or another worker.
pub(in crate::client) fn refuse_foreign(root: &Path) -> Result<(), ClientError> {
    let (owners, mut left) = (Owners::of(root)?, vec![Bytes::new()]);
    while let Some(parent) = left.pop() {
        let listed = match entries(root, &parent, &Excludes::default()) {
            // The directory is this user's own, or it would have been refused.
            Err(ClientError::Local { source, .. })
                if source.kind() == ErrorKind::PermissionDenied =>
            {
                continue;
            }
            listed => listed?,
        };
        for (path, found) in listed {
            if let Some(why) = owners.foreign(&path, &found) {
                let why = format!(
                    "resuming the worker would delete {:?}, but {why}",
                    place(root, &path)
                );
                return Err(ClientError::unusable(
                    root,
                    why,
                    "move that path out of the directory first",
                ));
            }
            left.extend(found.is_dir().then_some(path));
        }
    }
    Ok(())
}

/// This process's user, and the owner of the worker's directory.
struct Owners([u32; 2]);

impl Owners {
    fn of(root: &Path) -> Result<Self, ClientError> {
        let found =
            fs::metadata(root).map_err(|error| ClientError::local("inspect", root, error))?;
        Ok(Self([rustix::process::geteuid().as_raw(), found.uid()]))
    }

    /// Why an entry is not the worker's.
    fn foreign(&self, path: &[u8], found: &Metadata) -> Option<String> {
        let parent = path.strip_suffix(IDENTITY_FILE.as_bytes());
        if parent.is_some_and(|it| it.ends_with(b"/")) {
            return Some("this file shows that its directory belongs to another worker".into());
        }
        let user = found.uid();
        (!self.0.contains(&user)).then(|| format!("it belongs to another user (uid {user})"))
    }
}

fn unsavable(path: &[u8], found: &Metadata) -> Option<String> {
    let why = match found.file_type() {
        _ if path == attributes::FILE.as_bytes() => {
            "dos-cluster reserves that name for its own use"
        }
        kind if kind.is_file() || kind.is_dir() => return None,
        kind if kind.is_symlink() => "it is a symbolic link",
        kind if kind.is_socket() => "it is a socket",
        kind if kind.is_fifo() => "it is a named pipe",
        _ => "it is a device",
    };
    Some(why.into())
}

/// The entries of one directory, without those of this library, of restores and of the file system.
fn entries(
    root: &Path,
    parent: &[u8],
    excludes: &Excludes,
) -> Result<Vec<(Bytes, Metadata)>, ClientError> {
    let directory = place(root, parent);
    let is_internal = |name: &OsStr| match name.as_bytes() {
        b"lost+found" => !fs::list_dir(&root.join(name)).map_or_else(
            |error| error.kind() == ErrorKind::NotADirectory,
            |names| !names.is_empty(),
        ),
        b".dos-replacing" | b".dos-replaced" => true,
        name => identity::is_own_name(name) || name.starts_with(b".dos-restoring-"),
    };
    let is_wanted = |name: &OsStr| {
        !(parent.is_empty() && is_internal(name) || excludes.has(parent, name.as_bytes(), false))
    };

    let mut found = Vec::new();
    let add = |name: &OsStr, metadata: Metadata| {
        if !(metadata.is_dir() && excludes.has(parent, name.as_bytes(), true)) {
            found.push((join(parent, name.as_bytes()), metadata));
        }
    };
    observe::list(&directory, is_wanted, add)
        .map_err(|error| ClientError::local("list", directory, error))?;
    Ok(found)
}

fn join(parent: &[u8], name: &[u8]) -> Bytes {
    let separator = if parent.is_empty() { "" } else { "/" };
    [parent, separator.as_bytes(), name].concat().into()
}

pub(super) fn place(root: &Path, path: &[u8]) -> PathBuf {
    root.join(OsStr::from_bytes(path))
}
