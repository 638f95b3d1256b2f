//! Registers a worker, or attaches to it.

use std::collections::BTreeMap;

use super::Outcome;
use crate::{
    domain::{
        Epoch, Rejected, TakeoverInfo, WorkerId, WorkerRef, limits::WORKERS_MAX, rejected::what,
        takeover::FIRST_OPEN, wire::message,
    },
    pb,
    rules::{State, StoreChange, Worker},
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
}

impl State {
    pub(in crate::rules) fn open_worker(
        &mut self,
        log_index: u64,
        open: &OpenWorker,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        if let Ok(worker) = self.worker(&open.worker) {
            if let Some(held) = open.epoch {
                worker.fence(held)?;
            }
            self.check_return(worker)?;
            let id = worker.id;
            if open.epoch.is_none() {
                self.reopen_survivor(id, changes);
                self.reset_if_left_out(id, changes);
            }
            let created = self.rejoin(id, changes);
            let epoch = self.workers[&id].epoch;
            return Ok(Outcome::WorkerOpened { epoch, created });
        }
        if open.epoch.is_some() {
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

        self.record_roster(&open.worker.job, changes);
        self.note_new_worker(&open.worker.job, changes);
        let id = WorkerId(self.counters.next_worker);
        self.counters.next_worker += 1;
        let epoch = self.counters.first_epoch;
        self.register(Worker {
            id,
            name: open.worker.clone(),
            epoch,
            succession: TakeoverInfo {
                by: FIRST_OPEN.to_owned(),
                at_unix_ms: open.at_unix_ms,
                log_index,
            },
            endpoint: None,
            journals: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            retired_at_unix_ms: None,
            stops: None,
            is_abandoned: false,
        });
        changes.push(StoreChange::Worker(id));
        Ok(Outcome::WorkerOpened {
            epoch,
            created: true,
        })
    }
}

message! { OpenWorker = pb::OpenWorker { worker, epoch, at_unix_ms } }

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
