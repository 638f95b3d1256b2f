//! Knows the volume that a worker's journal makes, and follows the changes of the directory's methods.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rustix::fs::{FileType, Timespec};

use super::{
    Excludes,
    blocks::Blocks,
    listing::{Entry, LocalId, place, unowned},
    tables::{Append, Tables, content_of},
};
use crate::{
    client::{
        ClientError,
        identity::LOCK_FILE,
        volume::format::{Inode, ROOT},
    },
    codec::ops::Op,
    domain::JournalName,
    env::observe::Stamp,
};

/// About what the records of a file's inode, name and length take in the journal.
const RECORDS_BYTES: u64 = 400;

/// What is known of an inode beside its slot.
#[derive(Debug, Default)]
pub(super) struct SavedFile {
    /// `None` while the file is as the journal has it, and has not been read.
    pub(super) blocks: Option<Blocks>,
    /// The local file that had this inode at the last scan.
    pub(super) id: Option<LocalId>,
    /// The stamp with which the file was last read.
    pub(super) stamp: Option<Stamp>,
    /// Whether the same stamp proves the same content: at any later time, or within that scan.
    pub(super) is_settled: bool,
    pub(super) is_steady: bool,
    /// Whether the last read has found a large part of the file changed.
    pub(super) is_rewritten: bool,
    taken_bytes: u64,
}

/// The space of the worker's files.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::client::journaled_dir) struct Sizes {
    pub(in crate::client::journaled_dir) bytes: u64,
    /// How much the files have shrunk since this was last taken.
    pub(in crate::client::journaled_dir) freed_bytes: u64,
}

/// The files that the journal makes.
#[derive(Debug)]
pub(in crate::client::journaled_dir) struct Index {
    pub(super) root: PathBuf,
    /// `None` if the scan is off.
    pub(super) excludes: Option<Excludes>,
    pub(super) tables: Tables,
    /// By inode.
    pub(super) files: Vec<SavedFile>,
    sizes: Sizes,
    /// While the scan is off: the inodes whose attributes the methods have changed, and their paths.
    touched: BTreeMap<usize, Bytes>,
    /// Whether a file has disappeared since the last complete scan. It may only have been moved.
    pub(super) has_lost_file: bool,
    pub(super) own_group: u32,
    /// The inode of the directory's lock file.
    pub(super) lock: (u64, u64),
    /// Their local files are in the directory too.
    pub(super) ops_journals: BTreeSet<JournalName>,
    /// The copies of raw journals that the restore has left.
    pub(super) raw_journals: BTreeMap<Bytes, Stamp>,
}

impl Index {
    /// Knows only the tables of a directory that a restore has just made.
    pub(super) fn open(
        (root, ops_journals): (PathBuf, BTreeSet<JournalName>),
        excludes: Option<Excludes>,
    ) -> Result<Self, ClientError> {
        let tables = Tables::open(&root)?;
        let files = tables.tree.inodes.iter().map(|_| SavedFile::default());
        Ok(Self {
            files: files.collect(),
            tables,
            lock: lock_inode(&root)?,
            root,
            excludes,
            sizes: Sizes::default(),
            touched: BTreeMap::new(),
            has_lost_file: false,
            own_group: rustix::process::getegid().as_raw(),
            ops_journals,
            raw_journals: BTreeMap::new(),
        })
    }

    pub(in crate::client::journaled_dir) fn take_sizes(&mut self) -> Sizes {
        let sizes = self.sizes;
        self.sizes.freed_bytes = 0;
        sizes
    }

    /// Whether the journal has a file of this name at the top of the directory.
    pub(in crate::client::journaled_dir) fn has(&self, name: &str) -> bool {
        self.tables.find(ROOT, name.as_bytes()).is_some()
    }

    /// Appends a change that a method of the directory has made in the file at `names`. Every
    /// record leaves a valid volume.
    pub(in crate::client::journaled_dir) fn note(
        &mut self,
        names: &[Vec<u8>],
        mut op: Op,
        append: Append<'_>,
    ) -> Result<(), ClientError> {
        if let Op::Remove { .. } = op {
            return self.remove(names, append);
        }

        let mut number = ROOT;
        for depth in 1..=names.len() {
            let kind = match depth == names.len() {
                true => FileType::RegularFile,
                false => FileType::Directory,
            };
            number = self.ensure(number, &names[..depth], kind, append)?;
        }
        self.touch(number, names);

        let file = &mut self.files[number];
        file.is_settled = false;
        match (&mut file.blocks, &op) {
            (Some(blocks), Op::SetLength { length, .. }) => blocks.note_length(*length),
            (Some(blocks), Op::WriteV { offset, data, .. }) => blocks.note_write(*offset, data),
            _ => {}
        }
        let (Op::SetLength { path, .. } | Op::WriteV { path, .. } | Op::Remove { path }) = &mut op;
        *path = content_of(number);
        append(op)
    }

    /// Returns the inode of a path in the directory `parent`. Creates it, unless it is of this kind.
    fn ensure(
        &mut self,
        parent: usize,
        names: &[Vec<u8>],
        kind: FileType,
        append: Append<'_>,
    ) -> Result<usize, ClientError> {
        let (name, above) = names.split_last().expect("a path has a name");
        match self.tables.find(parent, name) {
            Some((number, _)) if self.tables.kind(number) == Some(kind) => return Ok(number),
            Some((_, slot)) => {
                self.tables.unlink(slot, append)?;
                self.free_nameless(append)?;
            }
            None => {}
        }

        // Other code may have replaced the file since the method has made it.
        let entry = self.look(names.join(&b'/').into());
        let entry = entry.filter(|it| it.inode(self.own_group).kind() == kind);
        let private = unowned(kind.as_raw_mode() | 0o700, Timespec::default());
        let inode = entry
            .as_ref()
            .map_or(private, |it| it.inode(self.own_group));
        let number = self.add(inode, append)?;
        self.files[number].id = entry.map(|it| it.id);
        if self.excludes.is_none() {
            self.files[number].blocks = None;
        }

        self.tables.link((parent, name), number, append)?;
        self.touch(parent, above);
        Ok(number)
    }

    fn remove(&mut self, names: &[Vec<u8>], append: Append<'_>) -> Result<(), ClientError> {
        let (mut parent, mut found) = (ROOT, (ROOT, 0));
        for name in names {
            parent = found.0;
            match self.tables.find(parent, name) {
                Some(next) => found = next,
                None => return Ok(()),
            }
        }
        if self.tables.kind(found.0) == Some(FileType::Directory) {
            return Ok(());
        }

        self.touch(parent, &names[..names.len() - 1]);
        self.tables.unlink(found.1, append)?;
        self.free_nameless(append)
    }

    fn touch(&mut self, number: usize, names: &[Vec<u8>]) {
        if self.excludes.is_none() && number != ROOT {
            let path = || names.join(&b'/').into();
            self.touched.entry(number).or_insert_with(path);
        }
    }

    /// Saves the times and sizes that the methods have changed. A scan finds them by itself.
    pub(super) fn save_touched(&mut self, append: Append<'_>) -> Result<(), ClientError> {
        while let Some((number, path)) = self.touched.pop_first() {
            if let Some(entry) = self.look(path)
                && self.files[number].id == Some(entry.id)
                && self.tables.kind(number) == Some(entry.inode(self.own_group).kind())
            {
                self.save_attributes(number, &entry, append)?;
            }
        }
        Ok(())
    }

    fn look(&self, path: Bytes) -> Option<Entry> {
        let found = std::fs::symlink_metadata(place(&self.root, &path)).ok()?;
        Some(Entry::of(&self.root, None, path, &found))
    }

    /// Adds an empty inode without a name.
    pub(super) fn add(&mut self, inode: Inode, append: Append<'_>) -> Result<usize, ClientError> {
        let number = self.tables.add(inode, append)?;
        let count = self.tables.tree.inodes.len();
        self.files.resize_with(count, SavedFile::default);
        self.files[number].blocks = Some(Blocks::default());
        Ok(number)
    }

    /// Gives an inode the attributes of a local file. Returns whether it had others. The time of a
    /// directory does not count, because excluded files change it too.
    pub(super) fn save_attributes(
        &mut self,
        number: usize,
        entry: &Entry,
        append: Append<'_>,
    ) -> Result<bool, ClientError> {
        self.files[number].id = Some(entry.id);
        let inode = entry.inode(self.own_group);
        let content_bytes = match &self.files[number].blocks {
            _ if inode.is_dir() => 0,
            Some(blocks) => blocks.stored_bytes(),
            None => entry.taken_bytes,
        };
        self.resize(number, RECORDS_BYTES + content_bytes);

        let Some(old) = self
            .tables
            .tree
            .inode(number)
            .copied()
            .filter(|it| *it != inode)
        else {
            return Ok(false);
        };
        self.tables.put(number, Some(inode), append)?;
        Ok(!inode.is_dir() || old.mode != inode.mode)
    }

    /// Saves who may enter the worker's directory. Its time changes with the library's own files.
    pub(super) fn save_top(&mut self, top: &Entry, append: Append<'_>) -> Result<(), ClientError> {
        let found = top.inode(self.own_group);
        let inode = Inode {
            group: found.group,
            ..unowned(found.mode | 0o700, Timespec::default())
        };
        match self.tables.tree.inode(ROOT) == Some(&inode) {
            true => Ok(()),
            false => self.tables.put(ROOT, Some(inode), append),
        }
    }

    /// Takes the sizes of the files that have just been read for the first time.
    pub(super) fn weigh(&mut self) {
        for number in 0..self.files.len() {
            if let Some(bytes) = self.files[number].blocks.as_ref().map(Blocks::stored_bytes) {
                self.resize(number, RECORDS_BYTES + bytes);
            }
        }
    }

    fn resize(&mut self, number: usize, bytes: u64) {
        let old = std::mem::replace(&mut self.files[number].taken_bytes, bytes);
        self.sizes.bytes = self.sizes.bytes - old + bytes;
        self.sizes.freed_bytes += old.saturating_sub(bytes);
    }

    /// Frees the inodes that no name leads to, with their content.
    pub(super) fn free_nameless(&mut self, append: Append<'_>) -> Result<(), ClientError> {
        loop {
            let Some(number) = self.tables.tree.nameless().next() else {
                return Ok(());
            };
            let below = self.tables.tree.list(number, 0).map(|(slot, _)| slot);
            for slot in Vec::from_iter(below) {
                self.tables.unlink(slot, append)?;
            }

            // IMPORTANT: a free inode has no content, because the next file would inherit it.
            if self.tables.kind(number) != Some(FileType::Directory) {
                let path = content_of(number);
                append(Op::Remove { path })?;
            }
            self.tables.put(number, None, append)?;
            self.resize(number, 0);
            self.files[number] = SavedFile::default();
            self.touched.remove(&number);
            self.has_lost_file = true;
        }
    }
}

pub(super) fn lock_inode(root: &Path) -> Result<(u64, u64), ClientError> {
    let path = root.join(LOCK_FILE);
    let found = std::fs::symlink_metadata(&path);
    let found = found.map_err(|error| ClientError::local("inspect", path, error))?;
    Ok(Stamp::of(&found).inode)
}
