//! `SEEK_DATA` and `SEEK_HOLE`.
//!
//! A page of a mapping may have data that only the kernel knows, where the local file has a hole.
//! Such a page was in the kernel's cache before, so all that the kernel may have cached counts as data.

use std::{io, ops::Range};

use rangemap::RangeSet;
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use super::{Journal, Volume};

/// Ranges are rounded to the kernel's usual read-ahead, which bounds their number.
const STEP_BYTES: u64 = 128 << 10;

/// The ranges that the kernel may have cached, by inode and offset.
#[derive(Debug, Default)]
pub(super) struct Cached(RangeSet<(usize, u64)>);

impl Cached {
    pub(super) fn add(&mut self, inode: usize, range: Range<u64>) {
        let from = range.start - range.start % STEP_BYTES;
        let to = range.end.max(from + 1).next_multiple_of(STEP_BYTES);
        self.0.insert((inode, from)..(inode, to));
    }

    pub(super) fn forget(&mut self, inode: usize) {
        self.0.remove((inode, 0)..(inode, u64::MAX));
    }
}

impl<J: Journal> Volume<J> {
    /// The first offset from `at` on that is in data.
    pub(in crate::run) fn seek_data(&mut self, number: usize, at: u64) -> io::Result<u64> {
        let (length, file) = (self.stat(number)?.bytes, self.content(number)?);
        let stored = match seek(file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => length,
            found => found?,
        };
        let mut later = self.cached.0.overlapping((number, at)..(number, u64::MAX));
        let cached = later.next().map_or(length, |it| it.start.1.max(at));
        let found = Some(stored.min(cached)).filter(|it| *it < length);
        Ok(found.ok_or(Errno::NXIO)?)
    }

    /// The first offset from `at` on that is in a hole. The end of the file counts as one.
    pub(in crate::run) fn seek_hole(&mut self, number: usize, mut at: u64) -> io::Result<u64> {
        let (length, file) = (self.stat(number)?.bytes, self.content(number)?);
        loop {
            let hole = seek(&file, SeekFrom::Hole(at))?;
            match self.cached.0.get(&(number, hole)) {
                None => return Ok(hole),
                Some(cached) if cached.end.1 >= length => return Ok(length),
                Some(cached) => at = cached.end.1,
            }
        }
    }
}
