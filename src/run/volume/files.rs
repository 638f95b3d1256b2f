//! The files of a volume on the local disk. Every change of them goes through the journal.

use std::{
    collections::HashMap, io, num::NonZeroU64, ops::Range, os::unix::fs::FileExt, path::Path,
    sync::Arc,
};

use bytes::Bytes;
use rustix::{
    fs::{Advice, AtFlags, FallocateFlags, Mode, OFlags, SeekFrom, StatVfs},
    io::Errno,
};

use super::{
    quota::{BLOCK_BYTES, Quota, data_bytes},
    rewrite::LastWrite,
};
use crate::{
    client::{
        ClientError,
        volume::format::{Slot, Tree, Xattrs},
    },
    codec::ops::Op,
    env::fs::{self, File},
    run::SizeLimit,
    volume::VolumeJournal,
};

/// Free space that new data may not take: removing files needs some for the journal.
const RESERVE_BYTES: u64 = 8 << 20;
/// What removing a file frees at least: its slots, in a base.
const SLOTS_BYTES: u64 = 1 << 10;
/// Most files that are kept open; well below the usual limit of a process.
const OPEN_MAX: usize = 256;
/// Writes of at least this size are taken for a stream. Those of a database's commits are smaller.
const STREAMED_BYTES: u64 = 64 << 10;
/// After each such step of a stream, so many bytes behind it are released.
const STEP_BYTES: u64 = 2 << 20;
const BEHIND_BYTES: u64 = 32 << 20;

/// Where changes are recorded.
pub(in crate::run) trait Journal {
    /// As [`VolumeJournal::record`].
    fn record(&self, op: Op, apply: &dyn Fn() -> io::Result<usize>) -> io::Result<usize>;

    /// As [`VolumeJournal::load_tables`].
    fn load_tables(&self, directory: &Path, known: Tree) -> Result<(Tree, bool), ClientError> {
        Ok((known.refresh(directory)?, true))
    }

    /// As [`VolumeJournal::check_set`].
    fn check_set(&self, _inode: usize, _set: &Xattrs) -> io::Result<()> {
        Ok(())
    }

    /// As [`VolumeJournal::read_failed`].
    fn read_failed(&self, _path: &str, error: io::Error) -> io::Error {
        error
    }

    /// As [`VolumeJournal::freed`].
    fn freed(&self, _bytes: u64) {}

    /// As [`VolumeJournal::length`].
    fn length(&self, _path: &str) -> Option<u64> {
        None
    }

    /// As [`VolumeJournal::check_length`].
    fn check_length(&self, _path: &str, _length: Option<u64>) -> io::Result<()> {
        Ok(())
    }
}

impl Journal for VolumeJournal {
    fn record(&self, op: Op, apply: &dyn Fn() -> io::Result<usize>) -> io::Result<usize> {
        self.record(op, apply)
    }

    fn load_tables(&self, _: &Path, known: Tree) -> Result<(Tree, bool), ClientError> {
        self.load_tables(known)
    }

    fn read_failed(&self, path: &str, error: io::Error) -> io::Error {
        self.read_failed(path, error)
    }

    fn check_set(&self, inode: usize, set: &Xattrs) -> io::Result<()> {
        self.check_set(inode, set)
    }

    fn freed(&self, bytes: u64) {
        self.freed(bytes);
    }

    fn length(&self, path: &str) -> Option<u64> {
        self.length(path)
    }

    fn check_length(&self, path: &str, length: Option<u64>) -> io::Result<()> {
        self.check_length(path, length)
    }
}

/// Every write asks for the length, so this avoids `stat`: once a file's times were read, Linux dirties its inode at the next write.
pub(super) fn length_of(file: &File) -> io::Result<u64> {
    Ok(rustix::fs::seek(file, SeekFrom::End(0))?)
}

#[derive(Debug)]
pub(super) struct Files<J> {
    pub(super) journal: Arc<J>,
    directory: File,
    open: HashMap<String, (Arc<File>, LastWrite)>,
    quota: Option<Quota>,
}

impl<J: Journal> Files<J> {
    pub(super) fn open(directory: &Path, journal: Arc<J>) -> io::Result<Self> {
        fs::create_dir_all(&directory.join(crate::client::volume::format::DATA_DIR))?;
        Ok(Self {
            journal,
            directory: fs::open(directory)?,
            open: HashMap::new(),
            quota: None,
        })
    }

    /// Opens a file. Creating it needs no record, because a missing file means the same as an empty one.
    pub(super) fn file(&mut self, path: &str) -> io::Result<Arc<File>> {
        if let Some((file, _)) = self.open.get(path) {
            return Ok(file.clone());
        }
        self.size(path)?;
        if self.open.len() >= OPEN_MAX {
            self.open.clear();
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let file = rustix::fs::openat(&self.directory, path, flags, Mode::RUSR | Mode::WUSR)?;
        let file = Arc::new(File::from(file));
        self.open
            .insert(path.to_owned(), (file.clone(), LastWrite::default()));
        Ok(file)
    }

    /// Replaces what is known of an open file's content.
    fn replace_last_write(&mut self, path: &str, new: LastWrite) -> LastWrite {
        let open = self.open.get_mut(path);
        open.map(|(_, last)| std::mem::replace(last, new))
            .unwrap_or_default()
    }

    /// A file's bytes, and its blocks of 512. Fails if it has lost its end.
    pub(super) fn size(&self, path: &str) -> io::Result<(u64, u64)> {
        let size = match rustix::fs::statat(&self.directory, path, AtFlags::empty()) {
            Ok(stat) => Some((
                stat.st_size.unsigned_abs(),
                stat.st_blocks.try_into().unwrap_or(0),
            )),
            Err(Errno::NOENT) => None,
            Err(error) => return Err(error.into()),
        };
        self.journal
            .check_length(path, size.map(|(bytes, _)| bytes))?;
        Ok(size.unwrap_or_default())
    }

    /// Bounds the size of these files from now on.
    pub(super) fn limit(
        &mut self,
        limit: Arc<SizeLimit>,
        paths: impl Iterator<Item = String>,
    ) -> io::Result<()> {
        self.quota = Some(Quota::new(limit));
        // The program waits for this, so the disk is asked only where the journal cannot tell.
        for path in paths {
            match self.journal.length(&path).zip(self.quota.as_mut()) {
                Some((length, quota)) if !quota.is_sparse(length) => quota.note(&path, length),
                _ => self.account(&path)?,
            }
        }
        Ok(())
    }

    /// Counts a file anew, if the size is bounded.
    pub(super) fn account(&mut self, path: &str) -> io::Result<()> {
        let Some(quota) = &self.quota else {
            return Ok(());
        };
        let bytes = match self.size(path)?.0 {
            length if quota.is_sparse(length) => {
                data_bytes(&*self.file(path)?, 0..length.next_multiple_of(BLOCK_BYTES))
            }
            length => length,
        };
        self.quota.iter_mut().for_each(|it| it.note(path, bytes));
        Ok(())
    }

    /// How much more the files count when a range of one is written, and how much of that exceeds their bound.
    fn growth(&mut self, path: &str, range: Range<u64>) -> io::Result<(u64, u64)> {
        let file = self.file(path)?;
        let Some(quota) = &mut self.quota else {
            return Ok((0, 0));
        };
        let growth = quota.growth(path, (&file, length_of(&file)?), range);
        Ok((growth, growth.saturating_sub(quota.free())))
    }

    /// The error of a change that would exceed the bound.
    fn beyond_limit(&self) -> io::Error {
        self.quota.iter().for_each(|it| it.limit.note_refusal());
        Errno::NOSPC.into()
    }

    /// Makes a change that needs room for a range of a file.
    fn with_room<T>(
        &mut self,
        path: &str,
        range: Range<u64>,
        change: impl FnOnce(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        let (growth, 0) = self.growth(path, range)? else {
            return Err(self.beyond_limit());
        };
        let changed = change(self)?;
        self.quota.iter_mut().for_each(|it| it.grow(path, growth));
        Ok(changed)
    }

    /// Reserves space on this host's disk.
    pub(super) fn reserve(&mut self, path: &str, range: Range<u64>) -> io::Result<()> {
        let (file, at, bytes) = (self.file(path)?, range.start, range.end - range.start);
        self.with_room(path, range, |_| {
            Ok(rustix::fs::fallocate(
                file,
                FallocateFlags::KEEP_SIZE,
                at,
                bytes,
            )?)
        })
    }

    /// Stops counting a file, unless it is changed again.
    pub(super) fn discount(&mut self, path: &str) {
        if let Some(quota) = &mut self.quota {
            quota.note(path, 0);
        }
    }

    /// The space that the program has.
    pub(super) fn space(&self) -> io::Result<StatVfs> {
        let mut disk = rustix::fs::fstatvfs(&self.directory)?;
        disk.f_bavail = disk
            .f_bavail
            .saturating_sub(RESERVE_BYTES / disk.f_frsize.max(1));
        Ok(match &self.quota {
            Some(quota) => quota.bound(disk),
            None => disk,
        })
    }

    /// Refuses unless the local disk has room for so many more bytes.
    pub(super) fn check_disk(&self, bytes: u64) -> io::Result<()> {
        let space = rustix::fs::fstatvfs(&self.directory)?;
        if space.f_blocks > 0
            && space.f_bavail.saturating_mul(space.f_frsize) < RESERVE_BYTES + bytes
        {
            return Err(Errno::NOSPC.into());
        }
        Ok(())
    }

    /// The same, and unless the files may grow by so much.
    pub(super) fn check_space(&self, bytes: u64) -> io::Result<()> {
        match &self.quota {
            Some(quota) if quota.free() < bytes => Err(self.beyond_limit()),
            _ => self.check_disk(bytes),
        }
    }

    /// Writes the part of `data` that keeps the files within their bound.
    pub(super) fn write_fitting(&mut self, path: &str, at: u64, data: &[u8]) -> io::Result<usize> {
        let mut end = at + data.len() as u64;
        if let (_, excess @ 1..) = self.growth(path, at..end)? {
            end = end
                .next_multiple_of(BLOCK_BYTES)
                .checked_sub(excess)
                .filter(|end| *end > at)
                .ok_or_else(|| self.beyond_limit())?;
        }
        let part = &data[..usize::try_from(end - at).unwrap_or(data.len())];
        self.with_room(path, at..end, |files| files.write(path, at, part))
    }

    fn write(&mut self, path: &str, offset: u64, data: &[u8]) -> io::Result<usize> {
        let file = self.file(path)?;
        let last = self.replace_last_write(path, LastWrite::default());
        let changed = last.changed(offset, data);
        let (at, part) = (offset + changed.start as u64, &data[changed.clone()]);
        let op = Op::WriteV {
            offset: at,
            path: path.to_owned().into(),
            data: Bytes::copy_from_slice(part),
        };
        let written = match self.journal.record(op, &|| file.write_at(part, at))? {
            bytes if bytes < part.len() => changed.start + bytes,
            _ => data.len(),
        };
        self.replace_last_write(path, LastWrite::new(offset, &data[..written]));
        if let Some(from) = uncached_from(offset, written as u64) {
            let bytes = NonZeroU64::new(BEHIND_BYTES);
            rustix::fs::fadvise(file, from, bytes, Advice::DontNeed).ok();
        }
        Ok(written)
    }

    /// Fails unless all is written. The disk takes bytes within one page whole or not at all.
    pub(super) fn write_whole(&mut self, path: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        match self.write(path, offset, data)? == data.len() {
            true => self.account(path),
            false => Err(Errno::NOSPC.into()),
        }
    }

    pub(super) fn write_slot<S: Slot>(
        &mut self,
        slot: usize,
        content: Option<&S>,
    ) -> io::Result<()> {
        self.write_whole(S::FILE, slot as u64 * S::BYTES as u64, &S::encode(content))
    }

    pub(super) fn set_len(&mut self, path: &str, length: u64) -> io::Result<()> {
        let file = self.file(path)?;
        let (before, blocks) = self.size(path)?;
        self.replace_last_write(path, LastWrite::default());
        let op = Op::SetLength {
            path: path.to_owned().into(),
            length,
        };
        let record = |files: &mut Self| {
            files
                .journal
                .record(op, &|| file.set_len(length).map(|()| 0))
        };
        if length > before {
            let is_sparse = self.quota.as_ref().is_some_and(|it| it.is_sparse(length));
            return self
                .with_room(path, 0..if is_sparse { 0 } else { length }, record)
                .map(drop);
        }
        record(self)?;
        if let freed @ 1.. = blocks.saturating_sub(self.size(path)?.1) {
            self.journal.freed(freed * 512);
        }
        self.account(path)
    }

    /// If its size cannot be read, the removal itself reports that.
    pub(super) fn announce_removal(&self, path: &str) {
        self.journal
            .freed(self.size(path).map_or(0, |(_, blocks)| blocks * 512) + SLOTS_BYTES);
    }

    pub(super) fn remove(&mut self, path: &str) -> io::Result<()> {
        self.open.remove(path);
        let (_, blocks) = self.size(path)?;
        let remove = || match rustix::fs::unlinkat(&self.directory, path, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(0),
            Err(error) => Err(error.into()),
        };
        self.journal.record(
            Op::Remove {
                path: path.to_owned().into(),
            },
            &remove,
        )?;
        self.journal.freed(blocks * 512 + SLOTS_BYTES);
        self.account(path)
    }
}

/// Where the bytes begin that should leave the page cache after a write, if any. The first advice starts to write them to the disk, a
/// later one frees them. Otherwise a stream is cached twice, here and in the mount, and the kernel flushes gigabytes of it at once.
fn uncached_from(offset: u64, bytes: u64) -> Option<u64> {
    let step = (offset + bytes) / STEP_BYTES * STEP_BYTES;
    let from = step.checked_sub(BEHIND_BYTES)?;
    (bytes >= STREAMED_BYTES && offset < step).then_some(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The MiB from which a file is released, for each time, while it is written from its beginning.
    fn released(file_mib: u64, write_bytes: u64) -> Vec<u64> {
        let writes = (0..(file_mib << 20) / write_bytes).map(|nth| nth * write_bytes);
        let released = writes.filter_map(|offset| uncached_from(offset, write_bytes));
        released.map(|from| from >> 20).collect()
    }

    #[test]
    fn only_large_writes_to_a_large_file_are_released_from_the_cache() {
        assert_eq!(released(37, 512 << 10), [0, 2, 4]);
        assert_eq!(released(37, 100_001), [0, 2, 4]);
        assert_eq!(released(31, 512 << 10), [0; 0]);
        assert_eq!(released(37, 8 << 10), [0; 0]);
    }
}
