//! Scans an event log for checkpoint ids; `codec::evlog` describes the entries. Payloads are skipped, not kept.

use super::{Finding, LENGTH_MAX, fill, number};
use crate::domain::Offset;

const DATA: u8 = 0;
const CHECKPOINT_ID: u8 = 1;
const RESTART: u8 = 2;
const RESTART_TEXT: &[u8] = b"Reset!!!";
/// Length of a data entry without its payload.
const DATA_HEADER_BYTES: usize = 22;
/// Length of the other two kinds of entries.
const SHORT_ENTRY_BYTES: usize = 9;

/// The position of an event log's scan.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EventLogScan {
    /// Offset of the current entry.
    pub entry: Offset,
    /// The part of its header that has arrived; at most 22 bytes.
    pub head: Vec<u8>,
    /// Bytes of its payload still to be skipped, once the header is complete.
    pub skip: u64,
    /// Set when the current bytes are not an entry: then nothing more can be read.
    pub lost: bool,
}

impl EventLogScan {
    /// Starts a scan at `at`, where an entry must begin.
    #[must_use]
    pub fn at(at: Offset) -> Self {
        Self {
            entry: at,
            ..Self::default()
        }
    }

    pub(super) fn push(&mut self, mut bytes: &[u8], found: &mut Vec<Finding>) {
        while !bytes.is_empty() && !self.lost {
            if self.skip > 0 {
                let skipped = self.skip.min(bytes.len() as u64);
                bytes = bytes
                    .get(usize::try_from(skipped).unwrap_or(usize::MAX)..)
                    .unwrap_or_default();
                self.skip -= skipped;
                if self.skip == 0 {
                    self.end();
                }
                continue;
            }
            fill(&mut self.head, 1, &mut bytes);
            let kind = self.head.first().copied();
            let wanted = match kind {
                Some(DATA) => DATA_HEADER_BYTES,
                Some(CHECKPOINT_ID | RESTART) => SHORT_ENTRY_BYTES,
                _ => return self.lost = true,
            };
            let whole = fill(&mut self.head, wanted, &mut bytes);
            if kind == Some(DATA) && self.head.get(1).is_some_and(|last| *last > 1) {
                return self.lost = true;
            }
            if !whole {
                return;
            }
            match kind {
                Some(DATA) => {
                    self.skip = number::<4>(&self.head, DATA_HEADER_BYTES - 4);
                    if self.skip > u64::from(LENGTH_MAX) {
                        self.skip = 0;
                        return self.lost = true;
                    }
                    if self.skip == 0 {
                        self.end();
                    }
                }
                Some(CHECKPOINT_ID) => {
                    let id = number::<8>(&self.head, 1);
                    self.end();
                    found.push(Finding::Written {
                        id,
                        end: self.entry,
                    });
                }
                _ if self.head.get(1..) != Some(RESTART_TEXT) => return self.lost = true,
                _ => self.end(),
            }
        }
    }

    /// Ends the current entry; the next one begins behind it.
    fn end(&mut self) {
        let payload = match self.head.first() {
            Some(&DATA) => number::<4>(&self.head, DATA_HEADER_BYTES - 4),
            _ => 0,
        };
        let bytes = self.head.len() as u64 + payload;
        self.entry = Offset(self.entry.0.saturating_add(bytes));
        self.head.clear();
    }
}
