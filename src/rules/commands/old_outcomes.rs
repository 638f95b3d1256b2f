//! How the outcomes that release 0.6.0 has no variants for travel between members, until the cluster has version 18.

use super::{Appended, Outcome};
use crate::{
    domain::{Epoch, Offset, OffsetRange},
    rules::Command,
};

impl Outcome {
    /// The outcome as a member of 0.6.0 expects it.
    pub(crate) fn into_old(self) -> Self {
        let encode = |(epoch, holds): (Epoch, bool)| Appended {
            range: OffsetRange {
                from: Offset::ZERO,
                to: Offset(holds.into()),
            },
            tail: Offset(epoch.0),
        };
        match self {
            Self::Recorded => Self::Expired,
            Self::JobUnchanged => Self::WritersClosed,
            Self::Lease((epoch, created)) => Self::WorkerOpened { epoch, created },
            Self::Leases(all) => Self::Appended(all.into_iter().map(|it| it.map(encode)).collect()),
            other => other,
        }
    }
}

impl Command {
    /// Undoes [`Outcome::into_old`] for the outcome of this command, and changes no other outcome.
    pub(crate) fn reader_of_old(&self) -> fn(Outcome) -> Outcome {
        match self {
            Self::Append(_) | Self::OpenWorker(_) | Self::CloseWriters(_) | Self::Expire(_) => {
                |it| it
            }
            _ => |it| match it {
                Outcome::Expired => Outcome::Recorded,
                Outcome::WritersClosed => Outcome::JobUnchanged,
                Outcome::WorkerOpened { epoch, created } => Outcome::Lease((epoch, created)),
                Outcome::Appended(all) => {
                    let decode = |it: Appended| (Epoch(it.tail.0), it.range.to > Offset::ZERO);
                    Outcome::Leases(all.into_iter().map(|it| it.map(decode)).collect())
                }
                other => other,
            },
        }
    }
}
