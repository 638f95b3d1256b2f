//! Follows a worker, its lease and the end of its journal.
//!
//! A live holder renews its lease twice a second, and a stream brings each renewal. So a stream that is silent for longer means that
//! the holder, the server or the connection is gone. The worker is then read as by any call, and watched at the server that answers.

use std::time::Duration;

use futures::{FutureExt, StreamExt, TryFutureExt, stream::BoxStream};
use tonic::Status;

use crate::{
    client::{Client, ClientError, call::stub},
    codec::wire::worker_to_pb,
    domain::WorkerRef,
    env::time::{self, Instant},
    pb::{WatchWorkerResponse, worker_watches_client::WorkerWatchesClient},
};

const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How often the worker is read while there is no stream.
const POLL_EVERY: Duration = Duration::from_millis(100);

pub(crate) struct WorkerWatch {
    client: Client,
    worker: WorkerRef,
    /// It connects when it is first polled.
    stream: Option<BoxStream<'static, Result<WatchWorkerResponse, Status>>>,
    heard_at: Option<Instant>,
    /// The cluster that answered the last read.
    cluster: Option<String>,
}

impl WorkerWatch {
    pub(crate) fn new(client: &Client, worker: &WorkerRef) -> Self {
        Self {
            client: client.clone(),
            worker: worker.clone(),
            stream: None,
            heard_at: None,
            cluster: None,
        }
    }

    /// Returns at the next change, and after a second at the latest unless the cluster is away. The first answer has everything that
    /// was acknowledged before it, and none is older than the one before. Cancelling this loses nothing.
    pub(crate) async fn next(&mut self) -> Result<WatchWorkerResponse, ClientError> {
        loop {
            if let Some(heard) = self.next_within(SILENCE_MAX).await? {
                return Ok(heard);
            }
        }
    }

    /// The same; `None` if this time passes first, and the last answer is still recent.
    pub(crate) async fn next_within(
        &mut self,
        within: Duration,
    ) -> Result<Option<WatchWorkerResponse>, ClientError> {
        let heard = time::timeout(within, self.listen()).await;
        // IMPORTANT: what a former cluster has said must not be taken for the state of the one that has replaced it.
        let is_current = self.cluster == self.client.cluster_id();
        match heard {
            Ok(Some(heard)) if is_current => Ok(Some(heard)),
            Err(_) if is_current => Ok(None),
            _ => self.read().await.map(Some),
        }
    }

    /// The next message; `None` when it is time to read the worker.
    async fn listen(&mut self) -> Option<WatchWorkerResponse> {
        let heard_at = self.heard_at?;
        let heard = self.newest(heard_at + SILENCE_MAX).await;
        if heard.is_some() {
            self.heard_at = Some(Instant::now());
            self.client.keep_up();
        } else {
            self.stream = None;
            time::sleep_until(heard_at + POLL_EVERY).await;
        }
        heard
    }

    async fn read(&mut self) -> Result<WatchWorkerResponse, ClientError> {
        self.stream = None;
        let found = self.client.find_worker(&self.worker).await;
        (self.heard_at, self.cluster) = (Some(Instant::now()), self.client.cluster_id());
        let (worker, address) = found?.unzip();
        self.stream = address.and_then(|address| self.open(&address));
        Ok(WatchWorkerResponse {
            worker,
            volume: None,
        })
    }

    /// The newest message, if one comes in time. Those that have waited longer than that are not used.
    async fn newest(&mut self, until: Instant) -> Option<WatchWorkerResponse> {
        let stream = self.stream.as_mut().filter(|_| Instant::now() < until)?;
        let mut newest = time::timeout_at(until, stream.next()).await.ok()??;
        while newest.is_ok()
            && let Some(later) = stream.next().now_or_never()
        {
            newest = later?;
        }
        // The read that follows reports an error that lasts.
        newest.ok()
    }

    fn open(
        &self,
        address: &str,
    ) -> Option<BoxStream<'static, Result<WatchWorkerResponse, Status>>> {
        let channel = self.client.connections().for_calls(address).ok()?;
        let worker = worker_to_pb(&self.worker);
        let opened = async move {
            Ok(stub!(WorkerWatchesClient, channel)
                .watch(worker)
                .await?
                .into_inner())
        };
        Some(opened.try_flatten_stream().boxed())
    }
}
