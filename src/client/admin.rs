//! Calls about the cluster itself: forming it, joining it, its members and their health.

use std::time::Duration;

use futures::{Stream, StreamExt};

use super::{
    Client, ClientError,
    call::{NodeCall, Plan, stub},
    calls::unary,
    failure::Failure,
    leader,
};
use crate::{
    domain::NodeId,
    pb::{self, cluster_client::ClusterClient},
};

const FORMED_WITHIN: Duration = Duration::from_mins(10);

impl Client {
    /// Asks one node for its status; it answers also while it waits or starts.
    ///
    /// # Errors
    /// `CannotConnect` or `Timeout` when that node does not answer in time; `BadRequest` when the endpoint is no address.
    pub async fn status_of(&self, endpoint: &str) -> Result<pb::StatusResponse, ClientError> {
        let address = leader::authority(endpoint)?;
        crate::env::net::await_name(&address, self.options().timeout).await;
        let plan = Plan {
            is_for_any_node: true,
            only: vec![address.clone()],
            timeout: self.options().attempt_timeout.min(self.options().timeout),
            ..self.plan(format!("read the status of {address}"), true)
        };
        let (status, _) = unary!(self, plan, ClusterClient.status(pb::StatusRequest {}))?;
        self.learn(&status);
        Ok(status)
    }

    /// The status of the first node that answers: the leader, if it is known.
    ///
    /// # Errors
    /// As any call.
    pub async fn status(&self) -> Result<pb::StatusResponse, ClientError> {
        let plan = self.plan("read the status of the cluster", true);
        let (status, _) = unary!(self, plan, ClusterClient.status(pb::StatusRequest {}))?;
        self.learn(&status);
        Ok(status)
    }

    /// Forms a cluster from waiting nodes, once. `addresses` are the client addresses of all of them; the first is asked.
    ///
    /// # Errors
    /// `BadRequest` names the cluster when there is one already; or as any call.
    pub async fn init(&self, addresses: &[String]) -> Result<pb::InitResponse, ClientError> {
        let addresses: Vec<_> = addresses
            .iter()
            .map(|address| leader::authority(address))
            .collect::<Result<_, _>>()?;
        let plan = Plan {
            is_for_any_node: true,
            only: addresses.iter().take(1).cloned().collect(),
            ..self.plan("form a cluster", false)
        };
        // The timeout is for reaching the node. Forming takes dozens of syncs on each disk, and the node bounds each step itself.
        let reach = plan.clone();
        unary!(self, reach, ClusterClient.status(pb::StatusRequest {}))?;
        let timeout = plan.timeout.max(FORMED_WITHIN);
        let plan = Plan {
            timeout,
            attempt_timeout: timeout,
            ..plan
        };
        let request = pb::InitRequest { addresses };
        Ok(unary!(self, plan, ClusterClient.init(request))?.0)
    }

    /// Admits the waiting node at `address`. The stream reports the progress, and ends when the node has its vote. Dropping the
    /// stream undoes nothing.
    ///
    /// # Errors
    /// As any call; the stream's items may fail with the same errors.
    pub async fn join(
        &self,
        address: &str,
    ) -> Result<impl Stream<Item = Result<pb::JoinProgress, ClientError>> + use<>, ClientError>
    {
        let address = leader::authority(address)?;
        let what = format!("admit node {address}");
        let request = pb::JoinRequest { address };
        let plan = self.plan(what.clone(), false);
        let (answers, node) = self
            .call(plan, |call: NodeCall| {
                // No deadline: catching up may take any time.
                let request = tonic::Request::new(request.clone());
                async move {
                    let answers = stub!(ClusterClient, call.channel).join(request).await?;
                    Ok(answers.into_inner())
                }
            })
            .await?;
        let after = self.options().timeout;
        Ok(answers.map(move |item| {
            item.map_err(|status| Failure::of(&status).into_error_at(&what, &node, after))
        }))
    }

    /// Removes a member for good; returns the remaining members. Its number is never used again.
    ///
    /// # Errors
    /// `Rejected` with `UnknownMember`; or as any call.
    pub async fn remove_member(
        &self,
        node: NodeId,
    ) -> Result<pb::RemoveMemberResponse, ClientError> {
        let plan = self.plan(format!("remove node {node}"), false);
        let request = pb::RemoveMemberRequest { node_id: node.0 };
        Ok(unary!(self, plan, ClusterClient.remove_member(request))?.0)
    }

    /// Revokes the certificate with this serial number, in lowercase hexadecimal. Safe to repeat.
    pub(crate) async fn revoke(&self, serial: &str) -> Result<(), ClientError> {
        let plan = self.plan(format!("revoke certificate {serial}"), true);
        let request = pb::RevokeCertificate {
            serial: serial.to_owned(),
        };
        unary!(self, plan, ClusterClient.revoke(request)).map(drop)
    }

    /// Records that a backup is complete, or that its workers were restored from it. Safe to repeat.
    pub(crate) async fn record_backup(
        &self,
        taken_unix_ms: u64,
        restored: bool,
    ) -> Result<(), ClientError> {
        use pb::backups_client::BackupsClient;
        let plan = self.plan("record the backup", true);
        let request = pb::RecordBackup {
            taken_unix_ms,
            restored,
            ..Default::default()
        };
        unary!(self, plan, BackupsClient.record(request)).map(drop)
    }

    /// Hands leadership to `node`, or to the most caught-up voter; returns the new leader.
    ///
    /// # Errors
    /// As any call.
    pub async fn transfer_leader(&self, node: Option<NodeId>) -> Result<NodeId, ClientError> {
        let plan = self.plan("hand leadership over", false);
        let request = pb::TransferLeaderRequest {
            node_id: node.map_or(0, |node| node.0),
        };
        let (answer, _) = unary!(self, plan, ClusterClient.transfer_leader(request))?;
        Ok(NodeId(answer.leader_id))
    }
}
