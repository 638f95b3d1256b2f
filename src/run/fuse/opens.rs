//! Opening and closing files.
//!
//! These two requests are most of the time that a cached small file takes to read. After one answer
//! of ENOSYS, the kernel opens and closes all files of the mount without asking. So it gets that
//! answer, unless an option of `run` must know the open files.

use fuser::{FileHandle, InitFlags};
use glob::{MatchOptions, Pattern};

use crate::{
    env::fs,
    run::{Run, live::Volume},
};

/// The handle of a file whose writes wait like an `fsync`.
pub(super) const SYNCED: FileHandle = FileHandle(1);
/// The handle of any other file, also of one that the kernel has opened without asking.
pub(super) const PLAIN: FileHandle = FileHandle(0);

#[derive(Debug)]
pub(in crate::run) struct Opens {
    sync_writes: Vec<Pattern>,
    /// Whether every open and close of a file must arrive here.
    pub(super) are_needed: bool,
}

impl Opens {
    pub(in crate::run) fn new(run: &Run) -> Self {
        Self {
            sync_writes: run.sync_writes.clone(),
            // A removed file counts against `--max-size` until it is closed.
            are_needed: run.max_size.is_some() || !run.sync_writes.is_empty(),
        }
    }

    /// Keeps the requests that this kernel cannot do without.
    pub(super) fn adapt_to(&mut self, kernel: InitFlags) {
        // IMPORTANT: without opens, these kernels do not keep an inode during its read-ahead. If this
        // process then needs memory, it may wait for a read that only it can answer.
        let may_deadlock = fs::is_linux_since(6, 9) && !fs::is_linux_since(6, 19);
        self.are_needed |= may_deadlock || !kernel.contains(InitFlags::FUSE_NO_OPEN_SUPPORT);
    }

    /// Opens a file. One whose name is not known any more counts as matching `--sync-writes`.
    pub(super) fn open(&self, volume: &mut Volume, number: usize) -> FileHandle {
        if self.are_needed {
            volume.open(number);
        }

        let options = MatchOptions {
            require_literal_separator: true,
            ..MatchOptions::new()
        };
        let matches = |pattern: &Pattern| {
            volume.path_of(number).is_none_or(|path| {
                let names = [path.as_os_str(), path.file_name().unwrap_or_default()];
                names
                    .iter()
                    .any(|name| pattern.matches_with(&name.to_string_lossy(), options))
            })
        };
        match self.sync_writes.iter().any(matches) {
            true => SYNCED,
            false => PLAIN,
        }
    }
}
