//! Gives restored files to the worker's user; a restore may run as root.

use std::{
    collections::HashSet,
    ffi::OsString,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::{
    client::{ClientError, files::sync_dir, volume::format::copy_permissions},
    env::fs,
};

/// The user, group and mode of an existing file or directory, which what replaces it or is put there gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    user: u32,
    group: u32,
    mode: u32,
}

impl Owner {
    /// Reads the owner of an existing path.
    pub(super) fn of(path: &Path) -> Result<Self, ClientError> {
        let found = fs::metadata(path).map_err(|e| ClientError::local("inspect", path, e))?;
        Ok(Self {
            user: found.uid(),
            group: found.gid(),
            mode: found.mode(),
        })
    }

    /// Gives a directory with all its content to this owner, without following links. Only root can do that; files of other users
    /// stay as they are. With `keeps_groups`, so do other groups than root's, and root's where another group would gain access.
    pub(super) fn give_tree(self, root: &Path, keeps_groups: bool) -> Result<(), ClientError> {
        let mut left = vec![root.to_owned()];
        while let Some(path) = left.pop() {
            let found =
                fs::symlink_metadata(&path).map_err(|e| ClientError::local("inspect", &path, e))?;
            let group = match found.gid() {
                own @ 1.. if keeps_groups => own,
                0 if keeps_groups && found.mode() >> 3 & !found.mode() & 7 != 0 => 0,
                _ => self.group,
            };
            Self { group, ..self }.give(&path)?;
            if found.is_dir() {
                let names = fs::list_dir(&path);
                let names = names.map_err(|e| ClientError::local("list", &path, e))?;
                left.extend(names.iter().map(|name| path.join(name)));
            }
        }
        Ok(())
    }

    /// Changes the owner of one path, if it is root's.
    pub(super) fn give(self, path: &Path) -> Result<(), ClientError> {
        let found = fs::symlink_metadata(path);
        let found = found.map_err(|e| ClientError::local("inspect", path, e))?;
        let is_roots = found.uid() == 0;
        if !is_roots || (found.uid(), found.gid()) == (self.user, self.group) {
            return Ok(());
        }
        match self.try_give(path) {
            // Even root may lack the permission: in a container, or on another host's disk.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            given => given.map_err(|e| ClientError::local("change the owner of", path, e)),
        }
    }

    /// Changes the owner of one path, whoever has it.
    pub(super) fn try_give(self, path: &Path) -> io::Result<()> {
        fs::give_to(path, self.user, self.group)
    }

    /// Gives a path this group if the mode singles the group out. Another group would gain access.
    pub(super) fn give_group(self, path: &Path) -> Result<(), ClientError> {
        if self.mode >> 3 & 7 == self.mode & 7 {
            return Ok(());
        }
        let given = Self {
            group: self.group,
            ..Self::of(path)?
        }
        .try_give(path);
        given.map_err(|e| ClientError::local("change the group of", path, e))
    }
}

/// As [`copy_permissions`].
pub(super) fn give_permissions(
    old: &Path,
    new: &Path,
    keeps_acls: bool,
) -> Result<(), ClientError> {
    copy_permissions(old, new, keeps_acls)
        .map_err(|e| ClientError::local("change the mode of", new, e))
}

/// Closes restored files to other users, because their journal has no modes. A file that replaces one in `old` may be as open as that.
/// Leaves the entries at the top alone that are `skipped`.
pub(super) fn make_private(
    files: &Path,
    old: &Path,
    skipped: &HashSet<OsString>,
) -> Result<(), ClientError> {
    let mut left = vec![PathBuf::new()];
    while let Some(parent) = left.pop() {
        let directory = files.join(&parent);
        for name in
            fs::list_dir(&directory).map_err(|e| ClientError::local("list", &directory, e))?
        {
            if directory == files && skipped.contains(&name) {
                continue;
            }
            let (path, twin) = (directory.join(&name), old.join(&parent).join(&name));
            let twin = fs::symlink_metadata(twin)
                .ok()
                .filter(|it| !it.is_symlink());
            fs::restrict(&path, twin.map_or(0, |it| it.mode()))
                .map_err(|e| ClientError::local("change the mode of", &path, e))?;
            if fs::symlink_metadata(&path).is_ok_and(|it| it.is_dir()) {
                left.push(parent.join(name));
            }
        }
    }
    Ok(())
}

/// Directories that a restore has created for its target. Whatever is empty of them is removed again, unless they are kept.
#[derive(Debug, Default)]
pub(super) struct Created(Vec<PathBuf>);

impl Created {
    pub(super) fn keep(mut self) {
        self.0.clear();
    }
}

impl Drop for Created {
    fn drop(&mut self) {
        for directory in &self.0 {
            fs::remove_dir(directory).ok(); // one that is in use is not empty
        }
    }
}

/// Creates a directory and its missing parents, with the owner of the nearest existing one. Durable on return.
pub(super) fn make_dir(path: &Path) -> Result<Created, ClientError> {
    let there = nearest(path);
    let owner = Owner::of(&there)?;
    fs::finish_creation(&there).map_err(|e| ClientError::local("create", path, e))?;

    let missing = path.ancestors().take_while(|new| *new != there);
    let created = Created(missing.map(Path::to_owned).collect());
    // The nearest first: each must be durable before its content is.
    for new in created.0.iter().rev() {
        let made = fs::create_dir(new).or_else(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => Ok(()), // another restore needs it, too
            _ => Err(error),
        });
        let made = made.and_then(|()| sync_dir(new.parent().unwrap_or(new)));
        made.map_err(|e| ClientError::local("create", path, e))?;
        owner.give(new)?;
    }
    Ok(created)
}

/// The directory itself, or its nearest existing parent.
pub(super) fn nearest(path: &Path) -> PathBuf {
    // If it cannot be examined, it cannot be created either, and that gives the reason.
    let there = |path: &&Path| fs::exists(path).unwrap_or(true);
    let found = path.ancestors().find(there);
    found.unwrap_or(Path::new("/")).to_owned()
}
