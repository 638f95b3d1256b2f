//! The confirmed and the released bytes of raw journals.

use super::*;
use crate::rules::{FreeReleased, Journal};

impl Job {
    /// Appends two bytes to a raw journal, and makes a checkpoint that releases some.
    fn emit(&mut self, name: &str, checkpoint: &str, released: u64) {
        let (worker, epoch) = (self.worker(name).name.clone(), self.worker(name).epoch);
        let Command::OpenJournal(open) = open_journal(&format!("j/{name}/out"), epoch.0, None)
        else {
            unreachable!()
        };
        let kind = JournalKind::Raw;
        let open = Command::OpenJournal(OpenJournal { kind, ..open });
        let Outcome::JournalOpened(opened) = self.accept(&open) else {
            unreachable!()
        };
        self.accept(&append(&opened, opened.tail.0, "xy"));
        let at = |offset| [("out".parse().unwrap(), Offset(offset))].into();
        self.accept(&Command::CommitCheckpoint(CommitCheckpoint {
            worker,
            epoch,
            id: id(checkpoint),
            offsets: at(opened.tail.0 + 2),
            released: at(released),
            at_unix_ms: 1,
            is_complete: false,
        }));
    }

    fn out(&self, name: &str) -> &Journal {
        let name = format!("j/{name}/out").parse().unwrap();
        self.bench.state.journal(&name).unwrap()
    }

    fn confirmed(&self, name: &str) -> u64 {
        self.bench.state.confirmed(self.out(name)).end
    }

    fn cuts(&self, name: &str) -> Vec<u64> {
        Vec::from_iter(self.out(name).confirmed_cuts.cuts.iter().map(|it| it.at))
    }

    /// Drops the old checkpoints, and returns the first offset after as much as possible is freed.
    fn free(&mut self, name: &str) -> u64 {
        self.expire();
        let all = [(self.out(name).id, Offset(u64::MAX))].into();
        self.accept(&Command::FreeReleased(FreeReleased(all)));
        self.out(name).first.0
    }
}

#[test]
fn only_the_loss_of_confirmed_bytes_is_recorded_and_in_the_journals_of_all_workers() {
    let mut it = Job::at(&["a", "b"], 0);
    for number in ["1", "2"] {
        it.emit("a", number, 0);
        it.emit("b", number, 0);
    }
    it.emit("a", "3", 0);
    assert_eq!(it.confirmed("a"), 4);
    it.roll_back(|_| ()).unwrap();
    assert_eq!((it.cuts("a"), it.cuts("b")), (vec![], vec![]));

    let first = Some(crate::codec::wire::checkpoint_id_to_pb(id("1")));
    it.roll_back(|target| target.checkpoint = first).unwrap();
    assert_eq!((it.cuts("a"), it.cuts("b")), (vec![2], vec![2]));
    it.accept(&Command::FencePast(FencePast::at(1)));
    assert_eq!(it.cuts("b"), [2, 2]);
}

#[test]
fn a_rollback_to_a_line_that_covers_less_is_a_cut_but_empties_no_confirmed_journal() {
    for (covered, valid) in [(2, Some(Offset(2))), (0, Some(Offset(4)))] {
        let mut it = Job::at(&["a"], 0);
        it.emit("a", "1", 0);
        it.emit("a", "2", 0);
        it.accept(&Command::CommitCheckpoint(CommitCheckpoint {
            worker: it.worker("a").name.clone(),
            epoch: it.worker("a").epoch,
            id: id("3"),
            offsets: [("out".parse().unwrap(), Offset(covered))].into(),
            released: BTreeMap::new(),
            at_unix_ms: 1,
            is_complete: false,
        }));
        let cursor = it.out("a").confirmed_cuts.cursor(Offset(4));
        it.expire();
        it.roll_back(|_| ()).unwrap();
        assert_eq!(it.out("a").confirmed_cuts.valid_part(&cursor), valid);
    }
}

#[test]
fn a_checkpoint_that_the_others_complete_without_a_worker_confirms_nothing_of_it() {
    let mut it = Job::at(&["a", "b"], 0);
    it.emit("a", "1", 0);
    it.emit("b", "1", 0);
    it.emit("a", "2", 0);
    it.retire("a");
    it.emit("b", "2", 0);
    assert_eq!((it.confirmed("a"), it.confirmed("b")), (2, 4));
    assert!(it.change(1, Step::Retire(true)));
    assert_eq!((it.confirmed("a"), it.confirmed("b")), (2, 4));
}

#[test]
fn bytes_stay_while_the_line_or_a_savepoint_needs_them_and_a_rollback_undoes_a_release() {
    let mut it = Job::at(&["a", "b"], 0);
    it.emit("a", "1", 1);
    it.emit("b", "1", 0);
    it.emit("a", "2", 3);
    assert_eq!(it.free("a"), 1);

    it.roll_back(|_| ()).unwrap();
    it.emit("a", "1:2", 0);
    it.emit("b", "1:2", 0);
    assert!(it.change(1, Step::AddSavepoint("s".into())));
    it.emit("a", "1:3", 5);
    it.emit("b", "1:3", 0);
    assert_eq!(it.free("a"), 1);
    assert!(it.change(1, Step::RemoveSavepoint("s".into())));
    assert_eq!(it.free("a"), 5);
    assert_eq!(it.out("a").stored_bytes(), 1);
}

#[test]
fn a_cluster_with_members_of_the_last_release_records_neither() {
    let mut it = Job::before_consent(&["a"], 0);
    it.emit("a", "1", 2);
    it.emit("a", "2", 4);
    let first = Some(crate::codec::wire::checkpoint_id_to_pb(id("1")));
    it.roll_back(|target| target.checkpoint = first).unwrap();
    assert_eq!(it.out("a").confirmed_cuts, pb::ConfirmedCuts::default());
    assert!(it.worker("a").checkpoints[&id("1")].released.is_empty());
}
