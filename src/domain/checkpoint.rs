//! A worker's checkpoint: the point up to which its journals belong together.

use std::{collections::BTreeMap, fmt, str::FromStr};

use super::{
    ids::{JournalId, NameError},
    offset::Offset,
};

/// Why a wait for a checkpoint has failed.
pub(crate) const DISCARDED: &str =
    "a rollback has discarded that checkpoint; do not publish its results";

/// A checkpoint's id: ordered by rollback epoch, then number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct CheckpointId {
    /// How often the application has rolled back.
    pub rollback_epoch: u64,
    /// The application's number.
    pub number: u64,
}

impl fmt::Display for CheckpointId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}:{}", self.rollback_epoch, self.number))
    }
}

impl FromStr for CheckpointId {
    type Err = NameError;
    /// `EPOCH:NUMBER`, or `NUMBER` alone for rollback epoch 0.
    fn from_str(text: &str) -> Result<Self, NameError> {
        let (epoch, number) = text.split_once(':').unwrap_or(("0", text));
        match (epoch.parse(), number.parse()) {
            (Ok(rollback_epoch), Ok(number)) => Ok(Self {
                rollback_epoch,
                number,
            }),
            _ => Err(NameError::NotAnId {
                what: "a checkpoint id",
                text: text.to_owned(),
                expected: "42 or 0:42",
            }),
        }
    }
}

/// A durable checkpoint of one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// Its id.
    pub id: CheckpointId,
    /// The end, in each journal, of the bytes that it covers. A journal that is missing here is covered up to 0.
    pub offsets: BTreeMap<JournalId, Offset>,
    /// The log index that committed it: any member that has applied this index can serve the checkpoint.
    pub log_index: u64,
    /// The proposer's wall clock, in milliseconds since 1970: for people, and for the job's [`Retention`](super::Retention).
    pub at_unix_ms: u64,
    /// Whether it was recognised in a legacy worker's journals, and not committed by a call.
    pub found: bool,
}

impl Checkpoint {
    /// The end of the bytes that it covers in a journal.
    #[must_use]
    pub fn covered(&self, journal: JournalId) -> Offset {
        self.offsets.get(&journal).copied().unwrap_or_default()
    }
}
