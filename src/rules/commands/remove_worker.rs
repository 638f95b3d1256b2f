//! Takes a worker out of its job.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{Epoch, Rejected, TakeoverInfo, WorkerId, WorkerRef, wire::message},
    pb,
    rules::{State, StoreChange},
};

/// Retires a worker: fences it, and takes it out of the job's roster, so that the recovery line no longer waits for it. Its bytes stay
/// for the job's retention time, in which a restore, or an open that asks for that, brings it back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RemoveWorker {
    /// The worker.
    pub worker: WorkerRef,
    /// Refuse unless this is the current epoch.
    pub expected_epoch: Option<Epoch>,
    /// Remove it at once, with its journals and checkpoints.
    pub at_once: bool,
    /// Who removes it, as free text; at most 255 bytes are kept.
    pub by: String,
    /// The proposer's wall clock, in milliseconds since 1970.
    pub at_unix_ms: u64,
}

impl State {
    pub(in crate::rules) fn remove_worker(
        &mut self,
        log_index: u64,
        remove: &RemoveWorker,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&remove.worker)?;
        if let Some(expected) = remove.expected_epoch {
            worker.fence(expected)?;
        }
        let (id, is_in_roster) = (worker.id, worker.is_in_roster());
        let by = TakeoverInfo {
            by: bounded(&remove.by),
            at_unix_ms: remove.at_unix_ms,
            log_index,
        };
        if is_in_roster {
            self.list_removal(&remove.worker.job, Some(&remove.worker), &by, changes);
        }
        if remove.at_once {
            self.drop_worker(id, changes);
            return Ok(Outcome::WorkerRemoved { kept_until: None });
        }
        if is_in_roster {
            self.retire(id, by, changes);
        }
        if self.records_kinds() && !self.workers[&id].is_removed_by_operator {
            self.worker_mut(id).is_removed_by_operator = true;
            changes.push(StoreChange::Worker(id));
        }
        let since = self.workers[&id].retired_at_unix_ms;
        let retention = self.retention(&remove.worker.job);
        let end = since.and_then(|since| retention.end(since));
        Ok(Outcome::WorkerRemoved {
            kept_until: Some(end.unwrap_or(u64::MAX)),
        })
    }

    /// Takes a worker out of the roster, and fences it.
    pub(in crate::rules) fn retire(
        &mut self,
        id: WorkerId,
        by: TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        self.leave_roster(id, changes);
        self.worker_mut(id).retired_at_unix_ms = Some(by.at_unix_ms);
        self.fence_worker(id, by, changes);
    }

    /// Notes that a worker is in use, which brings a retired one back. Returns whether it was retired.
    pub(in crate::rules) fn rejoin(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) -> bool {
        self.note_active(id, changes);
        self.return_to_job(id, changes)
    }

    /// Brings a worker back if it is retired, and returns whether it was.
    pub(in crate::rules) fn return_to_job(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) -> bool {
        self.forget_left_out(id, changes);
        let was_retired = !self.workers[&id].is_in_roster();
        if was_retired {
            self.return_to_roster(id, changes);
            changes.push(StoreChange::Worker(id));
        }
        was_retired
    }

    /// Removes a worker with its journals and checkpoints; and its job, if it was the last.
    pub(super) fn drop_worker(&mut self, id: WorkerId, changes: &mut Vec<StoreChange>) {
        self.leave_roster(id, changes);
        let (_, of_job) = self.checkpoints_mut(id);
        let line = of_job.line().map(|it| it.id);
        of_job.forget(id);
        self.leases.remove(&id);
        let Some(worker) = self.workers.remove(&id) else {
            return;
        };
        for journal in worker.journals.values() {
            self.drop_journal(*journal, changes);
        }
        let checkpoints: Vec<_> = worker.checkpoints.keys().copied().collect();
        self.note_dropped((&worker.name.job, id), &checkpoints, line, changes);
        changes.extend(
            checkpoints
                .iter()
                .map(|checkpoint| StoreChange::Checkpoint(id, *checkpoint)),
        );
        changes.push(StoreChange::Worker(id));
        // A new worker of this name must not get an epoch that an old incarnation may still hold.
        let next = Epoch(worker.epoch.0 + 1);
        self.counters.first_epoch = self.counters.first_epoch.max(next);
        let generation = worker.endpoint_generation();
        self.counters.removed_generations += generation + 1;
        if let Some(job) = self.jobs.get_mut(&worker.name.job) {
            job.workers.remove(&worker.name.worker);
            job.endpoint_changes -= generation;
            if job.workers.is_empty() {
                let records = [job.record, job.recovery];
                self.jobs.remove(&worker.name.job);
                for record in records.into_iter().flatten() {
                    self.drop_job_record(record, changes);
                }
            }
        }
    }
}

message! { RemoveWorker = pb::RemoveWorker { worker, expected_epoch, at_once, by, at_unix_ms } }

#[cfg(test)]
pub(super) mod tests {
    use crate::rules::bench::*;

    pub(in crate::rules::commands) fn remove_worker(worker: &str, at_once: bool) -> Command {
        Command::RemoveWorker(RemoveWorker {
            worker: worker.parse().unwrap(),
            expected_epoch: None,
            at_once,
            by: "a test".to_owned(),
            at_unix_ms: 2000,
        })
    }

    fn line(bench: &Bench) -> Option<u64> {
        let line = bench.state.line(&"j".parse().unwrap());
        line.ok().map(|line| line.id.number)
    }

    /// Workers `a` and `b`; `b` has made checkpoint 1 only, and `a` three.
    fn held_back() -> Bench {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        bench.open_worker("j/b");
        bench.accept(&commit("j/b", 1, 1, &[]));
        for number in 1..4 {
            bench.accept(&commit("j/a", 1, number, &[]));
        }
        assert_eq!(line(&bench), Some(1));
        bench
    }

    #[test]
    fn the_line_no_longer_waits_for_a_retired_worker_until_it_is_back() {
        let mut bench = held_back();
        let kept_until = Some(2000 + Retention::default().time_ms);
        let removed = Outcome::WorkerRemoved { kept_until };
        assert_eq!(bench.accept(&remove_worker("j/b", false)), removed);
        assert_eq!(line(&bench), Some(3));
        assert_eq!(bench.checkpoints("j/b"), [1], "it can still be restored");
        assert!(matches!(
            bench.refuse(&commit("j/b", 1, 2, &[])),
            Rejected::EpochFenced { .. }
        ));
        let again = bench.apply(&remove_worker("j/b", false));
        assert_eq!(again, (Ok(removed), vec![]), "the time is not prolonged");
        bench.take_over("j/b", RestorePoint::Latest);
        bench.accept(&commit("j/a", 1, 4, &[]));
        assert_eq!(line(&bench), Some(3), "3 was complete, and 4 needs b");
    }

    #[test]
    fn a_worker_that_is_removed_at_once_leaves_nothing_and_its_epochs_are_not_given_again() {
        let mut bench = held_back();
        let b = bench.open("j/b/x", 1);
        bench.append(&b, 0, "0123").unwrap();
        bench.accept(&set_endpoint("j/b", None, 1));
        let changes_seen = bench.state.endpoint_changes(&"j".parse().unwrap());
        let removed = Outcome::WorkerRemoved { kept_until: None };
        let (answer, mut changes) = bench.apply(&remove_worker("j/b", true));
        changes.retain(|it| !matches!(it, StoreChange::Job(_)));
        assert_eq!(answer, Ok(removed));
        let id = WorkerId(2);
        let expected = [
            StoreChange::Cut {
                journal: b.journal,
                at: Offset(0),
            },
            StoreChange::Journal(b.journal),
            StoreChange::Checkpoint(id, checkpoint(1)),
            StoreChange::Worker(id),
        ];
        assert_eq!(changes, expected);
        assert_eq!(line(&bench), Some(3));
        assert!(bench.state.endpoint_changes(&"j".parse().unwrap()) > changes_seen);
        assert_eq!(bench.open_worker("j/b"), Epoch(2));
    }

    #[test]
    fn a_job_goes_with_its_last_worker() {
        let mut bench = held_back();
        bench.accept(&remove_worker("j/a", true));
        bench.accept(&remove_worker("j/b", false));
        assert_eq!(line(&bench), None);
        bench.accept(&remove_worker("j/b", true));
        let refused = bench.refuse(&remove_worker("j/b", true));
        let job = "j".parse().unwrap();
        assert_eq!(refused, Rejected::UnknownJob { job });
    }

    #[test]
    fn removals_are_refused() {
        let expecting = |epoch| {
            Command::RemoveWorker(RemoveWorker {
                worker: "j/a".parse().unwrap(),
                expected_epoch: Some(Epoch(epoch)),
                at_once: true,
                by: String::new(),
                at_unix_ms: 1,
            })
        };
        check([
            (remove_worker("nope/a", true), unknown_job()),
            (remove_worker("j/nope", false), unknown_worker()),
            (expecting(1), fenced(1)),
            (expecting(3), fenced(3)),
        ]);
    }
}
