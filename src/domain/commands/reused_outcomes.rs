//! The answers of commands that are younger than [`Outcome`].
//!
//! Programs match that enum whole, so it gets no new variant. These commands reuse old ones, and no other file says which.

use super::Outcome;
use crate::domain::Epoch;

impl Outcome {
    /// The answer of a command that only stores something: a revocation, the time of a backup, a host's report.
    pub(crate) const RECORDED: Self = Self::Expired;

    /// The answer to a change of a lease: the worker's epoch, and whether the runner holds the lease now.
    pub(crate) fn lease(epoch: Epoch, holds: bool) -> Self {
        Self::WorkerOpened {
            epoch,
            created: holds,
        }
    }
}

#[cfg(feature = "server")]
impl crate::pb::outcome::Outcome {
    pub(crate) fn into_recorded(self) -> Option<()> {
        matches!(self, Self::Expired(_)).then_some(())
    }

    pub(crate) fn into_lease(self) -> Option<crate::pb::ChangeLeaseResponse> {
        let Self::WorkerOpened(answer) = self else {
            return None;
        };
        Some(crate::pb::ChangeLeaseResponse {
            holds: answer.created,
            epoch: answer.epoch,
            switchover: None,
        })
    }
}
