//! Asks the nodes for their status, and learns the cluster, its members and its leader from the answers.

use std::time::Duration;

use futures::{
    FutureExt, StreamExt,
    stream::{self, FuturesUnordered},
};
use tonic::Request;

use super::{
    Client, Effect,
    call::{KEEP_UP_EVERY, StatusAnswer, stub},
    choice::Seen,
    failure::{Failure, FailureKind},
};
use crate::{
    env::{
        net, task,
        time::{self, Instant},
    },
    pb::{self, cluster_client::ClusterClient},
};

/// How long a node may take to answer a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to go on listening for a newer leader or a second cluster, once a node has named a leader.
const STATUS_GRACE: Duration = Duration::from_millis(150);

impl Client {
    /// Asks all known nodes for their status. Takes about a second at most; returns earlier once a leader is known and the other
    /// nodes have had a moment to name a newer one.
    pub(super) async fn refresh(&self) -> Vec<StatusAnswer> {
        self.ask_until(STATUS_TIMEOUT, STATUS_GRACE).await
    }

    /// Asks all known nodes for their status, and waits for all answers, up to about a second.
    pub(super) async fn ask_all(&self) -> Vec<StatusAnswer> {
        self.ask_until(STATUS_TIMEOUT, STATUS_TIMEOUT).await
    }

    /// Asks all known nodes for their status, for at most `limit`, but no longer than `grace` after a leader is known. The answer of
    /// another cluster's node counts as a failure.
    pub(super) async fn ask_until(&self, limit: Duration, grace: Duration) -> Vec<StatusAnswer> {
        let mut answers = self.survey(limit, grace, true).await;
        for (address, answer) in &mut answers {
            if let Some(why) = self.choice().foreign(address) {
                *answer = Err(Failure::new(FailureKind::OtherCluster, Effect::None, why));
            }
        }
        answers
    }

    /// Asks all known nodes in the background, unless this client has done so recently.
    pub(super) fn keep_up(&self) {
        if self.directory().is_due(Instant::now(), KEEP_UP_EVERY) {
            let client = self.clone();
            task::spawn(async move {
                client.connections().follow_certificate().await;
                client.survey(KEEP_UP_EVERY, STATUS_TIMEOUT, false).await
            });
        }
    }

    /// A survey that nobody waits for (`is_awaited`) ignores nodes that do not answer: calls notice that themselves.
    async fn survey(
        &self,
        limit: Duration,
        grace: Duration,
        is_awaited: bool,
    ) -> Vec<StatusAnswer> {
        let endpoints = self.directory().endpoints();
        let (addresses, began) = (self.addresses(), Instant::now());
        let ask = |address: String, is_known: bool| async move {
            let answer = match is_known && is_awaited {
                true => self.ask_status(&address, limit).await,
                false => self.status_from(&address, limit).await,
            };
            (is_known, (address, answer))
        };
        let known: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| ask(address, true))
            .collect();
        let mut asked = vec![known.boxed()];
        // One name may stand for the servers of both clusters. A mere search for the leader does not wait for that.
        if !is_awaited || !self.choice().is_settled() {
            for endpoint in endpoints.clone() {
                let machines = async move {
                    let machines = time::timeout(limit, net::machines_of(&endpoint)).await;
                    let machines = machines.unwrap_or_default().into_iter();
                    machines
                        .map(|at| ask(at.to_string(), false))
                        .collect::<FuturesUnordered<_>>()
                };
                asked.push(machines.flatten_stream().boxed());
            }
        }
        let (mut asked, mut answers) = (stream::select_all(asked), Vec::new());
        let mut until = Instant::now() + limit.max(STATUS_TIMEOUT) * 2;
        while let Ok(Some((is_known, answer))) = time::timeout_at(until, asked.next()).await {
            // To leave a cluster, or to take one of two for gone, all nodes get their time.
            if let (_, Ok(status)) = &answer
                && !status.leader_address.is_empty()
                && self.choice().admits(status)
                && !self.choice().has_conflict()
            {
                until = until.min(Instant::now() + grace);
            }
            answers.push((is_known, answer));
        }
        let seen = answers.iter().filter_map(|(is_known, (address, answer))| {
            Some(Seen {
                address,
                is_endpoint: !is_known || endpoints.contains(address),
                status: answer.as_ref().ok()?,
            })
        });
        let seen: Vec<_> = seen.collect();
        let has_moved = self.choice().decide(seen.clone());
        if has_moved {
            self.directory().forget_leader();
        }
        if has_moved || !is_awaited {
            seen.iter().for_each(|node| self.learn(node.status));
        }
        let answers: Vec<_> = answers
            .into_iter()
            .filter_map(|(is_known, answer)| is_known.then_some(answer))
            .collect();
        self.note_roles(began, &answers);
        answers
    }

    fn note_roles(&self, asked_at: Instant, answers: &[StatusAnswer]) {
        let nodes = answers
            .iter()
            .filter_map(|(address, it)| Some((address.as_str(), it.as_ref().ok()?)));
        let nodes: Vec<_> = nodes.filter(|(_, it)| self.choice().admits(it)).collect();
        self.directory().surveyed(asked_at, &nodes);
    }

    /// Learns the members and the leader from a node, unless it is of another cluster.
    pub(super) fn learn(&self, status: &pb::StatusResponse) {
        if self.choice().admits(status) {
            self.directory().learn(status);
        }
    }

    async fn status_from(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<pb::StatusResponse, Failure> {
        let channel = self.connections().for_any_node(address);
        let mut stub = stub!(ClusterClient, channel.map_err(|e| Failure::no_channel(&e))?);
        let mut request = Request::new(pb::StatusRequest {});
        request.set_timeout(limit);
        match time::timeout(limit, stub.status(request)).await {
            Ok(Ok(status)) => Ok(status.into_inner()),
            Ok(Err(status)) => Err(Failure::of(&status).at(address)),
            Err(_) => Err(Failure::timeout(limit).at(address)),
        }
    }

    /// Asks one node for its status, which the directory learns from.
    pub(super) async fn ask_status(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<pb::StatusResponse, Failure> {
        let answer = self.status_from(address, limit).await;
        match &answer {
            Ok(status) => {
                self.directory().succeeded(address);
                self.learn(status);
            }
            Err(failure) => self.note_failure(address, failure),
        }
        answer
    }
}
