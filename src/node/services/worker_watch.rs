//! `dos.v1.WorkerWatches`: watches of single workers, on which the standbys of `run` wait.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::BoxStream};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::{
    convert::{journal_stat, worker_stat},
    reads,
};
use crate::{
    codec::wire::worker_from_pb,
    domain::{Rejected, WorkerRef, limits::WORKERS_MAX, rejected::what},
    env::time,
    node::{context::NodeContext, status::NodeError},
    pb,
    raft::StateView,
};

/// The least time between two messages.
const MESSAGE_EVERY: Duration = Duration::from_millis(3);
/// The same while the lease is unchanged. A standby reads after each message, so this weighs its
/// lag against the cost of its reads. A promotion fetches the rest itself.
const GROWTH_EVERY: Duration = Duration::from_millis(30);
const WATCHES_MAX: usize = 2 * WORKERS_MAX;

/// The service.
#[derive(Debug)]
pub(super) struct WorkerWatches {
    context: Arc<NodeContext>,
    places: Arc<Semaphore>,
}

impl WorkerWatches {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            places: Arc::new(Semaphore::new(WATCHES_MAX)),
        }
    }
}

#[tonic::async_trait]
impl pb::worker_watches_server::WorkerWatches for WorkerWatches {
    type WatchStream = BoxStream<'static, Result<pb::WatchWorkerResponse, Status>>;

    /// A message is made only when the watcher takes one, so a slow one gets fewer.
    async fn watch(
        &self,
        request: Request<pb::WorkerRef>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (call, _, worker) = request.into_parts();
        let worker = worker_from_pb(Some(worker)).map_err(NodeError::from)?;
        let (view, _) = reads::view(&self.context, &call, None).await?;
        let place = self.places.clone().try_acquire_owned().map_err(|_| {
            NodeError::from(Rejected::TooMany {
                what: what::WORKER_WATCHES,
                count_max: WATCHES_MAX as u64,
            })
        })?;
        let id = view.read().worker(&worker).map_err(NodeError::from)?.id;
        let mut changes = view.worker_changes().subscribe(id);
        let context = self.context.clone();
        let messages = async_stream::stream! {
            let _place = place;
            loop {
                let (lease, sent_at) = (view.read().lease(id).cloned(), time::Instant::now());
                yield message(&view, &worker, context.now()).map_err(|why| NodeError::from(why).into());

                time::sleep(MESSAGE_EVERY).await;
                changes.changed().await;
                while sent_at.elapsed() < GROWTH_EVERY && view.read().lease(id) == lease.as_ref() {
                    time::timeout_at(sent_at + GROWTH_EVERY, changes.changed()).await.ok();
                }
            }
        };
        let mut stopping = self.context.stopping.subscribe();
        let stopped = async move { stopping.wait_for(|is| *is).await.is_ok() };
        Ok(Response::new(messages.take_until(stopped).boxed()))
    }
}

fn message(
    view: &StateView,
    worker: &WorkerRef,
    now: u64,
) -> Result<pb::WatchWorkerResponse, Rejected> {
    let state = view.read();
    let worker = state.worker(worker)?;
    Ok(pb::WatchWorkerResponse {
        worker: Some(worker_stat(&state, worker, now)),
        volume: state
            .volume_of(worker)
            .map(|(journal, _)| pb::StatResponse {
                stat: Some(journal_stat(&state, journal)),
                // It is set while the state is locked, so the two belong together.
                applied_index: view.applied_index(),
                stale: true,
            }),
    })
}
