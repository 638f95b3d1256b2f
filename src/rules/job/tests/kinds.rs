//! Jobs that mix the kinds of workers.

use super::*;
use crate::domain::WorkerKind::{self, Member, Mirror, Program, Wallaroo, Writer};

impl Job {
    fn try_open(&mut self, name: &str, edit: impl FnOnce(&mut OpenWorker)) -> Result<(), Rejected> {
        let mut open = OpenWorker::new(format!("j/{name}").parse().unwrap(), None, 1);
        edit(&mut open);
        self.apply(&Command::OpenWorker(open)).map(drop)
    }

    fn open_as(&mut self, name: &str, kind: WorkerKind) -> Result<(), Rejected> {
        self.try_open(name, |it| it.kind = Some(kind))
    }

    pub(super) fn revive(&mut self, name: &str) {
        self.try_open(name, |it| it.revive = true).unwrap();
    }

    /// Appends a byte as `journal append` does without an epoch.
    fn produce(&mut self, name: &str, journal: &str) -> Result<u64, Rejected> {
        self.try_open(name, |it| {
            (it.kind, it.journal) = (Some(Writer), journal.parse().ok());
        })?;
        Ok(self.write(name, journal, 1))
    }

    fn declare(&mut self, names: &[&str]) -> Result<bool, Rejected> {
        let names = names.iter().map(|it| (*it).into()).collect();
        self.try_change(0, Step::Members(pb::MemberNames { names }))
    }

    fn roll_back_unasked(&mut self, asker: Option<&str>) -> Result<bool, Rejected> {
        let target = RollbackTarget {
            worker: asker.map(Into::into),
            ..RollbackTarget::default()
        };
        self.try_change(0, Step::RollBack(target))
    }

    fn end_of(&self, journal: &str) -> u64 {
        self.bench.tail(&format!("j/{journal}"))
    }

    fn line_number(&self) -> Option<u64> {
        self.bench.state.line_id(&job()).map(|it| it.number)
    }

    fn upgrade(&mut self) {
        self.accept(&Command::RaiseVersion(RaiseVersion {
            to: ClusterVersion::KINDS,
            members: Vec::new(),
            skip_epochs: 0,
        }));
    }
}

fn is_wrong_kind<T>(result: Result<T, Rejected>) -> bool {
    matches!(result, Err(Rejected::WrongWorkerKind { .. }))
}

#[test]
fn the_line_and_its_rollback_leave_mirrors_and_plain_writers_alone() {
    let mut it = Job::at(&["a"], 1);
    it.open_as("logs", Mirror).unwrap();
    it.write("logs", "monday", 1);
    it.produce("web", "events").unwrap();
    let epochs = (it.worker("logs").epoch, it.worker("web").epoch);

    it.all_make(&["a"], "2");
    assert_eq!(it.line_number(), Some(2));
    it.write("a", "log", 1);
    assert_eq!(it.roll_back_unasked(Some("a")), Ok(true));
    it.roll_back(|it| it.checkpoint = Some(crate::codec::wire::checkpoint_id_to_pb(id("1"))))
        .unwrap();
    it.open_as("logs", Mirror).unwrap();
    it.expire();

    assert_eq!(it.end_of("a/log"), 1);
    assert_eq!((it.end_of("logs/monday"), it.end_of("web/events")), (1, 1));
    assert_eq!((it.worker("logs").epoch, it.worker("web").epoch), epochs);
    assert!(is_wrong_kind(it.roll_back_unasked(Some("logs"))));
    assert!(is_wrong_kind(it.open_as("a", Mirror)));
}

#[test]
fn no_mirror_takes_a_member_out_of_a_job_that_could_complete_a_checkpoint_without_it() {
    let mut it = Job::at(&["a", "b"], 0);
    it.write("a", "log", 1);
    assert!(is_wrong_kind(it.open_as("a", Mirror)));
    it.open_as("b", Mirror).unwrap();
    assert_eq!(it.worker("b").kind, Member);
}

#[test]
fn a_mirror_with_checkpoints_is_a_member_until_a_rollback_discards_them() {
    let mut it = Job::at(&["a"], 1);
    it.open_as("logs", Mirror).unwrap();
    it.make("logs", id("2"), "monday");
    it.open_as("logs", Mirror).unwrap();
    assert_eq!(it.worker("logs").kind, Member);

    assert_eq!(it.roll_back_unasked(None), Ok(true));
    it.expire();
    assert_eq!(
        (it.worker("logs").kind, it.end_of("logs/monday")),
        (Mirror, 1)
    );
}

#[test]
fn a_rollback_cuts_only_what_a_member_has_written_after_the_line() {
    let mut it = Job::at(&["a"], 1);
    it.write("a", "unlisted", 1);
    it.make("a", id("2"), "next");
    assert!(is_wrong_kind(it.produce("a", "notes")));
    for journal in ["log", "unlisted", "next", "later"] {
        it.write("a", journal, 1);
    }

    assert_eq!(it.roll_back_unasked(None), Ok(true));
    let ends = ["log", "unlisted", "next", "later"].map(|name| it.end_of(&format!("a/{name}")));
    assert_eq!(ends, [1, 1, 1, 0]);
    assert_eq!(it.bench.checkpoints("j/a"), [1, 2]);
}

#[test]
fn a_plain_writer_joins_with_its_first_checkpoint_and_keeps_its_bytes_if_that_is_rolled_back() {
    let mut it = Job::at(&["a"], 1);
    it.produce("b", "log").unwrap();
    it.make("b", id("2"), "log");
    assert_eq!((it.worker("b").kind, it.line_number()), (Member, Some(1)));

    assert_eq!(it.roll_back_unasked(None), Ok(true));
    it.open("b");
    it.expire();
    assert_eq!((it.worker("b").kind, it.end_of("b/log")), (Writer, 2));
}

#[test]
fn an_open_of_a_peer_does_not_keep_it_from_joining_the_rollback() {
    let mut it = Job::at(&["a", "b"], 1);
    let mut epochs = Vec::new();
    for asker in ["a", "b"] {
        it.open("a");
        it.open("b");
        assert_eq!(it.roll_back_unasked(Some(asker)), Ok(true));
        it.write(asker, "log", 1);
        let rollback = it.bench.state.recovery(&job()).rollback.as_ref();
        epochs.push(rollback.unwrap().rollback_epoch);
    }
    assert_eq!(epochs, [1, 1]);
}

#[test]
fn a_library_declares_all_members_or_none_and_no_other_worker_joins_them() {
    let mut it = Job::at(&[], 0);
    let many = Vec::from_iter((0..=WORKERS_MAX).map(|it| format!("w{it}")));
    assert_eq!(
        it.declare(&Vec::from_iter(many.iter().map(|it| &**it))),
        Ok(false)
    );
    assert_eq!(it.bench.state.workers().count(), 0);

    it.produce("old", "entries").unwrap();
    assert!(is_wrong_kind(it.declare(&["a", "old"])));
    assert_eq!(it.declare(&["a", "b"]), Ok(true));
    it.change(0, Step::ResumesItself(true));
    it.all_make(&["a", "b"], "1");
    assert_eq!(it.declare(&["a"]), Ok(false));

    it.open("script");
    it.open_as("stray", Wallaroo).unwrap();
    it.all_make(&["a", "b"], "2");
    assert_eq!(it.line_number(), Some(2));
    assert!(is_wrong_kind(it.produce("a", "notes")));
    assert!(is_wrong_kind(it.try_make("script", id("3"), "log")));
    assert_eq!(it.declare(&["a", "b"]), Ok(true));
}

#[test]
fn a_first_resume_is_refused_if_it_would_empty_a_members_journals() {
    let mut it = Job::at(&["a"], 0);
    it.write("a", "entries", 1);
    assert_eq!(it.declare(&["a"]), Ok(false));
    it.all_make(&["a"], "1");
    assert_eq!(it.declare(&["a"]), Ok(true));
}

#[test]
fn no_restart_undoes_a_removal() {
    let removed = |name: &str| Rejected::WorkerRemoved {
        worker: format!("j/{name}").parse().unwrap(),
    };
    let mut it = Job::at(&["a", "b"], 1);
    it.open_as("logs", Mirror).unwrap();
    it.produce("web", "events").unwrap();
    it.open_as("stream", Wallaroo).unwrap();
    for (name, kind) in [
        ("b", Member),
        ("logs", Mirror),
        ("web", Writer),
        ("stream", Wallaroo),
    ] {
        it.retire(name);
        assert_eq!(it.open_as(name, kind), Err(removed(name)));
        assert_eq!(it.try_open(name, |_| {}), Err(removed(name)));
    }
    assert_eq!(it.roll_back_unasked(Some("b")), Err(removed("b")));
    assert_eq!(it.declare(&["a", "b"]), Err(removed("b")));

    it.revive("web");
    assert_eq!(it.produce("web", "events"), Ok(2));
    it.change(0, Step::Retire(true));
    assert_eq!(it.produce("web", "events"), Err(removed("web")));
    assert_eq!(it.try_open("a", |_| {}), Err(removed("a")));
    assert_eq!(it.roll_back_unasked(None), Ok(true));
    it.open("a");
    assert_eq!(it.produce("web", "events"), Ok(3));
    assert_eq!(it.open_as("logs", Mirror), Err(removed("logs")));
}

#[test]
fn the_upgrade_derives_each_kind_and_no_later_rollback_loses_older_bytes() {
    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a", "gone"], 1);
    it.retire("gone");
    it.make("a", id("2"), "next");
    it.open_as("logs", Mirror).unwrap();
    it.write("logs", "monday", 1);
    it.accept(&Command::ChangeLease(ChangeLease {
        worker: "j/db".parse().unwrap(),
        runner: Runner::default(),
        action: Action::Acquire(0),
        epoch: None,
    }));
    assert_eq!(it.worker("logs").kind, Member, "0.7.0 knows no kinds");

    it.upgrade();
    assert_eq!(
        ["a", "logs", "db"].map(|name| it.worker(name).kind),
        [Member, Member, Program]
    );
    assert!(it.try_open("gone", |_| {}).is_err());
    assert_eq!(it.roll_back_unasked(None), Ok(true));
    it.open_as("logs", Mirror).unwrap();
    it.expire();
    assert_eq!(
        (it.worker("logs").kind, it.end_of("logs/monday")),
        (Mirror, 1)
    );
    assert_eq!(it.end_of("a/log"), 1, "checkpoint 1 has confirmed it");
}

#[test]
fn workers_that_had_no_checkpoint_at_the_upgrade_complete_their_first_one_together() {
    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a", "b"], 0);
    it.write("a", "log", 1);
    it.write("b", "log", 1);
    it.upgrade();
    assert_eq!(it.worker("b").kind, Writer);

    it.all_make(&["a"], "1");
    assert_eq!(it.line_number(), None);
    it.all_make(&["b"], "1");
    assert_eq!(it.line_number(), Some(1));
}

#[test]
fn a_mirror_that_a_rollback_has_removed_before_the_upgrade_keeps_its_bytes() {
    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a"], 1);
    it.open("logs");
    it.write("logs", "monday", 1);
    assert_eq!(it.roll_back_unasked(None), Ok(true));

    it.upgrade();
    it.open_as("logs", Mirror).unwrap();
    assert_eq!(it.end_of("logs/monday"), 1);
}

#[test]
fn the_upgrade_frees_a_librarys_job_of_a_producer() {
    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a"], 1);
    it.change(0, Step::ResumesItself(true));
    it.produce("web", "events").unwrap();
    it.all_make(&["a"], "2");
    assert_eq!(it.line_number(), Some(1));

    it.upgrade();
    assert_eq!((it.worker("web").kind, it.line_number()), (Writer, Some(2)));
    assert_eq!(it.declare(&["a"]), Ok(true));
}
