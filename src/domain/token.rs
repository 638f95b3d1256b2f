//! The fencing token: says which incarnation of a worker, and which of its append streams, may write.

use std::fmt;

/// The number of epochs in an era. Each restored or recovered cluster begins the next era.
pub(crate) const EPOCHS_SKIPPED: u64 = 1_000_000;

/// A worker's incarnation, from 1; raised by each takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Epoch(pub u64);

impl Epoch {
    /// How often the cluster had been restored or recovered when it gave this epoch.
    pub(crate) fn era(self) -> u64 {
        self.0 / EPOCHS_SKIPPED
    }
}

/// One opened append stream of a journal, from 1; raised by each open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Writer(pub u64);

/// The token that every append carries. An older epoch is fenced, and so is an older writer of the same epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct FencingToken {
    /// The worker's incarnation.
    pub epoch: Epoch,
    /// The append stream.
    pub writer: Writer,
}

impl FencingToken {
    /// Whether this token may write: only the newest one given out may. A higher one cannot have been given out, so it is refused
    /// too.
    #[must_use]
    pub fn may_write(self, newest: Self) -> bool {
        self == newest
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "epoch {}, writer {}", self.epoch, self.writer)
    }
}
