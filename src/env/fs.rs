//! Access to files and directories, with one interface for a real disk and a simulated one.
//!
//! Order rules of the simulated disk, which hold on a real one too: a file that was created, renamed or removed is so
//! only after [`sync_dir`] of its directory; its bytes are there only after a sync of the file. Sync the directory
//! before a renamed file is opened under its new name: the simulated disk binds a handle to a name.

use std::{ffi::OsString, io, os::unix::fs::FileExt, path::Path};

#[cfg(not(sim))]
use std::fs as disk;
#[cfg(sim)]
use turmoil::fs::shim::std::fs as disk;

pub use disk::{
    File, Metadata, OpenOptions, create_dir, metadata, read, remove_dir, symlink_metadata,
};
#[cfg(not(sim))]
pub use disk::{hard_link, remove_dir_all, remove_file};

#[cfg(sim)]
pub use super::linked::{hard_link, remove_dir_all, remove_file};

pub(crate) use super::private::{open_or_create_private, restrict};
pub(crate) use super::read_only::{move_tree, remove_tree};
#[cfg(feature = "server")]
pub(crate) use super::room::{inodes, name_shortage, take_quota_hit, taken_only_by};
#[cfg(feature = "server")]
pub use super::room::{is_full, set_aside, taken_by_all, taken_by_each, with_room};

/// The errors of a read that meets corruption. A bad sector gives `EIO`, and so does a wrong
/// checksum on Btrfs and ZFS. ext4 and XFS give the others for corrupt metadata.
#[cfg(feature = "server")]
pub(crate) const CORRUPT_READS: [rustix::io::Errno; 3] = {
    use rustix::io::Errno;
    [Errno::IO, Errno::BADMSG, Errno::UCLEAN]
};

#[cfg(feature = "server")]
pub(crate) fn is_bad_sector(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error).is_some_and(|code| CORRUPT_READS.contains(&code))
}

/// The errors of `stat`, `open` and `link` for a file whose metadata is corrupt.
#[cfg(feature = "server")]
pub(crate) const CORRUPT_METADATA: [rustix::io::Errno; 2] =
    [rustix::io::Errno::BADMSG, rustix::io::Errno::UCLEAN];

#[cfg(feature = "server")]
pub(crate) fn has_corrupt_metadata(error: &io::Error) -> bool {
    rustix::io::Errno::from_io_error(error).is_some_and(|code| CORRUPT_METADATA.contains(&code))
}

/// Resolves all links in a path; a simulated disk has none.
pub fn canonicalize(path: &Path) -> io::Result<std::path::PathBuf> {
    #[cfg(not(sim))]
    return disk::canonicalize(path);
    #[cfg(sim)]
    Ok(path.to_owned())
}

/// Reads the target of a symbolic link; a simulated disk has none.
pub fn read_link(path: &Path) -> io::Result<std::path::PathBuf> {
    #[cfg(not(sim))]
    return disk::read_link(path);
    #[cfg(sim)]
    {
        let _ = path;
        Err(io::ErrorKind::InvalidInput.into())
    }
}

/// Restricts a directory to its owner (mode 0700).
pub fn make_private(path: &Path) -> io::Result<()> {
    set_mode(path, 0o700)
}

/// Sets the permission bits of a file or directory; a simulated one has none.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    #[cfg(sim)]
    let _ = (path, mode);
    #[cfg(not(sim))]
    {
        use std::os::unix::fs::PermissionsExt;
        disk::set_permissions(path, disk::Permissions::from_mode(mode & 0o7777))?;
    }
    Ok(())
}

/// Whether this user may replace or move away an existing file or directory. That takes the right to write in the directory
/// around it, and where that one is sticky, like /tmp, owning one of both. Always true on a simulated disk.
pub fn may_replace(path: &Path) -> io::Result<bool> {
    #[cfg(not(sim))]
    {
        use std::os::unix::fs::MetadataExt;
        const STICKY: u32 = 0o1000;
        let directory = path.parent().unwrap_or(path);
        let (found, around) = (symlink_metadata(path)?, metadata(directory)?);
        let user = rustix::process::geteuid();
        let owns = user.is_root() || [found.uid(), around.uid()].contains(&user.as_raw());
        let writes = |path: &Path| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
        // A directory that moves gets another parent, which is written in it. Its owner may make it writable for that.
        let moves = !found.is_dir() || writes(path) || found.uid() == user.as_raw();
        Ok(writes(directory) && moves && (owns || around.mode() & STICKY == 0))
    }
    #[cfg(sim)]
    {
        let _ = path;
        Ok(true)
    }
}

/// Changes the owner and group of a file or directory, without following links; does nothing on a simulated disk.
pub fn give_to(path: &Path, user: u32, group: u32) -> io::Result<()> {
    #[cfg(sim)]
    let _ = (path, user, group);
    #[cfg(not(sim))]
    std::os::unix::fs::lchown(path, Some(user), Some(group))?;
    Ok(())
}

/// Creates a directory and its missing parents; only the directory itself is restricted to its owner (mode 0700). Does not change
/// an existing directory. Durable after [`sync_dir`] of the parent.
pub fn create_private_dir_all(path: &Path) -> io::Result<()> {
    if exists(path)? {
        return Ok(());
    }
    #[cfg(sim)]
    if let Some(parent) = path.parent() {
        settle_removals(parent)?;
    }
    disk::create_dir_all(path)?;
    match make_private(path) {
        // On many shares the options of the mount decide the mode.
        Err(error) if is_unsupported(&error) || error.kind() == io::ErrorKind::PermissionDenied => {
            Ok(())
        }
        set => set,
    }
}

/// Whether the file system does not offer an operation at all.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
    )
}

/// Creates a directory and its missing parents with the usual mode.
pub fn create_dir_all(path: &Path) -> io::Result<()> {
    disk::create_dir_all(path)
}

/// Creates a directory and its missing parents with the usual mode. All are durable on return,
/// also those that an interrupted call has created.
pub fn create_dir_all_synced(path: &Path) -> io::Result<()> {
    create_dirs_with(path, create_dir_all)
}

/// Like [`create_dir_all_synced`], with the modes of [`create_private_dir_all`].
#[cfg(feature = "server")]
pub(crate) fn create_private_dir_all_synced(path: &Path) -> io::Result<()> {
    create_dirs_with(path, create_private_dir_all)
}

/// Syncs each new directory's name before it creates the next one. `create` makes the last one.
fn create_dirs_with(path: &Path, create: fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let parent = parent_dir(path);
    if exists(path)? || parent == path {
        create(path)?;
        return finish_creation(path);
    }

    create_dir_all_synced(parent)?;
    create(path)?;
    sync_dir(parent)
}

/// Syncs the name of a directory whose creator may have been killed before it could. Such a
/// directory is still empty, so a directory in use costs no sync.
pub(crate) fn finish_creation(dir: &Path) -> io::Result<()> {
    match disk::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
        true => Ok(()),
        false => sync_found_dir(parent_dir(dir)),
    }
}

/// The directory that holds the name `path`. The root is its own parent.
pub(crate) fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        parent => parent.unwrap_or(path),
    }
}

/// Opens an existing file for reading.
pub fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).open(path)
}

/// Opens a file for reading and writing; creates an empty one if it does not exist. Keeps its content.
pub fn open_or_create(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
}

/// Opens a file for writing past the page cache; creates an empty one if it does not exist. Use this only where
/// [`takes_direct_io`] allows it, and write only whole blocks of [`BLOCK_BYTES`], from memory aligned to that size.
#[cfg(feature = "server")]
pub fn open_or_create_direct(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(false);
    #[cfg(not(sim))]
    {
        use std::os::unix::fs::OpenOptionsExt;
        options.custom_flags(rustix::fs::OFlags::DIRECT.bits().cast_signed());
    }
    options.open(path)
}

/// Whether files in this directory can be written past the page cache; not every file system supports it. Creates a file to find
/// out, and removes it. Returns false only if the file system refuses. If the disk is full or fails, opening the next file will
/// show that. A simulated disk has no page cache.
#[cfg(feature = "server")]
pub fn takes_direct_io(dir: &Path) -> bool {
    if cfg!(sim) {
        return false;
    }
    let probe = dir.join(".takes-direct-io");
    let opened = open_or_create_direct(&probe);
    // Some file systems accept the flag when opening, but then refuse every write.
    let room = vec![0; 2 * BLOCK_BYTES];
    let start = room.as_ptr().align_offset(BLOCK_BYTES);
    let block = room.get(start..start + BLOCK_BYTES).unwrap_or_default();
    let written = opened.and_then(|file| file.write_all_at(block, 0));
    let _ = remove_file(&probe); // at worst it is found again the next time
    !written.is_err_and(|error| is_unsupported(&error))
}

/// Alignment of everything that is written past the page cache, in the file and in memory.
pub const BLOCK_BYTES: usize = 4096;

/// How much room a file takes, holes not counted.
pub fn taken_bytes(found: &Metadata) -> u64 {
    #[cfg(not(sim))]
    {
        use std::os::unix::fs::MetadataExt;
        found.len().min(found.blocks() * 512)
    }
    #[cfg(sim)]
    found.len()
}

/// Whether the path exists.
pub fn exists(path: &Path) -> io::Result<bool> {
    #[cfg(not(sim))]
    {
        disk::exists(path)
    }
    #[cfg(sim)]
    {
        Ok(disk::exists(path))
    }
}

/// Gives a file that is still written to a second name (a hard link): what is written shows under both. Durable after [`sync_dir`].
#[cfg(feature = "server")]
pub fn link_growing(file: &Path, name: &Path) -> io::Result<()> {
    #[cfg(not(sim))]
    return hard_link(file, name);
    #[cfg(sim)]
    super::linked::link_growing(file, name)
}

/// Whether a file has more than one name (hard or symbolic link), so that writes to it show elsewhere too.
#[cfg(feature = "server")]
pub fn has_other_names(path: &Path) -> io::Result<bool> {
    #[cfg(not(sim))]
    {
        use std::os::unix::fs::MetadataExt;
        let found = symlink_metadata(path)?;
        Ok(found.nlink() > 1 || found.is_symlink())
    }
    #[cfg(sim)]
    {
        metadata(path)?;
        Ok(super::linked::has_other_names(path))
    }
}

/// The number of a file's hard links. A simulated disk does not count them.
#[cfg(feature = "server")]
pub(crate) fn count_names(path: &Path) -> io::Result<u64> {
    #[cfg(not(sim))]
    return Ok(std::os::unix::fs::MetadataExt::nlink(&metadata(path)?));
    #[cfg(sim)]
    metadata(path).map(|_| 1)
}

/// Whether two paths name the same file.
#[cfg(feature = "server")]
pub fn is_same_file(one: &Path, other: &Path) -> io::Result<bool> {
    #[cfg(not(sim))]
    {
        use std::os::unix::fs::MetadataExt;
        let (one, other) = (metadata(one)?, metadata(other)?);
        Ok((one.dev(), one.ino()) == (other.dev(), other.ino()))
    }
    #[cfg(sim)]
    {
        (metadata(one)?, metadata(other)?);
        Ok(super::linked::first_name(one) == super::linked::first_name(other))
    }
}

/// Renames a file, replacing one that has the new name. Atomic; durable after [`sync_dir`]. To replace a file's content use
/// `storage::crashsafe`, which does all the steps.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(sim)]
    if metadata(from)?.is_dir() {
        return rename_simulated_dir(from, to);
    }
    #[cfg_attr(
        not(sim),
        expect(clippy::disallowed_methods, reason = "env is the door to files")
    )]
    disk::rename(from, to)
}

/// Renames the open file at `temporary`, so that a crash leaves either the old file at `path` or all of this one. Durable after [`sync_dir`].
pub(crate) fn put_in_place(file: &File, temporary: &Path, path: &Path) -> io::Result<()> {
    // IMPORTANT: the content must be durable before the name is, or a crash leaves an empty file under it.
    file.sync_all()?;
    rename(temporary, path)
}

/// Makes removals durable before a name is used again. Otherwise the simulated disk would make the new directory durable without
/// the removal of the old one, which would then remove the new one.
#[cfg(sim)]
fn settle_removals(parent: &Path) -> io::Result<()> {
    if disk::exists(parent) {
        disk::sync_dir(parent)?;
    }
    Ok(())
}

/// Renames a directory on the simulated disk, which would leave its files behind: moves them one by one. A crash in between
/// leaves some of them under each name, but no directory entry for `to`, which is durable only after a sync of its parent.
#[cfg(sim)]
fn rename_simulated_dir(from: &Path, to: &Path) -> io::Result<()> {
    settle_removals(to.parent().unwrap_or(to))?;
    disk::sync_dir(from)?; // or what was renamed into it would be lost
    create_dir(to)?;
    for name in list_dir(from)? {
        disk::rename(from.join(&name), to.join(&name))?;
    }
    disk::sync_dir(to)?;
    remove_dir(from)
}

/// Renames a file whose bytes may not be durable yet. The simulated disk would lose them, even without a crash.
pub fn rename_unsynced(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(sim)]
    settle(from)?;
    rename(from, to)
}

/// Removes a file whose name may be used again before anything is durable. The simulated disk would give its bytes to the next one.
pub fn remove_unsynced(path: &Path) -> io::Result<()> {
    #[cfg(sim)]
    settle(path)?;
    remove_file(path)?;
    #[cfg(sim)]
    settle_removals(path.parent().unwrap_or(path))?;
    Ok(())
}

/// Sets the length of a file that may be read before it is durable. The simulated disk would read again what was cut off.
pub fn set_len_unsynced(file: &File, length: u64) -> io::Result<()> {
    file.set_len(length)?;
    #[cfg(sim)]
    file.sync_data()?;
    Ok(())
}

/// Makes the bytes of a simulated file durable.
#[cfg(sim)]
fn settle(path: &Path) -> io::Result<()> {
    match metadata(path)?.is_file() {
        true => open(path)?.sync_all(),
        false => Ok(()),
    }
}

/// Lists the names in a directory, sorted, so that nothing depends on a file system's order.
pub fn list_dir(path: &Path) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in disk::read_dir(path)? {
        names.push(entry?.file_name());
    }
    names.sort();
    #[cfg(sim)]
    super::linked::hide_removed(&mut names);
    Ok(names)
}

/// Lists a directory without `lost+found`, which a new file system has, and which only root may read.
#[cfg(feature = "server")]
pub(crate) fn list_content(path: &Path) -> io::Result<Vec<OsString>> {
    let mut names = list_dir(path)?;
    names.retain(|name| name != "lost+found");
    Ok(names)
}

/// Whether two directories are on different mounts, between which nothing can be renamed or linked. False if one is missing.
#[cfg(feature = "server")]
pub(crate) fn crosses_mounts(one: &Path, other: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxFlags, stat, statx};
    // A bind mount has the same device, and a subvolume the same mount.
    let place = |path: &Path| {
        let mount = statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID);
        Some((stat(path).ok()?.st_dev, mount.map_or(0, |it| it.stx_mnt_id)))
    };
    !cfg!(sim) && matches!((place(one), place(other)), (Some(one), Some(other)) if one != other)
}

/// Whether a directory is a mount point or a symbolic link: somebody has chosen its disk, so it is never moved or removed.
#[cfg(feature = "server")]
pub(crate) fn is_attached(dir: &Path) -> bool {
    read_link(dir).is_ok() || crosses_mounts(dir, &dir.join(".."))
}

/// Makes a symbolic link; a simulated disk has hard links only.
#[cfg(feature = "server")]
pub(crate) fn symlink(file: &Path, name: &Path) -> io::Result<()> {
    #[cfg(not(sim))]
    return std::os::unix::fs::symlink(canonicalize(file)?, name);
    #[cfg(sim)]
    hard_link(file, name)
}

/// Makes creations, renames and removals in a directory durable. Shares that cannot sync a directory leave that to their server.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    #[cfg(not(sim))]
    {
        super::task::waits::begin(path);
        match open(path)?.sync_all() {
            Err(error) if is_unsupported(&error) => Ok(()),
            synced => synced,
        }
    }
    #[cfg(sim)]
    {
        // Its only failure is a missing directory, for which it names no kind.
        disk::sync_dir(path).map_err(|error| io::Error::new(io::ErrorKind::NotFound, error))
    }
}

/// Syncs a directory in which a killed process may have left unsynced names. Skips a directory
/// that is missing, read-only or closed to this user.
pub(crate) fn sync_found_dir(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{NotFound, PermissionDenied, ReadOnlyFilesystem};
    sync_dir(path).or_else(|error| match error.kind() {
        NotFound | PermissionDenied | ReadOnlyFilesystem => Ok(()),
        _ => Err(error),
    })
}

/// Syncs a downloaded file, and removes it if that fails. Linux reports a failed write-back only
/// once and keeps the pages, so the next attempt would take the file for whole and durable.
#[cfg(feature = "server")]
pub(crate) fn sync_or_remove(file: &File, path: &Path) -> io::Result<()> {
    file.sync_all().inspect_err(|_| {
        if let Err(error) = remove_file(path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove a file whose sync failed");
        }
    })
}

/// Fills `buffer` from `offset` on, without moving a cursor. If the file ends before that, the error is `UnexpectedEof`.
pub fn read_exact_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    FileExt::read_exact_at(file, buffer, offset)
}

/// Reads from `offset` on, without moving a cursor; returns how many bytes there were, 0 only at the end.
pub fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    FileExt::read_at(file, buffer, offset)
}

/// Drops a file's clean pages from the page cache. A simulated disk has no page cache.
#[cfg(feature = "server")]
pub(crate) fn drop_cached(path: &Path) -> io::Result<()> {
    #[cfg(not(sim))]
    rustix::fs::fadvise(open(path)?, 0, None, rustix::fs::Advice::DontNeed)?;
    #[cfg(sim)]
    let _ = path;
    Ok(())
}

/// Gives the room of a part of a file back, which then reads as zeros. Does nothing where the file system cannot.
pub fn release(file: &File, from: u64, bytes: u64) -> io::Result<()> {
    #[cfg(not(sim))]
    if bytes > 0 {
        use rustix::{fs::FallocateFlags, io::Errno};
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let released = rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, hole, from, bytes));
        match released {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {}
            released => released?,
        }
    }
    #[cfg(sim)]
    let _ = (file, from, bytes);
    Ok(())
}

/// Whether [`release`] discards dirty pages in this directory, as ext4 does since Linux 6.15.
/// Elsewhere the kernel may write them first, and block the file meanwhile.
pub(crate) fn punches_without_writing(directory: &Path) -> bool {
    !cfg!(sim)
        && is_linux_since(6, 15)
        && rustix::fs::statfs(directory).is_ok_and(|it| it.f_type == EXT4)
}

pub(super) const EXT4: rustix::fs::FsWord = 0xef53;
pub(super) const XFS: rustix::fs::FsWord = 0x5846_5342;
pub(super) const BTRFS: rustix::fs::FsWord = 0x9123_683e;

/// Whether this directory's file system is known to write over a file's blocks, and not to copy them.
#[cfg(feature = "server")]
pub(crate) fn overwrites_in_place(directory: &Path) -> bool {
    !cfg!(sim) && rustix::fs::statfs(directory).is_ok_and(|it| [EXT4, XFS].contains(&it.f_type))
}

/// Writes all of `bytes` at `offset`, without moving a cursor. Durable after `sync_data`.
pub fn write_all_at(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    FileExt::write_all_at(file, bytes, offset)
}

/// Locks an open file exclusively, without waiting; returns false if another process (or another handle) has the lock. Held until
/// the file is closed, which a kill does too. Always succeeds in a simulation.
pub fn lock_exclusive(file: &File) -> io::Result<bool> {
    #[cfg(not(sim))]
    {
        match file.try_lock() {
            Ok(()) => Ok(true),
            Err(disk::TryLockError::WouldBlock) => Ok(false),
            Err(disk::TryLockError::Error(error)) => Err(error),
        }
    }
    #[cfg(sim)]
    {
        let _ = file;
        Ok(true)
    }
}

/// A locked file that is unlocked when this is dropped. Closing it is not enough: while another thread starts a program, the child
/// shares the lock.
#[derive(Debug)]
pub(crate) struct Locked(pub(crate) File);

impl Drop for Locked {
    fn drop(&mut self) {
        #[cfg(not(sim))]
        self.0.unlock().ok();
        #[cfg(sim)]
        let _ = &self.0;
    }
}

/// Like [`lock_exclusive`], but other readers may lock the file too, and it need not be open for writing.
#[cfg(feature = "server")]
pub(crate) fn lock_shared(file: &File) -> io::Result<bool> {
    #[cfg(not(sim))]
    return match file.try_lock_shared() {
        Ok(()) => Ok(true),
        Err(disk::TryLockError::WouldBlock) => Ok(false),
        Err(disk::TryLockError::Error(error)) => Err(error),
    };
    #[cfg(sim)]
    lock_exclusive(file)
}

/// Gives a file this length, and takes the room for it where the file system can do that beforehand. So a quota shows, too.
pub fn reserve(file: &File, length: u64) -> io::Result<()> {
    file.set_len(length)?;
    #[cfg(not(sim))]
    if length > 0 {
        use rustix::{fs::FallocateFlags, io::Errno};
        let taken = rustix::io::retry_on_intr(|| {
            rustix::fs::fallocate(file, FallocateFlags::empty(), 0, length)
        });
        match taken {
            Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => {}
            taken => taken?,
        }
    }
    Ok(())
}

/// A file system, for making everything on it durable in one go.
#[derive(Debug)]
pub struct FileSystem {
    #[cfg(not(sim))]
    directory: File,
}

impl FileSystem {
    /// Opens the file system that holds a directory. [`FileSystem::sync`] reports the writes that fail from now on.
    pub fn of(directory: &Path) -> io::Result<Self> {
        #[cfg(not(sim))]
        {
            let directory = open(directory)?;
            Ok(Self { directory })
        }
        #[cfg(sim)]
        {
            let _ = directory;
            Ok(Self {})
        }
    }

    /// Makes everything on it durable. Returns false if a write that failed may go unreported: then each file must be synced as
    /// well, which is quick after this.
    pub fn sync(&self) -> io::Result<bool> {
        #[cfg(not(sim))]
        {
            rustix::fs::syncfs(&self.directory)?;
            let kind = rustix::fs::fstatfs(&self.directory)?.f_type;
            // The number is that of tmpfs. Others may hold the failed writes of a file system below them.
            let is_known = matches!(kind, EXT4 | XFS | BTRFS | 0x0102_1994);
            Ok(is_known && is_linux_since(5, 8))
        }
        #[cfg(sim)]
        {
            Ok(false)
        }
    }
}

/// Whether the kernel has at least this version; false if that is not known.
pub(crate) fn is_linux_since(major: u32, minor: u32) -> bool {
    static RUNNING: std::sync::LazyLock<Option<(u32, u32)>> = std::sync::LazyLock::new(|| {
        let system = rustix::system::uname();
        let release = system.release().to_string_lossy();
        let mut numbers = release.split(|c: char| !c.is_ascii_digit());
        let mut number = || numbers.next()?.parse().ok();
        number().zip(number())
    });
    *RUNNING >= Some((major, minor))
}

/// Free space for an ordinary user, in bytes, on the file system that holds `path`. Unlimited on a simulated disk, and where the file
/// system does not tell.
pub fn available_bytes(path: &Path) -> io::Result<u64> {
    Ok(space(path)?.free)
}

/// The size of a file system, in bytes, and what is free of it for an ordinary user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// What an ordinary user can still write.
    pub free: u64,
    /// All of it.
    pub size: u64,
}

/// The space on the file system that holds `path`. Unlimited on a simulated disk, and where the file system does not tell.
pub fn space(path: &Path) -> io::Result<Space> {
    const UNLIMITED: Space = Space {
        free: u64::MAX,
        size: u64::MAX,
    };
    #[cfg(not(sim))]
    {
        let status = rustix::fs::statvfs(path)?;
        if status.f_blocks == 0 {
            return Ok(UNLIMITED);
        }
        Ok(Space {
            free: status.f_bavail.saturating_mul(status.f_frsize),
            size: status.f_blocks.saturating_mul(status.f_frsize),
        })
    }
    #[cfg(sim)]
    {
        let _ = path;
        Ok(UNLIMITED)
    }
}

/// The result of a removal, for which it is no failure that there was nothing to remove.
pub(crate) fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_private_directory_is_its_owners_alone() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        create_private_dir_all(&path).unwrap();
        assert_eq!(metadata(&path).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_lock_is_held_by_one_handle_at_a_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("LOCK");
        let first = open_or_create(&path).unwrap();
        let second = open_or_create(&path).unwrap();
        assert!(lock_exclusive(&first).unwrap());
        assert!(!lock_exclusive(&second).unwrap());
        drop(first);
        assert!(lock_exclusive(&second).unwrap());
        let _inherited = second.try_clone().unwrap();
        drop(Locked(second));
        assert!(lock_exclusive(&open_or_create(&path).unwrap()).unwrap());
    }

    #[test]
    fn missing_parents_are_made_with_a_directory_and_an_existing_one_is_left() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/c");
        create_dir_all_synced(&path).unwrap();
        open_or_create(&path.join("f")).unwrap();
        create_dir_all_synced(&path).unwrap();
        assert!(exists(&path.join("f")).unwrap());
        assert!(create_dir_all_synced(&path.join("f/g")).is_err());
    }

    #[test]
    fn names_come_sorted() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["c", "a", "b"] {
            open_or_create(&dir.path().join(name)).unwrap();
        }
        assert_eq!(list_dir(dir.path()).unwrap(), ["a", "b", "c"]);
    }

    #[test]
    fn a_file_with_two_names_takes_its_room_once() {
        let dir = tempfile::tempdir().unwrap();
        let (one, two) = (dir.path().join("a"), dir.path().join("b/c"));
        create_dir(dir.path().join("b")).unwrap();
        set_aside(&one, 1 << 20).unwrap();
        hard_link(&one, &two).unwrap();
        let taken = taken_by_all(dir.path()).unwrap();
        assert!((1 << 20..3 << 19).contains(&taken), "{taken}");
    }

    #[test]
    fn there_is_room_in_the_temporary_directory() {
        assert!(available_bytes(tempfile::tempdir().unwrap().path()).unwrap() > 0);
    }
}
