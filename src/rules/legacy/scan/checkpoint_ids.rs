//! Scans an ops journal for the file `.checkpoint_ids`; `codec::ops` describes the records. Keeps only the part of a record that
//! names the file, and the end of the data written to it.

use super::{Finding, LENGTH_MAX, fill, number};
use crate::domain::{Offset, legacy::CheckpointIds};

/// Ending of the file's name.
const SUFFIX: &[u8] = b".checkpoint_ids";
/// Length of an entry of the file; only the last entry counts.
const ENTRY_BYTES: usize = 24;
/// Length, version, op, the two counts, tag.
const HEADER_BYTES: usize = 16;
/// Bytes of a record that its length field does not count.
const LENGTH_BYTES: u64 = 4;
/// The only version of records.
const VERSION: u8 = 0;
const WRITEV: u8 = 1;
const REMOVE: u8 = 2;

/// The position of an ops journal's scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CheckpointIdsScan {
    /// Offset of the current record.
    pub record: Offset,
    /// The part of its header, ints and sizes that has arrived; at most 4,096 bytes.
    pub head: Vec<u8>,
    /// How many bytes of its strings were read.
    pub passed: u64,
    /// The last bytes of its path; at most 15.
    pub path_end: Vec<u8>,
    /// The last bytes of its data; at most 24.
    pub data_end: Vec<u8>,
    /// Set when the current bytes are not a record: then nothing more can be read.
    pub lost: bool,
}

/// The lengths of the strings in a record.
struct Strings {
    /// Length of all of them, in bytes.
    bytes: u64,
    /// Length of the first, if it is the path of a file that is written to or removed.
    path: u64,
    /// Length of the second.
    data: u64,
}

impl CheckpointIdsScan {
    /// Starts a scan at `at`, where a record must begin.
    #[must_use]
    pub fn at(at: Offset) -> Self {
        Self {
            record: at,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, mut bytes: &[u8], found: &mut Vec<Finding>) {
        while !self.lost {
            if !fill(&mut self.head, HEADER_BYTES, &mut bytes) {
                return;
            }
            let head_bytes = self.head_bytes();
            if !fill(&mut self.head, head_bytes, &mut bytes) {
                return;
            }
            let Some(strings) = self.strings() else {
                return self.lost = true;
            };
            let left = strings.bytes - self.passed;
            let here = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
            let (part, rest) = bytes.split_at(here);
            self.pass(&strings, part);
            bytes = rest;
            if self.passed < strings.bytes {
                return;
            }
            self.end(&strings, found);
        }
    }

    /// Length of the header with all ints and sizes, in bytes.
    fn head_bytes(&self) -> usize {
        let count = |at| self.head.get(at).copied().map_or(0, usize::from);
        HEADER_BYTES + 8 * (count(6) + count(7))
    }

    /// Returns `None` when the numbers in the header contradict each other.
    fn strings(&self) -> Option<Strings> {
        let length = number::<4>(&self.head, 0);
        let head = self.head.len() as u64 - LENGTH_BYTES;
        if length > u64::from(LENGTH_MAX) {
            return None;
        }
        let bytes = length.checked_sub(head)?;
        let (ints, strings) = (*self.head.get(6)?, *self.head.get(7)?);
        let sizes = HEADER_BYTES + 8 * usize::from(ints);
        let size = |index: usize| number::<8>(&self.head, sizes + 8 * index);
        let mut total = 0u64;
        for index in 0..usize::from(strings) {
            total = total.checked_add(size(index))?;
        }
        if total > bytes {
            return None;
        }
        // Records of other versions are skipped, as a replay does.
        let op = self.head.get(5).filter(|_| self.head[4] == VERSION);
        let (path, data) = match (op, strings) {
            (Some(&WRITEV), 2..) => (size(0), size(1)),
            (Some(&REMOVE), 1..) => (size(0), 0),
            _ => (0, 0),
        };
        Some(Strings { bytes, path, data })
    }

    /// Reads a part of the strings.
    fn pass(&mut self, strings: &Strings, part: &[u8]) {
        let (from, to) = (self.passed, self.passed + part.len() as u64);
        let slice = |begin: u64, end: u64| {
            let place = |at: u64| usize::try_from(at.clamp(from, to) - from).unwrap_or(usize::MAX);
            part.get(place(begin)..place(end)).unwrap_or_default()
        };
        keep_end(&mut self.path_end, slice(0, strings.path), SUFFIX.len());
        let data = slice(strings.path, strings.path + strings.data);
        keep_end(&mut self.data_end, data, ENTRY_BYTES);
        self.passed = to;
    }

    /// Ends the current record.
    fn end(&mut self, strings: &Strings, found: &mut Vec<Finding>) {
        let bytes = self.head.len() as u64 + strings.bytes;
        let end = Offset(self.record.0.saturating_add(bytes));
        let is_removed = self.head.get(5) == Some(&REMOVE);
        let entries = strings.data > 0 && strings.data.is_multiple_of(ENTRY_BYTES as u64);
        if self.path_end != SUFFIX {
            // The record is about another file.
        } else if is_removed {
            found.push(Finding::Ended { end });
        } else if entries {
            let ids = CheckpointIds {
                current: number::<8>(&self.data_end, 0),
                complete: number::<8>(&self.data_end, 8),
                rollback: number::<8>(&self.data_end, 16),
            };
            let at = self.record;
            found.push(Finding::Ids { ids, at, end });
        }
        *self = Self::at(end);
    }
}

/// Appends to `kept`, but keeps only its last `bytes_max` bytes.
fn keep_end(kept: &mut Vec<u8>, bytes: &[u8], bytes_max: usize) {
    let bytes = bytes
        .get(bytes.len().saturating_sub(bytes_max)..)
        .unwrap_or_default();
    let surplus = (kept.len() + bytes.len()).saturating_sub(bytes_max);
    kept.drain(..surplus.min(kept.len()));
    kept.extend_from_slice(bytes);
}
