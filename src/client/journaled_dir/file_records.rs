//! Reads a worker's files as the records that make them: for a new beginning, when they are the only copy.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::PathBuf, sync::Arc, vec};

use bytes::{Bytes, BytesMut};

use crate::{
    client::{ClientError, files::next_data, replay::PathMap},
    codec::ops::{self, Op, OpRecord},
    env::{
        fs::{self, File},
        task,
    },
};

/// How much of a file is read at a time.
pub(super) const BLOCK_BYTES: usize = 2 << 20;

/// Files that are being read, one after the other.
pub(super) struct FileRecords {
    map: PathMap,
    paths: vec::IntoIter<Bytes>,
    /// The file that is being read, and the offset of its next block.
    current: Option<(Bytes, Arc<File>, u64)>,
}

impl FileRecords {
    pub(super) fn new(map: PathMap, paths: Vec<Bytes>) -> Self {
        Self {
            map,
            paths: paths.into_iter(),
            current: None,
        }
    }

    /// Adds the records of at most one block; returns false after the last file. Skips files that are gone.
    pub(super) async fn read(&mut self, records: &mut BytesMut) -> Result<bool, ClientError> {
        let Some((path, file, at)) = self.current.take() else {
            return self.open_next(records).await;
        };
        let from = file.clone();
        let block = task::blocking(move || read_block(&from, at)).await;
        let (at, block) = block.map_err(|error| self.failed(&path, error))?;
        for (offset, data) in ops::nonzero_parts(&block) {
            let (offset, path) = (at + offset as u64, path.clone());
            encode(Op::WriteV { offset, path, data }, records)?;
        }
        if !block.is_empty() {
            self.current = Some((path, file, at + block.len() as u64));
        }
        Ok(true)
    }

    async fn open_next(&mut self, records: &mut BytesMut) -> Result<bool, ClientError> {
        let Some(path) = self.paths.next() else {
            return Ok(false);
        };
        let (map, named) = (self.map.clone(), path.clone());
        let opened = task::blocking(move || open(&map, &named)).await;
        if let Some((file, found)) = opened.map_err(|error| self.failed(&path, error))? {
            self.current = Some((path.clone(), Arc::new(file), 0));
            let length = found.len();
            encode(Op::SetLength { path, length }, records)?;
        }
        Ok(true)
    }

    fn failed(&self, path: &[u8], error: io::Error) -> ClientError {
        ClientError::local("read", self.map.root.join(OsStr::from_bytes(path)), error)
    }
}

/// Adds a record without a tag.
pub(super) fn encode(op: Op, records: &mut BytesMut) -> Result<(), ClientError> {
    let record = OpRecord { tag: 0, op };
    ops::encode(&record, records).map_err(|fault| ClientError::BadRequest {
        what: format!("send file \"{}\"", record.op.path().escape_ascii()),
        why: fault.to_string(),
    })
}

/// Where the file is that a path of the journal means.
fn place(map: &PathMap, path: &[u8]) -> Option<PathBuf> {
    let components = map.resolve(path).ok()?;
    let mut there = map.root.clone();
    there.extend(components.iter().map(|name| OsStr::from_bytes(name)));
    Some(there)
}

/// Opens a file; `None` if it is gone, or no regular file.
fn open(map: &PathMap, path: &[u8]) -> io::Result<Option<(File, fs::Metadata)>> {
    let Some(there) = place(map, path) else {
        return Ok(None);
    };
    let opened = fs::symlink_metadata(&there).and_then(|found| match found.is_file() {
        true => fs::open(&there).map(|file| Some((file, found))),
        false => Ok(None),
    });
    match opened {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(None)
        }
        opened => opened,
    }
}

/// How much room the files take.
pub(super) fn bytes_of(map: &PathMap, paths: &[Bytes]) -> u64 {
    let places = paths.iter().filter_map(|path| place(map, path));
    let files = places.filter_map(|there| fs::symlink_metadata(&there).ok());
    files
        .filter(fs::Metadata::is_file)
        .map(|found| fs::taken_bytes(&found))
        .sum()
}

/// Reads the next block that is no hole, with its offset.
fn read_block(file: &File, at: u64) -> io::Result<(u64, Bytes)> {
    let Some(at) = next_data(file, at) else {
        return Ok((at, Bytes::new()));
    };
    let rest = usize::try_from(file.metadata()?.len().saturating_sub(at));
    let mut block = BytesMut::zeroed(rest.map_or(BLOCK_BYTES, |rest| rest.min(BLOCK_BYTES)));
    let bytes = fs::read_at(file, &mut block, at)?;
    block.truncate(bytes);
    Ok((at, block.freeze()))
}
