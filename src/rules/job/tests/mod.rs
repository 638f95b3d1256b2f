mod consent;
mod kinds;
mod output;
mod removals;
mod retries;
mod stops;
mod survivors;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::{Rollback, Verdict};
use crate::{
    domain::{JobName, journal::VOLUME_JOURNAL},
    pb::{self, RewindStep, RollbackTarget, change_job::Step, change_lease::Action},
    rules::{Worker, bench::*, lease::Runner, state::tests::store::Store},
};

fn job() -> JobName {
    "j".parse().unwrap()
}

fn id(text: &str) -> CheckpointId {
    text.parse().unwrap()
}

/// The job `j`. After each command, a restarted server must have the same state.
#[derive(Default)]
struct Job {
    bench: Bench,
    store: Store,
}

impl Job {
    /// These workers, with the complete checkpoints from 1 to `last`.
    fn at(workers: &[&str], last: u64) -> Self {
        Self::at_version(ClusterVersion::NEWEST, workers, last)
    }

    /// The same with the rules of release 0.6.0, by which its logs are still applied.
    fn before_consent(workers: &[&str], last: u64) -> Self {
        Self::at_version(ClusterVersion::JOB_LIMITS, workers, last)
    }

    fn at_version(to: ClusterVersion, workers: &[&str], last: u64) -> Self {
        let mut it = Self::default();
        it.bench.accept(&Command::RaiseVersion(RaiseVersion {
            to,
            members: Vec::new(),
            skip_epochs: 0,
        }));
        workers.iter().for_each(|worker| it.open(worker));
        (1..=last).for_each(|number| it.all_make(workers, &number.to_string()));
        it
    }

    fn accept(&mut self, command: &Command) -> Outcome {
        self.apply(command).unwrap()
    }

    fn apply(&mut self, command: &Command) -> Result<Outcome, Rejected> {
        let (answer, changes) = self.bench.apply(command);
        let state = &self.bench.state;
        changes
            .into_iter()
            .for_each(|it| self.store.follow(state, it));
        assert_eq!(self.store.load(state.counters()), *state, "{command:?}");
        answer
    }

    fn worker(&self, name: &str) -> &Worker {
        self.bench
            .state
            .worker(&format!("j/{name}").parse().unwrap())
            .unwrap()
    }

    fn open(&mut self, name: &str) {
        self.accept(&open_worker(&format!("j/{name}"), None));
    }

    fn retire(&mut self, name: &str) {
        self.remove(name, false);
    }

    fn delete(&mut self, name: &str) {
        self.remove(name, true);
    }

    fn remove(&mut self, name: &str, at_once: bool) {
        self.accept(&Command::RemoveWorker(RemoveWorker {
            worker: self.worker(name).name.clone(),
            expected_epoch: None,
            at_once,
            by: String::new(),
            at_unix_ms: 0,
        }));
    }

    fn expire(&mut self) {
        let workers = self.bench.state.workers().map(|it| it.id).collect();
        self.accept(&Command::Expire(Expire {
            for_compaction: false,
            workers,
            at_unix_ms: 1 << 50,
        }));
    }

    /// Appends one byte, and returns the new tail.
    fn write(&mut self, name: &str, journal: &str, at_unix_ms: u64) -> u64 {
        let open = open_journal(
            &format!("j/{name}/{journal}"),
            self.worker(name).epoch.0,
            None,
        );
        let Outcome::JournalOpened(opened) = self.accept(&open) else {
            unreachable!()
        };
        let mut append = append(&opened, opened.tail.0, "x");
        *append.date_mut().unwrap() = at_unix_ms;
        self.accept(&append);
        opened.tail.0 + 1
    }

    fn make(&mut self, name: &str, id: CheckpointId, journal: &str) -> u64 {
        self.try_make(name, id, journal).unwrap()
    }

    fn try_make(&mut self, name: &str, id: CheckpointId, journal: &str) -> Result<u64, Rejected> {
        let tail = self.write(name, journal, 1);
        self.apply(&Command::CommitCheckpoint(CommitCheckpoint {
            released: BTreeMap::new(),
            worker: self.worker(name).name.clone(),
            epoch: self.worker(name).epoch,
            id,
            offsets: [(journal.parse().unwrap(), Offset(tail))].into(),
            at_unix_ms: 1,
            is_complete: false,
        }))?;
        Ok(tail)
    }

    fn all_make(&mut self, names: &[&str], checkpoint: &str) {
        for name in names {
            self.make(name, id(checkpoint), "log");
        }
    }

    /// Returns whether the step was accepted.
    fn change(&mut self, id: u64, step: Step) -> bool {
        self.try_change(id, step).unwrap()
    }

    fn try_change(&mut self, id: u64, step: Step) -> Result<bool, Rejected> {
        let change = ChangeJob {
            job: job(),
            by: String::new(),
            at_unix_ms: self.bench.index,
            id,
            step,
        };
        Ok(self.apply(&Command::ChangeJob(change))? == Outcome::Recorded)
    }

    fn roll_back(&mut self, edit: impl FnOnce(&mut RollbackTarget)) -> Option<Rollback> {
        let mut target = RollbackTarget {
            consent: Some(Consent::ALL.into()),
            ..RollbackTarget::default()
        };
        edit(&mut target);
        let is_done = self.change(0, Step::RollBack(target));
        self.bench
            .state
            .recovery(&job())
            .rollback
            .clone()
            .filter(|_| is_done)
    }

    fn verdict(&self, checkpoint: &str) -> Verdict {
        self.bench.state.verdict(&job(), id(checkpoint))
    }

    fn lease(&mut self, name: &str, action: Action) {
        let worker = format!("j/{name}").parse().unwrap();
        self.accept(&Command::ChangeLease(ChangeLease {
            worker,
            runner: Runner::default(),
            action,
            epoch: None,
        }));
    }
}

/// A job as its application sees it. Each checkpoint has the tail of each of its workers.
#[derive(Default)]
struct Model {
    roster: BTreeSet<String>,
    made: BTreeMap<CheckpointId, BTreeMap<String, u64>>,
    line: Option<(CheckpointId, BTreeSet<String>)>,
    saved: Option<(CheckpointId, BTreeSet<String>)>,
    discarded: BTreeSet<CheckpointId>,
    next: CheckpointId,
}

impl Model {
    fn step(&mut self, it: &mut Job, kind: u8, nth: usize) {
        let name = self
            .roster
            .iter()
            .nth(nth % self.roster.len())
            .unwrap()
            .clone();
        match kind {
            0 if self.roster.len() < 4 => {
                let name = format!("w{}", it.bench.index);
                it.open(&name);
                self.roster.insert(name);
            }
            1 if self.roster.len() > 1 => {
                it.retire(&name);
                self.roster.remove(&name);
            }
            2 => self.next.number += 1,
            3 => it.expire(),
            4 if self.line.is_some() && self.saved.is_none() => {
                assert!(it.change(1, Step::AddSavepoint("s".into())));
                self.saved.clone_from(&self.line);
            }
            5 if self.line.is_some() => self.roll_back(it, nth),
            _ => {
                let made = self.made.entry(self.next).or_default();
                made.entry(name.clone())
                    .or_insert_with(|| it.make(&name, self.next, "log"));
            }
        }

        let is_complete =
            |made: &BTreeMap<_, _>| self.roster.iter().all(|it| made.contains_key(it));
        let complete = self
            .made
            .iter()
            .rfind(|it| is_complete(it.1))
            .map(|it| *it.0);
        if complete > self.line.as_ref().map(|it| it.0) {
            self.line = complete.map(|id| (id, self.roster.clone()));
            self.next.number += 1;
        }
    }

    fn roll_back(&mut self, it: &mut Job, nth: usize) {
        let saved = self.saved.clone().filter(|_| nth < 4);
        let done = it
            .roll_back(|it| it.savepoint = saved.as_ref().map(|_| "s".into()))
            .unwrap();
        self.line = saved.or(self.line.take());
        let (line, workers) = self.line.clone().unwrap();
        assert_eq!(done.checkpoint, Some(line));
        for name in &workers {
            assert_eq!(
                it.bench.tail(&format!("j/{name}/log")),
                self.made[&line][name]
            );
        }

        self.roster = workers;
        self.discarded
            .extend(self.made.extract_if(.., |id, _| *id > line).map(|it| it.0));
        self.next.number += 1;
        self.next.rollback_epoch = done.rollback_epoch;
    }

    fn check(&self, state: &State) {
        let line = self.line.as_ref().map(|it| it.0);
        assert_eq!(state.line_id(&job()), line);
        assert!(
            state
                .roster_of(&job())
                .map(|it| it.name.worker.as_str())
                .eq(&self.roster)
        );
        for id in self.made.keys() {
            let expected = if Some(*id) <= line {
                Verdict::Confirmed
            } else {
                Verdict::Pending
            };
            assert_eq!(state.verdict(&job(), *id), expected, "{id}");
        }
        for id in &self.discarded {
            assert_eq!(state.verdict(&job(), *id), Verdict::Discarded, "{id}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_rescaled_job_confirms_and_restores_what_its_application_has_completed(
        steps in prop::collection::vec((0..14u8, 0..12usize), 0..70),
    ) {
        let mut it = Job::at(&["a", "b"], 0);
        let mut model = Model { roster: ["a".into(), "b".into()].into(), ..Model::default() };
        for (kind, nth) in steps {
            model.step(&mut it, kind, nth);
            model.check(&it.bench.state);
        }
    }
}

#[test]
fn an_id_that_the_last_release_has_made_again_is_confirmed_only_to_a_new_wait() {
    let mut it = Job::before_consent(&["a", "b"], 4);
    it.all_make(&["a"], "5");
    it.roll_back(|_| {});
    assert_eq!(it.bench.state.discarded_at(&job(), id("5")), it.bench.index);
    assert_eq!(it.bench.state.discarded_at(&job(), id("6")), 0);
    assert_eq!(it.verdict("5"), Verdict::Pending);
    it.all_make(&["a", "b"], "5");
    it.all_make(&["a", "b"], "6");
    assert_eq!(it.verdict("5"), Verdict::Confirmed);
}

#[test]
fn takeovers_of_single_workers_and_an_applications_own_rollback_discard_too() {
    for (taken_over, next) in [
        (&["j/a", "j/b"][..], "0:6"),
        (&["j/a"], "1:5"),
        (&[], "1:5"),
    ] {
        let mut it = Job::at(&["a", "b"], 4);
        it.all_make(&["a"], "5");
        for worker in taken_over {
            it.accept(&take_over(worker, None, RestorePoint::Line));
        }
        it.all_make(&["a", "b"], next);
        it.expire();
        assert_eq!(
            [it.verdict("4"), it.verdict("5")],
            [Verdict::Confirmed, Verdict::Discarded]
        );
    }
}

#[test]
fn a_discard_that_is_forgotten_confirms_nothing() {
    let mut it = Job::at(&["a"], 1);
    for number in 1..260 {
        it.roll_back(|_| {});
        it.accept(&take_over("j/a", None, RestorePoint::Line));
        it.all_make(&["a"], &(2 * number + 1).to_string());
    }
    assert_eq!(
        [it.verdict("2"), it.verdict("500")],
        [Verdict::Unknown, Verdict::Discarded]
    );
}

#[test]
fn workers_that_ask_one_after_the_other_get_one_rollback() {
    let mut it = Job::at(&["a", "b"], 2);
    let ask = |it: &mut Job, name: &str| {
        it.roll_back(|it| it.worker = Some(name.into()))
            .unwrap()
            .rollback_epoch
    };
    assert_eq!(ask(&mut it, "a"), 1);
    assert_eq!(it.roll_back(|_| {}).unwrap().rollback_epoch, 1);
    it.all_make(&["a"], "1:3");
    assert_eq!(ask(&mut it, "b"), 1);
    assert_eq!(
        it.roll_back(|it| it.failed_rollback_epoch = Some(0))
            .unwrap()
            .rollback_epoch,
        1
    );
    assert_eq!(it.bench.checkpoints("j/a"), [1, 2, 3]);

    assert_eq!(ask(&mut it, "a"), 2, "it has crashed again");
    assert_eq!(it.bench.checkpoints("j/a"), [1, 2]);
}

#[test]
fn a_worker_that_joined_too_late_keeps_its_bytes_until_it_joins_again() {
    let mut it = Job::at(&["a"], 2);
    for name in ["b", "c"] {
        it.open(name);
        it.all_make(&[name], "3");
    }
    assert_eq!(it.roll_back(|_| {}).unwrap().retired.len(), 2);
    it.accept(&take_over("j/c", None, RestorePoint::Latest));
    it.open("b");
    it.open("c");
    assert_eq!([it.bench.tail("j/b/log"), it.bench.tail("j/c/log")], [0, 1]);
    it.all_make(&["a"], "1:3");
    assert_eq!(it.verdict("1:3"), Verdict::Pending);
}

#[test]
fn only_a_job_that_never_had_a_line_is_emptied() {
    let mut it = Job::at(&["a", "b"], 0);
    it.all_make(&["a"], "1");
    assert_eq!(
        it.roll_back(|it| it.allow_empty = true).unwrap().checkpoint,
        None
    );
    assert_eq!(it.bench.tail("j/a/log"), 0);

    it.all_make(&["a", "b"], "1:1");
    it.accept(&Command::deleting("j/b/log".parse().unwrap()));
    assert_eq!(it.roll_back(|it| it.allow_empty = true), None);
}

#[test]
fn a_savepoint_outlasts_a_rotation_and_a_rollback() {
    let mut it = Job::at(&["a"], 2);
    assert!(it.change(1, Step::AddSavepoint("s".into())));
    assert!(!it.change(2, Step::AddSavepoint("s".into())));
    it.make("a", id("3"), "next");
    assert_eq!(
        it.roll_back(|it| it.checkpoint = Some(pb::CheckpointId {
            rollback_epoch: 0,
            number: 1
        })),
        None
    );
    it.roll_back(|_| {});
    it.expire();

    let journal: crate::domain::JournalRef = "j/a/log".parse().unwrap();
    assert_eq!(
        it.accept(&Command::deleting(journal.clone())),
        Outcome::JobUnchanged
    );
    let prune = Command::PruneJournal(PruneJournal {
        journal,
        epoch: it.worker("a").epoch,
        expected_tail: None,
    });
    assert_eq!(
        it.accept(&prune),
        Outcome::JournalPruned {
            needed_by: Some(id("2"))
        }
    );
    it.roll_back(|it| it.savepoint = Some("s".into())).unwrap();
    assert_eq!(
        [it.bench.tail("j/a/log"), it.bench.tail("j/a/next")],
        [2, 0]
    );
}

#[test]
fn a_returning_worker_neither_moves_the_line_back_nor_loses_its_old_state() {
    let mut it = Job::before_consent(&["a", "b"], 2);
    it.retire("b");
    for id in ["3", "4"] {
        it.all_make(&["a"], id);
    }
    it.all_make(&["b"], "3");
    assert_eq!(it.verdict("4"), Verdict::Confirmed);
    it.expire();
    it.roll_back(|_| {});
    it.open("b");
    assert_eq!(it.bench.tail("j/b/log"), 3);
}

#[test]
fn the_line_outlasts_the_replacement_of_all_workers_but_not_the_jobs_removal() {
    let mut it = Job::at(&["a"], 2);
    it.retire("a");
    it.open("b");
    assert_eq!(it.roll_back(|_| {}).unwrap().returned, [it.worker("a").id]);

    it.all_make(&["b"], "1:3");
    assert!(it.change(0, Step::Retire(true)));
    it.open("c");
    assert_eq!(it.bench.state.line_id(&job()), None);
}

#[test]
fn a_rollback_epoch_is_never_given_for_two_runs() {
    let mut it = Job::at(&["a"], 2);
    it.roll_back(|_| {});
    it.all_make(&["a"], "1:3");
    assert_eq!(it.roll_back(|it| it.failed_rollback_epoch = Some(0)), None);

    it.accept(&Command::FencePast(FencePast::at(70)));
    assert_eq!(it.roll_back(|_| {}).unwrap().rollback_epoch, 1_100_008);
}

fn two_programs() -> Job {
    let mut it = Job::at(&[], 0);
    for name in ["a", "b"] {
        it.lease(name, Action::Acquire(0));
        it.write(name, VOLUME_JOURNAL, 500);
    }
    it
}

#[test]
fn every_time_is_a_cut_although_the_members_clocks_differ() {
    let mut it = two_programs();
    for round in 0..12 {
        it.write("a", VOLUME_JOURNAL, 3_000 + round * 370);
        it.write("b", VOLUME_JOURNAL, 1_300 + round * 370);
    }

    let state = &it.bench.state;
    for asked in (1_005..9_000).step_by(10) {
        let [a, b] = ["a", "b"].map(|name| {
            let (cut, doubt) = state.cut_time(it.worker(name), asked, 9_000);
            assert_eq!(doubt, None);
            state
                .volume_of(it.worker(name))
                .unwrap()
                .1
                .marks
                .at(cut)
                .unwrap()
                .offset
                .0
        });
        assert!(a == b || a == b + 1, "{a} and {b} at {asked}");
    }
    assert!(
        state.cut_time(it.worker("a"), 5_000, 4_000_000).1.is_some(),
        "thinned"
    );
}

#[test]
fn a_rewind_saves_nothing_while_a_program_runs_and_the_next_one_takes_it_over() {
    let mut it = two_programs();
    let step = |it: &mut Job, id, step: RewindStep| it.change(id, Step::Rewind(step.into()));
    let undo = |it: &Job| it.bench.state.recovery(&job()).rewind.clone().unwrap().undo;
    assert!(step(&mut it, 1, RewindStep::Stop));
    assert!(!step(&mut it, 1, RewindStep::Save));

    let first = undo(&it);
    assert!(step(&mut it, 2, RewindStep::Stop));
    assert_eq!(undo(&it), first);
    assert!(!step(&mut it, 1, RewindStep::Start));
    assert!(step(&mut it, 2, RewindStep::Start));
    assert!(
        it.bench
            .state
            .leases
            .values()
            .all(|it| !it.control.as_ref().unwrap().stopped)
    );
}
