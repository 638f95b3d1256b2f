//! The wire form of refusals.

use super::{CodecError, Field, Wire, required};
use crate::{
    domain::Rejected,
    pb::{self, rejected::Reason},
};

/// First the reasons that travel as their only field, then those with a message of their own.
macro_rules! reasons {
    ($($bare:ident($only:ident)),*; $($reason:ident { $($field:ident),* },)*) => {
        impl From<&Rejected> for pb::Rejected {
            fn from(rejected: &Rejected) -> Self {
                let reason = match rejected {
                    $(Rejected::$bare { $only } => Reason::$bare($only.to_pb()),)*
                    $(Rejected::$reason { $($field),* } => Reason::$reason(pb::rejected::$reason { $($field: $field.to_pb()),* }),)*
                };
                Self { reason: Some(reason) }
            }
        }

        impl TryFrom<pb::Rejected> for Rejected {
            type Error = CodecError;
            fn try_from(rejected: pb::Rejected) -> Wire<Self> {
                Ok(match required("rejection", rejected.reason)? {
                    $(Reason::$bare(it) => Self::$bare { $only: Field::from_pb(it)? },)*
                    $(Reason::$reason(it) => Self::$reason { $($field: Field::from_pb(it.$field)?),* },)*
                })
            }
        }
    };
}

reasons! {
    UnknownJob(job),
    UnknownWorker(worker),
    UnknownJournal(journal),
    UnknownJournalId(journal),
    EmptyAppend(journal),
    ForeignIncarnation(node),
    UnknownMember(node),
    NotInLine(worker),
    WorkerRemoved(worker),
    Abandoned(worker),
    OfRemovedJob(worker);
    WrongKind { journal, has, wanted },
    EpochFenced { worker, held, current, succession },
    WriterFenced { journal, held, newest },
    WrongOffset { journal, at, tail },
    TooLarge { what, bytes, bytes_max },
    TooMany { what, count_max },
    CheckpointBeyondTail { id, journal, offset, tail },
    CheckpointNotNewer { worker, id, last },
    UnknownCheckpoint { worker, id },
    NoRecoveryLine { job, late },
    CutBelowCheckpoint { journal, at, id, covered },
    OpenedMeanwhile { journal, over, newest },
    StaleEndpoint { worker, expected, current },
    DiscardsCheckpoints { job, after, newest },
    RolledBackAlone { worker, id },
    LacksDeletedWorkers { job, id, deleted },
    ProgramRuns { worker, host, revision, remaining_ms },
    WriterIsAlive { worker, kind },
    WrongWorkerKind { worker, kind, advice },
    CheckpointBeforeLine { worker, id, line },
    CheckpointDiscarded { worker, id, next },
    MayLackWrites { worker, id, known },
    JobStopped { job, by },
    Released { journal, first },
}
