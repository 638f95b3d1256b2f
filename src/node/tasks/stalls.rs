//! Watches the progress of this node and of its followers. A leader that makes none hands
//! leadership over, whatever holds it up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::{
    domain::NodeId,
    env::task,
    node::{
        context::{ActiveNode, NodeContext},
        members,
    },
    raft::{Group, GroupStatus, Role},
};

/// A sync that takes longer is a stall. Even slow disks take less, and every stream waits for it.
const STALL: Duration = Duration::from_secs(5);
/// A disk that syncs within this time is not slow.
const FAST_MS: u64 = 100;
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A lag counts after so many looks in a row. A process that was suspended catches up sooner.
const STALLED_LOOKS: u32 = 4;
/// The leader names a member that has not answered for so long.
const SILENT: Duration = Duration::from_secs(5);

/// Watches as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let group = active.router.group();
        let (mut stalled_looks, mut led_for) = (0_u32, Duration::ZERO);
        let mut silent = BTreeSet::new();
        while context.stays_active(&active, LOOK_EVERY).await {
            stalled_looks = count_stall(group, stalled_looks);
            let status = group.status();
            if status.role != Role::Leader {
                led_for = Duration::ZERO;
                silent.clear();
                continue;
            }

            led_for += LOOK_EVERY;
            if led_for >= SILENT {
                name_silent_members(group, &status, &mut silent);
            }
            if let Some(to) = successor(group, &status, stalled_looks >= STALLED_LOOKS) {
                group.keep_leader_for(members::STAY);
                if group.transfer_leader(to).await.is_err() {
                    return;
                }
            }
        }
    });
}

/// Counts the looks in a row at which this node is stalled, and logs the beginning and the end.
fn count_stall(group: &Group, looks: u32) -> u32 {
    let lag = group.lag();
    if !lag.is_stalled {
        if looks >= STALLED_LOOKS {
            tracing::info!("this node keeps up with the cluster again");
        }
        return 0;
    }

    if looks == STALLED_LOOKS - 1 {
        tracing::info!(
            lag = ?lag.time,
            synced_index = group.wal().last_durable().map_or(0, |id| id.index),
            stored_index = group.view().stored_index(),
            "this node is behind the cluster, and not ready"
        );
    }
    looks.saturating_add(1)
}

/// The member that is to lead instead of this node, if this one holds the cluster up.
fn successor(group: &Group, status: &GroupStatus, is_stalled: bool) -> Option<NodeId> {
    let me = group.peers().identity().node;
    let other = |node| {
        status
            .member(node)
            .filter(|it| node != me && !it.is_stalled)
    };

    let stalled_for = group.wal().stalled_for();
    if stalled_for >= STALL {
        // Where all disks are slow, an election would only give them more to do.
        let own_ms = group.wal().sync_time().as_millis();
        let is_faster = |ms: u64| ms < FAST_MS || u128::from(ms) * 2 < own_ms;
        let to = members::best_voter(status, |it| {
            other(it).is_some_and(|it| is_faster(it.sync_ms))
        })?;
        tracing::warn!(?stalled_for, %to, "the disk under the log hangs, or is far slower than another member's; handing leadership over");
        return Some(to);
    }

    let to = members::best_voter(status, |it| is_stalled && other(it).is_some())?;
    tracing::warn!(lag = ?group.lag().time, %to, "this node does not store what is committed, probably because the disk under its state hangs; handing leadership over");
    Some(to)
}

/// Logs each member once when it falls silent, and once when it is back.
fn name_silent_members(group: &Group, status: &GroupStatus, silent: &mut BTreeSet<NodeId>) {
    silent.retain(|node| status.member(*node).is_some());
    let me = group.peers().identity().node;
    let nodes = status.members.iter().map(|it| it.member.node);
    for node in nodes.filter(|node| *node != me) {
        if group.has_answered(node, SILENT) {
            if silent.remove(&node) {
                tracing::info!(%node, "a member answers again");
            }
        } else if silent.insert(node) {
            let address = group.peers().peer_address(node).unwrap_or_default();
            tracing::info!(%node, address, "a member has not answered for {SILENT:?}");
        }
    }
}
