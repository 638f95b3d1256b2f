//! What a node does without a call: it follows the sizes of volumes, and clears what has ended.

use std::{convert::Infallible, time::Duration};

use anyhow::Result;
use dos_cluster::{domain::WorkerRef, pb::WorkerStat};
use tokio::time;

use super::{
    Node,
    copies::{LocalCopy, Present},
    publish::blocking,
    run::State,
};
use crate::{
    volume::{Holder, Volume},
    workers,
};

const TEND_EVERY: Duration = Duration::from_secs(1);
/// Copies without pods are looked at in every so many rounds, and in the first.
const COPIES_EVERY: u64 = 5;

impl Node {
    pub(super) async fn tend(&self) -> Infallible {
        let mut last_error = String::new();
        for round in 0..=u64::MAX {
            for worker in self.known() {
                if let Err(error) = self.follow_size(&worker) {
                    tracing::warn!(%worker, "cannot change the size: {error:#}");
                }
            }
            if round % COPIES_EVERY == 0 || self.known().iter().any(|it| self.has_ended(it)) {
                let error = self
                    .clear()
                    .await
                    .map_or_else(|it| format!("{it:#}"), |()| String::new());
                if !error.is_empty() && error != last_error {
                    tracing::warn!("cannot clear what has ended: {error}");
                }
                last_error = error;
            }
            time::sleep(TEND_EVERY).await;
        }
        unreachable!("the rounds do not end")
    }

    fn follow_size(&self, worker: &WorkerRef) -> Result<()> {
        if let Some(volume) = self.persistent_volume(worker)
            && self.try_lock(worker).is_some_and(|slot| slot.is_some())
        {
            self.copy(worker)
                .set_size(Volume::try_from(&*volume)?.bytes)?;
        }
        Ok(())
    }

    /// Looks at each volume that has a directory, but no `run`. One that fails holds up no other.
    async fn clear(&self) -> Result<()> {
        // This call keeps the servers' addresses known, which a new `run` needs if DNS is lost together with a node.
        let mut outcome = self.cluster.status().await.map(drop).map_err(Into::into);
        for worker in LocalCopy::list(&self.options.copies_dir)? {
            let Some(mut slot) = self.try_lock(&worker) else {
                continue;
            };
            slot.take_if(|run| matches!(run.state(), State::Ended(_)));
            if slot.is_none() {
                outcome = outcome.and(
                    self.clear_one(&worker)
                        .await
                        .map_err(|it| it.context(worker)),
                );
            } else {
                outcome = outcome.and(self.copy(&worker).touch().map_err(Into::into));
            }
        }
        outcome
    }

    /// Frees the lease that a `run` of this node has left when it was killed, before the controller takes the node for lost. Only with
    /// the volume's empty slot. Returns the worker.
    pub(super) async fn free_own_lease(&self, worker: &WorkerRef) -> Result<Option<WorkerStat>> {
        let stat = workers(&self.cluster, Some(&worker.job))
            .await?
            .remove(worker);
        if let Some(holder) = Holder::of(stat.as_ref()).filter(|it| it.node == self.options.name) {
            self.cluster
                .free_lease(worker, holder.revision, &self.options.name)
                .await?;
        }
        Ok(stat)
    }

    fn has_ended(&self, worker: &WorkerRef) -> bool {
        self.try_lock(worker).is_some_and(|slot| {
            slot.as_ref()
                .is_some_and(|run| matches!(run.state(), State::Ended(_)))
        })
    }

    async fn clear_one(&self, worker: &WorkerRef) -> Result<()> {
        let stat = self.free_own_lease(worker).await?;
        let (copy, cluster) = (self.copy(worker), self.cluster.status().await?.cluster_id);
        let present = Present {
            cluster: &cluster,
            worker: stat.as_ref(),
            has_volume: self.persistent_volume(worker).is_some(),
        };
        let is_spent = match copy.note()? {
            Some((note, age)) => note.is_spent(
                &present,
                age.min(copy.untouched_for()?) >= self.options.keep_copies,
            ),
            // It may be a part of a restore, with which the kubelet's next try goes on.
            None => {
                let has_moved =
                    Holder::of(stat.as_ref()).is_some_and(|it| it.node != self.options.name);
                has_moved
                    || !present.has_volume
                    || copy.untouched_for()? >= self.options.keep_copies
            }
        };
        if is_spent {
            blocking(move || copy.remove()).await?;
            tracing::info!(%worker, "removed the local copy");
        }
        Ok(())
    }
}
