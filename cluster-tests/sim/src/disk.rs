//! Earlier copies of a node's data directory, as a restored backup or a snapshot of a machine puts them back.

use std::{
    io,
    path::{Path, PathBuf},
};

use dos_cluster::internals::env::fs;

/// What happens to a node's disk before its next start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BeforeStart {
    /// A copy of the directory is taken.
    TakeCopy,
    /// The last copy takes the directory's place.
    PutBack,
}

/// The directories of one node. Each has a name of its own: the simulated disk mixes up a removed directory with a new one.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub before_start: Option<BeforeStart>,
    copies: u32,
    /// The directory in use, and the last copy.
    used: Option<u32>,
    copy: Option<u32>,
}

fn path(number: Option<u32>) -> PathBuf {
    number.map_or_else(|| "/data".into(), |number| format!("/data-{number}").into())
}

impl Disk {
    pub fn data_dir(&self) -> PathBuf {
        path(self.used)
    }

    /// Does what is to be done. To be called on the node's host.
    pub fn prepare(&mut self) -> io::Result<()> {
        let Some(what) = self.before_start.take() else {
            return Ok(());
        };
        let from = match what {
            BeforeStart::TakeCopy => path(self.used),
            BeforeStart::PutBack => path(self.copy),
        };
        if !fs::exists(&from)? {
            return Ok(());
        }
        self.copies += 1;
        let to = Some(self.copies);
        copy(&from, &path(to))?;
        fs::sync_dir(Path::new("/"))?;
        match what {
            BeforeStart::TakeCopy => self.copy = to,
            BeforeStart::PutBack => self.used = to,
        }
        Ok(())
    }
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for name in fs::list_dir(from)? {
        let (from, to) = (from.join(&name), to.join(&name));
        if fs::metadata(&from)?.is_dir() {
            copy(&from, &to)?;
        } else {
            let file = fs::open_or_create(&to)?;
            fs::write_all_at(&file, &fs::read(&from)?, 0)?;
            file.sync_all()?;
        }
    }
    fs::sync_dir(to)
}
