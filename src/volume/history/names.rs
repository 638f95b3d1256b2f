//! Follows a volume's table of names through its records.

use std::{
    collections::{HashMap, HashSet},
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::PathBuf,
};

use crate::{
    client::volume::format::{self, Name, ROOT, Slot},
    codec::ops::Op,
};

/// Deeper paths are cut short. A damaged table may have a cycle.
const DEPTH_MAX: usize = 2048;

/// A name that was created (no `from`), removed (no `to`) or renamed.
pub(super) struct NameChange {
    pub(super) inode: usize,
    pub(super) from: Option<PathBuf>,
    pub(super) to: Option<PathBuf>,
}

/// The table of names. A base may divide a slot between two records, so the slots are kept as bytes.
#[derive(Debug, Default)]
pub(super) struct Names {
    slots: HashMap<u64, Vec<u8>>,
    /// The slots that name each inode. Of a directory's, only one counts.
    of_inode: HashMap<usize, Vec<u64>>,
    /// The slots that have each name of a directory. The one with the highest sequence number counts.
    entries: HashMap<(usize, Box<[u8]>), Vec<u64>>,
    /// A name, and all inodes that have had it in any directory.
    pub(super) sought: (Box<[u8]>, HashSet<usize>),
    /// All inodes that have had an entry.
    pub(super) directories: HashSet<usize>,
}

/// An entry before and after a change.
type Step = (Option<Name>, Option<Name>);

impl Names {
    /// The paths of an inode.
    pub(super) fn paths(&self, inode: usize) -> impl Iterator<Item = PathBuf> {
        let slots = self.of_inode.get(&inode).into_iter().flatten();
        slots.filter_map(|it| Some(self.path(self.entry(*it)?)))
    }

    pub(super) fn apply(&mut self, op: &Op, is_news: bool) -> Vec<NameChange> {
        let mut changes = Vec::new();
        let (mut at, mut data) = match op {
            _ if op.path() != Name::FILE => return changes,
            Op::WriteV { offset, data, .. } => {
                (usize::try_from(*offset).unwrap_or(usize::MAX), &data[..])
            }
            Op::SetLength { length: 1.., .. } => return changes,
            Op::SetLength { .. } | Op::Remove { .. } => {
                self.slots.clear();
                self.of_inode.clear();
                self.entries.clear();
                return changes;
            }
        };
        while !data.is_empty() && at / Name::BYTES < Name::COUNT_MAX {
            let within = at % Name::BYTES;
            let (part, rest) = data.split_at(data.len().min(Name::BYTES - within));
            for (old, new) in self.write((at / Name::BYTES) as u64, within, part) {
                if is_news && old.as_ref().map(key) != new.as_ref().map(key) {
                    changes.push(NameChange {
                        inode: old.as_ref().or(new.as_ref()).map_or(0, |it| it.inode),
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
            self.directories.insert(name.parent);
            if name.name == self.sought.0 {
                self.sought.1.insert(name.inode);
            }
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
