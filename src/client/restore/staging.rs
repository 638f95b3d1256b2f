//! The staging directory, in which a restore is prepared. It is on the target's file system, so that everything can be renamed into
//! place.
//!
//! ```text
//! STAGING-7/journals/NAME     as fetched; those of this library in segments, without padding
//! STAGING-7/files/...         as replayed
//! STAGING-7/fetched           which parts of them are there, if the restore can be [resumed](super::resume)
//! STAGING-7/installing        there while files are put into a directory that others share
//! ```
//!
//! The number is the epoch, or the next one that is free. A restore that fails removes the directory. One that was interrupted
//! leaves it to the next.

use std::{
    ffi::OsString,
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{folds::Folds, owner::nearest, resume, segmented::Segmented, space::Needed};
use crate::{
    client::{
        ClientError,
        files::{sync_dir, sync_tree_on},
        identity::{DirectoryLock, IDENTITY_FILE, LOCK_FILE},
        local_journal::{SEGMENT_BYTES, Segments},
        volume::format,
    },
    codec::ops::padding_heads,
    domain::{Epoch, JournalName, Offset, OffsetRange, TakenOver},
    env::fs::{self, FileSystem},
};

const INSTALLING: &str = "installing";
const JOURNALS: &str = "journals";
const NOTES: &str = "fetched";
/// Enough for many TiB. A longer file is not read.
const NOTES_BYTES_MAX: u64 = 256 << 20;
/// The number of a trial: no worker has this epoch, and none has one with more digits.
const TRIAL: u64 = 1_000_000_000_000_000_000;

/// The directories that restores into one target have made: one name, with different numbers.
#[derive(Debug, Clone)]
pub(crate) struct Numbered {
    pub(crate) parent: PathBuf,
    prefix: OsString,
}

impl Numbered {
    pub(super) fn new(parent: &Path, prefix: impl Into<OsString>) -> Self {
        Self {
            parent: parent.to_owned(),
            prefix: prefix.into(),
        }
    }

    /// The same names in the nearest directory that exists.
    pub(super) fn in_nearest(&self) -> Self {
        Self::new(&nearest(&self.parent), self.prefix.clone())
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        let mut name = self.prefix.clone();
        name.push(number.to_string());
        self.parent.join(name)
    }

    /// A path that is not in use, with this number or the next free one.
    pub(super) fn free(&self, mut number: u64) -> PathBuf {
        loop {
            let path = self.path(number);
            if fs::symlink_metadata(&path).is_err() {
                return path; // what cannot be looked at cannot be made either, and that says why
            }
            number += 1;
        }
    }

    /// Lists the existing ones, the highest number last.
    pub(super) fn all(&self) -> Result<Vec<(u64, PathBuf)>, ClientError> {
        let names = match fs::list_dir(&self.parent) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            names => names.map_err(|e| ClientError::local("list", &self.parent, e))?,
        };
        let mut found = Vec::new();
        for name in names {
            let number = name.as_bytes().strip_prefix(self.prefix.as_bytes());
            let number = number.and_then(|number| std::str::from_utf8(number).ok()?.parse().ok());
            let path = self.parent.join(&name);
            let is_ours = |number: &u64| {
                path == self.path(*number)
                    && fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir())
            };
            if let Some(number) = number.filter(is_ours) {
                found.push((number, path));
            }
        }
        found.sort();
        Ok(found)
    }
}

/// The staging directory of a restore. Removed with its last clone, except for what the next restore can go on with.
#[derive(Debug, Clone)]
pub(crate) struct Staging {
    root: Arc<Root>,
    is_resumable: bool,
}

#[derive(Debug)]
struct Root {
    path: PathBuf,
    /// The lock keeps other restores from taking the directory for an unfinished one. The file system was opened before anything
    /// was written, so its sync reports each write that has failed.
    held: Option<(DirectoryLock, FileSystem)>,
}

impl Drop for Root {
    fn drop(&mut self) {
        // On some network file systems a directory with an open file cannot be removed.
        self.held = None;
        // What cannot be removed now is removed by the next restore.
        match has_notes(&self.path) {
            true => fs::remove_tree(&self.path.join("files")).ok(),
            false => fs::remove_tree(&self.path).ok(),
        };
    }
}

impl Staging {
    /// Creates it, empty, and removes those that restores which are no longer running have left. Also returns those of them that
    /// could not be removed.
    pub(super) fn make(
        place: &Numbered,
        epoch: Epoch,
    ) -> Result<(Self, Vec<PathBuf>), ClientError> {
        let left = remove(leftovers(place)?);
        Ok((Self::create(place, epoch.0)?, left))
    }

    /// The same for a restore that can be resumed. It gets what the last interrupted one has fetched.
    pub(crate) fn resume(
        place: &Numbered,
        epoch: Epoch,
    ) -> Result<(Self, Vec<PathBuf>), ClientError> {
        let mut leftovers = leftovers(place)?;
        let earlier = leftovers.iter().rposition(|path| has_notes(path));
        let earlier = earlier.map(|nth| leftovers.remove(nth));
        let mut left = remove(leftovers);
        let mut staging = Self::create(place, epoch.0)?;
        staging.is_resumable = true;
        if earlier
            .as_ref()
            .is_some_and(|path| !staging.take_fetched(path))
        {
            staging.clear()?;
        }
        left.extend(remove(earlier));
        Ok((staging, left))
    }

    /// Moves the journals and notes of another staging directory here. Returns whether they may be used: another user may have made them.
    fn take_fetched(&self, earlier: &Path) -> bool {
        let owner = |path: &Path| {
            let found = fs::symlink_metadata(path)
                .ok()
                .filter(|it| !it.is_symlink());
            found.map(|it| it.uid())
        };
        [NOTES, JOURNALS].iter().all(|name| {
            let path = self.root.path.join(name);
            fs::rename_unsynced(&earlier.join(name), &path).is_ok()
                && owner(&path) == owner(&self.root.path)
        })
    }

    pub(super) fn is_resumable(&self) -> bool {
        self.is_resumable
    }

    /// The file that says what was fetched.
    pub(super) fn notes(&self) -> PathBuf {
        self.root.path.join(NOTES)
    }

    /// From now on no restore goes on with this one.
    pub(super) fn remove_notes(&self) -> Result<(), ClientError> {
        match fs::symlink_metadata(self.notes()).is_ok() {
            true => fs::remove_unsynced(&self.notes())
                .map_err(|e| ClientError::local("remove", self.notes(), e)),
            false => Ok(()),
        }
    }

    /// Creates one for a trial, in the nearest existing directory.
    pub(super) fn trial(place: &Numbered) -> Result<Self, ClientError> {
        let there = place.in_nearest();
        Self::create(&there, TRIAL).map_err(|error| match error {
            ClientError::Local { source, .. } if there.parent != place.parent => {
                ClientError::Local {
                    what: "create",
                    path: place.parent.clone(),
                    source,
                }
            }
            other => other,
        })
    }

    /// Does what a restore begins with, in the nearest existing directory, and undoes it. So missing rights, names that are too long
    /// and quotas show before anything is fenced.
    pub(super) fn try_out(
        place: &Numbered,
        journals: &[Needed],
        in_segments: &Segmented,
    ) -> Result<(), ClientError> {
        let trial = Self::trial(place)?;
        let mut fetched = fetched_bytes(place);
        for (number, journal) in journals.iter().enumerate() {
            let path = trial.journal(&journal.name);
            let bytes = journal.staged_bytes().saturating_sub(fetched);
            fetched = fetched.saturating_sub(journal.staged_bytes());
            let made = fs::open_or_create(&path).and_then(|file| {
                if in_segments.contains(&journal.name) {
                    file.set_len(journal.end.0.min(SEGMENT_BYTES))?;
                    return trial.reserve_segments(number, bytes);
                }
                fs::reserve(&file, bytes)?;
                file.set_len(journal.end.0) // there is a limit for that, too
            });
            made.map_err(|e| ClientError::local("reserve disk space for", &path, e))?;
        }
        Ok(())
    }

    /// Takes the space of so many bytes, in files no longer than a segment.
    fn reserve_segments(&self, journal: usize, bytes: u64) -> io::Result<()> {
        (0..bytes.div_ceil(SEGMENT_BYTES)).try_for_each(|nth| {
            let file = fs::open_or_create(&self.files().join(format!("{journal}-{nth}")))?;
            fs::reserve(&file, SEGMENT_BYTES.min(bytes - nth * SEGMENT_BYTES))
        })
    }

    /// Creates the files into which the journals are fetched. Each journal gets one file, with its padding, but for those `in_segments`.
    pub(super) fn create_journals(
        &self,
        taken: &TakenOver,
        folds: &Folds,
        in_segments: &Segmented,
    ) -> Result<(), ClientError> {
        for (name, (_, _, tail)) in &taken.journals {
            let (path, padding) = (self.journal(name), folds.get(name).copied());
            let made = match in_segments.contains(name) {
                true => Segments::open(&self.journals(), name).and_then(|file| {
                    around(
                        padding.unwrap_or(OffsetRange {
                            from: *tail,
                            to: *tail,
                        }),
                        *tail,
                    )
                    .into_iter()
                    .try_for_each(|part| file.extend(part))?;
                    file.set_end(*tail)
                }),
                false => fs::open_or_create(&path).and_then(|file| {
                    file.set_len(tail.0)?;
                    let mut heads = padding.into_iter().flat_map(padding_heads);
                    heads.try_for_each(|(at, head)| fs::write_all_at(&file, &head, at.0))
                }),
            };
            made.map_err(|e| ClientError::local("create", &path, e))?;
        }
        Ok(())
    }

    /// Removes what was fetched and replayed.
    pub(super) fn clear(&self) -> Result<(), ClientError> {
        self.remove_notes()?;
        for directory in [self.files(), self.journals()] {
            let cleared = fs::remove_dir_all(&directory)
                .and_then(|()| fs::create_private_dir_all(&directory));
            cleared.map_err(|e| ClientError::local("empty", &directory, e))?;
        }
        Ok(())
    }

    fn create(place: &Numbered, number: u64) -> Result<Self, ClientError> {
        let path = place.free(number);
        fs::create_dir(&path).map_err(|e| ClientError::local("create", &path, e))?;
        let mut root = Root { path, held: None };
        fs::restrict(&root.path, 0)
            .map_err(|e| ClientError::local("change the mode of", &root.path, e))?;
        let disk = FileSystem::of(&root.path);
        let disk = disk.map_err(|e| ClientError::local("open", &root.path, e))?;
        root.held = Some((DirectoryLock::take(&root.path)?, disk));
        let staging = Self {
            root: Arc::new(root),
            is_resumable: false,
        };
        for directory in [staging.files(), staging.journals()] {
            fs::create_private_dir_all(&directory)
                .map_err(|e| ClientError::local("create", &directory, e))?;
        }
        Ok(staging)
    }

    /// The directory into which operations are replayed.
    pub(crate) fn files(&self) -> PathBuf {
        self.root.path.join("files")
    }

    /// The directory into which journals are fetched.
    pub(crate) fn journals(&self) -> PathBuf {
        self.root.path.join(JOURNALS)
    }

    /// The file into which a journal is fetched.
    pub(super) fn journal(&self, name: &JournalName) -> PathBuf {
        self.journals().join(name.as_str())
    }

    /// Cuts the fetched copy of a journal.
    pub(super) fn cut_journal(&self, name: &JournalName, at: Offset) -> Result<(), ClientError> {
        let path = self.journal(name);
        let cut = Segments::open(&self.journals(), name).and_then(|file| file.set_end(at));
        cut.map_err(|e| ClientError::local("cut", &path, e))
    }

    /// Makes everything in it durable.
    pub(super) fn sync(&self) -> Result<(), ClientError> {
        let Some((_, disk)) = &self.root.held else {
            return Ok(()); // only while it is dropped
        };
        let synced = sync_tree_on(disk, &self.root.path);
        synced.map_err(|(path, e)| ClientError::local("sync", path, e))
    }

    /// Makes durable only whose the files are.
    pub(super) fn sync_identity(&self) -> Result<(), ClientError> {
        let path = self.files().join(IDENTITY_FILE);
        let synced = fs::open(&path).and_then(|it| it.sync_all());
        let synced = synced.and_then(|()| sync_dir(&self.files()));
        synced.map_err(|e| ClientError::local("sync", path, e))
    }

    /// Removes it; returns its path if it is still there.
    pub(super) fn remove(self) -> Option<PathBuf> {
        let path = self.root.path.clone();
        drop(self);
        fs::exists(&path).unwrap_or(true).then_some(path)
    }

    /// Notes that its files are being put into the target one by one.
    pub(super) fn begin_install(&self) -> Result<(), ClientError> {
        let path = self.root.path.join(INSTALLING);
        let noted = fs::open_or_create(&path)
            .and_then(|_| sync_dir(&self.root.path))
            .and_then(|()| sync_dir(fs::parent_dir(&self.root.path)));
        noted.map_err(|e| ClientError::local("write", path, e))
    }
}

/// The parts of a journal before and after its padding.
pub(super) fn around(padding: OffsetRange, tail: Offset) -> [OffsetRange; 2] {
    [(Offset::ZERO, padding.from), (padding.to, tail)].map(|(from, to)| OffsetRange { from, to })
}

/// Whether a restore ended while it put files into the target one by one, so that some of them are there.
pub(super) fn is_half_installed(place: &Numbered) -> Result<bool, ClientError> {
    Ok(unfinished(place)?.iter().any(|path| was_installing(path)))
}

/// Locks a directory that a worker or `run` has used before; returns `None` if there is none, or neither ever used it.
pub(super) fn lock_if_used(directory: &Path) -> Result<Option<DirectoryLock>, ClientError> {
    if format::volume_in(directory).is_some() {
        let path = directory.join(format::RUN_DIR);
        let lock = DirectoryLock::on(fs::open(&path), &path, directory)?;
        // A `run` that was killed with its container, or a host that went down, has left it sealed.
        #[cfg(not(sim))]
        crate::client::volume::seal::lift_all(directory)
            .map_err(|error| ClientError::local("unseal", directory, error))?;
        return Ok(Some(lock));
    }
    let path = directory.join(LOCK_FILE);
    let is_used = fs::exists(&path).map_err(|error| ClientError::local("inspect", path, error))?;
    is_used.then(|| DirectoryLock::take(directory)).transpose()
}

/// Staging directories of restores that are no longer running.
pub(super) fn unfinished(place: &Numbered) -> Result<Vec<PathBuf>, ClientError> {
    let all = place.all()?.into_iter().map(|(_, path)| path);
    let is_running = |path: &PathBuf| lock_if_used(path).is_err();
    Ok(all.filter(|path| !is_running(path)).collect())
}

/// The same without one that was being installed, which says whose the files in the target are until they are replaced.
fn leftovers(place: &Numbered) -> Result<Vec<PathBuf>, ClientError> {
    let mut leftovers = unfinished(place)?;
    leftovers.retain(|path| !was_installing(path));
    Ok(leftovers)
}

/// The space of what earlier restores have fetched. The next restore uses it or frees it.
pub(super) fn fetched_bytes(place: &Numbered) -> u64 {
    let all = place.all().unwrap_or_default().into_iter();
    let noted = all
        .filter(|(_, path)| has_notes(path))
        .map(|(_, path)| resume::noted_bytes(&path.join(NOTES)));
    noted.max().unwrap_or(0)
}

fn has_notes(path: &Path) -> bool {
    fs::symlink_metadata(path.join(NOTES))
        .is_ok_and(|found| found.is_file() && (1..=NOTES_BYTES_MAX).contains(&found.len()))
}

fn was_installing(path: &Path) -> bool {
    fs::exists(&path.join(INSTALLING)).unwrap_or_default()
}

/// Removes directories that are no longer needed; returns those that could not be removed. A restore succeeds all the same.
pub(super) fn remove(paths: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    let mut left = Vec::new();
    for path in paths {
        match fs::remove_tree(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => left.push(path),
            _ => {}
        }
    }
    left
}
