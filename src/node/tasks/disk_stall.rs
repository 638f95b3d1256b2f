//! Hands leadership over when the leader's disk hangs: the others can commit without it for a while, but it must not go on
//! leading.

use std::{sync::Arc, time::Duration};

use crate::{
    env::task,
    node::{
        context::{ActiveNode, NodeContext},
        members,
    },
    raft::Role,
};

/// A sync that takes longer is a stall. Even slow disks take less, and every stream waits for it.
const STALL: Duration = Duration::from_secs(5);
/// A disk that syncs within this time is not slow.
const FAST_MS: u64 = 100;
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Checks the log of `active` as long as it runs, and hands leadership over when a sync hangs while it leads.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        while context.stays_active(&active, LOOK_EVERY).await {
            let group = active.router.group();
            let stalled_for = group.wal().stalled_for();
            let status = group.status();
            if stalled_for < STALL || status.role != Role::Leader {
                continue;
            }
            // Where all disks are slow, an election would only give them more to do.
            let own_ms = group.wal().sync_time().as_millis();
            let is_faster = |node| {
                let member = status.member(node).filter(|_| node != active.router.me());
                member.is_some_and(|member| {
                    member.sync_ms < FAST_MS || u128::from(member.sync_ms) * 2 < own_ms
                })
            };
            let Some(to) = members::best_voter(&status, is_faster) else {
                continue;
            };
            tracing::warn!(?stalled_for, %to, "the disk under the log hangs, or is far slower than another member's; handing leadership over");
            group.keep_leader_for(members::STAY);
            if group.transfer_leader(to).await.is_err() {
                return;
            }
        }
    });
}
