//! Converts between the types of a volume and those of FUSE.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{FileAttr, FileType, Generation, INodeNo, Mode, OpenFlags, ReplyAttr, ReplyEntry};
use rustix::fs::{FileType as Kind, OFlags, Timespec};

use super::{CACHED_FOR, DIRECTORY_CACHED_FOR};
use crate::{client::volume::format::Inode, run::volume::Stat};

pub(super) fn number(inode: INodeNo) -> usize {
    usize::try_from(inode.0).unwrap_or(0)
}

pub(super) fn open_flags(flags: OpenFlags) -> OFlags {
    OFlags::from_bits_retain(flags.0.cast_unsigned())
}

pub(super) fn typed(kind: FileType, permissions: Mode) -> u32 {
    let kind = match kind {
        FileType::RegularFile => Kind::RegularFile,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        FileType::NamedPipe => Kind::Fifo,
        FileType::Socket => Kind::Socket,
        FileType::CharDevice => Kind::CharacterDevice,
        FileType::BlockDevice => Kind::BlockDevice,
    };
    kind.as_raw_mode() | u32::from(permissions.bits())
}

/// No generation is needed, because a number is reused only after the kernel has forgotten it.
pub(super) fn entry(reply: ReplyEntry, stat: &Stat) {
    let generation = Generation(0);
    reply.entry_with_ttls(cached_for(stat), &CACHED_FOR, &attributes(stat), generation);
}

pub(super) fn attr(reply: ReplyAttr, stat: &Stat) {
    reply.attr(cached_for(stat), &attributes(stat));
}

fn cached_for(stat: &Stat) -> &'static Duration {
    match stat.inode.is_dir() {
        true => &DIRECTORY_CACHED_FOR,
        false => &CACHED_FOR,
    }
}

pub(super) fn attributes(stat: &Stat) -> FileAttr {
    let inode = &stat.inode;
    FileAttr {
        ino: INodeNo(stat.number as u64),
        size: stat.bytes,
        blocks: stat.blocks,
        atime: system_time(inode.accessed),
        mtime: system_time(inode.modified),
        ctime: system_time(inode.changed),
        crtime: UNIX_EPOCH,
        kind: file_type(inode),
        perm: (inode.mode & 0o7777) as u16,
        nlink: stat.links,
        uid: inode.user,
        gid: inode.group,
        rdev: inode.device,
        blksize: 4096,
        flags: 0,
    }
}

pub(super) fn file_type(inode: &Inode) -> FileType {
    match inode.kind() {
        Kind::RegularFile | Kind::Unknown => FileType::RegularFile,
        Kind::Directory => FileType::Directory,
        Kind::Symlink => FileType::Symlink,
        Kind::Fifo => FileType::NamedPipe,
        Kind::Socket => FileType::Socket,
        Kind::CharacterDevice => FileType::CharDevice,
        Kind::BlockDevice => FileType::BlockDevice,
    }
}

fn system_time(time: Timespec) -> SystemTime {
    let seconds = Duration::from_secs(time.tv_sec.unsigned_abs());
    let whole = if time.tv_sec < 0 {
        UNIX_EPOCH - seconds
    } else {
        UNIX_EPOCH + seconds
    };
    whole + Duration::from_nanos(time.tv_nsec.unsigned_abs())
}

pub(super) fn timespec(time: SystemTime) -> Timespec {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.try_into().unwrap_or_default(),
        Err(before) => -Timespec::try_from(before.duration()).unwrap_or_default(),
    }
}
