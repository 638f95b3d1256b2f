//! Compares the members' states while this node leads, and refills this node if it is the one that differs. Reports members
//! with another history.

use std::{sync::Arc, time::Duration};

use crate::{
    env::task,
    node::context::{ActiveNode, NodeContext},
    raft::{Role, StateVerdict},
    storage::identity::OldData,
};

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Compares as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let (mut reported, mut reported_fork) = (None, None);
        while context.stays_active(&active, LOOK_EVERY).await {
            let (group, me) = (active.router.group(), active.router.me());
            let fork = group.fork();
            if let Some(fork) = fork.as_ref().filter(|_| fork != reported_fork) {
                tracing::error!("{fork}");
            }
            reported_fork = fork;
            // IMPORTANT: a refill would remove the only copy of a history.
            if reported_fork.is_some() {
                continue;
            }
            let differs_at = if group.status().role == Role::Leader {
                let verdict = group.compare_states();
                if verdict != StateVerdict::Agreed && reported.as_ref() != Some(&verdict) {
                    report(&verdict, group.split());
                    reported = Some(verdict.clone());
                }
                match verdict {
                    StateVerdict::Differ { log_index, members } if members.contains(&me) => {
                        Some(log_index)
                    }
                    _ => None,
                }
            } else {
                group.told_to_differ()
            };
            if let Some(log_index) = differs_at {
                let why = format!(
                    "the state of {me} differs from that of a majority, from log index {log_index} or earlier on"
                );
                context.refill(&active, &why, OldData::Removed).await;
                return;
            }
        }
    });
}

fn report(verdict: &StateVerdict, split: Option<String>) {
    match verdict {
        StateVerdict::Agreed => {}
        StateVerdict::Differ { log_index, members } => {
            tracing::error!(
                log_index,
                ?members,
                "members differ from the majority's state, and will fetch their data again from \
                 the others"
            );
        }
        StateVerdict::Split { .. } => tracing::error!("{}", split.unwrap_or_default()),
    }
}
