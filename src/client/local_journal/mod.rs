//! The worker's own copy of an `ops` journal, to which records are appended.

mod beginning;
mod files;
mod segments;

use std::{io, path::Path, sync::Arc};

use bytes::{Bytes, BytesMut};

use super::ClientError;
use crate::{
    codec::ops::{self, OpReader, OpRecord, Record, Tail},
    domain::{JournalName, Offset, OffsetRange, limits::PADDING_BYTES_MIN},
    env::fs::{self, File},
};

pub(crate) use beginning::{Beginning, MadeFiles};
pub(crate) use files::{Local, open_local, open_local_from, replay_error, settle};
pub(crate) use segments::{SEGMENT_BYTES, Segments};

/// What to do with a directory that cannot be used. Never a restore over it: it may hold changes that the cluster has lost.
pub(super) const RESTORE: &str =
    "keep the directory, and restore the worker into a new one (`dos-cluster restore`)";

/// How much of a journal file is read at a time.
const BLOCK_BYTES: usize = 1 << 20;

/// How much is read behind padding, where more of it may follow.
const HEAD_BYTES: usize = 64;

/// Bytes that can be read at any offset: a file, or the segments of a journal.
pub(crate) trait ReadAt: Send + Sync + 'static {
    /// Fills `buffer` with the bytes from `at` on, or fails.
    fn fill(&self, buffer: &mut [u8], at: u64) -> io::Result<()>;
}

impl ReadAt for File {
    fn fill(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        fs::read_exact_at(self, buffer, at)
    }
}

impl<T: ReadAt> ReadAt for Arc<T> {
    fn fill(&self, buffer: &mut [u8], at: u64) -> io::Result<()> {
        T::fill(self, buffer, at)
    }
}

/// The content of a journal file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scan {
    /// From here on the bytes are those that the worker appended. Before it they are gone, or are what a fold put in their place.
    pub(crate) own_from: Offset,
    /// End of the last whole record.
    pub(crate) whole: Offset,
    /// The length of the file.
    pub(crate) length: Offset,
    /// The last whole record, and its offset; `None` if there is none, or its op is unknown.
    pub(crate) last: Option<(u64, OpRecord)>,
    /// The files that its records have made.
    pub(crate) made: MadeFiles,
    /// The length that the file of the last record has at least: that record may not have been applied.
    pub(super) last_length: u64,
}

/// Reads the records in the first `length` bytes of a file, and calls `each` with every record and its offset. Needs memory for
/// one block and one record.
pub(super) fn read_records(
    file: &File,
    length: u64,
    each: impl FnMut(Record) -> Result<(), ClientError>,
    failed: impl Fn(RecordsError) -> ClientError,
) -> Result<Tail, ClientError> {
    let range = OffsetRange {
        from: Offset::ZERO,
        to: Offset(length),
    };
    read_records_in(file, range, each, failed).map(|(tail, _)| tail)
}

/// The same for a part of a file, which begins with a record. Of padding only the beginnings are read: the file may be far longer than
/// what is in it. Also returns where the last padding ends, or else where the part begins.
pub(crate) fn read_records_in(
    file: &impl ReadAt,
    range: OffsetRange,
    mut each: impl FnMut(Record) -> Result<(), ClientError>,
    failed: impl Fn(RecordsError) -> ClientError,
) -> Result<(Tail, Offset), ClientError> {
    let mut padded_to = range.from;
    let mut reader = OpReader::new(range.from.0);
    let (mut at, mut bytes_max) = (range.from, BLOCK_BYTES);
    while at < range.to {
        let bytes =
            usize::try_from(range.to.since(at)).map_or(bytes_max, |rest| rest.min(bytes_max));
        let block = read_block(file, at, bytes).map_err(|e| failed(RecordsError::Read(e)))?;
        at = Offset(at.0 + bytes as u64);
        bytes_max = BLOCK_BYTES;
        reader.push(block);
        loop {
            match reader.next_record() {
                Ok(Some(record)) => {
                    if matches!(&record, Record::Unknown(raw) if raw.is_padding()) {
                        padded_to = Offset(reader.offset());
                    }
                    each(record)?;
                }
                Ok(None) => break,
                Err(error) => return Err(failed(RecordsError::Malformed(error))),
            }
        }
        // The shortest padding is read whole, for it may mark a group.
        let skipped = at.0 + PADDING_BYTES_MIN..=range.to.0;
        if let Some(end) = reader.padding_end().filter(|end| skipped.contains(end)) {
            padded_to = Offset(end);
            reader = OpReader::new(end);
            (at, bytes_max) = (Offset(end), HEAD_BYTES);
        }
    }
    Ok((reader.finish(), padded_to))
}

/// Why the records of a file could not be read.
#[derive(Debug)]
pub(crate) enum RecordsError {
    Read(io::Error),
    Malformed(ops::OpError),
}

/// The worker's own copy of a journal, open for writing at its end.
#[derive(Debug)]
pub(crate) struct LocalJournal {
    file: Arc<Segments>,
    length: Offset,
    buffer: BytesMut,
}

impl LocalJournal {
    /// Opens the file, and creates it if it does not exist; also returns its content from `begin` on.
    pub(crate) fn open(
        directory: &Path,
        name: &JournalName,
        begin: Beginning,
    ) -> Result<(Self, Scan), ClientError> {
        let path = &directory.join(name.as_str());
        let local = |what: &'static str| move |e| ClientError::local(what, path, e);
        let file = Segments::open(directory, name).map_err(local("open"))?;
        let length = file.length().map_err(local("read the length of"))?.0;
        let damaged = |why| {
            ClientError::unusable(
                path.clone(),
                why,
                format!("this local journal is corrupt, so {RESTORE}"),
            )
        };
        if length < begin.at.0 {
            return Err(damaged(format!(
                "it ends at offset {length}, before the offset at which it should begin"
            )));
        }
        let (mut last, mut last_length, mut made) = (None, 0, begin.made);
        let remember = |record| {
            last = match record {
                Record::Op { offset, record } => {
                    last_length = made.note(&record.op);
                    Some((offset, record))
                }
                Record::Unknown(_) => None,
            };
            Ok(())
        };
        let failed = |error| match error {
            RecordsError::Read(e) => ClientError::local("read", path, e),
            RecordsError::Malformed(e) => damaged(e.to_string()),
        };
        let range = OffsetRange {
            from: begin.at,
            to: Offset(length),
        };
        let (tail, own_from) = read_records_in(&file, range, remember, failed)?;
        let whole = match tail {
            Tail::Clean => length,
            Tail::Torn { offset, .. } => offset,
        };
        let journal = Self {
            file: Arc::new(file),
            length: Offset(length),
            buffer: BytesMut::new(),
        };
        let scan = Scan {
            own_from,
            whole: Offset(whole),
            length: Offset(length),
            last,
            made,
            last_length,
        };
        Ok((journal, scan))
    }

    /// The file, for reading.
    pub(crate) fn file(&self) -> Arc<Segments> {
        self.file.clone()
    }

    /// The end of the file, where the next record goes.
    pub(crate) fn length(&self) -> Offset {
        self.length
    }

    /// Removes the last record, because it is torn or was refused.
    pub(crate) fn cut(&mut self, at: Offset) -> Result<(), ClientError> {
        let cut = self.file.set_end(at);
        cut.map_err(|e| ClientError::local("cut", self.file.path(), e))?;
        self.length = at;
        Ok(())
    }

    /// Appends a record; returns its offset. After an error, the end of the file is undefined: append nothing more.
    pub(crate) fn append(&mut self, record: &OpRecord) -> Result<Offset, ClientError> {
        self.buffer.clear();
        ops::encode(record, &mut self.buffer).map_err(|fault| ClientError::BadRequest {
            what: format!("write a record to {}", self.file.path().display()),
            why: fault.to_string(),
        })?;
        let at = self.length;
        let written = self.file.write_all_at(&self.buffer, at);
        written.map_err(|e| ClientError::local("write", self.file.path(), e))?;
        self.length = Offset(at.0.saturating_add(self.buffer.len() as u64));
        Ok(at)
    }

    /// Syncs the file to this disk.
    pub(super) fn sync(&self) -> Result<(), ClientError> {
        let synced = self.file.sync();
        synced.map_err(|e| ClientError::local("sync", self.file.path(), e))
    }
}

/// Reads `bytes` of a file from `at` on.
pub(crate) fn read_block(file: &impl ReadAt, at: Offset, bytes: usize) -> io::Result<Bytes> {
    let mut block = BytesMut::zeroed(bytes);
    file.fill(&mut block, at.0)?;
    Ok(block.freeze())
}

/// Reads the first `length` bytes of a file in blocks, each with its offset. After an error the stream is of no use.
pub(super) fn blocks(
    file: &File,
    length: u64,
) -> impl Iterator<Item = io::Result<(Offset, Bytes)>> {
    let mut at = Offset::ZERO;
    std::iter::from_fn(move || {
        let rest = Offset(length).since(at);
        if rest == 0 {
            return None;
        }
        let bytes = usize::try_from(rest).map_or(BLOCK_BYTES, |rest| rest.min(BLOCK_BYTES));
        let from = at;
        at = Offset(from.0 + bytes as u64);
        Some(read_block(file, from, bytes).map(|block| (from, block)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::ops::Op;

    fn open(directory: &Path) -> Result<(LocalJournal, Scan), ClientError> {
        LocalJournal::open(directory, &"j".parse().unwrap(), Beginning::default())
    }

    fn write(offset: u64, data: &'static [u8]) -> OpRecord {
        OpRecord {
            tag: 1,
            op: Op::WriteV {
                offset,
                path: Bytes::from_static(b"f"),
                data: Bytes::from_static(data),
            },
        }
    }

    #[test]
    fn a_torn_last_record_is_told_from_the_whole_ones_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, empty) = open(dir.path()).unwrap();
        assert_eq!(
            (empty.whole, empty.length, empty.last),
            (Offset(0), Offset(0), None)
        );
        journal.append(&write(0, b"one")).unwrap();
        let second = journal.append(&write(3, b"two")).unwrap();
        let end = journal.length();
        drop(journal);
        let (mut journal, scan) = open(dir.path()).unwrap();
        assert_eq!((scan.whole, scan.length), (end, end));
        assert_eq!(scan.last, Some((second.0, write(3, b"two"))));
        journal.cut(Offset(end.0 - 1)).unwrap();
        let (_, scan) = open(dir.path()).unwrap();
        assert_eq!(scan.whole, second);
        assert_eq!(scan.length, Offset(end.0 - 1));
        assert_eq!(scan.last, Some((0, write(0, b"one"))));
    }

    #[test]
    fn zeros_behind_a_record_are_damage() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = open(dir.path()).unwrap();
        journal.append(&write(0, b"one")).unwrap();
        journal
            .file()
            .set_end(Offset(journal.length().0 + 64))
            .unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, ClientError::LocalState { .. }), "{error}");
    }
}
