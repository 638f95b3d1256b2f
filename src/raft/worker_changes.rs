//! Tells those who watch a worker that an applied entry has changed it, or one of its journals.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::watch;

use crate::{
    domain::WorkerId,
    env::sync::Mutex,
    rules::{State, StoreChange},
};

/// The workers that are watched. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct WorkerChanges(Arc<Mutex<BTreeMap<WorkerId, watch::Sender<()>>>>);

/// The watch of one worker.
#[derive(Debug)]
pub(crate) struct Subscription {
    all: WorkerChanges,
    worker: WorkerId,
    changes: Option<watch::Receiver<()>>,
}

impl WorkerChanges {
    pub(crate) fn subscribe(&self, worker: WorkerId) -> Subscription {
        Subscription {
            all: self.clone(),
            worker,
            changes: Some(self.0.lock().entry(worker).or_default().subscribe()),
        }
    }

    pub(super) fn follow(&self, state: &State, changes: &[StoreChange]) {
        let watched = self.0.lock();
        if watched.is_empty() {
            return;
        }
        let workers = changes.iter().filter_map(|change| match change {
            StoreChange::Worker(worker) => Some(*worker),
            StoreChange::Journal(journal) | StoreChange::Chunk { journal, .. } => {
                Some(state.journal_by_id(*journal)?.owner)
            }
            _ => None,
        });
        for watchers in workers.filter_map(|worker| watched.get(&worker)) {
            watchers.send_replace(());
        }
    }

    /// For a snapshot, which may have changed any worker.
    pub(super) fn wake_all(&self) {
        for watchers in self.0.lock().values() {
            watchers.send_replace(());
        }
    }
}

impl Subscription {
    /// Returns once the worker has changed since this last returned.
    pub(crate) async fn changed(&mut self) {
        if let Some(changes) = &mut self.changes {
            // The sender stays as long as it has a receiver.
            changes.changed().await.ok();
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut watched = self.all.0.lock();
        // The receiver goes under the lock. Otherwise two watches that end together would each leave the entry to the other.
        self.changes = None;
        if watched
            .get(&self.worker)
            .is_some_and(watch::Sender::is_closed)
        {
            watched.remove(&self.worker);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_change_wakes_only_the_watchers_of_its_worker_and_the_last_one_leaves_nothing() {
        let all = WorkerChanges::default();
        let mut watchers = [1, 1, 2].map(|worker| all.subscribe(WorkerId(worker)));
        let mut woken = || {
            watchers
                .each_mut()
                .map(|it| it.changed().now_or_never().is_some())
        };
        all.follow(&State::default(), &[StoreChange::Worker(WorkerId(1))]);
        assert_eq!(woken(), [true, true, false]);
        assert_eq!(woken(), [false; 3]);
        all.wake_all();
        assert_eq!(woken(), [true; 3]);
        let [first, second, third] = watchers;
        drop((first, third));
        assert_eq!(all.0.lock().len(), 1);
        drop(second);
        assert!(all.0.lock().is_empty());
    }
}
