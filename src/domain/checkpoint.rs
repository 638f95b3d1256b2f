//! The id of a checkpoint: of a point up to which a worker's journals belong together.

use std::{fmt, str::FromStr};

use super::ids::NameError;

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
