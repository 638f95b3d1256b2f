//! Wakes tasks when the leader, the term or the membership changes.
//!
//! openraft's server metrics also change with every message from the leader. One task filters
//! those changes out, so that an append does not wake all the others.

use openraft::{async_runtime::WatchReceiver, metrics::RaftServerMetrics};
use tokio::sync::watch;

use super::RaftHandle;
use crate::env::task;

/// The receiver closes when Raft has stopped.
pub(super) fn start(raft: &RaftHandle) -> watch::Receiver<()> {
    let mut metrics = raft.server_metrics();
    let (changed, changes) = watch::channel(());
    task::spawn(async move {
        let mut known = None;
        loop {
            let now = Some(RaftServerMetrics {
                last_leader_contact: None,
                ..metrics.borrow_watched().clone()
            });
            if now != known {
                known = now;
                changed.send_replace(());
            }
            if metrics.changed().await.is_err() {
                return;
            }
        }
    });
    changes
}
