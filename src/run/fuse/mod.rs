//! Answers the kernel's requests from a [`Volume`].
//!
//! The kernel's cache is write-through, so changes arrive in the program's order. Nobody else changes the files, so that cache
//! stays valid. Locks stay in the kernel. It also turns `O_SYNC` into an `fsync`, and the default answer ENOSYS into the usual errno.

mod convert;
mod modes;
mod opens;
mod reads;
mod unanswered;
mod xattrs;

use std::{
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    InitFlags, KernelConfig, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext, SetAttr, TimeOrNow, Whence,
    WriteFlags, XattrFlags,
};
use rustix::fs::OFlags;

use super::{
    links,
    live::{Access, LiveVolume, Volume, Wait, Waited},
    rhythm::Rhythm,
    usage::Usage,
    volume::{Stat, Undo, now},
};
use crate::{
    client::volume::format::{Inode, ROOT, Xattrs},
    domain::Offset,
    env::sync::Mutex,
    planted::{self, Bug},
};
use convert::{attr, attributes, entry, file_type, number, open_flags, timespec};
use modes::NewFile;
pub(super) use opens::Opens;
use opens::{PLAIN, SYNCED};
use reads::Read;
pub(super) use reads::Reads;
pub(super) use unanswered::Unanswered;

const CACHED_FOR: Duration = Duration::from_hours(24 * 365);
/// For the attributes of a directory. The kernel needs them to follow a path, so it soon notices a mount whose `run` has ended. It would
/// otherwise go on serving cached files, while another host changes them.
const DIRECTORY_CACHED_FOR: Duration = Duration::from_millis(100);
/// Below `COMPARED_BYTES`, so every comparison of two journals includes a record's header.
const WRITE_BYTES_MAX: u32 = 512 << 10;

#[derive(Debug)]
pub(super) struct Requests {
    pub(super) live: Arc<LiveVolume>,
    pub(super) opens: Opens,
    /// Then a sync is neither noted nor awaited, so no change of names counts as a commit either.
    pub(super) syncs_at_gate: bool,
    pub(super) is_unmounted: Arc<AtomicBool>,
    pub(super) rhythm: Mutex<Rhythm>,
    pub(super) usage: Arc<Usage>,
    pub(super) unanswered: Unanswered,
    pub(super) reads: Reads,
    /// The mount's path, if links to directories outside it are refused.
    pub(super) confines_links_to: Option<PathBuf>,
}

/// Answers with the error, or with `$ok`.
macro_rules! answer {
    ($reply:ident, $result:expr, $value:pat => $ok:expr) => {
        match $result {
            Ok($value) => $ok,
            Err(error) => $reply.error(Errno::from(error)),
        }
    };
}

/// Makes a change for which the kernel has `$locked` an inode, and answers when the backlog has room. A wait that is given up is no error:
/// the change stays.
macro_rules! change {
    ($self:ident, $request:ident, $locked:ident, $reply:ident, $work:expr, $value:pat => $ok:expr) => {
        answer!($reply, $self.live.change($work), ($value, room) => $self.live.when_durable(wait($request, $locked, room), move |_| $ok))
    };
}

/// Refuses a bad name of an attribute. That is the caller's mistake, and so is not logged.
macro_rules! check_name {
    ($reply:ident, $name:ident) => {
        if let Err(error) = Xattrs::check_name($name.as_bytes()) {
            return $reply.error(Errno::from(error));
        }
    };
}

fn wait(request: &Request, locked: INodeNo, end: Offset) -> Wait {
    Wait {
        end,
        caller: request.pid(),
        locked: number(locked),
        undo: None,
    }
}

fn access(request: &Request, inode: INodeNo) -> Access {
    Access {
        inode: number(inode),
        thread: request.pid(),
    }
}

/// The end of a commit in the journal, and how to take it back.
type Commit = (Offset, Undo);

impl Requests {
    /// The directory outside the mount to which a new link in `parent` would lead, unless that is allowed.
    fn outside_directory(&self, parent: INodeNo, target: &Path) -> Option<PathBuf> {
        let top = self.confines_links_to.as_ref()?;
        let below = self.live.with(|volume| Ok(volume.path_of(number(parent))));
        let parent = top.join(below.ok()?.unwrap_or_default());
        links::outside_directory(top, &parent.join(target))
    }

    /// Hides the coming change of an inode's length or links, until its request is answered.
    fn hide(
        &self,
        volume: &Volume,
        inode: Option<usize>,
    ) -> io::Result<Option<unanswered::Hidden>> {
        inode
            .map(|it| Ok(self.unanswered.hide(volume.stat(it)?)))
            .transpose()
    }

    fn forget_attributes(&self, inode: INodeNo) {
        if let Some(kernel) = self.live.intake.kernel.get() {
            kernel.forget_attributes(number(inode));
        }
    }

    /// Changes the names in `parent`. If that is a commit, it waits and fails like an `fsync`.
    fn change_names<T: Send + 'static>(
        &self,
        request: &Request,
        parent: INodeNo,
        work: impl FnOnce(&mut Volume) -> io::Result<(T, Option<Commit>)>,
        answer: impl FnOnce(io::Result<T>) + Send + 'static,
    ) {
        match self.live.change(work) {
            Err(error) => answer(Err(error)),
            Ok(((value, None), room)) => self
                .live
                .when_durable(wait(request, parent, room), |_| answer(Ok(value))),
            Ok(((value, Some((end, undo))), _)) => {
                let wait = Wait {
                    undo: Some(undo),
                    ..wait(request, parent, end)
                };
                self.live
                    .when_durable(wait, |waited| answer(kept(waited).map(|()| value)));
            }
        }
    }
}

/// Whether a change that can be taken back has stayed.
fn kept(waited: Waited) -> io::Result<()> {
    match waited {
        Waited::Durable | Waited::Killed => Ok(()),
        Waited::GivenUp(errno) => Err(errno.into()),
    }
}

impl Filesystem for Requests {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        self.opens.adapt_to(config.capabilities());
        // A default ACL replaces the umask. Without the last flag the kernel asks for `security.capability` before every write.
        let wanted = InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2;
        let added = config.add_capabilities(wanted & config.capabilities());
        added.map_err(|_| io::ErrorKind::Unsupported)?;
        // With this, the parts of one large direct write could arrive out of order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        config
            .set_max_background(reads::CONCURRENT_MAX)
            .map_err(|_| io::ErrorKind::InvalidInput)?;
        config
            .set_max_write(WRITE_BYTES_MAX)
            .map(drop)
            .map_err(|_| io::ErrorKind::InvalidInput.into())
    }

    fn destroy(&self) {
        self.is_unmounted.store(true, Ordering::Relaxed);
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self
            .live
            .with(|volume| match volume.lookup(number(parent), name) {
                // Unlike the error, inode 0 lets the kernel remember that the name is missing.
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Stat {
                    number: 0,
                    ..volume.stat(number(parent))?
                }),
                found => Ok(self.unanswered.shown(volume.hold(found?)?)),
            });
        answer!(reply, found, stat => entry(reply, &stat));
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        let forget = |volume: &mut Volume| {
            volume.forget(number(inode), lookups);
            Ok(())
        };
        self.live.with(forget).ok();
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let found = self
            .live
            .with(|volume| Ok(self.unanswered.shown(volume.stat(number(inode))?)));
        answer!(reply, found, stat => attr(reply, &stat));
    }

    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        drops_set_ids: bool,
        reply: ReplyAttr,
    ) {
        let number = number(inode);
        let SetAttr {
            mode,
            uid: user,
            gid: group,
            size,
            atime: accessed,
            mtime: modified,
            ..
        } = changes;
        // `chown(-1, -1)` names no change, and the kernel has not checked who calls it. The same
        // request comes before a write or an `fallocate`, which drop the set-id bits themselves.
        let is_empty = mode.is_none()
            && user.or(group).is_none()
            && size.is_none()
            && accessed.or(modified).is_none();
        let set = |volume: &mut Volume| {
            if drops_set_ids {
                modes::drop_set_ids(volume, request, number)?;
            } else if is_empty && request.uid() == Some(volume.inode(number)?.user) {
                modes::drop_set_ids_of_user(volume, request, number)?;
            }
            if let Some(size) = size {
                volume.set_len(number, size)?;
            }
            let (old, changed) = (volume.inode(number)?, now());
            let time = |time| match time {
                TimeOrNow::Now => changed,
                TimeOrNow::SpecificTime(time) => timespec(time),
            };
            let new = Inode {
                mode: mode.map_or(old.mode, |mode| {
                    old.kind().as_raw_mode() | u32::from(mode.bits())
                }),
                user: user.unwrap_or(old.user),
                group: group.unwrap_or(old.group),
                accessed: accessed.map_or(old.accessed, time),
                modified: modified.map_or(old.modified, time),
                ..old
            };
            // A plain truncation is done, and must not fail any more. `tar` and SQLite give each new file the owner that it has.
            match new == old {
                true => volume.touch(number, false),
                false => volume.set_inode(number, Inode { changed, ..new })?,
            }
            volume.stat(number)
        };
        change!(self, request, inode, reply, set, stat => attr(reply, &stat));
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        self.read(request, inode, PLAIN, 0, 4096, OpenFlags(0), None, reply);
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        device: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewFile {
            device,
            ..NewFile::new(kind, mode, umask, owner)
        };
        let make = |volume: &mut Volume| new.create(volume, number(parent), name);
        change!(self, request, parent, reply, make, stat => entry(reply, &stat));
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let new = NewFile::new(FileType::Directory, mode, umask, owner);
        let make = |volume: &mut Volume| new.create(volume, number(parent), name);
        change!(self, request, parent, reply, make, stat => entry(reply, &stat));
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if let Some(outside) = self.outside_directory(parent, target) {
            tracing::warn!(
                "refused the symbolic link {name:?} to {outside:?}, because the cluster would not get \
                 what the program writes there; keep that data in the mount, or give `run` \
                 --allow-outside-links"
            );
            return reply.error(Errno::EPERM);
        }
        let mode = Mode::S_IRWXU | Mode::S_IRWXG | Mode::S_IRWXO;
        let new = NewFile {
            target: target.as_os_str().as_bytes(),
            ..NewFile::new(FileType::Symlink, mode, Mode::empty(), owner)
        };
        let make = |volume: &mut Volume| new.create(volume, number(parent), name);
        change!(self, request, parent, reply, make, stat => entry(reply, &stat));
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.usage.note_open(request.pid(), true);
        let new = NewFile::new(FileType::RegularFile, mode, umask, owner);
        let make = |volume: &mut Volume| {
            let stat = new.create(volume, number(parent), name)?;
            Ok((attributes(&stat), self.opens.open(volume, stat.number)))
        };
        let flags = FopenFlags::FOPEN_KEEP_CACHE;
        change!(self, request, parent, reply, make, (file, handle) => reply.created(&CACHED_FOR, &file, Generation(0), handle, flags));
    }

    fn link(
        &self,
        request: &Request,
        inode: INodeNo,
        parent: INodeNo,
        name: &OsStr,
        reply: ReplyEntry,
    ) {
        let inode = number(inode);
        let link = |volume: &mut Volume| {
            volume.link(inode, number(parent), name)?;
            let commit = volume.is_commit(inode, request.pid(), false).then(|| {
                let entry = (number(parent), name.into());
                (volume.journal().send(), Undo::Link { inode, entry })
            });
            Ok((volume.hold(inode)?, commit))
        };
        let answer = |linked| answer!(reply, linked, stat => entry(reply, &stat));
        self.change_names(request, parent, link, answer);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let unlink = |volume: &mut Volume| {
            let inode = volume.lookup(number(parent), name)?;
            let is_commit = volume.is_commit(inode, request.pid(), false);
            let hidden = self.hide(volume, is_commit.then_some(inode))?;
            volume.unlink(number(parent), name)?;
            let commit = is_commit.then(|| {
                volume.announce_removal(inode);
                let entry = (number(parent), name.into());
                (volume.journal().send(), Undo::Unlink { inode, entry })
            });
            Ok((hidden, commit))
        };
        let answer = |removed: io::Result<_>| answer!(reply, removed.map(drop), () => reply.ok());
        self.change_names(request, parent, unlink, answer);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.unlink(request, parent, name, reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let is_exchange = flags == RenameFlags::RENAME_EXCHANGE;
        if !is_exchange && !RenameFlags::RENAME_NOREPLACE.contains(flags) {
            return reply.error(Errno::EINVAL);
        }
        let (from, to) = ((number(parent), name), (number(new_parent), new_name));
        let rename = |volume: &mut Volume| {
            let inode = volume.lookup(from.0, from.1)?;
            let replaced = volume.lookup(to.0, to.1).ok();
            let is_commit = [inode]
                .into_iter()
                .chain(replaced)
                .any(|it| volume.is_commit(it, request.pid(), true));
            let hidden = self.hide(volume, replaced.filter(|_| is_commit && !is_exchange))?;
            match is_exchange {
                true => volume.exchange(from, to)?,
                false => volume.rename(from, to, flags.is_empty())?,
            }
            let commit = is_commit.then(|| {
                replaced.inspect(|it| volume.announce_removal(*it));
                let undo = Undo::Rename {
                    inode,
                    from: (from.0, from.1.into()),
                    to: (to.0, to.1.into()),
                    replaced,
                };
                (volume.journal().send(), undo)
            });
            Ok((hidden, commit))
        };
        let answer = |moved: io::Result<_>| answer!(reply, moved.map(drop), () => reply.ok());
        self.change_names(request, parent, rename, answer);
    }

    fn open(&self, request: &Request, inode: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let writes = open_flags(flags).intersects(OFlags::RWMODE);
        self.usage.note_open(request.pid(), writes);
        if !self.opens.are_needed && self.usage.is_used() {
            return reply.error(Errno::ENOSYS);
        }
        let opened = self
            .live
            .with(|volume| Ok(self.opens.open(volume, number(inode))));
        answer!(reply, opened, handle => reply.opened(handle, FopenFlags::FOPEN_KEEP_CACHE));
    }

    /// The kernel sends this when the last mapping is gone too, and its pages are written.
    fn release(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let release = |volume: &mut Volume| {
            volume.close(number(inode));
            Ok(())
        };
        self.live.with(release).ok();
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        opened: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = Read {
            inode: number(inode),
            offset,
            bytes: size as usize,
            is_direct: open_flags(opened).contains(OFlags::DIRECT),
        };
        self.reads.serve(&self.live, read, reply);
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        flags: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let is_mapped = flags.contains(WriteFlags::FUSE_WRITE_CACHE);
        let by = access(request, inode);
        let writing = self
            .live
            .intake
            .take_write((!is_mapped).then_some(number(inode)));
        let written = self.live.change(|volume| {
            if flags.contains(WriteFlags::FUSE_WRITE_KILL_SUIDGID)
                && modes::drop_set_ids(volume, request, number(inode))?
            {
                self.forget_attributes(inode);
            }
            let length = volume.length(number(inode))?;
            let extends = offset + data.len() as u64 > length && !is_mapped;
            let hidden = extends.then(|| self.unanswered.hide_length(number(inode), length));
            let from = volume.journal().end();
            let bytes = volume.write(number(inode), offset, data)?;
            // The kernel would not notice that mapped pages were written in part.
            if bytes < data.len() && is_mapped {
                return Err(rustix::io::Errno::NOSPC.into());
            }
            if let Some(commit) = self.rhythm.lock().wrote(number(inode)) {
                send(volume, inode, commit.only_data);
            }
            if handle == SYNCED {
                volume.commits.note_sync(number(inode), request.pid());
            }
            // The kernel keeps a file locked during a write that extends it.
            let undo = (offset + bytes as u64 > length && !is_mapped).then_some(Undo::Write {
                inode: number(inode),
                length,
            });
            let is_synced = handle == SYNCED;
            // Nobody waits for the kernel's writeback of mapped pages, except a sync.
            let delay = (!is_synced && !is_mapped)
                .then(|| self.live.note_write(by, from, volume.journal()))
                .flatten();
            let synced = is_synced.then(|| volume.journal().send());
            Ok((bytes, synced, delay, undo, hidden))
        });
        drop(writing);
        answer!(reply, written, ((bytes, synced, delay, undo, hidden), room) => {
            let sync = synced.map(|_| self.live.note_sync(by));
            let wait = Wait { undo, ..wait(request, inode, synced.unwrap_or(room)) };
            self.live.when_delayed_and_durable(delay, wait, move |waited| {
                drop((hidden, sync));
                answer!(reply, kept(waited), () => reply.written(u32::try_from(bytes).unwrap_or(0)));
            });
        });
    }

    fn fsync(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        only_data: bool,
        reply: ReplyEmpty,
    ) {
        let sent = self.live.with(|volume| {
            if let Some(failure) = volume.journal().failure() {
                return Err(io::Error::other(failure));
            }
            if self.syncs_at_gate {
                note_times(volume, inode, only_data);
                return Ok(None);
            }
            self.rhythm.lock().synced(number(inode), only_data);
            let end = send(volume, inode, only_data);
            volume.commits.note_sync(number(inode), request.pid());
            Ok(Some(end))
        });
        if planted::has(Bug::FsyncReturnsEarly) {
            return reply.ok();
        }
        answer!(reply, sent, end => {
            let sync = self.live.note_sync(access(request, inode));
            let Some(end) = end else { return reply.ok() };
            self.live.when_durable(wait(request, inode, end), |waited| {
                drop(sync);
                match waited {
                    Waited::Durable => reply.ok(),
                    Waited::Killed => reply.error(Errno::EIO),
                    Waited::GivenUp(errno) => reply.error(io::Error::from(errno).into()),
                }
            });
        });
    }

    /// IMPORTANT: after the default answer the kernel would report success without asking.
    fn fsyncdir(
        &self,
        request: &Request,
        inode: INodeNo,
        handle: FileHandle,
        only_data: bool,
        reply: ReplyEmpty,
    ) {
        self.fsync(request, inode, handle, only_data, reply);
    }

    /// `.` and `..` have the positions 0 and 1, an entry has its slot plus 2.
    ///
    /// IMPORTANT: the kernel must not cache listings. Of two that overlap, the later one could get the entries of the earlier one.
    fn readdir(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let (directory, from) = (number(inode), usize::try_from(offset).unwrap_or(usize::MAX));
        let listed = self.live.with(|volume| {
            let parent = volume.name_of(directory).map_or(ROOT, |name| name.parent);
            let dots = [(0, directory, &b"."[..]), (1, parent, b"..")]
                .into_iter()
                .skip(from);
            let entries = volume.list(directory, from.saturating_sub(2));
            for (position, number, name) in
                dots.chain(entries.map(|(slot, it)| (slot + 2, it.inode, &*it.name)))
            {
                let (kind, next) = (file_type(&volume.inode(number)?), position as u64 + 1);
                if reply.add(INodeNo(number as u64), next, kind, OsStr::from_bytes(name)) {
                    break;
                }
            }
            Ok(())
        });
        answer!(reply, listed, () => reply.ok());
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        answer!(reply, self.live.with(|volume| volume.space()), disk => {
            let block = u32::try_from(disk.f_frsize).unwrap_or(u32::MAX);

            reply.statfs(disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree, block, 255, block);
        });
    }

    fn getxattr(&self, _: &Request, inode: INodeNo, name: &OsStr, room: u32, reply: ReplyXattr) {
        check_name!(reply, name);
        let found = self
            .live
            .with(|volume| xattrs::get(volume, number(inode), name.as_bytes()));
        answer!(reply, found, value => xattrs::answer(reply, room, &value));
    }

    fn listxattr(&self, request: &Request, inode: INodeNo, room: u32, reply: ReplyXattr) {
        let found = self
            .live
            .with(|volume| xattrs::list(volume, request, number(inode)));
        answer!(reply, found, names => xattrs::answer(reply, room, &names));
    }

    fn setxattr(
        &self,
        request: &Request,
        inode: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        check_name!(reply, name);
        let set = |volume: &mut Volume| {
            xattrs::set(
                volume,
                request,
                number(inode),
                name.as_bytes(),
                value,
                flags,
            )
        };
        change!(self, request, inode, reply, set, () => reply.ok());
    }

    fn removexattr(&self, request: &Request, inode: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        check_name!(reply, name);
        let remove = |volume: &mut Volume| xattrs::remove(volume, number(inode), name.as_bytes());
        change!(self, request, inode, reply, remove, () => reply.ok());
    }

    fn fallocate(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        bytes: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        if !FallocateFlags::FALLOC_FL_KEEP_SIZE.contains(mode) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let allocate = |volume: &mut Volume| {
            if modes::drop_set_ids_of_user(volume, request, number(inode))? {
                self.forget_attributes(inode);
            }
            volume.allocate(number(inode), offset, bytes, !mode.is_empty())
        };
        change!(self, request, inode, reply, allocate, () => reply.ok());
    }

    fn lseek(
        &self,
        _: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let found = self.live.with(|volume| match whence {
            Whence::Data => volume.seek_data(number(inode), offset),
            _ => volume.seek_hole(number(inode), offset),
        });
        answer!(reply, found, at => reply.offset(at));
    }
}

/// Starts to send what an `fsync` of a file must wait for; returns its end.
fn send(volume: &mut Volume, inode: INodeNo, only_data: bool) -> Offset {
    note_times(volume, inode, only_data);
    volume.journal().send()
}

fn note_times(volume: &mut Volume, inode: INodeNo, only_data: bool) {
    if !only_data {
        // On a full disk the times come later: the data matters more.
        volume.write_times(number(inode)).ok();
    }
}
