//! The node's ports: clients, members, HTTP. All answer from the beginning; while the node cannot serve, they say so.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use tokio::sync::watch;

use super::{
    Fault, NodeConfig,
    access::{self, Port},
    context::{NodeAddresses, NodeContext},
    http, peer_port, services,
};
use crate::env::{
    net::{self, ChannelOptions, TcpListener},
    task::{self, JoinHandle},
    time,
};

/// How much of one call a client may send before the node has read it.
const CLIENT_STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Most calls of one connection that are decided at a time; others wait. An append stream no longer counts once it is open.
const CALLS_PER_CONNECTION_MAX: usize = 256;
/// How long open calls may take to end when the node stops.
const STOP_WITHIN: Duration = Duration::from_secs(3);

/// The bound ports.
pub(super) struct Listeners {
    client: TcpListener,
    peer: TcpListener,
    http: TcpListener,
    addresses: NodeAddresses,
}

impl Listeners {
    pub(super) async fn bind(config: &NodeConfig) -> Result<Self, Fault> {
        let bind = async |address: &str, purpose, flag| {
            net::bind(address).await.map_err(|source| Fault::Listen {
                address: address.to_owned(),
                purpose,
                flag,
                source,
            })
        };
        let client = bind(&config.client_listen, "clients", "listen").await?;
        let peer = bind(&config.peer_listen, "members", "peer-listen").await?;
        let http = bind(&config.http_listen, "HTTP", "http-listen").await?;
        let addresses = NodeAddresses {
            client: advertised(
                config.client_advertise.as_ref(),
                &config.client_listen,
                &client,
            ),
            peer: advertised(config.peer_advertise.as_ref(), &config.peer_listen, &peer),
            http: advertised(config.http_advertise.as_ref(), &config.http_listen, &http),
        };
        for (port, listener, address) in [
            (Port::Client, &client, &config.client_listen),
            (Port::Peer, &peer, &config.peer_listen),
            (Port::Http, &http, &config.http_listen),
        ] {
            if !listener.is_loopback() {
                access::check_open_port(config, port, address)?;
            }
        }
        Ok(Self {
            client,
            peer,
            http,
            addresses,
        })
    }

    pub(super) fn addresses(&self) -> NodeAddresses {
        self.addresses.clone()
    }
}

/// The address given to others: the configured one, else the one listened on, with the bound port in place of port 0.
fn advertised(configured: Option<&String>, listen: &str, bound: &TcpListener) -> String {
    if let Some(address) = configured {
        return address.clone();
    }
    match (listen.rsplit_once(':'), bound.local_addr()) {
        (Some((host, "0")), Ok(address)) => format!("{host}:{}", address.port()),
        _ => listen.to_owned(),
    }
}

/// The running servers.
#[derive(Debug)]
pub(super) struct Servers {
    client: JoinHandle<()>,
    peer: JoinHandle<()>,
    http: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

/// Starts serving on all ports.
pub(super) fn start(listeners: Listeners, context: &Arc<NodeContext>) -> Servers {
    let (stop, stopping) = watch::channel(false);
    // Vanished clients are noticed as quickly as vanished members: until then, the journal they appended to counts as open.
    let keep_alive = ChannelOptions::BETWEEN_MEMBERS;
    let stopped = |mut stopping: watch::Receiver<bool>| async move {
        let _ = stopping.wait_for(|stop| *stop).await;
    };
    let clients = access::connections(listeners.client, Port::Client, context.clone());
    let clients =
        clients.map(move |connection| std::io::Result::Ok(connection.for_http2(keep_alive)));
    let client = net::server(keep_alive.with_patient_pings())
        .initial_stream_window_size(CLIENT_STREAM_WINDOW_BYTES)
        .concurrency_limit_per_connection(CALLS_PER_CONNECTION_MAX)
        .add_routes(access::guard(
            services::for_clients(context),
            Port::Client,
            context,
        ))
        .serve_with_incoming_shutdown(clients, stopped(stopping.clone()));
    let peer = net::server(keep_alive.with_patient_pings())
        .add_routes(access::guard(
            services::for_members(context),
            Port::Peer,
            context,
        ))
        .serve_with_incoming(peer_port::grpc_connections(listeners.peer, context.clone()));
    let log = |result: Result<(), tonic::transport::Error>| {
        if let Err(error) = result {
            tracing::error!(%error, "a port stopped answering");
        }
    };
    Servers {
        client: task::spawn(async move { log(client.await) }),
        peer: task::spawn(async move { log(peer.await) }),
        http: task::spawn(http::serve(
            listeners.http,
            context.clone(),
            stopped(stopping),
        )),
        stop,
    }
}

impl Servers {
    /// Takes no new calls from clients, and gives the open ones a moment to end. The members' port stays open: it may be needed
    /// for calls that clients still wait for.
    pub(super) async fn stop_clients(&mut self) {
        self.stop.send_replace(true);
        for task in [&mut self.client, &mut self.http] {
            if time::timeout(STOP_WITHIN, &mut *task).await.is_err() {
                task.abort();
            }
        }
    }

    /// Drops all connections at once.
    pub(super) fn abort(self) {
        for task in [self.client, self.peer, self.http] {
            task.abort();
        }
    }
}
