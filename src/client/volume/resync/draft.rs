//! The list of a copy's files, written while the program still runs. A rewind's pause then only adds what has changed.

use std::{io, os::fd::AsRawFd, path::Path};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};

use crate::{
    client::{
        identity::FOLDED_FILE,
        local_journal::{Beginning, MadeFiles},
        volume::format::journal_name,
    },
    codec::ops::Op,
    domain::Offset,
    env::fs::{self, File},
};

/// The file of a [`Beginning`], without a name.
#[derive(Debug)]
pub(crate) struct Draft(File);

impl Draft {
    /// Fails on a file system that has no nameless files.
    pub(crate) fn write(directory: &Path, encoded: &[u8]) -> io::Result<Self> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)?);
        fs::write_all_at(&file, encoded, 0)?;
        file.sync_all()?;
        Ok(Self(file))
    }

    /// Makes it the beginning `at` that offset of a directory that has none, durably. The files were `resized` since it was written.
    pub(crate) fn install(self, directory: &Path, at: Offset, resized: Vec<Op>) -> io::Result<()> {
        let added = Beginning::encode_resized(resized)?;
        fs::write_all_at(&self.0, &added, self.0.metadata()?.len())?;
        // The first record is as long for any offset.
        let first = MadeFiles::default().encode(&journal_name(), at);
        fs::write_all_at(&self.0, &first.map_err(io::Error::other)?, 0)?;
        let own = format!("/proc/self/fd/{}", self.0.as_raw_fd());
        linkat(
            CWD,
            own,
            CWD,
            directory.join(FOLDED_FILE),
            AtFlags::SYMLINK_FOLLOW,
        )?;
        self.0.sync_all()?;
        fs::sync_dir(directory)
    }
}
