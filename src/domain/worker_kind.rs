//! What writes a worker.

use std::fmt;

use super::wire::{CodecError, fields};
use crate::pb;

/// What writes a worker. The servers record it when the worker is first opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum WorkerKind {
    /// A program of `dos-cluster run`.
    Program,
    /// A member of a job with checkpoints.
    Member,
    /// `dos-cluster mirror`.
    Mirror,
    /// A plain writer, such as a producer: it appends, and makes no checkpoints.
    Writer,
    /// A worker of Wallaroo: a member whose checkpoints the servers find in its journals.
    Wallaroo,
}

impl WorkerKind {
    /// The word that `worker list` prints.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Program => "program",
            Self::Member => "member",
            Self::Mirror => "mirror",
            Self::Writer => "writer",
            Self::Wallaroo => "wallaroo",
        }
    }

    /// Whether the job's recovery line waits for such a worker, and a rollback cuts its journals.
    #[must_use]
    pub fn is_member(self) -> bool {
        matches!(self, Self::Member | Self::Wallaroo)
    }
}

/// The kind in a sentence, such as "a mirror".
impl fmt::Display for WorkerKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Program => "a program of `dos-cluster run`",
            Self::Member => "a member of a job with checkpoints",
            Self::Mirror => "a mirror",
            Self::Writer => "a plain writer",
            Self::Wallaroo => "a worker of Wallaroo",
        })
    }
}

impl From<WorkerKind> for pb::WorkerKind {
    fn from(kind: WorkerKind) -> Self {
        match kind {
            WorkerKind::Program => Self::Program,
            WorkerKind::Member => Self::Member,
            WorkerKind::Mirror => Self::Mirror,
            WorkerKind::Writer => Self::Writer,
            WorkerKind::Wallaroo => Self::Wallaroo,
        }
    }
}

fn from_pb(kind: i32) -> Result<WorkerKind, CodecError> {
    match pb::WorkerKind::try_from(kind).unwrap_or_default() {
        pb::WorkerKind::Program => Ok(WorkerKind::Program),
        pb::WorkerKind::Member => Ok(WorkerKind::Member),
        pb::WorkerKind::Mirror => Ok(WorkerKind::Mirror),
        pb::WorkerKind::Writer => Ok(WorkerKind::Writer),
        pb::WorkerKind::Wallaroo => Ok(WorkerKind::Wallaroo),
        pb::WorkerKind::Unspecified => Err(CodecError::field(
            "kind",
            format!("{kind} is not a kind of worker"),
        )),
    }
}

fields! { |it|
    WorkerKind = i32: pb::WorkerKind::from(*it).into(), from_pb(it);
}

impl pb::WorkerStat {
    /// The worker's kind. A server of 0.7.0 knows only programs, which have a lease, and members.
    #[must_use]
    pub fn worker_kind(&self) -> WorkerKind {
        from_pb(self.kind).unwrap_or(match self.lease {
            Some(_) => WorkerKind::Program,
            None => WorkerKind::Member,
        })
    }

    /// Whether it is a worker of `dos-cluster run`.
    #[must_use]
    pub fn is_program(&self) -> bool {
        self.worker_kind() == WorkerKind::Program
    }
}
