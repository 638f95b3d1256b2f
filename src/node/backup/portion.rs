//! Which bytes of a backup's image are fetched.
//!
//! Nearly all of an image is in its segments, and its tables tell where each journal is in them. So the restore of one worker
//! fetches the tables first, and then only that worker's blocks. The rest of each segment stays a hole. Every chunk has a checksum in
//! the tables, so a read fails if it meets a hole or a changed byte.

use std::{collections::BTreeMap, ops::Range, path::Path};

use super::{BackupError, FileEntry, Manifest};
use crate::{
    domain::{JournalId, JournalKind, WorkerRef, legacy::LegacyName},
    rules::{Journal, State},
    storage::state,
};

/// Segments are fetched in blocks of this size. Their list takes a byte of memory for each.
const BLOCK_BYTES: u64 = 16 << 10;

#[derive(Debug, Clone)]
pub(crate) enum Portion {
    All,
    /// All files but the segments.
    Tables,
    /// For each segment that has any, whether each of its blocks is fetched.
    Blocks(BTreeMap<String, Vec<bool>>),
}

impl Portion {
    /// The blocks that a restore of a worker may read. The `image` must have its [tables](Self::Tables).
    pub(crate) fn of_worker(image: &Path, worker: &WorkerRef) -> Result<Self, BackupError> {
        let mut segments = BTreeMap::<_, Vec<bool>>::new();
        let choose = |state: &State| journals_for(state, worker);
        state::locate(image, choose, |name, range| {
            let blocks = blocks(&range);
            let marks = segments.entry(name).or_default();
            marks.resize(marks.len().max(blocks.end), false);
            marks[blocks].fill(true);
        })?;
        Ok(Self::Blocks(segments))
    }

    /// Only a whole image may become a cluster's data, so only that is synced.
    pub(crate) fn is_all(&self) -> bool {
        matches!(self, Self::All)
    }

    /// What is fetched of a range of a file, in order.
    pub(crate) fn ranges(&self, file: &FileEntry, within: Range<u64>) -> Vec<Range<u64>> {
        let marks = match self {
            Self::Tables if state::is_segment(&file.name) => return Vec::new(),
            Self::All | Self::Tables => return vec![within],
            Self::Blocks(segments) => segments.get(&file.name).map_or(&[][..], Vec::as_slice),
        };
        let (mut ranges, mut end) = (Vec::new(), 0);
        for run in marks.chunk_by(bool::eq) {
            let start = end;
            end += run.len() as u64 * BLOCK_BYTES;
            let range = start.max(within.start)..end.min(within.end);
            ranges.extend((run[0] && !range.is_empty()).then_some(range));
        }
        ranges
    }

    /// How many bytes of a backup it is.
    pub(crate) fn bytes(&self, manifest: &Manifest) -> u64 {
        let files = manifest.files.iter();
        let ranges = files.flat_map(|file| self.ranges(file, 0..file.bytes));
        ranges.map(|it| it.end - it.start).sum()
    }
}

/// The numbers of the blocks that a range of a segment touches.
fn blocks(range: &Range<u64>) -> Range<usize> {
    let number = |it: u64| usize::try_from(it).expect("a place in a segment has 32 bits");
    number(range.start / BLOCK_BYTES)..number(range.end.div_ceil(BLOCK_BYTES))
}

/// A worker's journals, with the nameless ones of their histories. The restore of a legacy worker also reads its peers' ops journals.
pub(super) fn journals_for(state: &State, worker: &WorkerRef) -> Vec<JournalId> {
    let is_read = |journal: &&Journal| {
        let is_legacy = journal.kind == JournalKind::Ops
            && LegacyName::of(journal.name.as_str(), journal.kind).is_some();
        let owner = state.worker_by_id(journal.owner);
        owner.is_some_and(|it| it.name == *worker || is_legacy && it.name.job == worker.job)
    };
    state.journals().filter(is_read).map(|it| it.id).collect()
}
