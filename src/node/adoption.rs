//! How a node gets its identity, and begins its work under it.

use std::{sync::Arc, time::Duration};

use super::{
    Fault, bootstrap,
    context::{ActiveNode, NodeContext, Phase},
    status::NodeError,
    tasks,
};
use crate::{
    domain::{ClusterId, NodeId},
    env::time::Instant,
    raft::PeerIdentity,
    rules::Member,
    storage,
};

/// How long a node stays claimed after its adoption. An init usually takes less, and checks again before it forms the cluster.
const CLAIM_TTL: Duration = Duration::from_secs(5);

impl NodeContext {
    /// Makes the node active, and starts its background work.
    pub(super) async fn recover(self: &Arc<Self>) -> Result<Arc<ActiveNode>, Fault> {
        let active = self.activate().await?;
        bootstrap::announce(self.clone(), active.clone());
        tasks::start(self, &active);
        Ok(active)
    }

    /// Whether this node may be given an identity: it has none, or has one but no log and no vote yet.
    pub(super) fn is_adoptable(&self) -> bool {
        match self.phase() {
            Phase::Waiting(_) => true,
            Phase::Active(active) => active.router.group().wal().is_pristine(),
            Phase::Starting | Phase::Stopping | Phase::Failed(_) => false,
        }
    }

    /// # Errors
    /// `AlreadyFormed` when this node cannot be given an identity.
    pub(super) fn check_adoptable(&self) -> Result<(), NodeError> {
        if self.is_adoptable() {
            return Ok(());
        }
        let identity = self.identity();
        Err(NodeError::AlreadyFormed {
            address: self.addresses.client.clone(),
            cluster: identity.map_or_else(String::new, |identity| identity.cluster.to_string()),
        })
    }

    /// Gives this node an identity: writes it, then starts the group. A node without vote and log can be given another identity,
    /// but not while the init or join that gave it the last one may still be at work.
    pub(super) async fn adopt(
        self: &Arc<Self>,
        cluster: ClusterId,
        node: NodeId,
    ) -> Result<Member, NodeError> {
        let mut adopted_at = self.adopting.lock().await;
        self.check_adoptable()?;
        let claimed = adopted_at.is_some_and(|at| at.elapsed() < CLAIM_TTL);
        let another = |known: &PeerIdentity| (known.cluster, known.node) != (cluster, node);
        if let Some(identity) = self.identity().filter(another)
            && claimed
        {
            return Err(self.under_way(identity.cluster));
        }
        if let Phase::Active(active) = self.phase() {
            self.set_phase(Phase::Starting);
            active.router.group().stop().await;
            // The group may have received something from a leader before it stopped: then the node keeps its identity.
            if !active.router.group().wal().is_pristine() {
                self.recover().await.map_err(|fault| self.unfit(&fault))?;
                self.check_adoptable()?;
            }
        }
        let adopted = self.take_on(cluster, node).await;
        adopted.map_err(|fault| self.unfit(&fault))?;
        *adopted_at = Some(Instant::now());
        Ok(self.as_member(node))
    }

    async fn take_on(self: &Arc<Self>, cluster: ClusterId, node: NodeId) -> Result<(), Fault> {
        // IMPORTANT: write the log before the identity. An identity without a log means that the disk lost it.
        let wal = self.stores().await?.wal;
        let identity = storage::identity::Identity {
            cluster_id: cluster.0,
            node_id: node.0,
            incarnation: self.incarnation(),
            recovery: None,
        };
        self.in_data_dir(move |dir| dir.set_identity(identity, &wal))
            .await?;
        self.recover().await?;
        Ok(())
    }

    /// Forms the cluster that this node was adopted into.
    pub(super) async fn form(
        &self,
        cluster: ClusterId,
        node: NodeId,
        members: Vec<Member>,
    ) -> Result<Arc<ActiveNode>, NodeError> {
        let _nobody_adopts_meanwhile = self.adopting.lock().await;
        let active = self.active()?;
        if (active.identity.cluster, active.identity.node) != (cluster, node) {
            return Err(self.under_way(active.identity.cluster));
        }
        active.router.group().form(members).await?;
        Ok(active)
    }

    fn under_way(&self, cluster: ClusterId) -> NodeError {
        NodeError::InitUnderWay {
            address: self.addresses.client.clone(),
            cluster: cluster.to_string(),
        }
    }

    /// Reports a failed adoption. A node that was waiting keeps waiting; one whose group is gone must end.
    fn unfit(&self, fault: &Fault) -> NodeError {
        if matches!(self.phase(), Phase::Starting) {
            self.set_phase(Phase::Failed(fault.to_string()));
        }
        NodeError::Unfit(fault.to_string())
    }
}
