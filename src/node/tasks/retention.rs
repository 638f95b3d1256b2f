//! Drops what jobs keep no longer: checkpoints that are too old or too many, and retired workers.

use std::{sync::Arc, time::Duration};

use super::all_workers;
use crate::{
    domain::WorkerId,
    env::{task, time::Instant},
    node::context::{ActiveNode, NodeContext},
    raft::{Role, StateView},
    rules::{Command, Expire},
};

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Most workers in one command: each may have a thousand journals and checkpoints.
const EXPIRED_AT_ONCE: usize = 16;
const EXPIRE_WITHIN: Duration = Duration::from_secs(5);

/// Looks for what has expired as long as `active` runs, while it leads.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        while context.stays_active(&active, LOOK_EVERY).await {
            if active.router.group().status().role != Role::Leader {
                continue;
            }
            let now = active.router.group().time_reached();
            let expired = expired(active.router.group().view(), now).await;
            for workers in expired.chunks(EXPIRED_AT_ONCE) {
                let expire = Command::Expire(Expire {
                    workers: workers.to_vec(),
                    at_unix_ms: now,
                    for_compaction: false,
                });
                let until = Instant::now() + EXPIRE_WITHIN;
                if let Err(error) = active.router.propose(expire, until).await {
                    tracing::debug!(%error, "what has expired stays for now");
                    break;
                }
            }
        }
    });
}

/// The workers that have something to drop.
async fn expired(view: &StateView, now_unix_ms: u64) -> Vec<WorkerId> {
    let mut expired = Vec::new();
    all_workers::for_each(view, |state, worker| {
        if state.has_expired(worker, now_unix_ms) {
            expired.push(worker.id);
        }
    })
    .await;
    expired
}
