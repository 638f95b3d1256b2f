//! Decides whether a cluster that lacks a directory's worker, epoch or bytes has gone back, so that the directory is the only current
//! copy. The other explanations are a worker that was removed or replaced, and a wrong cluster.

use std::path::Path;

use crate::{
    client::{
        Client, ClientError, Effect, Floor, Tried,
        identity::{ADOPT_FILE, Provenance, cluster_id},
        mirror,
    },
    codec::wire,
    domain::{
        CheckpointId, Epoch, JournalRef, Offset, Rejected, WorkerRef, takeover::FIRST_OPEN,
        token::EPOCHS_SKIPPED,
    },
};

/// The cause of [`Doubt::Abandoned`].
pub(crate) const ABANDONED: &str = "the cluster was restored to an earlier state on purpose, and this directory may have later changes";

/// What a cluster knows of a worker.
#[derive(Debug, Clone, Default)]
pub(crate) struct InCluster {
    pub(crate) cluster: String,
    /// The epoch of a new worker: above those of all removed ones, and far above after a recovery. 0 from an earlier release.
    first_epoch: u64,
    /// The operator has given up the changes of smaller epochs, by restoring the cluster to an earlier state.
    abandoned_below: Epoch,
    /// Whether that was the cluster's last restore.
    is_chosen_state: bool,
    /// `None`: the worker is unknown.
    pub(crate) epoch: Option<Epoch>,
    /// The epoch that an open has put in place of `epoch` in a restored cluster, without a takeover.
    pub(super) reopened_as: Option<Epoch>,
    pub(super) bytes: u64,
    pub(super) checkpoints: Vec<CheckpointId>,
    /// Whether the worker was only registered, and has written nothing.
    is_blank: bool,
    /// Whether the last takeover was this directory's.
    pub(crate) is_ours: bool,
    /// Whether it is a worker of `run`, and what its hosts have reported.
    is_of_run: bool,
    pub(crate) copies: crate::pb::Copies,
    /// The newest checkpoint, or takeover by somebody else.
    active_at_unix_ms: u64,
}

/// A journal in the cluster.
pub(super) struct There {
    pub(super) tail: Offset,
    /// The end of what took the place of its beginning, and where its own bytes go on.
    pub(super) base_end: Offset,
    pub(super) own_from: Offset,
}

impl There {
    pub(super) async fn find(client: &Client, journal: &JournalRef) -> Result<Self, ClientError> {
        let stat = mirror::stat(client, journal).await?.stat;
        let stat = stat.unwrap_or_default();
        let folded = stat.folded.unwrap_or_default();
        Ok(Self {
            tail: Offset(stat.tail),
            base_end: Offset(folded.base_end),
            own_from: Offset(folded.own_from),
        })
    }
}

/// Why a directory is not taken for the worker's current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    Abandoned,
    OtherCluster,
    Removed,
    Fenced,
    UsedSince,
}

impl InCluster {
    /// Asks the cluster. `by` is how the directory signs its takeovers.
    pub(crate) async fn ask(
        client: &Client,
        worker: &WorkerRef,
        by: &str,
    ) -> Result<Self, ClientError> {
        let floor = Floor::Linearizable;
        let listed = match client.list_workers(Some(&worker.job), floor).await {
            Err(error) if error.rejected().is_some() => client.list_workers(None, floor).await?,
            listed => listed?,
        };
        let cluster = cluster_id(client)
            .await
            .ok_or_else(|| ClientError::NotReady {
                what: "read the id of the cluster".into(),
                reason: "no member of the cluster answered".into(),
                tried: Tried::default(),
                effect: Effect::None,
            })?;
        let mut found = Self {
            cluster,
            first_epoch: listed.first_epoch,
            abandoned_below: Epoch(listed.abandoned_below_epoch),
            is_chosen_state: listed.is_of_chosen_state(),
            ..Self::default()
        };
        let wanted = Some(wire::worker_to_pb(worker));
        let Some(stat) = listed
            .workers
            .into_iter()
            .find(|stat| stat.worker == wanted)
        else {
            return Ok(found);
        };
        found.is_of_run = stat.is_program();
        let takeover = stat.succession.unwrap_or_default();
        {
            found.copies = stat
                .lease
                .and_then(|lease| lease.copies)
                .unwrap_or_default();
        }
        found.epoch = Some(Epoch(stat.lost_epoch.unwrap_or(stat.epoch)));
        found.reopened_as = stat.lost_epoch.map(|_| Epoch(stat.epoch));
        found.bytes = stat.bytes;
        found.is_blank = takeover.by == FIRST_OPEN && stat.bytes == 0;
        found.is_ours = takeover.by == by;
        if !found.is_ours && !found.is_blank {
            found.active_at_unix_ms = takeover.at_unix_ms;
        }
        let listed = client.list_checkpoints(&worker.job, Some(worker), floor);
        for stat in listed.await?.checkpoints {
            found.active_at_unix_ms = found.active_at_unix_ms.max(stat.at_unix_ms);
            found
                .checkpoints
                .extend(wire::checkpoint_id_from_pb(stat.id));
        }
        Ok(found)
    }

    /// Refuses a directory with the epoch `held`, unless the cluster went back.
    pub(super) async fn check(
        &self,
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
        held: Epoch,
        provenance: &Provenance,
    ) -> Result<(), ClientError> {
        let Some(doubt) = self.doubt(held, provenance) else {
            return Ok(());
        };
        if self.epoch > Some(held) && doubt != Doubt::Abandoned {
            // The cluster's own refusal says who took over.
            client.open_worker(worker, Some(held)).await?;
        }
        let why = match doubt {
            Doubt::Abandoned => format!(
                "{ABANDONED}. To go on with that state, move the directory aside and restore the \
                 worker"
            ),
            Doubt::OtherCluster => format!(
                "the directory was used with cluster {}, but the endpoints lead to cluster {}",
                provenance.cluster.as_deref().unwrap_or_default(),
                self.cluster
            ),
            Doubt::Removed => "it was removed, or the endpoints lead to another cluster".into(),
            Doubt::Fenced | Doubt::UsedSince => format!(
                "it has changes that the cluster lacks, but they may be outdated: since the \
                 directory was last used, worker {worker} was restored or made a checkpoint \
                 (unless a clock is wrong)"
            ),
        };
        let next = how_to_adopt(directory);
        Err(match self.epoch {
            None => ClientError::NoSuchWorker {
                worker: worker.clone(),
                there: format!("{why}; {next}"),
                rejected: Box::new(Rejected::UnknownWorker {
                    worker: worker.clone(),
                }),
            },
            Some(_) => ClientError::unusable(directory, why, next),
        })
    }

    /// Whether the cluster was restored or recovered, and the worker has not gone on since.
    pub(crate) fn is_restored(&self) -> bool {
        let era = Epoch(self.first_epoch).era();
        era > 0 && (self.is_blank || self.epoch.is_none_or(|epoch| epoch.era() < era))
    }

    /// Whether the operator has given up what a directory with this epoch has beyond the cluster.
    pub(crate) fn has_abandoned(&self, held: Epoch, provenance: &Provenance) -> bool {
        // An old backup does not know the epochs of the clusters that were restored or recovered after it.
        let is_of_other = provenance
            .cluster
            .as_ref()
            .is_some_and(|it| *it != self.cluster);
        held < self.abandoned_below
            || self.is_chosen_state && is_of_other && Some(held) > self.epoch
    }

    pub(crate) fn doubt(&self, held: Epoch, provenance: &Provenance) -> Option<Doubt> {
        if self.has_abandoned(held, provenance) {
            return Some(Doubt::Abandoned);
        }
        let is_same = provenance.cluster.as_ref().map(|id| *id == self.cluster);
        // Only `recover` and `backup restore` give a cluster a new id, and both skip epochs.
        if is_same == Some(false) && (1..EPOCHS_SKIPPED).contains(&self.first_epoch) {
            return Some(Doubt::OtherCluster);
        }
        let is_newer = self.epoch > Some(held) && !self.is_ours;
        if self.epoch.is_none() || (is_newer && self.is_blank) {
            let is_lost = match is_same {
                Some(true) => (1..=held.0).contains(&self.first_epoch),
                _ => self.first_epoch >= EPOCHS_SKIPPED,
            };
            return (!is_lost).then_some(Doubt::Removed);
        }
        if is_newer {
            return Some(Doubt::Fenced);
        }
        // Every host of `run` takes the worker over before it writes, so the epoch tells whether one has.
        if self.is_of_run && is_same == Some(false) {
            return (!self.is_restored() && !self.is_ours).then_some(Doubt::UsedSince);
        }
        // Clocks only ever add a refusal to what epochs and offsets say.
        let current_at = provenance.current_at_unix_ms;
        let is_used = current_at.is_some_and(|at| self.active_at_unix_ms > at);
        is_used.then_some(Doubt::UsedSince)
    }
}

/// The advice for a directory that may be the better copy.
pub(super) fn how_to_adopt(directory: &Path) -> String {
    format!(
        "if the directory has the files that you want to keep, create the empty file {} and start \
         the worker again: the directory's files then replace the cluster's",
        directory.join(ADOPT_FILE).display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chosen_state_also_holds_against_the_epochs_of_a_cluster_that_was_restored_before() {
        const FIRST: u64 = EPOCHS_SKIPPED + 100_000;
        for (used_with, is_chosen_state, doubt) in [
            ("lost", true, Some(Doubt::Abandoned)),
            ("lost", false, None),
            ("new", true, None),
        ] {
            let found = InCluster {
                cluster: "new".into(),
                first_epoch: FIRST,
                abandoned_below: Epoch(FIRST),
                is_chosen_state,
                epoch: Some(Epoch(1)),
                ..InCluster::default()
            };
            let provenance = Provenance {
                cluster: Some(used_with.into()),
                ..Provenance::default()
            };
            assert_eq!(
                found.doubt(Epoch(FIRST + 9), &provenance),
                doubt,
                "{found:?}"
            );
        }
    }

    #[test]
    fn only_a_cluster_that_went_back_gets_the_files() {
        const RECOVERED: u64 = EPOCHS_SKIPPED + 1;
        let provenance = Provenance {
            cluster: Some("own".into()),
            current_at_unix_ms: Some(100),
            ..Provenance::default()
        };
        for (cluster, first_epoch, epoch, active_at_unix_ms, doubt) in [
            ("own", 1, Some(3), 99, None),
            ("own", 1, Some(2), 99, None),
            ("own", 3, None, 0, None),
            ("new", RECOVERED, Some(2), 99, None),
            ("new", RECOVERED, None, 0, None),
            ("new", 0, Some(3), 99, None),
            ("own", 4, None, 0, Some(Doubt::Removed)),
            ("own", RECOVERED, None, 0, Some(Doubt::Removed)),
            ("own", 0, None, 0, Some(Doubt::Removed)),
            ("new", 1, None, 0, Some(Doubt::OtherCluster)),
            ("new", 1, Some(3), 99, Some(Doubt::OtherCluster)),
            ("new", RECOVERED, Some(4), 99, Some(Doubt::Fenced)),
            ("own", 1, Some(2), 101, Some(Doubt::UsedSince)),
        ] {
            let mut found = InCluster {
                cluster: cluster.into(),
                first_epoch,
                epoch: epoch.map(Epoch),
                active_at_unix_ms,
                ..InCluster::default()
            };
            assert_eq!(found.doubt(Epoch(3), &provenance), doubt, "{found:?}");
            // A crash may come between the directory's takeover and the write of its new epoch.
            found.is_ours = true;
            assert_ne!(found.doubt(Epoch(3), &provenance), Some(Doubt::Fenced));
        }
    }
}
