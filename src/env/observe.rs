//! Reads files that other code writes, without disturbing it, and tells whether their timestamps
//! will show the next change. This always uses the real disk.

use std::{
    ffi::OsStr,
    fs::{File, Metadata},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, MetadataExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    fs::{FsWord, Mode, OFlags, SeekFrom},
    time::{ClockId, clock_gettime},
};

use super::fs::{BTRFS, EXT4, XFS};
#[cfg(not(sim))]
use super::sys::{has_no_writer, use_own_descriptors};

/// ext4, XFS and Btrfs update a file's ctime at the first write through each new mapping. tmpfs
/// does not, and overlayfs hides the mappings of a file that was closed.
const TRUSTED_FILE_SYSTEMS: [FsWord; 3] = [EXT4, XFS, BTRFS];

/// A shorter file is read a second time faster than it is made steady.
const STEADIED_BYTES_MIN: u64 = 16 << 20;

/// The part of a file's metadata that a change of its content usually changes too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) inode: (u64, u64),
    pub(crate) length: u64,
    pub(crate) mtime: (i64, i64),
    pub(crate) ctime: (i64, i64),
}

impl Stamp {
    pub(crate) fn of(found: &Metadata) -> Self {
        Self {
            inode: (found.dev(), found.ino()),
            length: found.len(),
            mtime: (found.mtime(), found.mtime_nsec()),
            ctime: (found.ctime(), found.ctime_nsec()),
        }
    }
}

/// A file that is open for reading.
#[derive(Debug)]
pub(crate) struct Observed {
    file: File,
    pub(crate) stamp: Stamp,
    /// Whether any later change of the content is certain to change the stamp.
    pub(crate) is_settled: bool,
    /// Whether that holds for every write that begins later. One that is under way may go unnoticed.
    pub(crate) is_steady: bool,
    is_sparse: bool,
}

impl Observed {
    /// Follows no link, and does not wait for the writer of a pipe. With `steadies`, a large file
    /// is made steady if that is possible, so that it need not be read twice.
    pub(crate) fn open(path: &Path, steadies: bool) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let is_trusted = TRUSTED_FILE_SYSTEMS.contains(&rustix::fs::fstatfs(&file)?.f_type);
        let before = Stamp::of(&file.metadata()?);
        let steadies = steadies && is_trusted && before.length >= STEADIED_BYTES_MIN;
        if steadies {
            await_tick_after(before.ctime);
        }

        // IMPORTANT: the order matters. A writer that comes after the test for writers gets a ctime
        // of at least `now`. A writer that has a mapping already may change no timestamp at all,
        // until a sync has made the mapped pages read-only again.
        let now = coarse_now();
        let is_quiet = is_trusted && has_no_writer(&file);
        let is_watched = is_quiet || steadies && file.sync_data().is_ok();
        let found = file.metadata()?;

        // With small inodes, ext4 stores only whole seconds.
        let stamp = Stamp::of(&found);
        let is_old = stamp.ctime.1 != 0 && stamp.ctime < now;
        Ok(Self {
            file,
            stamp,
            is_settled: is_quiet && is_old,
            is_steady: is_watched && is_old,
            is_sparse: found.blocks().saturating_mul(512) < found.len(),
        })
    }

    /// Skips the hole at `at`, if there is one. Returns the file's length if no data follows.
    pub(crate) fn next_data(&self, at: u64) -> u64 {
        if !self.is_sparse {
            return at;
        }
        match rustix::fs::seek(&self.file, SeekFrom::Data(at)) {
            Err(rustix::io::Errno::NXIO) => self.stamp.length,
            found => found.unwrap_or(at).min(self.stamp.length),
        }
    }

    pub(crate) fn read_exact_at(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, at)
    }
}

/// The clock of the files' timestamps.
pub(crate) fn coarse_now() -> (i64, i64) {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    (now.tv_sec, now.tv_nsec)
}

/// Waits until that clock has passed a time. A tick takes at most 10 ms.
pub(crate) fn await_tick_after(time: (i64, i64)) {
    for _ in (0..20).take_while(|_| coarse_now() <= time) {
        #[expect(
            clippy::disallowed_methods,
            reason = "nothing tells when that clock ticks"
        )]
        std::thread::sleep(Duration::from_micros(500));
    }
}

#[cfg(sim)]
fn has_no_writer(_: &File) -> bool {
    false
}

#[cfg(sim)]
fn use_own_descriptors() -> io::Result<()> {
    Ok(())
}

/// Calls `each` with the names in a directory that are `wanted`, and their metadata. Leaves out
/// names that vanish meanwhile.
pub(crate) fn list(
    directory: &Path,
    wanted: impl Fn(&OsStr) -> bool,
    mut each: impl FnMut(&OsStr, Metadata),
) -> io::Result<()> {
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if wanted(&name) {
            match entry.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => each(&name, found?),
            }
        }
    }
    Ok(())
}

/// Runs `reader` on a thread with its own table of file descriptors, and `meanwhile` on this one.
/// `reader` must use only descriptors that it opens itself.
///
/// Closing a file releases all POSIX locks that the descriptor table's owner has on it. Without
/// a table of its own, a reader would unlock the SQLite databases of this process. So this fails if
/// the system gives it none, unless there is no such lock.
pub(crate) fn keeping_locks<R: Send, M>(
    reader: impl FnOnce() -> R + Send,
    meanwhile: impl FnOnce() -> M,
) -> io::Result<(R, M)> {
    let read = || match use_own_descriptors() {
        Err(error) if may_hold_locks() => Err(io::Error::other(format!(
            "close_range and unshare both fail ({error}), so reading a file would release this \
             process's fcntl locks on it. Allow one of these system calls, or close all databases \
             first"
        ))),
        _ => Ok(reader()),
    };

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("dos-scan".into());
        let thread = thread.spawn_scoped(scope, read)?;
        let done = meanwhile();
        let read = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok((read?, done))
    })
}

/// Whether this process holds a POSIX lock, or that is unknown.
fn may_hold_locks() -> bool {
    let Ok(descriptors) = std::fs::read_dir("/proc/self/fdinfo") else {
        return true;
    };
    let mut described = descriptors
        .flatten()
        .flat_map(|it| std::fs::read_to_string(it.path()));
    described.any(|it| it.contains(" POSIX "))
}

/// A file that a process can write.
#[derive(Debug, Clone)]
pub(crate) struct Writable {
    pub(crate) path: PathBuf,
    pub(crate) inode: u64,
    pub(crate) is_mapped: bool,
    pub(crate) is_deleted: bool,
}

impl Writable {
    fn new(shown: &OsStr, inode: u64, is_mapped: bool) -> Self {
        let named = shown.as_bytes().strip_suffix(b" (deleted)");
        Self {
            path: named.map_or(shown, OsStr::from_bytes).into(),
            inode,
            is_mapped,
            is_deleted: named.is_some(),
        }
    }
}

/// The files that this process or its descendants have open for writing, or mapped for it.
pub(crate) fn open_for_writing() -> Vec<Writable> {
    let (mut found, mut left) = (Vec::new(), vec![PathBuf::from("/proc/self")]);
    while let Some(process) = left.pop() {
        found.extend(written_by(&process));
        let threads = std::fs::read_dir(process.join("task"))
            .into_iter()
            .flatten();
        for thread in threads.flatten() {
            let children = std::fs::read_to_string(thread.path().join("children"));
            let children = children.unwrap_or_default();
            left.extend(
                children
                    .split_whitespace()
                    .map(|it| Path::new("/proc").join(it)),
            );
        }
    }
    found
}

fn written_by(process: &Path) -> Vec<Writable> {
    let descriptors = std::fs::read_dir(process.join("fd")).into_iter().flatten();
    let mut found = Vec::from_iter(descriptors.flatten().filter_map(|link| {
        // The mode of such a link shows how the file was opened.
        link.metadata().ok().filter(|it| it.mode() & 0o200 != 0)?;
        let shown = std::fs::read_link(link.path()).ok()?;
        let inode = std::fs::metadata(link.path()).ok()?.ino();
        Some(Writable::new(shown.as_os_str(), inode, false))
    }));

    let maps = std::fs::read(process.join("maps")).unwrap_or_default();
    found.extend(maps.split(|it| *it == b'\n').filter_map(|line| {
        let fields = Vec::from_iter(line.splitn(6, |it| *it == b' '));
        let [_, [_, b'w', _, b's'], _, _, inode, shown] = fields[..] else {
            return None;
        };
        let inode = str::from_utf8(inode).ok()?.parse().ok()?;
        Some(Writable::new(
            OsStr::from_bytes(shown.trim_ascii_start()),
            inode,
            true,
        ))
    }));
    found
}

/// Reads a whole file, and [keeps](keeping_locks) this process's locks on it.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    keeping_locks(|| std::fs::read(path), || ())?.0
}

#[cfg(test)]
mod tests {
    use rustix::fs::{FlockOperation, fcntl_lock};

    #[test]
    fn a_lock_of_this_process_is_found() {
        let file = tempfile::tempfile().unwrap();
        fcntl_lock(&file, FlockOperation::LockExclusive).unwrap();
        assert!(super::may_hold_locks());
    }
}
