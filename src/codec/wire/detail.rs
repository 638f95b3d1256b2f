//! The detail that travels with every failed call, in the metadata of its gRPC status.

use prost::Message;
use tonic::{Status, metadata::MetadataValue};

use crate::pb;

/// The metadata key, as the guarantees and the proto files name it.
const KEY: &str = "dos-error-bin";

/// Attaches `detail` to `status`, replacing any that is there.
pub fn attach_detail(status: &mut Status, detail: &pb::ErrorDetail) {
    let value = MetadataValue::from_bytes(&detail.encode_to_vec());
    status.metadata_mut().insert_bin(KEY, value);
}

/// Reads the detail of a failed call; `None` when there is none or it cannot be read, as in answers of a proxy or of gRPC itself.
pub fn detail_of(status: &Status) -> Option<pb::ErrorDetail> {
    let raw = status.metadata().get_bin(KEY)?.to_bytes().ok()?;
    pb::ErrorDetail::decode(raw).ok()
}

/// The metadata in which a call may name the cluster that it is meant for.
pub(crate) const CLUSTER_HEADER: &str = "dos-cluster-id";
/// The code with which a node of another cluster refuses such a call.
pub(crate) const OTHER_CLUSTER: &str = "other_cluster";

/// The refusal of a call that had no effect, and may succeed later or elsewhere.
pub(crate) fn unavailable(code: &str, why: String) -> Status {
    let mut status = Status::unavailable(why);
    let detail = pb::ErrorDetail {
        code: code.to_owned(),
        effect: pb::Effect::None.into(),
        ..pb::ErrorDetail::default()
    };
    attach_detail(&mut status, &detail);
    status
}
