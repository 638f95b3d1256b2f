//! Frees the durable part of a volume's local journal.
//!
//! The [list of the files](Beginning) takes the place of those records. A short list is written anew
//! at each step. A long one only gets the files that those records have changed, so a step costs the
//! same however many files there are.

use std::{
    collections::{BTreeSet, VecDeque},
    io,
    path::Path,
};

use bytes::Bytes;

use crate::{
    client::{
        ClientError,
        identity::FOLDED_FILE,
        journaled_dir::open::COMPARED_BYTES,
        local_journal::{Beginning, Local, RecordsError, SEGMENT_BYTES, Segments, read_records_in},
        volume::format::journal_name,
    },
    codec::ops::{Op, Record},
    domain::{Offset, OffsetRange},
    env::{
        fs,
        sync::Mutex,
        time::{Duration, Instant},
    },
};

/// The local journal is trimmed in steps of at least this.
const STEP_BYTES: u64 = 16 << 20;
/// Smaller steps free the journal before the kernel writes it. Each takes two syncs, so they are rare.
const SMALL_STEP_BYTES: u64 = 2 << 20;
const SMALL_STEP_EVERY: Duration = Duration::from_millis(400);
/// Most files that are looked at while the program's writes wait.
const FILES_AT_ONCE: usize = 2048;
/// At this size for each file, a list has about three entries for each, and is written anew.
const LISTED_BYTES_MAX: u64 = 128;

/// Offsets at which records begin, about one a MiB: where the local journal can be made to begin.
#[derive(Debug, Default)]
pub(super) struct Marks {
    begin: Offset,
    later: VecDeque<Offset>,
    trimmed_at: Option<Instant>,
}

impl Marks {
    pub(super) fn note(&mut self, record: Offset) {
        if record.since(*self.later.back().unwrap_or(&self.begin)) >= COMPARED_BYTES {
            self.later.push_back(record);
        }
    }
}

/// Frees the local journal up to shortly before `durable`, if that is worth it.
pub(super) fn trim(
    directory: &Path,
    local: &Mutex<Local>,
    marks: &Mutex<Marks>,
    durable: Offset,
) -> Result<(), ClientError> {
    let is_short = fs::available_bytes(directory).is_ok_and(|free| free < 4 * SEGMENT_BYTES);
    let punches = fs::punches_without_writing(directory);
    let at = {
        let marks = marks.lock();
        let has_rested = marks
            .trimmed_at
            .is_none_or(|it| it.elapsed() >= SMALL_STEP_EVERY);
        let step = if punches && has_rested {
            SMALL_STEP_BYTES
        } else {
            STEP_BYTES
        };
        let at = marks
            .later
            .iter()
            .rfind(|at| at.0 + COMPARED_BYTES <= durable.0);
        let Some(&at) = at.filter(|at| is_short || at.since(marks.begin) >= step) else {
            return Ok(());
        };
        at
    };

    let journal = local.lock().journal.file();
    move_beginning(directory, local, &journal, at)?;
    {
        let mut marks = marks.lock();
        marks.begin = at;
        marks.trimmed_at = Some(Instant::now());
        marks.later.retain(|later| *later > at);
    }
    // A segment that is removed whole need never reach the disk.
    let to = if is_short || punches {
        at
    } else {
        Offset(at.0 - at.0 % SEGMENT_BYTES)
    };
    journal
        .release(to)
        .map_err(|e| ClientError::local("free the disk space of old records in", journal.path(), e))
}

/// Makes the list of the files stand for the records before `at`, durably.
fn move_beginning(
    directory: &Path,
    local: &Mutex<Local>,
    journal: &Segments,
    at: Offset,
) -> Result<(), ClientError> {
    let count = local.lock().made.count();
    if count > FILES_AT_ONCE as u64 {
        match add_to_list(directory, local, journal, at) {
            Ok(()) => return Ok(()),
            // The list or the records may be corrupt, and the memory has all that is needed.
            Err(error) => tracing::info!(%error, "the list of the local files is written again"),
        }
    }

    // Encoded under the lock, because a copy of the list would take more memory.
    let encoded = local.lock().made.encode(&journal_name(), at)?;
    Beginning::write_encoded(FOLDED_FILE, directory, &encoded)
}

/// Adds the present lengths of the files that the records before `at` have changed.
fn add_to_list(
    directory: &Path,
    local: &Mutex<Local>,
    journal: &Segments,
    at: Offset,
) -> Result<(), ClientError> {
    let name = journal_name();
    let from = Beginning::read_offset(directory, &name)?;
    let paths = changed_paths(journal, OffsetRange { from, to: at })?;

    let mut resized = Vec::new();
    for some in paths.chunks(FILES_AT_ONCE) {
        let local = local.lock();
        resized.extend(
            some.iter()
                .cloned()
                .map(|path| match local.made.least_length(&path) {
                    Some(length) => Op::SetLength { path, length },
                    None => Op::Remove { path },
                }),
        );
    }

    let bytes_max = local.lock().made.count() * LISTED_BYTES_MAX;
    Beginning::advance(directory, &name, at, resized, bytes_max)
}

fn changed_paths(journal: &Segments, records: OffsetRange) -> Result<Vec<Bytes>, ClientError> {
    let mut paths = BTreeSet::<Bytes>::new();
    let note = |record| {
        if let Record::Op { record, .. } = record
            && !paths.contains(record.op.path())
        {
            // A copy, because the path in a record keeps all of the record's bytes.
            paths.insert(Bytes::copy_from_slice(record.op.path()));
        }
        Ok(())
    };
    let failed = |error| match error {
        RecordsError::Read(error) => ClientError::local("read", journal.path(), error),
        RecordsError::Malformed(error) => {
            ClientError::local("read", journal.path(), io::Error::other(error))
        }
    };
    read_records_in(journal, records, note, failed)?;
    Ok(paths.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{
        identity::NEW_FOLDED_FILE,
        local_journal::LocalJournal,
        replay::{PathMap, Replayer},
    };

    /// A local journal that was trimmed after it had made so many files.
    struct Volume {
        directory: tempfile::TempDir,
        local: Mutex<Local>,
    }

    impl Volume {
        fn new(files: usize) -> Self {
            let directory = tempfile::tempdir().unwrap();
            let opened =
                LocalJournal::open(directory.path(), &journal_name(), Beginning::default());
            let (journal, scan) = opened.unwrap();
            let local = Mutex::new(Local {
                journal,
                files: Replayer::new(PathMap::new(directory.path().to_owned())),
                made: scan.made,
                next_tag: 1,
                files_bytes: None,
                removed_bytes: 0,
                freed_bytes: 0,
                broken: None,
            });
            let volume = Self { directory, local };
            volume.step(0..files, 1);
            volume
        }

        /// Resizes files, removes the first of them, and trims. Returns the size of the list.
        fn step(&self, files: std::ops::Range<usize>, length: u64) -> u64 {
            let paths = files.map(|it| Bytes::from(format!("data/{it}")));
            let removal = paths.clone().take(1).map(|path| Op::Remove { path });
            let mut at = Offset::ZERO;
            for op in paths
                .map(|path| Op::SetLength { path, length })
                .chain(removal)
            {
                at = self.local.lock().append_applied(op).unwrap();
            }

            let journal = self.local.lock().journal.file();
            move_beginning(self.directory.path(), &self.local, &journal, at).unwrap();
            self.check();
            fs::metadata(self.list()).unwrap().len()
        }

        fn check(&self) {
            let listed = Beginning::read(self.directory.path(), &journal_name()).unwrap();
            let local = self.local.lock();
            assert_eq!(listed.at, local.journal.length());
            assert!(listed.made == local.made);
        }

        fn list(&self) -> std::path::PathBuf {
            self.directory.path().join(FOLDED_FILE)
        }
    }

    #[test]
    fn a_step_adds_the_same_bytes_however_many_files_there_are() {
        let [few, many] = [3000, 12_000].map(|files| {
            let volume = Volume::new(files);
            let before = fs::read(volume.list()).unwrap();
            volume.step(10..20, 2);
            let after = fs::read(volume.list()).unwrap();
            assert!(before[100..] == after[100..before.len()]);
            after.len() - before.len()
        });
        assert!(few == many && (1..1000).contains(&few), "{few} {many}");
    }

    #[test]
    fn the_journal_is_trimmed_after_the_same_bytes_however_many_files_there_are() {
        for files in [100, 20_000] {
            let (volume, marks) = (Volume::new(files), Mutex::<Marks>::default());
            let mut end = volume.local.lock().journal.length();
            marks.lock().begin = end;
            let before = end;
            while end.since(before) < STEP_BYTES + 3 * COMPARED_BYTES {
                marks.lock().note(end);
                let write = Op::WriteV {
                    path: "data/2".into(),
                    offset: 0,
                    data: vec![1; 64 << 10].into(),
                };
                end = volume.local.lock().append_applied(write).unwrap();
            }

            trim(volume.directory.path(), &volume.local, &marks, end).unwrap();
            let begin = Beginning::read_offset(volume.directory.path(), &journal_name()).unwrap();
            assert!(end.since(begin) <= 3 * COMPARED_BYTES, "{files}");
        }
    }

    #[test]
    fn the_list_does_not_grow_for_ever() {
        let volume = Volume::new(3000);
        for length in 2..12 {
            assert!(volume.step(0..3000, length) <= 3000 * LISTED_BYTES_MAX);
        }
    }

    #[test]
    fn a_step_that_was_killed_is_no_corruption_and_a_corrupt_list_is_replaced() {
        for was_killed in [true, false] {
            let volume = Volume::new(3000);
            let directory = volume.directory.path();
            let (list, file) = (
                fs::read(volume.list()).unwrap(),
                fs::open_or_create(&volume.list()).unwrap(),
            );
            fs::write_all_at(&file, &list[..10], list.len() as u64).unwrap();

            if was_killed {
                fs::open_or_create(&directory.join(NEW_FOLDED_FILE)).unwrap();
                volume.check();
            } else {
                assert!(Beginning::read(directory, &journal_name()).is_err());
                fs::write_all_at(&file, &[0xff; 40], 0).unwrap();
            }
            volume.step(0..10, 2);
            assert!(!directory.join(NEW_FOLDED_FILE).exists());
        }
    }
}
