//! One node: starts, runs and stops everything between its sockets and its stores.
//!
//! A node without an identity waits: its ports answer, and say so, until `init` or `join` gives it one. From then on it recovers
//! its group from its own disk at each start. `bootstrap.rs` gives identities.

mod access;
mod adoption;
mod append;
pub(crate) mod backup;
mod backup_images;
mod bootstrap;
pub(crate) mod config;
mod context;
mod corrupt_log;
mod disk;
mod history;
mod http;
mod job_space;
mod links;
mod members;
mod memory;
mod metrics;
mod overview;
mod peer_port;
pub(crate) mod recover;
mod rehearsals;
mod renewals;
mod router;
mod servers;
mod services;
mod status;
mod succession;
mod tasks;

use std::{future::Future, path::PathBuf, sync::Arc, time::Duration};

#[cfg(feature = "cli")]
pub(crate) use access::foreign_name;
pub use config::NodeConfig;
use context::{ActiveNode, NodeContext, Phase};
#[cfg(feature = "cli")]
pub(crate) use history::{
    feed::{ArchiveFeed, Stamp, Volumes},
    readers::Reading,
};
pub(crate) use metrics::METRICS_CONTENT_TYPE;
use prometheus_client::registry::Registry;
pub(crate) use rehearsals::Rehearsals;

use crate::{
    env::{task, time},
    raft::{Role, StartError},
    storage::StorageError,
};

/// Why a node cannot start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The data directory, the log or the state store fails.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A port is taken, or an address is invalid.
    #[error(
        "cannot listen on {address} for {purpose}: {source}; is another node running there? Stop \
         whatever uses the port, or choose another address with --{flag}"
    )]
    Listen {
        /// The address.
        address: String,
        /// Who the port is for: clients, members or HTTP.
        purpose: &'static str,
        /// The flag that sets the address.
        flag: &'static str,
        /// The system's error.
        source: std::io::Error,
    },
    /// Other machines would reach a port without TLS.
    #[error(
        "refusing to listen on {address} {}: whoever reaches that address could {}",
        if .host.is_some() { "without certificates" } else { "with a --tls-mode that accepts plaintext" },
        if *.is_http { "read the status page and the metrics" } else { "read and delete all data" }
    )]
    Unprotected {
        /// The address.
        address: String,
        /// Whether the port serves only the status page and the metrics.
        is_http: bool,
        /// The name that a certificate of this node needs, if it has none.
        host: Option<String>,
    },
    /// The group does not start from the stored log and state.
    #[error(transparent)]
    Group(#[from] StartError),
    /// The state is damaged, and the next start gets it anew.
    #[error(
        "{damage}; start this node again, and it will fetch a new log and state from the other \
         members. Until it has them, it keeps the corrupt files in {}",
        kept.display()
    )]
    RefillOrdered {
        /// The damage.
        damage: String,
        /// Where log and state will be.
        kept: PathBuf,
    },
    /// The data directory is a copy of one whose node is running.
    #[error("{0}")]
    Copy(String),
    /// A member runs a release from which there is no upgrade node by node.
    #[error(
        "member {0} runs a release before 0.7.0, which cannot share a cluster with this one: upgrade all \
         servers to 0.7.0 first, or stop all of them before you start any with this release"
    )]
    OldMember(crate::domain::NodeId),
    /// The node ended itself, because a write or sync failed, or Raft stopped.
    #[error("this node stopped itself: {0}")]
    Failed(String),
    /// The certificate cannot work.
    #[error("{0}")]
    Certificate(String),
}

impl Fault {
    /// The damage, if it is one of the state that the other members can make good.
    fn damage_of_state(&self) -> Option<String> {
        let error = match self {
            Self::Storage(error) => error,
            Self::Group(StartError::State(error)) => error.get_ref()?.downcast_ref()?,
            _ => return None,
        };
        match error {
            StorageError::StateDamaged { path, what } => Some(format!(
                "the state store {} is corrupt: {what}",
                path.display()
            )),
            _ => None,
        }
    }
}

/// A started node.
#[derive(Debug)]
pub struct Node {
    context: Arc<NodeContext>,
    servers: servers::Servers,
}

impl Node {
    /// Opens the data directory, binds the ports, and starts the node: waiting if it has no identity, else recovering its group.
    /// The ports answer from the beginning.
    ///
    /// # Errors
    /// When the directory is in use, foreign, damaged or of a newer format, a port is taken, or the group does not start.
    pub async fn start(config: NodeConfig) -> Result<Self, Fault> {
        let listeners = servers::Listeners::bind(&config).await?;
        let context = NodeContext::open(config, listeners.addresses())?;
        access::watch(&context);
        let servers = servers::start(listeners, &context);
        let node = Self { context, servers };
        if node.context.identity().is_some() {
            node.context.recover().await?;
        } else {
            tracing::info!(
                client_address = %node.context.addresses.client,
                "waiting for `dos-cluster init` or `dos-cluster join`: this data directory has no identity yet"
            );
        }
        Ok(node)
    }

    /// The address that clients connect to; if port 0 was asked for, with the port that was bound.
    #[must_use]
    pub fn client_address(&self) -> &str {
        &self.context.addresses.client
    }

    /// How other parts of this process connect to this node, at any of its addresses.
    #[cfg(feature = "cli")]
    pub(crate) fn own_dialer(&self) -> crate::env::net::Dialer {
        let addresses = &self.context.addresses;
        let dialer = crate::env::net::Dialer::from(self.context.security.credentials.clone());
        dialer.trusting(&[addresses.client.clone(), addresses.peer.clone()])
    }

    #[cfg(feature = "cli")]
    pub(crate) fn archive_feed(&self) -> ArchiveFeed {
        ArchiveFeed(self.context.clone())
    }

    /// Where to note which workers could be restored: this node tells it in its status and metrics.
    #[must_use]
    pub fn rehearsals(&self) -> Rehearsals {
        self.context.rehearsals.on(self.context.disk.clone())
    }

    /// Adds the metrics of another part of this process to `/metrics`; only the first call has an effect.
    pub fn show_metrics_beside(&self, others: Arc<Registry>) {
        self.context.metrics.show_beside(others);
    }

    /// Records whether this node belongs to a cluster of `dos-cluster dev`.
    #[cfg(feature = "cli")]
    pub(crate) fn set_dev(&self, is_dev: bool) {
        self.context
            .is_dev
            .store(is_dev, std::sync::atomic::Ordering::Relaxed);
    }

    /// Says what this node is doing, in a line for people: now, and after each change until it ends.
    pub fn on_condition(&self, say: impl Fn(&str) + Send + 'static) {
        let mut phase = self.context.watch_phase();
        task::spawn(async move {
            loop {
                let condition = phase.borrow_and_update().to_string();
                say(&condition);
                if phase.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Serves until `shutdown` resolves or the node can no longer keep its promises; then hands leadership over and stops.
    ///
    /// # Errors
    /// [`Fault::Failed`] when the node stopped by itself.
    pub async fn run(self, shutdown: impl Future<Output = ()> + Send) -> Result<(), Fault> {
        let failed = tokio::select! {
            () = shutdown => None,
            why = self.context.failed() => Some(why),
        };
        match failed {
            None => {
                tracing::info!("stopping: hand over leadership, then close");
                self.drain().await;
                Ok(())
            }
            Some(why) => {
                // No drain: this node's answers can no longer be relied on.
                tracing::error!(%why, "this node stops itself");
                self.servers.abort();
                Box::pin(tasks::state_repair::after_failure(&self.context)).await;
                Err(Fault::Failed(why))
            }
        }
    }

    async fn drain(mut self) {
        let active = self.context.active();
        if let Ok(active) = &active {
            hand_over(active).await;
        }
        self.context.stopping.send_replace(true);
        self.context.set_phase(Phase::Stopping);
        self.servers.stop_clients().await;
        if let Ok(active) = active {
            active.router.group().stop().await;
            if let Err(error) = active.router.group().wal().close().await {
                tracing::warn!(%error, "the log was not closed cleanly; it is recovered at the next start");
            }
        }
        self.servers.abort();
        tracing::info!("stopped");
    }
}

/// Asks the most caught-up voter to lead, and waits a moment until another node does.
async fn hand_over(active: &ActiveNode) {
    let group = active.router.group();
    let status = group.status();
    if status.role != Role::Leader {
        return;
    }
    let Some(to) = members::successor(&status, active.router.me()) else {
        return;
    };
    if group
        .transfer_leader(to, "it is shutting down")
        .await
        .is_err()
    {
        return;
    }
    let mut leader = group.watch_leader();
    let me = active.router.me();
    let moved = leader.wait_for(|leader| leader.is_some_and(|leader| leader != me));
    match time::timeout(Duration::from_secs(2), moved).await {
        Ok(_) => tracing::info!(%to, "handed over leadership"),
        Err(_) => {
            tracing::info!(%to, "leadership was not taken over in time; the others will elect")
        }
    }
}
