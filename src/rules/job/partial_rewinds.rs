//! The periods in which a job's rewind had reached only some of its workers.
//!
//! The workers are rewound one by one. A time between the first and the last finds the earlier
//! files of some workers and the later files of the others, which is no consistent cut.

use std::time::{Duration, UNIX_EPOCH};

use super::has;
use crate::{
    domain::{
        ClusterVersion, JobName,
        wire::{CodecError, Field, message},
    },
    pb,
    rules::{State, StoreChange},
};

/// Beyond so many periods, the oldest two become one.
const PERIODS_MAX: usize = 64;

/// One such period, by the dates of the workers' histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PartialRewind {
    /// When the first worker was rewound.
    pub(crate) from_unix_ms: u64,
    /// When the last one was rewound, or the programs were started without it.
    pub(crate) to_unix_ms: u64,
    /// Neither has happened yet, so the period has no end.
    pub(crate) is_open: bool,
}

impl PartialRewind {
    /// Whether it includes any time from `first` to `last`.
    pub(crate) fn overlaps(&self, first: u64, last: u64) -> bool {
        self.from_unix_ms <= last && (self.is_open || first < self.to_unix_ms)
    }

    /// Why a time of this period is no consistent cut, and which times are.
    pub(crate) fn doubt(&self) -> String {
        const YEAR_9999_MS: u64 = 253_402_300_799_000;
        let time = |unix_ms: u64| {
            let since = Duration::from_millis(unix_ms.min(YEAR_9999_MS));
            humantime::format_rfc3339_millis(UNIX_EPOCH + since)
        };

        let fact = "`job rewind` had rewound only some of the workers";
        let from = time(self.from_unix_ms);
        match self.is_open {
            true => format!("{fact} from {from} on; give --at an earlier time"),
            false => format!(
                "{fact} between {from} and {}; give --at a whole second before or after that",
                time(self.to_unix_ms)
            ),
        }
    }
}

impl State {
    pub(super) fn is_partly_rewound(&self, job: &JobName) -> bool {
        let last = self.recovery(job).partial_rewinds.last();
        last.is_some_and(|it| it.is_open)
    }

    pub(crate) fn partly_rewound_jobs(&self) -> impl Iterator<Item = &JobName> {
        self.jobs.keys().filter(|it| self.is_partly_rewound(it))
    }

    /// Follows the rewind of one worker, which its history dates at `unix_ms`.
    pub(in crate::rules) fn note_rewound(
        &mut self,
        job: &JobName,
        (id, unix_ms): (u64, u64),
        changes: &mut Vec<StoreChange>,
    ) {
        let is_complete = self.are_all_rewound(job, id);
        let begins = !self.is_partly_rewound(job);
        // The servers also finish the rewinds of an interrupted attempt, which had another id.
        let is_of_job = self.recovery(job).rewind.iter().any(|it| it.id == id)
            || self.undisturbed_rewind(job).is_some();
        if self.version() < ClusterVersion::ROLLBACKS || begins && (is_complete || !is_of_job) {
            return;
        }

        self.change_recovery(job, changes, |recovery| {
            let periods = &mut recovery.partial_rewinds;
            let begun = periods.pop_if(|it| it.is_open);
            // The dates may be out of order, for the members' clocks differ.
            periods.push(PartialRewind {
                from_unix_ms: begun.map_or(unix_ms, |it| it.from_unix_ms.min(unix_ms)),
                to_unix_ms: begun.map_or(unix_ms, |it| it.to_unix_ms.max(unix_ms)),
                is_open: !is_complete,
            });
            if periods.len() > PERIODS_MAX {
                let oldest = periods.remove(0);
                periods[0].from_unix_ms = periods[0].from_unix_ms.min(oldest.from_unix_ms);
                periods[0].to_unix_ms = periods[0].to_unix_ms.max(oldest.to_unix_ms);
            }
        });
    }

    /// Follows the start of a program. An operator who starts all programs of an unfinished rewind
    /// accepts their files, which are the job's state from then on.
    pub(in crate::rules) fn note_started(
        &mut self,
        job: &JobName,
        unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        if !self.is_partly_rewound(job) || self.is_any_rewinding(job) {
            return;
        }
        let rewind = self.recovery(job).rewind.as_ref();
        let is_any_left = self.programs_of(job).any(|worker| {
            self.stopped_at(worker).is_some()
                && rewind.is_some_and(|it| has(&it.running, worker.id))
        });
        if is_any_left {
            return;
        }

        self.change_recovery(job, changes, |recovery| {
            if let Some(last) = recovery.partial_rewinds.last_mut() {
                (last.to_unix_ms, last.is_open) = (last.to_unix_ms.max(unix_ms), false);
            }
        });
    }
}

message! { PartialRewind = pb::StoredPartialRewind { from_unix_ms, to_unix_ms, is_open } }

impl Field<pb::StoredPartialRewind> for PartialRewind {
    fn to_pb(&self) -> pb::StoredPartialRewind {
        (*self).into()
    }

    fn from_pb(stored: pb::StoredPartialRewind) -> Result<Self, CodecError> {
        stored.try_into()
    }
}

#[cfg(test)]
mod tests {
    use super::PERIODS_MAX;
    use crate::{
        domain::journal::VOLUME_JOURNAL,
        pb::{self, RewindStep, change_job, change_lease::Action, tend_history},
        rules::{bench::*, lease::Runner},
    };

    /// The job `j`, whose workers `a` and `b` have written at 0.5 s.
    fn two_programs() -> Bench {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        for worker in ["j/a", "j/b"] {
            bench.accept(&Command::ChangeLease(ChangeLease {
                worker: worker.parse().unwrap(),
                runner: Runner::default(),
                action: Action::Acquire(0),
                epoch: None,
            }));
            let epoch = bench.state.worker(&worker.parse().unwrap()).unwrap().epoch;
            let opened = bench.open(&format!("{worker}/{VOLUME_JOURNAL}"), epoch.0);
            let mut append = append(&opened, 0, "x");
            *append.date_mut().unwrap() = 500;
            bench.accept(&append);
        }
        bench
    }

    fn stop_all(bench: &mut Bench, id: u64) {
        bench.accept(&Command::ChangeJob(ChangeJob {
            job: "j".parse().unwrap(),
            by: String::new(),
            at_unix_ms: id,
            id,
            step: change_job::Step::Rewind(RewindStep::Stop.into()),
        }));
    }

    fn start(bench: &mut Bench, worker: &str, at_unix_ms: u64) {
        bench.accept(&Command::ControlProgram(ControlProgram {
            worker: worker.parse().unwrap(),
            stopped: false,
            restart_epoch: 0,
            by: String::new(),
            at_unix_ms,
        }));
    }

    fn rewind(bench: &mut Bench, worker: &str, id: u64, at_unix_ms: u64) {
        let name = format!("{worker}/{VOLUME_JOURNAL}").parse().unwrap();
        let (journal, at) = bench
            .state
            .journal(&name)
            .map(|it| (it.id, it.tail))
            .unwrap();
        bench.accept(&Command::BeginFold(BeginFold {
            journal: name,
            epoch: None,
            cuts: None,
            at,
            rewind: Some(pb::Rewind {
                id,
                ..pb::Rewind::default()
            }),
        }));

        let pending = bench.state.history(journal).unwrap().pending.as_ref();
        let finish = tend_history::Finish {
            base: pending.unwrap().base.0,
            ..tend_history::Finish::default()
        };
        bench.accept(&Command::TendHistory(TendHistory {
            journal,
            at_unix_ms,
            step: tend_history::Step::Finish(finish),
        }));
    }

    /// The whole seconds up to 9 that are no consistent cut.
    fn doubted(bench: &Bench) -> Vec<u64> {
        let worker = bench.state.worker(&"j/b".parse().unwrap()).unwrap();
        let is_doubted = |second: &u64| {
            bench
                .state
                .cut_time(worker, second * 1000, 9000)
                .1
                .is_some()
        };
        (1..=9).filter(is_doubted).collect()
    }

    #[test]
    fn a_repeated_rewind_is_doubted_from_its_first_worker_to_its_last() {
        let bench = &mut two_programs();
        stop_all(bench, 1);
        stop_all(bench, 2);
        rewind(bench, "j/a", 1, 3000);
        assert_eq!(doubted(bench), [3, 4, 5, 6, 7, 8, 9]);
        let job = "j".parse().unwrap();
        assert!(
            bench
                .state
                .plan_savepoint(&job, "mixed", (7, 4000))
                .is_err()
        );

        rewind(bench, "j/b", 2, 4500);
        rewind(bench, "j/a", 2, 6000);
        assert_eq!(doubted(bench), [3, 4, 5]);
    }

    #[test]
    fn an_abandoned_rewind_ends_when_all_programs_run_and_later_single_rewinds_do_not_count() {
        let bench = &mut two_programs();
        stop_all(bench, 1);
        rewind(bench, "j/a", 1, 1500);
        start(bench, "j/a", 2500);
        start(bench, "j/b", 4500);
        rewind(bench, "j/b", 2, 6500);
        assert_eq!(doubted(bench), [2, 3, 4]);
    }

    #[test]
    fn a_time_is_doubted_if_it_is_rounded_down_into_a_rewind() {
        let bench = &mut two_programs();
        stop_all(bench, 1);
        rewind(bench, "j/a", 1, 1500);
        rewind(bench, "j/b", 1, 2200);
        start(bench, "j/a", 2300);
        rewind(bench, "j/a", 2, 2900);

        let worker = bench.state.worker(&"j/b".parse().unwrap()).unwrap();
        let (cut, doubt) = bench.state.cut_time(worker, 2500, 9000);
        assert!(cut == 2000 && doubt.is_some());
    }

    #[test]
    fn the_oldest_periods_are_merged_and_not_forgotten() {
        let bench = &mut two_programs();
        let job = "j".parse().unwrap();
        stop_all(bench, 1);
        for id in 1..=PERIODS_MAX as u64 + 1 {
            rewind(bench, "j/a", id, id * 2000 - 500);
            rewind(bench, "j/b", id, id * 2000 + 500);
        }
        assert_eq!(
            bench.state.recovery(&job).partial_rewinds.len(),
            PERIODS_MAX
        );
        assert_eq!(doubted(bench), [2, 3, 4, 6, 8]);
    }
}
