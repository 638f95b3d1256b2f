//! Lists a worker's directory, and refuses the entries that a checkpoint cannot save.

use std::{
    collections::HashSet,
    ffi::OsStr,
    fs::Metadata,
    io::ErrorKind,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileTypeExt, MetadataExt},
    },
    path::{Path, PathBuf},
    time::SystemTime,
};

use bytes::Bytes;
use rustix::fs::{FileType, Timespec};

use super::Excludes;
use crate::{
    client::{
        ClientError, IDENTITY_FILE, identity,
        volume::format::{Inode, JOB_VOLUME, acl, has_acl},
    },
    env::{
        fs,
        observe::{self, Stamp},
    },
};

/// As a user or a group: whoever restores the file. A worker may resume under another account.
const ANY_OWNER: u32 = u32::MAX;

/// Tells a local file from all others. The time of its birth is needed because a file system soon
/// gives a removed file's inode to a new one.
pub(super) type LocalId = ((u64, u64), Option<SystemTime>);

/// One name in a worker's directory.
#[derive(Debug)]
pub(super) struct Entry {
    /// The place of its directory in the listing; `None` at the top.
    pub(super) parent: Option<usize>,
    pub(super) path: Bytes,
    pub(super) stamp: Stamp,
    pub(super) id: LocalId,
    pub(super) has_other_names: bool,
    pub(super) taken_bytes: u64,
    mode: u32,
    group: u32,
}

impl Entry {
    pub(super) fn of(root: &Path, parent: Option<usize>, path: Bytes, found: &Metadata) -> Self {
        let (stamp, mode) = (Stamp::of(found), found.mode());
        // Beside an ACL, the group's bits are its mask. The ACL is not saved, so they would open the file.
        let narrowed = mode & (mode << 3 | !0o070);
        let has_mask = narrowed != mode && has_acl(&place(root, &path), acl::ACCESS);
        Self {
            parent,
            path,
            stamp,
            id: (stamp.inode, found.created().ok()),
            has_other_names: !found.is_dir() && found.nlink() > 1,
            taken_bytes: found.len().min(found.blocks().saturating_mul(512)),
            mode: if has_mask { narrowed } else { mode },
            group: found.gid(),
        }
    }

    pub(super) fn is_dir(&self) -> bool {
        FileType::from_raw_mode(self.mode) == FileType::Directory
    }

    pub(super) fn name(&self) -> &[u8] {
        self.path
            .rsplit(|it| *it == b'/')
            .next()
            .unwrap_or_default()
    }

    /// What is saved of it, if the worker has this group.
    pub(super) fn inode(&self, own_group: u32) -> Inode {
        let (tv_sec, tv_nsec) = self.stamp.mtime;
        let inode = unowned(self.mode, Timespec { tv_sec, tv_nsec });
        match self.group == own_group {
            true => inode,
            false => Inode {
                group: self.group,
                ..inode
            },
        }
    }
}

pub(super) fn unowned(mode: u32, modified: Timespec) -> Inode {
    Inode {
        user: ANY_OWNER,
        group: ANY_OWNER,
        ..Inode::new(mode, modified)
    }
}

/// The content of a worker's directory.
#[derive(Debug)]
pub(super) struct Listing {
    /// Each directory comes before its content.
    pub(super) entries: Vec<Entry>,
    pub(super) top: Entry,
    /// When it was begun, by the clock of the files' timestamps.
    began: (i64, i64),
}

impl Listing {
    /// A directory that has changed since it was listed, so that a moving file may be missing. If
    /// this `is_strict`, also one that had changed so recently that its timestamp need not show that.
    pub(super) fn restless(&self, root: &Path, is_strict: bool) -> Option<Bytes> {
        let has_changed = |it: &&Entry| {
            let now = std::fs::symlink_metadata(place(root, &it.path));
            !now.is_ok_and(|now| Stamp::of(&now) == it.stamp)
                || is_strict && it.stamp.ctime.0 <= self.began.0 + 1 && it.stamp.ctime >= self.began
        };
        let directories = self.entries.iter().filter(|it| it.is_dir());
        let found = directories.chain([&self.top]).find(has_changed);
        found.map(|it| it.path.clone())
    }

    /// A path that only one of two listings has, or that is another file in each.
    pub(super) fn difference(&self, other: &Self) -> Option<Bytes> {
        let [one, other] = [self, other]
            .map(|it| HashSet::<_>::from_iter(it.entries.iter().map(|it| (&it.path, it.id))));
        let (path, _) = one.symmetric_difference(&other).next()?;
        Some((*path).clone())
    }
}

pub(super) fn list(root: &Path, excludes: &Excludes) -> Result<Listing, ClientError> {
    let (began, found) = (observe::coarse_now(), std::fs::metadata(root));
    let found = found.map_err(|error| ClientError::local("inspect", root, error))?;
    let top = Entry::of(root, None, Bytes::new(), &found);

    let (owners, mut listed) = (Owners::of(root)?, Vec::new());
    let mut left = vec![(None, Bytes::new())];
    while let Some((parent, directory)) = left.pop() {
        for (path, found) in entries(root, &directory, excludes)? {
            if let Some(why) = owners.foreign(&path, &found).or_else(|| unsavable(&found)) {
                return Err(refusal(root, &path, &why));
            }
            left.extend(found.is_dir().then(|| (Some(listed.len()), path.clone())));
            listed.push(Entry::of(root, parent, path, &found));
        }
    }
    Ok(Listing {
        entries: listed,
        top,
        began,
    })
}

/// Removes some entries that are no directories.
pub(super) fn remove_files(entries: &mut Vec<Entry>, goes: impl Fn(&Entry) -> bool) {
    let (mut places, mut kept) = (Vec::with_capacity(entries.len()), 0);
    entries.retain_mut(|entry| {
        let stays = entry.is_dir() || !goes(entry);
        entry.parent = entry.parent.map(|it| places[it]);
        places.push(kept);
        kept += usize::from(stays);
        stays
    });
}

pub(super) fn refusal(root: &Path, path: &[u8], why: &str) -> ClientError {
    ClientError::Refused {
        what: format!("save {:?} in a checkpoint", place(root, path)),
        why: format!("{why}; move it out of the worker's directory, or exclude it"),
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

/// Refuses an existing directory in which the worker could not keep its journal.
pub(in crate::client) fn refuse_read_only(root: &Path) -> Result<(), ClientError> {
    match rustix::fs::access(root, rustix::fs::Access::WRITE_OK) {
        Err(rustix::io::Errno::ACCESS) => Err(ClientError::unusable(
            root,
            "this user may not write in it",
            "make it writable, or choose another directory",
        )),
        _ => Ok(()),
    }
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

fn unsavable(found: &Metadata) -> Option<String> {
    let why = match found.file_type() {
        kind if kind.is_file() || kind.is_dir() || kind.is_symlink() => return None,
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
        name => {
            identity::is_own_name(name)
                || name == JOB_VOLUME.as_bytes()
                || name.starts_with(b".dos-restoring-")
        }
    };

    let mut found = Vec::new();
    let add = |name: &OsStr, metadata: Metadata| {
        let separator = if parent.is_empty() { "" } else { "/" };
        let path = [parent, separator.as_bytes(), name.as_bytes()].concat();
        if !excludes.has(&path, metadata.is_dir()) {
            found.push((path.into(), metadata));
        }
    };
    let is_wanted = |name: &OsStr| !(parent.is_empty() && is_internal(name));
    match observe::list(&directory, is_wanted, add) {
        // The next pass of the scan sees what has become of it.
        Err(error) if !parent.is_empty() && is_sign_of_change(&error) => Ok(Vec::new()),
        Err(error) => Err(ClientError::local("list", directory, error)),
        Ok(()) => Ok(found),
    }
}

/// Whether a path was removed, replaced or shortened since it was listed.
pub(super) fn is_sign_of_change(error: &std::io::Error) -> bool {
    use ErrorKind::{IsADirectory, NotADirectory, NotFound, UnexpectedEof};
    matches!(
        error.kind(),
        NotFound | NotADirectory | IsADirectory | UnexpectedEof
    ) || error.raw_os_error() == Some(libc::ELOOP)
}

pub(super) fn place(root: &Path, path: &[u8]) -> PathBuf {
    root.join(OsStr::from_bytes(path))
}
