//! A backup on a disk: its manifest, the check of every byte, and the way back to a node's data directory.
//!
//! ```text
//! DIR/BACKUP        the manifest; written last, so that a directory without it is no backup yet
//! DIR/UNFINISHED    the image that an unfinished backup is made of
//! DIR/image/        the files of an image of the state store
//! ```

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use super::{recover::Position, succession};
use crate::{
    domain::{ClusterId, JobName, NodeId, WorkerRef},
    env::{fs, rng, task},
    raft::{begin_restored, checksum, end_of_image},
    rules::{Member, State},
    storage::{
        Identity, StorageError, WriteGate, crashsafe,
        identity::{self, Recovery, parts},
        state,
        wal::{LogId, Wal, WalOptions},
    },
};

mod manifest;
#[cfg(feature = "cli")]
mod new_image;
#[cfg(feature = "cli")]
mod offline;
mod portion;

pub(crate) use manifest::NotRead;
pub(crate) use manifest::{FileEntry, Manifest, is_plain};
pub(crate) use portion::Portion;
#[cfg(feature = "cli")]
pub(crate) use {new_image::NewImage, offline::OfflineNode};

/// The manifest's file name; a backup is complete once it is there.
pub(crate) const MANIFEST: &str = "BACKUP";
/// Marks a data directory that is being restored; its content may be removed.
const RESTORING: &str = "RESTORING";
/// Memory for a state store that only takes an image in.
const STATE_BYTES: usize = 32 << 20;
const COPY_BYTES: usize = 1 << 20;

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    /// There is no complete backup.
    #[error("{} is not a complete backup: its manifest, the file BACKUP, is missing", .0.display())]
    Incomplete(PathBuf),
    /// A byte is not what it was when the backup was made.
    #[error("the backup {} is corrupt: {what}", path.display())]
    Damaged {
        /// The backup.
        path: PathBuf,
        /// The damage.
        what: String,
    },
    /// The directory for a restore holds something.
    #[error("{} is not empty: a backup can be restored only into a new or empty data directory", .0.display())]
    NotEmpty(PathBuf),
    /// The backup was made in the middle of a rewind of this job.
    #[error(
        "the workers of job {0} are at different moments in this backup: `job rewind` had rewound only some of the workers"
    )]
    PartlyRewound(JobName),
    /// There is not enough space.
    #[error("{} has {} free, but {} are needed", path.display(), crate::domain::ByteSize(*free), crate::domain::ByteSize(*needed))]
    NoSpace {
        /// The directory.
        path: PathBuf,
        /// Its free space.
        free: u64,
        /// What is missing from it.
        needed: u64,
    },
    /// A file cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// The directory of the image's files.
#[must_use]
pub(crate) fn image_dir(backup: &Path) -> PathBuf {
    backup.join("image")
}

/// Reads the manifest of a complete backup.
///
/// # Errors
/// `Incomplete`; `Damaged`; `Storage` when it is of a newer format, or cannot be read.
pub(crate) fn read_manifest(backup: &Path) -> Result<Manifest, BackupError> {
    let path = backup.join(MANIFEST);
    let raw = crashsafe::read(&path)?.ok_or_else(|| BackupError::Incomplete(backup.to_owned()))?;
    match Manifest::decode(&raw) {
        Ok(manifest) => Ok(manifest),
        Err(NotRead::Newer(found)) => Err(StorageError::ForeignFormat {
            path,
            found,
            supported: manifest::FORMAT_VERSION,
        }
        .into()),
        Err(NotRead::Damaged(what)) => Err(BackupError::Damaged {
            path: backup.to_owned(),
            what: format!("its manifest, the file BACKUP, is invalid: {what}"),
        }),
    }
}

/// Completes a backup whose files are all there: reads the image as a restore would, and writes the manifest. Durable on return.
/// Returns the manifest.
///
/// # Errors
/// `Damaged` when the image was damaged before it came here; `Storage`.
pub(crate) fn complete(
    backup: &Path,
    cluster: ClusterId,
    made_at_unix_ms: u64,
    files: Vec<FileEntry>,
) -> Result<Manifest, BackupError> {
    let image = image_dir(backup);
    let last = verify_image(backup, &image)?;
    for dir in [&image, backup] {
        fs::sync_dir(dir).map_err(StorageError::io("sync directory", dir))?;
    }
    let manifest = Manifest::new(cluster, last, made_at_unix_ms, files);
    crashsafe::replace(&backup.join(MANIFEST), &manifest.encode())?;
    Ok(manifest)
}

/// Reads every byte of a backup, and compares it with its checksums. `progress` is called with the bytes read.
///
/// # Errors
/// `Incomplete`, `Damaged` or `Storage`.
pub(crate) fn verify(
    backup: &Path,
    mut progress: impl FnMut(u64),
) -> Result<Manifest, BackupError> {
    let manifest = read_manifest(backup)?;
    // The backup's creator may have been killed before it synced the manifest's name.
    fs::sync_found_dir(backup).map_err(StorageError::io("sync directory", backup))?;

    for file in &manifest.files {
        let path = image_dir(backup).join(&file.name);
        let found = match checksum(&path) {
            Ok(found) => found,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(damaged(backup, format!("image/{} is missing", file.name)));
            }
            Err(error) => return Err(StorageError::io("read", &path)(error).into()),
        };
        if found != (file.bytes, file.crc32c) {
            return Err(changed(backup, file));
        }
        progress(file.bytes);
    }
    verify_content(backup, &image_dir(backup), manifest.last)?;
    Ok(manifest)
}

/// Reads all records and journals of an image, which must end at `last`. Errors name `backup`.
pub(crate) fn verify_content(
    backup: &Path,
    image: &Path,
    last: Position,
) -> Result<(), BackupError> {
    let found = Position::of(verify_image(backup, image)?);
    if found != last {
        return Err(damaged(
            backup,
            format!("its database ends at Raft log entry {found}, but its manifest says {last}"),
        ));
    }
    Ok(())
}

fn damaged(backup: &Path, what: String) -> BackupError {
    BackupError::Damaged {
        path: backup.to_owned(),
        what,
    }
}

fn changed(backup: &Path, file: &FileEntry) -> BackupError {
    damaged(
        backup,
        format!("image/{} does not match its checksum", file.name),
    )
}

/// Reads all records and all journals of the image; returns its last log entry.
fn verify_image(backup: &Path, image: &Path) -> Result<LogId, BackupError> {
    let mark = state::verify(image).map_err(|error| not_verified(backup, error))?;
    end_of_image(mark).map_err(|error| damaged(backup, error.to_string()))
}

/// Reads what the [portion of a worker](Portion::of_worker) has brought into an image. Errors name `backup`.
pub(crate) fn verify_worker(
    backup: &Path,
    image: &Path,
    worker: &WorkerRef,
) -> Result<(), BackupError> {
    let checked = state::check_located(image, |state| portion::journals_for(state, worker));
    checked.map_err(|error| not_verified(backup, error))
}

fn not_verified(backup: &Path, error: StorageError) -> BackupError {
    match error {
        StorageError::StateDamaged { what, .. } => damaged(backup, what),
        StorageError::JournalDamaged {
            journal, at, why, ..
        } => damaged(backup, format!("journal {journal} at offset {at}: {why}")),
        other => other.into(),
    }
}

/// What becomes of the cluster that a backup was made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub(crate) enum OldCluster {
    /// It may go on beside the new one.
    LeftAlone,
    /// Its members stop serving when they reach the new node, as after a recovery.
    Retired,
}

/// Copies a portion of the image into `to`, and compares the whole files in it with their checksums. Creates every file.
pub(crate) async fn copy_image(
    backup: &Path,
    manifest: &Manifest,
    portion: Portion,
    to: &Path,
    mut progress: impl FnMut(u64) + Send + 'static,
) -> Result<(), BackupError> {
    let (from, to, files) = (backup.to_owned(), to.to_owned(), manifest.files.clone());
    let copy = move |file: &FileEntry| copy_file(&from, &to, file, &portion, &mut progress);
    task::blocking(move || files.iter().try_for_each(copy)).await
}

/// A data directory that is being made of a backup.
#[derive(Debug)]
pub(crate) struct Restoring {
    /// The empty directory into which the caller puts the files of the image, synced.
    pub(crate) image: PathBuf,
    /// Whether the image is an earlier state than the latest, which no surviving worker may overwrite.
    pub(crate) abandons_later: bool,
    manifest: Manifest,
    data_dir: PathBuf,
    lock: fs::File,
}

impl Restoring {
    /// Begins one that has room for an image of so many bytes.
    pub(crate) async fn begin(
        manifest: Manifest,
        data_dir: PathBuf,
        bytes: u64,
    ) -> Result<Self, BackupError> {
        task::blocking(move || {
            let lock = prepare(&data_dir, bytes)?;
            let image = parts::snapshots_dir(&data_dir).join("restoring");
            fs::create_private_dir_all(&image).map_err(StorageError::io("create", &image))?;
            Ok(Self {
                image,
                abandons_later: false,
                manifest,
                data_dir,
                lock,
            })
        })
        .await
    }

    /// Installs the image, and gives the directory a log and an identity.
    pub(crate) async fn finish(self, old: OldCluster) -> Result<(ClusterId, NodeId), BackupError> {
        self.finish_with(old, |_| Ok(())).await
    }

    /// The same, and shows the backup's state to `inspect`, which may refuse it.
    pub(crate) async fn finish_with(
        self,
        old: OldCluster,
        inspect: impl FnOnce(&State) -> Result<(), BackupError>,
    ) -> Result<(ClusterId, NodeId), BackupError> {
        let Self {
            image,
            abandons_later,
            manifest,
            data_dir,
            lock: _lock,
        } = self;
        let state_dir = data_dir.join("state");
        let installed = task::blocking(move || {
            fs::sync_dir(&image).map_err(StorageError::io("sync directory", &image))?;
            state::open(&state_dir, STATE_BYTES)?.install(&image)
        });
        let state = installed.await?;
        inspect(&state)?;
        let node = NodeId(state.counters().next_node);
        let incarnation = rng::u64();
        let (wal, _) = Wal::open(
            &data_dir.join("log"),
            WalOptions::default(),
            WriteGate::new(),
        )?;
        // The node announces its addresses when it starts.
        let member = Member {
            node,
            incarnation,
            client_address: String::new(),
            peer_address: String::new(),
            http_address: String::new(),
        };
        let begun = begin_restored(
            &wal,
            manifest.last.log_id(),
            member,
            manifest.made_at_unix_ms,
            abandons_later,
        )
        .await;
        begun.map_err(StorageError::io("write the log of", &data_dir))?;
        drop(wal);
        let cluster = ClusterId(rng::u128());
        let identity = Identity {
            cluster_id: cluster.0,
            node_id: node.0,
            incarnation,
            recovery: (old == OldCluster::Retired).then_some(Recovery {
                from_cluster: manifest.cluster.0,
                finished: true,
            }),
        };
        task::blocking(move || {
            succession::note_restored(&data_dir, cluster, manifest.cluster)?;
            give_to_owner(&data_dir)?;
            // IMPORTANT: the identity comes last. A directory without one starts no node.
            identity::write_new(&data_dir, identity)?;
            give_to_owner(&data_dir)?;
            let mark = data_dir.join(RESTORING);
            fs::remove_file(&mark).map_err(StorageError::io("remove", &mark))?;
            crashsafe::sync_parent(&mark)
        })
        .await?;
        Ok((cluster, node))
    }
}

/// Checks that a data directory can be made, makes it empty, and locks it.
fn prepare(data_dir: &Path, bytes: u64) -> Result<fs::File, BackupError> {
    // An interrupted restore may have written the identity, and is then refused as complete.
    fs::create_private_dir_all_synced(data_dir)
        .and_then(|()| fs::sync_found_dir(data_dir))
        .map_err(StorageError::io("create", data_dir))?;

    let (names, all) = (parts::content(data_dir)?, parts::of(data_dir));
    let was_begun = names.iter().any(|name| name == RESTORING);
    // What a server leaves that waited there, or a restore that was killed at once.
    let is_unused = names.iter().all(|name| {
        name == identity::LOCK_FILE
            || name.to_string_lossy().starts_with(RESTORING)
            || all.contains(&data_dir.join(name))
    });
    let not_empty = || BackupError::NotEmpty(data_dir.to_owned());
    if identity::is_there(data_dir)? || !(is_unused || was_begun) {
        return Err(not_empty());
    }
    let lock = identity::lock(data_dir)?;
    for part in &all {
        if was_begun {
            parts::clear(part)?;
        } else if !parts::content(part)?.is_empty() {
            return Err(not_empty());
        }
    }
    let [_, state, _] = &all;
    check_space(
        if fs::is_attached(state) {
            state
        } else {
            data_dir
        },
        bytes,
    )?;
    crashsafe::replace(&data_dir.join(RESTORING), b"")?;
    Ok(lock)
}

/// Gives what root has made in a directory to the directory's owner, as whom the server will run.
fn give_to_owner(dir: &Path) -> Result<(), StorageError> {
    let owner = fs::metadata(dir).map_err(StorageError::io("inspect", dir))?;
    if owner.uid() == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    // The directory and its parts may be links. One to what the owner does not own is not followed: root would give that away.
    let tops = parts::of(dir).into_iter().chain([dir.to_owned()]);
    let tops = tops.filter_map(|top| fs::canonicalize(&top).ok());
    let mut left: Vec<_> = tops
        .filter(|top| fs::metadata(top).is_ok_and(|found| found.uid() == owner.uid()))
        .collect();
    while let Some(path) = left.pop() {
        let found = fs::symlink_metadata(&path).map_err(StorageError::io("inspect", &path))?;
        if found.uid() != owner.uid() {
            fs::give_to(&path, owner.uid(), owner.gid())
                .map_err(StorageError::io("change the owner of", &path))?;
        }
        if found.is_dir() {
            let names = fs::list_content(&path).map_err(StorageError::io("list", &path))?;
            left.extend(names.iter().map(|name| path.join(name)));
        }
    }
    Ok(())
}

/// Fails if the file system of `dir` has no room for so many bytes.
///
/// # Errors
/// `NoSpace` or `Storage`.
pub(crate) fn check_space(dir: &Path, needed: u64) -> Result<(), BackupError> {
    let free = fs::available_bytes(dir).map_err(StorageError::io("inspect", dir))?;
    if free < needed {
        return Err(BackupError::NoSpace {
            path: dir.to_owned(),
            free,
            needed,
        });
    }
    Ok(())
}

/// Copies what a portion has of a file. If that is all of the file, compares it with its checksum.
fn copy_file(
    backup: &Path,
    to: &Path,
    file: &FileEntry,
    portion: &Portion,
    progress: &mut impl FnMut(u64),
) -> Result<(), BackupError> {
    let (from, to) = (image_dir(backup).join(&file.name), to.join(&file.name));
    let output = fs::open_or_create(&to).map_err(StorageError::io("create", &to))?;
    let ranges = portion.ranges(file, 0..file.bytes);
    if ranges.is_empty() {
        return Ok(());
    }

    let input = fs::open(&from).map_err(StorageError::io("open", &from))?;
    let (mut copied, mut crc) = (0, 0);
    let mut buffer = vec![0; COPY_BYTES];
    for range in ranges {
        for at in range.clone().step_by(COPY_BYTES) {
            let left = usize::try_from(range.end - at).unwrap_or(COPY_BYTES);
            let part = &mut buffer[..left.min(COPY_BYTES)];
            match fs::read_exact_at(&input, part, at) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(changed(backup, file));
                }
                read => read.map_err(StorageError::io("read", &from))?,
            }
            crc = crc32c::crc32c_append(crc, part);
            fs::write_all_at(&output, part, at).map_err(StorageError::io("write", &to))?;
            copied += part.len() as u64;
            progress(part.len() as u64);
        }
    }
    if copied == file.bytes && crc != file.crc32c {
        return Err(changed(backup, file));
    }
    if portion.is_all() {
        output.sync_all().map_err(StorageError::io("sync", &to))?;
    }
    Ok(())
}
