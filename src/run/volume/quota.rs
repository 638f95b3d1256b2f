//! `--max-size`: counts the size of a volume.
//!
//! A file counts with its length, in whole blocks. Unlike the blocks that it takes, that is the same on every host and file system, and
//! no write within it needs room. Only a file that is longer than the whole limit, and so is meant to be sparse, counts with its data.

use std::{collections::HashMap, ops::Range, sync::Arc};

use rustix::fs::{SeekFrom, StatVfs};

use crate::{client::volume::format::inode_of, env::fs::File, run::SizeLimit};

pub(super) const BLOCK_BYTES: u64 = 4096;

#[derive(Debug)]
pub(super) struct Quota {
    pub(super) limit: Arc<SizeLimit>,
    used: u64,
    /// What each file counts, by its inode.
    data: Vec<u64>,
    /// The same for the few other files, by their names.
    tables: HashMap<String, u64>,
}

impl Quota {
    pub(super) fn new(limit: Arc<SizeLimit>) -> Self {
        Self {
            limit,
            used: 0,
            data: Vec::new(),
            tables: HashMap::new(),
        }
    }

    /// Notes what a file counts now.
    pub(super) fn note(&mut self, path: &str, bytes: u64) {
        let bytes = bytes.next_multiple_of(BLOCK_BYTES);
        let before = std::mem::replace(self.taken(path), bytes);
        self.used = self.used + bytes - before;
        self.limit.set_used(self.used);
    }

    fn taken(&mut self, path: &str) -> &mut u64 {
        let Some(inode) = inode_of(path) else {
            return self.tables.entry(path.to_owned()).or_default();
        };
        self.data.resize(self.data.len().max(inode + 1), 0);
        &mut self.data[inode]
    }

    pub(super) fn free(&self) -> u64 {
        self.limit.bytes_max().saturating_sub(self.used) / BLOCK_BYTES * BLOCK_BYTES
    }

    pub(super) fn is_sparse(&self, length: u64) -> bool {
        length > self.limit.bytes_max()
    }

    /// How much more a file of this length counts when a range of it is written or reserved.
    pub(super) fn growth(
        &mut self,
        path: &str,
        (file, length): (&File, u64),
        range: Range<u64>,
    ) -> u64 {
        let blocks =
            range.start / BLOCK_BYTES * BLOCK_BYTES..range.end.next_multiple_of(BLOCK_BYTES);
        let taken = *self.taken(path);
        match self.is_sparse(length.max(range.start)) && taken < length.max(range.start) {
            true => blocks.end - blocks.start - data_bytes(file, blocks),
            false => blocks.end.saturating_sub(taken),
        }
    }

    pub(super) fn grow(&mut self, path: &str, bytes: u64) {
        *self.taken(path) += bytes;
        self.used += bytes;
        self.limit.set_used(self.used);
    }

    /// The space of a disk, as far as this bound leaves it to the program.
    pub(super) fn bound(&self, disk: StatVfs) -> StatVfs {
        let blocks = |bytes: u64| bytes / disk.f_frsize.max(1);
        StatVfs {
            f_blocks: blocks(self.limit.bytes_max()),
            f_bfree: blocks(self.free()),
            f_bavail: disk.f_bavail.min(blocks(self.free())),
            ..disk
        }
    }
}

/// The bytes in a range of whole blocks that are not in holes.
pub(super) fn data_bytes(file: &File, range: Range<u64>) -> u64 {
    let (mut at, mut bytes) = (range.start, 0);
    while let Ok(from) = rustix::fs::seek(file, SeekFrom::Data(at))
        && from < range.end
    {
        let hole = rustix::fs::seek(file, SeekFrom::Hole(from)).unwrap_or(range.end);
        at = hole.next_multiple_of(BLOCK_BYTES).min(range.end);
        bytes += at - from / BLOCK_BYTES * BLOCK_BYTES;
    }
    bytes
}
