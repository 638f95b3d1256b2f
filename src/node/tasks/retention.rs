//! Drops what jobs keep no longer: checkpoints that are too old or too many, retired workers, and released bytes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::all_workers;
use crate::{
    domain::{JournalId, Offset, WorkerId},
    env::{task, time::Instant},
    node::context::{ActiveNode, NodeContext},
    raft::{Role, StateView},
    rules::{Command, Expire, FreeReleased},
};

const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Most workers in one command: each may have a thousand journals and checkpoints.
const EXPIRED_AT_ONCE: usize = 16;
/// Most journals in one command.
const FREED_AT_ONCE: usize = 256;
const EXPIRE_WITHIN: Duration = Duration::from_secs(5);

/// Looks for what has expired as long as `active` runs, while it leads.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let mut freeable = Vec::new();
        while context.stays_active(&active, LOOK_EVERY).await {
            // Uploads and copies have had the time since the last look to read these bytes.
            let due = std::mem::take(&mut freeable);
            if active.router.group().status().role != Role::Leader {
                continue;
            }
            let now = active.router.group().time_reached();
            let expired;
            (expired, freeable) = look(active.router.group().view(), now).await;

            let frees = due.chunks(FREED_AT_ONCE).map(|some| {
                Command::FreeReleased(FreeReleased(BTreeMap::from_iter(some.to_vec())))
            });
            let expires = expired.chunks(EXPIRED_AT_ONCE).map(|workers| {
                Command::Expire(Expire {
                    workers: workers.to_vec(),
                    at_unix_ms: now,
                    for_compaction: false,
                })
            });
            for command in Vec::from_iter(frees.chain(expires)) {
                let until = Instant::now() + EXPIRE_WITHIN;
                if let Err(error) = active.router.propose(command, until).await {
                    tracing::debug!(%error, "what has expired stays for now");
                    break;
                }
            }
            freeable.retain(|it| due.binary_search(it).is_err());
        }
    });
}

/// The workers that have something to drop, and the sorted ends of the bytes that can be freed.
async fn look(view: &StateView, now_unix_ms: u64) -> (Vec<WorkerId>, Vec<(JournalId, Offset)>) {
    let (mut expired, mut freeable) = (Vec::new(), Vec::new());
    all_workers::for_each(view, |state, worker| {
        if state.has_expired(worker, now_unix_ms) {
            expired.push(worker.id);
        }
        freeable.extend(state.freeable(worker));
    })
    .await;
    freeable.sort_unstable();
    (expired, freeable)
}
