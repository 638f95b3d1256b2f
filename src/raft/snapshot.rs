//! Raft's snapshots: durable images of the state store, as directories of files that are linked, streamed and installed, and
//! never whole in memory.
//!
//! ```text
//! snapshots/INDEX-TERM-NODE           a complete image, renamed into place; only the newest is kept
//! snapshots/building                  an image in the making
//! snapshots/incoming-INDEX-ID         files received from a leader, kept between attempts so that a transfer resumes
//! snapshots/received-INDEX-ID-NUMBER  all files of an image, verified; goes when it is installed, or when Raft has no use for it
//! ```
//! There is one `building`, and one newest image: building and installing take the [`SnapshotLock`]. What was received belongs to
//! the [receiver](super::receive_snapshot). It survives a restart, unless this node's own newest image is as new.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tokio::sync::OwnedMutexGuard;

use super::types::SnapshotMeta;
use crate::{
    env::{fs, rng, sync::Mutex},
    pb,
    storage::{StorageError, running_reads, state::give_back_segments},
};

const BUILDING: &str = "building";
const INCOMING: &str = "incoming-";
const RECEIVED: &str = "received-";
const READ_BYTES: usize = 1024 * 1024;

/// A complete image on disk. Its directory is removed when a newer image has replaced it and the last handle is dropped.
#[derive(Debug, Clone)]
pub struct SnapshotHandle {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dir: PathBuf,
    replaced: AtomicBool,
    /// Its files were removed as damaged. Another image may have its name by now.
    is_discarded: AtomicBool,
    /// The directory of the log that gets its segments back when it is removed.
    log: OnceLock<PathBuf>,
    verified: bool,
    /// How often the image was refused as damaged although it is whole.
    refusals: AtomicU64,
    /// The files whose checksums are known, by name.
    known: Mutex<BTreeMap<String, pb::SnapshotFile>>,
}

impl SnapshotHandle {
    /// The image in `dir`.
    #[must_use]
    pub fn new(dir: PathBuf) -> Self {
        Self::with(dir, false)
    }

    /// The image in `dir`, which came from another node, was verified, and is removed once nobody uses it.
    #[must_use]
    pub fn received(dir: PathBuf) -> Self {
        let handle = Self::with(dir, true);
        handle.replaced();
        handle
    }

    fn with(dir: PathBuf, verified: bool) -> Self {
        let inner = Inner {
            dir,
            replaced: AtomicBool::new(false),
            is_discarded: AtomicBool::new(false),
            log: OnceLock::new(),
            verified,
            refusals: AtomicU64::new(0),
            known: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// The image's directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.inner.dir
    }

    /// Whether the whole image was read and checked since it arrived at this node.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.inner.verified
    }

    /// Marks the image as replaced: the directory is removed once nobody uses it.
    pub fn replaced(&self) {
        self.inner.replaced.store(true, Ordering::Release);
    }

    /// The same for an image of this node's own state. It is the last to hold the segments of folded and removed journals.
    pub(super) fn recycle_into(&self, log: &Path) {
        self.inner.log.get_or_init(|| log.to_owned());
        self.replaced();
    }

    /// Removes the files of a damaged image now.
    pub(super) fn discard(&self) {
        self.inner.is_discarded.store(true, Ordering::Release);
        remove_dir_all(self.dir());
    }

    pub(super) fn is_discarded(&self) -> bool {
        self.inner.is_discarded.load(Ordering::Acquire)
    }

    /// Name, size and checksum of each file. Reads them once, which takes long: call it off the async threads.
    ///
    /// # Errors
    /// When a file cannot be read.
    pub fn files(&self) -> io::Result<Vec<pb::SnapshotFile>> {
        // Locked while reading, so that two members that are sent the image do not have it read twice.
        let mut known = self.inner.known.lock();
        let mut files = Vec::new();
        for name in fs::list_dir(&self.inner.dir)? {
            let name = name
                .into_string()
                .map_err(|_| io::Error::other("a snapshot file's name is not valid UTF-8"))?;
            let file = match known.get(&name) {
                Some(file) => file.clone(),
                None => {
                    let (bytes, crc32c) = checksum(&self.inner.dir.join(&name))?;
                    pb::SnapshotFile {
                        name: name.clone(),
                        bytes,
                        crc32c,
                    }
                }
            };
            known.insert(name, file.clone());
            files.push(file);
        }
        Ok(files)
    }

    /// A number that tells the image from others. It follows from its [`files`](Self::files), so that a transfer resumes after a
    /// restart of the leader.
    #[must_use]
    pub fn id(&self, files: &[pb::SnapshotFile]) -> u64 {
        let (mut names, mut contents) = (0, 0);
        for file in files {
            names = crc32c::crc32c_append(names, file.name.as_bytes());
            names = crc32c::crc32c_append(names, &file.bytes.to_le_bytes());
            contents = crc32c::crc32c_append(contents, &file.crc32c.to_le_bytes());
        }
        let id = (u64::from(names) << 32) | u64::from(contents);
        id.wrapping_add(self.inner.refusals.load(Ordering::Relaxed))
    }

    /// Takes note that the image is whole although a member has refused it as damaged: it gets another number, for under this one
    /// the member would refuse it again.
    pub fn refused_in_error(&self) {
        self.inner.refusals.fetch_add(1, Ordering::Relaxed);
    }

    /// Takes over the checksums of the files that this image shares with an older one, so that they are not read again.
    pub fn inherit(&self, older: &Self) {
        let known = older.inner.known.lock().clone();
        let is_shared = |name: &str| {
            fs::is_same_file(&self.dir().join(name), &older.dir().join(name)).unwrap_or(false)
        };
        let shared = known.into_iter().filter(|(name, _)| is_shared(name));
        self.inner.known.lock().extend(shared);
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.replaced.load(Ordering::Acquire) {
            if let Some(log) = self.log.get() {
                give_back_segments(&self.dir, log);
            }
            remove_dir_all(&self.dir);
        }
    }
}

/// Removes a directory that nobody needs any more. A failure costs only space, so it is logged.
pub fn remove_dir_all(dir: &Path) {
    if let Err(error) = fs::unless_missing(fs::remove_dir_all(dir)) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove an old snapshot; its space is not freed");
    }
}

/// Size and CRC-32C of a file, read in parts.
///
/// # Errors
/// When it cannot be read.
pub fn checksum(path: &Path) -> io::Result<(u64, u32)> {
    let file = fs::open(path)?;
    let bytes = file.metadata()?.len();
    let (mut at, mut crc) = (0, 0);
    let mut buffer = vec![0; READ_BYTES];
    while at < bytes {
        let part = usize::try_from(bytes - at).map_or(READ_BYTES, |left| left.min(READ_BYTES));
        let part = &mut buffer[..part];
        running_reads::watch(|| fs::read_exact_at(&file, part, at))?;
        crc = crc32c::crc32c_append(crc, part);
        at += part.len() as u64;
    }
    Ok((bytes, crc))
}

/// Exclusive lock on the newest snapshot. Held from before an image is built or installed until it is named as the newest.
pub type SnapshotLock = OwnedMutexGuard<()>;

/// The `snapshots/` directory of a node. Clones share it.
#[derive(Debug, Clone)]
pub struct SnapshotDir {
    dir: Arc<Path>,
    lock: Arc<tokio::sync::Mutex<()>>,
}

/// An image that a leader offers: the last log index that it contains, and the [number](image_id) that tells it from others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct OfferedImage {
    /// Last log index in the image.
    pub index: u64,
    /// The leader's number for it.
    pub id: u64,
}

impl OfferedImage {
    fn name(&self) -> String {
        format!("{:020}-{:016x}", self.index, self.id)
    }

    /// Parses what follows the prefix of an `incoming` or a `received` directory.
    fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('-');
        let image = Self {
            index: parts.next()?.parse().ok()?,
            id: u64::from_str_radix(parts.next()?, 16).ok()?,
        };
        name.starts_with(&image.name()).then_some(image)
    }
}

impl SnapshotDir {
    /// Opens the directory. Removes images that are half built, all complete ones but the newest, and what was received of images
    /// that are no newer.
    ///
    /// # Errors
    /// When it cannot be read or created.
    pub fn open(dir: &Path) -> io::Result<(Self, Option<SnapshotHandle>)> {
        fs::create_private_dir_all(dir)?;
        let mut newest: Option<((u64, u64, u64), PathBuf)> = None;
        let mut received = Vec::new();
        for name in fs::list_content(dir)? {
            let path = dir.join(&name);
            let name = name.to_string_lossy();
            let Some(id) = parse_name(&name) else {
                match parse_received(&name) {
                    Some(image) => received.push((image, path)),
                    None => remove_dir_all(&path),
                }
                continue;
            };
            match &newest {
                Some((best, _)) if *best >= id => remove_dir_all(&path),
                _ => {
                    if let Some((_, older)) = newest.replace((id, path)) {
                        remove_dir_all(&older);
                    }
                }
            }
        }
        let snapshots = Self {
            dir: dir.into(),
            lock: Arc::default(),
        };
        for (image, path) in received {
            let incoming = snapshots.incoming_path(image);
            let is_old = newest
                .as_ref()
                .is_some_and(|((index, ..), _)| image.index <= *index);
            if is_old || (path != incoming && fs::exists(&incoming)?) {
                remove_dir_all(&path);
            } else if path != incoming {
                // It was verified and not installed; it is checked again when it is offered again.
                fs::rename(&path, &incoming)?;
            }
        }
        let handle = newest.map(|(_, path)| SnapshotHandle::new(path));
        Ok((snapshots, handle))
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.dir
    }

    /// Waits until nobody else builds or installs an image.
    pub async fn lock(&self) -> SnapshotLock {
        self.lock.clone().lock_owned().await
    }

    /// Returns the directory to build the next image in, emptied.
    #[must_use]
    pub fn building(&self, _lock: &SnapshotLock) -> PathBuf {
        let path = self.dir.join(BUILDING);
        remove_dir_all(&path);
        path
    }

    /// Gives a built image its final name.
    ///
    /// # Errors
    /// When it cannot be renamed or the directory not synced.
    pub fn complete(
        &self,
        _lock: &SnapshotLock,
        built: &Path,
        meta: &SnapshotMeta,
    ) -> io::Result<SnapshotHandle> {
        let path = self.dir.join(name_of(meta));
        if fs::exists(&path)? {
            // IMPORTANT: the same log id is the same state, and the image that is there may be the one that a purge relied
            // on: were it removed first, a power cut before the rename is durable would leave none.
            remove_dir_all(built);
        } else {
            fs::with_room(|| fs::rename(built, &path), fs::is_full)
                .map_err(StorageError::io("rename", built))?;
        }
        fs::sync_dir(&self.dir)?; // IMPORTANT: a purge relies on this image
        Ok(SnapshotHandle::new(path))
    }

    /// The directory for the files of an offered image.
    #[must_use]
    pub fn incoming_path(&self, image: OfferedImage) -> PathBuf {
        self.dir.join(format!("{INCOMING}{}", image.name()))
    }

    /// The directories of images that were not received completely.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn incoming(&self) -> io::Result<Vec<(OfferedImage, PathBuf)>> {
        let names = fs::list_dir(&self.dir)?;
        let incoming = names.iter().filter_map(|name| {
            let image = OfferedImage::parse(name.to_str()?.strip_prefix(INCOMING)?)?;
            Some((image, self.dir.join(name)))
        });
        Ok(incoming.collect())
    }

    /// The directories of this node's own complete images. One may be replaced, and removed, at any time.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn complete_images(&self) -> io::Result<Vec<PathBuf>> {
        let names = fs::list_dir(&self.dir)?;
        let complete = names
            .iter()
            .filter(|name| name.to_str().and_then(parse_name).is_some());
        Ok(complete.map(|name| self.dir.join(name)).collect())
    }

    /// Size of the newest complete image, in bytes; 0 without one.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn newest_bytes(&self) -> io::Result<u64> {
        let Some(newest) = self.complete_images()?.pop() else {
            return Ok(0);
        };
        let names = fs::list_dir(&newest)?;
        let sizes = names
            .iter()
            .map(|name| Ok(fs::metadata(newest.join(name))?.len()));
        sizes.sum()
    }

    /// Free space for images, in bytes.
    ///
    /// # Errors
    /// When the file system does not say.
    pub fn available_bytes(&self) -> io::Result<u64> {
        fs::available_bytes(&self.dir)
    }

    /// Hands a verified image out of the receiver's care. It is removed once nobody uses it.
    ///
    /// # Errors
    /// When it cannot be renamed.
    pub fn received(&self, image: OfferedImage) -> io::Result<SnapshotHandle> {
        // A new number: the leader may send the image again while this one waits to be installed.
        let name = format!("{RECEIVED}{}-{:016x}", image.name(), rng::u64());
        let path = self.dir.join(name);
        fs::rename(&self.incoming_path(image), &path)?;
        fs::sync_dir(&self.dir)?;
        Ok(SnapshotHandle::received(path))
    }
}

fn parse_received(name: &str) -> Option<OfferedImage> {
    let image = name
        .strip_prefix(INCOMING)
        .or_else(|| name.strip_prefix(RECEIVED))?;
    OfferedImage::parse(image)
}

/// `INDEX-TERM-NODE`, index first so that the newest sorts last.
fn name_of(meta: &SnapshotMeta) -> String {
    let (index, term, node) = meta.last_log_id.map_or((0, 0, 0), |id| {
        (id.index, id.leader_id.term, id.leader_id.node_id)
    });
    format!("{index:020}-{term:020}-{node:020}")
}

fn parse_name(name: &str) -> Option<(u64, u64, u64)> {
    let mut parts = name
        .split('-')
        .map(|part| (part.len() == 20).then(|| part.parse().ok()).flatten());
    let id = (parts.next()??, parts.next()??, parts.next()??);
    parts.next().is_none().then_some(id)
}
