//! The published ports: plain TCP, which the holder forwards to its program and every other host to the holder.
//!
//! ```text
//! publish      the value of `--publish`
//! connection   waits for a destination, and copies the bytes
//! listeners    finds the sockets of this host that listen
//! follow       keeps a waiting host's route pointed at the holder
//! ```
//!
//! No connection goes in a circle. A host stops forwarding before it reports its addresses, and afterwards goes only by what it reads
//! later than that. So each hop leads to a later holder.

mod connection;
mod follow;
mod listeners;
mod publish;

use std::{
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use tokio::sync::{Semaphore, watch};

use super::{Run, gate::Gate, lease::uptime, status::Status};
use crate::env::{
    limits,
    net::TcpListener,
    sync::Mutex,
    task::{self, JoinSet},
    time,
};
use listeners::{is_at, is_own};
pub(crate) use publish::Publish;

/// Most connections, if the limit of open files allows as many. Further ones stay in the kernel's queue.
const CONNECTIONS_MAX: usize = 8192;
/// Open files that are left to the rest of `run`.
const FILES_RESERVED: usize = 512;
/// Most connections that wait for a destination; further ones are closed.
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
    /// The uptime at which the guard kills the program, if it does.
    deadline: Option<watch::Receiver<Duration>>,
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

    fn is_due(&self) -> bool {
        self.deadline
            .as_ref()
            .is_some_and(|it| *it.borrow() <= uptime())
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
        cut: Cut,
    },
    Program {
        gate: Gate,
        cut: Cut,
    },
}

/// What the connections of all ports share.
#[derive(Debug)]
struct Shared {
    ports: Vec<Publish>,
    route: watch::Sender<Route>,
    wait: Duration,
    waiting: Semaphore,
    status: Arc<Status>,
}

/// Accepts connections until it is dropped.
#[derive(Debug)]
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
        advertised: Option<String>,
        wait: Duration,
        status: Arc<Status>,
    ) -> Self {
        let shared = Arc::new(Shared {
            ports: listeners.iter().map(|(publish, _)| *publish).collect(),
            route: watch::Sender::default(),
            wait,
            waiting: Semaphore::new(WAITING_MAX),
            status,
        });
        let places =
            (limits::open_files().saturating_sub(FILES_RESERVED) / 2).clamp(16, CONNECTIONS_MAX);
        let (places, mut accepting) = (Arc::new(Semaphore::new(places)), JoinSet::new());
        for (index, (_, listener)) in listeners.into_iter().enumerate() {
            let (port, places) = (connection::Port::new(shared.clone(), index), places.clone());
            accepting.spawn(async move {
                while let Ok(place) = places.clone().acquire_owned().await {
                    let (client, port) = (listener.accept().await, port.clone());
                    task::spawn(async move {
                        port.serve(client).await;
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

    /// Sends new connections to this host's program. The result closes them.
    pub(super) fn lead_to_program(
        &self,
        gate: Gate,
        deadline: Option<watch::Receiver<Duration>>,
    ) -> Cut {
        let cut = Cut {
            deadline,
            ..Cut::default()
        };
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
        let is_awaited = |it: &listeners::Listener| {
            it.queued > 0 && ports.iter().any(|port| is_at(port.local, it.bound))
        };
        while began.elapsed() < ACCEPTS_WITHIN && listeners::all().iter().any(is_awaited) {
            time::sleep(POLL_EVERY).await;
        }
    }

    /// Before `run` exits: accepts no more connections, and gives the present ones a moment. Those that wait go to the next holder.
    pub(super) async fn close(&self, run: &Run<'_>) {
        self.accepting.lock().abort_all();
        let (_following, status, began) =
            (self.follow(run), &self.shared.status, time::Instant::now());
        while status.connections.get() > 0 && began.elapsed() < LINGER
            || status.waiting.get() > 0 && began.elapsed() < NEXT_HOLDER_WITHIN
        {
            time::sleep(POLL_EVERY).await;
        }
    }

    /// The program's first port, unless it listens there. That is looked up without connecting: a probe might be its only client.
    pub(super) fn silent_port(&self) -> Option<SocketAddr> {
        let local = self
            .shared
            .ports
            .first()
            .filter(|it| is_own(it.local.ip()))?
            .local;
        let listens = listeners::all().iter().any(|it| is_at(local, it.bound));
        (!listens).then_some(local)
    }

    /// The addresses at which other hosts reach these ports. `servers` are addresses of the cluster. Blocks on their names.
    pub(super) fn addresses(
        &self,
    ) -> impl FnOnce(Vec<String>) -> io::Result<Vec<String>> + Send + use<> {
        let (ports, advertised) = (self.shared.ports.clone(), self.advertised.clone());
        move |servers| {
            let address = |public: SocketAddr| match &advertised {
                Some(host) => Ok(format!("{host}:{}", public.port())),
                None if public.ip().is_unspecified() => Ok(SocketAddr::new(
                    source_towards(&servers, public)?,
                    public.port(),
                )
                .to_string()),
                None => Ok(public.to_string()),
            };
            ports.iter().map(|it| address(it.public)).collect()
        }
    }
}

/// The address of this host from which one of the `servers` is reached, and at which `public` listens. Loopback is the last choice.
fn source_towards(servers: &[String], public: SocketAddr) -> io::Result<IpAddr> {
    // Connecting a datagram socket sends nothing.
    let source = |server: &String| {
        let socket = UdpSocket::bind((public.ip(), 0)).ok()?;
        socket.connect(server).ok()?;
        Some(socket.local_addr().ok()?.ip().to_canonical())
    };
    let found = servers
        .iter()
        .filter_map(source)
        .min_by_key(IpAddr::is_loopback);
    found.ok_or_else(|| {
        io::Error::other(format!(
            "no address of {public} reaches the cluster; name this host with --advertise"
        ))
    })
}
