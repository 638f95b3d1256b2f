//! Writes the changed pages of a copy to its disk in small steps, with rests between them.
//!
//! A sync of the file system writes them all at once. On a disk with a limited bandwidth, the commits
//! of a server beside the copy then wait for seconds. Nothing here makes anything durable: the
//! sync that follows does, and it also reports the writes that have failed here.

use std::{
    collections::BTreeMap, ffi::OsStr, ops::Range, os::unix::ffi::OsStrExt, path::Path, sync::Arc,
    thread, time::Duration,
};

use crate::{
    codec::ops::Op,
    env::{
        fs,
        sync::Mutex,
        sys,
        time::{rest_after, uptime},
    },
};

/// A commit may have to wait for one step. Writes within a file's first step are left to the sync,
/// which joins those of many small files.
const STEP_BYTES: u64 = 512 << 10;
/// After a step, the disk is left to others for so many times as long.
const RESTS: u32 = 2;
/// Most steps find nothing to write, so their rests are added up.
const REST_MIN: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_millis(100);
/// Further files are left to the sync.
const FILES_MAX: usize = 4096;

/// For each large file of a copy, the range from the first to the last byte that was written. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriteBack(Arc<Mutex<BTreeMap<Vec<u8>, Range<u64>>>>);

impl WriteBack {
    pub(super) fn note(&self, op: &Op) {
        let (path, range) = (&op.path()[..], op.changed_range());
        match op {
            Op::WriteV { .. } if range.end > STEP_BYTES => {
                let mut files = self.0.lock();
                if let Some(known) = files.get_mut(path) {
                    *known = known.start.min(range.start)..known.end.max(range.end);
                } else if files.len() < FILES_MAX {
                    files.insert(path.to_vec(), range);
                }
            }
            Op::Remove { .. } => drop(self.0.lock().remove(path)),
            _ => {}
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Writes what was noted for the copy in `directory`, as long as it `goes_on`. Forgets the rest. Blocks.
    pub(crate) fn pace(&self, directory: &Path, goes_on: impl Fn() -> bool) {
        let (files, mut worked) = (std::mem::take(&mut *self.0.lock()), Duration::ZERO);
        for (path, range) in files {
            let Ok(file) = fs::open(&directory.join(OsStr::from_bytes(&path))) else {
                continue;
            };
            for step in range.start / STEP_BYTES..range.end.div_ceil(STEP_BYTES) {
                let began = uptime();
                if !goes_on() || sys::write_back(&file, step * STEP_BYTES, STEP_BYTES).is_err() {
                    return;
                }
                worked += uptime().saturating_sub(began);
                let rest = rest_after(worked, RESTS, REST_MAX);
                if rest >= REST_MIN {
                    thread::park_timeout(rest);
                    worked = Duration::ZERO;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// How many steps follow these writes of one byte each, if at most `steps_max` may.
    fn steps(writes: &[(&'static str, u64)], removed: &'static str, steps_max: u64) -> u64 {
        let (directory, write_back) = (tempfile::tempdir().unwrap(), WriteBack::default());
        for &(path, offset) in writes {
            let file = fs::open_or_create(&directory.path().join(path)).unwrap();
            fs::write_all_at(&file, b"x", offset).unwrap();
            let (path, data) = (path.into(), "x".into());
            write_back.note(&Op::WriteV { path, offset, data });
        }
        let path = removed.into();
        write_back.note(&Op::Remove { path });

        let taken = Cell::new(0);
        write_back.pace(directory.path(), || {
            let goes_on = taken.get() < steps_max;
            taken.set(taken.get() + u64::from(goes_on));
            goes_on
        });
        assert!(write_back.is_empty());
        taken.get()
    }

    #[test]
    fn only_the_written_part_of_large_files_takes_steps() {
        let writes = [
            ("small", 100),
            ("table", 13 * STEP_BYTES),
            ("table", 10 * STEP_BYTES),
            ("log", 1000 * STEP_BYTES),
        ];
        assert_eq!(steps(&writes, "other", 99), 5);
        assert_eq!(steps(&writes, "log", 99), 4);
        assert_eq!(steps(&writes, "other", 2), 2);
    }
}
