//! Follows legacy workers that leave their job, or join it again in their old directory.
//!
//! A worker that leaves a job shuts down cleanly, exactly as each worker does when the whole job
//! stops. Only the others tell the two apart, by going on without it.

use std::ops::Bound::{Excluded, Unbounded};

use super::journals::{CheckpointIdsEntry, CompleteFamily};
use crate::{
    domain::{
        CheckpointId, JournalId, TakeoverInfo, WorkerId,
        legacy::{INITIALIZER, application},
    },
    rules::{State, StoreChange, Worker},
};

/// What a fenced instance is told, and `worker list` shows.
pub(in crate::rules) const DEPARTURE: &str = "its clean shutdown, after which the job went on";

/// A worker of the same job and application.
struct Colleague<'a> {
    worker: &'a Worker,
    family: CompleteFamily,
}

impl State {
    /// Notices the new run of a worker that has joined a job, and returns its event log.
    ///
    /// That run begins with the job's current checkpoint instead of 0, so the event log alone does
    /// not show it. The first entry of the new `.checkpoint_ids` names that checkpoint.
    pub(in crate::rules) fn begin_joined_run(&mut self, journal: JournalId) -> Option<JournalId> {
        let family = self.waiting_family(journal)?;
        // While entries of the old run wait, the ids in the event log may still be that run's.
        let entries = self.entries(family.ops);
        let first = *entries.first()?;
        if !self.records_rollbacks() || first.run <= self.run_of(&family) || first.id.number == 0 {
            return None;
        }
        let (_, log) = *family.logs.first()?;
        // If earlier entries were dropped, this one may name a checkpoint that the old run has left
        // unfinished. The event log must then have the next one too.
        if self.scan(&family.ops)?.is_full() {
            let next = entries.iter().find(|it| it.id.number > first.id.number)?;
            if !self.scan(&log)?.has_seen(next.id.number) {
                return None;
            }
        }
        let scan = self.journals.get_mut(&log)?.scan.as_mut()?;
        scan.begin_run_at(first.id.number, first.run).then_some(log)
    }

    /// The checkpoint at which a worker has joined its job, if that has just begun a run in `log`.
    pub(super) fn joined_at(&self, log: JournalId) -> Option<CheckpointId> {
        let family = self.waiting_family(log)?;
        let first = *self.entries(family.ops).first()?;
        let is_join = first.id.number > 0 && self.scan(&log)?.written(0).is_none();
        let is_current = first.run == self.run_of(&family);
        (self.records_rollbacks() && is_join && is_current).then_some(first.id)
    }

    /// Whether the event log has an entry's id from before the new run was noticed. No checkpoint
    /// comes of that entry, but the worker can start from it.
    pub(super) fn was_ignored(&self, family: &CompleteFamily, entry: CheckpointIdsEntry) -> bool {
        let log = family.logs.first().and_then(|(_, log)| self.scan(log));
        let (Some(log), Some(ops)) = (log, self.scan(&family.ops)) else {
            return false;
        };
        let mut known = self.workers[&family.owner].checkpoints.values();
        self.records_rollbacks()
            && entry.run > 0
            && entry.run == log.ended_runs
            && Some(entry.id.number) <= log.passed
            && known.all(|it| it.covered(family.ops) <= ops.run_from)
    }

    /// Drops the checkpoints of the workers that are still in the old run, because the owner of
    /// `log` has begun the job anew. Their ids are used again, and a line must not mix two runs.
    pub(in crate::rules) fn forget_run_of_others(
        &mut self,
        log: JournalId,
        changes: &mut Vec<StoreChange>,
    ) {
        let Some((owner, family)) = self.family_of(log) else {
            return;
        };
        if !self.records_rollbacks() || family.ops == Some(log) {
            return;
        }
        // Only the initializer proves that a shutdown is missing. Any other worker may have left
        // the job, and be started again by mistake.
        let is_initializer = self.workers[&owner].name.worker.as_str() == INITIALIZER;
        let run = self.scan(&log).map_or(0, |it| it.ended_runs);
        let has_stopped = |family: &CompleteFamily| {
            let is_cut_off = self.run_of(family) < run && !self.is_open(family);
            self.is_shut_down(family) || is_initializer && is_cut_off
        };
        let mut stopped = self.colleagues(owner);
        stopped.retain(|it| it.worker.id != owner && has_stopped(&it.family));
        let found = |it: &Colleague<'_>| {
            let found = it.worker.checkpoints.values().filter(|it| it.found);
            (it.worker.id, Vec::from_iter(found.map(|it| it.id)))
        };
        for (worker, dropped) in Vec::from_iter(stopped.iter().map(found)) {
            self.drop_checkpoints(worker, dropped, changes);
        }
    }

    /// Retires the workers that have left the job of `owner`, which has a new checkpoint.
    ///
    /// When a whole job stops, a worker may miss that its last checkpoint became complete. So one
    /// more checkpoint of the others proves nothing, and may need this worker's state. Two do.
    pub(super) fn retire_departed(
        &mut self,
        owner: WorkerId,
        (log_index, at_unix_ms): (u64, u64),
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = &self.workers[&owner];
        if !self.records_rollbacks() || !has_two_after(worker, self.line_id(&worker.name.job)) {
            return;
        }
        let colleagues = self.colleagues(owner).into_iter();
        let (stopped, running): (Vec<_>, Vec<_>) =
            colleagues.partition(|it| self.is_shut_down(&it.family));
        let has_left = |it: &&Colleague<'_>| {
            let last = self.last_completed(it);
            let is_passed = running.iter().all(|it| has_two_after(it.worker, last));
            // IMPORTANT: with an open journal it is starting again, or still sending. The current
            // log entry may then complete a checkpoint, which a retired worker must not get.
            !self.is_open(&it.family) && !running.is_empty() && is_passed
        };
        let departed = stopped.iter().filter(has_left).map(|it| it.worker.id);
        for id in Vec::from_iter(departed) {
            let by = TakeoverInfo {
                by: DEPARTURE.to_owned(),
                at_unix_ms,
                log_index,
            };
            self.retire(id, by, changes);
        }
    }

    /// The workers of the roster that run the same application as `owner`, and no other.
    fn colleagues(&self, owner: WorkerId) -> Vec<Colleague<'_>> {
        let owner = &self.workers[&owner];
        let Some((own, _)) = self.only_family(owner) else {
            return Vec::new();
        };
        let workers = self.job(&owner.name.job).into_iter().flatten();
        workers
            .filter(|it| self.line_waits_for(it))
            .filter_map(|worker| {
                let (application, family) = self.only_family(worker)?;
                (application == own).then_some(Colleague { worker, family })
            })
            .collect()
    }

    /// The application and the journals of a worker that has exactly one family.
    fn only_family(&self, worker: &Worker) -> Option<(&str, CompleteFamily)> {
        let mut families = self.families(worker);
        let (prefix, found) = families.pop_first().filter(|_| families.is_empty())?;
        let family = CompleteFamily {
            owner: worker.id,
            ops: found.ops?,
            logs: found.logs,
        };
        Some((application(prefix, &worker.name.worker)?, family))
    }

    /// Whether the worker has removed its files, and neither journal shows a later run.
    fn is_shut_down(&self, family: &CompleteFamily) -> bool {
        let run = self.run_of(family);
        let ended = self.scan(&family.ops).map_or(0, |it| it.ended_runs);
        ended > run && self.entries(family.ops).iter().all(|it| it.run < ended)
    }

    /// Whether any journal of a family has a writer.
    fn is_open(&self, family: &CompleteFamily) -> bool {
        let logs = family.logs.iter().map(|(_, log)| log);
        logs.chain([&family.ops])
            .any(|it| self.journals[it].writer_open)
    }

    /// The last checkpoint that a worker has called complete, even if its event log lags behind.
    fn last_completed(&self, colleague: &Colleague<'_>) -> Option<CheckpointId> {
        let newest = colleague.worker.newest_checkpoint()?.id;
        let waiting = self.entries(colleague.family.ops).into_iter();
        waiting.map(|it| it.id).chain([newest]).max()
    }
}

fn has_two_after(worker: &Worker, id: Option<CheckpointId>) -> bool {
    let later = (id.map_or(Unbounded, Excluded), Unbounded);
    worker.checkpoints.range(later).nth(1).is_some()
}
