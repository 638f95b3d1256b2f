//! Makes the shortest journal that has the same files as another one, from that journal alone and in bounded memory.
//!
//! ```text
//! scan   read all records, and note which of their bytes are still in a file at the end
//! copy   read those bytes in the journal's order, a window at a time, and write each window in the order of the files
//! ```
//!
//! If the notes outgrow their bound, both steps are repeated for one part of the files after the other. The same journal always gives
//! the same bytes, so one member can continue what another has begun.

mod live;
mod scan;
#[cfg(test)]
mod tests;
mod window;

use bytes::Bytes;

#[cfg(test)]
pub(crate) use self::tests::fold_whole;
use self::{
    live::{Key, Live},
    scan::Scan,
    window::Plan,
};
use super::OpError;
use crate::domain::{Journal, Offset, OffsetRange};

/// Reads the first bytes of a range of the journal: at least one, in order.
pub(crate) type Read<'a, E> = &'a mut dyn FnMut(OffsetRange) -> Result<Vec<Bytes>, E>;

/// Why a journal cannot be folded. A fold drops nothing that it does not understand.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unfoldable {
    #[error(transparent)]
    Malformed(#[from] OpError),
    #[error("the record at offset {0} is of a version or an operation that is not known here")]
    Unknown(u64),
    #[error("the record at offset {0} changes no file below the worker's directory")]
    Outside(u64),
}

/// How much memory a fold may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    /// Most ranges of files that are noted at a time; each takes about 64 bytes.
    pub(crate) ranges: usize,
    /// About how many bytes are sorted at a time.
    pub(crate) window_bytes: usize,
}

impl Bounds {
    /// IMPORTANT: members with other bounds make other bytes, and so must begin each other's folds anew.
    pub(crate) const DEFAULT: Self = Self {
        ranges: 1 << 21,
        window_bytes: 8 << 20,
    };
}

/// What a step of a fold has made.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Scanned,
    /// The next records of the new beginning.
    Records(Bytes),
    /// They make the files that the journal makes up to this offset.
    Done(Offset),
}

/// One fold.
#[derive(Debug)]
pub(crate) struct Compactor {
    padding: OffsetRange,
    to: Offset,
    bounds: Bounds,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Scan(Box<Scan>),
    Copy(Plan),
}

impl Compactor {
    /// Folds a journal with this `padding` up to `to`, or to the last offset before it that is neither within a record nor within a group.
    pub(crate) fn new(padding: OffsetRange, to: Offset, bounds: Bounds) -> Self {
        let live = Live::exact(Key::default(), bounds.ranges);
        Self {
            padding,
            to,
            bounds,
            phase: Phase::Scan(Box::new(Scan::new(padding, live))),
        }
    }

    /// Does a bounded part of the work. After an error of `read` it may be called again.
    pub(crate) fn step<E: From<Unfoldable>>(&mut self, read: Read<'_, E>) -> Result<Progress, E> {
        let from = match &mut self.phase {
            Phase::Scan(scan) if scan.at() < self.to => {
                return scan.step(self.to, read).map(|()| Progress::Scanned);
            }
            Phase::Scan(scan) => {
                self.to = scan.settled();
                let live = scan.take_live();
                if !scan.is_in_a_group() {
                    self.phase = Phase::Copy(Plan::of(live));
                    return Ok(Progress::Scanned);
                }
                Key::default() // what the group has changed must be forgotten
            }
            Phase::Copy(plan) => match plan.next_window(self.bounds.window_bytes, read)? {
                Some(records) => return Ok(Progress::Records(records)),
                None => match plan.rest.take() {
                    Some(rest) => rest,
                    None => return Ok(Progress::Done(self.to)),
                },
            },
        };
        let live = Live::exact(from, self.bounds.ranges);
        self.phase = Phase::Scan(Box::new(Scan::new(self.padding, live)));
        Ok(Progress::Scanned)
    }
}

/// Follows a journal, and knows how large its files are.
#[derive(Debug)]
pub(crate) struct Tally(Scan);

impl Tally {
    pub(crate) fn new(journal: &Journal) -> Self {
        let live = Live::in_blocks(Bounds::DEFAULT.ranges);
        Self(Scan::new(journal.padding(), live))
    }

    /// Everything before this offset was read.
    pub(crate) fn at(&self) -> Offset {
        self.0.at()
    }

    /// The last offset at which the journal can be folded.
    pub(crate) fn settled(&self) -> Offset {
        self.0.settled()
    }

    /// Reads some more of the journal, which ends at `to`.
    pub(crate) fn step<E: From<Unfoldable>>(
        &mut self,
        to: Offset,
        read: Read<'_, E>,
    ) -> Result<(), E> {
        self.0.step(to, read)
    }

    /// About how long a new beginning would be.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.live.bytes()
    }

    /// The most that [`bytes`](Self::bytes) has been since the last call.
    pub(crate) fn take_peak_bytes(&mut self) -> u64 {
        let now = self.bytes();
        std::mem::replace(&mut self.0.peak_bytes, now)
    }

    /// How much memory it takes, as [`Bounds::ranges`] counts.
    pub(crate) fn ranges(&self) -> usize {
        self.0.live.weight()
    }
}
