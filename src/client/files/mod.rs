//! The files that a replay writes: below one directory, and nowhere else.
//!
//! A path is a list of components below the root. Each parent is checked before it is entered, no symbolic link is followed, and
//! only regular files are opened. So the paths in a journal cannot leave the root. This does not protect against another process
//! that replaces directories at the same time.
//!
//! Nothing is synced before the end, and each changed file then once; if they are very many, the whole file system at once.
//! [`Files::that_gather`] also holds back what is written, for files that nobody sees before the end.

use std::collections::{BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use self::write_buffer::WriteBuffer;
use crate::env::fs::{self, File, FileSystem, OpenOptions};

mod write_buffer;

/// Most files open at a time. A legacy worker has about ten.
pub(super) const OPEN_FILES_MAX: usize = 64;

/// Most files and directories that are synced one by one. For more than that, a sync of the whole file system is quicker.
const SYNCED_SINGLY_MAX: usize = 1000;

/// Most bytes that are held back, with what each write takes besides.
const BUFFERED_BYTES_MAX: usize = 32 << 20;
const WRITE_BYTES: usize = 128;

/// A path below the root: names only, and at least one.
pub(super) type Components = Vec<Vec<u8>>;

/// Why a path cannot be used.
#[derive(Debug)]
pub(super) enum AccessError {
    /// A component is a symbolic link.
    Symlink(PathBuf),
    /// A component in the middle of the path is not a directory.
    NotADirectory(PathBuf),
    /// The path exists, but is not a regular file.
    NotAFile(PathBuf),
    /// The file system does not allow the name.
    Name,
    /// A system call failed: the operation, and its error.
    Io(&'static str, io::Error),
}

/// An open file, changed and not synced yet.
#[derive(Debug)]
struct OpenFile {
    components: Components,
    path: PathBuf,
    file: File,
    buffered: WriteBuffer,
}

impl OpenFile {
    /// Writes what was held back.
    fn write_buffered(&mut self) -> Result<(), (PathBuf, io::Error)> {
        let written = self.buffered.write(&self.file);
        written.map_err(|error| (self.path.clone(), error))
    }
}

/// A write that was held back has failed: maybe not that of the file that is being changed, so the error says which.
fn write_failed((path, error): (PathBuf, io::Error)) -> AccessError {
    let named = format!("{}: {error}", path.display());
    AccessError::Io("write", io::Error::new(error.kind(), named))
}

/// The changed files below `root`.
#[derive(Debug)]
pub(super) struct Files {
    root: PathBuf,
    /// The open files, the least recently used first.
    open: VecDeque<OpenFile>,
    /// Changed files that were closed, and directories in which a name was added or removed, to be synced at the end; `None` once
    /// they are too many to be listed.
    unsynced: Option<BTreeSet<PathBuf>>,
    /// Opened before the first change, so that its sync reports each write that has failed.
    disk: Option<FileSystem>,
    /// Bytes held back since everything was written; `None` if nothing is.
    buffered: Option<usize>,
}

impl Files {
    /// The root must be a directory when the first file is touched. Whether the path to it leads through links is up to the
    /// caller.
    pub(super) fn new(root: PathBuf) -> Self {
        Self {
            root,
            open: VecDeque::new(),
            unsynced: Some(BTreeSet::new()),
            disk: None,
            buffered: None,
        }
    }

    /// For new files that nobody else sees or links to: writes are held back until [`Self::write_buffered`].
    pub(super) fn that_gather(root: PathBuf) -> Self {
        Self {
            buffered: Some(0),
            ..Self::new(root)
        }
    }

    /// Writes everything that is held back.
    ///
    /// # Errors
    /// The file that could not be written.
    pub(super) fn write_buffered(&mut self) -> Result<(), (PathBuf, io::Error)> {
        self.buffered = self.buffered.map(|_| 0);
        self.open.iter_mut().try_for_each(OpenFile::write_buffered)
    }

    /// Sets the file's length; creates the file if it does not exist.
    pub(super) fn set_length(
        &mut self,
        components: &Components,
        length: u64,
    ) -> Result<(), AccessError> {
        let open = self.file(components)?;
        open.write_buffered().map_err(write_failed)?;
        fs::set_len_unsynced(&open.file, length)
            .map_err(|error| AccessError::Io("set the length of", error))
    }

    /// Overwrites the file from `offset` on; creates the file if it does not exist.
    pub(super) fn write(
        &mut self,
        components: &Components,
        offset: u64,
        data: &Bytes,
    ) -> Result<(), AccessError> {
        let Some(buffered) = self.buffered else {
            let file = &self.file(components)?.file;
            return fs::write_all_at(file, data, offset)
                .map_err(|error| AccessError::Io("write", error));
        };
        self.file(components)?.buffered.add(offset, data.clone());
        let buffered = buffered + data.len() + WRITE_BYTES;
        self.buffered = Some(buffered);
        match buffered > BUFFERED_BYTES_MAX {
            true => self.write_buffered().map_err(write_failed),
            false => Ok(()),
        }
    }

    /// Removes the file; returns whether there was one. A directory does not count, and stays. A symbolic link is removed itself,
    /// not the file that it names.
    pub(super) fn remove(&mut self, components: &Components) -> Result<bool, AccessError> {
        let path = match self.walk(components, Missing::Keep) {
            Ok(Some(path)) => path,
            Ok(None) | Err(AccessError::NotADirectory(_)) => return Ok(false),
            Err(error) => return Err(error),
        };
        if look(&path)?.is_none_or(|found| found.is_dir()) {
            return Ok(false);
        }
        self.open.retain(|open| open.components != *components);
        fs::remove_unsynced(&path).map_err(|error| AccessError::Io("remove", error))?;
        self.mark_parent(&path);
        Ok(true)
    }

    /// Closes all files, so that the next change goes to the file that has the name by then. Nothing
    /// may be held back.
    pub(super) fn close_all(&mut self) {
        while let Some(open) = self.open.pop_front() {
            self.sync_later(open.path);
        }
    }

    /// Makes everything durable.
    ///
    /// # Errors
    /// The path that could not be synced. Its changes must be considered lost.
    pub(super) fn sync(&mut self) -> Result<(), (PathBuf, io::Error)> {
        self.write_buffered()?;
        let open = std::mem::take(&mut self.open);
        let Some(unsynced) = self.unsynced.replace(BTreeSet::new()) else {
            drop(open);
            return match &self.disk {
                Some(disk) => sync_tree_on(disk, &self.root),
                None => sync_tree(&self.root),
            };
        };
        for open in open {
            open.file.sync_all().map_err(|error| (open.path, error))?;
        }
        // A directory sorts before its content.
        for path in unsynced.into_iter().rev() {
            sync_path(&path).map_err(|error| (path, error))?;
        }
        Ok(())
    }

    /// Opens the file for writing, as the most recently used one.
    fn file(&mut self, components: &Components) -> Result<&mut OpenFile, AccessError> {
        let held = self
            .open
            .iter()
            .position(|open| open.components == *components);
        let open = match held.and_then(|index| self.open.remove(index)) {
            Some(open) => open,
            None => {
                if self.open.len() >= OPEN_FILES_MAX
                    && let Some(mut oldest) = self.open.pop_front()
                {
                    oldest.write_buffered().map_err(write_failed)?;
                    self.sync_later(oldest.path);
                }
                self.open(components)?
            }
        };
        let newest = self.open.len();
        self.open.push_back(open);
        Ok(&mut self.open[newest])
    }

    fn open(&mut self, components: &Components) -> Result<OpenFile, AccessError> {
        if self.disk.is_none() {
            // What fails here shows at the file itself.
            self.disk = FileSystem::of(&self.root).ok();
        }
        let Some(path) = self.walk(components, Missing::Create)? else {
            let missing = io::Error::from(io::ErrorKind::NotFound);
            return Err(AccessError::Io("create the parent directory of", missing));
        };
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.remove(&path); // it is synced with the open ones
        }
        let opening = |error| AccessError::Io("open", error);
        let mut found = look(&path)?;

        // A journal has no record for the removal of a directory, whose name a file may take later.
        if self.buffered.is_some() && found.as_ref().is_some_and(fs::Metadata::is_dir) {
            let removed = remove_if_no_files(&path);
            let is_removed =
                removed.map_err(|error| AccessError::Io("remove the directory", error))?;
            found = found.filter(|_| !is_removed);
        }

        let file = match found {
            Some(found) if found.is_symlink() => return Err(AccessError::Symlink(path)),
            // Check before opening: opening a pipe would wait for its reader.
            Some(found) if !found.is_file() => return Err(AccessError::NotAFile(path)),
            Some(found) => {
                let file = OpenOptions::new()
                    .write(true)
                    .open(&path)
                    .map_err(opening)?;
                let opened = file.metadata().map_err(opening)?;
                // Works like O_NOFOLLOW, which std does not offer: the opened file must be the one that was checked.
                if (opened.dev(), opened.ino()) != (found.dev(), found.ino()) {
                    return Err(AccessError::Symlink(path));
                }
                file
            }
            None => {
                // `create_new` follows no link, not even a dangling one.
                let mut options = OpenOptions::new();
                let file = options.write(true).create_new(true).open(&path);
                let file = file.map_err(|error| AccessError::Io("create", error))?;
                self.mark_parent(&path);
                file
            }
        };
        Ok(OpenFile {
            components: components.clone(),
            path,
            file,
            buffered: WriteBuffer::default(),
        })
    }

    /// The path of the file, after checking that every parent is a real directory; `None` if a parent is missing and should stay
    /// so.
    fn walk(
        &mut self,
        components: &Components,
        missing: Missing,
    ) -> Result<Option<PathBuf>, AccessError> {
        let mut path = self.root.clone();
        let Some((name, parents)) = components.split_last() else {
            return Err(AccessError::NotAFile(path));
        };
        for parent in parents {
            path.push(OsStr::from_bytes(parent));
            match look(&path)? {
                Some(found) if found.is_symlink() => return Err(AccessError::Symlink(path)),
                Some(found) if !found.is_dir() => return Err(AccessError::NotADirectory(path)),
                Some(_) => {}
                None if missing == Missing::Keep => return Ok(None),
                None => {
                    fs::create_dir(&path).map_err(|error| {
                        AccessError::Io("create the parent directory of", error)
                    })?;
                    self.mark_parent(&path);
                }
            }
        }
        path.push(OsStr::from_bytes(name));
        Ok(Some(path))
    }

    /// Remembers that a name was added to or removed from the directory of `path`.
    fn mark_parent(&mut self, path: &Path) {
        if let Some(directory) = path.parent() {
            self.sync_later(directory.to_path_buf());
        }
    }

    fn sync_later(&mut self, path: PathBuf) {
        if let Some(unsynced) = &mut self.unsynced {
            unsynced.insert(path);
            if unsynced.len() > SYNCED_SINGLY_MAX {
                self.unsynced = None;
            }
        }
    }
}

/// Makes every regular file and every directory below `root` durable, whoever wrote them, and `root` itself. Does not follow
/// links. Skips files that this user may not open, for they cannot have been written by it either.
///
/// # Errors
/// The path that could not be synced.
pub(crate) fn sync_tree(root: &Path) -> Result<(), (PathBuf, io::Error)> {
    let disk = FileSystem::of(root).map_err(|error| (root.to_path_buf(), error))?;
    sync_tree_on(&disk, root)
}

/// The same, with a file system that was opened before the files were written: then no write that failed since goes unnoticed.
pub(crate) fn sync_tree_on(disk: &FileSystem, root: &Path) -> Result<(), (PathBuf, io::Error)> {
    let failed = |error| (root.to_path_buf(), error);
    if is_large(root).map_err(failed)? && disk.sync().map_err(failed)? {
        return Ok(());
    }
    sync_each(root, |_| true)
}

/// Syncs the directories below `root` one by one, and the files that are `wanted`.
pub(crate) fn sync_each(
    root: &Path,
    wanted: impl Fn(&fs::Metadata) -> bool,
) -> Result<(), (PathBuf, io::Error)> {
    let mut left = vec![root.to_path_buf()];
    while let Some(directory) = left.pop() {
        for path in paths_in(&directory).map_err(|error| (directory.clone(), error))? {
            match if_there(fs::symlink_metadata(&path)) {
                Ok(Some(found)) if found.is_dir() => left.push(path),
                Ok(Some(found)) if !wanted(&found) => {}
                Ok(_) => sync_path(&path).map_err(|error| (path, error))?,
                Err(error) => return Err((path, error)),
            }
        }
        sync_path(&directory).map_err(|error| (directory, error))?;
    }
    Ok(())
}

/// Whether there is so much below `root` that a sync of the whole file system is quicker than one of each file.
fn is_large(root: &Path) -> io::Result<bool> {
    let (mut left, mut found) = (vec![root.to_path_buf()], 0);
    while let Some(directory) = left.pop() {
        let paths = paths_in(&directory)?;
        found += paths.len();
        if found > SYNCED_SINGLY_MAX {
            return Ok(true);
        }
        let is_dir = |path: &PathBuf| fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
        left.extend(paths.into_iter().filter(is_dir));
    }
    Ok(false)
}

/// Removes a tree that has only directories. Returns false if it has anything else.
fn remove_if_no_files(root: &Path) -> io::Result<bool> {
    let mut left = vec![root.to_path_buf()];
    while let Some(path) = left.pop() {
        if !fs::symlink_metadata(&path)?.is_dir() {
            return Ok(false);
        }
        left.extend(fs::list_dir(&path)?.iter().map(|name| path.join(name)));
    }
    fs::remove_dir_all(root).map(|()| true)
}

/// The paths in a directory; none if it is gone, or may not be read.
fn paths_in(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let names = if_there(fs::list_dir(directory))?.unwrap_or_default();
    Ok(names.iter().map(|name| directory.join(name)).collect())
}

/// Syncs a regular file or a directory, if it is still there and may be opened; anything else holds nothing to sync.
fn sync_path(path: &Path) -> io::Result<()> {
    let synced = match if_there(fs::symlink_metadata(path))? {
        Some(found) if found.is_dir() => sync_dir(path),
        Some(found) if found.is_file() => open_to_sync(path).and_then(|file| file.sync_all()),
        _ => Ok(()),
    };
    if_there(synced).map(drop)
}

/// Makes creations, renames and removals in a directory durable. Some network file systems have no such call, and need none.
pub(super) fn sync_dir(path: &Path) -> io::Result<()> {
    match fs::sync_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn open_to_sync(path: &Path) -> io::Result<File> {
    match fs::open(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            OpenOptions::new().write(true).open(path)
        }
        opened => opened,
    }
}

/// Treats files that were removed meanwhile, or that may not be opened, as missing.
fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied => Ok(None),
            _ => Err(error),
        },
    }
}

/// What to do about a parent directory that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Missing {
    Create,
    Keep,
}

/// Looks up a path without following links; `None` if it does not exist.
fn look(path: &Path) -> Result<Option<fs::Metadata>, AccessError> {
    match fs::symlink_metadata(path) {
        Ok(found) => Ok(Some(found)),
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound => Ok(None),
            io::ErrorKind::InvalidFilename => Err(AccessError::Name),
            _ => Err(AccessError::Io("inspect", error)),
        },
    }
}

/// Skips a hole of a sparse file at `at`; `None` if no data follows.
pub(crate) fn next_data(file: &File, at: u64) -> Option<u64> {
    #[cfg(not(sim))]
    return match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(at)) {
        Err(rustix::io::Errno::NXIO) => None,
        found => Some(found.unwrap_or(at)),
    };
    #[cfg(sim)]
    file.metadata()
        .map_or(Some(at), |found| (at < found.len()).then_some(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncing_a_tree_follows_no_link_and_opens_no_socket() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(&dir.path().join("a/b")).unwrap();
        fs::open_or_create(&dir.path().join("a/b/f")).unwrap();
        let socket = std::os::unix::net::UnixListener::bind(dir.path().join("socket"));
        std::os::unix::fs::symlink("nowhere", dir.path().join("a/dangling")).unwrap();
        std::os::unix::fs::symlink("..", dir.path().join("a/circle")).unwrap();
        sync_tree(dir.path()).unwrap();
        drop(socket);
    }
}
