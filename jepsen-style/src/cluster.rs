//! Where the nodes are, and what faults ask of them.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result};
use dos_cluster::{
    client::{Client, ClientOptions},
    pb,
};
use dos_jepsen::{
    Name,
    nodes::{Addresses, NodeClient},
};
use tokio::{runtime::Handle, time::timeout};
use tokio_stream::StreamExt;

/// How long a node may take to say whether it leads, a handshake included.
const LOOK_WITHIN: Duration = Duration::from_millis(800);

/// Where the nodes are. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Cluster {
    runtime: Handle,
    addresses: Arc<Mutex<Addresses>>,
}

impl Cluster {
    /// To be made in the runtime.
    pub fn new(addresses: Addresses) -> Self {
        Self {
            runtime: Handle::current(),
            addresses: Arc::new(Mutex::new(addresses)),
        }
    }

    pub fn addresses(&self) -> Addresses {
        self.addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// A node is at another address now.
    pub fn moved(&self, node: &str, address: String) {
        self.addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(node.into(), address);
    }

    /// A client that knows all nodes, one of them first.
    pub fn client(&self, first: usize) -> Result<Client> {
        let mut endpoints: Vec<_> = self.addresses().into_values().collect();
        let count = endpoints.len();
        endpoints.rotate_left(first % count);
        Ok(Client::new(ClientOptions::new(endpoints))?)
    }

    /// Waits for a future on a thread that has no other work.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub async fn status(&self, node: &str) -> Result<pb::StatusResponse> {
        let address = self.addresses().remove(node);
        let address = address.with_context(|| format!("{node} is no node"))?;
        let answer = timeout(LOOK_WITHIN, NodeClient::default().status(&address)).await;
        answer.with_context(|| format!("{node} does not answer"))?
    }

    /// The node that leads, in the newest term that any answers.
    pub async fn leader(&self) -> Option<Name> {
        let mut newest: Option<(u64, Name)> = None;
        for node in self.addresses().into_keys() {
            let Ok(status) = self.status(&node).await else {
                continue;
            };
            let is_newer = newest.as_ref().is_none_or(|(term, _)| status.term > *term);
            if status.state() == pb::NodeState::Leader && is_newer {
                newest = Some((status.term, node));
            }
        }
        newest.map(|(_, node)| node)
    }

    /// Admits a waiting node; returns once it votes.
    pub async fn join(&self, client: &Client, address: &str) -> Result<()> {
        let progress = client.join(address).await?;
        let mut progress = std::pin::pin!(progress);
        while let Some(step) = progress.next().await {
            step?;
        }
        Ok(())
    }
}
