//! The file system on a [volume](crate::client::volume::format), without FUSE. The kernel checks permissions and types, and that no directory is
//! moved into itself.
//!
//! A change is committed by one write. What is left to do after it (freeing a replaced name, removing a nameless inode, writing times)
//! may fail on a full disk, and is repeated by [`Volume::tidy`].

mod commits;
mod files;
mod holes;
mod names;
mod quota;
mod rewrite;
#[cfg(test)]
mod tests;
mod undo;
mod xattrs;

use std::{
    collections::{BTreeSet, HashMap},
    io,
    ops::Range,
    path::Path,
    sync::Arc,
};

use rustix::{
    fs::Timespec,
    io::Errno,
    time::{ClockId, clock_gettime},
};

use crate::{
    client::{
        ClientError,
        volume::format::{FORMAT_FILE, Inode, Slot, TABLE_FILES, Tree, data_path, version_line},
    },
    env::fs::File,
    run::SizeLimit,
};
use files::Files;
pub(super) use files::Journal;
pub(super) use undo::Undo;

/// The longest file of ext4: every host must be able to restore it.
const FILE_BYTES_MAX: u64 = (1 << 44) - 4096;
/// So many zeros at the end of a file are journaled as its new length.
const ZEROS_BYTES_MIN: usize = 4096;

pub(super) fn now() -> Timespec {
    clock_gettime(ClockId::Realtime)
}

/// How the kernel refers to an inode.
#[derive(Debug, Clone, Copy, Default)]
struct References {
    /// The kernel's count. The number is not reused before it is 0.
    lookups: u64,
    /// Counted only where the kernel reports every open and close.
    handles: u32,
    /// Whether the program overwrites parts of its pages.
    has_partial_writes: bool,
}

/// The answer to `stat`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Stat {
    pub(super) number: usize,
    pub(super) inode: Inode,
    pub(super) links: u32,
    pub(super) bytes: u64,
    pub(super) blocks: u64,
}

/// A volume that is being written.
#[derive(Debug)]
pub(super) struct Volume<J> {
    files: Files<J>,
    tree: Tree,
    xattr_cache: xattrs::Cache,
    pub(super) commits: commits::Commits,
    /// Of the inodes that the kernel knows.
    references: HashMap<usize, References>,
    cached: holes::Cached,
    /// Slots of names that a rename has replaced.
    replaced: Vec<usize>,
    /// Inodes that nothing refers to.
    orphans: Vec<usize>,
    /// Inodes whose times are newer than their slots.
    touched: BTreeSet<usize>,
    /// Whether a name or the end of a file was removed since [`Volume::take_has_removed`].
    has_removed: bool,
}

impl<J: Journal> Volume<J> {
    /// `known` is what the host has of the tables in memory.
    pub(super) fn load(
        directory: &Path,
        journal: Arc<J>,
        known: Tree,
    ) -> Result<Self, ClientError> {
        let (mut tree, is_verified) = journal.load_tables(directory, known)?;
        Ok(Self {
            files: Files::open(directory, journal)
                .map_err(|e| ClientError::local("open", directory, e))?,
            references: HashMap::new(),
            cached: holes::Cached::default(),
            replaced: std::mem::take(&mut tree.replaced).into_iter().collect(),
            // IMPORTANT: in unverified tables, a file may be nameless only on this disk.
            orphans: tree.nameless().rev().filter(|_| is_verified).collect(),
            tree,
            xattr_cache: xattrs::Cache::default(),
            commits: commits::Commits::default(),
            touched: BTreeSet::new(),
            has_removed: false,
        })
    }

    /// Returns the journal, and the tables for the next [`Volume::load`].
    pub(super) fn unload(mut self) -> (Arc<J>, Tree) {
        for number in self.touched {
            self.tree.forget_inode(number);
        }
        for slot in self.replaced {
            self.tree.forget_name(slot);
        }
        (self.files.journal, self.tree)
    }

    /// Refuses with ENOSPC what would make the files larger than this, with their tables.
    pub(super) fn limit(&mut self, limit: Arc<SizeLimit>) -> io::Result<()> {
        let inodes = self.tree.inodes.iter().enumerate();
        let data = inodes.filter_map(|(number, inode)| inode.map(|_| data_path(number)));
        let tables = TABLE_FILES.map(str::to_owned);
        self.files.limit(limit, data.chain(tables))
    }

    pub(super) fn take_has_removed(&mut self) -> bool {
        std::mem::take(&mut self.has_removed)
    }

    pub(super) fn journal(&self) -> &Arc<J> {
        &self.files.journal
    }

    /// What [`Volume::finish_creation`] was given; `None` before that.
    pub(super) fn origin(&self) -> Option<&str> {
        self.tree.origin.as_deref()
    }

    pub(super) fn finish_creation(&mut self, origin: &str) -> io::Result<()> {
        self.tidy()?;
        self.write_format(self.tree.has_xattrs, origin)?;
        self.tree.origin = Some(origin.to_owned());
        Ok(())
    }

    fn write_format(&mut self, has_xattrs: bool, origin: &str) -> io::Result<()> {
        let text = [version_line(has_xattrs), origin].concat();
        self.files.write_whole(FORMAT_FILE, 0, text.as_bytes())
    }

    pub(super) fn inode(&self, number: usize) -> io::Result<Inode> {
        Ok(*self.tree.inode(number).ok_or(Errno::STALE)?)
    }

    pub(super) fn set_inode(&mut self, number: usize, inode: Inode) -> io::Result<()> {
        self.files.write_slot(number, Some(&inode))?;
        let old_set = self.tree.inode(number).and_then(Inode::set);
        self.tree.set_inode(number, Some(inode));
        self.touched.remove(&number);
        old_set.inspect(|it| self.collect(*it));
        Ok(())
    }

    pub(super) fn stat(&self, number: usize) -> io::Result<Stat> {
        let inode = self.inode(number)?;
        let links = self.tree.links(number);
        let (links, (bytes, blocks)) = match inode.is_dir() {
            true => (links.names * (2 + links.subdirectories), (4096, 0)),
            false => (links.names, self.files.size(&data_path(number))?),
        };
        Ok(Stat {
            number,
            inode,
            links,
            bytes,
            // `tar --sparse` takes a file without blocks for one hole, but a mapping may have data.
            blocks: blocks.max(u64::from(bytes > 0 && !inode.is_dir())),
        })
    }

    /// Like [`Volume::stat`], and keeps the inode until [`Volume::forget`].
    pub(super) fn hold(&mut self, number: usize) -> io::Result<Stat> {
        let stat = self.stat(number)?;
        self.references.entry(number).or_default().lookups += 1;
        Ok(stat)
    }

    pub(super) fn forget(&mut self, number: usize, lookups: u64) {
        if let Some(references) = self.references.get_mut(&number).filter(|it| it.lookups > 0) {
            references.lookups = references.lookups.saturating_sub(lookups);
            if references.lookups == 0 {
                self.cached.forget(number);
            }
            self.drop_if_unknown(number);
            self.collect(number);
        }
    }

    /// Frees the removed files that the kernel still knows. Call it only after the last request.
    pub(super) fn forget_removed(&mut self) {
        for number in self.tree.nameless().collect::<Vec<_>>() {
            self.forget(number, u64::MAX);
        }
    }

    pub(super) fn open(&mut self, number: usize) {
        self.references.entry(number).or_default().handles += 1;
    }

    pub(super) fn close(&mut self, number: usize) {
        if let Some(references) = self.references.get_mut(&number) {
            references.handles = references.handles.saturating_sub(1);
            self.drop_if_unknown(number);
            self.discount_if_removed(number);
        }
    }

    fn references(&self, number: usize) -> References {
        self.references.get(&number).copied().unwrap_or_default()
    }

    fn drop_if_unknown(&mut self, number: usize) {
        if let References {
            lookups: 0,
            handles: 0,
            ..
        } = self.references(number)
        {
            self.references.remove(&number);
        }
    }

    /// The content of a file, of which the kernel is about to cache this range.
    pub(super) fn read(&mut self, number: usize, range: Range<u64>) -> io::Result<Arc<File>> {
        self.cached.add(number, range);
        self.content(number)
    }

    pub(super) fn has_partial_writes(&self, number: usize) -> bool {
        self.references(number).has_partial_writes
    }

    /// Returns the error for the program. Corruption also ends the turn, and leads to a repair.
    pub(super) fn read_failed(&self, number: usize, error: io::Error) -> io::Error {
        self.journal().read_failed(&data_path(number), error)
    }

    fn content(&mut self, number: usize) -> io::Result<Arc<File>> {
        self.files.file(&data_path(number))
    }

    pub(super) fn length(&mut self, number: usize) -> io::Result<u64> {
        files::length_of(&*self.content(number)?)
    }

    /// Returns the bytes written, which on a full disk may be fewer.
    pub(super) fn write(&mut self, number: usize, at: u64, data: &[u8]) -> io::Result<usize> {
        check_end(at, data.len() as u64)?;
        self.files.check_disk(2 * data.len() as u64)?;
        let path = data_path(number);
        // Databases extend their files with zeros. If the disk cannot reserve the space, the ordinary write decides what fits.
        if data.len() >= ZEROS_BYTES_MIN
            && data.iter().all(|byte| *byte == 0)
            && at >= self.files.size(&path)?.0
        {
            self.cached.add(number, at..at + data.len() as u64);
            match self.allocate(number, at, data.len() as u64, false) {
                Err(error) if cannot_reserve(&error) => {}
                allocated => return allocated.map(|()| data.len()),
            }
        }
        if !(at | data.len() as u64).is_multiple_of(quota::BLOCK_BYTES)
            && at < self.length(number)?
        {
            self.references
                .entry(number)
                .and_modify(|it| it.has_partial_writes = true);
        }

        let written = self.files.write_fitting(&path, at, data)?;
        self.touch(number, true);
        Ok(written)
    }

    pub(super) fn set_len(&mut self, number: usize, length: u64) -> io::Result<()> {
        check_end(length, 0)?;
        self.has_removed |= length < self.files.size(&data_path(number))?.0;
        self.files.set_len(&data_path(number), length)?;
        self.touch(number, true);
        Ok(())
    }

    /// Reserves space on this host's disk. The journal has only the new length.
    pub(super) fn allocate(
        &mut self,
        number: usize,
        at: u64,
        bytes: u64,
        keep_size: bool,
    ) -> io::Result<()> {
        let (end, stat) = (check_end(at, bytes)?, self.stat(number)?);
        self.files
            .check_disk(bytes.min(end.saturating_sub(stat.blocks * 512)))?;
        self.files.reserve(&data_path(number), at..end)?;
        if !keep_size && end > stat.bytes {
            self.set_len(number, end)?;
        }
        Ok(())
    }

    pub(super) fn space(&self) -> io::Result<rustix::fs::StatVfs> {
        self.files.space()
    }

    /// Journals the times of an inode, if they have changed.
    pub(super) fn write_times(&mut self, number: usize) -> io::Result<()> {
        match self.touched.contains(&number) {
            true => self.set_inode(number, self.inode(number)?),
            false => Ok(()),
        }
    }

    /// Does all that is left to do after earlier changes.
    pub(super) fn tidy(&mut self) -> io::Result<()> {
        self.remove_orphans()?;
        while let Some(&number) = self.touched.first() {
            self.write_times(number)?;
        }
        Ok(())
    }

    /// Updates the times of an inode, which are journaled later.
    pub(super) fn touch(&mut self, number: usize, is_modified: bool) {
        if let Some(inode) = &mut self.tree.inodes[number] {
            inode.changed = now();
            if is_modified {
                inode.modified = inode.changed;
            }
            self.touched.insert(number);
        }
    }

    fn add_inode(&mut self, inode: Inode) -> io::Result<usize> {
        let number = free_slot(&mut self.tree.inodes, &mut self.tree.free_inodes)?;
        self.set_inode(number, inode)?;
        Ok(number)
    }

    /// Gives the program the space of a file that is removed and closed. The kernel may forget that file only after later requests.
    fn discount_if_removed(&mut self, number: usize) {
        if self.tree.is_nameless(number) && self.references(number).handles == 0 {
            self.files.discount(&data_path(number));
        }
    }

    /// Removes an inode if nothing refers to it any more.
    fn collect(&mut self, number: usize) {
        if self.note_if_orphan(number) {
            self.remove_orphans().ok();
        }
    }

    fn note_if_orphan(&mut self, number: usize) -> bool {
        self.discount_if_removed(number);
        let is_orphan = self.tree.is_nameless(number) && self.references(number).lookups == 0;
        if is_orphan {
            self.xattr_cache.forget(number);
            self.orphans.push(number);
        }
        is_orphan
    }

    fn remove_orphans(&mut self) -> io::Result<()> {
        self.free_replaced()?;
        while let Some(&number) = self.orphans.last() {
            // IMPORTANT: the content goes first, or the next file with this number would have it.
            self.files.remove(&data_path(number))?;
            self.files.write_slot::<Inode>(number, None)?;
            let set = self.tree.inode(number).and_then(Inode::set);
            self.tree.set_inode(number, None);
            self.commits.forget(number);
            self.touched.remove(&number);
            self.orphans.pop();
            if let Some(set) = set {
                self.note_if_orphan(set);
            }
        }
        Ok(())
    }
}

/// The first of the `free` slots; adds one to the table if there is none.
fn free_slot<S: Slot>(table: &mut Vec<Option<S>>, free: &mut BTreeSet<usize>) -> io::Result<usize> {
    if free.is_empty() && table.len() < S::COUNT_MAX {
        free.insert(table.len());
        table.push(None);
    }
    Ok(*free.first().ok_or(Errno::NOSPC)?)
}

/// Whether a disk that refuses to reserve space in this way may still take a write, or a part of it.
fn cannot_reserve(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(
            Errno::NOSPC
                | Errno::DQUOT
                | Errno::FBIG
                | Errno::OPNOTSUPP
                | Errno::NOSYS
                | Errno::INVAL
        )
    )
}

fn check_end(at: u64, bytes: u64) -> io::Result<u64> {
    Ok(at
        .checked_add(bytes)
        .filter(|end| *end <= FILE_BYTES_MAX)
        .ok_or(Errno::FBIG)?)
}
