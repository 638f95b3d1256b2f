//! Gets a new state from the other members when RocksDB's tables are corrupt.

use std::{sync::Arc, time::Duration};

use crate::{
    domain::NodeId,
    env::task,
    node::{
        context::{ActiveNode, NodeContext, Phase},
        members,
    },
    raft::Role,
    storage::identity::OldData,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Watches for such corruption as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let group = active.router.group();
        while context.stays_active(&active, LOOK_EVERY).await {
            let store = group.view().store().clone();
            if store.corruption().of_tables.is_some()
                && let Err(error) = task::blocking(move || store.recheck_tables()).await
            {
                context.gate.close(&error.to_string());
                return;
            }
            let Some(why) = group.view().store().corruption().of_tables else {
                continue;
            };
            let healthy = healthy_voters(&active).await;
            if !context.is_still_active(&active) {
                continue;
            }

            // Other members refuse this one's snapshots, so it cannot help them to become healthy.
            let status = group.status();
            if status.role == Role::Leader {
                if let Some(to) = members::best_voter(&status, |it| healthy.contains(&it)) {
                    let _ = group.transfer_leader(to).await; // fails only when Raft has stopped
                }
                continue;
            }
            if !can_be_spared(&active, &healthy) {
                continue;
            }

            // IMPORTANT: the node must acknowledge nothing after it has noted what it gives up.
            context.set_phase(Phase::Stopping);
            group.stop().await;
            let why = format!("the database of the state is damaged: {why}");
            context.refill(&active, &why, OldData::SetAside).await;
        }
    });
}

/// Orders the refill of a node that such corruption has stopped already, as a failed compaction
/// does. The server then restarts itself instead of exiting.
pub(in crate::node) async fn after_failure(context: &NodeContext) {
    let Ok(active) = context.active() else {
        return;
    };
    let corruption = active.router.group().view().store().corruption();
    let Some(why) = corruption.of_tables else {
        return;
    };

    // IMPORTANT: the node must acknowledge nothing after it has noted what it gives up.
    context.gate.close(&why);
    if can_be_spared(&active, &healthy_voters(&active).await) {
        context.refill(&active, &why, OldData::SetAside).await;
    }
}

/// Whether the other voters that are healthy, and have this node's history, are a majority.
fn can_be_spared(active: &ActiveNode, healthy: &[NodeId]) -> bool {
    let group = active.router.group();
    let is_majority = 2 * healthy.len() > group.status().voters().count();
    is_majority && group.is_matched() && group.fork().is_none()
}

/// The other voters that report no problem.
async fn healthy_voters(active: &ActiveNode) -> Vec<NodeId> {
    let (group, links) = (active.router.group(), active.router.links());
    let with_address = |node| (node, group.peers().client_address(node).unwrap_or_default());
    let voters = group.status().voters().map(with_address).collect();
    links.healthy_others(active.identity, voters).await
}
