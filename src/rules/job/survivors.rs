//! What a restored or recovered cluster does about workers that have outlived the lost cluster.
//!
//! Such a worker believes in writes and checkpoints that this cluster may lack. Its epoch is
//! therefore fenced, with one exception: the worker may continue a journal at an offset that it
//! names, which leaves no gap. A `JournaledDir` uploads its local journal in that way, and so keeps
//! its epoch. Every other worker needs a new epoch, from a rollback, a takeover or an open.
//!
//! If the operator has chosen an earlier state, there is no exception, and only a takeover helps.

use super::{Discard, discards::following, has};
use crate::{
    domain::{
        CheckpointId, Epoch, JobName, JournalKind, Rejected, TakeoverInfo, WorkerId, wire::message,
    },
    pb,
    rules::{OpenJournal, State, StoreChange, Worker},
};

/// A job's record of the last restore or recovery of its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterRestore {
    /// What a fenced survivor is told.
    by: TakeoverInfo,
    /// The newest checkpoint of any worker at that time. `None` once the line has passed it.
    newest: Option<CheckpointId>,
    /// Sorted by worker.
    survivors: Vec<Survivor>,
}

/// A worker of the lost cluster. Its epochs count until the worker is taken over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Survivor {
    worker: WorkerId,
    /// Its epoch in the restored data.
    lost_epoch: Epoch,
    /// The epoch that an open has given it instead.
    reopened_as: Option<Epoch>,
    /// Under any epoch, it has continued an ops journal at an offset that it named.
    has_continued: bool,
}

impl State {
    /// The part of [`FencePast`](crate::rules::FencePast) that concerns one job.
    pub(in crate::rules) fn fence_job_past(
        &mut self,
        job: &JobName,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let workers = self.workers_of(job).filter(|it| !it.is_program());
        let (mut survivors, mut newest) = (Vec::new(), self.line_id(job));
        for worker in workers {
            newest = newest.max(worker.newest_checkpoint().map(|it| it.id));
            survivors.push(Survivor {
                worker: worker.id,
                lost_epoch: worker.epoch,
                reopened_as: None,
                has_continued: false,
            });
        }
        survivors.sort_by_key(|it| it.worker);
        if survivors.is_empty() && self.jobs[job].recovery.is_none() {
            return;
        }

        self.change_recovery(job, changes, |it| {
            // Nobody may join the lost cluster's last rollback, whose rollback epoch is used up.
            it.rollback = None;
            it.fenced.clear();
            it.cluster_restore = Some(ClusterRestore {
                by: by.clone(),
                newest,
                survivors,
            });
        });
    }

    /// A worker's place among the survivors, even if it was taken over since.
    fn listed_survivor(&self, worker: &Worker) -> Option<(&ClusterRestore, usize)> {
        let restore = self.recovery(&worker.name.job).cluster_restore.as_ref()?;
        let survivors = &restore.survivors;
        let nth = survivors.binary_search_by_key(&worker.id, |it| it.worker);
        Some((restore, nth.ok()?))
    }

    fn survivor(&self, worker: &Worker) -> Option<(&ClusterRestore, usize)> {
        self.listed_survivor(worker).filter(|(restore, nth)| {
            let it = restore.survivors[*nth];
            it.reopened_as.unwrap_or(it.lost_epoch) == worker.epoch
        })
    }

    fn change_survivors(
        &mut self,
        job: &JobName,
        changes: &mut Vec<StoreChange>,
        change: impl FnOnce(&mut Vec<Survivor>),
    ) {
        self.change_recovery(job, changes, |it| {
            if let Some(restore) = &mut it.cluster_restore {
                change(&mut restore.survivors);
            }
        });
    }

    /// Refuses every epoch but the worker's current one, and that too if it is the lost cluster's.
    pub(in crate::rules) fn fence_lost(
        &self,
        worker: &Worker,
        held: Epoch,
    ) -> Result<(), Rejected> {
        worker.fence(held)?;
        match self.survivor(worker) {
            Some((restore, nth)) if restore.survivors[nth].lost_epoch == held => {
                Err(Rejected::EpochFenced {
                    worker: worker.name.clone(),
                    held,
                    current: self.counters.first_epoch,
                    succession: restore.by.clone(),
                })
            }
            _ => Ok(()),
        }
    }

    /// The same for the open of a journal, unless the caller compares the journal's end with its
    /// own. A stream that reconnects names its writer, and compares the end by itself. Neither may
    /// upload changes that the operator has abandoned.
    pub(in crate::rules) fn fence_open(
        &self,
        worker: &Worker,
        open: &OpenJournal,
    ) -> Result<(), Rejected> {
        let compares = open.expected.is_some() || open.expected_writer.is_some();
        match compares && open.epoch >= self.counters.abandoned_below {
            true => worker.fence(open.epoch)?,
            false => self.fence_lost(worker, open.epoch)?,
        }
        match worker.is_abandoned {
            true => Err(Rejected::Abandoned {
                worker: worker.name.clone(),
            }),
            false => Ok(()),
        }
    }

    /// Follows an accepted open. A worker that continues its ops journal has all its files.
    pub(in crate::rules) fn note_journal_opened(
        &mut self,
        id: WorkerId,
        open: &OpenJournal,
        changes: &mut Vec<StoreChange>,
    ) {
        if open.kind != JournalKind::Ops || open.expected.is_none() {
            return;
        }
        let (worker, job) = (&self.workers[&id], &open.journal.owner.job);
        // A directory that crashes before it has stored its new epoch needs the entry again.
        if let Some((restore, nth)) = self.survivor(worker)
            && restore.survivors[nth].reopened_as.is_none()
        {
            self.forget_survivor(id, changes);
        } else if let Some((restore, nth)) = self.listed_survivor(worker)
            && !restore.survivors[nth].has_continued
            && self.needs_consent()
        {
            self.change_survivors(job, changes, |it| it[nth].has_continued = true);
        }
    }

    /// Notes that this cluster has all that a worker wrote to the lost one.
    pub(in crate::rules) fn forget_survivor(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        if let Some((_, nth)) = self.listed_survivor(worker) {
            self.change_survivors(&worker.name.job.clone(), changes, |it| {
                it.remove(nth);
            });
        }
    }

    /// Replaces an epoch of the lost cluster, for a caller that asks for the worker's epoch. That
    /// is no takeover: the caller may be the start script of the surviving worker.
    pub(in crate::rules) fn reopen_survivor(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&id];
        let Some((restore, nth)) = self.survivor(worker) else {
            return;
        };
        if restore.survivors[nth].reopened_as.is_some() {
            return;
        }

        let (job, epoch) = (worker.name.job.clone(), self.counters.first_epoch);
        self.worker_mut(id).epoch = epoch;
        changes.push(StoreChange::Worker(id));
        self.change_survivors(&job, changes, |it| it[nth].reopened_as = Some(epoch));
    }

    /// Fences a worker for a stop. That is no takeover either, so a survivor stays one.
    pub(super) fn fence_keeping_survivor(
        &mut self,
        id: WorkerId,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let nth = self.survivor(&self.workers[&id]).map(|it| it.1);
        self.fence_worker(id, by.clone(), changes);
        if let Some(nth) = nth.filter(|_| self.records_choices()) {
            let (job, epoch) = (self.workers[&id].name.job.clone(), self.workers[&id].epoch);
            self.change_survivors(&job, changes, |it| it[nth].reopened_as = Some(epoch));
        }
    }

    /// The epoch that an open or a stop has replaced, unless the worker was taken over since.
    pub(crate) fn lost_epoch(&self, worker: &Worker) -> Option<Epoch> {
        let (restore, nth) = self.survivor(worker)?;
        let it = restore.survivors[nth];
        it.reopened_as.map(|_| it.lost_epoch)
    }

    /// Whether a lost cluster may have had checkpoints between these two, which this cluster lacks.
    /// The job need not be in the restored data: it may have begun after the backup.
    fn may_lack_checkpoints(
        &self,
        job: &JobName,
        after: Option<CheckpointId>,
        before: CheckpointId,
    ) -> bool {
        if !self.records_rollbacks() || self.counters.first_epoch.era() == 0 {
            return false;
        }
        let recovery = self.recovery(job);
        let own_epoch = recovery.rollback.as_ref().map(|it| it.rollback_epoch);
        after <= recovery.cluster_restore.as_ref().and_then(|it| it.newest)
            && own_epoch != Some(before.rollback_epoch)
    }

    /// Follows a move of the recovery line. If the job continues without a rollback, the ids that
    /// the line skips may be checkpoints of the lost cluster, and are never confirmed.
    pub(super) fn note_skipped_checkpoints(
        &mut self,
        job: &JobName,
        from: Option<CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        let Some(line) = self.line_id(job) else {
            return;
        };
        if following(from.unwrap_or_default()) < line && self.may_lack_checkpoints(job, from, line)
        {
            let skipped = Discard {
                after: from,
                resumed_at: Some(line),
                is_uncertain: true,
                ..Discard::default()
            };
            self.change_recovery(job, changes, |it| it.add_discard(skipped));
        }

        let restore = self.recovery(job).cluster_restore.as_ref();
        if restore.and_then(|it| it.newest).is_some_and(|it| it < line) {
            self.change_recovery(job, changes, |it| {
                if let Some(restore) = &mut it.cluster_restore {
                    restore.newest = None;
                }
            });
        }
    }

    /// Refuses a worker's first checkpoint in this cluster, if lost writes may lie before it, or if
    /// the lost cluster may have confirmed its id. `covers_raw`: it covers a raw journal.
    pub(in crate::rules) fn check_no_gap(
        &self,
        worker: &Worker,
        (id, covers_raw): (CheckpointId, bool),
    ) -> Result<(), Rejected> {
        let job = &worker.name.job;
        let known = worker.newest_checkpoint().map(|it| it.id);
        let known = known.or(self.line_id(job));
        let rollback = self.recovery(job).rollback.as_ref();
        let rollback = rollback.filter(|it| has(&it.workers, worker.id));
        let is_doubtful = match (rollback, self.listed_survivor(worker)) {
            (Some(rollback), _) => id.rollback_epoch < rollback.rollback_epoch,
            // The writer of an ops journal sends its files again if the cluster lacks some of them.
            (None, Some((restore, nth))) => covers_raw || !restore.survivors[nth].has_continued,
            // The worker may have begun after the backup.
            (None, None) => covers_raw && following(known.unwrap_or_default()).number < id.number,
        };
        match is_doubtful && self.may_lack_checkpoints(job, known, id) {
            true => Err(Rejected::MayLackWrites {
                worker: worker.name.clone(),
                id,
                known,
            }),
            false => Ok(()),
        }
    }
}

message! { ClusterRestore = pb::StoredClusterRestore { by, newest, survivors } }
message! { Survivor = pb::StoredSurvivor { worker, lost_epoch, reopened_as, has_continued } }
