//! The client against nodes in this process.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests look at real files, and need no crash safety"
)]

mod append;
mod calls;
mod directory;
mod endpoints;
mod fold;
mod gathered;
mod legacy_restore;
mod read;
mod rehearsal;
mod restore;
mod slow_disks;

use super::{
    Client,
    testing::{FakeCluster, worker},
};
use crate::{
    domain::{CheckpointId, ClusterVersion, JournalRef, RestorePoint, WorkerRef},
    pb::change_job::Step,
    rules::{ChangeJob, Command, RaiseVersion, Takeover},
};

/// A cluster of one node, its client, and an empty directory.
async fn one_node() -> (FakeCluster, Client, tempfile::TempDir) {
    let cluster = FakeCluster::start(1).await;
    let client = cluster.client(&[0]);
    (cluster, client, tempfile::tempdir().unwrap())
}

/// A takeover by someone else.
pub(crate) fn foreign_takeover(worker: &WorkerRef) -> Command {
    Command::Takeover(Takeover {
        worker: worker.clone(),
        expected_epoch: None,
        point: RestorePoint::Latest,
        by: "someone else".into(),
        at_unix_ms: 0,
        endpoint: None,
        consent: None,
    })
}

/// A cluster of one node with the newest rules.
pub(crate) async fn newest_cluster() -> FakeCluster {
    let cluster = FakeCluster::start(1).await;
    let raise = Command::RaiseVersion(RaiseVersion {
        to: ClusterVersion::NEWEST,
        members: Vec::new(),
        skip_epochs: 0,
    });
    cluster.apply(&raise).unwrap();
    cluster
}

/// Stops the worker's job, or starts it.
pub(crate) fn set_stopped(cluster: &FakeCluster, is_stopped: bool) {
    let change = Command::ChangeJob(ChangeJob {
        job: worker().job,
        by: "an operator".into(),
        at_unix_ms: 0,
        id: 0,
        step: Step::Stopped(is_stopped),
    });
    cluster.apply(&change).unwrap();
}

/// The journal of the worker's directory.
fn journal() -> JournalRef {
    worker().journal("worker.journal".parse().unwrap())
}

pub(crate) fn checkpoint(number: u64) -> CheckpointId {
    CheckpointId {
        rollback_epoch: 0,
        number,
    }
}

/// Bytes in which a shift or a repetition shows.
pub(crate) fn pattern(bytes: usize) -> Vec<u8> {
    let mut value = 1u32;
    let mut next = || {
        value = value.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        value.to_be_bytes()[0]
    };
    (0..bytes).map(|_| next()).collect()
}
