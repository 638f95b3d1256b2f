//! Maps every error of a node to a gRPC status, a stable code, and whether the call may have had an effect.

use std::{sync::Arc, time::Duration};

use tonic::{Code, Status};

use crate::{
    codec::{
        CodecError,
        wire::{ErrorCode, attach_detail, detail_of},
    },
    domain::{
        Rejected,
        limits::{COMMAND_BYTES_MAX, MESSAGE_BYTES_MAX},
        rejected::what,
    },
    pb,
    raft::ProposeError,
    storage::StorageError,
};

/// Why a node did not carry out a call.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The command was decided, and refused.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// The request cannot be understood.
    #[error(transparent)]
    BadRequest(#[from] CodecError),
    /// The node has no identity yet.
    #[error(
        "this node waits for `dos-cluster init` or `dos-cluster join`: it is not a member of \
         a cluster yet"
    )]
    Waiting,
    /// This data directory must not become a member again, for the given reason.
    #[error("{0}")]
    Unfit(String),
    /// The node is recovering.
    #[error("this node is starting: try again shortly, or ask another member")]
    Starting,
    /// The node is shutting down.
    #[error("this node is stopping: ask another member")]
    Stopping,
    /// No leader is known; nothing was tried.
    #[error("no leader has answered{}: {missing}", within(*.after))]
    NoLeader {
        /// How long the call waited.
        after: Duration,
        /// The members that do not answer.
        missing: String,
    },
    /// The call was proposed, but no majority has answered.
    #[error(
        "no majority answered{}: {missing}; the request may still take effect",
        within(*.after)
    )]
    NoQuorum {
        /// How long the call waited.
        after: Duration,
        /// The members that do not answer.
        missing: String,
    },
    /// The leader changed, or the connection to it broke, while the call was under way.
    #[error(
        "the leader was lost during the request ({why}). The request may have taken effect: check \
         whether it did before you repeat it"
    )]
    LeaderLost {
        /// What broke.
        why: String,
    },
    /// This node did not reach the log index that a read asked for in time.
    #[error(
        "this node is behind, and did not catch up{} (it is at log index {applied}, and the \
         request needs {index}): ask another member",
        within(*.after)
    )]
    Behind {
        /// The log index asked for.
        index: u64,
        /// The index that this node has applied.
        applied: u64,
        /// How long the call waited.
        after: Duration,
    },
    /// The range goes beyond the journal.
    #[error("journal {journal} ends at offset {tail}, so it does not have bytes {from}..{to}")]
    OutOfRange {
        /// The journal.
        journal: String,
        /// The first byte asked for.
        from: u64,
        /// The end of the range: the offset after its last byte.
        to: u64,
        /// The journal's tail.
        tail: u64,
    },
    /// A list is longer than one answer may be.
    #[error(
        "the list exceeds the limit of {} MiB for a response: list only one job or one worker, or \
         use a newer client, which fetches the list in parts",
        MESSAGE_BYTES_MAX >> 20
    )]
    ListTooLong,
    /// The journal's end was cut off, or replaced, during the read.
    #[error(
        "journal {journal} was truncated, or replaced by a Raft snapshot, during the read: read it \
         again"
    )]
    CutMeanwhile {
        /// The journal.
        journal: String,
    },
    /// A journal's bytes are damaged on this node; other members have them.
    #[error("journal {journal} is corrupt on this node: {source}; read it from another member")]
    DamagedJournal {
        /// The journal.
        journal: String,
        /// The damage, and where it is.
        source: StorageError,
    },
    /// The node's disk failed, or its content is damaged.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The node belongs to a cluster already.
    #[error(
        "{address} belongs to cluster {cluster} already (see `dos-cluster status`). `init` and \
         `join` accept only a server that was started with an empty data directory"
    )]
    AlreadyFormed {
        /// The node asked.
        address: String,
        /// Its cluster.
        cluster: String,
    },
    /// Another init or join is working with the same node.
    #[error(
        "another `init` or `join` is adding {address} to cluster {cluster}: wait for that command \
         to finish, or try again in a few seconds"
    )]
    InitUnderWay {
        /// The node asked.
        address: String,
        /// The other cluster.
        cluster: String,
    },
    /// A node that init or join needs does not answer, or answers wrongly.
    #[error("{address}: {why}")]
    Peer {
        /// The node.
        address: String,
        /// The problem.
        why: String,
    },
    /// The node that was to be admitted does not answer, or answers wrongly; nothing has happened.
    #[error("cannot add {address} to the cluster: {why}")]
    NoCandidate {
        /// Its address, as given.
        address: String,
        /// The problem.
        why: String,
    },
    /// A membership change, or a transfer, makes no sense; nothing has happened.
    #[error("{0}")]
    Refused(String),
    /// The same, with a cause on which clients act.
    #[error("{1}")]
    RefusedFor(pb::RefusalCause, String),
    /// Raft refused a membership change, or part of it.
    #[error("{0}")]
    Membership(String),
    /// The node has more to do than it takes at once.
    #[error("this node has {what}: try again shortly, or ask another member")]
    Overloaded {
        /// What there is too much of.
        what: &'static str,
    },
    /// The disks of the cluster are full.
    #[error("{why}")]
    NoRoom {
        /// Which ones, and what to do.
        why: Arc<str>,
    },
    /// Raft has stopped on this node.
    #[error(
        "Raft has stopped on this node ({0}): use another member, and see this node's log output \
         for details"
    )]
    RaftStopped(String),
    /// The caller lacks the role that the call needs.
    #[error("permission denied: {0}")]
    Denied(String),
}

/// Whether the call may have changed something.
fn effect(error: &NodeError) -> pb::Effect {
    match error {
        NodeError::Rejected(_)
        | NodeError::BadRequest(_)
        | NodeError::Waiting
        | NodeError::Unfit(_)
        | NodeError::Starting
        | NodeError::Stopping
        | NodeError::NoLeader { .. }
        | NodeError::Behind { .. }
        | NodeError::OutOfRange { .. }
        | NodeError::ListTooLong
        | NodeError::CutMeanwhile { .. }
        | NodeError::DamagedJournal { .. }
        | NodeError::Storage(_)
        | NodeError::AlreadyFormed { .. }
        | NodeError::InitUnderWay { .. }
        | NodeError::NoCandidate { .. }
        | NodeError::Refused(_)
        | NodeError::RefusedFor(..)
        | NodeError::Denied(_)
        | NodeError::NoRoom { .. }
        | NodeError::Overloaded { .. } => pb::Effect::None,
        NodeError::NoQuorum { .. }
        | NodeError::LeaderLost { .. }
        | NodeError::Peer { .. }
        | NodeError::Membership(_)
        | NodeError::RaftStopped(_) => pb::Effect::Unknown,
    }
}

fn code(error: &NodeError) -> (Code, ErrorCode) {
    match error {
        NodeError::Rejected(_) => (Code::FailedPrecondition, ErrorCode::Rejected),
        NodeError::BadRequest(_) => (Code::InvalidArgument, ErrorCode::BadRequest),
        NodeError::Denied(_) => (Code::PermissionDenied, ErrorCode::Denied),
        NodeError::Waiting => (Code::Unavailable, ErrorCode::Waiting),
        NodeError::Unfit(_) => (Code::FailedPrecondition, ErrorCode::Unfit),
        NodeError::Starting => (Code::Unavailable, ErrorCode::Starting),
        NodeError::Stopping => (Code::Unavailable, ErrorCode::Stopping),
        NodeError::NoLeader { .. } => (Code::Unavailable, ErrorCode::NoLeader),
        NodeError::NoQuorum { .. } => (Code::Unavailable, ErrorCode::NoQuorum),
        NodeError::LeaderLost { .. } => (Code::Unavailable, ErrorCode::LeaderLost),
        NodeError::Behind { .. } => (Code::Unavailable, ErrorCode::Behind),
        NodeError::OutOfRange { .. } => (Code::OutOfRange, ErrorCode::OutOfRange),
        NodeError::ListTooLong => (Code::OutOfRange, ErrorCode::ListTooLong),
        NodeError::CutMeanwhile { .. } => (Code::Aborted, ErrorCode::CutMeanwhile),
        NodeError::Storage(
            StorageError::Damaged { .. }
            | StorageError::StateDamaged { .. }
            | StorageError::JournalDamaged { .. },
        )
        | NodeError::DamagedJournal { .. } => (Code::DataLoss, ErrorCode::Damaged),
        NodeError::Storage(_) => (Code::Internal, ErrorCode::Storage),
        NodeError::AlreadyFormed { .. } => (Code::AlreadyExists, ErrorCode::AlreadyFormed),
        NodeError::InitUnderWay { .. } => (Code::Unavailable, ErrorCode::InitUnderWay),
        NodeError::Peer { .. } | NodeError::NoCandidate { .. } => {
            (Code::Unavailable, ErrorCode::Peer)
        }
        NodeError::Refused(_) | NodeError::RefusedFor(..) => {
            (Code::FailedPrecondition, ErrorCode::Refused)
        }
        NodeError::Membership(_) => (Code::FailedPrecondition, ErrorCode::Membership),
        NodeError::Overloaded { .. } => (Code::ResourceExhausted, ErrorCode::Overloaded),
        // Unavailable: clients that do not know the code try again.
        NodeError::NoRoom { .. } => (Code::Unavailable, ErrorCode::DiskFull),
        NodeError::RaftStopped(_) => (Code::Unavailable, ErrorCode::RaftStopped),
    }
}

impl From<NodeError> for Status {
    fn from(error: NodeError) -> Self {
        let (status, stable) = code(&error);
        let rejected = match &error {
            NodeError::Rejected(rejected) => Some(rejected.into()),
            _ => None,
        };
        let cause = match &error {
            NodeError::RefusedFor(cause, _) => *cause,
            _ => pb::RefusalCause::Other,
        };
        let detail = pb::ErrorDetail {
            rejected,
            cause: cause.into(),
            ..stable.detail(effect(&error))
        };
        let mut status = Self::new(status, error.to_string());
        attach_detail(&mut status, &detail);
        status
    }
}

/// How long a call has waited, as part of a sentence. Empty if the call did not wait.
fn within(waited: Duration) -> String {
    match waited {
        Duration::ZERO => String::new(),
        _ => format!(" within {waited:.1?}"),
    }
}

impl From<ProposeError> for NodeError {
    /// Converts the outcomes that are not handled by trying again.
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { .. } => Self::NoLeader {
                after: Duration::ZERO,
                missing: "this node is not the leader".to_owned(),
            },
            ProposeError::Lost => Self::LeaderLost {
                why: "another leader has replaced its latest log entries".to_owned(),
            },
            ProposeError::NoQuorum => Self::NoQuorum {
                after: Duration::ZERO,
                missing: "too few voters are reachable".to_owned(),
            },
            ProposeError::TooLarge { bytes } => Self::Rejected(Rejected::TooLarge {
                what: what::COMMAND,
                bytes: bytes as u64,
                bytes_max: COMMAND_BYTES_MAX as u64,
            }),
            ProposeError::DiskFull(why) => Self::NoRoom { why },
            ProposeError::Stalled => Self::Overloaded {
                what: "a disk that hangs, so it cannot write its Raft log",
            },
            ProposeError::Stopped(why) => Self::RaftStopped(why),
            ProposeError::Refused(why) => Self::Refused(why),
            ProposeError::Membership(why) => Self::Membership(why),
            ProposeError::UnknownMember(node) => Self::Rejected(Rejected::UnknownMember { node }),
        }
    }
}

/// Whether a failed call to another member had no effect, and another attempt may succeed.
pub(super) fn may_try_again(status: &Status) -> bool {
    let retriable = [
        ErrorCode::Starting,
        ErrorCode::Stopping,
        ErrorCode::Waiting,
        ErrorCode::NoLeader,
        ErrorCode::Overloaded,
    ];
    detail_of(status).is_some_and(|d| {
        d.effect() == pb::Effect::None
            && ErrorCode::of(&d).is_some_and(|code| retriable.contains(&code))
    })
}
