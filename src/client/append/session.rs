//! One session of an append stream: a gRPC stream at one node.

use futures::StreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::{
    super::{Client, call::stub, failure::Failure, patience::Wait},
    window::Piece,
};
use crate::{
    codec::{wire, wire::metadata},
    domain::{FencingToken, Offset},
    env::{
        net::{Flight, Traffic},
        time::Instant,
    },
    pb::{
        self, append_request::Request, append_response::Response, journals_client::JournalsClient,
    },
};

/// Messages that may wait for the connection: few, so that the bytes queued behind them leave together.
const SENDING_MAX: usize = 4;
/// Fewer bytes may be those of other calls.
const MOVED_BYTES_MIN: u64 = 16 << 10;

/// An open append stream at one node.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) address: String,
    pub(super) opened_at: Instant,
    pub(super) token: FencingToken,
    pub(super) tail: Offset,
    /// Any member that has applied this log index serves everything before `tail`.
    pub(super) log_index: u64,
    /// The leader's address, if this node forwards to it.
    pub(super) leader: Option<String>,
    /// `None` once the stream is half-closed, or when the node takes no more.
    pub(super) sender: Option<mpsc::Sender<pb::AppendRequest>>,
    answers: Streaming<pb::AppendResponse>,
    pub(super) flight: Flight,
    /// What the leader has last reported as `slowly_sent_bytes`.
    slowly_sent: Option<u64>,
    traffic: Traffic,
    /// What the connection had written when the wait for an answer began.
    written_before: u64,
    /// What it had written, and what had trickled, when that was last asked.
    counted: (u64, u64),
}

impl Session {
    /// Opens the stream at `address`. The node answers once the open is committed.
    pub(super) async fn open(
        client: &Client,
        address: &str,
        (open, makes_room): (pb::OpenAppend, super::MakesRoom),
        wait: Wait,
    ) -> Result<Self, Failure> {
        let channel = client
            .connections()
            .for_calls(address)
            .map_err(|e| Failure::no_channel(&e))?;
        let traffic = client.connections().traffic(address);
        let began = Instant::now();
        let (sender, receiver) = mpsc::channel(SENDING_MAX);
        let open = pb::AppendRequest {
            request: Some(Request::Open(open)),
        };
        let opening = async {
            if sender.send(open).await.is_err() {
                return Err(Failure::lost(
                    "the append stream was closed before its first request",
                ));
            }
            let mut stub = stub!(JournalsClient, channel);
            let mut request = tonic::Request::new(ReceiverStream::new(receiver));
            for (key, until) in [
                (metadata::MAKES_ROOM, makes_room.until()),
                (metadata::REPLACES_FILES, makes_room.replaces_until()),
            ] {
                metadata::put(
                    request.metadata_mut(),
                    key,
                    Some(until).filter(|it| it.0 > 0),
                );
            }
            request
                .metadata_mut()
                .insert(metadata::FOLLOWS_LEADER, 1.into());
            let answers = stub.append(request).await;
            let mut answers = answers.map_err(|s| Failure::of(&s))?.into_inner();
            let first = answers.next().await.transpose();
            Ok((first.map_err(|s| Failure::of(&s))?, answers))
        };
        let (first, answers) = client.answer_of(address, wait, opening).await??;
        let Some(Response::Opened(opened)) = first.and_then(|answer| answer.response) else {
            return Err(Failure::bad_answer(
                "its first response does not confirm that the append stream is open",
            ));
        };
        Ok(Self {
            address: address.to_owned(),
            opened_at: Instant::now(),
            token: wire::token_from_pb(opened.token)
                .map_err(|e| Failure::bad_answer(e.to_string()))?,
            tail: Offset(opened.tail),
            log_index: opened.log_index,
            leader: Some(opened.leader_address)
                .filter(|leader| !leader.is_empty() && leader != address),
            sender: Some(sender),
            answers,
            flight: Flight::new(began.elapsed()),
            slowly_sent: None,
            traffic,
            written_before: 0,
            counted: (0, 0),
        })
    }

    /// Notes that the wait for an answer begins now, and returns that time.
    pub(super) fn begin_wait(&mut self) -> Instant {
        self.counted = (self.traffic.written(), self.traffic.trickled());
        self.written_before = self.counted.0;
        Instant::now()
    }

    /// Whether the oldest unanswered message, of so many `bytes`, has moved on a slow line since this was last asked. A proxy hides
    /// that from TCP; then a message that has not left yet shows it.
    pub(super) fn is_moving(&mut self, bytes: usize) -> bool {
        let (written, trickled) = (self.traffic.written(), self.traffic.trickled());
        let before = std::mem::replace(&mut self.counted, (written, trickled));
        trickled >= before.1 + MOVED_BYTES_MIN
            || written >= before.0 + MOVED_BYTES_MIN
                && written < self.written_before + 2 * bytes as u64
    }

    /// Whether the leader's log has moved on a slow line since this was last asked.
    pub(super) fn is_replicating(&mut self, node: &pb::StatusResponse) -> bool {
        self.slowly_sent
            .replace(node.slowly_sent_bytes)
            .is_some_and(|it| it < node.slowly_sent_bytes)
    }

    /// Builds the message that carries a piece.
    pub(super) fn message(&mut self, piece: Piece) -> pb::AppendRequest {
        self.flight.sent(piece.end().0, piece.data.len());
        pb::AppendRequest {
            request: Some(Request::Data(pb::AppendData {
                at: piece.at.0,
                crc32c: crc32c::crc32c(&piece.data),
                data: piece.data,
            })),
        }
    }

    /// Whether the node's status shows it in the same place as when the session began. If not, what it was sent may wait for a leader of
    /// the past.
    pub(super) fn goes_on_at(&self, node: &pb::StatusResponse) -> bool {
        match &self.leader {
            Some(leader) => node.leader_address == *leader,
            None => node.state() == pb::NodeState::Leader,
        }
    }

    /// The next progress report, or `None` when the node has ended the stream in order. Cancelling this loses nothing.
    pub(super) async fn answer(&mut self) -> Result<Option<pb::AppendProgress>, Failure> {
        let answer = self.answers.next().await.transpose();
        match answer.map_err(|s| Failure::of(&s))? {
            None => Ok(None),
            Some(pb::AppendResponse {
                response: Some(Response::Progress(progress)),
            }) => {
                self.flight.acknowledge(progress.durable);
                Ok(Some(progress))
            }
            Some(_) => Err(Failure::bad_answer(
                "it sent a message other than the expected progress report",
            )),
        }
    }
}
