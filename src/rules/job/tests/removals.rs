//! A removed job keeps its recovery line.

use super::*;
use crate::codec::wire::checkpoint_id_to_pb;

/// The workers `a` and `b` have completed checkpoint 4, and `a` has made 5.
fn removed() -> Job {
    remove(Job::at(&["a", "b"], 4))
}

fn remove(mut it: Job) -> Job {
    it.all_make(&["a"], "5");
    assert!(it.change(0, Step::Retire(true)));
    it
}

fn tails(it: &Job, workers: &[&str]) -> Vec<u64> {
    let tail = |name| it.bench.tail(&format!("j/{name}/log"));
    workers.iter().map(tail).collect()
}

#[test]
fn whatever_one_worker_does_the_job_comes_back_at_its_line() {
    let actions: [fn(&mut Job); 6] = [
        |_| {},
        |it| it.revive("a"),
        |it| {
            it.revive("a");
            it.all_make(&["a"], "6");
        },
        |it| drop(it.accept(&take_over("j/a", None, RestorePoint::Latest))),
        |it| drop(it.accept(&take_over("j/b", None, RestorePoint::Line))),
        |it| it.open("stranger"),
    ];
    for (action, removes_again) in actions.iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut it = removed();
        action(&mut it);
        assert_eq!(it.verdict("5"), Verdict::Pending);
        if removes_again {
            assert!(it.change(0, Step::Retire(true)));
        }

        let done = it.roll_back(|_| {}).unwrap();
        assert_eq!(
            (done.checkpoint, done.discarded_line),
            (Some(id("4")), None)
        );
        assert_eq!(
            (done.workers.len(), tails(&it, &["a", "b"])),
            (2, vec![4, 4])
        );
        assert_eq!(it.verdict("4"), Verdict::Confirmed);
    }
}

#[test]
fn a_new_job_under_the_same_name_leaves_the_removed_one_intact() {
    let mut it = removed();
    it.accept(&set_retention(Some("j"), Some(0), Some(u64::MAX)));
    it.open("c");
    let emptied = it.roll_back(|it| it.allow_empty = true).unwrap();
    assert_eq!(emptied.workers, [it.worker("c").id]);
    it.all_make(&["c"], "1:1");
    assert_eq!(it.roll_back(|_| {}).unwrap().workers, [it.worker("c").id]);
    it.all_make(&["c"], "2:9");
    it.expire();

    let done = it.roll_back(|it| it.checkpoint = Some(checkpoint_id_to_pb(id("4"))));
    assert_eq!(done.unwrap().discarded_line, Some(id("2:9")));
    assert_eq!(tails(&it, &["a", "b"]), [4, 4]);
    assert_eq!(it.bench.state.line_id(&job()), Some(id("4")));
    assert!(!it.worker("c").is_in_roster());
}

#[test]
fn two_removed_jobs_of_one_name_each_keep_their_line() {
    let mut it = remove(Job::before_consent(&["a", "b"], 4));
    it.open("c");
    it.all_make(&["c"], "1");
    assert!(it.change(0, Step::Retire(true)));
    assert_eq!(it.roll_back(|_| {}).unwrap().workers, [it.worker("c").id]);
    assert_eq!(tails(&it, &["a", "b"]), [5, 4]);

    it.accept(&take_over("j/a", None, RestorePoint::Line));
    assert_eq!(it.bench.checkpoints("j/a"), [1, 2, 3, 4]);
    it.retire("a");
    assert!(it.change(0, Step::Retire(true)));
    it.open("b");
    assert_eq!(it.bench.state.line_id(&job()), Some(id("4")));
    assert!(it.worker("a").is_in_roster() && !it.worker("c").is_in_roster());
}

#[test]
fn a_returning_worker_confirms_nothing_for_the_workers_that_have_taken_the_name() {
    let mut it = remove(Job::before_consent(&["a", "b"], 4));
    it.open("c");
    it.open("d");
    it.all_make(&["c"], "4");
    it.open("a");
    assert_eq!(it.verdict("4"), Verdict::Pending);
}

#[test]
fn a_job_without_a_line_returns_as_a_whole_too() {
    let mut it = Job::at(&["a", "b"], 0);
    it.all_make(&["a"], "1");
    assert!(it.change(0, Step::Retire(true)));
    it.revive("a");
    assert_eq!(it.verdict("1"), Verdict::Pending);
}

#[test]
fn a_wait_is_not_answered_by_another_job_of_the_same_name() {
    let discarded_at = |it: &Job, text| it.bench.state.discarded_at(&job(), id(text));
    let mut it = removed();
    assert_eq!(
        [discarded_at(&it, "4"), discarded_at(&it, "5")],
        [0, it.bench.index]
    );

    it.open("c");
    it.open("d");
    it.all_make(&["c"], "2");
    it.roll_back(|_| {});
    assert_eq!(discarded_at(&it, "2"), it.bench.index);
}

#[test]
fn a_job_that_release_0_5_0_has_removed_returns_as_a_whole() {
    let mut it = Job::default();
    let raise = |to| {
        Command::RaiseVersion(RaiseVersion {
            to,
            members: Vec::new(),
            skip_epochs: 0,
        })
    };
    it.accept(&raise(ClusterVersion::JOBS));
    it.open("a");
    it.open("b");
    it.all_make(&["a", "b"], "1");
    assert!(it.change(0, Step::Retire(true)));

    it.accept(&raise(ClusterVersion::NEWEST));
    it.all_make(&["a"], "2");
    assert_eq!(it.bench.state.line_id(&job()), Some(id("1")));
}

#[test]
fn a_removed_job_has_its_earlier_checkpoints_with_their_own_workers() {
    let mut it = Job::at(&["a", "b"], 2);
    it.retire("b");
    it.all_make(&["a"], "3");
    assert!(it.change(0, Step::Retire(true)));

    let done = it.roll_back(|it| it.checkpoint = Some(checkpoint_id_to_pb(id("2"))));
    assert_eq!(done.unwrap().discarded_line, Some(id("3")));
    assert_eq!(tails(&it, &["a", "b"]), [2, 2]);
    assert_eq!(it.bench.state.line_id(&job()), Some(id("2")));
}

#[test]
fn a_worker_that_only_a_savepoint_needs_expires_with_the_job() {
    let mut it = Job::at(&["a", "b"], 2);
    assert!(it.change(1, Step::AddSavepoint("s".into())));
    it.retire("b");
    it.all_make(&["a"], "3");
    assert!(it.change(0, Step::Retire(true)));
    assert!(it.bench.state.is_needed(it.worker("b")));

    it.expire();
    it.expire();
    assert_eq!(it.bench.state.workers().count(), 0);
}

#[test]
fn workers_that_were_removed_one_by_one_come_back_at_their_line() {
    let mut it = Job::at(&["a", "b"], 2);
    it.retire("a");
    it.retire("b");
    let done = it.roll_back(|_| {}).unwrap();
    assert_eq!((done.checkpoint, done.workers.len()), (Some(id("2")), 2));
}

#[test]
fn every_loss_of_confirmed_checkpoints_is_recorded() {
    let last = |it: &Job| {
        let last = it.bench.state.recovery(&job()).setbacks.last().cloned();
        last.map(pb::LineSetback::from).map(|it| (it.from, it.to))
    };
    let [second, fourth] = ["2", "4"].map(|it| Some(checkpoint_id_to_pb(id(it))));

    let mut it = removed();
    it.accept(&take_over("j/a", None, RestorePoint::Checkpoint(id("4"))));
    assert_eq!(last(&it), None);

    let mut it = removed();
    it.accept(&take_over("j/a", None, RestorePoint::Checkpoint(id("2"))));
    assert_eq!(last(&it), Some((fourth, second)));

    let mut it = removed();
    it.accept(&Command::deleting("j/b/log".parse().unwrap()));
    assert_eq!(last(&it), Some((fourth, None)));
    let planned = it
        .bench
        .state
        .plan_rollback(&job(), &RollbackTarget::default());
    assert!(planned.is_err(), "{planned:?}");

    let mut it = Job::at(&["a", "b"], 4);
    it.retire("a");
    it.retire("b");
    it.accept(&take_over("j/a", None, RestorePoint::Checkpoint(id("2"))));
    assert_eq!(last(&it), Some((fourth, second)));

    // A worker that joined late could make confirmed checkpoints incomplete again.
    let mut it = Job::before_consent(&["a"], 4);
    it.open("b");
    it.all_make(&["b"], "1");
    assert_eq!(it.roll_back(|_| {}).unwrap().discarded_line, Some(id("4")));
}

#[test]
fn a_removed_job_comes_back_from_the_archive_with_its_own_workers() {
    let plan = |export| {
        let mut new = Job::at(&[], 0);
        for other in ["other/x", "other/y", "other/z"] {
            new.accept(&open_worker(other, None));
        }
        let state = &mut new.bench.state;
        state.import_job(export, &mut Vec::new());
        let plan = state
            .plan_rollback(&job(), &RollbackTarget::default())
            .ok()?;
        let all = plan.workers.iter().chain(&plan.retired);
        Some(Vec::from_iter(
            all.map(|it| state.workers[it].name.to_string()),
        ))
    };

    let it = removed();
    let mut export = it.bench.state.export_job(&job());
    assert_eq!(plan(export.clone()).unwrap(), ["j/a", "j/b"]);
    export.lose_workers(&[&it.worker("b").name], None);
    assert_eq!(plan(export), None);
}
