//! Scans the journals of legacy workers for checkpoints, as the bytes come and in bounded memory.
//!
//! A legacy worker never tells its store of a checkpoint. But its event log holds the checkpoint's id after the data, and
//! `.checkpoint_ids`, a file within the ops journal, says which checkpoint is complete. A scan is given every byte of a journal
//! once, in slices of any size. Its position is part of the journal's record, so that its cost follows the new bytes, and every
//! member finds the same.

mod checkpoint_ids;
mod event_log;
mod journal;
#[cfg(test)]
mod tests;

pub use checkpoint_ids::CheckpointIdsScan;
pub use event_log::EventLogScan;
pub(crate) use journal::JournalScan;

use crate::domain::{Offset, legacy::CheckpointIds};

/// The longest entry or record that a scan accepts, in bytes: as long as the readers in `codec` accept.
const LENGTH_MAX: u32 = 256 << 20;

/// The position of a journal's scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scan {
    /// In an event log.
    EventLog(EventLogScan),
    /// In an ops journal.
    CheckpointIds(CheckpointIdsScan),
}

/// Something found in a journal that matters for checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Finding {
    /// The event log holds everything of this checkpoint.
    Written {
        /// The application's number for it.
        id: u64,
        /// Offset behind the entry.
        end: Offset,
    },
    /// `.checkpoint_ids` was removed: an orderly shutdown of the worker.
    Ended {
        /// Offset behind the record.
        end: Offset,
    },
    /// `.checkpoint_ids` was written.
    Ids {
        /// Its new entry.
        ids: CheckpointIds,
        /// Offset of the record.
        at: Offset,
        /// Offset behind the record.
        end: Offset,
    },
}

impl Finding {
    /// Offset behind the entry or record.
    #[must_use]
    pub fn end(&self) -> Offset {
        match self {
            Self::Written { end, .. } | Self::Ended { end } | Self::Ids { end, .. } => *end,
        }
    }

    /// The id and the offset behind it, if this is an event log's entry.
    #[must_use]
    pub fn written(&self) -> Option<(u64, Offset)> {
        match self {
            Self::Written { id, end } => Some((*id, *end)),
            Self::Ended { .. } | Self::Ids { .. } => None,
        }
    }
}

impl Scan {
    /// Scans the next bytes of the journal.
    pub fn push(&mut self, bytes: &[u8], found: &mut Vec<Finding>) {
        match self {
            Self::EventLog(scan) => scan.push(bytes, found),
            Self::CheckpointIds(scan) => scan.push(bytes, found),
        }
    }

    /// Takes note that the journal was cut at `at`. If that is inside the current entry and not at a boundary, nothing more can
    /// be read.
    pub fn cut(&mut self, at: Offset) {
        let lost = self.is_lost() && at > self.boundary() || self.is_inside(at);
        match self {
            Self::EventLog(scan) => *scan = EventLogScan::at(at),
            Self::CheckpointIds(scan) => *scan = CheckpointIdsScan::at(at),
        }
        if lost {
            self.lose();
        }
    }

    /// Offset behind the last whole entry: where the journal may be cut.
    #[must_use]
    pub fn boundary(&self) -> Offset {
        match self {
            Self::EventLog(scan) => scan.entry,
            Self::CheckpointIds(scan) => scan.record,
        }
    }

    /// Whether the scan has ended, because the bytes at [`boundary`](Self::boundary) are not an entry, or were cut.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        match self {
            Self::EventLog(scan) => scan.lost,
            Self::CheckpointIds(scan) => scan.lost,
        }
    }

    fn is_inside(&self, at: Offset) -> bool {
        at > self.boundary()
    }

    fn lose(&mut self) {
        match self {
            Self::EventLog(scan) => scan.lost = true,
            Self::CheckpointIds(scan) => scan.lost = true,
        }
    }
}

/// Moves bytes from `bytes` to `head` until that has `wanted` of them; true once it does.
fn fill(head: &mut Vec<u8>, wanted: usize, bytes: &mut &[u8]) -> bool {
    let missing = wanted.saturating_sub(head.len()).min(bytes.len());
    let (taken, rest) = bytes.split_at(missing);
    head.extend_from_slice(taken);
    *bytes = rest;
    head.len() >= wanted
}

/// Reads the big-endian number at `at`, which must be there.
fn number<const N: usize>(head: &[u8], at: usize) -> u64 {
    let bytes = head.get(at..at + N).unwrap_or_default();
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}
