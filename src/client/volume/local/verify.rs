//! Compares every byte of a copy with the cluster, slowly, while the copy goes on following. It needs no disk space.
//!
//! A [fold](crate::codec::ops::fold) of the cluster's journal gives the files as they were when the comparison began. What the copy has
//! changed since is left out; the next comparison covers it.

use std::{
    collections::HashMap,
    ffi::OsStr,
    io,
    ops::Range,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::UNIX_EPOCH,
};

use bytes::Bytes;
use tokio::runtime::Handle;

use super::ranges::Ranges;
use crate::{
    client::{
        Client, ClientError, Floor, mirror,
        volume::format::{DATA_DIR, read_data},
    },
    codec::ops::{
        Op, OpReader, Record,
        fold::{Bounds, Compactor, Progress, Unfoldable},
    },
    domain::{JournalRef, Offset, OffsetRange},
    env::{
        fs::{self, File},
        sync::Mutex,
        task::{self, JoinHandle},
        time::{self, Duration},
    },
};

/// Its modification time is that of the last comparison or restore.
pub(super) const DONE_FILE: &str = "verified";
const READ_BYTES: u64 = 1 << 20;
const BYTES_PER_SECOND: u64 = 32 << 20;

pub(super) fn note_done(directory: &Path) -> Result<(), ClientError> {
    super::write(directory, DONE_FILE, "")
}

pub(super) fn is_due(directory: &Path, every: Duration) -> bool {
    let done = fs::metadata(directory.join(DONE_FILE)).and_then(|found| found.modified());
    let done = done
        .ok()
        .and_then(|done| done.duration_since(UNIX_EPOCH).ok());
    done.is_none_or(|done| done.abs_diff(Duration::from_millis(time::unix_millis())) >= every)
}

/// A comparison that is under way. It ends soon after this is dropped.
#[derive(Debug)]
pub(super) struct Verification {
    changed: Arc<Mutex<Ranges>>,
    task: JoinHandle<Result<Option<String>, ClientError>>,
}

impl Verification {
    /// The copy must have applied exactly the records before `end`.
    pub(super) fn start(
        client: &Client,
        journal: &JournalRef,
        directory: &Path,
        end: Offset,
    ) -> Self {
        let changed = Arc::default();
        let comparison = Comparison::new(directory, Arc::downgrade(&changed));
        let task = task::spawn(verify(
            client.with_beginning(end),
            journal.clone(),
            end,
            comparison,
        ));
        Self { changed, task }
    }

    /// IMPORTANT: to be called before the change is applied.
    pub(super) fn leave_out(&self, op: &Op) {
        self.changed.lock().add_change(op);
    }

    pub(super) fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// The damage that was found, if any.
    pub(super) async fn outcome(self) -> Result<Option<String>, ClientError> {
        self.task.await.unwrap_or_else(|error| Err(failed(&error)))
    }
}

/// Why a comparison ends early.
#[derive(Debug, thiserror::Error)]
enum Stop {
    #[error("{0}")]
    Damage(String),
    #[error("the copy does not follow any more")]
    Dropped,
    #[error(transparent)]
    Cluster(#[from] ClientError),
    #[error(transparent)]
    Unfoldable(#[from] Unfoldable),
}

fn failed(why: &impl ToString) -> ClientError {
    ClientError::BadRequest {
        what: "compare the local copy".into(),
        why: why.to_string(),
    }
}

async fn verify(
    client: Client,
    journal: JournalRef,
    end: Offset,
    mut comparison: Comparison,
) -> Result<Option<String>, ClientError> {
    let seen = mirror::stat(&client, &journal)
        .await?
        .stat
        .unwrap_or_default();
    let (_hold, runtime) = (client.hold(journal.clone()), Handle::current());
    let compare = move || {
        let from = Offset(seen.folded.unwrap_or_default().base_end);
        let mut folder = Compactor::new(
            OffsetRange {
                from,
                to: seen.own_from(),
            },
            end,
            Bounds::DEFAULT,
        );
        let read = async |range: OffsetRange| {
            let to = range.to.min(Offset(range.from.0 + READ_BYTES));
            let mut read = client
                .read(&journal, range.from, Some(to), Floor::Linearizable)
                .await?;
            let now = read.header().and_then(|header| header.stat.as_ref());
            if !now.is_some_and(|now| {
                seen.is_uncut(now)
                    && now.own_from() == seen.own_from()
                    && now.own_from() <= end
                    && now.tail >= end.0
            }) {
                return Err(ClientError::JournalCut {
                    journal: journal.clone(),
                });
            }
            let mut parts = Vec::new();
            while let Some((_, bytes)) = read.next().await? {
                parts.push(bytes);
            }
            time::sleep(Duration::from_micros(
                to.since(range.from) * 1_000_000 / BYTES_PER_SECOND,
            ))
            .await;
            Ok(parts)
        };
        loop {
            comparison.changed.upgrade().ok_or(Stop::Dropped)?;
            match folder.step::<Stop>(&mut |range| Ok(runtime.block_on(read(range))?))? {
                Progress::Scanned => {}
                Progress::Records(records) => comparison.compare(records)?,
                Progress::Done(at) if at == end => break,
                Progress::Done(at) => {
                    return Err(failed(&format!("no record ends at {end}, but one at {at}")).into());
                }
            }
        }
        comparison.finish()?;
        Ok(note_done(&comparison.directory)?)
    };
    match task::blocking(compare).await {
        Ok(()) => Ok(None),
        Err(Stop::Damage(damage)) => Ok(Some(damage)),
        Err(Stop::Cluster(error)) => Err(error),
        Err(other) => Err(failed(&other)),
    }
}

/// Compares a copy with the records of a fold.
#[derive(Debug)]
struct Comparison {
    directory: PathBuf,
    changed: Weak<Mutex<Ranges>>,
    lengths: HashMap<Bytes, u64>,
    /// What the records have written. The rest of each file must be zeros.
    written: Ranges,
}

impl Comparison {
    fn new(directory: &Path, changed: Weak<Mutex<Ranges>>) -> Self {
        Self {
            directory: directory.to_owned(),
            changed,
            lengths: HashMap::new(),
            written: Ranges::default(),
        }
    }

    fn compare(&mut self, records: Bytes) -> Result<(), Stop> {
        let mut reader = OpReader::new(0);
        reader.push(records);
        while let Some(Record::Op { record, .. }) =
            reader.next_record().map_err(Unfoldable::from)?
        {
            match record.op {
                Op::SetLength { path, length } => {
                    self.lengths.insert(Bytes::copy_from_slice(&path), length);
                }
                Op::WriteV { path, offset, data } => {
                    self.written.add(&path, offset..offset + data.len() as u64);
                    let mut found = vec![0; data.len()];
                    self.with_file(&path, |file| read_padded(file, &mut found, offset))?;
                    if found != data {
                        let pairs = (offset..).zip(found.iter().zip(&data));
                        self.blame(
                            &path,
                            pairs
                                .filter(|(_, (one, other))| one != other)
                                .map(|(at, _)| at..at + 1),
                        )?;
                    }
                }
                Op::Remove { .. } => {}
            }
        }
        Ok(())
    }

    /// Checks the lengths and the holes. A missing file means the same as an empty one.
    fn finish(&mut self) -> Result<(), Stop> {
        for name in fs::list_dir(&self.directory.join(DATA_DIR)).unwrap_or_default() {
            let path = [DATA_DIR.as_bytes(), b"/", name.as_bytes()].concat();
            self.lengths.entry(path.into()).or_insert(0);
        }
        for (path, &length) in &self.lengths {
            let found = self
                .with_file(path, |file| Ok(file.metadata()?.len()))?
                .unwrap_or(0);
            self.blame(
                path,
                [if found > length {
                    found - 1..found
                } else {
                    found..length
                }],
            )?;
            if self.written.first_outside(path, 0..length).is_none() {
                continue;
            }
            let mut blamed = Ok(());
            let check = |at, block: &[u8]| {
                let end = at + block.len() as u64;
                if blamed.is_ok() && self.written.first_outside(path, at..end).is_some() {
                    let filled = (at..)
                        .zip(block)
                        .filter(|(_, byte)| **byte != 0)
                        .map(|(at, _)| at..at + 1);
                    blamed = self.blame(
                        path,
                        filled.filter(|byte| {
                            self.written.first_outside(path, byte.clone()).is_some()
                        }),
                    );
                }
                Ok(())
            };
            self.with_file(path, |file| read_data(file, check))?;
            blamed?;
        }
        Ok(())
    }

    /// Reads a file, unless it is missing.
    fn with_file<T>(
        &self,
        path: &[u8],
        read: impl FnOnce(&File) -> io::Result<T>,
    ) -> Result<Option<T>, Stop> {
        match fs::open(&self.directory.join(OsStr::from_bytes(path))).and_then(|file| read(&file)) {
            Ok(found) => Ok(Some(found)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(Stop::Damage(format!(
                "its file {} cannot be read: {error}",
                path.escape_ascii()
            ))),
        }
    }

    /// Fails unless the copy has changed all that `differs` since the comparison began. IMPORTANT: to be called after the file was read.
    fn blame(
        &self,
        path: &[u8],
        differs: impl IntoIterator<Item = Range<u64>>,
    ) -> Result<(), Stop> {
        let changed = self.changed.upgrade().ok_or(Stop::Dropped)?;
        let changed = changed.lock();
        match differs
            .into_iter()
            .find_map(|range| changed.first_outside(path, range))
        {
            Some(at) => Err(Stop::Damage(format!(
                "its file {} differs from the cluster's at byte {at}",
                path.escape_ascii()
            ))),
            None => Ok(()),
        }
    }
}

/// Leaves the buffer as it is behind the end of the file.
pub(super) fn read_padded(file: &File, mut buffer: &mut [u8], mut at: u64) -> io::Result<()> {
    while let length @ 1.. = fs::read_at(file, buffer, at)? {
        (buffer, at) = (&mut buffer[length..], at + length as u64);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::codec::ops::{OpRecord, encode};

    const PATH: Bytes = Bytes::from_static(b"data/2");

    fn write(offset: u64, data: &'static [u8]) -> Op {
        Op::WriteV {
            path: PATH,
            offset,
            data: data.into(),
        }
    }

    fn set_length(length: u64) -> Op {
        Op::SetLength { path: PATH, length }
    }

    /// What is said of a local file, where the cluster had `ab`, a hole, `ef` and a hole, and has `changes` since.
    fn damage(name: &str, content: &[u8], changes: &[Op]) -> Option<String> {
        let volume = tempfile::tempdir().unwrap();
        fs::create_dir(volume.path().join(DATA_DIR)).unwrap();
        fs::write_all_at(
            &fs::open_or_create(&volume.path().join(name)).unwrap(),
            content,
            0,
        )
        .unwrap();
        let (mut changed, mut records) = (Ranges::default(), BytesMut::new());
        changes.iter().for_each(|op| changed.add_change(op));
        for op in [set_length(8), write(0, b"ab"), write(4, b"ef")] {
            encode(&OpRecord { tag: 0, op }, &mut records).unwrap();
        }
        let changed = Arc::new(Mutex::new(changed));
        let mut comparison = Comparison::new(volume.path(), Arc::downgrade(&changed));
        let compared = comparison
            .compare(records.freeze())
            .and_then(|()| comparison.finish());
        compared.err().map(|stop| stop.to_string())
    }

    #[test]
    fn every_difference_is_damage_unless_the_copy_has_made_it_since() {
        for (content, changes, at) in [
            (&b"ab\0\0ef\0\0"[..], vec![], None),
            (b"aX\0\0ef\0\0", vec![], Some(1)),
            (b"ab\0Xef\0\0", vec![], Some(3)),
            (b"ab\0\0ef\0", vec![], Some(7)),
            (b"ab\0\0ef\0\0\0", vec![], Some(8)),
            (b"aXX\0ef\0\0", vec![write(1, b"X"), write(2, b"X")], None),
            (b"XXX\0ef\0\0", vec![write(1, b"XX")], Some(0)),
            (b"ab\0\0ef\0\0\0X", vec![write(9, b"X")], None),
            (b"ab\0\0ef\0\0\0\0", vec![set_length(10)], None),
            (b"ab\0", vec![set_length(3)], None),
            (b"a", vec![set_length(3)], Some(1)),
            (b"", vec![Op::Remove { path: PATH }], None),
        ] {
            let expected =
                at.map(|at| format!("its file data/2 differs from the cluster's at byte {at}"));
            assert_eq!(damage("data/2", content, &changes), expected, "{content:?}");
        }
    }

    #[test]
    fn a_missing_file_and_one_too_many_are_damage() {
        assert!(damage("data/3", b"", &[]).unwrap().contains("data/2"));
        let removed = [Op::Remove { path: PATH }];
        assert!(damage("data/3", b"x", &removed).unwrap().contains("data/3"));
    }
}
