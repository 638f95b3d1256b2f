//! What a client asks of a takeover, and what it learns.

use std::collections::BTreeMap;

use super::{
    CheckpointId, Endpoint, Epoch, JournalId, JournalKind, JournalName, Offset,
    wire::{
        CodecError, checkpoint_id_from_pb, checkpoint_id_to_pb, endpoint_from_pb, endpoint_to_pb,
        journal_name_from_pb, kind_from_pb, kind_to_pb,
    },
};
use crate::pb;

/// Who began the epoch of a worker that was never taken over.
pub(crate) const FIRST_OPEN: &str = "first open";

/// Where a takeover cuts the worker's journals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// Everything durable. Cuts only what would keep a legacy worker from restarting: a torn last entry of its event log or ops
    /// journal, and a checkpoint that one of the two lacks.
    Latest,
    /// The recovery line that includes the worker, computed when the command is applied.
    Line,
    /// A checkpoint of the worker.
    Checkpoint(CheckpointId),
}

/// The consent that a takeover or a rollback carries. By default it gives none, which is enough to
/// return a job to its recovery line.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consent {
    /// Go to another checkpoint than the recovery line, and discard the later ones for good.
    pub discard: bool,
    /// Go back to a checkpoint without some of the workers that it consists of.
    pub alone: bool,
    /// Fence the worker's present instance although it is alive. Under `run`, that kills the program.
    pub fence_primary: bool,
}

impl Consent {
    /// For a takeover that follows from a decision which the servers have already accepted.
    pub(crate) const ALL: Self = Self {
        discard: true,
        alone: true,
        fence_primary: true,
    };
}

/// The result of a takeover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakenOver {
    /// The new epoch.
    pub epoch: Epoch,
    /// The checkpoint of the restore point; `None` for the latest bytes.
    pub checkpoint: Option<CheckpointId>,
    /// Each journal, with its kind and its tail after the cut: what a restore copies.
    pub journals: BTreeMap<JournalName, (JournalId, JournalKind, Offset)>,
    /// The journals that the takeover cut, with their tails before that.
    pub cut: BTreeMap<JournalName, Offset>,
    /// The log index of the takeover: any member that has applied it can serve the restore.
    pub log_index: u64,
    /// The worker's addresses, if they are known.
    pub endpoint: Option<Endpoint>,
}

/// How a worker got its epoch: what a fenced predecessor is told.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TakeoverInfo {
    /// Who took over, in its own words; for people.
    pub by: String,
    /// The proposer's wall clock, in milliseconds since 1970; for people.
    pub at_unix_ms: u64,
    /// The log index of the takeover.
    pub log_index: u64,
}

impl From<RestorePoint> for pb::RestorePoint {
    fn from(point: RestorePoint) -> Self {
        use pb::restore_point::{Latest, Line, Point};
        let point = match point {
            RestorePoint::Latest => Point::Latest(Latest {}),
            RestorePoint::Line => Point::Line(Line {}),
            RestorePoint::Checkpoint(id) => Point::Checkpoint(checkpoint_id_to_pb(id)),
        };
        Self { point: Some(point) }
    }
}

impl From<Consent> for pb::Consent {
    fn from(it: Consent) -> Self {
        Self {
            discard: it.discard,
            alone: it.alone,
            fence_primary: it.fence_primary,
        }
    }
}

impl From<pb::Consent> for Consent {
    fn from(it: pb::Consent) -> Self {
        Self {
            discard: it.discard,
            alone: it.alone,
            fence_primary: it.fence_primary,
        }
    }
}

impl From<TakenOver> for pb::TakenOver {
    fn from(taken: TakenOver) -> Self {
        let cut = &taken.cut;
        let journal =
            |(name, (id, kind, tail)): (JournalName, (JournalId, JournalKind, Offset))| {
                pb::JournalTail {
                    tail_before: cut.get(&name).map(|before| before.0),
                    name: name.to_string(),
                    journal: id.0,
                    kind: kind_to_pb(kind).into(),
                    tail: tail.0,
                }
            };
        Self {
            epoch: taken.epoch.0,
            checkpoint: taken.checkpoint.map(checkpoint_id_to_pb),
            journals: taken.journals.into_iter().map(journal).collect(),
            log_index: taken.log_index,
            endpoint: taken.endpoint.as_ref().map(endpoint_to_pb),
        }
    }
}

impl TryFrom<pb::TakenOver> for TakenOver {
    type Error = CodecError;
    fn try_from(taken: pb::TakenOver) -> Result<Self, CodecError> {
        let mut cut = BTreeMap::new();
        let journal = |journal: pb::JournalTail| {
            let name = journal_name_from_pb(&journal.name)?;
            if let Some(before) = journal.tail_before {
                cut.insert(name.clone(), Offset(before));
            }
            let value = (
                JournalId(journal.journal),
                kind_from_pb(journal.kind)?,
                Offset(journal.tail),
            );
            Ok((name, value))
        };
        Ok(Self {
            epoch: Epoch(taken.epoch),
            checkpoint: taken
                .checkpoint
                .map(|id| checkpoint_id_from_pb(Some(id)))
                .transpose()?,
            journals: taken
                .journals
                .into_iter()
                .map(journal)
                .collect::<Result<_, CodecError>>()?,
            cut,
            log_index: taken.log_index,
            endpoint: taken
                .endpoint
                .map(|endpoint| endpoint_from_pb(Some(endpoint)))
                .transpose()?,
        })
    }
}
