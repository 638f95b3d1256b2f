//! The status of the fake cluster's nodes.

use tonic::{Request, Response, Status};

use super::{Answers, Node};
use crate::pb;

#[tonic::async_trait]
impl pb::cluster_server::Cluster for Node {
    type JoinStream = Answers<pb::JoinProgress>;

    async fn init(
        &self,
        _: Request<pb::InitRequest>,
    ) -> Result<Response<pb::InitResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn revoke(
        &self,
        _: Request<pb::RevokeCertificate>,
    ) -> Result<Response<pb::RevokeResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn join(
        &self,
        _: Request<pb::JoinRequest>,
    ) -> Result<Response<Self::JoinStream>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let shared = self.shared();
        let faults = &shared.faults[self.node];
        let leader = faults.old_leader.unwrap_or(shared.leader);
        let leads = leader == self.node;
        let known = !faults.no_leader;
        let member = |(node, address): (usize, &String)| pb::MemberStatus {
            member: Some(pb::Member {
                node_id: node as u64 + 1,
                client_address: address.clone(),
                ..pb::Member::default()
            }),
            voter: true,
            leader: node == leader,
            ..pb::MemberStatus::default()
        };
        Ok(Response::new(pb::StatusResponse {
            state: match (known, leads) {
                (true, true) => pb::NodeState::Leader,
                (true, false) => pb::NodeState::Follower,
                (false, _) => pb::NodeState::Starting,
            }
            .into(),
            // An id that differs from those of other fake clusters.
            cluster_id: shared.addresses[0].clone(),
            node_id: self.node as u64 + 1,
            term: 1 + leader as u64,
            leader_id: if known { 1 + leader as u64 } else { 0 },
            last_log_index: shared.log_index + shared.unsynced,
            applied_index: shared.log_index,
            leader_address: if known {
                shared.addresses[leader].clone()
            } else {
                String::new()
            },
            members: shared.addresses.iter().enumerate().map(member).collect(),
            ..pb::StatusResponse::default()
        }))
    }

    async fn remove_member(
        &self,
        _: Request<pb::RemoveMemberRequest>,
    ) -> Result<Response<pb::RemoveMemberResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn transfer_leader(
        &self,
        _: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }
}
