//! Finds when names were created, renamed and removed, by following the table of names through the kept records.

use std::{
    collections::{HashMap, VecDeque},
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;

use crate::{
    client::{
        Client, ClientError, Floor,
        read_files::{Answer, FilesReader},
        volume::format::{self, Name, ROOT, Slot},
    },
    codec::ops::{Op, OpReader, OpenGroup, Record},
    domain::{JournalRef, Offset, WorkerRef},
    pb::{self, file_part::Content},
};

/// Deeper paths are cut short. A damaged table may have a cycle.
const DEPTH_MAX: usize = 2048;

/// A name that was created (no `from`), removed (no `to`) or renamed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NameChange {
    /// The position just before it.
    pub(crate) before: u64,
    pub(crate) from: Option<PathBuf>,
    pub(crate) to: Option<PathBuf>,
}

impl Client {
    /// The newest `count_max` changes that concern a path, the oldest first, and how many there are in all. `on_bytes` is told how
    /// much was read.
    pub(crate) async fn name_changes(
        &self,
        worker: &WorkerRef,
        (path, count_max): (&Path, usize),
        on_bytes: impl Fn(u64),
    ) -> Result<(VecDeque<NameChange>, usize), ClientError> {
        let (_, found) = self
            .timeline(worker, &format!("list the changes of worker {worker}"))
            .await?;
        let journal = worker.journal(format::journal_name());
        let mut listing = Listing {
            path,
            count_max,
            on_bytes,
            bytes: 0,
            changes: VecDeque::new(),
            count: 0,
            span: Span::default(),
        };
        for span in found.spans.iter().filter(|it| it.from < it.to) {
            let client = self.with_beginning(Offset(span.from));
            let _hold = client.hold(journal.clone());
            let stat = client
                .stat(&journal, Floor::Linearizable)
                .await?
                .stat
                .unwrap_or_default();
            if stat.own_from().0 >= span.to {
                continue; // dropped meanwhile
            }
            listing.span = Span {
                own_from: stat.own_from(),
                ..Span::default()
            };
            let to = Offset(span.to);
            match Box::pin(listing.read_excerpt(&client, worker, &stat, to)).await {
                Err(error) if !error.kind().is_outage() => {
                    tracing::info!(%error, "all records are read, and not only those of the names");
                    Box::pin(listing.read_all(&client, &journal, &stat, to)).await?;
                }
                read => read?,
            }
        }
        Ok((listing.changes, listing.count))
    }
}

/// The changes that were found so far.
struct Listing<'a, F> {
    path: &'a Path,
    count_max: usize,
    on_bytes: F,
    bytes: u64,
    changes: VecDeque<NameChange>,
    count: usize,
    span: Span,
}

/// A base and the records after it, as far as they were read.
#[derive(Default)]
struct Span {
    own_from: Offset,
    /// The offset of the last record. A read that begins anew repeats those up to here.
    last: Option<u64>,
    names: Names,
    group: OpenGroup,
}

impl<F: Fn(u64)> Listing<'_, F> {
    async fn read_excerpt(
        &mut self,
        client: &Client,
        worker: &WorkerRef,
        stat: &pb::JournalStat,
        to: Offset,
    ) -> Result<(), ClientError> {
        let request = pb::ReadFilesRequest {
            since: Some(stat.own_from().0),
            records_of: Name::FILE.into(),
            ..pb::ReadFilesRequest::at(stat, to)
        };
        let mut reader = FilesReader::new(client, worker, request);
        while let Answer::Parts(answer) = reader.next().await? {
            for part in answer.parts {
                if let Some(Content::Record(record)) = part.content {
                    self.push(&mut OpReader::new(part.offset), record)?;
                }
            }
        }
        Ok(())
    }

    /// For servers of 0.3.0, which give no excerpt.
    async fn read_all(
        &mut self,
        client: &Client,
        journal: &JournalRef,
        stat: &pb::JournalStat,
        to: Offset,
    ) -> Result<(), ClientError> {
        let base_end = Offset(stat.folded.map_or(0, |it| it.base_end));
        for (from, to) in [(Offset::ZERO, base_end), (stat.own_from(), to)] {
            let mut read = client
                .read_with_base(journal, stat.own_from(), (from, to))
                .await?;
            let mut records = OpReader::new(from.0);
            while let Some((_, data)) = read.next().await? {
                self.push(&mut records, data)?;
            }
        }
        Ok(())
    }

    fn push(&mut self, records: &mut OpReader, data: Bytes) -> Result<(), ClientError> {
        let malformed = |source| ClientError::MalformedJournal {
            journal: format::journal_name(),
            source,
        };
        self.bytes += data.len() as u64;
        (self.on_bytes)(self.bytes);
        records.push(data);
        let mut offset = records.offset();
        while let Some(record) = records.next_record().map_err(malformed)? {
            if let Some(change) = self
                .span
                .apply(offset, &record)
                .filter(|it| it.concerns(self.path))
            {
                self.count += 1;
                self.changes.push_back(change);
                self.changes
                    .drain(..self.changes.len().saturating_sub(self.count_max));
            }
            offset = records.offset();
        }
        Ok(())
    }
}

impl Span {
    fn apply(&mut self, offset: u64, record: &Record) -> Option<NameChange> {
        if self.last >= Some(offset) {
            return None;
        }
        self.last = Some(offset);
        self.group.note(record);
        let Record::Op { record, .. } = record else {
            return None;
        };
        // A base and a full upload only repeat the table.
        let is_news = offset >= self.own_from.0 && self.group.0.is_none();
        self.names.apply(offset, &record.op, is_news)
    }
}

impl NameChange {
    /// Whether it is at or below a path, or moves a directory above it.
    fn concerns(&self, path: &Path) -> bool {
        let is_rename = self.from.is_some() && self.to.is_some();
        self.from
            .iter()
            .chain(&self.to)
            .any(|it| it.starts_with(path) || is_rename && path.starts_with(it))
    }
}

/// The table of names. A base may divide a slot between two records, so the slots are kept as bytes.
#[derive(Debug, Default)]
struct Names {
    slots: HashMap<u64, Vec<u8>>,
    /// The slot that has last named an inode. A directory has only one.
    of_inode: HashMap<usize, u64>,
    /// The sequence number that counts for each entry. A slot with a lower one was replaced by a rename.
    entries: HashMap<(usize, Box<[u8]>), u64>,
}

impl Names {
    fn apply(&mut self, before: u64, op: &Op, is_news: bool) -> Option<NameChange> {
        let (mut at, mut data) = match op {
            _ if op.path() != Name::FILE => return None,
            Op::WriteV { offset, data, .. } => (*offset, &data[..]),
            Op::SetLength { length: 1.., .. } => return None,
            Op::SetLength { .. } | Op::Remove { .. } => {
                *self = Self::default();
                return None;
            }
        };
        let mut change = None;
        while !data.is_empty() && at < (Name::COUNT_MAX * Name::BYTES) as u64 {
            let (slot, within) = (
                at / Name::BYTES as u64,
                usize::try_from(at).ok()? % Name::BYTES,
            );
            let (part, rest) = data.split_at(data.len().min(Name::BYTES - within));
            let (old, new) = self.write(slot, within, part);
            if is_news && old != new {
                change = Some(NameChange {
                    before,
                    from: old.map(|it| self.path(it)),
                    to: new.map(|it| self.path(it)),
                });
            }
            (at, data) = (at + part.len() as u64, rest);
        }
        change
    }

    /// Returns the entry that a slot had before a write, and the one that it has now.
    fn write(&mut self, slot: u64, within: usize, part: &[u8]) -> (Option<Name>, Option<Name>) {
        let key = |name: &Name| (name.parent, name.name.clone());
        let old = self
            .name(slot)
            .filter(|it| self.entries.get(&key(it)) == Some(&it.sequence));
        let bytes = self.slots.entry(slot).or_default();
        bytes.resize(bytes.len().max(within + part.len()), 0);
        bytes[within..][..part.len()].copy_from_slice(part);
        if let Some(old) = &old {
            self.entries.remove(&key(old));
        }
        let new = self.name(slot);
        if let Some(new) = &new {
            self.of_inode.insert(new.inode, slot);
            let sequence = self.entries.entry(key(new)).or_default();
            *sequence = new.sequence.max(*sequence);
        }
        (old, new)
    }

    fn name(&self, slot: u64) -> Option<Name> {
        Name::decode(format::slot_body(self.slots.get(&slot)?)?)
    }

    fn path(&self, name: Name) -> PathBuf {
        let parent = |it: &Name| {
            self.name(
                *self
                    .of_inode
                    .get(&it.parent)
                    .filter(|_| it.parent != ROOT)?,
            )
        };
        let names: Vec<_> = std::iter::successors(Some(name), parent)
            .take(DEPTH_MAX)
            .collect();
        names
            .iter()
            .rev()
            .map(|it| OsStr::from_bytes(&it.name))
            .collect()
    }
}
