//! One failed attempt at one node: the reason, and whether another attempt may follow.

use std::time::Duration;

use tonic::{Code, Status};

use super::error::{ClientError, Effect, Tried};
use crate::{
    codec::wire::{ErrorCode, detail_of},
    domain::Rejected,
    env::net,
    pb,
};

/// A server on another port than the clients', or of another version, gives no helpful reason itself.
const NO_SUCH_CALL: &str = "the server at that address does not know this call: check that this is \
    the client port of a node (7420 by default; 7421 is for members, 7422 for HTTP), and that the \
    node runs this version";

/// Why an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// The cluster refused.
    Rejected(Box<Rejected>),
    /// The call is invalid, and every node would say so. It changed nothing itself, but earlier messages of its stream, or an
    /// earlier attempt, may have.
    BadRequest,
    /// The client lacks the role that the call needs.
    Denied,
    /// Refused for a cause that has an error of its own.
    RefusedFor(pb::RefusalCause),
    /// The client or the node refused the other's handshake; another node may be set up better.
    Untrusted,
    /// The node could not be reached; the call was never sent.
    Connect,
    /// The node does not serve: it is starting or stopping, waits for `init`, or has no leader.
    NotReady,
    /// The node belongs to another cluster than the one that the client uses.
    OtherCluster,
    /// The client sees two clusters; the call was never sent.
    TwoClusters,
    /// The leader did not reach a majority.
    NoQuorum,
    /// The node has too much to do.
    Overloaded,
    /// The disks of the cluster are full: it takes no new data for now.
    DiskFull,
    /// There was no answer in time.
    Timeout,
    /// The connection broke before the answer.
    Lost,
    /// The node's own data is damaged.
    Damaged,
    /// The answer breaks the protocol.
    BadAnswer,
    /// The node could not finish the call, and says why. Without effect, it refused.
    Failed,
}

/// One failed attempt at one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) kind: FailureKind,
    pub(super) effect: Effect,
    /// The reason, in the node's own words if it gave one.
    pub(super) reason: String,
}

impl Failure {
    pub(super) fn new(kind: FailureKind, effect: Effect, reason: impl Into<String>) -> Self {
        Self {
            kind,
            effect,
            reason: reason.into(),
        }
    }

    pub(super) fn timeout(after: Duration) -> Self {
        let reason = format!("no answer within {after:.1?}");
        Self::new(FailureKind::Timeout, Effect::Unknown, reason)
    }

    /// Names DNS as the reason, if the address is still being looked up.
    pub(super) fn at(self, address: &str) -> Self {
        let reason = net::unanswered_lookup(address).unwrap_or(self.reason);
        Self { reason, ..self }
    }

    pub(super) fn lost(reason: impl Into<String>) -> Self {
        Self::new(FailureKind::Lost, Effect::Unknown, reason)
    }

    pub(super) fn bad_answer(reason: impl Into<String>) -> Self {
        Self::new(FailureKind::BadAnswer, Effect::Unknown, reason)
    }

    /// The failure for an address that cannot be connected to as it is: the call was never sent, and other nodes may work.
    pub(super) fn no_channel(error: &ClientError) -> Self {
        Self::new(FailureKind::Connect, Effect::None, error.to_string())
    }

    /// Converts a gRPC status. A node's own detail counts more than the status code. Without a detail, a call is known to have
    /// had no effect only if there never was a connection.
    pub(super) fn of(status: &Status) -> Self {
        match detail_of(status) {
            Some(detail) => Self::of_detail(status, detail),
            None => Self::of_bare(status),
        }
    }

    fn of_detail(status: &Status, detail: pb::ErrorDetail) -> Self {
        let effect = match pb::Effect::try_from(detail.effect) {
            Ok(pb::Effect::None) => Effect::None,
            _ => Effect::Unknown,
        };
        let cause = detail.cause();
        let kind = match ErrorCode::of(&detail) {
            Some(ErrorCode::Rejected) => match detail.rejected.map(Rejected::try_from) {
                Some(Ok(rejected)) => FailureKind::Rejected(Box::new(rejected)),
                // A reason that only a newer version knows; the node's text is still there.
                _ => FailureKind::BadRequest,
            },
            Some(ErrorCode::Refused) if cause != pb::RefusalCause::Other => {
                FailureKind::RefusedFor(cause)
            }
            Some(ErrorCode::Denied) => FailureKind::Denied,
            Some(ErrorCode::BadRequest) => FailureKind::BadRequest,
            Some(
                ErrorCode::Starting
                | ErrorCode::Waiting
                | ErrorCode::NoLeader
                | ErrorCode::Stopping
                | ErrorCode::Behind
                | ErrorCode::Unfit
                | ErrorCode::Storage,
            ) => FailureKind::NotReady,
            // Read on at another node; there the reader sees that the journal was cut.
            Some(ErrorCode::CutMeanwhile) => FailureKind::Lost,
            Some(
                ErrorCode::Membership
                | ErrorCode::Peer
                | ErrorCode::Refused
                | ErrorCode::AlreadyFormed,
            ) => FailureKind::Failed,
            Some(ErrorCode::OtherCluster) => FailureKind::OtherCluster,
            Some(ErrorCode::TwoClusters) => FailureKind::TwoClusters,
            Some(ErrorCode::NoQuorum) => FailureKind::NoQuorum,
            Some(ErrorCode::LeaderLost) => FailureKind::Lost,
            Some(ErrorCode::Damaged) => FailureKind::Damaged,
            Some(ErrorCode::Overloaded) => FailureKind::Overloaded,
            Some(ErrorCode::DiskFull) => FailureKind::DiskFull,
            _ if effect == Effect::Unknown => FailureKind::Lost,
            _ if status.code() == Code::Unavailable => FailureKind::NotReady,
            _ => FailureKind::BadRequest,
        };
        Self::new(kind, effect, status.message())
    }

    fn of_bare(status: &Status) -> Self {
        if net::is_untrusted(status) {
            return Self::new(FailureKind::Untrusted, Effect::None, net::reason(status));
        }
        if net::never_connected(status) {
            return Self::new(FailureKind::Connect, Effect::None, net::reason(status));
        }
        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => {
                Self::new(FailureKind::Timeout, Effect::Unknown, status.message())
            }
            Code::PermissionDenied | Code::Unauthenticated => {
                Self::new(FailureKind::Denied, Effect::None, status.message())
            }
            // No service accepted the call.
            Code::Unimplemented => Self::new(FailureKind::BadRequest, Effect::None, NO_SUCH_CALL),
            // This does not come from a node's own code; perhaps the answer was too large.
            Code::InvalidArgument | Code::NotFound | Code::OutOfRange => {
                Self::new(FailureKind::BadRequest, Effect::Unknown, status.message())
            }
            Code::DataLoss => Self::new(FailureKind::Damaged, Effect::Unknown, status.message()),
            _ => Self::lost(net::reason(status)),
        }
    }

    /// Whether another attempt, at any node, may succeed and can do no harm. `repeatable`: doing the call twice has the same
    /// effect as doing it once.
    pub(super) fn may_retry(&self, repeatable: bool) -> bool {
        match self.kind {
            FailureKind::Rejected(_)
            | FailureKind::BadRequest
            | FailureKind::Denied
            | FailureKind::RefusedFor(_) => false,
            // Refused, for a reason that another attempt would meet again.
            FailureKind::Failed if self.effect == Effect::None => false,
            _ => repeatable || self.effect == Effect::None,
        }
    }

    /// Whether the writer was fenced by a newer one, of the same or a later epoch.
    pub(super) fn is_fenced(&self) -> bool {
        matches!(&self.kind, FailureKind::Rejected(rejected) if matches!(**rejected, Rejected::WriterFenced { .. }))
    }

    /// The error of a call at one particular node, which is not repeated.
    pub(super) fn into_error_at(self, what: &str, node: &str, after: Duration) -> ClientError {
        let mut tried = Tried::default();
        tried.record(node, &self.reason);
        let effect = match self.kind {
            // The refusal changed nothing, and there was no other attempt.
            FailureKind::Rejected(_) => Effect::None,
            _ => self.effect,
        };
        self.into_error(what.to_owned(), tried, after, effect)
    }

    /// The error of a call whose last, or most telling, failure this is. `effect` is that of all attempts together.
    pub(super) fn into_error(
        self,
        what: String,
        tried: Tried,
        after: Duration,
        effect: Effect,
    ) -> ClientError {
        let reason = self.reason;
        match self.kind {
            FailureKind::Rejected(rejected) => ClientError::Rejected { rejected, effect },
            FailureKind::BadRequest if effect == Effect::None => {
                ClientError::BadRequest { what, why: reason }
            }
            FailureKind::Denied => ClientError::Denied {
                what,
                why: reason,
                effect,
            },
            FailureKind::RefusedFor(pb::RefusalCause::CheckpointDiscarded) => {
                ClientError::CheckpointDiscarded { what }
            }
            FailureKind::RefusedFor(pb::RefusalCause::TooManyReaders) => {
                ClientError::TooManyReaders { what }
            }
            FailureKind::Untrusted if effect == Effect::None => ClientError::Refused {
                what,
                why: tried.to_string(),
            },
            FailureKind::Connect if effect == Effect::None => {
                ClientError::CannotConnect { what, tried }
            }
            FailureKind::TwoClusters => ClientError::NotReady {
                what,
                tried: tried.without(&reason),
                reason,
                effect,
            },
            FailureKind::NotReady | FailureKind::OtherCluster => ClientError::NotReady {
                what,
                reason,
                tried,
                effect,
            },
            FailureKind::NoQuorum => ClientError::NoQuorum {
                what,
                reason,
                tried,
                effect,
            },
            FailureKind::Overloaded if effect == Effect::None => {
                ClientError::Overloaded { what, reason }
            }
            FailureKind::Damaged if effect == Effect::None => {
                ClientError::Verification { what, tried }
            }
            // Keep the node's reason, but do not claim that nothing was changed.
            FailureKind::Failed
            | FailureKind::BadRequest
            | FailureKind::Damaged
            | FailureKind::RefusedFor(_)
            | FailureKind::Untrusted
            | FailureKind::DiskFull => ClientError::Failed {
                what,
                reason,
                effect,
            },
            FailureKind::Connect
            | FailureKind::Timeout
            | FailureKind::Lost
            | FailureKind::BadAnswer
            | FailureKind::Overloaded => ClientError::Timeout {
                what,
                after,
                tried,
                effect,
            },
        }
    }

    /// Of several failures, the one with the highest weight tells the caller most.
    pub(super) fn weight(&self) -> u8 {
        match self.kind {
            FailureKind::Connect => 0,
            FailureKind::Lost | FailureKind::OtherCluster => 1,
            FailureKind::Timeout | FailureKind::Untrusted => 2,
            FailureKind::BadAnswer | FailureKind::Failed | FailureKind::RefusedFor(_) => 3,
            FailureKind::Overloaded => 4,
            FailureKind::NotReady => 5,
            FailureKind::Damaged => 6,
            FailureKind::NoQuorum | FailureKind::DiskFull | FailureKind::TwoClusters => 7,
            FailureKind::Rejected(_) | FailureKind::BadRequest | FailureKind::Denied => 8,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        codec::wire::attach_detail,
        domain::{JournalId, Offset},
    };
    use tonic::metadata::{MetadataMap, MetadataValue};

    fn with_detail(code: Code, detail: &pb::ErrorDetail) -> Status {
        let mut status = Status::new(code, "as the node said");
        attach_detail(&mut status, detail);
        status
    }

    #[test]
    fn a_rejection_is_final_and_had_no_effect() {
        let rejected = Rejected::WrongOffset {
            journal: JournalId(3),
            at: Offset(5),
            tail: Offset(4),
        };
        let detail = pb::ErrorDetail {
            effect: pb::Effect::None.into(),
            code: "rejected".into(),
            rejected: Some((&rejected).into()),
            leader_address: String::new(),
            cause: 0,
        };
        let failure = Failure::of(&with_detail(Code::FailedPrecondition, &detail));
        assert_eq!(failure.kind, FailureKind::Rejected(Box::new(rejected)));
        assert_eq!(failure.effect, Effect::None);
        assert!(!failure.may_retry(true));
    }

    #[test]
    fn a_lost_leader_may_have_done_it_and_a_missing_one_has_not() {
        let detail = |effect: pb::Effect, code: &str| pb::ErrorDetail {
            effect: effect.into(),
            code: code.into(),
            rejected: None,
            leader_address: String::new(),
            cause: 0,
        };
        let lost = detail(pb::Effect::Unknown, "leader_lost");
        let lost = Failure::of(&with_detail(Code::Unavailable, &lost));
        assert_eq!(
            (lost.effect, lost.may_retry(false)),
            (Effect::Unknown, false)
        );
        assert!(lost.may_retry(true));
        let missing = detail(pb::Effect::None, "no_leader");
        let missing = Failure::of(&with_detail(Code::Unavailable, &missing));
        assert_eq!(missing.kind, FailureKind::NotReady);
        assert!(missing.may_retry(false));
    }

    #[test]
    fn a_broken_connection_without_detail_may_have_done_it() {
        let failure = Failure::of(&Status::unavailable("connection reset"));
        assert_eq!(
            (failure.kind, failure.effect),
            (FailureKind::Lost, Effect::Unknown)
        );
    }

    #[test]
    fn a_refusal_that_is_no_nodes_own_may_have_done_it() {
        for code in [Code::InvalidArgument, Code::OutOfRange, Code::NotFound] {
            let failure = Failure::of(&Status::new(code, "from somewhere on the way"));
            assert_eq!(failure.kind, FailureKind::BadRequest);
            assert_eq!(failure.effect, Effect::Unknown, "{code:?}");
            let error = failure.into_error_at("open", "n1", Duration::ZERO);
            assert_eq!(error.effect(), Effect::Unknown, "{error}");
        }
    }

    #[test]
    fn no_failure_forgets_that_an_earlier_attempt_may_have_done_it() {
        for kind in [
            FailureKind::Rejected(Box::new(Rejected::EmptyAppend {
                journal: JournalId(1),
            })),
            FailureKind::BadRequest,
            FailureKind::Connect,
            FailureKind::NotReady,
            FailureKind::NoQuorum,
            FailureKind::Overloaded,
            FailureKind::DiskFull,
            FailureKind::Timeout,
            FailureKind::Lost,
            FailureKind::Damaged,
            FailureKind::BadAnswer,
            FailureKind::Failed,
        ] {
            for effect in [Effect::None, Effect::Unknown] {
                let last = Failure::new(kind.clone(), Effect::None, "why");
                let tried = Tried::default();
                let error = last.into_error("open".into(), tried, Duration::ZERO, effect);
                assert_eq!(error.effect(), effect, "{kind:?}");
            }
        }
    }

    #[test]
    fn garbage_as_detail_is_no_detail() {
        let mut metadata = MetadataMap::new();
        metadata.insert_bin("dos-error-bin", MetadataValue::from_bytes(&[0xff; 9]));
        let failure = Failure::of(&Status::with_metadata(Code::Unavailable, "x", metadata));
        assert_eq!(failure.effect, Effect::Unknown);
    }
}
