//! The files of a store on the local disk. Every change of them goes through the journal.

use std::{collections::HashMap, io, os::unix::fs::FileExt, path::Path, sync::Arc};

use bytes::Bytes;
use rustix::{
    fs::{AtFlags, Mode, OFlags, StatVfs},
    io::Errno,
};

use crate::{
    client::{StoreJournal, tree::Slot},
    codec::ops::Op,
    env::fs::{self, File},
};

/// Free space that new data may not take: removing files needs some for the journal.
pub(in crate::run) const RESERVE_BYTES: u64 = 8 << 20;
/// Most files that are kept open; well below the usual limit of a process.
const OPEN_MAX: usize = 256;

/// Where changes are recorded.
pub(in crate::run) trait Journal {
    /// As [`StoreJournal::record`].
    fn record(&self, op: Op, apply: &dyn Fn() -> io::Result<usize>) -> io::Result<usize>;
}

impl Journal for StoreJournal {
    fn record(&self, op: Op, apply: &dyn Fn() -> io::Result<usize>) -> io::Result<usize> {
        self.record(op, apply)
    }
}

#[derive(Debug)]
pub(super) struct Files<J> {
    pub(super) journal: Arc<J>,
    directory: File,
    open: HashMap<String, Arc<File>>,
}

impl<J: Journal> Files<J> {
    pub(super) fn open(directory: &Path, journal: Arc<J>) -> io::Result<Self> {
        fs::create_dir_all(&directory.join("data"))?;
        Ok(Self {
            journal,
            directory: fs::open(directory)?,
            open: HashMap::new(),
        })
    }

    /// Opens a file. Creating it needs no record, because a missing file means the same as an empty one.
    pub(super) fn file(&mut self, path: &str) -> io::Result<Arc<File>> {
        if let Some(file) = self.open.get(path) {
            return Ok(file.clone());
        }
        if self.open.len() >= OPEN_MAX {
            self.open.clear();
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let file = rustix::fs::openat(&self.directory, path, flags, Mode::RUSR | Mode::WUSR)?;
        Ok(self
            .open
            .entry(path.to_owned())
            .or_insert(Arc::new(file.into()))
            .clone())
    }

    /// A file's bytes, and its blocks of 512.
    pub(super) fn size(&self, path: &str) -> io::Result<(u64, u64)> {
        match rustix::fs::statat(&self.directory, path, AtFlags::empty()) {
            Ok(stat) => Ok((
                stat.st_size.unsigned_abs(),
                stat.st_blocks.try_into().unwrap_or(0),
            )),
            Err(Errno::NOENT) => Ok((0, 0)),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) fn space(&self) -> io::Result<StatVfs> {
        Ok(rustix::fs::fstatvfs(&self.directory)?)
    }

    pub(super) fn check_space(&self, bytes: u64) -> io::Result<()> {
        let space = self.space()?;
        if space.f_blocks > 0
            && space.f_bavail.saturating_mul(space.f_frsize) < RESERVE_BYTES + bytes
        {
            return Err(Errno::NOSPC.into());
        }
        Ok(())
    }

    pub(super) fn write(&mut self, path: &str, offset: u64, data: &[u8]) -> io::Result<usize> {
        let file = self.file(path)?;
        let op = Op::WriteV {
            offset,
            path: path.to_owned().into(),
            data: Bytes::copy_from_slice(data),
        };
        self.journal.record(op, &|| file.write_at(data, offset))
    }

    /// Writes bytes within one page, which the disk takes whole or not at all.
    pub(super) fn write_whole(&mut self, path: &str, offset: u64, data: &[u8]) -> io::Result<()> {
        match self.write(path, offset, data)? == data.len() {
            true => Ok(()),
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
        let op = Op::SetLength {
            path: path.to_owned().into(),
            length,
        };
        self.journal
            .record(op, &|| file.set_len(length).map(|()| 0))
            .map(drop)
    }

    pub(super) fn remove(&mut self, path: &str) -> io::Result<()> {
        self.open.remove(path);
        let remove = || match rustix::fs::unlinkat(&self.directory, path, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(0),
            Err(error) => Err(error.into()),
        };
        self.journal
            .record(
                Op::Remove {
                    path: path.to_owned().into(),
                },
                &remove,
            )
            .map(drop)
    }
}
