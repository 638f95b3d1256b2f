//! Drops the old checkpoints that keep a compaction waiting or need released bytes, while a job or the disks are short of space.

use super::{Keeper, ROUND_EVERY};
use crate::{
    node::tasks::all_workers,
    rules::{Command, Expire},
};

pub(super) async fn run(keeper: Keeper) {
    while keeper.rest(ROUND_EVERY).await {
        let (is_short, budgets) = (keeper.is_short_of_space(), &keeper.active.budgets);
        let jobs = budgets.that_must_shrink();
        if !is_short && jobs.is_empty() || !keeper.leads() {
            continue;
        }

        let mut found = Vec::new();
        all_workers::for_each(keeper.view(), |state, worker| {
            if (is_short || jobs.contains(&worker.name.job))
                && !state.yielding_checkpoints(worker).is_empty()
            {
                found.push((worker.id, worker.name.clone()));
            }
        })
        .await;
        for (id, worker) in found {
            let expire = Expire {
                workers: vec![id],
                at_unix_ms: keeper.group().time_reached(),
                for_compaction: true,
            };
            match keeper.propose(Command::Expire(expire)).await {
                Ok(()) => {
                    tracing::info!(%worker, "space is short: checkpoints before the recovery line were dropped to free some")
                }
                Err(error) => tracing::debug!(%worker, %error, "old checkpoints stay for now"),
            }
        }
    }
}
