//! A look at every worker of the cluster, a few at a time: applying waits for each look.

use crate::{
    domain::limits::WORKERS_MAX,
    env::task,
    raft::StateView,
    rules::{State, Worker},
};

/// Most workers that are looked at in one go.
const AT_ONCE: usize = 64;

/// Shows `look` each worker, in the order of their names. Workers may come and go meanwhile.
pub(in crate::node) async fn for_each(
    view: &StateView,
    mut look: impl FnMut(&State, &Worker) + Send,
) {
    let mut next = view.read().workers().next().map(|first| first.name.clone());
    // Workers may come meanwhile, but not for ever.
    for _ in 0..=WORKERS_MAX / AT_ONCE {
        let Some(first) = next.take() else {
            return;
        };
        {
            let state = view.read();
            let mut workers = state.workers_from(&first);
            for worker in workers.by_ref().take(AT_ONCE) {
                look(&state, worker);
            }
            next = workers.next().map(|worker| worker.name.clone());
        }
        task::yield_now().await;
    }
}
