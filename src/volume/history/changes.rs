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
    domain::{Offset, WorkerRef},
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
            Box::pin(listing.read_excerpt(&client, worker, &stat, to)).await?;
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
            let changes = self.span.apply(offset, &record).into_iter();
            for change in changes.filter(|it| it.concerns(self.path)) {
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
    fn apply(&mut self, offset: u64, record: &Record) -> Vec<NameChange> {
        if self.last >= Some(offset) {
            return Vec::new();
        }
        self.last = Some(offset);
        self.group.note(record);
        let Record::Op { record, .. } = record else {
            return Vec::new();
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
    /// The slots that name each inode. Of a directory's, only one counts.
    of_inode: HashMap<usize, Vec<u64>>,
    /// The slots that have each name of a directory. The one with the highest sequence number counts.
    entries: HashMap<(usize, Box<[u8]>), Vec<u64>>,
}

/// An entry before and after a change.
type Step = (Option<Name>, Option<Name>);

impl Names {
    fn apply(&mut self, before: u64, op: &Op, is_news: bool) -> Vec<NameChange> {
        let mut changes = Vec::new();
        let (mut at, mut data) = match op {
            _ if op.path() != Name::FILE => return changes,
            Op::WriteV { offset, data, .. } => {
                (usize::try_from(*offset).unwrap_or(usize::MAX), &data[..])
            }
            Op::SetLength { length: 1.., .. } => return changes,
            Op::SetLength { .. } | Op::Remove { .. } => {
                *self = Self::default();
                return changes;
            }
        };
        while !data.is_empty() && at / Name::BYTES < Name::COUNT_MAX {
            let within = at % Name::BYTES;
            let (part, rest) = data.split_at(data.len().min(Name::BYTES - within));
            for (old, new) in self.write((at / Name::BYTES) as u64, within, part) {
                if is_news && old.as_ref().map(key) != new.as_ref().map(key) {
                    changes.push(NameChange {
                        before,
                        from: old.map(|it| self.path(it)),
                        to: new.map(|it| self.path(it)),
                    });
                }
            }
            at += part.len();
            data = rest;
        }
        changes
    }

    /// Returns what a write does to the entry in its slot, and to another file that thereby gets the old name, as in an exchange.
    fn write(&mut self, slot: u64, within: usize, part: &[u8]) -> [Step; 2] {
        let old = self.entry(slot);
        if let Some(name) = self.name(slot) {
            let mut slots = self.entries.remove(&key(&name)).unwrap_or_default();
            slots.retain(|it| *it != slot);
            self.entries
                .extend((!slots.is_empty()).then(|| (key(&name), slots)));
            self.of_inode
                .entry(name.inode)
                .or_default()
                .retain(|it| *it != slot);
        }
        let bytes = self.slots.entry(slot).or_default();
        bytes.resize(bytes.len().max(within + part.len()), 0);
        bytes[within..][..part.len()].copy_from_slice(part);
        let mut replaced = None;
        if let Some(name) = self.name(slot) {
            replaced = self.counting(&name).and_then(|it| self.name(it));
            self.entries.entry(key(&name)).or_default().push(slot);
            self.of_inode.entry(name.inode).or_default().push(slot);
        }
        let successor = old
            .as_ref()
            .and_then(|it| self.counting(it))
            .filter(|it| *it != slot)
            .and_then(|it| self.name(it));
        [
            (old, self.entry(slot)),
            (replaced.filter(|_| successor.is_some()), successor),
        ]
    }

    /// The slot that counts for a name.
    fn counting(&self, name: &Name) -> Option<u64> {
        let slots = self.entries.get(&key(name))?.iter().copied();
        slots.max_by_key(|it| self.name(*it).map(|name| name.sequence))
    }

    /// The name in a slot, if it counts.
    fn entry(&self, slot: u64) -> Option<Name> {
        self.name(slot).filter(|it| self.counting(it) == Some(slot))
    }

    fn name(&self, slot: u64) -> Option<Name> {
        Name::decode(format::slot_body(self.slots.get(&slot)?)?)
    }

    fn path(&self, name: Name) -> PathBuf {
        let parent = |it: &Name| {
            let slots = self
                .of_inode
                .get(&it.parent)
                .filter(|_| it.parent != ROOT)?;
            slots.iter().find_map(|slot| self.entry(*slot))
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

fn key(name: &Name) -> (usize, Box<[u8]>) {
    (name.parent, name.name.clone())
}
