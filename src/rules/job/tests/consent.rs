//! What the servers refuse to do unasked, and the checkpoints that they refuse to confirm.

use super::*;
use crate::codec::wire::checkpoint_id_to_pb;

const DISCARD: Consent = Consent {
    discard: true,
    alone: false,
    fence_primary: false,
};

impl Job {
    fn try_takeover(
        &mut self,
        name: &str,
        point: RestorePoint,
        consent: Option<Consent>,
    ) -> Result<Outcome, Rejected> {
        let Command::Takeover(takeover) = take_over(&format!("j/{name}"), None, point) else {
            unreachable!()
        };
        self.apply(&Command::Takeover(Takeover {
            consent,
            ..takeover
        }))
    }

    fn try_rollback(&mut self, to: Option<&str>, consent: Option<Consent>) -> Result<(), Rejected> {
        let target = RollbackTarget {
            checkpoint: to.map(|it| checkpoint_id_to_pb(id(it))),
            consent: consent.map(Into::into),
            ..RollbackTarget::default()
        };
        self.try_change(0, Step::RollBack(target)).map(drop)
    }
}

fn at(text: &str) -> RestorePoint {
    RestorePoint::Checkpoint(id(text))
}

fn discards(after: &str, newest: &str) -> Rejected {
    Rejected::DiscardsCheckpoints {
        job: job(),
        after: Some(id(after)),
        newest: id(newest),
    }
}

#[test]
fn confirmed_checkpoints_are_discarded_only_with_consent() {
    let mut it = Job::at(&["a"], 5);
    for none in [None, Some(Consent::default())] {
        assert_eq!(it.try_takeover("a", at("2"), none), Err(discards("2", "5")));
        assert_eq!(it.try_rollback(Some("2"), none), Err(discards("2", "5")));
    }
    it.try_takeover("a", at("5"), None).unwrap();
    it.try_takeover("a", at("4"), Some(DISCARD)).unwrap();
    it.try_rollback(Some("2"), Some(DISCARD)).unwrap();
    // The other hosts join that rollback.
    it.try_rollback(Some("2"), None).unwrap();
    assert_eq!(it.bench.checkpoints("j/a"), [1, 2]);
}

#[test]
fn a_rollback_to_the_line_needs_consent_only_if_a_worker_of_it_is_deleted() {
    let mut it = Job::at(&["a", "b"], 4);
    it.all_make(&["a"], "5");
    it.try_rollback(None, None).unwrap();

    it.all_make(&["a", "b"], "1:5");
    it.delete("b");
    let refused = it.try_rollback(None, Some(DISCARD));
    assert!(
        matches!(
            refused,
            Err(Rejected::LacksDeletedWorkers { deleted: 1, .. })
        ),
        "{refused:?}"
    );
    it.try_rollback(None, Some(Consent::ALL)).unwrap();
}

#[test]
fn one_worker_of_several_goes_back_only_with_its_job() {
    let others: [fn(&mut Job); 3] = [
        |_| {},
        |it| it.retire("b"),
        |it| assert!(it.change(0, Step::Retire(true))),
    ];
    for leave in others {
        let mut it = Job::at(&["a", "b"], 2);
        leave(&mut it);
        for point in [RestorePoint::Line, at("2"), at("1")] {
            let refused = it.try_takeover("a", point, Some(DISCARD));
            assert!(
                matches!(refused, Err(Rejected::RolledBackAlone { .. })),
                "{refused:?}"
            );
        }

        // After the job's rollback it may be repeated, until a worker writes.
        it.try_rollback(None, None).unwrap();
        it.try_takeover("a", RestorePoint::Line, None).unwrap();
        it.try_takeover("a", RestorePoint::Line, None).unwrap();
        it.write("b", "log", 1);
        assert!(it.try_takeover("a", RestorePoint::Line, None).is_err());

        assert!(it.change(0, Step::Independent(true)));
        it.try_takeover("a", RestorePoint::Line, None).unwrap();
    }
}

#[test]
fn a_late_worker_cannot_move_the_line_back() {
    let mut it = Job::at(&["a"], 5);
    it.open("b");
    let late = Rejected::CheckpointBeforeLine {
        worker: it.worker("b").name.clone(),
        id: id("1"),
        line: id("5"),
    };
    assert_eq!(it.try_make("b", id("1"), "log"), Err(late));
    it.try_rollback(None, None).unwrap();
    assert_eq!(it.bench.checkpoints("j/a"), [1, 2, 3, 4, 5]);
}

#[test]
fn only_a_worker_that_was_restored_counts_on_after_a_rollback() {
    let mut it = Job::at(&["a", "b"], 2);
    it.write("a", "log", 1);
    it.roll_back(|_| {});
    it.open("a");
    assert!(it.try_make("a", id("3"), "log").is_err());
    it.try_takeover("b", RestorePoint::Line, None).unwrap();
    it.all_make(&["b"], "3");
}

#[test]
fn a_discarded_id_is_never_used_again() {
    let mut it = Job::at(&["a", "b"], 2);
    it.all_make(&["a"], "3");
    it.all_make(&["a"], "4");
    it.roll_back(|_| {});
    // A second rollback drops nothing, and forgets nothing.
    it.open("a");
    it.roll_back(|_| {});
    for (name, again) in [("a", "3"), ("b", "3"), ("b", "4")] {
        assert_eq!(it.verdict(again), Verdict::Discarded);
        let refused = it.try_make(name, id(again), "log");
        assert!(
            matches!(refused, Err(Rejected::CheckpointDiscarded { .. })),
            "{refused:?}"
        );
    }
    assert!(it.try_make("a", id("5"), "log").is_err(), "it counts on");
    it.all_make(&["a", "b"], "2:5");
    assert_eq!(it.verdict("4"), Verdict::Discarded);

    // The ids that an independent worker loses are spent only for itself.
    assert!(it.change(0, Step::Independent(true)));
    it.all_make(&["a"], "2:7");
    it.try_takeover("a", RestorePoint::Line, None).unwrap();
    assert!(it.try_make("a", id("2:7"), "log").is_err());
    it.all_make(&["b"], "2:6");

    // The next rollback epoch is free, and so are all ids for a new job of the same name.
    it.all_make(&["a"], "9:1");
    it.try_takeover("a", RestorePoint::Line, None).unwrap();
    assert_eq!(it.roll_back(|_| {}).unwrap().rollback_epoch, 10);
    assert!(it.change(0, Step::Retire(true)));
    it.open("c");
    it.all_make(&["c"], "3");
}

#[test]
fn the_workers_of_a_removed_job_have_no_part_in_a_new_job_of_its_name() {
    let mut it = Job::at(&["a", "b"], 3);
    it.retire("a");
    it.all_make(&["b"], "4");
    assert!(it.change(0, Step::Retire(true)));
    it.open("c");
    it.all_make(&["c"], "1");

    let [a, b] = ["a", "b"].map(|name| it.worker(name).name.clone());
    let refused = it.try_takeover("a", RestorePoint::Line, Some(Consent::ALL));
    assert_eq!(refused, Err(Rejected::NotInLine { worker: a }));
    let epoch = it.worker("b").epoch.0;
    let of_removed = Err(Rejected::OfRemovedJob { worker: b });
    assert_eq!(it.try_takeover("b", RestorePoint::Line, None), of_removed);
    for command in [
        open_worker("j/b", None),
        open_journal("j/b/log", epoch, None),
        commit("j/b", epoch, 5, &[]),
    ] {
        assert_eq!(it.apply(&command), of_removed, "{command:?}");
    }

    // Nor have the new workers in the removed job, when that returns.
    it.try_rollback(Some("4"), Some(DISCARD)).unwrap();
    assert_eq!(it.worker("c").newest_checkpoint(), None);
}

#[test]
fn no_removed_job_is_forgotten_for_another() {
    let mut it = Job::at(&[], 0);
    let removed = (0..17).map(|nth| {
        let name = format!("w{nth}");
        it.open(&name);
        it.all_make(&[&name], "1");
        it.try_change(0, Step::Retire(true))
    });
    let refused = Vec::from_iter(removed.filter_map(Result::err));
    assert!(
        matches!(refused[..], [Rejected::TooMany { count_max: 16, .. }]),
        "{refused:?}"
    );
    assert_eq!(it.bench.state.line_with(it.worker("w0")), Some(id("1")));
}

#[test]
fn a_primary_that_may_be_alive_is_fenced_only_with_consent() {
    let fence = Consent {
        fence_primary: true,
        ..Consent::default()
    };
    // The takeovers are dated 3000.
    for (lease_ms, sends_consent, consent, is_refused) in [
        (3_001, true, Some(Consent::default()), true),
        (3_001, true, None, true),
        (3_001, true, Some(fence), false),
        (3_000, true, None, false),
        (3_000, true, Some(Consent::default()), true),
        (3_001, false, Some(Consent::default()), true),
        (3_001, false, None, false),
    ] {
        let mut it = Job::at(&[], 0);
        it.accept(&Command::ChangeLease(ChangeLease {
            worker: "j/a".parse().unwrap(),
            runner: Runner {
                lease_ms,
                sends_consent,
                ..Runner::default()
            },
            action: Action::Acquire(0),
            epoch: None,
        }));
        let taken = it.try_takeover("a", RestorePoint::Latest, consent);
        assert_eq!(
            matches!(taken, Err(Rejected::ProgramRuns { .. })),
            is_refused,
            "{lease_ms} {sends_consent} {consent:?}: {taken:?}"
        );
    }
}

#[test]
fn the_log_of_the_last_release_applies_without_consent() {
    let mut it = Job::before_consent(&["a", "b"], 5);
    it.try_takeover("a", at("4"), None).unwrap();
    it.try_rollback(Some("2"), None).unwrap();
    it.all_make(&["a", "b"], "3");
    assert_eq!(it.bench.state.line_id(&job()), Some(id("3")));
}
