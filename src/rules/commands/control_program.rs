//! Stops, starts or restarts the program of a worker of `run`. The holder hears of it with its next renewal.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{Rejected, WorkerRef, wire::message},
    pb,
    rules::{State, StoreChange},
};

/// Records what the operator wants of a worker's program. Safe to repeat, and without effect on other workers than those of `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ControlProgram {
    pub(crate) worker: WorkerRef,
    pub(crate) stopped: bool,
    pub(crate) restart_epoch: u64,
    pub(crate) by: String,
    pub(crate) at_unix_ms: u64,
}

impl State {
    pub(in crate::rules) fn control_program(
        &mut self,
        it: &ControlProgram,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&it.worker)?;
        if !it.stopped {
            self.check_job_runs(&it.worker.job)?;
        }
        let (id, epoch) = (worker.id, worker.epoch);
        if let Some(lease) = self.leases.get_mut(&id) {
            let last = lease.control.take().unwrap_or_default();
            lease.control = Some(pb::Control {
                stopped: it.stopped,
                // An epoch from the future would restart the program again and again.
                restart_epoch: it.restart_epoch.min(epoch.0).max(last.restart_epoch),
                by: bounded(&it.by),
                at_unix_ms: it.at_unix_ms,
            });
            if let Some(copies) = lease.copies.as_mut().filter(|_| last.stopped || it.stopped) {
                copies.failure = None;
            }
            changes.push(StoreChange::Worker(id));
            self.list_control(id, &last, changes);
            if !it.stopped {
                self.note_started(&it.worker.job, it.at_unix_ms, changes);
            }
        }
        Ok(Outcome::Recorded)
    }
}

message! { ControlProgram = pb::ControlProgram { worker, stopped, restart_epoch, by, at_unix_ms } }

#[cfg(test)]
mod tests {
    use super::ControlProgram;
    use crate::{
        pb::{self, change_lease::Action},
        rules::{bench::*, commands::change_lease::tests::change},
    };

    fn control(stopped: bool, restart_epoch: u64) -> Command {
        Command::ControlProgram(ControlProgram {
            worker: "j/a".parse().unwrap(),
            stopped,
            restart_epoch,
            by: String::new(),
            at_unix_ms: 0,
        })
    }

    fn holds(bench: &mut Bench, (id, lease_ms): (u64, u64), action: Action) -> bool {
        let mut command = change("j/a", id, action, None);
        if let Command::ChangeLease(it) = &mut command {
            it.runner.lease_ms = lease_ms;
        }
        bench.accept(&command) == Outcome::Lease((Epoch(1), true))
    }

    #[test]
    fn the_lease_of_a_stopped_worker_is_renewed_and_freed_but_not_taken() {
        let bench = &mut Bench::default();
        assert!(holds(bench, (1, 9), Action::Acquire(0)));
        bench.accept(&control(true, 0));
        assert!(holds(bench, (1, 9), Action::Renew(true)));
        let acquire = Action::Acquire(bench.index);
        assert!(!holds(bench, (2, 9), acquire));
        assert!(!holds(
            bench,
            (2, 9),
            Action::Seize(pb::Seize {
                holder: 1,
                lease_ms: 9
            })
        ));
        assert!(holds(bench, (3, 0), acquire), "as `free_lease` does");
        let acquire = Action::Acquire(bench.index);
        bench.accept(&control(false, 0));
        assert!(holds(bench, (2, 9), acquire));
    }

    #[test]
    fn a_restart_concerns_no_later_program_and_no_other_worker() {
        let bench = &mut Bench::default();
        assert!(holds(bench, (1, 9), Action::Acquire(0)));
        for epoch in [99, 0] {
            bench.accept(&control(false, epoch));
            let control = bench.state.leases[&WorkerId(1)].control.as_ref();
            assert_eq!(control.unwrap().restart_epoch, 1);
        }
        let mut other = prepared();
        other.accept(&control(true, 0));
        assert!(other.state.leases.is_empty());
    }
}
