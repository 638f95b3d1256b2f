//! The tables of the volume that a worker's journal makes, and the records that change them.

use std::{
    fs::File,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::Path,
};

use bytes::Bytes;
use rustix::fs::FileType;

use crate::{
    client::{
        ClientError,
        volume::format::{
            FORMAT_FILE, Inode, JOB_VOLUME, Name, ROOT, Slot, Tree, data_path, version_line,
        },
    },
    codec::ops::Op,
    env::fs,
};

/// Appends a record to the journal. After an error, the tables are of no use.
pub(super) type Append<'a> = &'a dyn Fn(Op) -> Result<(), ClientError>;

/// The name that the journal has for a file of the volume.
fn stored(file: &str) -> Bytes {
    format!("{JOB_VOLUME}/{file}").into()
}

pub(super) fn content_of(number: usize) -> Bytes {
    stored(&data_path(number))
}

/// A file of the volume. The worker's directory has a copy, which tells the next resume where the
/// content of each inode is.
#[derive(Debug)]
struct Table {
    path: Bytes,
    copy: File,
}

impl Table {
    fn open(volume: &Path, name: &str) -> Result<Self, ClientError> {
        let (path, mut options) = (volume.join(name), File::options());
        let copy = options.write(true).create(true).mode(0o600).open(&path);
        Ok(Self {
            path: stored(name),
            copy: copy.map_err(|error| ClientError::local("open", path, error))?,
        })
    }

    fn write(&self, offset: u64, data: Vec<u8>, append: Append<'_>) -> Result<(), ClientError> {
        // A resume verifies what it finds by the copy, so a wrong one only costs a download.
        self.copy.write_all_at(&data, offset).ok();
        let (path, data) = (self.path.clone(), data.into());
        append(Op::WriteV { offset, path, data })
    }

    fn put<S: Slot>(
        &self,
        slot: usize,
        content: Option<&S>,
        append: Append<'_>,
    ) -> Result<(), ClientError> {
        if slot >= S::COUNT_MAX {
            return Err(ClientError::Refused {
                what: "save the worker's directory".into(),
                why: format!("it has more than the limit of {} files", S::COUNT_MAX),
            });
        }
        self.write((slot * S::BYTES) as u64, S::encode(content), append)
    }
}

#[derive(Debug)]
pub(super) struct Tables {
    pub(super) tree: Tree,
    format: Table,
    inodes: Table,
    names: Table,
}

impl Tables {
    /// Loads the tables that a restore has left in a worker's directory, or begins new ones.
    pub(super) fn open(root: &Path) -> Result<Self, ClientError> {
        let volume = root.join(JOB_VOLUME);
        fs::create_private_dir_all(&volume)
            .map_err(|error| ClientError::local("create", &volume, error))?;
        Ok(Self {
            tree: Tree::load(&volume)?,
            format: Table::open(&volume, FORMAT_FILE)?,
            inodes: Table::open(&volume, Inode::FILE)?,
            names: Table::open(&volume, Name::FILE)?,
        })
    }

    /// Whether a restore takes the worker's files from this volume.
    pub(super) fn is_complete(&self) -> bool {
        self.tree.origin.is_some()
    }

    pub(super) fn complete(&mut self, append: Append<'_>) -> Result<(), ClientError> {
        self.tree.origin = Some(String::new());
        self.format.write(0, version_line(false).into(), append)
    }

    /// The inode that has a name in a directory, and the slot of that name.
    pub(super) fn find(&self, parent: usize, name: &[u8]) -> Option<(usize, usize)> {
        let slot = self.tree.find(parent, name)?;
        Some((self.tree.name(slot).inode, slot))
    }

    /// The path of the name in a slot.
    pub(super) fn path_of(&self, slot: usize) -> Bytes {
        let above = |it: &&Name| {
            let links = Some(it.parent)
                .filter(|it| *it != ROOT)
                .map(|it| self.tree.links(it));
            links.map(|it| self.tree.name(it.slot as usize))
        };
        let names = std::iter::successors(Some(self.tree.name(slot)), above);
        let mut names = Vec::from_iter(names.map(|it| &*it.name));
        names.reverse();
        names.join(&b'/').into()
    }

    pub(super) fn kind(&self, number: usize) -> Option<FileType> {
        self.tree.inode(number).map(Inode::kind)
    }

    /// Returns the new inode's number.
    pub(super) fn add(&mut self, inode: Inode, append: Append<'_>) -> Result<usize, ClientError> {
        let free = self.tree.free_inodes.first().copied();
        let number = free.unwrap_or(self.tree.inodes.len());
        self.put(number, Some(inode), append).map(|()| number)
    }

    /// Fills or frees the slot of an inode.
    pub(super) fn put(
        &mut self,
        number: usize,
        inode: Option<Inode>,
        append: Append<'_>,
    ) -> Result<(), ClientError> {
        self.inodes.put(number, inode.as_ref(), append)?;
        if number == self.tree.inodes.len() {
            self.tree.inodes.push(None);
        }
        self.tree.set_inode(number, inode);
        Ok(())
    }

    /// Gives an inode a name that the directory does not have.
    pub(super) fn link(
        &mut self,
        (parent, name): (usize, &[u8]),
        inode: usize,
        append: Append<'_>,
    ) -> Result<(), ClientError> {
        let name = Name {
            parent,
            inode,
            sequence: 0,
            name: name.into(),
        };
        let free = self.tree.free_names.pop_first();
        let slot = free.unwrap_or(self.tree.names.len());
        self.names.put(slot, Some(&name), append)?;
        match free {
            Some(_) => self.tree.names[slot] = Some(name),
            None => self.tree.names.push(Some(name)),
        }
        self.tree.add_entry(slot);
        Ok(())
    }

    /// Removes the name in a slot. Its inode stays.
    pub(super) fn unlink(&mut self, slot: usize, append: Append<'_>) -> Result<(), ClientError> {
        self.names.put::<Name>(slot, None, append)?;
        self.tree.remove_entry(slot);
        self.tree.names[slot] = None;
        self.tree.free_names.insert(slot);
        Ok(())
    }
}
