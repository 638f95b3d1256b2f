//! The gRPC services, one per file: convert, call, convert. [`NodeContext`] holds everything they need of the node.

mod backups;
mod bootstrap;
mod checkpoints;
mod cluster;
mod convert;
mod endpoints;
mod events;
mod forward;
mod job_changes;
mod job_watch;
mod jobs;
mod journal_reads;
mod journals;
mod lists;
mod live_writers;
mod propose;
mod raft;
mod reads;
mod worker_watch;
mod workers;

pub(super) use convert::journal_stat;
pub(super) use raft::replicate;

use std::{sync::Arc, time::Duration};

use tonic::{
    metadata::MetadataMap,
    service::{Routes, interceptor::InterceptedService},
};

use super::{
    context::NodeContext,
    links::PROBE_WITHIN,
    succession::{check_cluster, check_serving},
};
use crate::{
    domain::limits::{MESSAGE_BYTES_MAX, REQUEST_BYTES_MAX},
    env::time::Instant,
    pb,
};

/// How much earlier than its caller's deadline a node answers: enough to find out which members are missing, so that the caller
/// gets an error that says so.
const ANSWER_EARLY: Duration = Duration::from_millis(700);

const _: () = assert!(
    ANSWER_EARLY.as_millis() > PROBE_WITHIN.as_millis() + 100,
    "who is missing is asked after the deadline"
);

macro_rules! sized {
    ($server:expr, $request_bytes_max:expr) => {
        $server
            .max_decoding_message_size($request_bytes_max)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    };
}

/// All services on the client port.
pub(super) fn for_clients(context: &Arc<NodeContext>) -> Routes {
    macro_rules! checked {
        ($server:expr, $check:ident) => {{
            let context = context.clone();
            let check = move |request| $check(&context, request);
            InterceptedService::new(sized!($server, REQUEST_BYTES_MAX), check)
        }};
    }
    let journals =
        pb::journals_server::JournalsServer::new(journals::Journals::new(context.clone()));
    let workers = pb::workers_server::WorkersServer::new(workers::Workers::new(context.clone()));
    let watches = pb::worker_watches_server::WorkerWatchesServer::new(
        worker_watch::WorkerWatches::new(context.clone()),
    );
    let checkpoints = pb::checkpoints_server::CheckpointsServer::new(
        checkpoints::Checkpoints::new(context.clone()),
    );
    let jobs = pb::jobs_server::JobsServer::new(jobs::Jobs::new(context.clone()));
    let cluster = pb::cluster_server::ClusterServer::new(cluster::Cluster::new(context.clone()));
    let backups = pb::backups_server::BackupsServer::new(backups::Backups::new(context.clone()));
    Routes::new(checked!(journals, check_serving))
        .add_service(checked!(workers, check_serving))
        .add_service(checked!(watches, check_serving))
        .add_service(checked!(checkpoints, check_serving))
        .add_service(checked!(jobs, check_serving))
        .add_service(checked!(cluster, check_cluster))
        .add_service(checked!(backups, check_serving))
        .add_service(cluster::health(context))
        .add_service(reflection().build_v1().expect(OWN_DESCRIPTORS))
        // The only version that the clients of some languages speak, Python's among them.
        .add_service(reflection().build_v1alpha().expect(OWN_DESCRIPTORS))
}

const OWN_DESCRIPTORS: &str = "the descriptors come from our own build";

/// Tells whoever asks which services the client port has, and their messages.
fn reflection() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(pb::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// All services on the peer port.
pub(super) fn for_members(context: &Arc<NodeContext>) -> Routes {
    let raft = pb::raft_server::RaftServer::new(raft::Raft::new(context.clone()));
    let forward = pb::forward_server::ForwardServer::new(forward::Forward::new(context.clone()));
    let bootstrap =
        pb::bootstrap_server::BootstrapServer::new(bootstrap::Bootstrap::new(context.clone()));
    Routes::new(sized!(raft, MESSAGE_BYTES_MAX))
        .add_service(sized!(forward, MESSAGE_BYTES_MAX))
        .add_service(bootstrap)
}

/// The time by which to answer: a little before the caller gives up, and within the node's own limit.
fn deadline(metadata: &MetadataMap, limit: Duration) -> Instant {
    let asked = metadata
        .get("grpc-timeout")
        .and_then(|value| value.to_str().ok())
        .and_then(grpc_timeout);
    let within = match asked {
        Some(asked) => limit.min(asked.saturating_sub(ANSWER_EARLY).max(asked / 2)),
        None => limit,
    };
    Instant::now() + within
}

/// Parses a timeout as gRPC over HTTP/2 writes it: 1 to 8 digits and a unit.
fn grpc_timeout(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let value: u64 = digits.parse().ok().filter(|_| digits.len() <= 8)?;
    match unit {
        "H" => Some(Duration::from_secs(value * 3600)),
        "M" => Some(Duration::from_secs(value * 60)),
        "S" => Some(Duration::from_secs(value)),
        "m" => Some(Duration::from_millis(value)),
        "u" => Some(Duration::from_micros(value)),
        "n" => Some(Duration::from_nanos(value)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        assert_eq!(grpc_timeout("3S"), Some(Duration::from_secs(3)));
        assert_eq!(grpc_timeout("250m"), Some(Duration::from_millis(250)));
        for bad in ["", "S", "123456789S", "3x", "-3S", "3€"] {
            assert_eq!(grpc_timeout(bad), None, "{bad}");
        }
    }
}
