//! Registers a worker, or attaches to it.

use super::Outcome;
use crate::{
    domain::{
        Epoch, JournalName, Rejected, TakeoverInfo, WorkerId, WorkerKind, WorkerRef,
        limits::WORKERS_MAX, rejected::what, takeover::FIRST_OPEN, wire::message,
    },
    pb::{self, KindSource},
    rules::{State, StoreChange, Worker, kinds::Action},
};

/// Registers a new worker, or attaches to a known one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenWorker {
    /// The worker.
    pub worker: WorkerRef,
    /// The epoch that the caller already holds; fenced unless it is the current one. `None` attaches to the current epoch.
    pub epoch: Option<Epoch>,
    /// The proposer's wall clock, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// What the caller is. `None`: a new worker is a member of its job, and a known one stays what it is.
    pub kind: Option<WorkerKind>,
    /// The journal that a plain writer is about to open.
    pub journal: Option<JournalName>,
    /// Brings the worker back if an operator has removed it.
    pub revive: bool,
    /// The server that takes the request refuses it if the writer of `journal` is alive.
    pub spares_live_writer: bool,
}

impl OpenWorker {
    /// An open by a caller that does not say what it is.
    #[must_use]
    pub fn new(worker: WorkerRef, epoch: Option<Epoch>, at_unix_ms: u64) -> Self {
        Self {
            worker,
            epoch,
            at_unix_ms,
            kind: None,
            journal: None,
            revive: false,
            spares_live_writer: false,
        }
    }

    fn action_on(&self, worker: &Worker) -> Option<Action> {
        let has_epoch = self.epoch.is_some();
        Some(match (self.kind?, &self.journal) {
            (WorkerKind::Mirror, _) if has_epoch => Action::ReopenMirror,
            (WorkerKind::Writer, Some(journal)) => Action::Append {
                has_epoch,
                is_new: !worker.journals.contains_key(journal),
            },
            (kind, _) => Action::OpenAs(kind),
        })
    }
}

impl State {
    pub(in crate::rules) fn open_worker(
        &mut self,
        log_index: u64,
        open: &OpenWorker,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        if let Ok(worker) = self.worker(&open.worker) {
            return self.attach(worker.id, open, changes);
        }
        if open.epoch.is_some() || open.revive && self.records_kinds() {
            return Err(Rejected::UnknownWorker {
                worker: open.worker.clone(),
            });
        }
        self.check_job_runs(&open.worker.job)?;
        if self.workers.len() >= WORKERS_MAX {
            return Err(Rejected::TooMany {
                what: what::WORKERS,
                count_max: WORKERS_MAX as u64,
            });
        }

        let kind = self.kind_of_new(&open.worker.job, open.kind);
        self.add_worker(
            open.worker.clone(),
            kind,
            (log_index, open.at_unix_ms),
            changes,
        );
        Ok(Outcome::WorkerOpened {
            epoch: self.counters.first_epoch,
            created: true,
        })
    }

    fn attach(
        &mut self,
        id: WorkerId,
        open: &OpenWorker,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = &self.workers[&id];
        if let Some(held) = open.epoch {
            worker.fence(held)?;
        }
        self.check_return(worker)?;
        if !open.revive {
            worker.check_not_removed()?;
        }
        let kind = open.action_on(worker).map(|it| self.check_kind(worker, it));
        let kind = kind.transpose()?;

        if open.epoch.is_none() {
            self.reopen_survivor(id, changes);
            if kind.is_none_or(|it| it.is_member()) {
                self.reset_if_left_out(id, changes);
            }
        }
        // Workers open their peers too, so an open does not show that the worker has joined a rollback.
        let created = match self.records_kinds() {
            true => self.return_to_job(id, changes),
            false => self.rejoin(id, changes),
        };
        if let Some(kind) = kind {
            self.change_kind(id, kind, changes);
        }
        if open.kind == Some(WorkerKind::Mirror) {
            self.note_mirror(id, changes);
        }
        let epoch = self.workers[&id].epoch;
        Ok(Outcome::WorkerOpened { epoch, created })
    }

    /// Registers a worker whose name is free.
    pub(in crate::rules) fn add_worker(
        &mut self,
        name: WorkerRef,
        kind: WorkerKind,
        (log_index, at_unix_ms): (u64, u64),
        changes: &mut Vec<StoreChange>,
    ) {
        let id = WorkerId(self.counters.next_worker);
        self.counters.next_worker += 1;
        let succession = TakeoverInfo {
            by: FIRST_OPEN.to_owned(),
            at_unix_ms,
            log_index,
        };
        let mut worker = Worker::new(id, name, self.counters.first_epoch, succession);
        if self.records_kinds() {
            (worker.kind, worker.kind_source) = (kind, KindSource::FirstOpen);
        }

        if worker.kind.is_member() {
            self.record_roster(&worker.name.job, changes);
            self.note_new_worker(&worker.name.job, changes);
        }
        self.register(worker);
        changes.push(StoreChange::Worker(id));
    }
}

message! { OpenWorker = pb::OpenWorker { worker, epoch, at_unix_ms, kind, journal, revive, spares_live_writer } }

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn opens_of_workers_are_refused() {
        let nope = Rejected::UnknownWorker {
            worker: "nope/a".parse().unwrap(),
        };
        check([
            (open_worker("j/nope", Some(1)), unknown_worker()),
            (open_worker("nope/a", Some(1)), nope),
            (open_worker("j/a", Some(1)), fenced(1)),
            (open_worker("j/a", Some(3)), fenced(3)),
        ]);
    }

    #[test]
    fn a_worker_too_many_is_refused_and_the_known_go_on() {
        let mut state = State::default();
        let mut open =
            |worker: &str| state.execute(1, 7, &open_worker(worker, None), &mut Vec::new());
        for number in 0..WORKERS_MAX {
            assert!(open(&format!("j{}/{number}", number % 7)).is_ok());
        }
        let refused = Rejected::TooMany {
            what: what::WORKERS,
            count_max: WORKERS_MAX as u64,
        };
        assert_eq!(open("j0/more"), Err(refused));
        let known = Outcome::WorkerOpened {
            epoch: Epoch(1),
            created: false,
        };
        assert_eq!(open("j0/7"), Ok(known));
    }
}
