//! The answers of commands that are younger than [`Outcome`].
//!
//! Programs match that enum whole, so it gets no new variant. These commands reuse old ones, and no other file says which.

use super::{Appended, Outcome};
use crate::domain::{Epoch, Offset, OffsetRange, Rejected};

impl Outcome {
    /// The answer of a command that only stores something: a revocation, the time of a backup, a host's report.
    pub(crate) const RECORDED: Self = Self::Expired;

    /// The answer to a change of a job that is refused for a reason that [`Rejected`] lacks.
    pub(crate) const JOB_UNCHANGED: Self = Self::WritersClosed;

    /// The answer to a change of a lease: the worker's epoch, and whether the runner holds the lease now.
    pub(crate) fn lease(epoch: Epoch, holds: bool) -> Self {
        Self::WorkerOpened {
            epoch,
            created: holds,
        }
    }

    /// The answers to several such changes.
    pub(crate) fn leases(answers: impl Iterator<Item = Result<(Epoch, bool), Rejected>>) -> Self {
        let carried = |(epoch, holds): (Epoch, bool)| Appended {
            range: OffsetRange {
                from: Offset::ZERO,
                to: Offset(holds.into()),
            },
            tail: Offset(epoch.0),
        };
        Self::Appended(answers.map(|answer| answer.map(carried)).collect())
    }

    #[cfg(feature = "server")]
    pub(crate) fn into_leases(
        self,
    ) -> Option<Vec<Result<crate::pb::ChangeLeaseResponse, Rejected>>> {
        let Self::Appended(answers) = self else {
            return None;
        };
        let lease = |carried: Appended| crate::pb::ChangeLeaseResponse {
            holds: carried.range.to > Offset::ZERO,
            epoch: carried.tail.0,
            ..Default::default()
        };
        Some(answers.into_iter().map(|it| it.map(lease)).collect())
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
            ..Default::default()
        })
    }
}
