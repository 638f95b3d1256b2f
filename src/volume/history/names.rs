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

/// The table of names.
#[derive(Debug, Default)]
pub(super) struct Names {
    /// The bytes of each slot, because a base may divide one between two records, and the name that they make.
    slots: HashMap<u64, (Vec<u8>, Option<Name>)>,
    /// The slots that name each inode. Of a directory's, only one counts.
    of_inode: HashMap<usize, Vec<u64>>,
    /// The slots that have each name of a directory. The one with the highest sequence number counts.
    entries: HashMap<(usize, Box<[u8]>), Vec<u64>>,
    /// The others.
    replaced: HashSet<u64>,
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
                *self = Self::default();
                return changes;
            }
        };
        while !data.is_empty() && at / Name::BYTES < Name::COUNT_MAX {
            let within = at % Name::BYTES;
            let (part, rest) = data.split_at(data.len().min(Name::BYTES - within));
            for (old, new) in self.write((at / Name::BYTES) as u64, within, part) {
                if is_news && old.as_ref().map(place) != new.as_ref().map(place) {
                    changes.push(NameChange {
                        inode: old.as_ref().or(new.as_ref()).map_or(0, |it| it.inode),
                        from: old.map(|it| self.path(&it)),
                        to: new.map(|it| self.path(&it)),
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
        let old = self.entry(slot).cloned();
        let (mut bytes, name) = self.slots.remove(&slot).unwrap_or_default();
        if let Some(name) = &name {
            self.replaced.remove(&slot);
            self.change_entries(name, |slots| slots.retain(|it| *it != slot));
            let slots = self.of_inode.entry(name.inode).or_default();
            slots.retain(|it| *it != slot);
        }

        bytes.resize(bytes.len().max(within + part.len()), 0);
        bytes[within..][..part.len()].copy_from_slice(part);
        let name = format::slot_body(&bytes).and_then(Name::decode);
        self.slots.insert(slot, (bytes, name.clone()));
        let mut replaced = None;
        if let Some(name) = &name {
            replaced = self.change_entries(name, |slots| slots.push(slot));
            self.of_inode.entry(name.inode).or_default().push(slot);
        }

        let successor = old
            .as_ref()
            .and_then(|it| self.counting(self.entries.get(&key(it))?))
            .filter(|it| *it != slot);
        let name_in = |slot: Option<u64>| self.name(slot?).cloned();
        [
            (old, name.filter(|_| !self.replaced.contains(&slot))),
            (name_in(successor.and(replaced)), name_in(successor)),
        ]
    }

    /// Changes the slots that have a name. Returns the one that has counted before.
    fn change_entries(&mut self, name: &Name, change: impl FnOnce(&mut Vec<u64>)) -> Option<u64> {
        let key = key(name);
        let mut slots = self.entries.remove(&key).unwrap_or_default();
        let before = self.counting(&slots);
        change(&mut slots);
        if let Some(counting) = self.counting(&slots) {
            self.replaced.remove(&counting);
            self.replaced
                .extend(slots.iter().filter(|it| **it != counting));
            self.entries.insert(key, slots);
        }
        before
    }

    /// The one that counts among the slots of a name.
    fn counting(&self, slots: &[u64]) -> Option<u64> {
        let slots = slots.iter().copied();
        slots.max_by_key(|it| self.name(*it).map(|name| name.sequence))
    }

    /// The name in a slot, if it counts.
    fn entry(&self, slot: u64) -> Option<&Name> {
        self.name(slot).filter(|_| !self.replaced.contains(&slot))
    }

    fn name(&self, slot: u64) -> Option<&Name> {
        self.slots.get(&slot)?.1.as_ref()
    }

    fn path(&self, name: &Name) -> PathBuf {
        let parent = |it: &&Name| {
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

fn place(name: &Name) -> (usize, &[u8]) {
    (name.parent, &name.name)
}
