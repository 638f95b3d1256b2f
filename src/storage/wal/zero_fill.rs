//! Prepares a spare segment by filling a file with zeros.
//!
//! A sync that makes a file longer also commits the file system's journal, which takes two more
//! disk writes in a row. A sync that only overwrites blocks does not. `fallocate` is not enough,
//! because the first write to each allocated block changes metadata too.
//!
//! The file is called `zeros-*` until it is complete, and the log ignores that name. The log never
//! reads a spare's content as records, so a power cut may leave any content under either name.

use std::{
    io,
    path::{Path, PathBuf},
    sync::atomic::Ordering::Relaxed,
};

use super::{
    Wal,
    block_buffer::BlockBuffer,
    memory::SharedLog,
    segment::{ROOM_FOR_SPARES, list, spare_path},
};
use crate::env::{fs, rng};

const PREFIX: &str = "zeros-";
/// A prepared segment is shorter than others, so that it is ready soon after commits have begun.
const PREPARED_BYTES_MAX: usize = 16 << 20;
/// Shorter commits seldom make a segment longer, because the writer then adds zeros ahead of them.
/// Preparing a spare would delay more of them than it spares. Entries count, and not writes, because
/// a follower that no commit waits for writes many entries at once.
const ENTRY_BYTES_MIN: usize = 2 << 10;
/// The size of one write of zeros. A commit may have to wait for one of them.
pub(crate) const STEP_BYTES: u32 = 256 << 10;

/// Prepares one spare after the other. All methods block.
#[derive(Debug)]
pub(crate) struct ZeroFill {
    wal: Wal,
    unfinished: Option<Unfinished>,
    buffer: BlockBuffer,
}

#[derive(Debug)]
struct Unfinished {
    /// IMPORTANT: the name is random. If two fillers of one directory shared it, one could give the
    /// log a file into which the other still writes.
    path: PathBuf,
    file: fs::File,
    bytes: u32,
}

impl ZeroFill {
    /// Removes the unfinished files of earlier runs. Returns `None` where zeros gain nothing.
    pub(crate) fn start(wal: Wal) -> io::Result<Option<Self>> {
        remove_unfinished(wal.dir())?;

        // Through the page cache, the zeros would reach the disk in one burst.
        let gains = fs::overwrites_in_place(wal.dir()) && fs::takes_direct_io(wal.dir());
        Ok(gains.then(|| Self {
            wal,
            unfinished: None,
            buffer: BlockBuffer::default(),
        }))
    }

    /// Writes the next zeros. Returns false if the log has a spare, or its disk has little room.
    pub(crate) fn step(&mut self) -> io::Result<bool> {
        let (dir, shared) = (self.wal.dir(), &self.wal.shared);
        let bytes = shared.segment_bytes.min(PREPARED_BYTES_MAX);
        if has_spare(dir, bytes as u64)? {
            shared.has_long_spare.store(true, Relaxed);
            return Ok(false);
        }
        if fs::space(dir)?.free / ROOM_FOR_SPARES <= bytes as u64 {
            return Ok(false);
        }

        let mut zeros = match self.unfinished.take() {
            Some(zeros) => zeros,
            None => Unfinished::create(dir)?,
        };
        self.buffer
            .write(&zeros.file, zeros.bytes, STEP_BYTES as usize)?;
        zeros.bytes += STEP_BYTES;
        if (zeros.bytes as usize) < bytes {
            self.unfinished = Some(zeros);
            return Ok(true);
        }

        zeros.file.sync_data()?;
        fs::rename(&zeros.path, &spare_path(dir, rng::u64()))?;
        shared.has_long_spare.store(true, Relaxed);
        Ok(true)
    }

    /// Whether a spare has been begun.
    pub(crate) fn has_begun(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Returns the space of an unfinished spare, also after a failed step.
    pub(crate) fn discard(&mut self) -> io::Result<()> {
        self.unfinished = None;
        remove_unfinished(self.wal.dir())
    }
}

impl Unfinished {
    fn create(dir: &Path) -> io::Result<Self> {
        let path = dir.join(format!("{PREFIX}{:016x}", rng::u64()));
        let file = fs::open_or_create_direct(&path)?;
        Ok(Self {
            path,
            file,
            bytes: 0,
        })
    }
}

fn has_spare(dir: &Path, bytes: u64) -> io::Result<bool> {
    // The log may take a spare meanwhile.
    let is_long = |path: &PathBuf| fs::metadata(path).is_ok_and(|it| it.len() >= bytes);
    Ok(list(dir)?.spares.iter().any(is_long))
}

fn remove_unfinished(dir: &Path) -> io::Result<()> {
    for name in fs::list_dir(dir)? {
        if name.to_string_lossy().starts_with(PREFIX) {
            fs::unless_missing(fs::remove_file(dir.join(name)))?;
        }
    }
    Ok(())
}

impl SharedLog {
    pub(super) fn note_small_write(&self, bytes: usize, longest_entry: usize) {
        if longest_entry >= ENTRY_BYTES_MIN {
            self.small_bytes.fetch_add(bytes as u64, Relaxed);
        }
    }
}

impl Wal {
    /// The bytes of small writes since the log was opened, which are mostly those of commits.
    /// Writes of only the shortest entries do not count.
    pub(crate) fn small_bytes(&self) -> u64 {
        self.shared.small_bytes.load(Relaxed)
    }
}
