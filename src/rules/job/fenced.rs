//! The workers that the last rollback, or a stop of the job, has fenced.
//!
//! A record counts only while its worker has the recorded epoch. So any other takeover and a removal
//! end the record without touching it.

use super::{Refusal, has};
use crate::{
    domain::{
        CheckpointId, Epoch, JobName, TakeoverInfo, WorkerId, WorkerName, takeover::FIRST_OPEN,
        wire::message,
    },
    pb,
    rules::{State, StoreChange, Worker},
};

/// A worker that has written nothing since the job's last rollback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FencedWorker {
    name: WorkerName,
    /// The epoch that the rollback, or a restore for that rollback, has given the worker.
    epoch: Epoch,
    /// The oldest epoch that only rollbacks have ended. `None`: the worker has a successor.
    rolled_back_from: Option<Epoch>,
    /// A stop has fenced the worker instead, so it may have written since the rollback.
    is_by_stop: bool,
}

impl State {
    fn fenced_by_rollback(&self, worker: &Worker) -> Option<&FencedWorker> {
        self.fenced(worker).filter(|it| !it.is_by_stop)
    }

    fn fenced(&self, worker: &Worker) -> Option<&FencedWorker> {
        let fenced = &self.recovery(&worker.name.job).fenced;
        let place = fenced.binary_search_by(|it| it.name.cmp(&worker.name.worker));
        Some(&fenced[place.ok()?]).filter(|it| it.epoch == worker.epoch)
    }

    /// The oldest epoch of a worker that only rollbacks and stops have ended. No process has replaced an
    /// instance with that epoch or a later one, so such an instance may resume.
    pub(crate) fn rolled_back_from(&self, worker: &Worker) -> Option<Epoch> {
        self.fenced(worker)?.rolled_back_from
    }

    /// The stops that have fenced a worker, if nothing else has since. Unlike a rollback they have
    /// cut nothing, so an instance from before them may go on with its own data.
    pub(crate) fn stops_of(&self, worker: &Worker) -> Option<pb::Stops> {
        // Release 0.7.0 has recorded stops only together with rollbacks.
        let has_no_rollback = self.recovery(&worker.name.job).rollback.is_none();
        let from = self.rolled_back_from(worker).filter(|_| has_no_rollback);
        let stops = worker.stops.or(from.map(|it| pb::Stops {
            from_epoch: it.0,
            is_first_epoch: false,
        }));
        // An instance of a lost cluster may have written more than this cluster has.
        stops.filter(|it| Epoch(it.from_epoch).era() == worker.epoch.era())
    }

    /// Whether the job's rollback has returned a worker to this checkpoint, and left it there.
    pub(in crate::rules) fn is_rolled_back_to(&self, worker: &Worker, id: CheckpointId) -> bool {
        let mut rollback = self.recovery(&worker.name.job).rollback.iter();
        rollback.any(|it| it.checkpoint == Some(id) && has(&it.workers, worker.id))
            && self.fenced_by_rollback(worker).is_some()
    }

    /// Lets `fence` raise the epochs of these workers, and records that a rollback has done so.
    /// The worker `asker` has requested the rollback, because a new instance of it is starting.
    pub(super) fn record_fenced(
        &mut self,
        job: &JobName,
        (workers, asker): (Vec<WorkerId>, Option<&str>),
        changes: &mut Vec<StoreChange>,
        fence: impl FnOnce(&mut Self, &mut Vec<StoreChange>),
    ) {
        let from = |id: WorkerId| {
            let worker = &self.workers[&id];
            let from = self.rolled_back_from(worker).unwrap_or(worker.epoch);
            (
                id,
                (Some(worker.name.worker.as_str()) != asker).then_some(from),
            )
        };
        let before: Vec<_> = workers.into_iter().map(from).collect();

        fence(self, changes);
        if !self.records_rollbacks() {
            return;
        }

        let record = |(id, rolled_back_from): (WorkerId, _)| FencedWorker {
            name: self.workers[&id].name.worker.clone(),
            epoch: self.workers[&id].epoch,
            rolled_back_from,
            is_by_stop: false,
        };
        let mut fenced: Vec<_> = before.into_iter().map(record).collect();
        if self.records_choices() {
            // The records of the workers that were just fenced no longer count.
            let others = self.workers_of(job).filter_map(|it| self.fenced(it));
            fenced.extend(others.filter(|it| it.is_by_stop).cloned());
        }
        fenced.sort_by(|a, b| a.name.cmp(&b.name));
        self.change_recovery(job, changes, |it| it.fenced = fenced);
    }

    /// Fences a job's workers so that their processes may resume, as after a rollback. Those that
    /// a rollback has fenced already stay as they are, and can still join it.
    pub(super) fn fence_for_stop(
        &mut self,
        job: &JobName,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        let rollback = self.recovery(job).rollback.as_ref();
        let is_waiting = |id| rollback.is_some_and(|it| has(&it.waiting, id));
        let running = self.stoppable_workers(job).filter(|it| !is_waiting(it.id));
        let running = running.map(|it| (it.id, self.rolled_back_from(it).unwrap_or(it.epoch)));

        let mut fenced = Vec::new();
        for (id, from) in running.collect::<Vec<_>>() {
            let worker = &self.workers[&id];
            let stops = self.stops_of(worker).unwrap_or(pb::Stops {
                from_epoch: worker.epoch.0,
                is_first_epoch: worker.succession.by == FIRST_OPEN,
            });
            self.fence_keeping_survivor(id, by, changes);
            if self.records_choices() {
                self.worker_mut(id).stops = Some(stops);
            }
            fenced.push(FencedWorker {
                name: self.workers[&id].name.worker.clone(),
                epoch: self.workers[&id].epoch,
                rolled_back_from: Some(from),
                is_by_stop: true,
            });
        }
        self.change_recovery(job, changes, |it| {
            // The sort is stable, so the new record of a worker is the one that stays.
            fenced.append(&mut it.fenced);
            fenced.sort_by(|a, b| a.name.cmp(&b.name));
            fenced.dedup_by(|a, b| a.name == b.name);
            it.fenced = fenced;
        });
    }

    /// Notes that a worker was restored for the last rollback. That restore may be repeated
    /// until a worker of the job writes.
    pub(in crate::rules) fn note_joined(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let (name, epoch) = (self.workers[&id].name.clone(), self.workers[&id].epoch);
        self.change_recovery(&name.job, changes, |recovery| {
            let mut fenced = recovery.fenced.iter_mut();
            if let Some(it) = fenced.find(|it| it.name == name.worker) {
                (it.epoch, it.rolled_back_from) = (epoch, None);
            }
        });
    }

    /// Notes that a worker has opened a journal or made a checkpoint.
    pub(in crate::rules) fn note_writing(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        let worker = &self.workers[&id];
        if self.fenced_by_rollback(worker).is_some() {
            let name = worker.name.clone();
            self.change_recovery(&name.job, changes, |recovery| {
                recovery.fenced.retain(|it| it.name != name.worker);
            });
        }
    }

    /// Whether one of these workers has written since the rollback, in a job of dependent workers.
    fn has_resumed_worker(&self, job: &JobName, workers: &[WorkerId]) -> bool {
        let mut workers = workers.iter().filter_map(|it| self.workers.get(it));
        self.needs_consent()
            && !self.recovery(job).is_independent
            && workers.any(|it| self.fenced_by_rollback(it).is_none())
    }

    /// Refuses the restore of a worker for a rollback, if that rollback is over for the worker.
    pub(crate) fn check_join(&self, worker: &Worker, rollback_epoch: u64) -> Result<(), Refusal> {
        let (name, job) = (&worker.name, &worker.name.job);
        let why = match &self.recovery(job).rollback {
            None => format!("job {job} has had no rollback"),
            Some(last) if last.rollback_epoch != rollback_epoch => format!(
                "the last rollback of job {job} is {}, not {rollback_epoch}",
                last.rollback_epoch
            ),
            Some(last) if !has(&last.workers, worker.id) => {
                format!("{name} is not among the workers of rollback {rollback_epoch}")
            }
            Some(last) => {
                // A rollback by release 0.5.0 has recorded only who is waiting.
                let is_waiting = has(&last.waiting, worker.id) && worker.is_in_roster();
                if is_waiting {
                    return Ok(());
                } else if self.fenced_by_rollback(worker).is_none() {
                    format!(
                        "rollback {rollback_epoch} is over for worker {name}, which has since \
                         resumed or been fenced"
                    )
                } else if self.has_resumed_worker(job, &last.workers) {
                    format!(
                        "rollback {rollback_epoch} is over for worker {name}: it was already \
                         restored, and the workers that have resumed may have its results"
                    )
                } else {
                    return Ok(());
                }
            }
        };
        Err(Refusal::Other(format!(
            "{why}. Nothing was changed. If this host is to run the worker, begin again with \
             `dos-cluster job rollback {job} --worker {}`",
            name.worker
        )))
    }
}

message! { FencedWorker = pb::StoredFencedWorker { name, epoch, rolled_back_from, is_by_stop } }
