//! Says what to do when the cluster has had no leader, or its leader no majority, for long.

use std::{sync::Arc, time::Duration};

use crate::{
    env::{task, time::Instant},
    node::context::{ActiveNode, NodeContext},
    raft::GroupStatus,
};

/// No election takes this long, even on a busy machine.
const LONG: Duration = Duration::from_secs(30);
/// The same for a node that others say has no place any more: they have told it at its start.
const OUTCAST: Duration = Duration::from_secs(3);
/// How long a majority may take to acknowledge its leader, with slow disks.
const SYNCED_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often it is said again: logs are rotated.
const REMIND_EVERY: Duration = Duration::from_mins(10);

fn has_quorum(status: &GroupStatus) -> bool {
    let silence = Duration::from_millis(status.quorum_acknowledged_ms.unwrap_or(0));
    status.leader.is_some() && silence < SYNCED_WITHIN
}

/// Watches the group of `active` as long as it runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let group = active.router.group();
        // Only the time that this task has watched counts. A process that was suspended knows
        // nothing about the other members during its pause.
        let mut watched = Duration::ZERO;
        let mut said: Option<Instant> = None;
        while context.stays_active(&active, LOOK_EVERY).await {
            // An init that has not finished says so itself.
            if has_quorum(&group.status()) || group.wal().is_pristine() {
                (watched, said) = (Duration::ZERO, None);
                continue;
            }

            watched += LOOK_EVERY;
            let is_due = said.is_none_or(|said| said.elapsed() >= REMIND_EVERY);
            let is_outcast = group.peers().outcast().is_some() && watched >= OUTCAST;
            if watched < LONG && !is_outcast || !is_due {
                continue;
            }
            said = Some(Instant::now());
            let missing = context.links.who_is_missing(group).await;
            if let Some(outcast) = missing.outcast {
                tracing::error!("{outcast}");
                continue;
            }
            if missing.has_majority {
                tracing::warn!("nothing could be written for {LONG:?}: {missing}");
                continue;
            }
            tracing::warn!(
                "no majority of the members for {LONG:?}, so nothing can be written: {missing}; \
                 start them. If all members have new addresses, start one at its old address, and \
                 it tells the others. If the missing members are lost for good, stop this node \
                 and run `dos-cluster recover --data-dir {}`, which makes a new cluster from this \
                 node's data, and says what may be lost",
                context.config.data_dir.display()
            );
        }
    });
}
