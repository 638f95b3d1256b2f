//! Room that a node keeps for itself on a disk: free space in one file, and inodes in empty ones.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
};

use crate::{
    domain::ByteSize,
    env::{fs, rng},
    storage::identity::parts::RESERVE,
};

/// Inodes that are given back at a time: enough for a start, a flush and a snapshot.
const INODES_PART: u64 = 32;
/// Inodes that are set aside. The last part is kept for a start.
const INODES: u64 = 3 * INODES_PART;

/// How much of the reserve one look at the disk writes, where the space cannot be allocated.
const WRITTEN_PART_BYTES: u64 = 1 << 20;

/// The reserve of a data directory.
#[derive(Debug)]
pub(super) struct Reserve {
    path: PathBuf,
    /// What is set aside, in bytes.
    held: u64,
    /// Whether room could not be set aside: it is said once.
    has_failed: bool,
    /// Set once `fallocate` has reserved nothing. On ZFS it even succeeds without any effect.
    needs_writes: bool,
}

impl Reserve {
    /// The reserve that is there, if any.
    pub(super) fn of(dir: &Path) -> Self {
        let path = dir.join(RESERVE);
        let held = fs::metadata(&path).map_or(0, |found| fs::taken_bytes(&found));
        Self {
            path,
            held,
            has_failed: false,
            needs_writes: false,
        }
    }

    pub(super) fn held_bytes(&self) -> u64 {
        self.held
    }

    /// Gives the reserve back when little more than half of it is free beside it; sets `wanted` bytes aside when there is room for that,
    /// and the disk is not full afterwards. Returns whether anything has changed.
    pub(super) fn keep(&mut self, free: u64, wanted: u64, full_below: u64) -> bool {
        if self.held > 0 && free < wanted / 2 {
            let removed = fs::remove_file(&self.path);
            if let Err(error) = &removed
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(path = %self.path.display(), %error, "cannot release the reserved space");
                return false;
            }
            tracing::error!(reserve = %ByteSize(self.held), "the disk is full, so the reserved space is released");
            self.held = 0;
            return true;
        }
        let missing = wanted.saturating_sub(self.held);
        let needed = missing.saturating_add(full_below.saturating_add(full_below / 4));
        if missing == 0 || self.has_failed || free <= needed {
            return false;
        }
        match self.grow(wanted) {
            Ok(held) => self.held = held,
            // It is tried again when there is room.
            Err(error) if fs::is_full(&error) => {
                let _ = fs::remove_file(&self.path);
                self.held = 0;
            }
            Err(error) => {
                let _ = fs::remove_file(&self.path);
                (self.held, self.has_failed) = (0, true);
                tracing::info!(path = %self.path.display(), %error, "no room can be set aside on this file system");
            }
        }
        true
    }

    /// Allocates the whole reserve, or else writes its next part. Returns how much is held then.
    fn grow(&mut self, wanted: u64) -> io::Result<u64> {
        if !self.needs_writes && allocate(&self.path, wanted)? {
            return Ok(wanted);
        }
        self.needs_writes = true;

        let from = self.held - self.held % WRITTEN_PART_BYTES;
        let to = wanted.min(from + WRITTEN_PART_BYTES);
        let file = fs::open_or_create(&self.path)?;
        file.set_len(from)?;
        write_random(&file, from..to)?;
        Ok(to)
    }
}

/// Returns whether `fallocate` has really given the file so many bytes.
fn allocate(path: &Path, bytes: u64) -> io::Result<bool> {
    match fs::set_aside(path, bytes) {
        Ok(()) => Ok(cfg!(sim) || fs::taken_bytes(&fs::metadata(path)?) >= bytes),
        Err(error) if error.kind() == io::ErrorKind::Unsupported => Ok(false),
        Err(error) => Err(error),
    }
}

/// Fills a range with bytes that a file system can neither compress nor deduplicate.
pub(super) fn write_random(file: &fs::File, range: Range<u64>) -> io::Result<()> {
    const BLOCK_BYTES: usize = 32 << 10;
    for at in range.clone().step_by(BLOCK_BYTES) {
        let bytes = usize::try_from(range.end - at).map_or(BLOCK_BYTES, |it| it.min(BLOCK_BYTES));
        fs::write_all_at(file, &rng::bytes::<BLOCK_BYTES>()[..bytes], at)?;
    }
    Ok(())
}

/// The inodes that are set aside in a directory.
#[derive(Debug)]
pub(super) struct InodeReserve {
    dir: PathBuf,
    held: u64,
    /// Free inodes at the last look; `None` at a start.
    free_before: Option<u64>,
}

impl InodeReserve {
    pub(super) fn of(dir: &Path) -> Self {
        let dir = dir.join(RESERVE).with_extension("inodes");
        Self {
            held: fs::list_dir(&dir).map_or(0, |names| names.len() as u64),
            dir,
            free_before: None,
        }
    }

    /// Gives a part back when hardly any inodes are `free`; fills the reserve when the disk is not full afterwards.
    pub(super) fn keep(&mut self, free: u64, full_below: u64) {
        let is_needed = match self.free_before.replace(free) {
            None => free < INODES_PART,
            // A program that is still making files would take these, too.
            Some(before) => (before..INODES_PART / 2).contains(&free) && self.held > INODES_PART,
        };
        let file = |number: u64| self.dir.join(number.to_string());
        if is_needed {
            let left = self.held.saturating_sub(INODES_PART);
            for number in left..self.held {
                let _ = fs::remove_file(file(number)); // somebody may have removed it
            }
            (self.held, self.free_before) = (left, Some(u64::MAX));
        } else if self.held < INODES && free > INODES + 2 * full_below {
            let _ = fs::create_dir(&self.dir); // it may exist
            while self.held < INODES && fs::open_or_create(&file(self.held)).is_ok() {
                self.held += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn the_reserve_goes_when_nothing_else_is_left_and_comes_back_with_the_room() {
        let dir = tempfile::tempdir().unwrap();
        let length = || fs::metadata(dir.path().join(RESERVE)).map_or(0, |found| found.len());
        let mut reserve = Reserve::of(dir.path());
        assert!(
            !reserve.keep(10 * MIB, 2 * MIB, 8 * MIB),
            "that would fill the disk"
        );
        assert_eq!(length(), 0);
        assert!(reserve.keep(100 * MIB, 2 * MIB, 8 * MIB));
        assert_eq!(length(), 2 * MIB);
        assert!(
            !reserve.keep(3 * MIB, 2 * MIB, 8 * MIB),
            "it is for worse days"
        );
        // The next start finds it.
        let mut reserve = Reserve::of(dir.path());
        assert!(reserve.keep(MIB / 2, 2 * MIB, 8 * MIB));
        assert_eq!(length(), 0);
        assert!(!reserve.keep(MIB / 2, 2 * MIB, 8 * MIB), "it is gone");
        assert!(reserve.keep(100 * MIB, 2 * MIB, 8 * MIB));
        assert_eq!(length(), 2 * MIB);
    }
}
