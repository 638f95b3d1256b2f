//! The files in a node's data directory, while the node creates and removes them.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::MetadataExt,
    path::PathBuf,
};

use anyhow::Result;
use rustix::fs::{XattrFlags, fgetxattr, fremovexattr, fsetxattr};

use super::disk::Disk;

/// The attributes of `bad_sector.c`.
const BAD: &str = "user.bad_sector";
const HIT: &str = "user.bad_sector_hit";

/// An open file. No other file gets its inode number, and its disk cannot be unmounted.
#[derive(Debug)]
pub struct Stored {
    pub path: PathBuf,
    pub file: File,
    pub bytes: u64,
}

/// Files by their inode numbers.
pub type Files = BTreeMap<u64, Stored>;

impl Stored {
    pub fn has_extension(&self, extension: &str) -> bool {
        self.path.extension().is_some_and(|it| it == extension)
    }

    /// The node's reads of the 4 KiB at `offset` fail with EIO from now on.
    pub fn break_sector(&self, offset: u64) -> Result<()> {
        Ok(fsetxattr(
            &self.file,
            BAD,
            &offset.to_ne_bytes(),
            XattrFlags::empty(),
        )?)
    }

    pub fn has_failed_a_read(&self) -> bool {
        fgetxattr(&self.file, HIT, &mut [0_u8; 1]).is_ok()
    }

    pub fn mend_sector(&self) -> Result<()> {
        fremovexattr(&self.file, BAD)?;
        if self.has_failed_a_read() {
            fremovexattr(&self.file, HIT)?;
        }
        Ok(())
    }
}

impl Disk {
    /// Opens all files below these folders of the data directory.
    pub fn files(&self, folders: &[&str]) -> Result<Files> {
        let mut paths: Vec<_> = folders.iter().map(|it| self.data_dir().join(it)).collect();
        let mut files = Files::new();
        while let Some(path) = paths.pop() {
            match visit(path, &mut paths, &mut files) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                visited => visited?,
            }
        }
        Ok(files)
    }
}

fn visit(path: PathBuf, paths: &mut Vec<PathBuf>, files: &mut Files) -> io::Result<()> {
    let file = File::open(&path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            paths.push(entry?.path());
        }
    } else {
        let bytes = metadata.len();
        files.insert(metadata.ino(), Stored { path, file, bytes });
    }
    Ok(())
}

pub fn bytes_of(files: &Files) -> u64 {
    files.values().map(|it| it.bytes).sum()
}
