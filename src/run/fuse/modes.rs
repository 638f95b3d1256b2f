//! The rules for modes that the kernel leaves to the file system: what a new file inherits, and when the set-id bits go.

use std::{ffi::OsStr, io};

use fuser::{Mode, Owner, Request};
use rustix::{fs::FileType, thread::CapabilitySet};

use super::convert::typed;
use crate::{
    client::volume::format::{Inode, Xattrs},
    run::{
        live::Volume,
        processes::Status,
        volume::{Stat, now},
    },
};

const SET_USER_ID: u32 = 0o4000;
const SET_GROUP_ID: u32 = 0o2000;
const GROUP_EXECUTES: u32 = 0o010;

/// A file as the program asks for it.
pub(super) struct NewFile<'a> {
    pub(super) mode: u32,
    pub(super) umask: u32,
    pub(super) owner: Owner,
    pub(super) device: u32,
    /// That of a symbolic link.
    pub(super) target: &'a [u8],
}

impl NewFile<'_> {
    pub(super) fn new(kind: fuser::FileType, mode: Mode, umask: Mode, owner: Owner) -> Self {
        Self {
            mode: typed(kind, mode),
            umask: umask.bits().into(),
            owner,
            device: 0,
            target: &[],
        }
    }

    pub(super) fn create(
        &self,
        volume: &mut Volume,
        parent: usize,
        name: &OsStr,
    ) -> io::Result<Stat> {
        let directory = volume.inode(parent)?;
        let mut inode = Inode {
            user: self.owner.uid,
            group: self.owner.gid,
            device: self.device,
            ..Inode::new(self.mode, now())
        };
        if directory.mode & SET_GROUP_ID != 0 {
            inode.group = directory.group;
            if inode.is_dir() {
                inode.mode |= SET_GROUP_ID;
            }
        }
        let xattrs = match inode.kind() {
            FileType::Symlink => Xattrs::default(),
            _ => volume.xattrs(parent)?.inherit(&mut inode, self.umask),
        };
        let created = volume.create_with(parent, name, inode, self.target, xattrs)?;
        volume.hold(created)
    }
}

/// The same as [`drop_set_ids`], unless the caller is privileged.
pub(super) fn drop_set_ids_of_user(
    volume: &mut Volume,
    request: &Request,
    number: usize,
) -> io::Result<bool> {
    let has_any = volume.inode(number)?.mode & (SET_USER_ID | SET_GROUP_ID) != 0;
    Ok(has_any && !keeps_set_ids(request) && drop_set_ids(volume, request, number)?)
}

/// For a `chown`, and for a change of the content by an ordinary user. Returns whether the mode has changed.
pub(super) fn drop_set_ids(
    volume: &mut Volume,
    request: &Request,
    number: usize,
) -> io::Result<bool> {
    let old = volume.inode(number)?;
    let mut new = Inode {
        mode: old.mode & !SET_USER_ID,
        ..old
    };
    match old.mode & GROUP_EXECUTES {
        0 => drop_foreign_set_group(&mut new, request),
        _ => new.mode &= !SET_GROUP_ID,
    }
    let changes = new != old && !old.is_dir();
    if changes {
        volume.set_inode(number, new)?;
    }
    Ok(changes)
}

/// Drops the setgid bit unless the caller is in the file's group, or privileged.
pub(super) fn drop_foreign_set_group(inode: &mut Inode, request: &Request) {
    if inode.mode & SET_GROUP_ID == 0 || request.gid() == Some(inode.group) {
        return;
    }
    // Most requests do not carry the kernel's verdict, and `/proc` hides some callers. A directory then
    // keeps the bit, which grants nothing that it did not grant before.
    let is_member =
        Status::of_caller(request.pid()).map_or(inode.is_dir(), |it| it.is_in_group(inode.group));
    if !is_member && !keeps_set_ids(request) {
        inode.mode &= !SET_GROUP_ID;
    }
}

fn keeps_set_ids(request: &Request) -> bool {
    is_capable(request, CapabilitySet::FSETID)
}

pub(super) fn is_administrator(request: &Request) -> bool {
    is_capable(request, CapabilitySet::SYS_ADMIN)
}

/// Only root counts, because any user has all capabilities in a namespace of their own. Root in a container lacks some.
fn is_capable(request: &Request, capability: CapabilitySet) -> bool {
    request.uid() == Some(0)
        && Status::of_caller(request.pid()).is_none_or(|it| it.is_capable(capability))
}
