//! Gets a new state from the other members when RocksDB's tables are corrupt.

use std::{sync::Arc, time::Duration};

use crate::{
    domain::NodeId,
    env::{task, time},
    node::{
        context::{ActiveNode, NodeContext, Phase},
        links::Others,
        members,
    },
    raft::Role,
    storage::identity::OldData,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a failed node waits for a refill that is just being ordered.
const ORDERED_WITHIN: Duration = Duration::from_secs(30);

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
            let others = other_voters(&active).await;
            if !context.is_still_active(&active) {
                continue;
            }

            // Other members refuse this one's snapshots, so it cannot help them to become healthy.
            let status = group.status();
            if status.role == Role::Leader {
                if let Some(to) = members::best_voter(&status, |it| others.healthy.contains(&it)) {
                    let _ = group.transfer_leader(to, "its state is corrupt").await; // fails only when Raft has stopped
                }
                continue;
            }
            if !can_be_spared(&active, &others) {
                continue;
            }

            // IMPORTANT: the node must acknowledge nothing after it has noted what it gives up.
            context.set_phase(Phase::Stopping);
            group.stop().await;
            let why = format!("the database of the state is corrupt: {why}");
            context.refill(&active, &why, OldData::SetAside).await;
        }
    });
}

/// Orders the refill of a node that such corruption has stopped already, as a failed compaction
/// does. The server then restarts itself instead of exiting.
pub(in crate::node) async fn after_failure(context: &NodeContext) {
    let Ok(active) = context.active() else {
        // The watch may have found the corruption first. The process must outlive its order.
        let mut phase = context.watch_phase();
        let ordered = phase.wait_for(|it| !matches!(it, Phase::Stopping));
        time::timeout(ORDERED_WITHIN, ordered).await.ok();
        return;
    };
    let corruption = active.router.group().view().store().corruption();
    let Some(why) = corruption.of_tables else {
        return;
    };

    // IMPORTANT: the node must acknowledge nothing after it has noted what it gives up.
    context.gate.close(&why);
    if can_be_spared(&active, &other_voters(&active).await) {
        context.refill(&active, &why, OldData::SetAside).await;
    }
}

/// Whether this node has the others' history, and they are a majority without it.
fn can_be_spared(active: &ActiveNode, others: &Others) -> bool {
    let group = active.router.group();
    let is_majority = 2 * staying(active.identity.node, others) > group.status().voters().count();
    is_majority && group.is_matched() && group.fork().is_none()
}

/// How many other voters go on committing during a refill of `me`. Members with corrupt tables
/// would otherwise wait for each other, so they take turns by their ids, while one is healthy.
fn staying(me: NodeId, others: &Others) -> usize {
    let is_first = !others.healthy.is_empty() && others.corrupt.iter().all(|it| me < *it);
    others.healthy.len() + if is_first { others.corrupt.len() } else { 0 }
}

async fn other_voters(active: &ActiveNode) -> Others {
    let (group, links) = (active.router.group(), active.router.links());
    let with_address = |node| (node, group.peers().client_address(node).unwrap_or_default());
    let voters = group.status().voters().map(with_address).collect();
    links.survey(active.identity, voters).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_members_with_corrupt_tables_only_one_is_spared_and_only_beside_a_healthy_one() {
        let others = |healthy: &[u64], corrupt: &[u64]| Others {
            healthy: healthy.iter().copied().map(NodeId).collect(),
            corrupt: corrupt.iter().copied().map(NodeId).collect(),
        };
        assert_eq!(staying(NodeId(2), &others(&[1], &[3])), 2);
        assert_eq!(staying(NodeId(3), &others(&[1], &[2])), 1);
        assert_eq!(staying(NodeId(1), &others(&[], &[2, 3])), 0);
    }
}
