//! The answers of commands that are younger than [`Outcome`].
//!
//! Servers of 0.6.0 expect each [`Decision`] in the older variants of that enum, and only this file
//! knows that encoding. A new answer gets a variant of its own instead.

use super::{Appended, Outcome};
use crate::domain::{Epoch, Offset, OffsetRange, Rejected};

/// A worker's epoch, and whether the caller holds its lease now.
type LeaseAnswer = (Epoch, bool);

#[derive(Debug)]
pub(crate) enum Decision {
    /// The command only stores something: a revocation, the time of a backup, a host's report.
    Recorded,
    /// A change of a job is refused, for a reason that [`Rejected`] lacks.
    JobUnchanged,
    Lease(LeaseAnswer),
    Leases(Vec<Result<LeaseAnswer, Rejected>>),
}

impl From<Decision> for Outcome {
    fn from(decision: Decision) -> Self {
        let encode = |(epoch, holds): LeaseAnswer| Appended {
            range: OffsetRange {
                from: Offset::ZERO,
                to: Offset(holds.into()),
            },
            tail: Offset(epoch.0),
        };

        match decision {
            Decision::Recorded => Self::Expired,
            Decision::JobUnchanged => Self::WritersClosed,
            Decision::Lease((epoch, holds)) => Self::WorkerOpened {
                epoch,
                created: holds,
            },
            Decision::Leases(all) => {
                Self::Appended(all.into_iter().map(|it| it.map(encode)).collect())
            }
        }
    }
}

#[cfg(feature = "server")]
impl Outcome {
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
