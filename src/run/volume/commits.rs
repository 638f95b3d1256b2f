//! Remembers which process has synced which file.
//!
//! Many programs commit by changing the name of a file that they have synced, and do not sync that change: SQLite removes its journal,
//! git renames a lock file. Such a change waits like an `fsync`. Those of `tar` and `rm` do not, for they have synced nothing.

use std::{collections::BTreeSet, path::Path};

use crate::run::processes::Status;

/// The kernel's id for all threads outside this PID namespace. They count as one process.
const HIDDEN: u32 = 0;
/// No file has this inode. It stands for any.
const ANY: usize = 0;
/// Processes that have exited are removed each time that there are twice as many entries, and so many more.
const SLACK: usize = 1024;

#[derive(Debug, Default)]
pub(in crate::run) struct Commits {
    /// Inodes and processes.
    synced: BTreeSet<(usize, u32)>,
    /// The number of entries after the last removal.
    kept: usize,
}

impl Commits {
    pub(in crate::run) fn note_sync(&mut self, inode: usize, thread: u32) {
        if self.has_synced(inode, thread) {
            return;
        }
        let process = process_of(thread);
        self.synced.extend([(inode, process), (ANY, process)]);
        if self.synced.len() > 2 * self.kept + SLACK {
            let alive: BTreeSet<_> = self
                .processes(ANY)
                .filter(|it| *it == HIDDEN || has_thread(*it, *it))
                .collect();
            self.synced.retain(|(_, process)| alive.contains(process));
            self.kept = self.synced.len();
        }
    }

    /// Whether the process of a thread has synced a file. Only the last case is slow.
    pub(super) fn has_synced(&self, inode: usize, thread: u32) -> bool {
        let mut processes = self.processes(inode);
        match (processes.next(), processes.next()) {
            (None, _) => false,
            _ if self.synced.contains(&(inode, thread)) => true,
            (Some(only), None) if only != HIDDEN => has_thread(only, thread),
            _ => self.synced.contains(&(inode, process_of(thread))),
        }
    }

    pub(super) fn has_synced_any(&self, thread: u32) -> bool {
        self.has_synced(ANY, thread)
    }

    /// The next file with this inode is another one.
    pub(super) fn forget(&mut self, inode: usize) {
        self.synced
            .extract_if((inode, 0)..=(inode, u32::MAX), |_| true)
            .for_each(drop);
    }

    fn processes(&self, inode: usize) -> impl Iterator<Item = u32> {
        self.synced
            .range((inode, 0)..=(inode, u32::MAX))
            .map(|(_, process)| *process)
    }
}

fn has_thread(process: u32, thread: u32) -> bool {
    Path::new(&format!("/proc/{process}/task/{thread}")).exists()
}

fn process_of(thread: u32) -> u32 {
    Status::of_caller(thread)
        .and_then(|it| it.field("Tgid")?.parse().ok())
        .unwrap_or(HIDDEN)
}
