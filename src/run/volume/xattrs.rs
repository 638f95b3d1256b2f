//! The [extended attributes](Xattrs) of a volume's files. A change stores a new set, and is committed by the write of the file's inode.

use std::{collections::HashMap, io, sync::Arc};

use super::{Journal, Volume, now};
use crate::client::volume::format::{Inode, Xattrs, data_path, short};

/// The cache is emptied when its sets have so many bytes. Each counts at least the second number, for its memory beside them.
const CACHE_BYTES_MAX: usize = 4 << 20;
const SET_BYTES_MIN: usize = 1 << 10;

/// The sets that were used lately. Files share a set if it is found here.
#[derive(Debug, Default)]
pub(super) struct Cache {
    sets: HashMap<usize, Arc<Xattrs>>,
    numbers: HashMap<Arc<Xattrs>, usize>,
    /// Of all sets that were added since it was empty.
    bytes: usize,
}

impl Cache {
    fn add(&mut self, number: usize, set: Arc<Xattrs>) {
        if self.bytes >= CACHE_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += set.bytes().max(SET_BYTES_MIN);
        self.sets.insert(number, set.clone());
        self.numbers.insert(set, number);
    }

    pub(super) fn forget(&mut self, number: usize) {
        if let Some(set) = self.sets.remove(&number) {
            self.numbers.remove(&set);
        }
    }
}

impl<J: Journal> Volume<J> {
    pub(in crate::run) fn xattrs(&mut self, number: usize) -> io::Result<Arc<Xattrs>> {
        let Some(number) = self.inode(number)?.set() else {
            return Ok(Arc::default());
        };
        if let Some(set) = self.xattr_cache.sets.get(&number) {
            return Ok(set.clone());
        }
        let read = Xattrs::read(&*self.content(number)?)
            .and_then(|it| self.journal().check_set(number, &it).map(|()| it));
        let set = Arc::new(read.map_err(|error| self.read_failed(number, error))?);
        self.xattr_cache.add(number, set.clone());
        Ok(set)
    }

    /// Changes an inode and its attributes at once.
    pub(in crate::run) fn set_inode_with(
        &mut self,
        number: usize,
        inode: Inode,
        xattrs: Xattrs,
    ) -> io::Result<()> {
        if xattrs.is_empty() {
            return self.set_inode(number, Inode { xattrs: 0, ..inode });
        }
        let set = match self.xattr_cache.numbers.get(&xattrs) {
            Some(set) => *set,
            None => {
                // A full volume still takes a set that frees a larger one.
                let old = self.inode(number)?.set();
                if old.is_none_or(|it| self.tree.shares(it) > 1)
                    || xattrs.bytes() >= self.xattrs(number)?.bytes()
                {
                    self.files.check_space(xattrs.bytes() as u64)?;
                }
                self.add_set(xattrs)?
            }
        };
        let committed = self.set_inode(
            number,
            Inode {
                xattrs: short(set),
                ..inode
            },
        );
        self.collect(set);
        committed
    }

    fn add_set(&mut self, xattrs: Xattrs) -> io::Result<usize> {
        // IMPORTANT: the format comes first, or an earlier release would take the set for garbage.
        if !self.tree.has_xattrs
            && let Some(origin) = self.tree.origin.clone()
        {
            self.write_format(true, &origin)?;
        }
        self.tree.has_xattrs = true;
        let set = self.add_inode(Inode::new(Inode::SET_MODE, now()))?;
        let written = self.files.write_whole(&data_path(set), 0, &xattrs.encode());
        written.inspect_err(|_| self.collect(set))?;
        self.xattr_cache.add(set, Arc::new(xattrs));
        Ok(set)
    }
}
