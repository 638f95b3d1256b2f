//! `dos.v1.Bootstrap`: who a node is, also before it is a member; and giving it an identity.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::{
    codec::CodecError,
    domain::{ClusterId, ClusterVersion, NodeId},
    env::task,
    node::{
        context::{NodeContext, Phase},
        status::NodeError,
    },
    pb,
};

/// The service.
#[derive(Debug)]
pub(super) struct Bootstrap {
    context: Arc<NodeContext>,
}

impl Bootstrap {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self { context }
    }
}

#[tonic::async_trait]
impl pb::bootstrap_server::Bootstrap for Bootstrap {
    async fn probe(
        &self,
        _request: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeResponse>, Status> {
        let identity = self.context.identity();
        let bytes = |cluster: ClusterId| cluster.0.to_be_bytes().to_vec();
        let cluster = identity.map(|identity| bytes(identity.cluster));
        let recovered_from = identity.and_then(|identity| identity.recovered_from);
        Ok(Response::new(pb::ProbeResponse {
            waiting: self.context.is_adoptable(),
            starting: matches!(self.context.phase(), Phase::Starting),
            cluster_id: cluster.unwrap_or_default().into(),
            node_id: identity.map_or(0, |identity| identity.node.0),
            incarnation: self.context.incarnation(),
            process: self.context.process(),
            cluster_version: ClusterVersion::NEWEST.0,
            recovered_from: recovered_from.map(bytes).unwrap_or_default().into(),
        }))
    }

    async fn adopt(
        &self,
        request: Request<pb::AdoptRequest>,
    ) -> Result<Response<pb::AdoptResponse>, Status> {
        let request = request.into_inner();
        let cluster: [u8; 16] = request.cluster_id[..].try_into().map_err(|_| {
            NodeError::from(CodecError::field("cluster id", "it is not 16 bytes long"))
        })?;
        if request.incarnation != self.context.incarnation() || request.node_id == 0 {
            let why = "the request is meant for another node: this one was restarted or replaced \
                meanwhile; try again";
            return Err(NodeError::from(CodecError::field("incarnation", why)).into());
        }
        // Continues when the caller is gone: a half-finished adoption would help nobody.
        let context = self.context.clone();
        let cluster = ClusterId(u128::from_be_bytes(cluster));
        let adopted =
            task::spawn(async move { context.adopt(cluster, NodeId(request.node_id)).await });
        let member = adopted
            .await
            .map_err(|e| Status::internal(e.to_string()))??;
        Ok(Response::new(pb::AdoptResponse {
            member: Some((&member).into()),
        }))
    }
}
