//! The ways in which a disk has no room: no free space, no inodes, a quota, a file size limit. Exported by [`fs`](super::fs).

use std::{
    io,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

/// Whether a write of this process has exceeded a quota. Only a failed write shows that: `statvfs` ignores a user's quota.
static QUOTA_HIT: AtomicBool = AtomicBool::new(false);

/// Whether a write has exceeded a quota since the last call.
pub(crate) fn take_quota_hit() -> bool {
    QUOTA_HIT.swap(false, Ordering::Relaxed)
}

/// The inodes of a file system: each file takes one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inodes {
    pub(crate) free: u64,
    pub(crate) all: u64,
}

/// The inodes of the file system that holds `path`; `None` where their number is not limited, or not known.
pub(crate) fn inodes(path: &Path) -> Option<Inodes> {
    if cfg!(sim) {
        return None;
    }
    let status = rustix::fs::statvfs(path).ok()?;
    (status.f_files > 0).then_some(Inodes {
        free: status.f_favail,
        all: status.f_files,
    })
}

/// Gives every error that means "no room" the kind `StorageFull`, and adds the cause where the system's text hides it.
pub(crate) fn name_shortage(path: &Path, error: io::Error) -> io::Error {
    /// What a failed operation may have given back since.
    const FEW_INODES: u64 = 8;
    const NO_INODES: &str = "no inodes are left, see `df -i`";
    if !is_full(&error) {
        return error;
    }
    let lacks_inodes = || {
        let found = path.ancestors().find_map(inodes);
        found.is_some_and(|inodes| inodes.free < FEW_INODES)
    };
    let cause = match error.kind() {
        io::ErrorKind::QuotaExceeded => "see `quota`",
        io::ErrorKind::FileTooLarge => "the file size limit is reached, see `ulimit -f`",
        _ if lacks_inodes() && !error.to_string().ends_with(NO_INODES) => NO_INODES,
        _ => return error,
    };
    io::Error::new(io::ErrorKind::StorageFull, format!("{error}: {cause}"))
}

/// Whether a write found no room, in any of these ways. An exceeded quota is noted for the disk watch.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    QUOTA_HIT.fetch_or(error.kind() == QuotaExceeded, Ordering::Relaxed);
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// How long a write waits for room. RocksDB needs several seconds to notice that there is some.
const ROOM_WITHIN: std::time::Duration = std::time::Duration::from_secs(30);

/// Repeats a write that finds no room on the disk, as `is_full` tells, for a while: somebody may make some. Such a write can be repeated,
/// other than a sync that has failed. Blocks meanwhile; not on a simulated disk.
///
/// # Errors
/// As `write`.
pub fn with_room<T, E>(
    mut write: impl FnMut() -> Result<T, E>,
    is_full: impl Fn(&E) -> bool,
) -> Result<T, E> {
    const PAUSE: std::time::Duration = std::time::Duration::from_millis(50);
    let mut waited = std::time::Duration::ZERO;
    loop {
        match write() {
            Err(error) if !cfg!(sim) && is_full(&error) && waited < ROOM_WITHIN => {
                waited += PAUSE;
                #[expect(
                    clippy::disallowed_methods,
                    reason = "nothing tells when there is room"
                )]
                std::thread::sleep(PAUSE);
            }
            written => return written,
        }
    }
}

/// Sets room aside on the disk: makes a file of so many bytes, or makes one longer. Does nothing on a simulated disk.
/// On ZFS it succeeds and reserves nothing, which [`taken_bytes`](super::fs::taken_bytes) shows.
///
/// # Errors
/// `StorageFull` when there is no room, `Unsupported` where the file system cannot do that.
pub fn set_aside(path: &Path, bytes: u64) -> io::Result<()> {
    #[cfg(not(sim))]
    {
        let file = super::fs::open_or_create(path)?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    }
    #[cfg(sim)]
    let _ = (path, bytes);
    Ok(())
}

/// How much room a directory takes with everything in it. A file with several names counts once. Not counted: what is removed
/// meanwhile or may not be read, such as `lost+found`, and a simulated disk.
pub fn taken_by_all(path: &Path) -> io::Result<u64> {
    Ok(taken_by_each(&[path.to_owned()])?.into_iter().sum())
}

/// The same for several directories or files. What several of them have counts for the first.
pub fn taken_by_each(paths: &[std::path::PathBuf]) -> io::Result<Vec<u64>> {
    #[cfg(not(sim))]
    {
        use io::ErrorKind::{NotFound, PermissionDenied};
        use std::os::unix::fs::MetadataExt;
        let (mut bytes, mut seen) = (vec![0; paths.len()], std::collections::HashSet::new());
        for (nth, path) in paths.iter().enumerate() {
            // Only the given paths may be symbolic links to what is meant.
            let mut open = vec![(path.clone(), std::fs::metadata(path))];
            while let Some((path, found)) = open.pop() {
                let entries = found.and_then(|found| {
                    let is_shared = found.is_dir() || found.nlink() > 1 || paths.contains(&path);
                    if is_shared && !seen.insert((found.dev(), found.ino())) {
                        return Ok(None);
                    }
                    bytes[nth] += if found.is_dir() {
                        0
                    } else {
                        found.blocks() * 512
                    };
                    found.is_dir().then(|| std::fs::read_dir(&path)).transpose()
                });
                let entries = match entries {
                    Err(error) if matches!(error.kind(), NotFound | PermissionDenied) => continue,
                    entries => entries?,
                };
                for entry in entries.into_iter().flatten() {
                    let entry = entry?;
                    open.push((entry.path(), entry.metadata()));
                }
            }
        }
        Ok(bytes)
    }
    #[cfg(sim)]
    {
        Ok(vec![0; paths.len()])
    }
}

/// How many bytes the removal of these names would free: those of the files that have no other. None on a simulated disk.
pub(crate) fn taken_only_by(names: impl Iterator<Item = std::path::PathBuf>) -> u64 {
    use std::os::unix::fs::MetadataExt;
    if cfg!(sim) {
        return 0;
    }
    let (mut bytes, mut seen) = (0, std::collections::BTreeMap::new());
    for found in names.filter_map(|name| std::fs::metadata(name).ok()) {
        let names = seen.entry(found.ino()).or_insert(0);
        *names += 1;
        if *names == found.nlink() {
            bytes += found.len();
        }
    }
    bytes
}
