//! The checkpoints that are kept and the recovery line, compared with the plain rule: it looks for the newest checkpoint that all
//! workers have, among all checkpoints of all workers, each time anew.

use std::{collections::BTreeSet, time::Instant};

use proptest::prelude::*;

use super::*;
use crate::domain::limits::CHECKPOINTS_PER_WORKER_MAX;

/// The plain rule: the numbers of the checkpoints of each worker of one job.
#[derive(Debug, Default)]
struct Plain(Vec<BTreeSet<u64>>);

impl Plain {
    fn line(&self) -> Option<u64> {
        let mut newest_first = self.0.first()?.iter().rev();
        let are_shared = |number: &&u64| self.0.iter().all(|worker| worker.contains(*number));
        newest_first.find(are_shared).copied()
    }

    fn newest(&self, worker: usize) -> u64 {
        self.0[worker].last().copied().unwrap_or(0)
    }

    fn commit(&mut self, worker: usize, number: u64) {
        self.0[worker].insert(number);
        if self.0[worker].len() > CHECKPOINTS_PER_WORKER_MAX {
            let line = self.line();
            let mut droppable = self.0[worker].iter().filter(|kept| Some(**kept) != line);
            let oldest = *droppable.next().unwrap();
            self.0[worker].remove(&oldest);
        }
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// A worker, and how many numbers it skips.
    Commit(usize, u64),
    /// A worker makes the newest checkpoint that any worker has.
    CatchUp(usize),
    Open,
    TakeOverAtLine(usize),
    /// A worker, and how many of its newest checkpoints it loses.
    RollBack(usize, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let worker = 0..4_usize;
    prop_oneof![
        8 => (worker.clone(), 0..3_u64).prop_map(|(worker, skip)| Step::Commit(worker, skip)),
        4 => worker.clone().prop_map(Step::CatchUp),
        1 => Just(Step::Open),
        1 => worker.clone().prop_map(Step::TakeOverAtLine),
        1 => (worker, 0..40_usize).prop_map(|(worker, lost)| Step::RollBack(worker, lost)),
    ]
}

/// One job, kept by the state and by the plain rule.
#[derive(Debug, Default)]
struct Both {
    state: State,
    plain: Plain,
}

impl Both {
    fn apply(&mut self, command: &Command) -> Result<Outcome, Rejected> {
        self.state.execute(1, 7, command, &mut Vec::new())
    }

    fn open(&mut self) {
        let name = format!("j/{}", self.plain.0.len());
        self.apply(&open_worker(&name, None)).unwrap();
        self.plain.0.push(BTreeSet::new());
    }

    fn commit(&mut self, worker: usize, number: u64) {
        let name = format!("j/{worker}");
        let epoch = self.state.worker(&name.parse().unwrap()).unwrap().epoch.0;
        self.apply(&commit(&name, epoch, number, &[])).unwrap();
        self.plain.commit(worker, number);
    }

    fn take_over(&mut self, worker: usize, point: RestorePoint, at: Option<u64>) {
        let taken = self.apply(&take_over(&format!("j/{worker}"), None, point));
        assert_eq!(taken.is_ok(), at.is_some(), "{taken:?}");
        if let Some(at) = at {
            self.plain.0[worker].retain(|number| *number <= at);
        }
    }

    fn step(&mut self, step: Step) {
        let workers = self.plain.0.len();
        match step {
            Step::Commit(worker, skip) if worker < workers => {
                self.commit(worker, self.plain.newest(worker) + 1 + skip);
            }
            Step::CatchUp(worker) if worker < workers => {
                let newest = (0..workers).map(|other| self.plain.newest(other)).max();
                let newest = newest.filter(|newest| *newest > self.plain.newest(worker));
                if let Some(newest) = newest {
                    self.commit(worker, newest);
                }
            }
            Step::Open if workers < 4 => self.open(),
            Step::TakeOverAtLine(worker) if worker < workers => {
                self.take_over(worker, RestorePoint::Line, self.plain.line());
            }
            Step::RollBack(worker, lost) if worker < workers => {
                let kept = self.plain.0[worker].iter().rev().nth(lost).copied();
                if let Some(kept) = kept {
                    let point = RestorePoint::Checkpoint(checkpoint(kept));
                    self.take_over(worker, point, Some(kept));
                }
            }
            _ => {}
        }
    }

    fn check(&self) -> Result<(), TestCaseError> {
        let job = "j".parse().unwrap();
        let line = self.state.line(&job).ok().map(|line| line.id.number);
        prop_assert_eq!(line, self.plain.line());
        for (worker, plain) in self.state.job(&job).unwrap().zip(&self.plain.0) {
            let kept = worker.checkpoints.keys().map(|id| &id.number);
            prop_assert!(kept.eq(plain), "{}", worker.name);
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// The workers begin near the limit, at which each commit depends on the line.
    #[test]
    fn the_plain_rule_keeps_the_same_checkpoints(
        begin in proptest::collection::vec(0..1500_u64, 1..4),
        steps in proptest::collection::vec(step(), 1..80),
    ) {
        let mut both = Both::default();
        for _ in &begin {
            both.open();
        }
        for (worker, newest) in begin.iter().enumerate() {
            (1..=*newest).for_each(|number| both.commit(worker, number));
        }
        both.check()?;
        for step in steps {
            both.step(step);
            both.check()?;
        }
        let workers = both.state.workers.values();
        let of_all = JobCheckpoints::of(workers);
        prop_assert_eq!(&both.state.jobs[&"j".parse().unwrap()].checkpoints, &of_all);
    }
}

/// Each commit looked through the checkpoints that the last worker lacked.
#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "two measurements of one run are compared"
)]
fn a_commit_costs_the_same_however_far_a_worker_is_behind() {
    const WORKERS: usize = 100;
    let job = |behind: u64| {
        let mut state = State::default();
        for worker in 0..WORKERS {
            let open = open_worker(&format!("j/{worker:03}"), None);
            state.execute(1, 7, &open, &mut Vec::new()).unwrap();
        }
        let full = CHECKPOINTS_PER_WORKER_MAX as u64;
        for worker in 0..WORKERS {
            let newest = if worker + 1 == WORKERS {
                full - behind
            } else {
                full
            };
            for number in 1..=newest {
                let commit = commit(&format!("j/{worker:03}"), 1, number, &[]);
                state.execute(1, 7, &commit, &mut Vec::new()).unwrap();
            }
        }
        state
    };
    let (mut even, mut uneven) = (job(0), job(900));
    let round = |state: &mut State, number: u64| {
        let began = Instant::now();
        for worker in 0..WORKERS - 1 {
            let commit = commit(&format!("j/{worker:03}"), 1, number, &[]);
            state.execute(1, 7, &commit, &mut Vec::new()).unwrap();
        }
        began.elapsed()
    };
    // The fastest of several rounds: others use the processor, too.
    let rounds = || 2000..2020_u64;
    let even = rounds().map(|number| round(&mut even, number)).min();
    let uneven = rounds().map(|number| round(&mut uneven, number)).min();
    let (even, uneven) = (even.unwrap(), uneven.unwrap());
    assert!(uneven < even * 5, "{uneven:?} instead of {even:?}");
}
