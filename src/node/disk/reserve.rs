//! Room that a node keeps for itself on a disk: free space in one file, and inodes in empty ones.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::{domain::ByteSize, env::fs, storage::identity::parts::RESERVE};

/// Inodes that are given back at a time: enough for a start, a flush and a snapshot.
const INODES_PART: u64 = 32;
/// Inodes that are set aside. The last part is kept for a start.
const INODES: u64 = 3 * INODES_PART;

/// The reserve of a data directory.
#[derive(Debug)]
pub(super) struct Reserve {
    path: PathBuf,
    /// What is set aside, in bytes.
    held: u64,
    /// Whether room could not be set aside: it is said once.
    has_failed: bool,
}

impl Reserve {
    /// The reserve that is there, if any.
    pub(super) fn of(dir: &Path) -> Self {
        let path = dir.join(RESERVE);
        let held = fs::metadata(&path).map_or(0, |found| found.len());
        Self {
            path,
            held,
            has_failed: false,
        }
    }

    /// Gives the reserve back when little more than half of it is free beside it; sets `wanted` bytes aside when there is room for that,
    /// and the disk is not full afterwards. Returns whether anything has changed.
    pub(super) fn keep(&mut self, free: u64, wanted: u64, full_below: u64) -> bool {
        if self.held > 0 && free < wanted / 2 {
            let removed = fs::remove_file(&self.path);
            if let Err(error) = &removed
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(path = %self.path.display(), %error, "cannot give the reserve back");
                return false;
            }
            tracing::error!(reserve = %ByteSize(self.held), "the disk is full to the last: the reserve is given back");
            self.held = 0;
            return true;
        }
        let needed = wanted.saturating_add(full_below.saturating_add(full_below / 4));
        if self.held >= wanted || self.has_failed || free <= needed {
            return false;
        }
        match fs::set_aside(&self.path, wanted) {
            Ok(()) => self.held = wanted,
            // It is tried again when there is room.
            Err(error) if fs::is_full(&error) => {
                let _ = fs::remove_file(&self.path);
                self.held = 0;
            }
            Err(error) => {
                let _ = fs::remove_file(&self.path);
                self.has_failed = true;
                tracing::info!(path = %self.path.display(), %error, "no room can be set aside on this file system");
            }
        }
        true
    }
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
