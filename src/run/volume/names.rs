//! The directories of a volume.

use std::{ffi::OsStr, io, os::unix::ffi::OsStrExt, path::PathBuf};

use rustix::io::Errno;

use super::{Journal, Volume, free_slot};
use crate::client::volume::format::{Inode, Name, ROOT, Xattrs, data_path};

/// Most names of one file, as in ext4.
const LINKS_MAX: u32 = 65_000;

impl<J: Journal> Volume<J> {
    pub(in crate::run) fn lookup(&mut self, parent: usize, name: &OsStr) -> io::Result<usize> {
        let slot = self.find(parent, name)?.ok_or(Errno::NOENT)?;
        self.tree.note_use(slot);
        Ok(self.tree.name(slot).inode)
    }

    /// The entries of a directory with their slots, from the slot `from` on.
    pub(in crate::run) fn list(
        &self,
        parent: usize,
        from: usize,
    ) -> impl Iterator<Item = (usize, &Name)> {
        self.tree.list(parent, from)
    }

    /// The name by which an inode was last reached, if it still has it.
    pub(in crate::run) fn name_of(&self, number: usize) -> Option<&Name> {
        let name = self.tree.names.get(self.tree.links(number).slot as usize)?;
        name.as_ref().filter(|name| name.inode == number)
    }

    /// The path of that name below the top directory.
    pub(in crate::run) fn path_of(&self, number: usize) -> Option<PathBuf> {
        let names: Vec<_> =
            std::iter::successors(self.name_of(number), |name| self.name_of(name.parent)).collect();
        let path = names.iter().rev().map(|name| OsStr::from_bytes(&name.name));
        (names.last()?.parent == ROOT).then(|| path.collect())
    }

    /// Creates a file of any type. `target` is that of a symbolic link, and else empty.
    pub(in crate::run) fn create(
        &mut self,
        parent: usize,
        name: &OsStr,
        inode: Inode,
        target: &[u8],
    ) -> io::Result<usize> {
        self.create_with(parent, name, inode, target, Xattrs::default())
    }

    /// The same for a file that must never be seen without these attributes.
    pub(in crate::run) fn create_with(
        &mut self,
        parent: usize,
        name: &OsStr,
        inode: Inode,
        target: &[u8],
        xattrs: Xattrs,
    ) -> io::Result<usize> {
        self.files.check_space(1)?;
        let number = self.add_inode(inode)?;
        let link = || {
            if !target.is_empty() {
                self.files.write_whole(&data_path(number), 0, target)?;
            }
            if !xattrs.is_empty() {
                self.set_inode_with(number, inode, xattrs)?;
            }
            self.add_name(number, parent, name)
        };
        let linked = link();
        self.collect(number);
        linked.map(|()| number)
    }

    pub(in crate::run) fn link(
        &mut self,
        number: usize,
        parent: usize,
        name: &OsStr,
    ) -> io::Result<()> {
        if self.tree.links(number).names >= LINKS_MAX {
            return Err(Errno::MLINK.into());
        }
        self.files.check_space(1)?;
        self.add_name(number, parent, name)?;
        self.touch(number, false);
        Ok(())
    }

    /// Removes the name of a file, or an empty directory.
    pub(in crate::run) fn unlink(&mut self, parent: usize, name: &OsStr) -> io::Result<()> {
        let slot = self.find(parent, name)?.ok_or(Errno::NOENT)?;
        self.check_empty(slot)?;
        self.write_name(slot, None)?;
        let number = self.leave(slot);
        self.has_removed = true;
        self.tree.free_names.insert(slot);
        self.collect(number);
        Ok(())
    }

    pub(in crate::run) fn rename(
        &mut self,
        from: (usize, &OsStr),
        (parent, name): (usize, &OsStr),
        may_replace: bool,
    ) -> io::Result<()> {
        let slot = self.find(from.0, from.1)?.ok_or(Errno::NOENT)?;
        let (inode, old) = (self.tree.name(slot).inode, self.find(parent, name)?);
        match old {
            Some(_) if !may_replace => return Err(Errno::EXIST.into()),
            Some(old) if self.tree.name(old).inode == inode => return Ok(()),
            Some(old) => self.check_empty(old)?,
            None => {}
        }
        let sequence = old.map_or(0, |old| self.tree.name(old).sequence + 1);
        let name = Name {
            parent,
            inode,
            sequence,
            name: name.as_bytes().into(),
        };
        self.write_name(slot, Some(&name))?;
        self.leave(slot);
        if let Some(old) = old {
            let number = self.leave(old);
            self.replaced.push(old);
            self.collect(number);
        }
        self.enter(slot, name);
        Ok(())
    }

    /// Swaps the files that two names lead to.
    pub(in crate::run) fn exchange(
        &mut self,
        one: (usize, &OsStr),
        other: (usize, &OsStr),
    ) -> io::Result<()> {
        let successor = self.lookup(other.0, other.1)?;
        match self.lookup(one.0, one.1)? == successor {
            true => Ok(()),
            false => self.move_aside(one, other, successor),
        }
    }

    /// Moves a file, and gives its old name to a `successor`. That is the only file that may be at `to`.
    ///
    /// The successor first gets the name with a lower sequence number, which does not count yet. The move then commits both changes.
    pub(super) fn move_aside(
        &mut self,
        from: (usize, &OsStr),
        to: (usize, &OsStr),
        successor: usize,
    ) -> io::Result<()> {
        self.free_replaced()?;
        let slot = self.find(from.0, from.1)?.ok_or(Errno::NOENT)?;
        let old = self.find(to.0, to.1)?;
        let mut covering = self.tree.name(slot).clone();
        if covering.sequence == 0 {
            covering.sequence = 1;
            self.files.write_slot(slot, Some(&covering))?;
            self.tree.names[slot] = Some(covering.clone());
        }
        let moved = Name {
            parent: to.0,
            inode: covering.inode,
            sequence: old.map_or(0, |old| self.tree.name(old).sequence + 1),
            name: to.1.as_bytes().into(),
        };
        let covered = Name {
            inode: successor,
            sequence: covering.sequence - 1,
            ..covering
        };
        let spare = free_slot(&mut self.tree.names, &mut self.tree.free_names)?;
        self.files.write_slot(spare, Some(&covered))?;
        self.replaced.extend(self.tree.free_names.take(&spare));
        self.files.write_slot(slot, Some(&moved))?;
        self.replaced = Vec::from_iter(old);
        for left in old.into_iter().chain([slot]) {
            self.leave(left);
        }
        self.enter(slot, moved);
        self.enter(spare, covered);
        Ok(())
    }

    /// Whether a thread [commits](super::commits) something by changing the names of an inode. Moving a directory changes those of all
    /// files in it.
    pub(in crate::run) fn is_commit(&self, number: usize, thread: u32, is_moved: bool) -> bool {
        match is_moved && self.tree.inode(number).is_some_and(Inode::is_dir) {
            true => self.commits.has_synced_any(thread),
            false => self.commits.has_synced(number, thread),
        }
    }

    /// Tells the cluster now what a file without names will free. A full one would else wait for the removal of its content, which comes
    /// only after the program has got its answer.
    pub(in crate::run) fn announce_removal(&self, number: usize) {
        if self.tree.links(number).names == 0 {
            self.files.announce_removal(&data_path(number));
        }
    }

    pub(super) fn free_replaced(&mut self) -> io::Result<()> {
        while let Some(&slot) = self.replaced.last() {
            self.files.write_slot::<Name>(slot, None)?;
            self.tree.names[slot] = None;
            self.tree.free_names.extend(self.replaced.pop());
        }
        Ok(())
    }

    fn find(&self, parent: usize, name: &OsStr) -> io::Result<Option<usize>> {
        if name.len() > Name::BYTES_MAX {
            return Err(Errno::NAMETOOLONG.into());
        }
        Ok(self.tree.find(parent, name.as_bytes()))
    }

    fn check_empty(&self, slot: usize) -> io::Result<()> {
        match self.list(self.tree.name(slot).inode, 0).next() {
            Some(_) => Err(Errno::NOTEMPTY.into()),
            None => Ok(()),
        }
    }

    pub(super) fn add_name(&mut self, inode: usize, parent: usize, name: &OsStr) -> io::Result<()> {
        if self.find(parent, name)?.is_some() {
            return Err(Errno::EXIST.into());
        }
        self.free_replaced()?;
        let slot = free_slot(&mut self.tree.names, &mut self.tree.free_names)?;
        let name = Name {
            parent,
            inode,
            sequence: 0,
            name: name.as_bytes().into(),
        };
        self.files.write_slot(slot, Some(&name))?;
        self.tree.free_names.remove(&slot);
        self.enter(slot, name);
        Ok(())
    }

    fn write_name(&mut self, slot: usize, name: Option<&Name>) -> io::Result<()> {
        // IMPORTANT: a replaced name would count again once its successor is gone.
        self.free_replaced()?;
        self.files.write_slot(slot, name)
    }

    fn enter(&mut self, slot: usize, name: Name) {
        self.touch(name.parent, true);
        self.tree.names[slot] = Some(name);
        self.tree.add_entry(slot);
    }

    /// Undoes [`Volume::enter`]; returns the entry's inode.
    fn leave(&mut self, slot: usize) -> usize {
        let Name { parent, inode, .. } = *self.tree.name(slot);
        self.tree.remove_entry(slot);
        self.tree.names[slot] = None;
        self.touch(parent, true);
        self.touch(inode, false);
        inode
    }
}
