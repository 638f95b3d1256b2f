//! The bytes of a journal on a local disk, in files of bounded length.
//!
//! ```text
//! NAME                                 the first 64 MiB
//! .dos-worker.segments/NAME/OFFSET     64 MiB from OFFSET on
//! ```
//!
//! Offsets only grow, so one file would reach the limit of its file system even if it were mostly a hole. Segments that hold nothing
//! needed are missing. `NAME` always exists. Earlier releases make it longer than a segment:
//! then it keeps that length, and the segments take what follows.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use super::ReadAt;
use crate::{
    client::{files::sync_dir, identity::SEGMENTS_DIR},
    codec::ops::padding_heads,
    domain::{JournalName, Offset, OffsetRange},
    env::{
        fs::{self, File, OpenOptions},
        sync::Mutex,
    },
};

/// The length of a full segment. Stored directories depend on it.
pub(crate) const SEGMENT_BYTES: u64 = 64 << 20;

/// The files of one journal. Keeps at most one of them open.
#[derive(Debug)]
pub(crate) struct Segments {
    first: PathBuf,
    /// The directory of all segments but the first.
    later: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Bytes before this offset belong in the first file.
    first_end: u64,
    /// The segment that was used last, by the offset of its first byte.
    open: Option<(u64, Arc<File>)>,
}

impl Segments {
    /// Opens a journal in `directory`; creates an empty one if there is none.
    pub(crate) fn open(directory: &Path, name: &JournalName) -> io::Result<Self> {
        let first = directory.join(name.as_str());
        let file = fs::open_or_create_private(&first)?;
        let state = State {
            first_end: file.metadata()?.len().max(SEGMENT_BYTES),
            open: Some((0, Arc::new(file))),
        };
        Ok(Self {
            first,
            later: later_dir(directory, name),
            state: Mutex::new(state),
        })
    }

    /// The length of a journal in `directory`; `None` if there is none. Changes nothing.
    pub(in crate::client) fn length_of(
        directory: &Path,
        name: &JournalName,
    ) -> io::Result<Option<Offset>> {
        let first = directory.join(name.as_str());
        if !fs::exists(&first)? {
            return Ok(None);
        }
        length(&first, &later_dir(directory, name)).map(Some)
    }

    /// Removes a journal from `directory`, if it is there.
    pub(crate) fn remove(directory: &Path, name: &JournalName) -> io::Result<()> {
        let (first, later) = (directory.join(name.as_str()), later_dir(directory, name));
        if fs::exists(&later)? {
            fs::remove_dir_all(&later)?;
        }
        if fs::exists(&first)? {
            fs::remove_unsynced(&first)?;
        }
        Ok(())
    }

    /// Moves a journal to another directory.
    pub(in crate::client) fn move_unsynced(
        name: &JournalName,
        from: &Path,
        to: &Path,
    ) -> io::Result<()> {
        let later = later_dir(from, name);
        if fs::exists(&later)? {
            fs::create_dir_all(&to.join(SEGMENTS_DIR))?;
            fs::rename_unsynced(&later, &later_dir(to, name))?;
        }
        fs::rename_unsynced(&from.join(name.as_str()), &to.join(name.as_str()))
    }

    /// The path of the first file, which names the journal in errors.
    pub(crate) fn path(&self) -> &Path {
        &self.first
    }

    /// The offset after the last byte.
    pub(crate) fn length(&self) -> io::Result<Offset> {
        length(&self.first, &self.later)
    }

    pub(crate) fn write_all_at(&self, mut bytes: &[u8], at: Offset) -> io::Result<()> {
        let mut at = at.0;
        while !bytes.is_empty() {
            let (base, end) = self.segment_of(at);
            let (part, rest) = bytes.split_at(at_most(bytes.len(), end - at));
            fs::write_all_at(&*self.file(base, true)?, part, at - base)?;
            (at, bytes) = (end, rest);
        }
        Ok(())
    }

    /// Makes the journal end at `at`. What a longer journal skips cannot be read.
    pub(in crate::client) fn set_end(&self, at: Offset) -> io::Result<()> {
        let (base, _) = self.segment_of(at.0);
        let file = self.file(base, true)?;
        // The last one first, so that a crash leaves no gap.
        for later in bases(&self.later)?.into_iter().rev() {
            if later > base {
                self.remove_segment(later)?;
            }
        }
        file.set_len(at.0 - base)?;
        if base == 0 {
            self.state.lock().first_end = at.0.max(SEGMENT_BYTES);
        }
        Ok(())
    }

    /// Extends the journal by a range of zeros, which take no space.
    pub(crate) fn extend(&self, range: OffsetRange) -> io::Result<()> {
        let mut at = range.from.0;
        while at < range.to.0 {
            let (base, end) = self.segment_of(at);
            at = end.min(range.to.0);
            self.file(base, true)?.set_len(at - base)?;
        }
        Ok(())
    }

    /// Frees the space of the bytes before `to`, which must be before the journal's end.
    pub(crate) fn release(&self, to: Offset) -> io::Result<()> {
        let (base, _) = self.segment_of(to.0);
        if base > 0 {
            self.file(0, false)?.set_len(0)?;
        }
        for earlier in bases(&self.later)? {
            if earlier < base {
                self.remove_segment(earlier)?;
            }
        }
        match self.file(base, false) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            file => fs::release(&*file?, 0, to.0 - base),
        }
    }

    /// Fills the first file with padding up to `to`, if the records go on there: then other programs can read it as a journal.
    pub(in crate::client) fn pad(&self, to: Offset) -> io::Result<()> {
        if to.0 > self.state.lock().first_end {
            return Ok(());
        }
        let from = Offset::ZERO;
        padding_heads(OffsetRange { from, to })
            .try_for_each(|(at, head)| self.write_all_at(&head, at))
    }

    /// Makes the journal durable, once the worker's directory is synced, too.
    pub(crate) fn sync(&self) -> io::Result<()> {
        let later = bases(&self.later)?;
        for base in [0].iter().chain(&later) {
            self.file(*base, false)?.sync_all()?;
        }
        for directory in self.later.ancestors().take(2) {
            if fs::exists(directory)? {
                sync_dir(directory)?;
            }
        }
        Ok(())
    }

    /// Where the segment begins and ends that has the byte `at`.
    fn segment_of(&self, at: u64) -> (u64, u64) {
        let (first_end, base) = (self.state.lock().first_end, at - at % SEGMENT_BYTES);
        match at < first_end {
            true => (0, first_end),
            false => (base, base.saturating_add(SEGMENT_BYTES)),
        }
    }

    fn file(&self, base: u64, create: bool) -> io::Result<Arc<File>> {
        let mut state = self.state.lock();
        if let Some((_, file)) = state.open.as_ref().filter(|(open, _)| *open == base) {
            return Ok(file.clone());
        }
        let path = match base {
            0 => self.first.clone(),
            _ => segment_path(&self.later, base),
        };
        let file = match OpenOptions::new().read(true).write(true).open(&path) {
            Err(error) if create && base > 0 && error.kind() == io::ErrorKind::NotFound => {
                fs::create_dir_all(&self.later)?;
                fs::open_or_create_private(&path)
            }
            opened => opened,
        };
        let file = Arc::new(file?);
        state.open = Some((base, file.clone()));
        Ok(file)
    }

    fn remove_segment(&self, base: u64) -> io::Result<()> {
        self.state.lock().open.take_if(|(open, _)| *open == base);
        fs::remove_unsynced(&segment_path(&self.later, base))
    }
}

impl ReadAt for Segments {
    fn fill(&self, mut buffer: &mut [u8], mut at: u64) -> io::Result<()> {
        while !buffer.is_empty() {
            let (base, end) = self.segment_of(at);
            let (part, rest) = buffer.split_at_mut(at_most(buffer.len(), end - at));
            self.file(base, false)?.fill(part, at - base)?;
            (at, buffer) = (end, rest);
        }
        Ok(())
    }
}

fn at_most(bytes: usize, bytes_max: u64) -> usize {
    usize::try_from(bytes_max).map_or(bytes, |most| most.min(bytes))
}

fn later_dir(directory: &Path, name: &JournalName) -> PathBuf {
    directory.join(SEGMENTS_DIR).join(name.as_str())
}

fn segment_path(later: &Path, base: u64) -> PathBuf {
    later.join(format!("{base:020}"))
}

/// The offsets of the segments in a directory, in order.
fn bases(later: &Path) -> io::Result<Vec<u64>> {
    if !fs::exists(later)? {
        return Ok(Vec::new());
    }
    let names = fs::list_dir(later)?;
    let bases = names.iter().filter_map(|name| name.to_str()?.parse().ok());
    let mut bases: Vec<u64> = bases.collect();
    bases.sort_unstable();
    Ok(bases)
}

fn length(first: &Path, later: &Path) -> io::Result<Offset> {
    let mut length = fs::metadata(first)?.len();
    if let Some(base) = bases(later)?.pop() {
        let last = fs::metadata(segment_path(later, base))?;
        length = length.max(base.saturating_add(last.len()));
    }
    Ok(Offset(length))
}

#[cfg(test)]
mod tests {
    use super::{super::read_block, *};

    fn open(directory: &Path) -> Segments {
        Segments::open(directory, &"j".parse().unwrap()).unwrap()
    }

    #[test]
    fn bytes_across_the_end_of_a_file_are_written_cut_and_released() {
        // The end of the first segment, of a longer first file, and of a segment beyond the longest file of ext4.
        let long = 3 * SEGMENT_BYTES + 100;
        for (first, end) in [(0, SEGMENT_BYTES), (long, long), (0, 1 << 50)] {
            let dir = tempfile::tempdir().unwrap();
            let file = fs::open_or_create(&dir.path().join("j")).unwrap();
            file.set_len(first).unwrap();
            let at = Offset(end - 3);
            open(dir.path()).write_all_at(b"abcdef", at).unwrap();
            assert!(file.metadata().unwrap().len() <= first.max(SEGMENT_BYTES));
            let journal = open(dir.path());
            assert_eq!(journal.length().unwrap(), Offset(end + 3));
            assert_eq!(read_block(&journal, at, 6).unwrap(), "abcdef");

            journal.set_end(Offset(end - 1)).unwrap();
            assert_eq!(journal.length().unwrap(), Offset(end - 1));
            journal.write_all_at(b"xyz", Offset(end - 1)).unwrap();
            assert_eq!(read_block(&open(dir.path()), at, 5).unwrap(), "abxyz");

            journal.release(Offset(end)).unwrap();
            journal.sync().unwrap();
            assert_eq!(file.metadata().unwrap().len(), 0);
            assert_eq!(bases(&journal.later).unwrap().len(), 1);
            let journal = open(dir.path());
            assert_eq!(journal.length().unwrap(), Offset(end + 2));
            assert_eq!(read_block(&journal, Offset(end), 2).unwrap(), "yz");
        }
    }
}
