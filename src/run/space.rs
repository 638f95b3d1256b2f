//! Tells the servers this host's free space, so that they refuse a rewind to files that it cannot hold.

use std::{path::PathBuf, time::Duration};

use super::Host;
use crate::{
    client::retry::Backoff,
    env::{
        fs,
        task::{self, JoinSet},
        time,
    },
    pb::HostSpace,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Servers of earlier releases refuse every report.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The least change that is reported, if it is also a 32nd of the free space.
const CHANGE_BYTES_MIN: u64 = 4 << 20;

/// Reports until the result is dropped.
pub(super) fn report(host: &Host, dir: PathBuf) -> JoinSet<()> {
    let (client, worker, host, mut reporting) = (
        host.client.clone(),
        host.worker.clone(),
        host.whoami.clone(),
        JoinSet::new(),
    );
    reporting.spawn(async move {
        let (mut told, mut pauses) = ((None, u64::MAX), Backoff::new(LOOK_EVERY, PAUSE_MAX));
        loop {
            time::sleep(LOOK_EVERY).await;
            let (dir, cluster) = (dir.clone(), client.cluster_id());
            // The watch of the disk reports one that fails.
            let Ok(free_bytes) = task::blocking(move || fs::available_bytes(&dir)).await else {
                continue;
            };
            if told.0 == cluster
                && free_bytes.abs_diff(told.1) < CHANGE_BYTES_MIN.max(free_bytes / 32)
            {
                continue;
            }
            match client
                .report_space(
                    &worker,
                    HostSpace {
                        host: host.clone(),
                        free_bytes,
                    },
                )
                .await
            {
                Ok(()) => told = (cluster, free_bytes),
                Err(error) => {
                    tracing::debug!(%error, "the servers do not know this host's free space");
                    time::sleep(pauses.pause()).await;
                }
            }
        }
    });
    reporting
}
