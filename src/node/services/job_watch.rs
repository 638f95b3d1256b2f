//! Follows jobs for the calls that wait for a change of one. There is one look at the state for all of them, after entries were
//! applied; a call wakes up only when its job has moved.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{
    domain::JobName,
    env::{sync::Mutex, task, time},
    raft::StateView,
    rules::State,
};

/// What is followed of a job.
pub(super) trait Followed: Default + Send + Sync + 'static {
    /// How often the state is looked at, at most, however fast the log moves.
    const LOOK_EVERY: Duration;

    /// Brings this up to date with the state, which has at least the entries up to `applied_index`. Returns whether the calls that
    /// wait must know.
    fn follow(&mut self, state: &State, applied_index: u64, job: &JobName) -> bool;
}

type Jobs<T> = BTreeMap<JobName, watch::Sender<T>>;

/// The jobs that somebody waits for. While there are any, a task follows them.
#[derive(Debug)]
pub(super) struct JobWatch<T> {
    jobs: Arc<Mutex<Jobs<T>>>,
}

impl<T> Default for JobWatch<T> {
    fn default() -> Self {
        Self {
            jobs: Arc::default(),
        }
    }
}

impl<T: Followed> JobWatch<T> {
    /// Follows a job from its current state on. The receiver ends when this node stops.
    pub(super) fn watch(&self, view: &StateView, job: &JobName) -> watch::Receiver<T> {
        let mut jobs = self.jobs.lock();
        if jobs.is_empty() {
            task::spawn(follow(self.jobs.clone(), view.clone()));
        }
        let followed = jobs.entry(job.clone()).or_default();
        look(view, job, followed);
        followed.subscribe()
    }
}

/// Brings one job up to date. The state is read last, and only for as long as this takes: applying waits for it.
fn look<T: Followed>(view: &StateView, job: &JobName, followed: &watch::Sender<T>) {
    followed.send_if_modified(|known| {
        let applied_index = view.applied_index();
        known.follow(&view.read(), applied_index, job)
    });
}

/// Follows the jobs until nobody waits for any of them.
async fn follow<T: Followed>(jobs: Arc<Mutex<Jobs<T>>>, view: StateView) {
    let mut applied = view.watch_applied();
    loop {
        applied.mark_unchanged();
        {
            let mut jobs = jobs.lock();
            jobs.retain(|_, followed| followed.receiver_count() > 0);
            if jobs.is_empty() {
                return;
            }
            for (job, followed) in &*jobs {
                look(&view, job, followed);
            }
        }
        time::sleep(T::LOOK_EVERY).await;
        if applied.changed().await.is_err() {
            jobs.lock().clear();
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::{
        domain::{ClusterId, NodeId},
        raft::{Group, GroupOptions, PeerIdentity, Role},
        rules::{Command, Member, OpenWorker},
        storage::{
            gate::WriteGate,
            state::open_in_memory,
            wal::{Wal, WalOptions},
        },
    };

    /// How many looks there were, at any job.
    static LOOKS: AtomicUsize = AtomicUsize::new(0);

    /// The number of workers of a job.
    #[derive(Debug, Default)]
    struct Workers(usize);

    impl Followed for Workers {
        const LOOK_EVERY: Duration = Duration::from_millis(1);

        fn follow(&mut self, state: &State, _: u64, job: &JobName) -> bool {
            LOOKS.fetch_add(1, Ordering::Relaxed);
            let workers = state.job(job).into_iter().flatten().count();
            std::mem::replace(&mut self.0, workers) != workers
        }
    }

    async fn group(dir: &std::path::Path) -> Group {
        let identity = PeerIdentity {
            cluster: ClusterId(7),
            node: NodeId(1),
            incarnation: 1,
            recovered_from: None,
        };
        let options = GroupOptions {
            identity,
            snapshots_dir: dir.join("snapshots"),
            promises_path: dir.join("PROMISES"),
            heartbeat: Duration::from_millis(20),
            election_timeout: Duration::from_millis(100),
            snapshot_log_bytes: 1 << 30,
            snapshot_log_entries: u64::MAX,
        };
        let log = Wal::open(
            &dir.join("log"),
            WalOptions::default(),
            WriteGate::default(),
        );
        let store = open_in_memory(&dir.join("state"));
        let group = Group::start(options, log.unwrap().0, store).await.unwrap();
        let me = Member {
            node: NodeId(1),
            incarnation: 1,
            client_address: String::new(),
            peer_address: String::new(),
            http_address: String::new(),
        };
        group.form(vec![me]).await.unwrap();
        while group.status().role != Role::Leader {
            time::sleep(Duration::from_millis(5)).await;
        }
        group
    }

    async fn open(group: &Group, worker: &str) {
        let open = Command::OpenWorker(OpenWorker::new(worker.parse().unwrap(), None, 1));
        group.propose(open).await.unwrap().answer.unwrap();
    }

    /// Each of them looked for itself, at every entry.
    #[tokio::test]
    async fn many_that_wait_for_a_job_cost_one_look_and_other_jobs_do_not_wake_them() {
        const WAITING: usize = 100;
        const ENTRIES: usize = 20;
        let dir = tempfile::tempdir().unwrap();
        let group = group(dir.path()).await;
        open(&group, "a/0").await;
        let watch = JobWatch::<Workers>::default();
        let job = "a".parse().unwrap();
        let waiting = (0..WAITING).map(|_| watch.watch(group.view(), &job));
        let mut waiting: Vec<_> = waiting.collect();
        let begun = LOOKS.load(Ordering::Relaxed);
        for entry in 0..ENTRIES {
            open(&group, &format!("b/{entry}")).await;
        }
        assert!(waiting.iter().all(|one| !one.has_changed().unwrap()));
        open(&group, "a/1").await;
        for one in &mut waiting {
            one.wait_for(|workers| workers.0 == 2).await.unwrap();
        }
        // One for each entry, and one when the first began to wait.
        let looks = LOOKS.load(Ordering::Relaxed) - begun;
        assert!(looks <= ENTRIES + 2, "{looks}");

        drop(waiting);
        open(&group, "a/2").await;
        while !watch.jobs.lock().is_empty() {
            time::sleep(Duration::from_millis(5)).await;
        }
        let mut last = watch.watch(group.view(), &job);
        assert_eq!(last.borrow_and_update().0, 3);
        group.stop().await;
        assert!(last.changed().await.is_err(), "the node has stopped");
    }
}
