//! Replaces a file that may belong to somebody else: atomically, and only when its content changes.
//!
//! Unlike the store's own files, these files belong to others. Several renderers may write the same one at a time, a link may
//! lead to it, and its owner and mode are not ours to change. The new content is written to a file beside it, under a name that
//! nobody else uses; it is never opened through a link, and removed when the replacement fails.
//!
//! Some files cannot be replaced: `/etc/hosts` in a container is a mount point, and a directory may not be this user's to write in.
//! Their content is rewritten where it is.

use std::{
    io::{self, ErrorKind, Write},
    os::unix::{
        ffi::OsStrExt,
        fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown},
    },
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
};

use crate::{
    console::{Failure, cannot},
    env::{fs, time::Duration},
};

/// Linux follows as many links.
const LINKS_MAX: usize = 40;
/// If more names than this are taken, that is no accident.
const NAMES_MAX: usize = 1000;
/// How often a file that another process has locked is tried, and the pause in between.
const LOCK_ATTEMPTS: u32 = 1000;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Replaces a file's content, atomically where that is possible; returns false if it had that content already. An existing file
/// keeps its mode and owner, and a link still leads to it. When this returns, the new content is durable.
pub(crate) fn replace(path: &Path, content: &[u8]) -> Result<bool, Failure> {
    update(path, |_| Ok(content.to_vec()))
}

/// Replaces a file atomically by one that only its owner can read.
pub(crate) fn replace_secret(path: &Path, content: &[u8]) -> Result<(), Failure> {
    let write = || {
        let target = behind_links(path)?;
        let beside = Beside::create(directory(&target), 0o600)?;
        if let Ok(there) = fs::metadata(&target) {
            fs::give_to(&beside.path, there.uid(), there.gid())?;
        }
        beside.complete(&target, content)
    };
    write().map_err(|error| cannot("write", path, &error))
}

/// Like [`replace`], with content that `make` derives from the old one, which is empty if there is no file. Other renderers
/// wait meanwhile, so that none undoes the change of another.
pub(crate) fn update(
    path: &Path,
    make: impl FnOnce(io::Result<Vec<u8>>) -> io::Result<Vec<u8>>,
) -> Result<bool, Failure> {
    let failed = |error: io::Error| {
        let missing = error.kind() == ErrorKind::NotFound;
        let failure = cannot("write", path, &error);
        match path.parent() {
            Some(parent) if missing && !parent.as_os_str().is_empty() => {
                failure.try_next(format!("mkdir -p {}", parent.display()))
            }
            _ => failure,
        }
    };
    let refused = |why: &str| {
        let why = format!("cannot write {}: {why}", path.display());
        Err(Failure::error(why).try_next("name a file with --out"))
    };
    if path.as_os_str().as_bytes().ends_with(b"/") {
        return refused("it names a directory");
    }
    let target = behind_links(path).map_err(failed)?;
    let _lock = lock(&target).map_err(failed)?;
    // Use the path as given: a link that the kernel does not let us follow is not followed here either.
    let there = match fs::metadata(path) {
        Ok(there) if there.is_dir() => return refused("it is a directory"),
        Ok(there) if !there.is_file() => return refused("it is not a regular file"),
        Ok(there) => Some(there),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(failed(error)),
    };
    let read = there.as_ref().map(|_| fs::read(&target));
    let old = read.as_ref().and_then(|read| read.as_ref().ok().cloned());
    let content =
        &*make(read.unwrap_or(Ok(Vec::new()))).map_err(|error| cannot("read", path, &error))?;
    if old.as_deref() == Some(content) {
        return Ok(false);
    }
    let replaced = put(&target, content, there.as_ref());
    let replaced = match (replaced, old) {
        (Err(error), Some(old)) if error.kind() != ErrorKind::StorageFull => {
            // The first error says more than that of a file that may not be written either.
            rewrite(&target, content, &old).map_err(|_| error)
        }
        (replaced, _) => replaced,
    };
    replaced.map_err(failed)?;
    Ok(true)
}

/// Locks the file, or its directory while there is no file. `None` where that cannot be opened, or the file system has no locks.
fn lock(target: &Path) -> io::Result<Option<fs::File>> {
    let id = |found: fs::Metadata| found.is_file().then(|| (found.dev(), found.ino()));
    let current = || fs::metadata(target).ok().and_then(id);
    for _ in 0..LOCK_ATTEMPTS {
        let path = match current() {
            Some(_) => target.to_owned(),
            None => directory(target).join("."),
        };
        let Ok(file) = fs::open(&path) else {
            return Ok(None);
        };
        match fs::lock_exclusive(&file) {
            Ok(true) if id(file.metadata()?) == current() => return Ok(Some(file)),
            Ok(true) => {} // the previous holder has replaced the file
            #[expect(
                clippy::disallowed_methods,
                reason = "blocking work, which is never simulated"
            )]
            Ok(false) => std::thread::sleep(LOCK_PAUSE),
            Err(_) => return Ok(None),
        }
    }
    Err(io::Error::new(
        ErrorKind::WouldBlock,
        "another process keeps it locked",
    ))
}

/// Writes over the content of an existing file. Writes the `old` one back if that fails.
fn rewrite(target: &Path, content: &[u8], old: &[u8]) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    // Nobody may put a link in its place meanwhile.
    let no_link = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let file = options.write(true).custom_flags(no_link).open(target)?;
    let write = |bytes: &[u8]| {
        fs::write_all_at(&file, bytes, 0)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()
    };
    write(content).inspect_err(|_| drop(write(old)))
}

/// Follows the links of a path to its end, which need not exist.
fn behind_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::symlink_metadata(&path) {
            Ok(found) if found.is_symlink() => {
                let next = fs::read_link(&path)?;
                path = directory(&path).join(next);
            }
            Ok(_) => return Ok(path),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(path),
            Err(error) => return Err(error),
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

fn directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => path,
    }
}

fn put(target: &Path, content: &[u8], there: Option<&fs::Metadata>) -> io::Result<()> {
    let directory = directory(target);
    // Private, until it gets the owner and mode of the file that it replaces.
    let mode = there.map_or(0o666, |_| 0o600);
    let beside = Beside::create(directory, mode)?;
    if let Some(there) = there {
        beside.take_after(there)?;
    }
    beside.complete(target, content)
}

/// The new file, before it gets its name; removed if it never does.
struct Beside {
    path: PathBuf,
    file: fs::File,
    renamed: bool,
}

impl Beside {
    fn complete(mut self, target: &Path, content: &[u8]) -> io::Result<()> {
        self.file.write_all(content)?;
        // IMPORTANT: the content must be durable before the name is, or a crash leaves an empty file under it.
        self.file.sync_all()?;
        fs::rename(&self.path, target)?;
        self.renamed = true;
        fs::sync_dir(directory(target))
    }

    /// Creates a new file that nobody else has opened, without following links.
    fn create(directory: &Path, mode: u32) -> io::Result<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        for _ in 0..NAMES_MAX {
            // A process with the same number may write from another container; whoever comes second takes the next name.
            let number = NUMBER.fetch_add(1, Ordering::Relaxed);
            let name = format!(".dos-cluster-{}-{number}.tmp", std::process::id());
            let path = directory.join(name);
            // `create_new` is O_EXCL, which follows no link.
            let mut options = fs::OpenOptions::new();
            match options.write(true).create_new(true).mode(mode).open(&path) {
                Ok(file) => {
                    return Ok(Self {
                        path,
                        file,
                        renamed: false,
                    });
                }
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Err(ErrorKind::AlreadyExists.into())
    }

    /// Copies owner and mode from the file that it replaces. The owner comes first, because changing it removes set-user-id bits.
    fn take_after(&self, there: &fs::Metadata) -> io::Result<()> {
        let own = self.file.metadata()?;
        if (own.uid(), own.gid()) != (there.uid(), there.gid()) {
            let changed = fchown(&self.file, Some(there.uid()), Some(there.gid()));
            changed.map_err(|error| CannotKeepOwner::of(there, error))?;
        }
        let mode = std::fs::Permissions::from_mode(there.mode() & 0o7777);
        self.file.set_permissions(mode)
    }
}

impl Drop for Beside {
    fn drop(&mut self) {
        if !self.renamed {
            // The failure is reported elsewhere; this only tidies up.
            fs::remove_file(&self.path).ok();
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "it belongs to user {uid}, group {gid}, and this process may not create a file with that owner"
)]
struct CannotKeepOwner {
    uid: u32,
    gid: u32,
    source: io::Error,
}

impl CannotKeepOwner {
    fn of(there: &fs::Metadata, source: io::Error) -> io::Error {
        let kind = source.kind();
        let (uid, gid) = (there.uid(), there.gid());
        io::Error::new(kind, Self { uid, gid, source })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let names = fs::list_dir(directory).unwrap().into_iter();
        names.map(|name| name.into_string().unwrap()).collect()
    }

    #[test]
    fn a_file_is_replaced_only_when_its_content_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        assert!(replace(&path, b"a").unwrap());
        let before = fs::metadata(&path).unwrap().ino();
        assert!(!replace(&path, b"a").unwrap());
        assert_eq!(fs::metadata(&path).unwrap().ino(), before);
        assert!(replace(&path, b"b").unwrap());
        assert_eq!(fs::read(&path).unwrap(), b"b");
        assert_eq!(names(dir.path()), ["out"]);
    }

    #[test]
    fn a_failure_names_the_file_and_what_to_do_and_speaks_of_no_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("no/out");
        let failure = replace(&path, b"a").unwrap_err();
        let wanted = format!("cannot write {}: No such file", path.display());
        assert!(failure.message.starts_with(&wanted), "{failure:?}");
        assert!(!failure.message.contains("node"), "{failure:?}");
        let step = format!("mkdir -p {}", dir.path().join("no").display());
        assert_eq!(failure.tries, [step]);
    }

    #[test]
    fn many_writers_at_once_all_succeed_and_none_undoes_the_change_of_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..5 {
                        update(&path, |old| Ok([old?, vec![7; 1000]].concat())).unwrap();
                    }
                });
            }
        });
        assert_eq!(fs::read(&path).unwrap(), vec![7; 20_000]);
        assert_eq!(names(dir.path()), ["out"]);
    }

    #[test]
    fn what_lies_beside_the_file_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        let of = |name: &str| dir.path().join(name);
        replace(&of("precious"), b"kept").unwrap();
        symlink("precious", of("hosts.tmp")).unwrap();
        assert!(replace(&of("hosts"), b"new").unwrap());
        assert_eq!(fs::read(of("precious")).unwrap(), b"kept");
        assert!(fs::symlink_metadata(of("hosts")).unwrap().is_file());
        assert!(fs::symlink_metadata(of("hosts.tmp")).unwrap().is_symlink());
    }

    #[test]
    fn an_existing_file_keeps_its_mode_and_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        replace(&path, b"a").unwrap();
        let secret = std::fs::Permissions::from_mode(0o640);
        std::fs::set_permissions(&path, secret).unwrap();
        let own = fs::metadata(&path).unwrap();
        // Only root can give files away.
        let root = own.uid() == 0;
        let owner = if root {
            (12_345, 54_321)
        } else {
            (own.uid(), own.gid())
        };
        std::os::unix::fs::chown(&path, Some(owner.0), Some(owner.1)).unwrap();
        assert!(replace(&path, b"b").unwrap());
        let found = fs::metadata(&path).unwrap();
        assert_eq!(found.mode() & 0o7777, 0o640);
        assert_eq!((found.uid(), found.gid()), owner);
    }

    #[test]
    fn a_link_goes_on_leading_to_the_file_also_to_one_that_is_not_there_yet() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        let (link, target) = (dir.path().join("link"), dir.path().join("sub/target"));
        symlink("sub/target", &link).unwrap();
        for content in [b"a", b"b"] {
            assert!(replace(&link, content).unwrap());
            assert!(!replace(&link, content).unwrap());
            assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
            assert_eq!(fs::read(&target).unwrap(), content);
        }
        assert_eq!(names(dir.path()), ["link", "sub"]);
        symlink("round", dir.path().join("round")).unwrap();
        assert!(replace(&dir.path().join("round"), b"a").is_err());
    }

    #[test]
    fn what_is_no_file_is_refused_and_nothing_is_left_behind() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        for name in ["sub", "sub/", "new/"] {
            let failure = replace(&dir.path().join(name), b"a").unwrap_err();
            assert!(failure.message.contains("directory"), "{failure:?}");
        }
        let failure = replace(Path::new("/dev/null"), b"a").unwrap_err();
        assert!(failure.message.contains("not a regular"), "{failure:?}");
        assert_eq!(names(dir.path()), ["sub"]);
        assert_eq!(names(&dir.path().join("sub")), [""; 0]);
    }

    #[test]
    fn a_file_that_cannot_be_replaced_is_rewritten_where_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out");
        replace(&path, b"a long old content").unwrap();
        let before = fs::metadata(&path).unwrap().ino();
        rewrite(&path, b"new", b"a long old content").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().ino(), before);
    }

    #[test]
    fn a_replacement_that_fails_leaves_nothing_beside_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let beside = Beside::create(dir.path(), 0o600).unwrap();
        assert_eq!(names(dir.path()).len(), 1);
        // The path to replace is a directory.
        std::fs::create_dir(dir.path().join("taken")).unwrap();
        assert!(beside.complete(&dir.path().join("taken"), b"").is_err());
        assert_eq!(names(dir.path()), ["taken"]);
    }
}
