//! `dos.v1.Forward`: calls that reached another member but are for the leader. They are never forwarded again: if this node does
//! not lead, it says so.

use std::sync::Arc;

use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesOrdered},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    codec::{CodecError, wire::writer_to_pb},
    env::task,
    node::{
        append::Origin,
        context::{ActiveNode, NodeContext},
        members::change_here,
        router::propose_response,
        status::NodeError,
    },
    pb,
    raft::{ProposeError, Proposed},
    rules::{Command, Outcome, answers_to_pb},
};

/// Most batches under way from one forwarding member; it never sends more than this.
const IN_FLIGHT_MAX: usize = 16;

/// The service.
#[derive(Debug)]
pub(super) struct Forward {
    context: Arc<NodeContext>,
}

impl Forward {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self { context }
    }

    fn active(&self, header: Option<&pb::PeerHeader>) -> Result<Arc<ActiveNode>, Status> {
        let active = self.context.active()?;
        active.router.group().peers().check(header)?;
        Ok(active)
    }
}

fn failed(error: ProposeError) -> Status {
    NodeError::from(error).into()
}

type Decision = BoxFuture<'static, (u64, Result<Proposed, ProposeError>)>;

#[tonic::async_trait]
impl pb::forward_server::Forward for Forward {
    type AppendStream = BoxStream<'static, Result<pb::ForwardAppendResponse, Status>>;

    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeResponse>, Status> {
        let request = request.into_inner();
        let active = self.active(request.header.as_ref())?;
        let command = request
            .command
            .ok_or_else(|| CodecError::field("command", "it is missing"));
        let command: Command = command
            .and_then(TryInto::try_into)
            .map_err(NodeError::from)?;
        let proposed = active
            .router
            .group()
            .propose(command)
            .await
            .map_err(failed)?;
        Ok(Response::new(propose_response(proposed)))
    }

    async fn append(
        &self,
        request: Request<Streaming<pb::ForwardAppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let active = self.context.active()?;
        let (output, answers) = mpsc::channel(IN_FLIGHT_MAX);
        task::spawn(serve_appends(
            active,
            self.context.origins.of(None),
            request.into_inner(),
            output,
        ));
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexResponse>, Status> {
        let active = self.active(request.into_inner().header.as_ref())?;
        let log_index = active.router.group().read_index().await.map_err(failed)?;
        Ok(Response::new(pb::ReadIndexResponse { log_index }))
    }

    async fn writers(
        &self,
        request: Request<pb::WritersRequest>,
    ) -> Result<Response<pb::WritersResponse>, Status> {
        let request = request.into_inner();
        self.active(request.header.as_ref())?;
        let open = self.context.writers.all();
        Ok(Response::new(pb::WritersResponse {
            silent_ms: open
                .values()
                .copied()
                .map(crate::env::time::millis)
                .collect(),
            writers: open.into_keys().map(writer_to_pb).collect(),
        }))
    }

    async fn readers(
        &self,
        request: Request<pb::ReadersRequest>,
    ) -> Result<Response<pb::ReadersResponse>, Status> {
        let active = self.active(request.into_inner().header.as_ref())?;
        let state = active.router.group().view().read();
        let own_from = self.context.readers.of_replaced(&state);
        Ok(Response::new(pb::ReadersResponse { own_from }))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::ChangeMembersResponse>, Status> {
        let request = request.into_inner();
        let active = self.active(request.header.as_ref())?;
        let change = request
            .change
            .ok_or_else(|| NodeError::from(CodecError::field("change", "it is missing")))?;
        let response = change_here(active.router.group(), change)
            .await
            .map_err(failed)?;
        Ok(Response::new(response))
    }
}

/// Proposes the batches in the order they arrive, and answers in that order. The first failure ends the stream.
async fn serve_appends(
    active: Arc<ActiveNode>,
    origin: Origin,
    mut requests: Streaming<pb::ForwardAppendRequest>,
    output: mpsc::Sender<Result<pb::ForwardAppendResponse, Status>>,
) {
    let mut decisions: FuturesOrdered<Decision> = FuturesOrdered::new();
    let mut ended = false;
    while !(ended && decisions.is_empty()) {
        let answer = tokio::select! {
            biased;
            Some((sequence, decision)) = decisions.next() => decided(sequence, decision),
            request = requests.message(), if !ended && decisions.len() < IN_FLIGHT_MAX => match request {
                Ok(Some(request)) => match submit(&active, &origin, request).await {
                    Ok((sequence, decision)) => {
                        decisions.push_back(decision);
                        Ok(pb::ForwardAppendResponse { received: sequence, ..Default::default() })
                    }
                    Err(status) => Err(status),
                },
                Ok(None) | Err(_) => {
                    ended = true;
                    continue;
                }
            },
        };
        let last = answer.is_err();
        if output.send(answer).await.is_err() || last {
            return;
        }
    }
}

async fn submit(
    active: &ActiveNode,
    origin: &Origin,
    request: pb::ForwardAppendRequest,
) -> Result<(u64, Decision), Status> {
    active
        .router
        .group()
        .peers()
        .check(request.header.as_ref())?;
    let sequence = request.sequence;
    let batch = request
        .batch
        .ok_or_else(|| NodeError::from(CodecError::field("batch", "it is missing")))?;
    origin.count(batch.appends.len());
    let decision = active
        .router
        .group()
        .submit(Command::Append(batch.into()))
        .await
        .map_err(failed)?;
    Ok((sequence, async move { (sequence, decision.await) }.boxed()))
}

fn decided(
    sequence: u64,
    decision: Result<Proposed, ProposeError>,
) -> Result<pb::ForwardAppendResponse, Status> {
    match decision {
        Ok(Proposed {
            answer: Ok(Outcome::Appended(answers)),
            log_index,
        }) => Ok(pb::ForwardAppendResponse {
            received: 0,
            sequence,
            answers: Some(answers_to_pb(answers)),
            log_index,
        }),
        Ok(_) => Err(Status::internal(
            "the leader's result for a batch of appends does not match the request",
        )),
        Err(error) => Err(failed(error)),
    }
}
