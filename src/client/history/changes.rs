//! Finds when names were created, renamed and removed, by following the table of names through the kept records.

use std::{
    collections::{HashMap, VecDeque},
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use crate::{
    client::{
        Client, ClientError, Floor,
        volume::format::{self, Name, ROOT, Slot},
    },
    codec::ops::{Op, OpReader, OpenGroup, Record},
    domain::{Offset, WorkerRef},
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
        let malformed = |source| ClientError::MalformedJournal {
            journal: journal.journal.clone(),
            source,
        };
        let (mut changes, mut count, mut bytes) = (VecDeque::new(), 0, 0);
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
            let (mut names, mut group) = (Names::default(), OpenGroup::default());
            for (from, to) in [
                (0, stat.folded.map_or(0, |it| it.base_end)),
                (stat.own_from().0, span.to),
            ] {
                let mut read = client
                    .read_with_base(&journal, stat.own_from(), (Offset(from), Offset(to)))
                    .await?;
                let mut records = OpReader::new(from);
                while let Some((_, data)) = read.next().await? {
                    bytes += data.len() as u64;
                    on_bytes(bytes);
                    records.push(data);
                    while let Some(record) = records.next_record().map_err(malformed)? {
                        group.note(&record);
                        let Record::Op { offset, record } = record else {
                            continue;
                        };
                        // A base and a full upload only repeat the table.
                        let is_news = offset >= stat.own_from().0 && group.0.is_none();
                        if let Some(change) = names
                            .apply(offset, &record.op, is_news)
                            .filter(|it| it.concerns(path))
                        {
                            count += 1;
                            changes.push_back(change);
                            changes.drain(..changes.len().saturating_sub(count_max));
                        }
                    }
                }
            }
        }
        Ok((changes, count))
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
