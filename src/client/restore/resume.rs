//! Lets a restore go on where an interrupted one has stopped fetching.
//!
//! A large restore notes each range that it has fetched, in a file of its staging directory:
//!
//! ```text
//! CLUSTER ID/CUTS/BEGINNING/SEGMENTED ...     the first line: which journals these are
//! ID FROM TO CRC-32C                          a range
//! ```
//!
//! Nothing of this is synced. A range counts only if the cluster still has the same journals, and the bytes on the disk have its checksum.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    path::Path,
};

use super::{folds::Folds, segmented::Segmented, staging::Staging};
use crate::{
    client::{
        Client, ClientError, Floor,
        local_journal::{Segments, read_block},
    },
    domain::{JournalName, Offset, OffsetRange, TakenOver, WorkerRef},
    env::{
        fs::{self, File},
        sync::Mutex,
        task,
    },
    pb,
};

/// A smaller restore is simply repeated.
const BYTES_MIN: u64 = 8 << 20;
const BLOCK_BYTES: u64 = 1 << 20;

/// The checksums of ranges, by the id of their journal and their ends.
type Checksums = HashMap<(u64, u64, u64), u32>;

/// The notes of a restore.
#[derive(Debug)]
pub(super) struct Notes {
    journals: BTreeMap<JournalName, pb::JournalStat>,
    earlier: Checksums,
    /// The file, and its length.
    file: Mutex<(File, u64)>,
}

impl Notes {
    /// Begins the notes, or goes on with those in the staging directory. Empties that if it has other journals. Returns `None` for a
    /// restore that is not to be resumed.
    pub(super) async fn open(
        (client, worker): (&Client, &WorkerRef),
        staging: &Staging,
        taken: &TakenOver,
        (folds, in_segments): (&Folds, &Segmented),
        floor: Floor,
    ) -> Result<Option<Self>, ClientError> {
        let tails: u64 = taken.journals.values().map(|(_, _, tail)| tail.0).sum();
        let padding: u64 = folds.values().map(|it| it.to.since(it.from)).sum();
        let is_worth = staging.is_resumable() && tails.saturating_sub(padding) >= BYTES_MIN;
        let (mut journals, mut head) = (BTreeMap::new(), client.cluster_id().filter(|_| is_worth));
        if let Some(head) = &mut head {
            let listed = client.list_journals(None, Some(worker), floor);
            for stat in listed.await?.journals {
                let name = stat
                    .journal
                    .as_ref()
                    .and_then(|it| JournalName::new(&it.journal).ok());
                if let Some(name) = name.filter(|name| taken.journals.contains_key(name)) {
                    let (cuts, beginning) = (stat.end_cuts(), stat.own_from());
                    *head += &format!(
                        " {}/{cuts}/{beginning}/{}",
                        stat.id,
                        in_segments.contains(&name)
                    );
                    journals.insert(name, stat);
                }
            }
        }
        let staging = staging.clone();
        task::blocking(move || {
            let path = staging.notes();
            let mut text = read(&path);
            if !text.is_empty() && text.lines().next() != head.as_deref() {
                staging.clear()?;
                text.clear();
            }
            let Some(head) = head else {
                return Ok(None);
            };
            // The last line may have been cut short.
            let (at, more) = (
                text.len() as u64,
                if text.is_empty() {
                    head + "\n"
                } else {
                    "\n".into()
                },
            );
            let file = fs::open_or_create(&path)
                .and_then(|file| fs::write_all_at(&file, more.as_bytes(), at).map(|()| file));
            let file = file.map_err(|e| ClientError::local("write", &path, e))?;
            Ok(Some(Self {
                journals,
                earlier: checksums(&text),
                file: Mutex::new((file, at + more.len() as u64)),
            }))
        })
        .await
    }

    /// The checksum of a range, if an earlier restore has fetched it.
    pub(super) fn checksum(&self, journal: &JournalName, range: OffsetRange) -> Option<u32> {
        let id = self.journals.get(journal)?.id;
        self.earlier.get(&(id, range.from.0, range.to.0)).copied()
    }

    /// Whether a member that has sent this `stat` has the journal that the notes are about. It may be behind.
    pub(super) fn is_about(&self, journal: &JournalName, stat: Option<&pb::JournalStat>) -> bool {
        let both = self.journals.get(journal).zip(stat);
        both.is_some_and(|(noted, stat)| {
            noted.is_uncut(stat) && noted.own_from() == stat.own_from()
        })
    }

    /// Blocks.
    pub(super) fn add(
        &self,
        journal: &JournalName,
        range: OffsetRange,
        checksum: u32,
    ) -> io::Result<()> {
        let id = self.journals.get(journal).map_or(0, |it| it.id);
        let line = format!("{id} {} {} {checksum}\n", range.from.0, range.to.0);
        let (file, length) = &mut *self.file.lock();
        fs::write_all_at(file, line.as_bytes(), *length)?;
        *length += line.len() as u64;
        Ok(())
    }
}

/// The bytes that the notes in this file call fetched.
pub(super) fn noted_bytes(notes: &Path) -> u64 {
    let ranges = checksums(&read(notes)).into_keys();
    ranges.fold(0, |sum, (_, from, to)| {
        sum.saturating_add(to.saturating_sub(from))
    })
}

/// The checksum of a range as it is on the disk; `None` if it cannot be read. Blocks.
pub(super) fn checksum_on_disk(file: &Segments, range: OffsetRange) -> Option<u32> {
    let (mut checksum, mut at) = (0, range.from);
    while at < range.to {
        let bytes = range.to.since(at).min(BLOCK_BYTES);
        let block = read_block(file, at, usize::try_from(bytes).ok()?).ok()?;
        (checksum, at) = (
            crc32c::crc32c_append(checksum, &block),
            Offset(at.0 + bytes),
        );
    }
    Some(checksum)
}

/// Notes that cannot be read count as none. Each byte stays one character.
fn read(notes: &Path) -> String {
    let bytes = fs::read(notes).unwrap_or_default().into_iter();
    bytes
        .map(|byte| {
            if byte.is_ascii() {
                char::from(byte)
            } else {
                '?'
            }
        })
        .collect()
}

fn checksums(text: &str) -> Checksums {
    let range = |line: &str| {
        let mut numbers = line.split(' ').map(|word| word.parse::<u64>().ok());
        let range = (numbers.next()??, numbers.next()??, numbers.next()??);
        Some((range, numbers.next()??.try_into().ok()?))
    };
    text.lines().skip(1).filter_map(range).collect()
}
