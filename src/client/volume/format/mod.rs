//! The format of a *volume*: the file system of `dos-cluster run`, kept in the files of a [`JournaledDir`](crate::client::JournaledDir).
//!
//! ```text
//! format    the version; written last when a volume is created
//! inodes    slot N: type, mode, owner and times of inode N
//! names     slots: directory, name, inode, sequence number
//! data/N    the content of inode N, or the target of a symbolic link; missing if it is empty
//! ```
//!
//! Data never changes its path, so folds and restores need not know of renames. One write of a slot commits each change of the tree,
//! so every prefix of the journal is a valid tree: of two equal names the higher sequence number counts, and an inode without a name
//! does not exist.

mod export;

mod slots;

use std::{
    collections::BTreeSet,
    hash::{BuildHasher, RandomState},
    io,
    path::{Path, PathBuf},
};

pub(crate) use export::read_data;
pub(crate) use export::{Content, export};
pub(crate) use slots::Slot;
pub(crate) use slots::body as slot_body;
pub(crate) use slots::{Inode, Name};

use crate::{
    client::{ClientError, small_file},
    domain::JournalName,
    env::fs,
};

/// The name of a volume's journal, by which a volume is recognised.
pub(crate) const JOURNAL: &str = crate::domain::history::VOLUME_JOURNAL;
/// What `run` keeps below its mount, and locks.
pub(crate) const RUN_DIR: &str = ".dos";
/// The volume in that.
pub(crate) const VOLUME_DIR: &str = "store";
pub(crate) const DATA_DIR: &str = "data";
pub(crate) const FORMAT_FILE: &str = crate::domain::history::FORMAT_FILE;
/// All files of a volume but those in [`DATA_DIR`].
pub(crate) const TABLE_FILES: [&str; 3] = [FORMAT_FILE, Inode::FILE, Name::FILE];
/// The first line of the format's file.
pub(crate) const FORMAT: &str = "dos-cluster store 1\n";
/// The inode of the top directory.
pub(crate) const ROOT: usize = 1;

pub(crate) fn journal_name() -> JournalName {
    JournalName::new(JOURNAL).expect("a valid name")
}

pub(crate) fn is_volume(journal: &JournalName) -> bool {
    journal.as_str() == JOURNAL
}

/// What has made a volume; `None` until it is complete.
pub(crate) fn origin_of(volume: &Path) -> Result<Option<String>, ClientError> {
    let next = "use the version of dos-cluster that wrote it";
    let format = small_file::read(&volume.join(FORMAT_FILE), 4096, next)?;
    let origin = format.filter(|text| !text.is_empty()).map(|text| {
        let origin = text.strip_prefix(FORMAT).map(str::to_owned);
        origin.ok_or_else(|| {
            ClientError::unusable(
                volume,
                format!(
                    "its format is {:?}",
                    text.lines().next().unwrap_or_default()
                ),
                next,
            )
        })
    });
    origin.transpose()
}

/// The volume in a directory that `run` was given, if it has one.
pub(crate) fn volume_in(directory: &Path) -> Option<PathBuf> {
    let volume = directory.join(RUN_DIR).join(VOLUME_DIR);
    fs::exists(&volume.join(JOURNAL)).ok()?.then_some(volume)
}

/// Where a directory has its worker's identity and journals.
pub(crate) fn home_in(directory: &Path) -> PathBuf {
    volume_in(directory).unwrap_or_else(|| directory.to_owned())
}

pub(crate) fn data_path(inode: usize) -> String {
    format!("{DATA_DIR}/{inode}")
}

/// The inverse of [`data_path`].
pub(crate) fn inode_of(path: &str) -> Option<usize> {
    path.strip_prefix(DATA_DIR)?.strip_prefix('/')?.parse().ok()
}

/// The number of a slot in half the space. Tables are far shorter than the largest.
pub(crate) fn short(number: usize) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}

/// The tables of a volume.
#[derive(Debug)]
pub(crate) struct Tree {
    /// What follows the version in `format`; `None` if the creation of the volume was not finished.
    pub(crate) origin: Option<String>,
    pub(crate) inodes: Vec<Option<Inode>>,
    /// By slot; also those that a rename has replaced.
    pub(crate) names: Vec<Option<Name>>,
    /// The *entries*, which are the names that count: directory, hash of the name, and slot. This takes a third of a map by name.
    entries: BTreeSet<[u32; 3]>,
    hasher: RandomState,
}

impl Tree {
    /// Reads and checks the tables. A volume may come from anybody who may write the worker.
    pub(crate) fn load(volume: &Path) -> Result<Self, ClientError> {
        Self::read(volume, origin_of(volume)?)
            .map_err(|e| ClientError::local("load the volume", volume, e))
    }

    /// What an error of [`Tree::load`] says about the volume, without its path.
    pub(crate) fn damage(error: &ClientError) -> String {
        match error {
            ClientError::Local { source, .. } => source.to_string(),
            ClientError::LocalState { why, .. } => why.clone(),
            other => other.to_string(),
        }
    }

    fn read(volume: &Path, origin: Option<String>) -> io::Result<Self> {
        let mut tree = Self {
            origin,
            inodes: slots::read(volume)?,
            names: slots::read(volume)?,
            entries: BTreeSet::new(),
            hasher: RandomState::new(),
        };
        for slot in 0..tree.names.len() {
            let Some(name) = &tree.names[slot] else {
                continue;
            };
            match tree.find(name.parent, &name.name) {
                Some(other) if tree.name(other).sequence >= name.sequence => continue,
                Some(other) => tree.remove_entry(other),
                None => {}
            }
            tree.add_entry(slot);
        }
        tree.check()?;
        Ok(tree)
    }

    /// Checks that every name leads from a directory to an inode, and that no directory has two.
    fn check(&self) -> io::Result<()> {
        let is_dir = |inode| self.inode(inode).map(Inode::is_dir);
        if self.origin.is_some() && is_dir(ROOT) != Some(true) {
            return Err(slots::damaged::<Inode>(ROOT));
        }
        let mut is_named = vec![false; self.inodes.len()];
        for slot in self.entries() {
            let name = self.name(slot);
            let is_valid = is_dir(name.inode).is_some_and(|is_dir| {
                !is_dir || !std::mem::replace(&mut is_named[name.inode], true)
            });
            if !is_valid || name.inode <= ROOT || is_dir(name.parent) != Some(true) {
                return Err(slots::damaged::<Name>(slot));
            }
        }
        Ok(())
    }

    pub(crate) fn inode(&self, number: usize) -> Option<&Inode> {
        self.inodes.get(number)?.as_ref()
    }

    /// The name in one of the slots of `entries`.
    pub(crate) fn name(&self, slot: usize) -> &Name {
        self.names[slot]
            .as_ref()
            .expect("an entry's slot has its name")
    }

    /// The slot of the entry with this name in a directory.
    pub(crate) fn find(&self, parent: usize, name: &[u8]) -> Option<usize> {
        let alike = self
            .entries
            .range(self.key(parent, name, 0)..=self.key(parent, name, usize::MAX));
        let mut slots = alike.map(|[_, _, slot]| *slot as usize);
        slots.find(|slot| (self.name(*slot).parent, &*self.name(*slot).name) == (parent, name))
    }

    /// Makes the name in a slot count.
    pub(crate) fn add_entry(&mut self, slot: usize) {
        let name = self.name(slot);
        self.entries.insert(self.key(name.parent, &name.name, slot));
    }

    /// Undoes that, while the slot still has its name.
    pub(crate) fn remove_entry(&mut self, slot: usize) {
        let name = self.name(slot);
        self.entries
            .remove(&self.key(name.parent, &name.name, slot));
    }

    fn key(&self, parent: usize, name: &[u8], slot: usize) -> [u32; 3] {
        [
            short(parent),
            (self.hasher.hash_one(name) >> 32) as u32,
            short(slot),
        ]
    }

    /// The slots of all entries.
    pub(crate) fn entries(&self) -> impl Iterator<Item = usize> {
        self.entries.iter().map(|[_, _, slot]| *slot as usize)
    }

    /// The entries of a directory, in no particular order.
    pub(crate) fn children(&self, parent: usize) -> impl Iterator<Item = &Name> {
        let parent = short(parent);
        let entries = self
            .entries
            .range([parent, 0, 0]..=[parent, u32::MAX, u32::MAX]);
        entries.map(|[_, _, slot]| self.name(*slot as usize))
    }

    /// Leaves only the entries at and below some paths, and the directories above them. Without paths all stay.
    pub(crate) fn only(mut self, paths: &[PathBuf]) -> Result<Self, ClientError> {
        let (mut kept, mut below) = (BTreeSet::new(), Vec::new());
        for path in paths {
            let mut inode = ROOT;
            for name in path {
                let slot = self.find(inode, name.as_encoded_bytes()).ok_or_else(|| ClientError::Refused {
                    what: format!("copy {}", path.display()),
                    why: "those files have no such path, and symbolic links are not followed; `dos-cluster worker changes` shows when it was there".into(),
                })?;
                kept.insert(short(slot));
                inode = self.name(slot).inode;
            }
            below.push(inode);
        }
        let mut whole = BTreeSet::new();
        while let Some(inode) = below.pop() {
            if whole.insert(short(inode)) {
                below.extend(self.children(inode).map(|it| it.inode));
            }
        }
        self.entries.retain(|[parent, _, slot]| {
            paths.is_empty() || whole.contains(parent) || kept.contains(slot)
        });
        Ok(self)
    }

    /// How many names are not those of directories.
    pub(crate) fn files(&self) -> u64 {
        self.named_files().count() as u64
    }

    /// The inodes that these names lead to.
    pub(crate) fn file_inodes(&self) -> BTreeSet<usize> {
        self.named_files().collect()
    }

    fn named_files(&self) -> impl Iterator<Item = usize> {
        let inodes = self.entries().map(|slot| self.name(slot).inode);
        inodes.filter(|it| self.inode(*it).is_some_and(|inode| !inode.is_dir()))
    }
}
