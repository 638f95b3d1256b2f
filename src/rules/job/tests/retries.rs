use super::*;

impl Job {
    /// A worker has run and crashed. Its new instance rolls the job back, and joins that rollback.
    fn crash(&mut self, name: &str) {
        self.write(name, "log", 1);
        let asked =
            |it: &mut RollbackTarget| (it.worker, it.allow_empty) = (Some(name.into()), true);
        let done = self.roll_back(asked).unwrap();
        assert_eq!(self.roll_back(asked), Some(done.clone()), "a repetition");
        let point = done
            .checkpoint
            .map_or(RestorePoint::Latest, RestorePoint::Checkpoint);
        self.accept(&take_over(&format!("j/{name}"), None, point));
    }

    fn crash_thrice(&mut self, name: &str) {
        (0..3).for_each(|_| self.crash(name));
    }

    fn finish(&mut self, name: &str) {
        let (epoch, name) = (self.worker(name).epoch.0, name.into());
        assert!(self.change(0, Step::Finished(pb::FinishedWorker { name, epoch })));
    }

    /// The number of rollbacks, and the worker that is blamed.
    fn looping(&self) -> Option<(u64, String)> {
        let found = self.bench.state.rollback_loop(&job(), 0)?;
        Some((found.rollbacks, found.worker))
    }
}

#[test]
fn the_third_crash_of_a_worker_is_a_loop_until_all_workers_have_a_new_checkpoint() {
    for (workers, last) in [
        (&["a", "b"][..], 2),
        (&["a", "b"], 0),
        (&["a"], 2),
        (&["a"], 0),
    ] {
        let mut it = Job::at(workers, last);
        for _ in 0..3 {
            assert_eq!(it.looping(), None);
            it.crash("a");
        }
        for worker in workers {
            assert_eq!(it.looping(), Some((3, "a".into())));
            it.make(worker, id("3:3"), "log");
        }
        assert_eq!(it.looping(), None);
    }
}

#[test]
fn a_restart_of_each_worker_in_turn_is_no_loop() {
    let workers = ["a", "b", "c", "d"];
    let mut it = Job::at(&workers, 1);
    workers.iter().for_each(|worker| it.crash(worker));
    assert_eq!(it.looping(), None);
}

#[test]
fn restores_of_a_lone_worker_and_rollbacks_by_a_supervisor_count_too() {
    let (mut alone, mut supervised) = (Job::at(&["a"], 1), Job::at(&["a", "b"], 1));
    for _ in 0..3 {
        alone.accept(&take_over("j/a", None, RestorePoint::Line));
        supervised.write("a", "log", 1);
        supervised.roll_back(|_| ()).unwrap();
    }
    assert_eq!(alone.looping(), Some((3, "a".into())));
    assert_eq!(supervised.looping(), Some((3, String::new())));
}

#[test]
fn a_job_that_has_ended_is_in_no_loop_and_counts_anew_when_it_returns() {
    let ends: [fn(&mut Job); 4] = [
        |it| {
            it.change(0, Step::Stopped(true));
            for _ in 0..3 {
                it.accept(&take_over("j/a", None, RestorePoint::Latest));
                it.roll_back(|_| ()).unwrap();
            }
            assert_eq!(it.looping(), None);
            it.change(0, Step::Stopped(false));
        },
        |it| {
            it.finish("b");
            assert!(it.looping().is_some());
            it.finish("a");
        },
        |it| {
            it.change(0, Step::Retire(true));
        },
        |it| it.retire("a"),
    ];
    for end in ends {
        let mut it = Job::at(&["a", "b"], 1);
        it.crash_thrice("a");
        end(&mut it);
        assert_eq!(it.looping(), None);
        it.revive("b");
        it.crash("b");
        assert_eq!(it.looping(), None);
    }
}

#[test]
fn the_last_release_records_no_rollbacks() {
    let mut it = Job::at_version(ClusterVersion::CONSENT, &["a"], 1);
    it.crash_thrice("a");
    assert_eq!(it.bench.state.recovery(&job()).retries, []);
}
