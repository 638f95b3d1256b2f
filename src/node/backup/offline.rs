//! A node on a restored backup that only its own process can reach. It has no port, so other users of the machine cannot read the
//! backup; it contacts no member, and nothing in it expires.

use std::{io, path::PathBuf, sync::Arc};

use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Server};

use crate::{
    env::task,
    node::{
        Fault, NodeConfig,
        context::{ActiveNode, NodeAddresses, NodeContext, Phase},
        services,
    },
    storage::{
        WriteGate,
        wal::{Wal, WalOptions},
    },
};

const PIPE_BYTES: usize = 1 << 20;

/// The running node.
#[derive(Debug)]
pub(crate) struct OfflineNode {
    context: Arc<NodeContext>,
    active: Arc<ActiveNode>,
}

impl OfflineNode {
    /// What it calls itself; never dialled.
    pub(crate) const ADDRESS: &str = "127.0.0.1:1";

    /// Starts it on a directory that [`Restoring`](super::Restoring) has made.
    pub(crate) async fn start(data_dir: PathBuf) -> Result<Self, Fault> {
        // With the new membership committed, the node does not greet the members of the backup's cluster.
        let (wal, _) = Wal::open(
            &data_dir.join("log"),
            WalOptions::default(),
            WriteGate::new(),
        )?;
        wal.save_committed(wal.last_log_id())?;
        wal.close().await?;
        drop(wal);
        let mut config = NodeConfig {
            data_dir,
            memory_bytes: Some(128 << 20),
            ..NodeConfig::default()
        };
        config.disk.reserve = Some(0);
        let addresses = NodeAddresses {
            client: Self::ADDRESS.to_owned(),
            peer: Self::ADDRESS.to_owned(),
            http: Self::ADDRESS.to_owned(),
        };
        let context = NodeContext::open(config, addresses)?;
        // The directory may have only a portion of the segments.
        context.stores().await?.state.stop_freeing_space();
        let active = context.activate().await?;
        crate::node::bootstrap::announce(context.clone(), active.clone());
        Ok(Self { context, active })
    }

    /// A channel to its client services, through memory.
    pub(crate) fn channel(&self) -> Channel {
        let routes = services::for_clients(&self.context);
        let connector = tower::service_fn(move |_: http::Uri| {
            let (near, far) = tokio::io::duplex(PIPE_BYTES);
            let connection = futures::stream::iter([io::Result::Ok(far)]);
            let server = Server::builder().add_routes(routes.clone());
            task::spawn(server.serve_with_incoming(connection));
            std::future::ready(io::Result::Ok(TokioIo::new(near)))
        });
        Endpoint::from_static("http://backup").connect_with_connector_lazy(connector)
    }

    pub(crate) async fn stop(self) {
        self.context.set_phase(Phase::Stopping);
        let group = self.active.router.group();
        group.stop().await;
        // The directory is thrown away.
        let _ = group.wal().close().await;
    }
}
