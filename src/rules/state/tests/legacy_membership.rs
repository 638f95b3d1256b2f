//! Legacy workers that leave their job, or join it again in their old directory.

use std::ops::RangeInclusive;

use super::{
    legacy_checkpoints::{data, id, ids, log},
    runs::shut_down,
    *,
};

/// A worker's event log and ops journal.
type Journals = (OpenedJournal, OpenedJournal);

impl Bench {
    fn complete(&mut self, workers: &[&Journals], numbers: RangeInclusive<u64>) {
        for number in numbers {
            for (events, ops) in workers {
                self.feed(events, &log(&[id(number)]));
                self.feed(ops, &ids(number, number, 0));
            }
        }
    }

    fn stop_cleanly(&mut self, (events, ops): &Journals) {
        self.feed(ops, &shut_down());
        let writers = [events, ops].map(|it| (it.journal, it.token));
        self.accept(&Command::CloseWriters(writers.into()));
    }

    fn is_retired(&self, worker: &str) -> bool {
        let worker = self.state.worker(&worker.parse().unwrap());
        !worker.unwrap().is_in_roster()
    }
}

/// Three workers that have completed checkpoint 3.
fn job(is_upgraded: bool) -> (Bench, [Journals; 3]) {
    let mut bench = Bench::default();
    if is_upgraded {
        bench.raise_to_newest();
    }
    let workers = ["a", "b", "c"].map(|name| bench.open_both(name));
    bench.complete(&workers.each_ref(), 0..=3);
    (bench, workers)
}

#[test]
fn a_worker_that_has_left_is_retired_once_all_others_have_two_more_checkpoints() {
    for is_upgraded in [true, false] {
        let (mut bench, [a, b, c]) = job(is_upgraded);
        bench.stop_cleanly(&c);
        bench.complete(&[&a], 4..=6);
        bench.complete(&[&b], 4..=4);
        assert_eq!(bench.line(), Some(checkpoint(3)));
        bench.complete(&[&b], 5..=5);
        assert_eq!(bench.is_retired("j/c"), is_upgraded);
        let line = if is_upgraded { 5 } else { 3 };
        assert_eq!(bench.line(), Some(checkpoint(line)));
    }
}

#[test]
fn a_job_that_stops_keeps_all_its_workers_whatever_order_their_bytes_come_in() {
    let (mut bench, [a, b, c]) = job(true);
    // Its event log lags behind, and it misses that checkpoint 6 is complete.
    bench.feed(&c.1, &ids(4, 4, 0));
    bench.feed(&c.1, &ids(5, 5, 0));
    bench.stop_cleanly(&c);
    bench.complete(&[&a, &b], 4..=6);
    bench.stop_cleanly(&a);
    bench.stop_cleanly(&b);
    assert!(!bench.is_retired("j/c"));
    assert_eq!(bench.line(), Some(checkpoint(3)));
}

#[test]
fn a_new_run_without_a_worker_of_the_old_one_never_has_a_line_that_mixes_the_two() {
    let (mut bench, workers) = job(true);
    for worker in &workers {
        bench.stop_cleanly(worker);
    }
    let [a, b] = ["a", "b"].map(|name| bench.open_both(name));
    bench.complete(&[&a, &b], 0..=0);
    assert_eq!(bench.line(), None);
    bench.complete(&[&a, &b], 1..=1);
    assert!(bench.is_retired("j/c"));
    assert_eq!(bench.line(), Some(checkpoint(1)));
}

#[test]
fn a_worker_joins_again_at_any_checkpoint_whichever_journal_is_ahead() {
    for (first, is_log_first) in [(2, true), (2, false), (3, true), (9, true), (9, false)] {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        let old = bench.open_both("a");
        bench.complete(&[&old], 1..=3);
        bench.feed(&old.0, &log(&[data("unfinished")]));
        bench.stop_cleanly(&old);

        let new = bench.open_both("a");
        let mut steps = [(&new.1, ids(first, first, 0)), (&new.0, log(&[id(first)]))];
        if is_log_first {
            steps.reverse();
        }
        for (journal, bytes) in steps {
            bench.feed(journal, &bytes);
        }
        bench.complete(&[&new], first + 1..=first + 2);

        let mut found = bench.checkpoints("j/a");
        found.retain(|it| *it != first);
        assert_eq!(found, [first + 1, first + 2], "{first}, {is_log_first}");
        let taken = bench.take_over("j/a", RestorePoint::Latest);
        assert_eq!(taken.cut, BTreeMap::new(), "{first}, {is_log_first}");
    }
}

#[test]
fn two_runs_that_are_sent_again_are_told_apart_although_the_event_log_lags() {
    let mut bench = Bench::default();
    bench.raise_to_newest();
    let (events, ops) = bench.open_both("a");
    for record in [ids(3, 3, 0), shut_down(), ids(2, 2, 0), ids(3, 3, 0)] {
        bench.feed(&ops, &record);
    }
    for number in [1, 2, 3, 2] {
        bench.feed(&events, &log(&[id(number)]));
    }
    let end = bench.feed(&events, &log(&[id(3)]));
    assert_eq!(bench.checkpoints("j/a"), [3]);
    assert_eq!(bench.covered("j/a", checkpoint(3))[&events.journal].0, end);
}

#[test]
fn a_worker_that_has_left_is_not_retired_while_its_event_log_is_still_arriving() {
    let (mut bench, [a, b, c]) = job(true);
    bench.feed(&c.1, &ids(4, 4, 0));
    bench.feed(&c.1, &shut_down());
    bench.accept(&Command::CloseWriters([(c.1.journal, c.1.token)].into()));
    bench.complete(&[&a, &b], 4..=6);
    assert!(!bench.is_retired("j/c"));

    bench.feed(&c.0, &log(&[id(4)]));
    bench.accept(&Command::CloseWriters([(c.0.journal, c.0.token)].into()));
    bench.complete(&[&a, &b], 7..=7);
    assert!(bench.is_retired("j/c"));
    assert_eq!(bench.checkpoints("j/c").last(), Some(&4));
}

#[test]
fn an_unfinished_checkpoint_of_the_old_run_is_not_taken_for_a_join() {
    let mut bench = Bench::default();
    bench.raise_to_newest();
    let old = bench.open_both("a");
    bench.complete(&[&old], 0..=3);
    bench.feed(&old.0, &log(&[id(4)]));
    bench.stop_cleanly(&old);

    // Only the last 64 entries wait, so the first of them comes to name checkpoint 4.
    let new = bench.open_both("a");
    for number in 0..=67 {
        bench.feed(&new.1, &ids(number, number, 0));
    }
    assert_eq!(bench.line(), Some(checkpoint(3)));
    for number in 0..=67 {
        bench.feed(&new.0, &log(&[id(number)]));
    }
    assert_eq!(bench.line(), Some(checkpoint(67)));
}

#[test]
fn a_worker_that_has_joined_again_is_not_cut_before_its_first_checkpoint_is_found() {
    let mut bench = Bench::default();
    bench.raise_to_newest();
    let old = bench.open_both("a");
    bench.complete(&[&old], 2..=7);
    bench.stop_cleanly(&old);

    let (events, ops) = bench.open_both("a");
    bench.feed(&events, &log(&[id(2), id(3), id(4)]));
    let mut end = 0;
    for number in 2..=4 {
        end = bench.feed(&ops, &ids(number, number, 0));
    }
    bench.feed(&ops, &ids(5, 5, 0));
    bench.take_over("j/a", RestorePoint::Latest);
    assert_eq!(bench.tail("j/a/app-a.journal"), end, "the log lacks only 5");
}
