//! Follows a volume's table of names just far enough to know which files may be at or below one name.

use bytes::Bytes;

use crate::codec::{
    ops::Op,
    volume::{NAME_SLOT_BYTES, NameFields, SLOTS_MAX, inode_of, slot_body},
};

/// A slot begins with its checksum.
const CHECKSUM_BYTES: usize = 4;

/// It may include too many files, but never too few.
#[derive(Debug)]
pub(crate) struct Sought {
    /// `None`: all files are included.
    name: Option<Bytes>,
    /// By inode: whether it has had the name, in any directory.
    is_named: Vec<bool>,
    /// By inode: whether it has had an entry.
    is_directory: Vec<bool>,
    /// The number of the slot that was written last, and its bytes as far as they are known. A host
    /// leaves out what a write repeats of the last one.
    last: (u64, Vec<u8>),
}

impl Sought {
    /// An empty name stands for all files.
    pub(crate) fn new(name: Bytes) -> Self {
        Self {
            name: Some(name).filter(|it| !it.is_empty()),
            is_named: Vec::new(),
            is_directory: Vec::new(),
            last: (0, Vec::new()),
        }
    }

    /// Whether a path of the journal is the content of such a file.
    pub(super) fn includes(&self, path: &[u8]) -> bool {
        let inode = str::from_utf8(path).ok().and_then(inode_of);
        inode.is_some_and(|it| self.name.is_none() || has(&self.is_named, it))
    }

    /// Takes the next change of the table of names.
    pub(super) fn note(&mut self, op: &Op) {
        let Op::WriteV { offset, data, .. } = op else {
            return;
        };
        let (mut offset, mut rest) = (*offset, &data[..]);
        while !rest.is_empty() && self.name.is_some() {
            let slot = offset / NAME_SLOT_BYTES as u64;
            let at = usize::try_from(offset % NAME_SLOT_BYTES as u64).unwrap_or_default();
            let (part, later) = rest.split_at(rest.len().min(NAME_SLOT_BYTES - at));
            if self.note_part(slot, at, part).is_none() {
                self.name = None;
            }
            (offset, rest) = (offset.saturating_add(part.len() as u64), later);
        }
    }

    /// Takes a write within one slot. Returns `None` if any file may be meant from now on: a directory has the name, or a base has
    /// divided the slot between records.
    fn note_part(&mut self, slot: u64, at: usize, part: &[u8]) -> Option<()> {
        let (last, bytes) = &mut self.last;
        if std::mem::replace(last, slot) != slot {
            bytes.clear();
        }
        if at > bytes.len() {
            // A write that leaves the whole checksum cannot make a new name alone.
            return (at >= CHECKSUM_BYTES).then_some(());
        }
        bytes.resize(bytes.len().max(at + part.len()), 0);
        bytes[at..at + part.len()].copy_from_slice(part);

        let sought = self.name.as_ref()?;
        let body = slot_body(bytes)?;
        if body.is_empty() {
            return Some(());
        }
        let entry = NameFields::decode(body)?;
        if entry.name == sought {
            add(&mut self.is_named, entry.inode)?;
        }
        add(&mut self.is_directory, entry.parent)?;
        let is_both = |inode| has(&self.is_named, inode) && has(&self.is_directory, inode);
        (!is_both(entry.inode) && !is_both(entry.parent)).then_some(())
    }
}

fn has(set: &[bool], inode: usize) -> bool {
    set.get(inode) == Some(&true)
}

/// Returns `None` for a number that no inode has.
fn add(set: &mut Vec<bool>, inode: usize) -> Option<()> {
    if (set.len()..SLOTS_MAX).contains(&inode) {
        set.resize(inode + 1, false);
    }
    set.get_mut(inode).map(|it| *it = true)
}
