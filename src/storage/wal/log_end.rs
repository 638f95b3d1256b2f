//! Finds the vote and the last entry of a corrupt log.
//!
//! The other members rely on these two, and not on the entries before. A node that knows both can
//! give up its log, and still vote as if it had it.

use std::path::Path;

use super::{
    LogId, Vote,
    index::MaxByIndex,
    marker::{Marker, MarkerFile},
    record::{ALIGNMENT, Record, decode},
    recovery::read_segment,
    segment::{FIRST_RECORD, decode_header, list, segment_path},
    upkeep::corruption,
};
use crate::storage::StorageError;

/// The vote and the last entry of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct LogEnd {
    pub(crate) vote: Option<Vote>,
    pub(crate) last: Option<LogId>,
    /// False if unreadable bytes may hide a later vote or entry.
    pub(crate) is_certain: bool,
}

impl LogEnd {
    /// Reads the marker, and all records after it that are intact. Changes no file.
    pub(crate) fn find(dir: &Path) -> Result<Self, StorageError> {
        let listing = list(dir)?;
        let marked = match listing.has_marker {
            true => unless_corrupt(MarkerFile::open(dir))?.map(|(_, marked)| marked),
            false => None,
        };
        let Some(marked) = marked else {
            let mut end = Self::default();
            // The newest segment may never have been begun.
            for sequence in listing.segments.iter().rev().take(2).rev() {
                end.read(dir, *sequence, Marker::default())?;
            }
            end.is_certain = false;
            return Ok(end);
        };

        let mut end = Self::default();
        if !listing.segments.contains(&marked.sequence)
            || !end.read(dir, marked.sequence, marked)?
        {
            end.reach(marked);
            end.is_certain = false;
        }
        for sequence in listing.segments.iter().filter(|it| **it > marked.sequence) {
            end.read(dir, *sequence, Marker::default())?;
        }
        Ok(end)
    }

    /// Takes in one segment, and its `marked` place. Returns false if its header is unreadable.
    fn read(&mut self, dir: &Path, sequence: u64, marked: Marker) -> Result<bool, StorageError> {
        let path = segment_path(dir, sequence);
        let Some(bytes) = unless_corrupt(read_segment(&path))? else {
            self.is_certain = false;
            return Ok(false);
        };
        let Some(generation) = decode_header(&path, &bytes, sequence)? else {
            return Ok(false);
        };

        let mut mark = Some(marked).filter(|it| it.sequence == sequence);
        // Where the next record begins if none is missing.
        let mut expected = FIRST_RECORD as usize;
        let mut offset = expected;
        while offset < bytes.len() || mark.is_some() {
            if let Some(marked) = mark.take_if(|it| offset >= it.offset as usize) {
                self.is_certain &= expected >= marked.offset as usize;
                self.reach(marked);
                // A file that ends before the mark has also lost what came after the mark.
                self.is_certain &= bytes.len() >= marked.offset as usize;
                expected = expected.max(marked.offset as usize);
            }
            let Ok(frame) = decode(bytes.get(offset..).unwrap_or_default(), generation) else {
                offset += ALIGNMENT;
                continue;
            };

            self.is_certain &= offset == expected;
            self.apply(frame.record);
            offset += frame.bytes as usize;
            expected = offset;
        }
        Ok(true)
    }

    /// The marker replaces the records before it. That of release 0.5.0 or earlier has no vote.
    fn reach(&mut self, marked: Marker) {
        self.last = marked.last;
        self.vote = marked.vote.or(self.vote);
        self.is_certain |= marked.vote.is_some();
    }

    fn apply(&mut self, record: Record<'_>) {
        match record {
            Record::State(state) => {
                (self.vote, self.last, self.is_certain) = (state.vote, state.last, true);
            }
            Record::Entry { log_id, .. } => self.last = Some(log_id),
            Record::Vote(vote) => self.vote = Some(vote),
            Record::TruncateAfter(after) => self.last = after,
            Record::Purge(through) => self.last = self.last.max_by_index(Some(through)),
            Record::Committed(_) => {}
        }
    }
}

fn unless_corrupt<T>(result: Result<T, StorageError>) -> Result<Option<T>, StorageError> {
    match result {
        Err(error) if corruption(&error).is_some() => Ok(None),
        result => result.map(Some),
    }
}
