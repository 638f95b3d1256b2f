//! Checks that a restore has enough space, before anything is fenced.

use std::{collections::BTreeMap, path::Path};

use bytes::Bytes;

use super::{
    folds::Folds,
    listed::{Listed, PlannedJournal},
    owner::nearest,
    resume::noted_bytes,
    staging::Staging,
};
use crate::{
    client::{Client, ClientError, Floor, volume::format::is_volume},
    codec::ops::{Op, OpReader, Record},
    domain::{JournalKind, JournalName, Offset, OffsetRange, TakenOver, WorkerRef},
    env::fs,
};

/// Even a file of one byte takes as much.
const BLOCK_BYTES: u64 = 4096;
/// The shortest record that makes a file, in bytes.
const RECORD_BYTES_MIN: u64 = 40;
/// The operations of shorter journals are always looked at if their files may not fit: small records can make many files.
const READ_BYTES: u64 = 64 << 20;
/// Most files whose sizes are known; further ones are not counted.
const FILES_MAX: usize = 1 << 20;

/// What a volume needs beside its files: the last records of its journal.
pub(crate) const BUFFER_BYTES: u64 = 4 << 20;
/// A journal that needs space.
#[derive(Debug, Clone)]
pub(crate) struct Needed {
    pub(super) name: JournalName,
    pub(super) kind: JournalKind,
    /// Where it ends once it is restored.
    pub(super) end: Offset,
    /// A part that needs none: what a fold has left out, or the worker has released.
    padding: OffsetRange,
}

impl Needed {
    /// What is needed for the journals of a plan.
    pub(super) fn all(planned: &[PlannedJournal], listed: &Listed) -> Vec<Self> {
        let needed = |journal: &PlannedJournal| {
            let end = Offset(journal.bytes_restored());
            let padding = listed.get(&journal.name).map(|listed| {
                let (from, to) = (Offset::ZERO, listed.released);
                listed.padding.unwrap_or(OffsetRange { from, to })
            });
            let padding = padding.filter(|padding| padding.to <= end);
            Self {
                name: journal.name.clone(),
                kind: journal.kind,
                end,
                padding: padding.unwrap_or_default(),
            }
        };
        planned.iter().map(needed).collect()
    }

    /// The least of it that is on the disk at once. A volume can be replayed while it arrives.
    pub(super) fn staged_bytes(&self) -> u64 {
        self.bytes().min(if is_volume(&self.name) {
            BUFFER_BYTES
        } else {
            u64::MAX
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.end.0 - self.padding.to.since(self.padding.from)
    }
}

/// A worker to be restored.
#[derive(Debug)]
pub(crate) struct Need<'a> {
    pub(super) worker: &'a WorkerRef,
    pub(super) journals: &'a [Needed],
    /// Whether its raw journals are copied to files of their own.
    pub(super) copies_raw: bool,
    /// The bytes that an interrupted restore has fetched already.
    pub(crate) fetched: u64,
}

/// Refuses a restore below `directory` that cannot fit. Journals other than a volume are needed whole, but for their padding. How much space their files
/// take is only known from the operations, so those are read if it may matter.
///
/// # Errors
/// `LocalState` when there is not enough space; or as any call.
pub(crate) async fn check(
    client: &Client,
    directory: &Path,
    needs: &[Need<'_>],
) -> Result<(), ClientError> {
    let there = nearest(directory);
    let free = fs::available_bytes(&there)
        .map_err(|e| ClientError::local("check the free space in", &there, e))?;
    let free = needs
        .iter()
        .fold(free, |free, need| free.saturating_add(need.fetched));
    let (mut needed, mut ops) = (0, Vec::new());
    for need in needs {
        for journal in need.journals {
            let bytes = journal.staged_bytes();
            needed += bytes;
            match journal.kind {
                JournalKind::Ops => ops.push((need.worker, journal)),
                JournalKind::Raw if need.copies_raw => needed += bytes,
                JournalKind::Raw => {}
            }
        }
    }
    let written: u64 = ops.iter().map(|(_, journal)| journal.bytes()).sum();
    let most = match written {
        ..=READ_BYTES => written / RECORD_BYTES_MIN * BLOCK_BYTES,
        _ => written,
    };
    if free >= needed.saturating_add(most) {
        return Ok(());
    }
    for (worker, journal) in ops {
        if free < needed {
            break;
        }
        needed += files_bytes(client, worker, journal).await?;
    }
    if free >= needed {
        return Ok(());
    }
    Err(refusal(directory, free, needed))
}

/// Whether the disk can hold the whole journals, and as many bytes of files.
pub(super) fn fits_twice(staging: &Staging, taken: &TakenOver, folds: &Folds) -> bool {
    let tails: u64 = taken.journals.values().map(|(_, _, tail)| tail.0).sum();
    let bytes = tails.saturating_sub(folds.values().map(|it| it.to.since(it.from)).sum());
    let free = fs::available_bytes(&staging.files()).unwrap_or(u64::MAX);
    free.saturating_add(noted_bytes(&staging.notes())) / 2 >= bytes + BUFFER_BYTES
}

pub(crate) fn refusal(directory: &Path, free: u64, needed: u64) -> ClientError {
    ClientError::NoRoom {
        path: directory.into(),
        free,
        needed,
    }
}

/// The size of a file that operations make.
#[derive(Debug, Clone, Copy, Default)]
struct Size {
    length: u64,
    /// The blocks that were written to; a file with holes is longer than that.
    written: u64,
}

impl Size {
    fn taken(&self) -> u64 {
        let blocks = self.length.div_ceil(BLOCK_BYTES);
        self.written.min(blocks.saturating_mul(BLOCK_BYTES))
    }
}

/// How much space the files take that a journal makes.
async fn files_bytes(
    client: &Client,
    worker: &WorkerRef,
    needed: &Needed,
) -> Result<u64, ClientError> {
    let journal = worker.journal(needed.name.clone());
    let (mut files, mut reader) = (BTreeMap::new(), OpReader::new(0));
    // Records end where the padding begins, and begin where it ends.
    let OffsetRange { from, to } = needed.padding;
    let client = client.with_beginning(to);
    for (from, to) in [(Offset::ZERO, from), (to, needed.end)] {
        let read = client.read(&journal, from, Some(to), Floor::Linearizable);
        let mut read = read.await?;
        while let Some((_, data)) = read.next().await? {
            reader.push(data);
            // The restore itself says what is wrong with a record.
            while let Ok(Some(record)) = reader.next_record() {
                if let Record::Op { record, .. } = record {
                    count(&mut files, &record.op);
                }
            }
        }
    }
    Ok(files.values().map(Size::taken).sum())
}

fn count(files: &mut BTreeMap<Bytes, Size>, op: &Op) {
    let path = op.path();
    if files.len() >= FILES_MAX && !files.contains_key(path) {
        return;
    }
    if let Op::Remove { .. } = op {
        files.remove(path);
        return;
    }
    // A copy, for the path in the record keeps all of the received bytes.
    let file = files.entry(Bytes::copy_from_slice(path)).or_default();
    match op {
        Op::SetLength { length, .. } => {
            file.length = *length;
            if *length == 0 {
                file.written = 0;
            }
        }
        Op::WriteV { offset, data, .. } if !data.is_empty() => {
            let end = offset.saturating_add(data.len() as u64);
            let blocks = end.div_ceil(BLOCK_BYTES) - offset / BLOCK_BYTES;
            file.length = file.length.max(end);
            file.written = file.written.saturating_add(blocks * BLOCK_BYTES);
        }
        Op::WriteV { .. } | Op::Remove { .. } => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(ops: &[(&'static str, u64, usize)]) -> u64 {
        let mut files = BTreeMap::new();
        for (path, offset, length) in ops {
            let op = Op::WriteV {
                path: Bytes::from_static(path.as_bytes()),
                offset: *offset,
                data: Bytes::from(vec![0; *length]),
            };
            count(&mut files, &op);
        }
        files.values().map(Size::taken).sum()
    }

    #[test]
    fn a_file_takes_whole_blocks_and_neither_holes_nor_what_is_overwritten() {
        assert_eq!(taken(&[("a", 0, 1), ("b", 0, 4097)]), 3 * BLOCK_BYTES);
        assert_eq!(taken(&[("a", 1 << 40, 1)]), BLOCK_BYTES);
        assert_eq!(taken(&[("a", 4095, 2)]), 2 * BLOCK_BYTES);
        assert_eq!(
            taken(&[("a", 0, 10), ("a", 0, 10), ("a", 5, 10)]),
            BLOCK_BYTES
        );
        assert_eq!(taken(&[("a", u64::MAX, 1), ("b", 7, 0)]), BLOCK_BYTES);
    }
}
