//! Gets a new state from the other members when RocksDB's tables are corrupt.

use std::{sync::Arc, time::Duration};

use crate::{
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
            if !can_be_spared(&active).await || !context.is_still_active(&active) {
                continue;
            }

            let status = group.status();
            if status.role == Role::Leader {
                if let Some(to) = members::successor(&status, active.router.me()) {
                    let _ = group.transfer_leader(to).await; // fails only when Raft has stopped
                }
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
    if can_be_spared(&active).await {
        context.refill(&active, &why, OldData::SetAside).await;
    }
}

/// Whether the other voters that are healthy, and have this node's history, are a majority.
async fn can_be_spared(active: &ActiveNode) -> bool {
    let group = active.router.group();
    let voters: Vec<_> = group.status().voters().collect();
    let mut healthy = 0;
    for node in voters.iter().filter(|it| **it != active.router.me()) {
        let address = group.peers().client_address(*node).unwrap_or_default();
        let links = active.router.links();
        healthy += usize::from(
            links
                .is_healthy(active.identity.cluster, *node, &address)
                .await,
        );
    }
    2 * healthy > voters.len() && group.is_matched() && group.fork().is_none()
}
