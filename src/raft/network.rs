//! openraft's network: Raft's messages to the other members. Heartbeats, votes and snapshots are gRPC calls. Entries and snapshots
//! have connections of their own, so that nothing else waits behind megabytes of them.

use std::{future::Future, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use openraft::{
    OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    alias::SnapshotOf,
    entry::RaftEntry,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        VoteRequest, VoteResponse,
    },
};
use tokio::sync::watch;
use tonic::{Status, transport::Channel};

use super::{
    connection,
    leader_contact::LeaderContact,
    peers::PeerBook,
    pings::Pings,
    promises::{Promise, Promises},
    receive_snapshot::DAMAGED,
    replicate::replicate,
    send_snapshot::{SendError, send_snapshot},
    snapshot::SnapshotHandle,
    transfers::{Transfers, purged_past},
    types::{
        LeaderId, LogId, Peer, TypeConfig, Vote, entry_to_pb, log_id_from_pb, log_id_to_pb,
        vote_from_pb, vote_to_pb,
    },
};
use crate::{
    domain::{NodeId, limits::MESSAGE_BYTES_MAX},
    env::{
        net::ChannelOptions,
        time::{self, Instant},
    },
    pb,
    pb::raft_client::RaftClient,
    storage::wal::Wal,
};

/// How long a member that refused a snapshot is left alone: twice as long each time.
const REFUSED_WAIT_MIN: Duration = Duration::from_secs(1);
const REFUSED_WAIT_MAX: Duration = Duration::from_secs(30);

/// For so long after an answer, entries need no ping before them.
const JUST_COMPARED: Duration = Duration::from_millis(50);

pub(super) type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// Makes the connections to the other members.
#[derive(Debug, Clone)]
pub(super) struct Network {
    pub(super) peers: PeerBook,
    pub(super) promises: Promises,
    pub(super) transfers: Transfers,
    pub(super) wal: Wal,
    pub(super) pings: Pings,
    pub(super) contact: LeaderContact,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &Peer) -> PeerClient {
        PeerClient {
            peers: self.peers.clone(),
            promises: self.promises.clone(),
            transfers: self.transfers.clone(),
            wal: self.wal.clone(),
            pings: self.pings.clone(),
            contact: self.contact.clone(),

            compared_at: None,
            target: NodeId(target),
            joined_at: node.peer_address.clone(),
            refusals: 0,
        }
    }
}

/// A client of one member; openraft has one for each purpose.
#[derive(Debug)]
pub(super) struct PeerClient {
    peers: PeerBook,
    promises: Promises,
    transfers: Transfers,
    wal: Wal,
    pings: Pings,
    contact: LeaderContact,

    /// The time of the last answer, if the histories were compared and every call since was answered: else the member may run on other
    /// data by now.
    compared_at: Option<Instant>,
    target: NodeId,
    /// The address the member was added with; used until the state knows a newer one.
    joined_at: String,
    /// How often the member has refused a snapshot, one time after the other.
    refusals: u32,
}

pub(super) fn unreachable(why: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

/// Tells openraft to back off from a peer that is not there; any other failure is retried at once.
fn failed(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        tonic::Code::Unavailable
        | tonic::Code::PermissionDenied
        | tonic::Code::FailedPrecondition
        | tonic::Code::Unimplemented => unreachable(status),
        _ => RPCError::Network(NetworkError::new(status)),
    }
}

impl PeerClient {
    /// The member's current address.
    fn address(&self) -> String {
        let address = self.peers.peer_address(self.target);
        address.unwrap_or_else(|| self.joined_at.clone())
    }

    /// Whether a member that `has` the log up to that index delays the purge of corrupt entries.
    /// openraft sends heartbeats in their place, and changes to a snapshot only after an error.
    fn holds_back_corrupt_entries(&self, has: u64) -> bool {
        let corrupt = self.wal.unreadable_through();
        has < corrupt && {
            let purged = self.wal.last_purged().map_or(0, |id| id.index);
            has.max(purged) < corrupt.min(*self.transfers.watch_purged().borrow())
        }
    }

    /// The connection to the member's current address.
    fn client(&self) -> Rpc<RaftClient<Channel>> {
        self.peers
            .client(&self.address())
            .ok_or_else(|| unreachable("the member's address is invalid"))
    }

    /// The same, once the member is known to have this node's history.
    async fn compared(&mut self) -> Rpc<RaftClient<Channel>> {
        let mut client = self.client()?;
        if self.compared_at.take().is_none() || self.pings.of(self.target).fork().is_some() {
            let exchanged = self.pings.exchange(&mut client, self.target, false).await;
            exchanged.map_err(|status| failed(&status))?;
        }
        Ok(client)
    }

    async fn call<T>(
        &self,
        within: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Rpc<T> {
        match time::timeout(within, call).await {
            Ok(Ok(response)) => {
                self.pings.answered(self.target);
                Ok(response.into_inner())
            }
            Ok(Err(status)) => Err(failed(&status)),
            Err(_) => Err(unreachable(format!(
                "{} did not answer within {within:?}",
                self.target
            ))),
        }
    }

    /// Sends a request without entries.
    async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let leader = request.vote.leader_id;
        let (mut message, _) = append_to_pb(request);
        message.header = Some(self.peers.header(self.target));
        message.promises = self.promises.to_tell();
        message.differs_at = self.peers.state_check().differs_at(self.target);
        message.disk = Some(self.peers.disks().to_tell(self.target));
        let mut client = self.compared().await?;
        let answer = self.call(option.hard_ttl(), client.heartbeat(message));
        let mut answer = answer.await?;
        self.compared_at = Some(Instant::now());
        self.promises.hear(std::mem::take(&mut answer.promises));
        let samples = std::mem::take(&mut answer.samples);
        self.peers.state_check().hear(self.target, samples);
        self.peers.disks().hear(self.target, answer.disk.take());
        let result = append_result(answer);
        note_log(&self.promises, self.target, leader, &result);
        result
    }

    /// The answer for those entries of a request that the member has already, without sending them. A new leader looks for the end of each
    /// member's log by bisection, and each step would be megabytes over a new connection. Call it after [`compared`](Self::compared).
    async fn confirm_held(
        &mut self,
        request: &AppendEntriesRequest<TypeConfig>,
        option: &RPCOption,
    ) -> Rpc<Option<AppendResult<TypeConfig>>> {
        let end = self.pings.of(self.target).last;
        let may_have =
            |id: &_| Some(*id) <= end && Some(LogId::index(id)) <= end.map(|end| end.index);
        let last = request
            .entries
            .iter()
            .map(RaftEntry::log_id)
            .rfind(may_have);
        if last.is_none() {
            return Ok(None);
        }
        let only_the_last = AppendEntriesRequest {
            prev_log_id: last,
            entries: Vec::new(),
            ..*request
        };
        self.compared_at = Some(Instant::now());
        match self.heartbeat(only_the_last, option).await? {
            Err(AppendError::Conflict { .. }) => Ok(None),
            result => Ok(Some(result)),
        }
    }

    /// The answer to an own request for a vote, if this node must not stand.
    fn must_not_stand(&self) -> Option<Rpc<VoteResponse<TypeConfig>>> {
        if self.peers.is_replaced() {
            return Some(Err(unreachable("another cluster has replaced this one")));
        }
        if self.promises.awaits_greetings() {
            return Some(Err(unreachable(
                "this node does not stand for election until another member has finished starting",
            )));
        }
        self.promises.lost().map(|lost| Ok(lost.refusal()))
    }

    fn vote_request(&self, request: &VoteRequest<TypeConfig>) -> pb::RaftVoteRequest {
        pb::RaftVoteRequest {
            header: Some(self.peers.header(self.target)),
            vote: Some(vote_to_pb(&request.vote)),
            last_log_id: request.last_log_id.as_ref().map(log_id_to_pb),
            leadership_transfer: request.leadership_transfer_from.is_some(),
            promises: self.promises.to_tell(),
        }
    }

    fn vote_response(&self, response: pb::RaftVoteResponse) -> Rpc<VoteResponse<TypeConfig>> {
        self.promises.hear(response.promises);
        let vote = vote_of(response.vote)?;
        Ok(VoteResponse {
            vote,
            vote_granted: response.granted,
            last_log_id: response.last_log_id.map(log_id_from_pb),
        })
    }
}

/// Notes how much of the log a member has acknowledged.
fn note_log(
    promises: &Promises,
    member: NodeId,
    leader: LeaderId,
    result: &Rpc<AppendResult<TypeConfig>>,
) {
    if let Ok(Ok(Some(last))) = result {
        promises.note(member, Promise::of_log(leader, *last));
    }
}

/// Converts a request to a message, and the payloads of its entries.
pub(super) fn append_to_pb(
    request: AppendEntriesRequest<TypeConfig>,
) -> (pb::RaftAppendRequest, Vec<Bytes>) {
    let (entries, payloads) = request.entries.into_iter().map(entry_to_pb).unzip();
    let message = pb::RaftAppendRequest {
        header: None,
        vote: Some(vote_to_pb(&request.vote)),
        previous: request.prev_log_id.as_ref().map(log_id_to_pb),
        entries,
        commit: request.leader_commit.as_ref().map(log_id_to_pb),
        promises: Vec::new(),
        differs_at: 0,
        disk: None,
    };
    (message, payloads)
}

pub(super) fn append_result(response: pb::RaftAppendResponse) -> Rpc<AppendResult<TypeConfig>> {
    use pb::raft_append_response::Result as Wire;
    match response.result {
        Some(Wire::Matching(matching)) => Ok(Ok(matching.log_id.map(log_id_from_pb))),
        Some(Wire::Conflict(at)) => Ok(Err(AppendError::Conflict {
            log_id: log_id_from_pb(at),
            hint: None,
        })),
        Some(Wire::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote_of(Some(vote))?))),
        None => Err(RPCError::Network(NetworkError::from_string(
            "the member's response to a replication request is empty",
        ))),
    }
}

fn vote_of(vote: Option<pb::RaftVote>) -> Rpc<Vote> {
    vote_from_pb(vote).map_err(|e| RPCError::Network(NetworkError::new(&e)))
}

/// Ends the replication to a member that is so far behind that the log which it needs is purged: openraft purges nothing that it
/// replicates, and sends an image once the replication has failed. `has` is what the member has before the first answer.
fn until_purged(
    answers: impl Stream<Item = Rpc<AppendResult<TypeConfig>>> + Send,
    mut has: u64,
    mut purged: watch::Receiver<u64>,
    target: NodeId,
) -> impl Stream<Item = Rpc<AppendResult<TypeConfig>>> + Send {
    async_stream::stream! {
        let mut answers = std::pin::pin!(answers);
        loop {
            tokio::select! {
                biased;
                () = purged_past(&mut purged, has) => {
                    tracing::info!(%target, has, "too far behind to follow from the log; it gets a snapshot");
                    yield Err(unreachable(format!(
                        "{target} is too far behind to catch up from the log, and needs a snapshot"
                    )));
                    return;
                }
                answer = answers.next() => {
                    let Some(answer) = answer else { return };
                    if let Ok(Ok(Some(matching))) = &answer {
                        has = has.max(matching.index);
                    }
                    yield answer;
                }
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        self.heartbeat(request, &option).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        async move {
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            let has = first.prev_log_id.map_or(0, |id| id.index);
            if self.holds_back_corrupt_entries(has) {
                return Err(unreachable(
                    "the log entries that the member needs are corrupt on this node",
                ));
            }
            if first.entries.is_empty() {
                let result = self.heartbeat(first, &option).await;
                return Ok(stream::once(std::future::ready(result)).boxed());
            }
            self.compared_at.take_if(|at| at.elapsed() > JUST_COMPARED);
            self.compared().await?;
            if let Some(result) = self.confirm_held(&first, &option).await? {
                return Ok(stream::once(std::future::ready(Ok(result))).boxed());
            }
            let header = self.peers.header(self.target);
            let opened = connection::connect(self.peers.dialer(), &self.address(), header).await;
            let connection = opened.map_err(|status| failed(&status))?;
            self.pings
                .note_replication(self.target, connection.0.traffic.clone());
            let (promises, target, leader) =
                (self.promises.clone(), self.target, first.vote.leader_id);
            let requests = stream::once(std::future::ready(first)).chain(input);
            let answers = replicate(connection, requests, target, self.peers.watch_applied());
            let answers =
                answers.inspect(move |answer| note_log(&promises, target, leader, answer));
            Ok(until_purged(answers, has, self.transfers.watch_purged(), target).boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        if let Some(refusal) = self.must_not_stand() {
            return refusal;
        }
        let candidate = request.vote.leader_id;
        let request = self.vote_request(&request);
        let mut client = self.compared().await?;
        let _awaited = self.contact.await_vote();
        let answer = self.call(option.hard_ttl(), client.vote(request)).await?;
        let response = self.vote_response(answer)?;
        if response.vote_granted {
            self.promises.note(self.target, Promise::of_vote(candidate));
        }
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        if let Some(refusal) = self.must_not_stand() {
            return refusal;
        }
        let request = self.vote_request(&request);
        let mut client = self.compared().await?;
        let answer = self
            .call(option.hard_ttl(), client.pre_vote(request))
            .await?;
        self.vote_response(answer)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.compared().await?;
        let channel = self
            .peers
            .dialer()
            .channel(&self.address(), ChannelOptions::BETWEEN_MEMBERS);
        let client = RaftClient::new(channel.map_err(unreachable)?)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let image = snapshot.snapshot.clone();
        self.transfers
            .begin(self.target, (snapshot.meta.clone(), image.clone()));
        let sent = send_snapshot(
            client,
            self.peers.header(self.target),
            vote,
            snapshot,
            self.wal.clone(),
        );
        let mut purged = self.transfers.watch_purged();
        let mut cancel = std::pin::pin!(cancel);
        let sent = tokio::select! {
            closed = &mut cancel => return Err(StreamingError::Closed(closed)),
            () = purged_past(&mut purged, index) => {
                tracing::info!(to = %self.target, index, "a snapshot takes too long to arrive; a newer one follows");
                return Err(unreachable("the log entries after the snapshot were purged while it was being sent").into());
            }
            sent = sent => sent,
        };
        let status = match sent {
            Ok(vote) => {
                self.refusals = 0;
                return Ok(SnapshotResponse::new(vote));
            }
            Err(SendError::Unreadable(error)) => {
                self.transfers.doubt(image);
                Status::failed_precondition(format!(
                    "this node cannot read its Raft snapshot: {error}"
                ))
            }
            Err(SendError::Refused(status)) => {
                // A file that does not match its checksum may have changed here since that was taken.
                if status.metadata().contains_key(DAMAGED) || status.code() == tonic::Code::DataLoss
                {
                    self.transfers.doubt(image);
                }
                status
            }
        };
        if status.code() == tonic::Code::FailedPrecondition {
            // The member does not take this image, or not before somebody makes room: no log is kept for it meanwhile.
            self.transfers.end(self.target);
            let wait = REFUSED_WAIT_MIN.saturating_mul(1 << self.refusals.min(8));
            let wait = wait.min(REFUSED_WAIT_MAX);
            self.refusals += 1;
            tracing::warn!(to = %self.target, why = status.message(), "a snapshot was refused; one is offered again in {wait:?}");
            tokio::select! {
                closed = &mut cancel => return Err(StreamingError::Closed(closed)),
                () = time::sleep(wait) => {}
            }
        } else {
            tracing::info!(to = %self.target, error = %status, "a snapshot did not arrive; it will be offered again");
        }
        Err(failed(&status).into())
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<openraft::raft::TransferLeaderResponse<TypeConfig>> {
        self.contact.hand_over(
            request.from_leader().leader_id,
            NodeId(*request.to_node_id()),
        );
        let message = pb::RaftTransferLeaderRequest {
            header: Some(self.peers.header(self.target)),
            from_leader: Some(vote_to_pb(request.from_leader())),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(log_id_to_pb),
            why: self.contact.why_handover(),
        };
        let mut client = self.client()?;
        let answer = self
            .call(option.hard_ttl(), client.transfer_leader(message))
            .await?;
        if answer.accepted {
            return Ok(Ok(()));
        }
        Err(RPCError::Network(NetworkError::from_string(answer.refused)))
    }
}
