//! `dos.v1.Raft`: hands messages to the node's group, or refuses them with the reason if it has none yet.

use std::{io, sync::Arc};

use tonic::{Request, Response, Status, Streaming};

use crate::{
    domain::NodeId,
    env::net::Transport,
    node::context::{NodeContext, Phase},
    pb::{self, raft_server::Raft as Api},
    raft::{Handshake, RaftService},
};

/// The service.
#[derive(Debug)]
pub(super) struct Raft {
    context: Arc<NodeContext>,
}

impl Raft {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self { context }
    }

    fn group(&self, header: Option<&pb::PeerHeader>) -> Result<RaftService, Status> {
        if let (Phase::Waiting(_), Some(header)) = (self.context.phase(), header) {
            let cluster =
                <[u8; 16]>::try_from(&header.cluster_id[..]).map_or(0, u128::from_be_bytes);
            let cluster = crate::domain::ClusterId(cluster).to_string();
            return Err(self.context.wrong_node(&cluster, NodeId(header.to)).into());
        }
        Ok(self.context.active()?.router.group().service())
    }
}

/// Serves a replication connection.
pub(in crate::node) async fn replicate(
    context: Arc<NodeContext>,
    connection: Transport,
) -> io::Result<()> {
    let handshake = Handshake::read_from(connection).await?;
    match Raft::new(context).group(Some(handshake.header())) {
        Ok(group) => group.replicate(handshake).await,
        Err(refusal) => {
            handshake.refuse(&refusal).await;
            Ok(())
        }
    }
}

#[tonic::async_trait]
impl Api for Raft {
    async fn heartbeat(
        &self,
        request: Request<pb::RaftAppendRequest>,
    ) -> Result<Response<pb::RaftAppendResponse>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .heartbeat(request)
            .await
    }

    async fn vote(
        &self,
        request: Request<pb::RaftVoteRequest>,
    ) -> Result<Response<pb::RaftVoteResponse>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .vote(request)
            .await
    }

    async fn pre_vote(
        &self,
        request: Request<pb::RaftVoteRequest>,
    ) -> Result<Response<pb::RaftVoteResponse>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .pre_vote(request)
            .await
    }

    async fn ping(&self, request: Request<pb::Ping>) -> Result<Response<pb::Ping>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .ping(request)
            .await
    }

    async fn greet(
        &self,
        request: Request<pb::Greeting>,
    ) -> Result<Response<pb::Greeting>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .greet(request)
            .await
    }

    async fn look_for_leader(
        &self,
        request: Request<pb::LookForLeaderRequest>,
    ) -> Result<Response<pb::LookForLeaderResponse>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .look_for_leader(request)
            .await
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::RaftTransferLeaderRequest>,
    ) -> Result<Response<pb::RaftTransferLeaderResponse>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .transfer_leader(request)
            .await
    }

    async fn offer_snapshot(
        &self,
        request: Request<pb::SnapshotManifest>,
    ) -> Result<Response<pb::SnapshotWanted>, Status> {
        self.group(request.get_ref().header.as_ref())?
            .offer_snapshot(request)
            .await
    }

    async fn send_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::RaftSnapshotResponse>, Status> {
        self.group(None)?.send_snapshot(request).await
    }
}
