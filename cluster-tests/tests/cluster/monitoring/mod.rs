//! Monitoring: the status page in a real browser, `status --watch`, and a real Prometheus with the files of `deploy/monitoring`.

mod browser;
mod page;
mod prometheus;
mod situations;
mod watch;

use std::{collections::BTreeMap, time::Duration};

use dos_cluster::{
    client::Client,
    domain::{CheckpointId, WorkerRef},
};
use dos_cluster_tests::{Need, skip};

const WITHIN: Duration = Duration::from_secs(90);

/// Whether a program is on the PATH; says so if not.
pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap();
    let is_there = std::env::split_paths(&path).any(|dir| dir.join(program).exists());
    if !is_there {
        skip(
            Need::Make,
            &format!("there is no {program}; `make programs` installs it"),
        );
    }
    is_there
}

/// Registers a worker if it is new, and commits an empty checkpoint.
async fn checkpoint(client: &Client, worker: &str, number: u64) {
    let worker: WorkerRef = worker.parse().unwrap();
    let (epoch, _) = client.open_worker(&worker, None).await.unwrap();
    let id = CheckpointId {
        rollback_epoch: 0,
        number,
    };
    client
        .commit_checkpoint(&worker, epoch, id, BTreeMap::new())
        .await
        .unwrap();
}
