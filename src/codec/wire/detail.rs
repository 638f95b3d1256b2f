//! The detail that travels with every failed call, in the metadata of its gRPC status.

use prost::Message;
use tonic::{Status, metadata::MetadataValue};

use crate::pb;

/// The metadata key, as the guarantees and the proto files name it.
const KEY: &str = "dos-error-bin";

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident = $text:literal,)*) => {
        /// Why a call failed; most are named after a `NodeError`. Programs match the texts, so those never change.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(crate) enum ErrorCode { $($(#[$doc])* $code,)* }

        impl ErrorCode {
            /// `None` for a code that only a newer release knows.
            pub(crate) fn of(detail: &pb::ErrorDetail) -> Option<Self> {
                match detail.code.as_str() { $($text => Some(Self::$code),)* _ => None }
            }

            /// The detail of a call that failed with this code.
            pub(crate) fn detail(self, effect: pb::Effect) -> pb::ErrorDetail {
                let code = match self { $(Self::$code => $text,)* }.to_owned();
                pb::ErrorDetail { code, effect: effect.into(), ..pb::ErrorDetail::default() }
            }
        }
    };
}

codes! {
    Rejected = "rejected",
    BadRequest = "bad_request",
    Waiting = "waiting",
    Unfit = "unfit",
    Starting = "starting",
    Stopping = "stopping",
    NoLeader = "no_leader",
    NoQuorum = "no_quorum",
    LeaderLost = "leader_lost",
    Behind = "behind",
    OutOfRange = "out_of_range",
    ListTooLong = "list_too_long",
    CutMeanwhile = "cut_meanwhile",
    Damaged = "damaged",
    Storage = "storage",
    AlreadyFormed = "already_formed",
    InitUnderWay = "init_under_way",
    Peer = "peer",
    Refused = "refused",
    Membership = "membership",
    Overloaded = "overloaded",
    DiskFull = "disk_full",
    RaftStopped = "raft_stopped",
    Denied = "denied",
    /// A member of a cluster that was given up has reached the one that replaced it.
    Replaced = "replaced",
    /// The call is meant for another cluster.
    OtherCluster = "other_cluster",
    /// The client sees two clusters, and sends nothing.
    TwoClusters = "two_clusters",
}

/// Attaches `detail` to `status`, replacing any that is there.
pub(crate) fn attach_detail(status: &mut Status, detail: &pb::ErrorDetail) {
    let value = MetadataValue::from_bytes(&detail.encode_to_vec());
    status.metadata_mut().insert_bin(KEY, value);
}

/// Reads the detail of a failed call; `None` when there is none or it cannot be read, as in answers of a proxy or of gRPC itself.
pub(crate) fn detail_of(status: &Status) -> Option<pb::ErrorDetail> {
    let raw = status.metadata().get_bin(KEY)?.to_bytes().ok()?;
    pb::ErrorDetail::decode(raw).ok()
}

/// The metadata in which a call may name the cluster that it is meant for.
pub(crate) const CLUSTER_HEADER: &str = "dos-cluster-id";

/// The refusal of a call that had no effect, and may succeed later or elsewhere.
pub(crate) fn unavailable(code: ErrorCode, why: String) -> Status {
    let mut status = Status::unavailable(why);
    attach_detail(&mut status, &code.detail(pb::Effect::None));
    status
}
