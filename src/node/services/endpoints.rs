//! Watches of the workers' endpoints: all endpoints of a job first, then each change.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::stream::BoxStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{
    job_watch::{Followed, JobWatch},
    reads,
};
use crate::{
    codec::wire::worker_endpoint_to_pb,
    domain::{
        JobName, Rejected, WorkerId,
        limits::{
            ADDRESS_BYTES_MAX, ENDPOINT_WATCHES_MAX, MESSAGE_BYTES_MAX, NAME_BYTES_MAX,
            ROLE_BYTES_MAX, ROLES_PER_WORKER_MAX,
        },
        rejected::what,
    },
    env::{
        task,
        time::{self, Instant},
    },
    node::{
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb,
    rules::{State, Worker},
};

/// Most endpoints in one message.
const ENDPOINTS_PER_MESSAGE: usize = 512;
/// Messages that wait for a slow watcher; until it reads them, further changes are gathered.
const AHEAD: usize = 2;
/// How often a watcher is sent a message at least, to confirm that the node still keeps up with the cluster.
const CONFIRM_EVERY: Duration = Duration::from_secs(3);

const _: () = assert!(
    ENDPOINTS_PER_MESSAGE
        * (ROLES_PER_WORKER_MAX * (ROLE_BYTES_MAX + ADDRESS_BYTES_MAX + 16)
            + 3 * NAME_BYTES_MAX
            + 64)
        < MESSAGE_BYTES_MAX,
    "a full message of a watch is taken by its watcher"
);

/// The messages of a watch.
pub(super) type Changes = BoxStream<'static, Result<pb::WatchEndpointsResponse, Status>>;

/// A worker's endpoint, if it has one.
pub(super) fn of(worker: &Worker) -> Option<pb::WorkerEndpoint> {
    let endpoint = worker.endpoint.as_ref()?;
    Some(worker_endpoint_to_pb(&worker.name, endpoint))
}

/// The endpoints of a job in the order of their last changes, for all its watchers.
#[derive(Debug, Default)]
struct Endpoints {
    applied_index: u64,
    /// [`State::endpoint_changes`] when they were last looked through.
    seen: u64,
    /// Number of the last change here.
    last: u64,
    by_change: BTreeMap<u64, pb::WorkerEndpoint>,
    /// The last change of each worker's endpoint, and its generation.
    changed: BTreeMap<WorkerId, (u64, u64)>,
}

impl Followed for Endpoints {
    const LOOK_EVERY: Duration = Duration::from_millis(50);

    fn follow(&mut self, state: &State, applied_index: u64, job: &JobName) -> bool {
        self.applied_index = applied_index;
        let changes = state.endpoint_changes(job);
        if std::mem::replace(&mut self.seen, changes) == changes {
            return false;
        }
        for worker in state.job(job).into_iter().flatten() {
            let known = self.changed.get(&worker.id);
            let (change, generation) = known.copied().unwrap_or_default();
            if let Some(endpoint) = of(worker).filter(|_| worker.endpoint_generation() > generation)
            {
                self.last += 1;
                self.by_change.remove(&change);
                self.by_change.insert(self.last, endpoint);
                let now = (self.last, worker.endpoint_generation());
                self.changed.insert(worker.id, now);
            }
        }
        self.changed.retain(|id, (change, _)| {
            let is_there = state.worker_by_id(*id).is_some();
            if !is_there {
                self.by_change.remove(change);
            }
            is_there
        });
        true
    }
}

impl Endpoints {
    /// The endpoints changed after the change number `sent`, as many as fit one message; raises `sent` to the last of them.
    fn take_unsent(&self, sent: &mut u64) -> pb::WatchEndpointsResponse {
        let mut unsent = self.by_change.range(*sent + 1..);
        let now = unsent.by_ref().take(ENDPOINTS_PER_MESSAGE);
        let endpoints = now.map(|(change, endpoint)| {
            *sent = *change;
            endpoint.clone()
        });
        pb::WatchEndpointsResponse {
            endpoints: endpoints.collect(),
            more: unsent.next().is_some(),
            applied_index: self.applied_index,
            total: Some(self.by_change.len() as u64),
        }
    }
}

/// Finds out, for all watchers together, whether this node still keeps up with the cluster.
#[derive(Debug, Default)]
struct Confirmation {
    last: tokio::sync::Mutex<Option<(Instant, Result<(), Status>)>>,
}

impl Confirmation {
    async fn confirm(&self, active: &ActiveNode, within: Duration) -> Result<(), Status> {
        let mut last = self.last.lock().await;
        if let Some((at, confirmed)) = &*last
            && at.elapsed() < CONFIRM_EVERY / 2
        {
            return confirmed.clone();
        }
        let reached = reads::reach(active, None, Instant::now() + within).await;
        let confirmed = reached.map(|_| ()).map_err(Status::from);
        *last = Some((Instant::now(), confirmed.clone()));
        confirmed
    }
}

/// The watchers of this node.
#[derive(Debug)]
pub(super) struct Watchers {
    room: Arc<Semaphore>,
    jobs: JobWatch<Endpoints>,
    confirmation: Arc<Confirmation>,
}

impl Default for Watchers {
    fn default() -> Self {
        Self {
            room: Arc::new(Semaphore::new(ENDPOINT_WATCHES_MAX)),
            jobs: JobWatch::default(),
            confirmation: Arc::default(),
        }
    }
}

impl Watchers {
    /// Starts a watch. Its first messages contain everything that was acknowledged before this call.
    ///
    /// # Errors
    /// `UnknownJob`; `TooMany`; or as any read.
    pub(super) async fn watch(
        &self,
        context: &Arc<NodeContext>,
        job: JobName,
        until: Instant,
    ) -> Result<Changes, NodeError> {
        let full = Rejected::TooMany {
            what: what::ENDPOINT_WATCHES,
            count_max: ENDPOINT_WATCHES_MAX as u64,
        };
        let room = self.room.clone().try_acquire_owned().map_err(|_| full)?;
        let active = context.active()?;
        reads::reach(&active, None, until).await?;
        let view = active.router.group().view();
        view.read().job_checkpoints(&job)?;
        let (output, changes) = mpsc::channel(AHEAD);
        let watch = Watch {
            context: context.clone(),
            endpoints: self.jobs.watch(view, &job),
            sent: 0,
            total: None,
            confirmation: self.confirmation.clone(),
            active,
            output,
            _room: room,
        };
        task::spawn(watch.serve());
        Ok(Box::pin(ReceiverStream::new(changes)))
    }
}

/// One watcher, served by a task of its own.
struct Watch {
    context: Arc<NodeContext>,
    active: Arc<ActiveNode>,
    endpoints: watch::Receiver<Endpoints>,
    /// The last change that was sent.
    sent: u64,
    /// The number of endpoints that was last sent: a removal changes nothing else.
    total: Option<u64>,
    confirmation: Arc<Confirmation>,
    output: mpsc::Sender<Result<pb::WatchEndpointsResponse, Status>>,
    _room: OwnedSemaphorePermit,
}

impl Watch {
    async fn serve(mut self) {
        let mut stopping = self.context.stopping.subscribe();
        let output = self.output.clone();
        let ended = tokio::select! {
            ended = self.run() => ended,
            () = output.closed() => return,
            _ = stopping.wait_for(|stopping| *stopping) => NodeError::Stopping.into(),
        };
        // Do not wait for a watcher that reads nothing.
        time::timeout(CONFIRM_EVERY, output.send(Err(ended)))
            .await
            .ok();
    }

    /// Sends changes until the node no longer knows the current state; returns why.
    async fn run(&mut self) -> Status {
        let mut due = Instant::now() + CONFIRM_EVERY;
        // The first message is sent even if there are no endpoints, and so is one that confirms.
        let mut must = true;
        loop {
            if !self.send_changes(must).await {
                return NodeError::Stopping.into();
            }
            must = match time::timeout_at(due, self.endpoints.changed()).await {
                Ok(Ok(())) => false,
                Ok(Err(_)) => return NodeError::Stopping.into(),
                // A node that is cut off from the others must not keep its watchers.
                Err(_) => {
                    let within = self.context.config.request_timeout;
                    if let Err(lost) = self.confirmation.confirm(&self.active, within).await {
                        return lost;
                    }
                    due = Instant::now() + CONFIRM_EVERY;
                    true
                }
            };
        }
    }

    /// Sends the endpoints not sent yet; with `must`, sends a message even if there are none. False when nobody listens.
    async fn send_changes(&mut self, mut must: bool) -> bool {
        loop {
            // Wait for room first, so that the endpoints are still current when they are sent.
            let Ok(room) = self.output.reserve().await else {
                return false;
            };
            let message = self
                .endpoints
                .borrow_and_update()
                .take_unsent(&mut self.sent);
            let more = message.more;
            if must || !message.endpoints.is_empty() || message.total != self.total {
                self.total = message.total;
                room.send(Ok(message));
            }
            if !more {
                return true;
            }
            must = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        domain::Addresses,
        rules::{Command, OpenWorker, SetEndpoint},
    };

    fn set(state: &mut State, worker: &str) {
        let address = ("control".to_owned(), "h:1".to_owned());
        let open = Command::OpenWorker(OpenWorker::new(worker.parse().unwrap(), None, 1));
        let set = Command::SetEndpoint(SetEndpoint {
            worker: worker.parse().unwrap(),
            expected_generation: None,
            addresses: Addresses::new([address].into()).unwrap(),
            by: "a test".to_owned(),
            at_unix_ms: 2,
        });
        for command in [open, set] {
            state.execute(1, 0, &command, &mut Vec::new()).unwrap();
        }
    }

    #[test]
    fn a_watcher_is_told_each_change_of_its_job_once_and_in_bounded_messages() {
        let mut state = State::default();
        for number in 0..=ENDPOINTS_PER_MESSAGE {
            set(&mut state, &format!("j/{number}"));
        }
        set(&mut state, "other/w");
        let job = "j".parse().unwrap();
        let mut endpoints = Endpoints::default();
        assert!(endpoints.follow(&state, 1, &job));
        let mut sent = 0;
        let mut take = |endpoints: &Endpoints| {
            let message = endpoints.take_unsent(&mut sent);
            (message.endpoints, message.more)
        };
        let (all, more) = take(&endpoints);
        assert_eq!((all.len(), more), (ENDPOINTS_PER_MESSAGE, true));
        let (rest, more) = take(&endpoints);
        assert_eq!((rest.len(), more), (1, false));
        assert_eq!(take(&endpoints), (Vec::new(), false));
        // Another job's endpoints wake nobody up.
        set(&mut state, "other/w");
        assert!(!endpoints.follow(&state, 2, &job));
        // Two changes in between are one.
        set(&mut state, "j/7");
        set(&mut state, "j/7");
        assert!(endpoints.follow(&state, 3, &job));
        let (changed, _) = take(&endpoints);
        let generations: Vec<_> = changed
            .iter()
            .map(|found| found.endpoint.as_ref().unwrap().generation)
            .collect();
        assert_eq!(generations, [3]);
    }
}
