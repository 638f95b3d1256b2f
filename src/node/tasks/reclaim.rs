//! Returns the space of removed data to the file system when few writes arrive. Under load the regular snapshots do that.

use std::sync::Arc;

use crate::{
    env::{
        task,
        time::{self, Duration, Instant},
    },
    node::context::{ActiveNode, NodeContext},
    rules::Command,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often space is reclaimed beside writes, or after an attempt that has freed nothing.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
const PROPOSE_WITHIN: Duration = Duration::from_secs(5);
/// A log that grows by less between two looks is quiet.
const QUIET_BYTES_MAX: u64 = 128 << 10;

/// Looks for garbage as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let group = active.router.group();
        let mut logged_bytes = 0;
        // The garbage at the last attempt, and the time of that attempt or of the last regular snapshot.
        let mut tried_bytes = 0;
        let mut tried_at = Instant::now();
        let mut purged = None;
        while context.stays_active(&active, LOOK_EVERY).await {
            let before = std::mem::replace(&mut logged_bytes, group.wal().stats().synced_bytes);
            if std::mem::replace(&mut purged, group.wal().last_purged()) != purged {
                tried_at = Instant::now();
            }
            let is_overdue = tried_at.elapsed() >= AGAIN_AFTER;
            if !is_overdue && (group.is_reclaiming() || logged_bytes - before > QUIET_BYTES_MAX) {
                continue;
            }
            let store = group.view().store().clone();
            let garbage = task::blocking(move || store.garbage_bytes())
                .await
                .unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot see how much garbage the state has");
                    0
                });
            if garbage < context.config.segment_bytes / 2 {
                tried_bytes = 0;
            } else if garbage != tried_bytes || is_overdue {
                tried_bytes = garbage;
                tried_at = Instant::now();
                now(&active).await;
            }
        }
    });
}

/// Has a snapshot built, and the log purged up to it.
async fn now(active: &ActiveNode) {
    active.router.group().reclaim();
    // Raft builds no second snapshot of one log position, so an idle cluster needs an entry. This one changes nothing.
    let entry = active.router.propose(
        Command::CloseWriters(Vec::new()),
        time::deadline(PROPOSE_WITHIN),
    );
    if let Err(error) = Box::pin(entry).await {
        tracing::debug!(%error, "space is reclaimed after the next log entry");
    }
}

/// Replaces the log and the snapshot, because their files may be corrupt.
pub(super) async fn renew_log_and_snapshot(active: &ActiveNode) {
    if let Err(error) = active.router.group().wal().renew() {
        tracing::info!(%error, "the log is not renewed");
    }
    now(active).await;
}
