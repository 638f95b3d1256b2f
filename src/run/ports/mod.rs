//! The published ports: plain TCP, which the holder forwards to its program and every other host to the holder.
//!
//! ```text
//! publish      the value of `--publish`                        addresses   those of this host, and of the holder
//! connection   waits for a destination                         dial        makes the outgoing connection
//! sockets      those of this host                              owner       whether the program is the one that listens
//! follow       keeps a standby's route pointed at the holder   proxy       passes a client's address on
//! relay        copies the bytes of a connection                 tls         encrypts what a standby forwards
//! link         one side of a connection, with or without TLS
//! ```
//!
//! No connection goes in a circle. A host stops forwarding before it reports its addresses, and afterwards goes only by what it reads
//! later than that. So each hop leads to a later holder.

mod addresses;
mod connection;
mod dial;
mod follow;
mod link;
mod owner;
mod proxy;
mod publish;
mod relay;
mod sockets;
mod tls;

use std::{cell::LazyCell, sync::Arc, time::Duration};

use tokio::sync::{Notify, Semaphore, watch};

use super::{Host, gate::Gate, status::Status};
use crate::{
    domain::WorkerRef,
    env::{
        limits,
        net::TcpListener,
        rng,
        sync::Mutex,
        task::{self, JoinSet},
        time,
    },
    pb,
};
use addresses::is_at;
pub(super) use owner::Ownership;
pub(crate) use publish::Publish;
pub(crate) use tls::HostTls;

/// Most connections, if the limit of open files allows as many. Further ones stay in the kernel's queue.
const CONNECTIONS_MAX: usize = 8192;
/// Open files that are left to the rest of `run`.
const FILES_RESERVED: usize = 512;
/// Most connections that wait at one port; further ones are closed.
const WAITING_MAX: usize = 4096;
/// How long the last answers of a program that has exited may take to reach their clients.
const LINGER: Duration = Duration::from_secs(5);

/// How long a program that is to stop gets to accept the connections that were made to it.
const ACCEPTS_WITHIN: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(5);
/// How long a `run` that exits waits for a standby to take over the connections that are waiting.
const NEXT_HOLDER_WITHIN: Duration = Duration::from_secs(2);

/// Closes all connections that were made by one route. Dropping it closes none.
#[derive(Debug, Clone, Default)]
pub(super) struct Cut {
    is_cut: watch::Sender<bool>,
}

impl Cut {
    pub(super) fn now(&self) {
        self.is_cut.send_replace(true);
    }

    /// The same when the last answers of a program that has exited have had their time.
    pub(super) fn soon(self) {
        task::spawn(async move {
            time::sleep(LINGER).await;
            self.now();
        });
    }

    async fn done(&self) {
        // This is a sender, so the wait cannot fail.
        self.is_cut
            .subscribe()
            .wait_for(|is_cut| *is_cut)
            .await
            .ok();
    }
}

/// Where new connections go.
#[derive(Debug, Clone, Default)]
enum Route {
    /// They wait.
    #[default]
    Nowhere,
    /// To the published ports of the runner with this id.
    Holder {
        runner: u64,
        addresses: Vec<String>,
        /// `None` if it has no identity.
        tls: Option<pb::ForwardingTls>,
        has_served: bool,
        /// New connections then wait here: a holder that exits would have to cut them.
        is_stopping: bool,
        cut: Cut,
    },
    Program {
        gate: Gate,
        cut: Cut,
    },
}

/// What the connections of all ports share.
struct Shared {
    ports: Vec<Publish>,
    route: watch::Sender<Route>,
    wait: Duration,
    /// Whether the program has passed a check, or has none.
    is_checked: watch::Sender<bool>,
    /// For each port: why a connection would not reach the program.
    closed: Vec<Mutex<Option<String>>>,
    /// Notified by a connection that has not reached it.
    doubt: Notify,
    judged: Mutex<owner::Judged>,
    /// What standbys need for a port with `proxy=v2`, also as they are told it.
    key: (String, proxy::Key),
    /// `None` without an identity.
    tls: Option<HostTls>,
    status: Arc<Status>,
}

/// Accepts connections until it is dropped.
pub(crate) struct Ports {
    shared: Arc<Shared>,
    /// The host that others are told; `None`: the one from which the cluster is reached.
    advertised: Option<String>,
    accepting: Mutex<JoinSet<()>>,
}

impl Ports {
    /// A connection waits for a destination no longer than `wait`.
    pub(crate) fn open(
        listeners: Vec<(Publish, TcpListener)>,
        tls: Option<HostTls>,
        advertised: Option<String>,
        wait: Duration,
        status: Arc<Status>,
    ) -> Self {
        let key = format!("{:032x}", rng::u128());
        let shared = Arc::new(Shared {
            ports: listeners.iter().map(|(publish, _)| *publish).collect(),
            route: watch::Sender::default(),
            wait,
            is_checked: watch::Sender::default(),
            closed: listeners.iter().map(|_| Mutex::default()).collect(),
            doubt: Notify::new(),
            judged: Mutex::default(),
            key: (key.clone(), proxy::Key::new(&key)),
            tls,
            status,
        });
        let places =
            (limits::open_files().saturating_sub(FILES_RESERVED) / 2).clamp(16, CONNECTIONS_MAX);
        // The clients of a port that does not work must leave places for those of the others.
        let waiting_max = WAITING_MAX.min(places / listeners.len().max(1));
        let (places, mut accepting) = (Arc::new(Semaphore::new(places)), JoinSet::new());
        for (index, (publish, listener)) in listeners.into_iter().enumerate() {
            let (port, places) = (
                connection::Port::new(shared.clone(), index, waiting_max),
                places.clone(),
            );
            accepting.spawn(async move {
                let full = connection::Warning::default();
                while let Ok(place) = places.clone().acquire_owned().await {
                    let (client, port) = (listener.accept().await, port.clone());
                    if places.available_permits() == 0 {
                        full.log(publish.public, "this host has as many connections as it can \
                            take, so new ones wait; check the hard limit of open files for `run`");
                    }
                    task::spawn(async move {
                        if let Err(error) = port.serve(client).await {
                            tracing::debug!(%error, "a connection has ended before it was forwarded");
                        }
                        drop(place);
                    });
                }
            });
        }
        Self {
            shared,
            advertised,
            accepting: Mutex::new(accepting),
        }
    }

    /// Sends new connections to this host's program, once [`Ports::prove`] has found that it serves. The result closes them.
    pub(super) fn lead_to_program(&self, gate: Gate) -> Cut {
        self.shared.is_checked.send_replace(false);
        for closed in &self.shared.closed {
            *closed.lock() = Some("the program is starting".into());
        }
        let cut = Cut::default();
        self.shared.route.send_replace(Route::Program {
            gate,
            cut: cut.clone(),
        });
        cut
    }

    /// Makes new connections wait.
    pub(super) fn hold_back(&self) {
        self.shared.route.send_replace(Route::Nowhere);
    }

    /// The same, and waits until the program has accepted the earlier ones: closing its listener would reset those.
    pub(super) async fn drain(&self) {
        self.hold_back();
        let (ports, began) = (&self.shared.ports, time::Instant::now());
        let is_awaited =
            |it: &sockets::Socket| it.queued > 0 && ports.iter().any(|port| it.takes(port.local));
        while began.elapsed() < ACCEPTS_WITHIN && sockets::listeners().iter().any(is_awaited) {
            time::sleep(POLL_EVERY).await;
        }
    }

    /// Before `run` exits: accepts no more connections, and gives the present ones a moment. Those that wait go to the next holder.
    pub(super) async fn close(&self, host: &Host) {
        self.accepting.lock().abort_all();
        let (_following, status, began) =
            (self.follow(host), &self.shared.status, time::Instant::now());
        while status.connections.get() > 0 && began.elapsed() < LINGER
            || status.waiting.get() > 0 && began.elapsed() < NEXT_HOLDER_WITHIN
        {
            time::sleep(POLL_EVERY).await;
        }
    }

    pub(super) fn has_gate(&self) -> bool {
        self.shared.ports.iter().any(|it| it.is_gated)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shared.ports.is_empty()
    }

    /// What would keep a program that is started now from serving. The program of the worker `ending` is not in the way.
    pub(super) async fn find_obstacle(&self, ending: Option<&WorkerRef>) -> Option<String> {
        let (shared, ending) = (self.shared.clone(), ending.cloned());
        let find = move || {
            let listeners = LazyCell::new(sockets::listeners);
            shared
                .ports
                .iter()
                .find_map(|port| owner::check_free(port, &listeners, ending.as_ref()).err())
        };
        task::blocking(find).await
    }

    /// Lets clients through to the ports at which the program listens, if it `is_checked`. Returns for each port why it does not.
    pub(super) async fn prove(
        &self,
        ownership: &Ownership,
        is_checked: bool,
    ) -> Vec<Option<String>> {
        let (shared, ownership) = (self.shared.clone(), ownership.clone());
        let prove = move || {
            let (listeners, mut judged) = (LazyCell::new(sockets::listeners), shared.judged.lock());
            let ports = shared
                .ports
                .iter()
                .zip(&shared.closed)
                .map(|(port, closed)| {
                    let is_doubted = closed.lock().is_some();
                    judged
                        .prove(port.local, &listeners, &ownership, is_doubted)
                        .and(owner::source_for(port, None))
                        .err()
                });
            ports.collect::<Vec<_>>()
        };
        let found = task::blocking(prove).await;
        for (closed, why) in self.shared.closed.iter().zip(&found) {
            closed.lock().clone_from(why);
        }
        self.shared
            .is_checked
            .send_if_modified(|was| std::mem::replace(was, is_checked) != is_checked);
        found
    }

    /// Returns when a connection has not reached the program.
    pub(super) async fn doubted(&self) {
        self.shared.doubt.notified().await;
    }

    pub(super) fn offered_tls(&self) -> Option<pb::ForwardingTls> {
        self.shared.tls.as_ref().map(|it| it.offered.clone())
    }

    /// The addresses at which other hosts reach these ports. `servers` are addresses of the cluster. Blocks on their names.
    pub(super) fn addresses(&self) -> impl FnOnce(Vec<String>) -> Vec<String> + Send + use<> {
        let (shared, advertised) = (self.shared.clone(), self.advertised.clone());
        move |servers| {
            let sources = LazyCell::new(|| addresses::sources_towards(&servers));
            let address = |port: &Publish| match addresses::advertise(
                port.public,
                advertised.as_deref(),
                || sources.to_vec(),
            ) {
                address if port.has_proxy_header && !address.starts_with(':') => {
                    format!("{}@{address}", shared.key.0)
                }
                address => address,
            };
            shared.ports.iter().map(address).collect()
        }
    }
}
