//! The receiving side of Raft's messages: check that they are meant for this node, convert, hand over, convert back.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use openraft::{
    alias::SnapshotOf,
    async_runtime::WatchReceiver,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};
use tonic::{Request, Response, Status, Streaming};

use super::{
    RaftHandle,
    connection::{Handshake, Incoming},
    disks::Disks,
    fast_election::{self, FastElection},
    greetings,
    leader_contact::LeaderContact,
    peers::PeerBook,
    pings::Pings,
    promises::{Promise, Promises},
    receive_snapshot::SnapshotReceiver,
    snapshot::SnapshotHandle,
    types::{
        SnapshotMeta, TypeConfig, Vote, entry_from_pb, log_id_from_pb, log_id_from_wal,
        log_id_to_pb, stored_membership_from_pb, vote_from_pb, vote_from_wal, vote_to_pb,
    },
};
use crate::{
    codec::CodecError,
    domain::NodeId,
    env::task,
    pb,
    storage::{
        disk_failed,
        wal::{ENTRY_BYTES_MAX, Wal},
    },
};

const DISK_SPENT: &str = "the disk of this node is full: it accepts only small entries";

/// Serves `dos.v1.Raft` on the peer port.
#[derive(Debug, Clone)]
pub struct RaftService {
    pub(super) raft: RaftHandle,
    pub(super) peers: PeerBook,
    pub(super) promises: Promises,
    pub(super) pings: Pings,
    pub(super) receiver: SnapshotReceiver,
    pub(super) wal: Wal,
    pub(super) leader_contact: LeaderContact,
    pub(super) fast_election: FastElection,
}

fn bad(error: &CodecError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this node's Raft has stopped: {error}"))
}

impl RaftService {
    /// Stops this node if its disk failed under a snapshot.
    fn heed<T>(&self, received: Result<T, Status>) -> Result<T, Status> {
        received.inspect_err(|status| {
            if disk_failed(status) {
                self.wal.gate().close(status.message());
            }
        })
    }

    /// Serves a member that replicates to this node, until either side ends the connection.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn replicate(&self, handshake: Handshake) -> io::Result<()> {
        let from = match self.peers.check(Some(handshake.header())) {
            Ok(from) => from,
            Err(refusal) => {
                handshake.refuse(&refusal).await;
                return Ok(());
            }
        };
        let disks = self.peers.disks();
        if disks.is_closed() {
            handshake.refuse(&Status::unavailable(DISK_SPENT)).await;
            return Ok(());
        }
        let (incoming, mut outgoing) = handshake.accept().await?;
        let _lasts = self.fast_election.stream_of(from);
        let pings = self.pings.clone();
        let requests = requests(incoming, disks.clone())
            .take_while(move |_| std::future::ready(pings.of(from).fork().is_none()));
        let mut answers = std::pin::pin!(self.raft.stream_append(requests));
        // An error means that Raft has stopped: the connection ends with it.
        while let Some(Ok(result)) = answers.next().await {
            note(&self.leader_contact, &result);
            outgoing.send(&append_response(result), []).await?;
        }
        Ok(())
    }

    /// Waits until the entries that have arrived so far are durable. openraft answers a heartbeat
    /// without that, but leaders take the answer as the sign that this node's disk works.
    async fn log_synced(&self) -> Result<(), Status> {
        let last = self.wal.last_log_id();
        let mut syncs = self.raft.watch_log_progress();
        while self.wal.queued_bytes() > 0 && self.wal.last_durable() < last {
            syncs.changed().await.map_err(stopped)?;
        }
        Ok(())
    }

    /// Returns this node's vote if it is newer than the vote of a leader that offers a snapshot. Raft would refuse that snapshot
    /// once it is there; checking first spares sending it.
    fn newer_vote(&self, than: &Vote) -> Option<Vote> {
        let ours = self.raft.metrics().borrow_watched().vote;
        let rank = |vote: &Vote| (vote.leader_id, vote.committed);
        (rank(&ours) > rank(than)).then_some(ours)
    }

    fn vote_request(
        &self,
        request: pb::RaftVoteRequest,
    ) -> Result<VoteRequest<TypeConfig>, Status> {
        self.peers.check(request.header.as_ref())?;
        self.promises.hear(request.promises);
        Ok(VoteRequest {
            vote: vote_from_pb(request.vote).map_err(|e| bad(&e))?,
            last_log_id: request.last_log_id.map(log_id_from_pb),
            leadership_transfer_from: None,
        })
    }

    /// A refusal that says how far this node is. It comes from the log, because Raft may be waiting for the disk.
    fn refusal(&self) -> VoteResponse<TypeConfig> {
        let last = self.wal.last_log_id().or(self.wal.last_purged());
        VoteResponse {
            vote: self.wal.vote().map_or(Vote::new(0, 0), vote_from_wal),
            vote_granted: false,
            last_log_id: last.map(log_id_from_wal),
        }
    }

    /// Whether this node would vote for a candidate. Only one with a longer log may interrupt an election.
    fn would_vote(&self, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
        let own = self.refusal();
        let has_the_log = match self.leader_contact.is_electing(&self.wal) {
            true => request.last_log_id > own.last_log_id,
            false => request.last_log_id >= own.last_log_id,
        };
        VoteResponse {
            vote_granted: has_the_log
                && request.vote >= own.vote
                && !self.leader_contact.has_lease(),
            ..own
        }
    }

    fn vote_response(&self, response: &VoteResponse<TypeConfig>) -> Response<pb::RaftVoteResponse> {
        Response::new(pb::RaftVoteResponse {
            vote: Some(vote_to_pb(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(log_id_to_pb),
            promises: self.promises.to_tell(),
        })
    }
}

/// Converts a request to Raft's type and cuts the payloads to its entries, by the lengths that it names.
fn append_request(
    request: pb::RaftAppendRequest,
    mut payloads: Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, CodecError> {
    let mut next = request
        .previous
        .map_or(0, |previous| previous.index.saturating_add(1));
    let entry = |entry: &pb::RaftEntry| {
        // IMPORTANT: Raft stops on this node over entries that its log refuses.
        if entry.log_id.is_some_and(|id| id.index != next) {
            return Err(CodecError::field(
                "entries",
                "their log indexes are not consecutive",
            ));
        }
        next = next.saturating_add(1);
        let bytes = entry.payload_bytes as usize;
        if bytes > ENTRY_BYTES_MAX {
            return Err(CodecError::field("entries", "a log entry is too large"));
        }
        if bytes > payloads.len() {
            return Err(CodecError::field("entries", "their payloads are missing"));
        }
        entry_from_pb(entry, payloads.split_to(bytes))
    };
    let vote = vote_from_pb(request.vote)?;
    // IMPORTANT: a deposed leader of release 0.4.0 or older may send its successor's commit. The entries here at those indexes
    // may be others, which were never committed.
    let commit = request
        .commit
        .map(log_id_from_pb)
        .filter(|it| it.leader_id <= vote.leader_id);
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id: request.previous.map(log_id_from_pb),
        entries: request
            .entries
            .iter()
            .map(entry)
            .collect::<Result<_, _>>()?,
        leader_commit: commit,
    })
}

fn append_response(result: AppendResult<TypeConfig>) -> pb::RaftAppendResponse {
    use pb::raft_append_response::Result as Wire;
    let result = match result {
        Ok(matching) => Wire::Matching(pb::RaftMatching {
            log_id: matching.as_ref().map(log_id_to_pb),
        }),
        Err(AppendError::Conflict { log_id, .. }) => Wire::Conflict(log_id_to_pb(&log_id)),
        Err(AppendError::HigherVote(vote)) => Wire::HigherVote(vote_to_pb(&vote)),
    };
    pb::RaftAppendResponse {
        result: Some(result),
        promises: Vec::new(),
        samples: Vec::new(),
        disk: None,
    }
}

/// Records contact with the leader, unless the message was refused for its vote: then it was not the leader's.
fn note(leader_contact: &LeaderContact, result: &AppendResult<TypeConfig>) {
    if !matches!(result, Err(AppendError::HigherVote(_))) {
        leader_contact.record();
    }
}

#[tonic::async_trait]
impl pb::raft_server::Raft for RaftService {
    async fn heartbeat(
        &self,
        request: Request<pb::RaftAppendRequest>,
    ) -> Result<Response<pb::RaftAppendResponse>, Status> {
        let mut request = request.into_inner();
        self.peers.check(request.header.as_ref())?;
        self.promises.hear(std::mem::take(&mut request.promises));
        self.peers.state_check().told(request.differs_at);
        self.peers.disks().told(request.disk.take());
        let request = append_request(request, Bytes::new()).map_err(|e| bad(&e))?;
        let result = self.raft.append_entries(request).await.map_err(stopped)?;
        note(&self.leader_contact, &result);
        if result.is_ok() {
            self.log_synced().await?;
        }
        Ok(Response::new(pb::RaftAppendResponse {
            promises: self.promises.to_tell(),
            samples: self.peers.state_check().newest(),
            disk: self.peers.disks().own(),
            ..append_response(result)
        }))
    }

    async fn vote(
        &self,
        request: Request<pb::RaftVoteRequest>,
    ) -> Result<Response<pb::RaftVoteResponse>, Status> {
        let is_transfer = request.get_ref().leadership_transfer;
        let request = self.vote_request(request.into_inner())?;
        let candidate = request.vote.leader_id;
        self.promises
            .note(NodeId(candidate.node_id), Promise::of_vote(candidate));
        let response = match self.promises.refuse(&request) {
            Some(refusal) => refusal,
            None if self.leader_contact.has_lease() && !is_transfer => self.refusal(),
            None => {
                // openraft's own lease is far too long: see timers.rs. It ignores that lease for a
                // transfer from the leader that this node follows.
                let followed = self.raft.with_raft_state(|state| *state.vote_ref()).await;
                let request = VoteRequest {
                    leadership_transfer_from: Some(followed.map_err(stopped)?),
                    ..request
                };
                self.raft.vote(request).await.map_err(stopped)?
            }
        };
        Ok(self.vote_response(&response))
    }

    async fn pre_vote(
        &self,
        request: Request<pb::RaftVoteRequest>,
    ) -> Result<Response<pb::RaftVoteResponse>, Status> {
        let request = self.vote_request(request.into_inner())?;
        let response = match self.promises.refuse(&request) {
            Some(refusal) => refusal,
            None => self.would_vote(&request),
        };
        Ok(self.vote_response(&response))
    }

    async fn ping(&self, request: Request<pb::Ping>) -> Result<Response<pb::Ping>, Status> {
        let (metadata, _, ping) = request.into_parts();
        let from = self.peers.check_sender(ping.header.as_ref())?;
        let is_for_me = ping
            .header
            .as_ref()
            .is_some_and(|header| header.to == self.peers.identity().node.0);
        let renews = ping.renews;
        if is_for_me && self.pings.hear(from, ping, &metadata) && renews {
            self.leader_contact.record();
        }
        let mut answer = Response::new(self.pings.message(from, false));
        *answer.metadata_mut() = self.pings.metadata();
        Ok(answer)
    }

    async fn greet(
        &self,
        request: Request<pb::Greeting>,
    ) -> Result<Response<pb::Greeting>, Status> {
        let greeting = request.into_inner();
        // A member that was away may know none of those that are there now, and where it is they must learn from itself.
        let from = self.peers.check_sender(greeting.header.as_ref())?;
        greetings::hear(&self.peers, &self.promises, from, greeting);
        Ok(Response::new(greetings::greeting(
            &self.peers,
            &self.promises,
        )))
    }

    async fn look_for_leader(
        &self,
        request: Request<pb::LookForLeaderRequest>,
    ) -> Result<Response<pb::LookForLeaderResponse>, Status> {
        let request = request.into_inner();
        self.peers.check(request.header.as_ref())?;
        let gone = fast_election::is_gone(&self.peers, NodeId(request.leader_id)).await;
        let gone = gone.ok_or_else(|| {
            Status::unavailable("this node does not know the leader's address yet")
        })?;
        Ok(Response::new(pb::LookForLeaderResponse { gone }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::RaftTransferLeaderRequest>,
    ) -> Result<Response<pb::RaftTransferLeaderResponse>, Status> {
        let request = request.into_inner();
        self.peers.check(request.header.as_ref())?;
        let from = vote_from_pb(request.from_leader).map_err(|e| bad(&e))?;
        if request.to_node_id == self.peers.identity().node.0 {
            self.leader_contact
                .note_handed_over(from.leader_id.term, request.why);
        }
        let transfer = TransferLeaderRequest::new(
            from,
            request.to_node_id,
            request.last_log_id.map(log_id_from_pb),
        );
        let answer = self
            .raft
            .handle_transfer_leader(transfer)
            .await
            .map_err(stopped)?;
        let refused = answer
            .as_ref()
            .err()
            .map(ToString::to_string)
            .unwrap_or_default();
        Ok(Response::new(pb::RaftTransferLeaderResponse {
            accepted: answer.is_ok(),
            refused,
        }))
    }

    async fn offer_snapshot(
        &self,
        request: Request<pb::SnapshotManifest>,
    ) -> Result<Response<pb::SnapshotWanted>, Status> {
        let manifest = request.into_inner();
        self.peers.check(manifest.header.as_ref())?;
        let vote = vote_from_pb(manifest.vote).map_err(|e| bad(&e))?;
        let wanted = match self.newer_vote(&vote) {
            Some(newer) => pb::SnapshotWanted {
                files: Vec::new(),
                higher_vote: Some(vote_to_pb(&newer)),
            },
            None => pb::SnapshotWanted {
                files: self.heed(self.receiver.wanted(manifest).await)?,
                higher_vote: None,
            },
        };
        Ok(Response::new(wanted))
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::RaftSnapshotResponse>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.and_then(|chunk| chunk.manifest);
        let manifest = first.ok_or_else(|| {
            Status::invalid_argument(
                "the first message of a snapshot transfer must contain the manifest",
            )
        })?;
        self.peers.check(manifest.header.as_ref())?;
        let vote = vote_from_pb(manifest.vote).map_err(|e| bad(&e))?;
        if let Some(newer) = self.newer_vote(&vote) {
            return Ok(Response::new(pb::RaftSnapshotResponse {
                vote: Some(vote_to_pb(&newer)),
            }));
        }
        let meta = SnapshotMeta {
            last_log_id: manifest.last_log_id.map(log_id_from_pb),
            last_membership: stored_membership_from_pb(manifest.membership.clone())
                .map_err(|e| bad(&e))?,
        };
        // IMPORTANT: openraft ends the process over a snapshot that its leader cannot have.
        if meta
            .last_log_id
            .is_some_and(|id| id.leader_id > vote.leader_id)
        {
            return Err(Status::invalid_argument(
                "the snapshot has a later term than the leader that sent it",
            ));
        }
        let received = self.receiver.receive(&manifest, &meta, chunks).await;
        let Some(received) = self.heed(received)? else {
            return Ok(Response::new(pb::RaftSnapshotResponse {
                vote: manifest.vote,
            }));
        };
        let (index, files) = (
            manifest.last_log_id.map_or(0, |id| id.index),
            manifest.files.len(),
        );
        let raft = self.raft.clone();
        // Goes on when the sender has gone: it will offer the snapshot again, and find it installed.
        let installed = task::spawn(async move {
            let (snapshot, lock) = received.into_parts();
            let snapshot = SnapshotOf::<TypeConfig, SnapshotHandle> { meta, snapshot };
            let response = raft.install_full_snapshot(vote, snapshot).await;
            drop(lock);
            response.map_err(stopped)
        });
        let response = installed
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        tracing::info!(index, files, "installed a snapshot");
        Ok(Response::new(pb::RaftSnapshotResponse {
            vote: Some(vote_to_pb(&response.vote)),
        }))
    }
}

/// The requests that come in over a replication connection. The first malformed one ends them, and the sender connects anew.
fn requests(
    incoming: Incoming,
    disks: Disks,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send {
    stream::unfold((incoming, disks), async |(mut incoming, disks)| match next(
        &mut incoming,
        &disks,
    )
    .await
    {
        Ok(request) => Some((request?, (incoming, disks))),
        Err(error) if error.kind() == io::ErrorKind::StorageFull => {
            tracing::warn!(%error, "the leader's log is not followed for now");
            None
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(%error, "a malformed replication request");
            None
        }
        Err(error) => {
            tracing::debug!(%error, "a replication connection broke");
            None
        }
    })
}

async fn next(
    incoming: &mut Incoming,
    disks: &Disks,
) -> io::Result<Option<AppendEntriesRequest<TypeConfig>>> {
    let Some(request) = incoming.message::<pb::RaftAppendRequest>().await? else {
        return Ok(None);
    };
    let lengths = request
        .entries
        .iter()
        .map(|entry| entry.payload_bytes as usize);
    let bytes = lengths.sum();
    if !disks.take(bytes) {
        return Err(io::Error::new(io::ErrorKind::StorageFull, DISK_SPENT));
    }
    let payloads = incoming.payloads(bytes).await?;
    let request = append_request(request, payloads);
    request
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
