//! The answers to the commands.

use super::{
    append::{Appended, answers_from_pb, answers_to_pb},
    open_journal::OpenedJournal,
};
use crate::{
    domain::{
        CheckpointId, ClusterVersion, Epoch, NodeId, Offset, Rejected, Retention, TakenOver,
        wire::{CodecError, checkpoint_id_from_pb, checkpoint_id_to_pb, required},
    },
    pb,
};

/// The answer to a command that was not refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// One answer per append of the batch.
    Appended(Vec<Result<Appended, Rejected>>),
    /// The worker was registered, or attached to.
    WorkerOpened {
        /// The epoch in force.
        epoch: Epoch,
        /// Whether it is new, or back after it was removed: its job waits for it from now on.
        created: bool,
    },
    /// A journal opened for a new writer.
    JournalOpened(OpenedJournal),
    /// The writers are marked as ended.
    WritersClosed,
    /// The checkpoint is durable, at this log index.
    CheckpointCommitted {
        /// Any member that has applied this index can serve the checkpoint.
        log_index: u64,
    },
    /// The worker is taken over.
    TakenOver(TakenOver),
    /// The journal was removed.
    JournalDeleted,
    /// The journal was cut.
    Truncated {
        /// The new tail.
        tail: Offset,
    },
    /// The number allocated.
    NodeAllocated(NodeId),
    /// The addresses were updated.
    MemberAnnounced,
    /// The worker's addresses were updated.
    EndpointSet {
        /// Their generation.
        generation: u64,
    },
    /// The version in force now: the one asked for, unless the members have changed meanwhile.
    VersionInForce(ClusterVersion),
    /// The worker no longer belongs to its job.
    WorkerRemoved {
        /// How long its bytes stay, in milliseconds since 1970; `u64::MAX`: until somebody removes them. `None`: they are gone.
        kept_until: Option<u64>,
    },
    /// The retention in force now.
    RetentionSet(Retention),
    /// What jobs keep no longer was dropped.
    Expired,
    /// The journal was folded.
    JournalFolded {
        /// A checkpoint that needs the present beginning, which is why nothing was changed; `None`: it is done.
        needed_by: Option<CheckpointId>,
    },
    /// The journal was removed, if nobody needs it.
    JournalPruned {
        /// A checkpoint that needs it, which is why nothing was changed; `None`: it is gone.
        needed_by: Option<CheckpointId>,
    },
    /// The command only stores something: a revocation, the time of a backup, a host's report.
    Recorded,
    /// A change of a job is refused, for a reason that the proposer finds in its own state.
    JobUnchanged,
    /// A worker's epoch, and whether the caller holds its lease now.
    Lease((Epoch, bool)),
    /// The same for each change of a batch.
    Leases(Vec<Result<(Epoch, bool), Rejected>>),
}

impl From<(Epoch, bool)> for pb::ChangeLeaseResponse {
    fn from((epoch, holds): (Epoch, bool)) -> Self {
        Self {
            holds,
            epoch: epoch.0,
            ..Self::default()
        }
    }
}

fn lease_to_pb(answer: Result<(Epoch, bool), Rejected>) -> pb::LeaseOutcome {
    match answer {
        Ok((epoch, holds)) => pb::LeaseOutcome {
            epoch: epoch.0,
            holds,
            rejected: None,
        },
        Err(rejected) => pb::LeaseOutcome {
            rejected: Some((&rejected).into()),
            ..Default::default()
        },
    }
}

fn lease_from_pb(answer: pb::LeaseOutcome) -> Result<Result<(Epoch, bool), Rejected>, CodecError> {
    Ok(match answer.rejected {
        Some(rejected) => Err(rejected.try_into()?),
        None => Ok((Epoch(answer.epoch), answer.holds)),
    })
}

impl pb::outcome::Outcome {
    pub(crate) fn into_recorded(self) -> Option<()> {
        matches!(self, Self::Recorded(_)).then_some(())
    }

    pub(crate) fn into_lease(self) -> Option<pb::ChangeLeaseResponse> {
        match self {
            Self::Lease(it) => Some((Epoch(it.epoch), it.holds).into()),
            _ => None,
        }
    }
}

/// A command's answer, refusals included.
#[must_use]
pub(crate) fn outcome_to_pb(outcome: Result<Outcome, Rejected>) -> pb::Outcome {
    use pb::outcome::Outcome as Wire;
    let outcome = match outcome {
        Err(rejected) => Wire::Rejected((&rejected).into()),
        Ok(Outcome::Appended(answers)) => Wire::Appended(answers_to_pb(answers)),
        Ok(Outcome::WorkerOpened { epoch, created }) => Wire::WorkerOpened(pb::WorkerOpened {
            epoch: epoch.0,
            created,
        }),
        Ok(Outcome::JournalOpened(opened)) => Wire::JournalOpened(opened.into()),
        Ok(Outcome::CheckpointCommitted { log_index }) => {
            Wire::CheckpointCommitted(pb::CheckpointCommitted { log_index })
        }
        Ok(Outcome::TakenOver(taken)) => Wire::TakenOver(taken.into()),
        Ok(Outcome::Truncated { tail }) => Wire::Truncated(pb::Truncated { tail: tail.0 }),
        Ok(Outcome::NodeAllocated(node)) => Wire::NodeAllocated(node.0),
        Ok(Outcome::WritersClosed) => Wire::WritersClosed(pb::WritersClosed {}),
        Ok(Outcome::JournalDeleted) => Wire::JournalDeleted(pb::JournalDeleted {}),
        Ok(Outcome::MemberAnnounced) => Wire::MemberAnnounced(pb::MemberAnnounced {}),
        Ok(Outcome::EndpointSet { generation }) => {
            Wire::EndpointSet(pb::EndpointSet { generation })
        }
        Ok(Outcome::VersionInForce(version)) => Wire::VersionInForce(version.0),
        Ok(Outcome::WorkerRemoved { kept_until }) => Wire::WorkerRemoved(pb::WorkerRemoved {
            kept_until_unix_ms: kept_until,
        }),
        Ok(Outcome::RetentionSet(retention)) => Wire::RetentionSet(retention.into()),
        Ok(Outcome::Recorded) => Wire::Recorded(pb::Recorded {}),
        Ok(Outcome::JobUnchanged) => Wire::JobUnchanged(pb::JobUnchanged {}),
        Ok(Outcome::Lease(answer)) => Wire::Lease(lease_to_pb(Ok(answer))),
        Ok(Outcome::Leases(all)) => Wire::Leases(pb::LeaseOutcomes {
            each: all.into_iter().map(lease_to_pb).collect(),
        }),
        Ok(Outcome::Expired) => Wire::Expired(pb::Expired {}),
        Ok(Outcome::JournalFolded { needed_by }) => Wire::JournalFolded(pb::JournalFolded {
            needed_by: needed_by.map(checkpoint_id_to_pb),
        }),
        Ok(Outcome::JournalPruned { needed_by }) => Wire::JournalPruned(pb::JournalPruned {
            needed_by: needed_by.map(checkpoint_id_to_pb),
        }),
    };
    pb::Outcome {
        outcome: Some(outcome),
    }
}

fn needed_by(id: Option<pb::CheckpointId>) -> Result<Option<CheckpointId>, CodecError> {
    id.map(|id| checkpoint_id_from_pb(Some(id))).transpose()
}

/// A command's answer.
///
/// # Errors
/// When it is missing or malformed.
pub(crate) fn outcome_from_pb(
    outcome: Option<pb::Outcome>,
) -> Result<Result<Outcome, Rejected>, CodecError> {
    use pb::outcome::Outcome as Wire;
    let outcome = match required("outcome", outcome.and_then(|outcome| outcome.outcome))? {
        Wire::Rejected(rejected) => return Ok(Err(rejected.try_into()?)),
        Wire::Appended(answers) => Outcome::Appended(answers_from_pb(answers)?),
        Wire::WorkerOpened(opened) => Outcome::WorkerOpened {
            epoch: Epoch(opened.epoch),
            created: opened.created,
        },
        Wire::JournalOpened(opened) => Outcome::JournalOpened(opened.try_into()?),
        Wire::CheckpointCommitted(committed) => Outcome::CheckpointCommitted {
            log_index: committed.log_index,
        },
        Wire::TakenOver(taken) => Outcome::TakenOver(taken.try_into()?),
        Wire::Truncated(truncated) => Outcome::Truncated {
            tail: Offset(truncated.tail),
        },
        Wire::NodeAllocated(node) => Outcome::NodeAllocated(NodeId(node)),
        Wire::WritersClosed(_) => Outcome::WritersClosed,
        Wire::JournalDeleted(_) => Outcome::JournalDeleted,
        Wire::MemberAnnounced(_) => Outcome::MemberAnnounced,
        Wire::EndpointSet(set) => Outcome::EndpointSet {
            generation: set.generation,
        },
        Wire::VersionInForce(version) => Outcome::VersionInForce(ClusterVersion(version)),
        Wire::WorkerRemoved(removed) => Outcome::WorkerRemoved {
            kept_until: removed.kept_until_unix_ms,
        },
        Wire::RetentionSet(retention) => Outcome::RetentionSet(retention.into()),
        Wire::Recorded(_) => Outcome::Recorded,
        Wire::JobUnchanged(_) => Outcome::JobUnchanged,
        Wire::Lease(answer) => return Ok(lease_from_pb(answer)?.map(Outcome::Lease)),
        Wire::Leases(all) => Outcome::Leases(
            all.each
                .into_iter()
                .map(lease_from_pb)
                .collect::<Result<_, _>>()?,
        ),
        Wire::Expired(_) => Outcome::Expired,
        Wire::JournalFolded(folded) => Outcome::JournalFolded {
            needed_by: needed_by(folded.needed_by)?,
        },
        Wire::JournalPruned(pruned) => Outcome::JournalPruned {
            needed_by: needed_by(pruned.needed_by)?,
        },
    };
    Ok(Ok(outcome))
}
