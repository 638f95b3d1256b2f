//! Follows a volume's table of names just far enough to know which files may be at or below one name.

use bytes::Bytes;

use crate::codec::{
    ops::Op,
    volume::{NAME_SLOT_BYTES, NameFields, SLOTS_MAX, inode_of, slot_body},
};

/// It may include too many files, but never too few.
#[derive(Debug)]
pub(crate) struct Sought {
    /// `None`: all files are included.
    name: Option<Bytes>,
    /// By inode: whether it has had the name, in any directory.
    is_named: Vec<bool>,
    /// By inode: whether it has had an entry.
    is_directory: Vec<bool>,
}

impl Sought {
    /// An empty name stands for all files.
    pub(crate) fn new(name: Bytes) -> Self {
        Self {
            name: Some(name).filter(|it| !it.is_empty()),
            is_named: Vec::new(),
            is_directory: Vec::new(),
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
        // A slot begins with its checksum, so a write that begins later in it cannot make a new name alone.
        let before_slot = offset.wrapping_neg() % NAME_SLOT_BYTES as u64;
        let slots = usize::try_from(before_slot)
            .ok()
            .and_then(|at| data.get(at..));
        for slot in slots.unwrap_or_default().chunks(NAME_SLOT_BYTES) {
            if self.note_slot(slot).is_none() {
                self.name = None;
            }
        }
    }

    /// Returns `None` if any file may be meant from now on: a directory has the name, or a base has divided the slot between records.
    fn note_slot(&mut self, slot: &[u8]) -> Option<()> {
        let sought = self.name.as_ref()?;
        let body = slot_body(slot)?;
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
