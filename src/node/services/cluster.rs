//! `dos.v1.Cluster`: forming the cluster, its members, a node's status; and gRPC's own health service.

use std::{sync::Arc, time::Duration};

use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{deadline, propose::decide};
use crate::{
    domain::NodeId,
    env::{task, time},
    health,
    node::{
        access, bootstrap,
        context::NodeContext,
        http,
        overview::{self, member_statuses},
        status::NodeError,
        succession::Succession,
    },
    pb::{self, change_members_request::Change, outcome::Outcome},
    rules::Command,
};

/// How often gRPC's health service is updated.
const HEALTH_PERIOD: Duration = Duration::from_millis(500);

/// The service.
#[derive(Debug)]
pub(super) struct Cluster {
    context: Arc<NodeContext>,
    succession: Succession,
}

impl Cluster {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self {
            succession: Succession::of(&context),
            context,
        }
    }
}

/// `grpc.health.v1.Health`: reports serving while `/readyz` says that this node is ready.
pub(super) fn health(
    context: &Arc<NodeContext>,
) -> tonic_health::pb::health_server::HealthServer<impl tonic_health::pb::health_server::Health> {
    let (reporter, service) = tonic_health::server::health_reporter();
    let context = Arc::downgrade(context);
    task::spawn(async move {
        while let Some(context) = context.upgrade() {
            let ready = http::is_ready(&context);
            drop(context);
            let status = if ready {
                tonic_health::ServingStatus::Serving
            } else {
                tonic_health::ServingStatus::NotServing
            };
            reporter.set_service_status("", status).await;
            time::sleep(HEALTH_PERIOD).await;
        }
    });
    service
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for Cluster {
    type JoinStream = BoxStream<'static, Result<pb::JoinProgress, Status>>;

    async fn init(
        &self,
        request: Request<pb::InitRequest>,
    ) -> Result<Response<pb::InitResponse>, Status> {
        let addresses = request.into_inner().addresses;
        // Continues when the caller is gone: a half-finished init would help nobody.
        let context = self.context.clone();
        let formed = task::spawn(async move { bootstrap::init(&context, &addresses).await });
        let (cluster, members) = formed
            .await
            .map_err(|e| Status::internal(e.to_string()))??;
        let members = members.iter().map(Into::into).collect();
        Ok(Response::new(pb::InitResponse {
            cluster_id: cluster.to_string(),
            members,
        }))
    }

    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<Self::JoinStream>, Status> {
        let address = request.into_inner().address;
        self.context.active()?;
        let (progress, steps) = mpsc::channel(16);
        let context = self.context.clone();
        task::spawn(async move {
            if let Err(error) = bootstrap::join(&context, &address, &progress).await {
                let _ = progress.send(Err(error.into())).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(steps))))
    }

    async fn status(
        &self,
        request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let context = &self.context;
        let mut response = if health::wants_details(&request) {
            overview::detailed_status(context, &overview::jobs(context, |_, _| ()).await)
        } else {
            overview::status(context)
        };
        self.succession.describe(context, &mut response);
        if let Some(job) = access::confined_to(&request) {
            response = health::for_job(response, job);
        }
        Ok(Response::new(response))
    }

    async fn remove_member(
        &self,
        request: Request<pb::RemoveMemberRequest>,
    ) -> Result<Response<pb::RemoveMemberResponse>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let node = request.into_inner().node_id;
        let certificate_serial = access::serial_of(&self.context, NodeId(node))
            .await
            .unwrap_or_default();
        let active = self.context.active()?;
        active
            .router
            .change_members(Change::Remove(node), until)
            .await?;
        let group = active.router.group();
        let members = member_statuses(&group.status(), &group.view().read(), active.identity.node);
        let members = members
            .into_iter()
            .filter(|m| m.member.as_ref().is_none_or(|m| m.node_id != node))
            .collect();
        Ok(Response::new(pb::RemoveMemberResponse {
            members,
            certificate_serial,
        }))
    }

    async fn revoke(
        &self,
        request: Request<pb::RevokeCertificate>,
    ) -> Result<Response<pb::RevokeResponse>, Status> {
        access::check_revocation(&self.context, &request.get_ref().serial).await?;
        decide(
            &self.context,
            request,
            Command::RevokeCertificate,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::RevokeResponse {}))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let to = request.into_inner().node_id;
        let active = self.context.active()?;
        let before = active.router.leader();
        active
            .router
            .change_members(Change::TransferLeader(to), until)
            .await?;
        let mut leader = active.router.group().watch_leader();
        let moved = |leader: &Option<NodeId>| {
            leader.is_some_and(|leader| {
                if to == 0 {
                    Some(leader) != before
                } else {
                    leader.0 == to
                }
            })
        };
        match time::timeout_at(until, leader.wait_for(moved)).await {
            Ok(Ok(leader)) => {
                let leader_id = leader.map_or(0, |leader| leader.0);
                Ok(Response::new(pb::TransferLeaderResponse { leader_id }))
            }
            _ => Err(NodeError::Membership(
                "the leadership transfer did not finish in time: `dos-cluster status` shows the \
                 current leader"
                    .to_owned(),
            )
            .into()),
        }
    }
}
