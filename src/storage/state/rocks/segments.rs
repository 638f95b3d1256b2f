//! Segments of the Raft log in which journals' bytes were left, instead of being copied into the database.
//!
//! Such a segment gets a second name (a hard link) beside the tables, which keeps the file when the log is purged. A record in
//! the database says how many of its bytes are used by chunks, written together with the chunks; a file without such a record
//! belongs to nobody.
//!
//! The store also writes segments of its own, which have nothing but chunks: those that were moved, and those that could not stay in the log.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, RwLockReadGuard},
};

use bytes::Bytes;

use super::{
    place::Place,
    usage::Counts,
    waste::{self, SegmentUse, Wasteful},
};
use crate::{
    env::{
        fs, limits, rng,
        sync::{Mutex, RwLock},
    },
    storage::{
        StorageError, is_corrupt_read,
        wal::{PayloadPlace, give_back},
    },
};

/// RocksDB ignores file names that it does not know, and its own blob files have numbers for names.
const PREFIX: &str = "log-";
const SUFFIX: &str = ".blob";
/// Chunks further apart than this are read separately.
const GAP_BYTES_MAX: u64 = 4096;
/// Most bytes that are read at once; a single longer chunk may exceed it.
const SPAN_BYTES_MAX: u64 = 1 << 20;
/// A segment of the store's own ends once it has this size.
const OWN_BYTES: u64 = 32 << 20;
/// Files that are kept open for readers.
const OPEN_FILES_MAX: usize = 64;

/// The segments in one database's directory.
#[derive(Debug)]
pub(super) struct Segments {
    dir: PathBuf,
    known: Mutex<Known>,
    open: Mutex<BTreeMap<u64, Arc<fs::File>>>,
    /// The segment of the store's own that is being written.
    own: Mutex<Option<Own>>,
    /// Held while reading places and then the bytes there; files are removed only while nobody holds it.
    reading: RwLock<()>,
}

#[derive(Debug)]
struct Own {
    segment: u64,
    file: fs::File,
    end: u32,
}

#[derive(Debug, Default)]
struct Known {
    counts: Counts,
    /// Segments found to be the same file as the log's, by this process.
    shared: BTreeSet<u64>,
    /// The segment used last: the log may still be writing to it.
    newest: Option<u64>,
    /// Segments in which a read has found corruption. They are emptied, and never reused.
    corrupt: BTreeSet<u64>,
    /// The size of the segments that were removed since the last image, which still has them.
    removed_bytes: u64,
    /// The directory of the log, once it is known.
    log: Option<PathBuf>,
}

/// Why a chunk in a segment cannot be read.
#[derive(Debug)]
pub(super) enum NotRead {
    /// The chunk with this position in the request is damaged, for this reason.
    Damaged(usize, String),
    Io(StorageError),
}

impl Segments {
    /// Opens the segments in a database's directory; `counts` says how much of each is used. All used segments must exist.
    ///
    /// # Errors
    /// `StateDamaged` when one is missing; `Io`.
    pub(super) fn new(dir: &Path, counts: Counts) -> Result<Self, StorageError> {
        let there: BTreeSet<_> = Self::list(dir)?.collect();
        if let Some(lost) = counts.used.keys().find(|segment| !there.contains(segment)) {
            return Err(gone(dir, *lost));
        }
        Ok(Self {
            dir: dir.to_owned(),
            known: Mutex::new(Known {
                counts,
                ..Known::default()
            }),
            open: Mutex::default(),
            own: Mutex::default(),
            reading: RwLock::default(),
        })
    }

    fn list(dir: &Path) -> Result<impl Iterator<Item = u64>, StorageError> {
        let names = fs::list_dir(dir).map_err(StorageError::io("list", dir))?;
        Ok(names
            .into_iter()
            .filter_map(|name| segment_of(name.as_ref())))
    }

    /// Removes segment files that the database does not mention: a crash came before the record that would have.
    pub(super) fn remove_unknown(&self) -> Result<(), StorageError> {
        for segment in Self::list(&self.dir)? {
            if !self.known.lock().counts.used.contains_key(&segment) {
                self.remove(segment)?;
            }
        }
        Ok(())
    }

    fn path(&self, segment: u64) -> PathBuf {
        self.dir.join(file_name(segment))
    }

    /// Keeps the segment that has `data`, durably, and returns the place to store as the chunk's value; `None` when the segment
    /// cannot be kept, for instance because the log is on another file system.
    pub(super) fn keep(
        &self,
        place: &PayloadPlace,
        data: &[u8],
    ) -> Result<Option<Place>, StorageError> {
        let segment = place.segment();
        if self.known.lock().corrupt.contains(&segment) {
            return Ok(None);
        }
        if !self.known.lock().shared.contains(&segment) {
            let shared = self.share(place);
            if !matches!(shared, Ok(true)) {
                tracing::debug!(segment = %place.path().display(), ?shared, "copying what the log has");
                return Ok(None);
            }
            fs::sync_dir(&self.dir).map_err(StorageError::io("sync directory", &self.dir))?;
        }
        let mut known = self.known.lock();
        known.shared.insert(segment);
        known.counts.used.entry(segment).or_default();
        known.newest = Some(segment);
        if known.log.is_none() {
            known.log = place.path().parent().map(Path::to_owned);
        }
        Ok(Some(Place {
            segment,
            offset: place.offset,
            bytes: u32::try_from(data.len()).expect("a log entry has a few MiB"),
            cut_bytes: 0,
            crc32c: crc32c::crc32c(data),
        }))
    }

    /// Links the log's segment into this directory. Returns false if a different file has that name already, as after a copy of
    /// the data directory that did not preserve hard links.
    fn share(&self, place: &PayloadPlace) -> io::Result<bool> {
        let path = self.path(place.segment());
        if self.known.lock().counts.used.contains_key(&place.segment()) {
            return fs::is_same_file(place.path(), &path);
        }
        fs::link_growing(place.path(), &path)?;
        Ok(true)
    }

    /// Writes chunks into a segment of the store's own, durably, and returns their places. Each
    /// chunk is given in parts. Nobody else may write meanwhile.
    pub(super) fn append(&self, chunks: &[Vec<&[u8]>]) -> Result<Vec<Place>, StorageError> {
        let mut current = self.own.lock();
        let mut own = match current
            .take()
            .filter(|it| u64::from(it.end) < OWN_BYTES.min(limits::file_bytes() / 2))
        {
            Some(own) => own,
            None => self
                .create()
                .map_err(StorageError::io("create a data file in", &self.dir))?,
        };
        let size = |bytes: &[u8]| u32::try_from(bytes.len()).expect("a batch has a few MiB");
        // The log may reuse the file. So it has whole blocks, and its first one never looks like a header.
        let mut bytes = vec![0; if own.end == 0 { fs::BLOCK_BYTES } else { 0 }];
        bytes.reserve(chunks.iter().flatten().map(|it| it.len()).sum::<usize>() + fs::BLOCK_BYTES);
        let mut places = Vec::new();
        for parts in chunks {
            let (offset, start) = (own.end + size(&bytes), bytes.len());
            parts.iter().for_each(|part| bytes.extend_from_slice(part));
            places.push(Place {
                segment: own.segment,
                offset,
                bytes: size(&bytes[start..]),
                cut_bytes: 0,
                crc32c: crc32c::crc32c(&bytes[start..]),
            });
        }
        bytes.resize(bytes.len().next_multiple_of(fs::BLOCK_BYTES), 0);
        // IMPORTANT: the database may make the places durable at any time.
        let written =
            fs::write_all_at(&own.file, &bytes, own.end.into()).and_then(|()| own.file.sync_data());
        written.map_err(StorageError::io("write", &self.path(own.segment)))?;
        own.end += size(&bytes);
        *current = Some(own);
        Ok(places)
    }

    /// Ends the segment of the store's own if it is one of these.
    pub(super) fn stop_appending_to(&self, segments: &BTreeSet<u64>) {
        self.own.lock().take_if(|it| segments.contains(&it.segment));
    }

    fn create(&self) -> io::Result<Own> {
        let segment = rng::u64();
        let file = fs::open_or_create(&self.path(segment))?;
        self.with_counts(|counts| counts.used.insert(segment, 0));
        fs::sync_dir(&self.dir)?;
        Ok(Own {
            segment,
            file,
            end: 0,
        })
    }

    /// Reads or changes how much of each segment is used.
    pub(super) fn with_counts<T>(&self, change: impl FnOnce(&mut Counts) -> T) -> T {
        change(&mut self.known.lock().counts)
    }

    /// While this is held, no file is removed.
    pub(super) fn reading(&self) -> RwLockReadGuard<'_, ()> {
        self.reading.read()
    }

    /// Reads and checks chunks. An error names the first that cannot be read.
    pub(super) fn read(&self, places: &[Place]) -> Result<Vec<Bytes>, NotRead> {
        let together = self
            .read_together(places)
            .into_iter()
            .zip(places)
            .enumerate();
        // A failed read does not tell which of its chunks is corrupt, so they are tried singly.
        together
            .map(|(nth, (data, place))| data.map_or_else(|| self.read_one(place, nth), Ok))
            .collect()
    }

    /// Reads the chunks that are neighbours in a file with one call. Leaves out those that fail.
    fn read_together(&self, places: &[Place]) -> Vec<Option<Bytes>> {
        let mut sorted: Vec<_> = places.iter().zip(0..).collect();
        sorted.sort_unstable_by_key(|(place, _)| (place.segment, place.offset));

        let mut found = vec![None; places.len()];
        let mut rest = &sorted[..];
        while let Some((first, _)) = rest.first() {
            let mut end = first.end();
            let mut neighbours = 1;
            while let Some((next, _)) = rest.get(neighbours)
                && is_near(first, end, next)
            {
                end = next.end();
                neighbours += 1;
            }
            let (span, later) = rest.split_at(neighbours);
            rest = later;

            let Ok(bytes) = self.read_span(first, end) else {
                continue;
            };
            for (place, nth) in span {
                let from = (place.offset - first.offset) as usize;
                let data = bytes.slice(from..from + place.bytes as usize);
                found[*nth] = Some(data).filter(|it| crc32c::crc32c(it) == place.crc32c);
            }
        }
        found
    }

    /// Reads one chunk; `nth` is its position in the request.
    fn read_one(&self, place: &Place, nth: usize) -> Result<Bytes, NotRead> {
        let path = self.path(place.segment);
        let name = file_name(place.segment);
        let why = match self.read_span(place, place.end()) {
            Ok(data) => match crc32c::crc32c(&data) {
                crc if crc == place.crc32c => return Ok(data.slice(..place.bytes as usize)),
                crc => format!(
                    "{name}: checksum {crc:08x} does not match the stored {:08x}",
                    place.crc32c
                ),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                format!("{name} is shorter than {} bytes", place.end())
            }
            Err(error) if is_corrupt_read(&error) => format!("{name}: {error}"),
            Err(error) => return Err(NotRead::Io(StorageError::io("read", &path)(error))),
        };
        self.mark_corrupt(place.segment);
        Err(NotRead::Damaged(nth, why))
    }

    /// Reads a segment from a chunk to `end`.
    fn read_span(&self, first: &Place, end: u64) -> io::Result<Bytes> {
        let length = usize::try_from(end - u64::from(first.offset)).unwrap_or(usize::MAX);
        let mut bytes = vec![0; length];
        let file = self.file(first.segment)?;
        match fs::read_exact_at(&file, &mut bytes, u64::from(first.offset)) {
            Ok(()) => Ok(bytes.into()),
            Err(error) => {
                // The bad sector may also be between two chunks.
                if is_corrupt_read(&error) {
                    self.mark_corrupt(first.segment);
                }
                Err(error)
            }
        }
    }

    /// Has the next snapshot move the readable chunks out of a segment.
    pub(super) fn mark_corrupt(&self, segment: u64) {
        self.known.lock().corrupt.insert(segment);
    }

    fn file(&self, segment: u64) -> io::Result<Arc<fs::File>> {
        let mut open = self.open.lock();
        if let Some(file) = open.get(&segment) {
            return Ok(file.clone());
        }
        if open.len() >= OPEN_FILES_MAX {
            open.clear();
        }
        let file = Arc::new(fs::open(&self.path(segment))?);
        open.insert(segment, file.clone());
        Ok(file)
    }

    /// Links all segments into the directory of an image, durably.
    pub(super) fn link_into(&self, image: &Path) -> Result<(), StorageError> {
        let known: Vec<_> = {
            // IMPORTANT: the files of an image must not change any more.
            let mut own = self.own.lock();
            *own = None;
            let mut known = self.known.lock();
            known.removed_bytes = 0;
            // The log ends that segment for the same reason.
            known.newest = None;
            known.counts.used.keys().copied().collect()
        };
        for segment in known {
            let name = image.join(file_name(segment));
            match fs::hard_link(self.path(segment), &name) {
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && self.size(segment)? == 0 =>
                {
                    return Err(gone(&self.dir, segment));
                }
                Err(error) if fs::has_corrupt_metadata(&error) => {
                    return Err(unusable(&self.dir, segment, &error));
                }
                linked => linked.map_err(StorageError::io("link", &name))?,
            }
        }
        fs::sync_dir(image).map_err(StorageError::io("sync directory", image))
    }

    /// Removes segments that have been unused since before the last flush began. Waits for readers; nobody may write meanwhile.
    pub(super) fn remove_unused(&self) -> Result<(), StorageError> {
        let unused = self.with_counts(Counts::end_flush);
        if unused.is_empty() {
            return Ok(());
        }
        let _nobody_reads = self.reading.write();
        unused
            .into_iter()
            .try_for_each(|segment| self.remove(segment))
    }

    /// Removes a segment, or gives it back to the log.
    fn remove(&self, segment: u64) -> Result<(), StorageError> {
        self.own.lock().take_if(|it| it.segment == segment);
        let bytes = self.size(segment)?;
        let log = {
            let mut known = self.known.lock();
            known.removed_bytes += bytes;
            known.counts.used.remove(&segment);
            known.shared.remove(&segment);
            known
                .log
                .clone()
                .filter(|_| !known.corrupt.contains(&segment))
        };
        let mut open = self.open.lock();
        open.remove(&segment);
        let path = self.path(segment);
        let given = log.map_or(Ok(false), |log| give_back(&log, &path, segment));
        if given.map_err(StorageError::io("recycle the file", &path))? {
            return Ok(());
        }
        fs::unless_missing(fs::remove_file(&path)).map_err(StorageError::io("remove", &path))
    }

    /// 0 if it was removed meanwhile.
    pub(super) fn size(&self, segment: u64) -> Result<u64, StorageError> {
        let path = self.path(segment);
        match fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            Err(error) if fs::is_bad_sector(&error) => Err(unusable(&self.dir, segment, &error)),
            found => Ok(found.map_err(StorageError::io("inspect", &path))?.len()),
        }
    }

    /// The segments to empty.
    pub(super) fn wasteful(&self, is_quiet: bool) -> Result<Wasteful, StorageError> {
        let newest = self.known.lock().newest;
        let mut all = Vec::new();
        for (segment, used) in self.with_counts(|counts| counts.used.clone()) {
            let is_corrupt = self.known.lock().corrupt.contains(&segment);
            // The log may still write to the newest.
            if used == 0 || is_corrupt || newest != Some(segment) {
                let bytes = self.size(segment)?;
                all.push(SegmentUse {
                    segment,
                    used,
                    bytes,
                    is_corrupt,
                });
            }
        }
        Ok(waste::choose(all, is_quiet, self.free_bytes()?))
    }

    /// The free space of their disk.
    pub(super) fn free_bytes(&self) -> Result<u64, StorageError> {
        fs::available_bytes(&self.dir).map_err(StorageError::io("inspect", &self.dir))
    }

    /// What the next snapshot of a quiet store frees.
    pub(super) fn garbage_bytes(&self) -> Result<u64, StorageError> {
        let freed_bytes = self.wasteful(true)?.freed_bytes;
        let known = self.known.lock();
        Ok(match known.counts.are_too_high {
            true => freed_bytes + known.counts.used.values().sum::<u64>(),
            false => freed_bytes + known.removed_bytes,
        })
    }
}

/// Gives the log those segments of an obsolete image that nothing else has. The others go with the image.
pub(crate) fn give_back_segments(image: &Path, log: &Path) {
    for segment in Segments::list(image).into_iter().flatten() {
        let path = image.join(file_name(segment));
        if matches!(fs::has_other_names(&path), Ok(false))
            && !matches!(give_back(log, &path, segment), Ok(true))
        {
            return;
        }
    }
}

/// No snapshot can have a file whose metadata is corrupt, so only a new state helps.
fn unusable(dir: &Path, segment: u64, error: &io::Error) -> StorageError {
    StorageError::StateDamaged {
        path: dir.to_owned(),
        what: format!("{}: {error}", file_name(segment)),
    }
}

fn gone(dir: &Path, segment: u64) -> StorageError {
    StorageError::StateDamaged {
        path: dir.to_owned(),
        what: format!("the data file {} is gone", file_name(segment)),
    }
}

/// Whether `next` is close enough to be read together with the bytes from `first` to `end`.
fn is_near(first: &Place, end: u64, next: &Place) -> bool {
    let gap = u64::from(next.offset).checked_sub(end);
    next.segment == first.segment
        && gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
        && next.end() - u64::from(first.offset) <= SPAN_BYTES_MAX
}

pub(super) fn file_name(segment: u64) -> String {
    format!("{PREFIX}{segment:016x}{SUFFIX}")
}

/// The number of a segment by its file; `None` for any other file.
pub(super) fn segment_of(file: &Path) -> Option<u64> {
    let name = file.file_name()?.to_str()?;
    u64::from_str_radix(name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?, 16).ok()
}
