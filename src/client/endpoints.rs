//! Workers' endpoints: sets and watches them, also while nodes are lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::StreamExt;
use tonic::Streaming;

use super::{
    Client, ClientError,
    call::{NodeCall, Plan, stub},
    calls::{bad_answer, unary},
    failure::Failure,
    retry::Backoff,
};
use crate::{
    codec::{CodecError, wire},
    domain::wire::Field,
    domain::{Addresses, Endpoint, JobName, Rejected, WorkerRef},
    env::time,
    pb::{self, workers_client::WorkersClient},
};

/// How long a watched node may be silent before it counts as hung; normally it sends something every few seconds.
const SILENCE_MAX: Duration = Duration::from_secs(10);

impl Client {
    /// Replaces a worker's addresses; returns their generation. With `expected_generation` (0: no addresses yet) the call is
    /// refused unless that is the current generation, so it may be repeated. Without it, the call is not repeated once an attempt
    /// may have been carried out.
    ///
    /// # Errors
    /// `Rejected` with `StaleEndpoint` when somebody else has set the addresses since; or as any call.
    pub async fn set_endpoint(
        &self,
        worker: &WorkerRef,
        expected_generation: Option<u64>,
        addresses: Addresses,
        by: &str,
    ) -> Result<u64, ClientError> {
        let set = pb::SetEndpoint {
            worker: worker.to_pb(),
            expected_generation,
            addresses: addresses.to_pb(),
            by: by.to_owned(),
            at_unix_ms: time::unix_millis(),
        };
        let what = format!("set the endpoint of worker {worker}");
        let plan = self.plan(what, expected_generation.is_some());
        let (set, _) = unary!(self, plan, WorkersClient.set_endpoint(set))?;
        Ok(set.generation)
    }

    /// Watches the endpoints of a job's workers.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn watch_endpoints(&self, job: &JobName) -> Result<EndpointWatch, ClientError> {
        let mut watch = EndpointWatch {
            client: self.clone(),
            job: job.clone(),
            open: None,
            begin_behind: None,
            bad: BTreeSet::new(),
            known: BTreeMap::new(),
            fresh: BTreeMap::new(),
            listing: None,
            must_return: true,
            backoff: Backoff::of_streams(),
        };
        watch.reopen().await?;
        Ok(watch)
    }
}

/// Watches the endpoints of a job's workers: first all of them, then each change. When the watched node is lost, continues at
/// another one. [`EndpointWatch::known`] converges to what [`Client::endpoints`] returns, so a generation goes back when the
/// cluster does, as after the restore of a backup, or when a worker is removed and registered again.
#[derive(Debug)]
pub struct EndpointWatch {
    client: Client,
    job: JobName,
    open: Option<(String, Streaming<pb::WatchEndpointsResponse>)>,
    /// The node that was tried last. The next attempt begins with the node after it, so that each gets its turn.
    begin_behind: Option<String>,
    /// Nodes that gave malformed answers since the last good one.
    bad: BTreeSet<String>,
    /// The endpoint of each worker, as the cluster last reported it.
    known: BTreeMap<WorkerRef, Endpoint>,
    /// Endpoints that the caller has not received yet.
    fresh: BTreeMap<WorkerRef, Endpoint>,
    /// The first messages of a stream, until they are complete. They are a linearizable read of all endpoints.
    listing: Option<BTreeMap<WorkerRef, Endpoint>>,
    /// Whether the caller has news even without fresh endpoints: at first, and after a removal.
    must_return: bool,
    backoff: Backoff,
}

impl EndpointWatch {
    /// The endpoint of each worker, as the cluster last reported it.
    #[must_use]
    pub fn known(&self) -> &BTreeMap<WorkerRef, Endpoint> {
        &self.known
    }

    /// Returns first all endpoints of the job (there may be none), and then, each time, the changed ones. Waits as long as
    /// necessary, even for a cluster without a leader; if one node fails, continues at another. Cancelling this loses nothing.
    ///
    /// Also returns, possibly with no endpoints, when some are gone: [`EndpointWatch::known`] lacks them then.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob` when the job does not exist any more; `Refused` when the certificate is revoked; `BadAnswer` when every known node gives malformed
    /// answers.
    pub async fn next(&mut self) -> Result<BTreeMap<WorkerRef, Endpoint>, ClientError> {
        loop {
            let Some((address, answers)) = &mut self.open else {
                let pause = self.backoff.pause();
                time::sleep(pause).await;
                match self.reopen().await {
                    Ok(()) => continue,
                    // This is the cluster's decision. Any other error is the fault of one node, because the request was accepted
                    // the first time.
                    Err(error) if error.rejected().is_some() || error.is_denied() => {
                        if matches!(error.rejected(), Some(Rejected::UnknownJob { .. })) {
                            self.replace_all(BTreeMap::new());
                        }
                        return Err(error);
                    }
                    Err(_) => continue,
                }
            };
            let answer = match time::timeout(SILENCE_MAX, answers.next()).await {
                Ok(Some(Ok(answer))) => answer,
                Ok(Some(Err(status))) => {
                    let address = address.clone();
                    self.lost(&address, &Failure::of(&status));
                    continue;
                }
                Ok(None) => {
                    let address = address.clone();
                    self.lost(
                        &address,
                        &Failure::lost("the node stopped sending updates".to_owned()),
                    );
                    continue;
                }
                Err(_) => {
                    let address = address.clone();
                    self.lost(&address, &Failure::timeout(SILENCE_MAX));
                    continue;
                }
            };
            let address = address.clone();
            let (more, total) = (answer.more, answer.total);
            if let Err(error) = self.take_in(answer) {
                self.lost(&address, &Failure::bad_answer(error.to_string()));
                self.bad.insert(address.clone());
                if self.client.addresses().iter().all(|a| self.bad.contains(a)) {
                    return Err(bad_answer(self.what(), address, &error));
                }
                continue;
            }
            self.backoff.reset();
            self.bad.clear();
            if more {
                continue;
            }
            if let Some(all) = self.listing.take() {
                self.replace_all(all);
            } else if total.is_some_and(|total| total != self.known.len() as u64) {
                self.open = None; // only a new stream shows which workers were removed
                continue;
            }
            if std::mem::take(&mut self.must_return) || !self.fresh.is_empty() {
                return Ok(std::mem::take(&mut self.fresh));
            }
        }
    }

    fn take_in(&mut self, answer: pb::WatchEndpointsResponse) -> Result<(), CodecError> {
        for found in answer.endpoints {
            let (worker, endpoint) = wire::worker_endpoint_from_pb(found)?;
            match &mut self.listing {
                Some(listing) => drop(listing.insert(worker, endpoint)),
                None => self.set(worker, endpoint),
            }
        }
        Ok(())
    }

    /// Compares whole endpoints: two histories may have different addresses under the same generation.
    fn set(&mut self, worker: WorkerRef, endpoint: Endpoint) {
        if self.known.get(&worker) != Some(&endpoint) {
            self.known.insert(worker.clone(), endpoint.clone());
            self.fresh.insert(worker, endpoint);
        }
    }

    fn replace_all(&mut self, all: BTreeMap<WorkerRef, Endpoint>) {
        let before = self.known.len();
        self.known.retain(|worker, _| all.contains_key(worker));
        self.fresh.retain(|worker, _| all.contains_key(worker));
        self.must_return |= self.known.len() < before;
        for (worker, endpoint) in all {
            self.set(worker, endpoint);
        }
    }

    fn what(&self) -> String {
        format!("watch the endpoints of job {}", self.job)
    }

    fn lost(&mut self, address: &str, failure: &Failure) {
        self.client.note_failure(address, failure);
        self.open = None;
    }

    /// The nodes to ask next, in order; empty at first, which means the usual order. Later the leader is not first, for it may be
    /// the one that fails.
    async fn turns(&mut self) -> Vec<String> {
        let Some(last) = &self.begin_behind else {
            return Vec::new();
        };
        // The members may have changed meanwhile.
        self.client.refresh().await;
        let mut turns = self.client.addresses();
        self.bad.retain(|address| turns.contains(address));
        let place = turns.iter().position(|address| address == last);
        turns.rotate_left(place.map_or(0, |place| place + 1));
        self.begin_behind = turns.first().cloned();
        turns
    }

    /// Starts watching at any node, within the client's timeout.
    async fn reopen(&mut self) -> Result<(), ClientError> {
        let request = pb::WatchEndpointsRequest {
            job: self.job.to_string(),
        };
        let plan = Plan {
            only: self.turns().await,
            ..self.client.plan(self.what(), true)
        };
        let watch = |call: NodeCall| {
            let request = call.request(request.clone());
            async move {
                let answer = stub!(WorkersClient, call.channel)
                    .watch_endpoints(request)
                    .await?;
                Ok(answer.into_inner())
            }
        };
        let (answers, address) = self.client.call(plan, watch).await?;
        self.begin_behind = Some(address.clone());
        self.open = Some((address, answers));
        self.listing = Some(BTreeMap::new());
        Ok(())
    }
}
