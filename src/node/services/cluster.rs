//! `dos.v1.Cluster`: forming the cluster, its members, a node's status; and gRPC's own health service.

use std::{sync::Arc, time::Duration};

use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{convert::member_statuses, deadline, propose::propose};
use crate::{
    domain::NodeId,
    env::{task, time},
    node::{
        access, bootstrap,
        context::{ActiveNode, NodeContext, Phase},
        http,
        status::NodeError,
        succession::Succession,
    },
    pb::{self, change_members_request::Change},
    raft::Role,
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

fn describe_disk(context: &NodeContext, active: &ActiveNode, response: &mut pb::StatusResponse) {
    let disks = active.router.group().peers().disks();
    response.disk = disks.own();
    response.disk_shortage = context.disk.shortage();
    response.rehearsals = context.rehearsals.summary();
    let refused = disks.watch().borrow().clone();
    let is_low = response
        .disk
        .as_ref()
        .is_some_and(|room| room.band() >= pb::DiskBand::Low);
    if let Some((job, percent)) = context.disk.largest_job()
        && (is_low || refused.is_some())
    {
        (response.largest_job, response.largest_job_percent) = (job, percent);
    }
    response.no_new_data = refused.map_or_else(String::new, |refused| refused.why.to_string());
}

fn describe(context: &NodeContext, active: &ActiveNode, response: &mut pb::StatusResponse) {
    let group = active.router.group();
    let status = group.status();
    let me = active.identity.node;
    response.state = match (status.role, status.leader) {
        (Role::Leader, _) => pb::NodeState::Leader,
        (Role::Candidate, _) => pb::NodeState::Candidate,
        (Role::Stopped, _) => pb::NodeState::Stopping,
        (_, None) => pb::NodeState::Starting,
        (Role::Follower, _) => pb::NodeState::Follower,
        (Role::Learner, _) => pb::NodeState::Learner,
    }
    .into();
    response.term = status.term;
    response.leader_id = status.leader.map_or(0, |leader| leader.0);
    response.leader_address = status
        .leader
        .and_then(|leader| group.peers().client_address(leader))
        .unwrap_or_default();
    response.last_log_index = status.last_log_index;
    response.snapshot_index = status.snapshot_index;
    response.purged_index = status.purged_index;
    response.quorum_acknowledged_ms = status.quorum_acknowledged_ms;
    response.log_bytes = group.wal().stats().bytes_on_disk;
    describe_disk(context, active, response);
    if group.wal().is_pristine() {
        response.state = pb::NodeState::Waiting.into();
        response.problem = format!(
            "it was given to cluster {} by an init or a join that has not finished: run it again",
            active.identity.cluster
        );
    }
    if let Some(lost) = &status.lost {
        response.problem = lost.to_string();
    }
    response.fork = group.fork().unwrap_or_default();
    if !response.fork.is_empty() && group.isolation().is_some() {
        response.problem.clone_from(&response.fork);
    }
    response.slow = group.slowness().unwrap_or_default();
    response.warnings = group.wrong_clocks();
    if let Some(failed) = &status.failed {
        response.problem.clone_from(failed);
    }
    if response.problem.is_empty() {
        response.problem = group.awaited_snapshot().unwrap_or_default();
    }
    if response.problem.is_empty() {
        response.problem = group.split().unwrap_or_default();
    }
    if response.problem.is_empty() && status.leader.is_none() {
        response.problem = group.peers().outcast().unwrap_or_default();
    }
    let damaged = active.router.damaged_journals();
    if response.problem.is_empty() && !damaged.is_empty() {
        let damaged = damaged.join(", ");
        response.problem = format!(
            "its copy is damaged of {damaged}: other members serve that, and it is being refilled from them"
        );
    }
    let state = group.view().read();
    response.state_hash = state.counters().hash;
    response.applied_index = group.view().applied_index();
    response.members = member_statuses(&status, &state, me);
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
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let context = &self.context;
        let identity = context.identity();
        let mut response = pb::StatusResponse {
            cluster_id: identity
                .map(|identity| identity.cluster.to_string())
                .unwrap_or_default(),
            node_id: identity.map_or(0, |identity| identity.node.0),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            client_address: context.addresses.client.clone(),
            peer_address: context.addresses.peer.clone(),
            http_address: context.addresses.http.clone(),
            ..Default::default()
        };
        match context.phase() {
            Phase::Active(active) => describe(context, &active, &mut response),
            Phase::Waiting(_) => {
                response.state = pb::NodeState::Waiting.into();
                let waiting = context.active().err().unwrap_or(NodeError::Waiting);
                response.problem = waiting.to_string();
            }
            Phase::Starting => {
                response.state = pb::NodeState::Starting.into();
                response.problem = NodeError::Starting.to_string();
            }
            Phase::Stopping => {
                response.state = pb::NodeState::Stopping.into();
                response.problem = NodeError::Stopping.to_string();
            }
            Phase::Failed(why) => {
                response.state = pb::NodeState::Stopping.into();
                response.problem = why;
            }
        }
        self.succession.describe(context, &mut response);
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
        propose!(&self.context, request, RevokeCertificate => Expired)?;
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
                "leadership did not move in time: see `dos-cluster status`".to_owned(),
            )
            .into()),
        }
    }
}
