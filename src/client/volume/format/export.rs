//! Turns a volume into plain files.

use std::{
    collections::HashMap,
    ffi::OsStr,
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, FileType, Mode, Timestamps};

use super::{
    Dropped, Inode, ROOT, Tree, Xattrs, acl, data_path,
    plain_xattrs::{has_acl, remove_acl, remove_inherited_acls},
};
use crate::{
    client::{ClientError, files::next_data},
    env::fs::{self, File},
};

/// The target of the warnings about what plain files have not got. Commands without a log show them too.
pub(crate) const LOSSES: &str = module_path!();
/// Longest target of a symbolic link.
const TARGET_BYTES_MAX: usize = 4096;

/// How the content of files gets out of the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Destroys the volume, and needs no space.
    Move,
    Copy,
    /// The same, into a directory that keeps its group and its ACLs, and is opened no wider.
    CopyBelow,
}

impl Content {
    /// A copy that does not open a directory which somebody has closed to other users.
    pub(crate) fn copy_to(directory: &Path) -> Self {
        let is_closed = |it: PathBuf| {
            has_acl(&it, acl::ACCESS) || fs::metadata(it).is_ok_and(|it| it.mode() & 0o055 != 0o055)
        };
        match fs::canonicalize(directory).is_ok_and(is_closed) {
            true => Self::CopyBelow,
            false => Self::Copy,
        }
    }
}

/// Creates the volume's files in the empty directory `to`, and returns their number; syncs nothing. Leaves out sockets, and what the
/// mount gave no effect: devices, the set-id bits of files, and privileged attributes.
pub(crate) fn export(
    volume: &Path,
    to: &Path,
    content: Content,
    only: &[PathBuf],
) -> Result<u64, ClientError> {
    let tree = Tree::load(volume)?.only(only)?;
    if tree.origin.is_none() && tree.entries().next().is_some() {
        return Err(ClientError::Refused {
            what: "write out the worker's files".into(),
            why:
                "`dos-cluster run` began to import them from an existing directory, but the import \
                 was not finished; the originals are on the host that began the import"
                    .into(),
        });
    }
    let mut made: HashMap<usize, PathBuf> = HashMap::new();
    let (mut directories, mut next) = (vec![(ROOT, to.to_owned())], 0);
    while let Some((parent, directory)) = directories.get(next).cloned() {
        next += 1;
        for name in tree.children(parent) {
            let path = directory.join(OsStr::from_bytes(&name.name));
            let inode = tree.inode(name.inode).expect("the tree was checked");
            let created = match (inode.kind(), made.get(&name.inode)) {
                (_, Some(first)) => fs::hard_link(first, &path),
                (FileType::Directory, _) => {
                    directories.push((name.inode, path.clone()));
                    fs::create_dir(&path)
                }
                (FileType::RegularFile | FileType::Symlink | FileType::Fifo, _) => {
                    made.insert(name.inode, path.clone());
                    create(inode, &volume.join(data_path(name.inode)), &path, content)
                }
                _ => Ok(()),
            };
            created.map_err(|e| ClientError::local("create", &path, e))?;
        }
    }
    let mut dropped = Dropped::default();
    // Directories come last: they may be read-only, and new entries change their times.
    for (number, path) in made.into_iter().chain(directories.into_iter().rev()) {
        let Some(mut inode) = tree.inode(number).copied() else {
            continue;
        };
        let failed = |e| ClientError::local("set the attributes of", &path, e);
        if number == ROOT && content == Content::CopyBelow {
            set_user(&inode, to).map_err(failed)?;
            close_like(to, to, (inode.mode, inode.group)).map_err(failed)?;
            continue;
        }

        let shown = Path::new(".").join(path.strip_prefix(to).unwrap_or(&path));
        if !set_owner(&inode, &path).map_err(failed)? {
            dropped.note_group(&shown, &mut inode.mode);
        }
        remove_inherited_acls(&inode, &path).map_err(failed)?;
        if let Some(set) = inode.set() {
            match fs::open(&volume.join(data_path(set))).and_then(|it| Xattrs::read(&it)) {
                Ok(xattrs) => dropped
                    .write(&path, &shown, &xattrs, &mut inode.mode)
                    .map_err(failed)?,
                // A host's copy may be all that is left, even after a power cut.
                Err(error) if content != Content::Move => {
                    dropped.note_unreadable(&shown, &mut inode.mode, &error)
                }
                Err(error) => return Err(failed(error)),
            }
        }
        set_mode_and_times(&inode, &path).map_err(failed)?;
    }
    dropped.notes().for_each(|note| tracing::warn!("{note}"));
    Ok(tree.files())
}

/// Closes an existing `directory` to the users who could not enter the volume's top directory, which had this mode and group. If
/// the directory is another user's, the entries of `content` are closed instead.
pub(crate) fn close_like(
    directory: &Path,
    content: &Path,
    (mode, group): (u32, u32),
) -> io::Result<()> {
    // Whoever could enter keeps the right to write: it reveals nothing.
    let kept = |bits: u32| if bits & 1 == 0 { 0 } else { bits & 7 | 2 };
    let of_group = if fs::metadata(directory)?.gid() == group {
        mode >> 3
    } else {
        mode
    };
    let allowed = kept(of_group) << 3 | kept(mode);
    if !fs::restrict(directory, allowed)? {
        for name in fs::list_dir(content)? {
            fs::restrict(&content.join(name), allowed)?;
        }
    }
    Ok(())
}

/// Gives a file the mode and the attributes of an `old` one that it replaces. Where the old one has
/// no ACL, the new one `keeps_acls` or loses them.
pub(crate) fn copy_permissions(old: &Path, new: &Path, keeps_acls: bool) -> io::Result<()> {
    let real = fs::canonicalize(old)?;
    let mut mode = fs::metadata(&real)?.mode();
    let mut dropped = Dropped::default();
    let xattrs = dropped.read(&real, &mut mode, None)?;
    if !keeps_acls {
        remove_acl(new, acl::ACCESS)?;
        remove_acl(new, acl::DEFAULT)?;
    } else if has_acl(new, acl::ACCESS) && !has_acl(&real, acl::ACCESS) {
        // The group's bits become the mask of the ACL that stays, and must not widen it.
        mode &= fs::metadata(new)?.mode() | !0o070;
    }

    dropped.write(new, old, &xattrs, &mut mode)?;
    dropped.notes().for_each(|note| tracing::warn!("{note}"));
    fs::set_mode(new, mode)
}

/// Gives a directory the extended attributes of an exported one whose content it takes. It keeps its mode.
pub(crate) fn copy_xattrs(from: &Path, to: &Path) -> io::Result<()> {
    let xattrs = Dropped::default().read(from, &mut 0, None)?;
    let mode = fs::metadata(to)?.mode();
    let mut dropped = Dropped::default();
    dropped.write(to, to, &xattrs, &mut { mode })?;
    dropped.notes().for_each(|note| tracing::warn!("{note}"));
    match fs::metadata(to)?.mode() == mode {
        true => Ok(()),
        false => fs::set_mode(to, mode),
    }
}

fn create(inode: &Inode, data: &Path, path: &Path, content: Content) -> io::Result<()> {
    match inode.kind() {
        FileType::Symlink => {
            let mut target = [0; TARGET_BYTES_MAX];
            let length = fs::read_at(&fs::open(data)?, &mut target, 0)?;
            Ok(rustix::fs::symlink(&target[..length], path)?)
        }
        FileType::Fifo => Ok(rustix::fs::mknodat(
            CWD,
            path,
            FileType::Fifo,
            Mode::RUSR,
            0,
        )?),
        _ if !fs::exists(data)? => fs::open_or_create_private(path).map(drop),
        _ if content == Content::Move => fs::rename_unsynced(data, path),
        _ => {
            let (from, to) = (fs::open(data)?, fs::open_or_create_private(path)?);
            to.set_len(from.metadata()?.len())?;
            read_data(&from, |at, block| fs::write_all_at(&to, block, at))
        }
    }
}

/// Calls `each` with the blocks of a file and their offsets; skips holes.
pub(crate) fn read_data(
    file: &File,
    mut each: impl FnMut(u64, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let (mut block, mut end) = (vec![0; 128 << 10], 0);
    while let Some(at) = next_data(file, end)
        && let length @ 1.. = fs::read_at(file, &mut block, at)?
    {
        each(at, &block[..length])?;
        end = at + length as u64;
    }
    Ok(())
}

/// Gives a directory of root to the inode's user, who needs to enter it. Its group stays.
fn set_user(inode: &Inode, path: &Path) -> io::Result<()> {
    let found = fs::metadata(path)?;
    if found.uid() == 0 {
        set_owner(
            &Inode {
                group: found.gid(),
                ..*inode
            },
            path,
        )?;
    }
    Ok(())
}

/// Returns whether the file has got its group.
fn set_owner(inode: &Inode, path: &Path) -> io::Result<bool> {
    // Only root may give files away, and in a container not to every user.
    let give = |user| match fs::give_to(path, user, inode.group) {
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput
            ) =>
        {
            Ok(false)
        }
        given => given.map(|()| true),
    };
    Ok(give(inode.user)? || give(fs::symlink_metadata(path)?.uid())?)
}

fn set_mode_and_times(inode: &Inode, path: &Path) -> io::Result<()> {
    match inode.kind() {
        FileType::Symlink => {}
        FileType::Directory => match fs::set_mode(path, inode.mode & 0o7777) {
            // systemd's `RestrictSUIDSGID`, which `DynamicUser` implies, forbids these bits.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied && inode.mode & 0o6000 != 0 => {
                tracing::warn!(
                    "not kept: the setgid or setuid bit of {path:?}, because this process may not set it"
                );
                fs::set_mode(path, inode.mode & 0o1777)?;
            }
            set => set?,
        },
        _ => fs::set_mode(path, inode.mode & 0o1777)?,
    }
    let times = Timestamps {
        last_access: inode.accessed,
        last_modification: inode.modified,
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}
