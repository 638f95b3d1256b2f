//! The requests for extended attributes. The kernel checks who may make them, and removes `security.capability` when a file changes.

use std::io;

use fuser::{ReplyXattr, Request, XattrFlags};
use rustix::io::Errno;

use super::modes;
use crate::{
    client::volume::format::{Inode, Xattrs, acl},
    run::{live::Volume, volume::now},
};

pub(super) fn get(volume: &mut Volume, number: usize, name: &[u8]) -> io::Result<Vec<u8>> {
    let mode = volume.inode(number)?.mode;
    // `ls -l` asks for the label of every file, unless the file system says that it has no labels.
    let missing = match name {
        b"security.selinux" => Errno::OPNOTSUPP,
        _ => Errno::NODATA,
    };
    Ok(volume.xattrs(number)?.get(name, mode).ok_or(missing)?)
}

pub(super) fn list(volume: &mut Volume, request: &Request, number: usize) -> io::Result<Vec<u8>> {
    let xattrs = volume.xattrs(number)?;
    let is_trusted = |name: &[u8]| name.starts_with(b"trusted.");
    let shows_all = xattrs.names().any(is_trusted) && modes::is_administrator(request);
    let shown = xattrs.names().filter(|it| shows_all || !is_trusted(it));
    Ok(shown
        .flat_map(|name| name.iter().copied().chain([0]))
        .collect())
}

pub(super) fn set(
    volume: &mut Volume,
    request: &Request,
    number: usize,
    name: &[u8],
    value: &[u8],
    flags: XattrFlags,
) -> io::Result<()> {
    change(volume, number, |inode, xattrs| {
        let exists = xattrs.names().any(|it| it == name);
        xattrs.set(name, value, &mut inode.mode)?;
        if name == acl::ACCESS {
            modes::drop_foreign_set_group(inode, request);
        }
        match exists {
            true if flags.contains(XattrFlags::XATTR_CREATE) => Err(Errno::EXIST.into()),
            false if flags.contains(XattrFlags::XATTR_REPLACE) => Err(Errno::NODATA.into()),
            _ => Ok(()),
        }
    })
}

pub(super) fn remove(volume: &mut Volume, number: usize, name: &[u8]) -> io::Result<()> {
    change(volume, number, |_, xattrs| {
        match xattrs.remove(name) || acl::is_acl(name) {
            true => Ok(()),
            false => Err(Errno::NODATA.into()),
        }
    })
}

fn change(
    volume: &mut Volume,
    number: usize,
    edit: impl FnOnce(&mut Inode, &mut Xattrs) -> io::Result<()>,
) -> io::Result<()> {
    let mut inode = volume.inode(number)?;
    let mut xattrs = Xattrs::clone(&*volume.xattrs(number)?);
    edit(&mut inode, &mut xattrs)?;
    inode.changed = now();
    volume.set_inode_with(number, inode, xattrs)
}

/// A caller without `room` asks for the size.
pub(super) fn answer(reply: ReplyXattr, room: u32, bytes: &[u8]) {
    match u32::try_from(bytes.len()) {
        Ok(size) if room == 0 => reply.size(size),
        Ok(size) if size <= room => reply.data(bytes),
        _ => reply.error(fuser::Errno::ERANGE),
    }
}
