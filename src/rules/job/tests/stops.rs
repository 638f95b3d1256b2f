//! A stop is no takeover.

use super::*;

impl Job {
    pub(super) fn stop_and_start(&mut self) {
        for is_stopped in [true, false] {
            assert!(self.change(0, Step::Stopped(is_stopped)));
        }
    }

    /// The oldest epoch whose instance may go on with its own data.
    pub(super) fn goes_on_from(&self, name: &str) -> Option<u64> {
        let stops = self.bench.state.stops_of(self.worker(name));
        stops.map(|it| it.from_epoch)
    }
}

#[test]
fn a_worker_records_the_stops_since_anything_else_has_fenced_it() {
    let fences: [fn(&mut Job); 3] = [
        |it| drop(it.accept(&take_over("j/a", None, RestorePoint::Latest))),
        |it| drop(it.roll_back(|_| {}).unwrap()),
        |it| it.retire("a"),
    ];
    for fence in fences {
        let mut it = Job::at(&["a", "b"], 1);
        it.stop_and_start();
        it.write("a", "log", 1);
        assert!(it.change(0, Step::Stopped(true)));
        assert_eq!(it.goes_on_from("a"), Some(1));
        assert!(it.worker("a").stops.unwrap().is_first_epoch);

        fence(&mut it);
        assert!(it.change(0, Step::Stopped(false)));
        assert_eq!(it.goes_on_from("a"), None);

        it.revive("a");
        it.write("a", "log", 1);
        it.stop_and_start();
        assert_eq!(it.goes_on_from("a"), Some(4));
        assert!(!it.worker("a").stops.unwrap().is_first_epoch);
    }
}

#[test]
fn a_rollback_keeps_the_stop_of_a_worker_that_it_leaves_alone() {
    for (version, from) in [
        (ClusterVersion::CONSENT, None),
        (ClusterVersion::CHOICES, Some(Epoch(1))),
    ] {
        let mut it = Job::at_version(version, &["a", "b"], 1);
        it.stop_and_start();
        let (a, changes) = (it.worker("a").id, &mut Vec::new());
        let state = &mut it.bench.state;
        state.record_fenced(&job(), (vec![a], None), changes, |state, changes| {
            state.fence_worker(a, TakeoverInfo::default(), changes);
        });
        assert_eq!(it.bench.state.rolled_back_from(it.worker("b")), from);
        assert_eq!(it.worker("a").stops, None);
        assert_eq!(it.worker("b").stops.is_some(), from.is_some());
    }
}

#[test]
fn a_stop_by_the_last_release_counts_unless_the_job_was_ever_rolled_back() {
    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a"], 1);
    it.stop_and_start();
    assert_eq!(
        (it.worker("a").stops, it.goes_on_from("a")),
        (None, Some(1))
    );

    it.roll_back(|_| {}).unwrap();
    it.open("a");
    it.stop_and_start();
    assert_eq!(it.goes_on_from("a"), None);
}
