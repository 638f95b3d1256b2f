//! A job in a cluster that was restored or recovered.

use super::*;

impl Job {
    fn restore_cluster(&mut self, at_unix_ms: u64) {
        self.accept(&Command::FencePast(FencePast::at(at_unix_ms)));
    }

    fn restore_earlier_state(&mut self) {
        self.accept(&Command::FencePast(FencePast {
            at_unix_ms: 0,
            abandons_later: true,
        }));
    }

    /// Whether a writer that asks for its epoch, as the gateway does, is refused as a survivor.
    fn is_abandoned(&mut self, name: &str) -> bool {
        self.open(name);
        let open = open_journal(&format!("j/{name}/log"), self.worker(name).epoch.0, None);
        match self.apply(&open) {
            Ok(_) => false,
            Err(Rejected::Abandoned { .. }) => true,
            Err(other) => panic!("{other}"),
        }
    }

    /// Whether the servers would refuse this checkpoint of raw bytes, because of lost writes.
    fn has_gap(&self, name: &str, checkpoint: &str) -> bool {
        let checked = self
            .bench
            .state
            .check_no_gap(self.worker(name), (id(checkpoint), true));
        checked.is_err()
    }

    fn is_fenced(&mut self, command: &Command) -> bool {
        matches!(self.bench.refuse(command), Rejected::EpochFenced { .. })
    }
}

fn open_raw(epoch: u64, expected: Option<u64>) -> Command {
    let Command::OpenJournal(open) = open_journal("j/a/raw", epoch, expected) else {
        unreachable!()
    };
    Command::OpenJournal(OpenJournal {
        kind: JournalKind::Raw,
        ..open
    })
}

#[test]
fn a_lost_epoch_can_only_continue_a_journal_at_its_end() {
    let mut it = Job::at(&["a", "b"], 2);
    it.restore_cluster(0);
    it.accept(&open_raw(1, Some(0)));
    for command in [
        open_journal("j/a/log", 1, None),
        open_raw(1, None),
        commit("j/a", 1, 3, &[]),
        truncate("j/a/log", 1, 2),
    ] {
        assert!(it.is_fenced(&command), "{command:?}");
    }

    it.accept(&open_journal("j/a/log", 1, Some(2)));
    assert!(!it.has_gap("a", "3"));
    it.make("a", id("3"), "log");
    assert!(it.is_fenced(&commit("j/b", 1, 3, &[])));

    it.restore_cluster(0);
    assert!(it.is_fenced(&commit("j/a", 1, 4, &[])));
}

#[test]
fn an_open_replaces_a_lost_epoch_once() {
    let mut it = Job::at(&["a"], 2);
    it.restore_cluster(0);
    it.open("a");
    let epoch = it.worker("a").epoch;
    assert_eq!(epoch.era(), 1);
    it.open("a");
    assert_eq!(it.worker("a").epoch, epoch);
    assert!(it.is_fenced(&open_journal("j/a/log", 1, Some(2))));
    assert_eq!(it.bench.state.lost_epoch(it.worker("a")), Some(Epoch(1)));
    assert!(it.has_gap("a", "3"));

    it.accept(&take_over("j/a", None, RestorePoint::Latest));
    assert_eq!(it.bench.state.lost_epoch(it.worker("a")), None);
    assert!(
        it.has_gap("a", "3"),
        "the takeover keeps what it has written"
    );
}

#[test]
fn checkpoints_that_a_survivor_skips_are_never_confirmed() {
    let mut it = Job::at(&["a", "b"], 5);
    it.make("a", id("6"), "log");
    it.restore_cluster(0);
    it.open("a");
    it.open("b");

    // Both continue their journals. Only `a` has lost checkpoints.
    assert!(it.try_make("a", id("9"), "log").is_err());
    for (journal, tail) in [("j/a/log", 7), ("j/b/log", 5)] {
        it.accept(&open_journal(journal, it.worker("a").epoch.0, Some(tail)));
    }
    it.make("a", id("9"), "log");
    for number in ["6", "7", "8", "9"] {
        it.make("b", id(number), "log");
    }
    it.all_make(&["a", "b"], "12");
    for (ids, verdict) in [
        (&["4", "5", "6", "9", "10"][..], Verdict::Confirmed),
        (&["7", "8"][..], Verdict::Unknown),
    ] {
        ids.iter()
            .for_each(|id| assert_eq!(it.verdict(id), verdict, "{id}"));
    }
}

#[test]
fn a_job_that_the_restored_data_lack_confirms_nothing_before_its_first_checkpoint() {
    let mut it = Job::at(&[], 0);
    it.restore_cluster(0);
    it.open("a");
    assert!(!it.has_gap("a", "1"));
    assert!(it.has_gap("a", "9"));
    it.all_make(&["a"], "9");
    assert_eq!(it.verdict("7"), Verdict::Unknown);
}

#[test]
fn nobody_joins_a_rollback_of_the_lost_cluster() {
    let mut it = Job::at(&["a"], 2);
    it.roll_back(|_| {});
    it.restore_cluster(0);
    let late = it.roll_back(|it| it.failed_rollback_epoch = Some(0));
    let epoch = late.unwrap().rollback_epoch;
    assert!(epoch > 1_000_000, "{epoch}");

    assert!(
        it.has_gap("a", "3"),
        "the lost cluster may have had this id"
    );
    assert!(!it.has_gap("a", &format!("{epoch}:9")));
    it.all_make(&["a"], &format!("{epoch}:9"));
    assert_eq!(it.verdict("1:3"), Verdict::Discarded);
    assert_eq!(it.verdict(&format!("{epoch}:7")), Verdict::Confirmed);
}

#[test]
fn a_survivor_commits_raw_bytes_only_after_a_rollback_or_on_its_word() {
    for rolls_back in [true, false] {
        let mut it = Job::at(&["a"], 5);
        it.restore_cluster(0);
        it.open("a");
        it.accept(&open_raw(it.worker("a").epoch.0, None));
        let commit = |it: &Job, id, is_complete| {
            Command::CommitCheckpoint(CommitCheckpoint {
                released: BTreeMap::new(),
                worker: it.worker("a").name.clone(),
                epoch: it.worker("a").epoch,
                id,
                offsets: [("raw".parse().unwrap(), Offset::ZERO)].into(),
                at_unix_ms: 1,
                is_complete,
            })
        };
        for next in ["6", "9"] {
            let refused = it.bench.refuse(&commit(&it, id(next), false));
            assert!(
                matches!(refused, Rejected::MayLackWrites { .. }),
                "{refused}"
            );
        }

        let mut next = id("9");
        if rolls_back {
            next.rollback_epoch = it.roll_back(|_| {}).unwrap().rollback_epoch;
        }
        it.accept(&commit(&it, next, !rolls_back));
        assert_eq!(it.bench.state.line_id(&job()), Some(next));
    }
}

#[test]
fn only_a_takeover_lets_a_worker_of_a_chosen_state_write() {
    let mut it = Job::at(&["a", "b"], 2);
    it.restore_earlier_state();
    let steps: [fn(&mut Job); 5] = [
        |_| {},
        Job::stop_and_start,
        |it| drop(it.roll_back(|_| {}).unwrap()),
        |it| {
            it.retire("a");
            it.revive("a");
        },
        |it| it.restore_cluster(0),
    ];
    for (nth, step) in steps.into_iter().enumerate() {
        step(&mut it);
        assert!(it.is_abandoned("a"), "step {nth}");
    }

    it.accept(&take_over("j/a", None, RestorePoint::Latest));
    assert!(!it.is_abandoned("a"));
    assert!(it.is_abandoned("b"));
}

#[test]
fn no_worker_is_held_by_a_restore_of_the_latest_state_or_by_the_last_release() {
    let mut it = Job::at(&["a"], 2);
    it.restore_cluster(0);
    assert!(!it.is_abandoned("a"));

    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a"], 2);
    it.restore_earlier_state();
    it.bench.raise_to_newest();
    assert!(!it.is_abandoned("a"));
}

#[test]
fn a_survivor_stays_one_through_stops() {
    let mut it = Job::at(&["a"], 2);
    it.restore_cluster(0);
    it.stop_and_start();
    assert_eq!(it.goes_on_from("a"), None, "it may have lost writes");
    it.stop_and_start();
    assert_eq!(it.bench.state.lost_epoch(it.worker("a")), Some(Epoch(1)));
}
