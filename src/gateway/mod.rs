//! The legacy gateway: gives old workers, which speak the DOS protocol over TCP, access to the cluster's journals.
//!
//! ```text
//! legacy worker --TCP--> connection: u l s d g a --Client--> any member
//!                             | ok to `a`
//!                             v
//!                        append mode: raw bytes in, "written TAB synced" out, until FIN, RST or silence
//! ```
//!
//! A directory is a worker of one job, and a file is one of its journals. Each connection is a small state machine. All it shares
//! with the others is the client and the memory for append windows. `synced` means fsynced by a majority, `written` means
//! received by the leader. A change of the leader is only a pause: requests wait until the cluster answers, and streams continue
//! where they were.
//!
//! The protocol has no authentication: whoever is [admitted](Admission) can read and write any journal of the job.

mod append;
mod budget;
mod commands;
mod connection;
mod metrics;
mod names;
mod notices;
mod outage;
mod store;
mod survivors;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use prometheus_client::registry::Registry;
use tokio::sync::watch;

use crate::{
    client::{Client, ClientOptions},
    domain::JobName,
    env::{
        net::{LocalUser, Places, TcpListener},
        sync::Mutex,
        task::{self, JoinHandle, JoinSet},
        time,
    },
};
use budget::Budget;
use connection::{Connection, GatewayContext};
use metrics::Metrics;

/// Most bytes that all streams together may have received and not made durable yet; each may have 64 KiB more.
const WINDOWS_BYTES_MAX: usize = 512 << 20;

/// How long a request waits when the cluster does not answer.
const HOLD: Duration = Duration::from_secs(60);
/// How long one node may take to answer before another one is asked: old workers give up after two seconds.
const ATTEMPT: Duration = Duration::from_secs(1);
/// How long one attempt to connect may take.
const CONNECT: Duration = Duration::from_millis(300);

/// A refused worker connects again and again.
const LOG_REFUSALS_EVERY: Duration = Duration::from_secs(10);

/// Client options for a gateway: quick to try another node, slow to give up.
#[must_use]
pub(crate) fn client_options(
    endpoints: impl IntoIterator<Item = impl Into<String>>,
) -> ClientOptions {
    ClientOptions {
        timeout: HOLD,
        attempt_timeout: ATTEMPT,
        connect_timeout: CONNECT,
        ..ClientOptions::new(endpoints)
    }
}

/// Who may connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Root, and the user and the group of this process.
    OwnUsers,
    /// Whoever reaches the port.
    Everybody,
}

impl Admission {
    /// What the flag `--insecure` means.
    #[must_use]
    pub(crate) fn of(is_insecure: bool) -> Self {
        if is_insecure {
            Self::Everybody
        } else {
            Self::OwnUsers
        }
    }
}

/// A running gateway. Dropping it ends it at once; bytes that were not handed to the cluster yet are lost.
#[derive(Debug)]
pub(crate) struct Gateway {
    address: SocketAddr,
    metrics: Metrics,
    stopping: watch::Sender<bool>,
    accepting: JoinHandle<()>,
    watching: JoinHandle<()>,
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.accepting.abort();
        self.watching.abort();
    }
}

impl Gateway {
    /// Serves `listener` over `client`, best made with [`client_options`]; legacy workers belong to `job`. Logs when workers wait
    /// because the cluster does not answer; with `ask_first`, also when it does not answer before any worker has come. Must be
    /// called inside a runtime.
    ///
    /// # Errors
    /// When the listener's address cannot be read.
    pub(crate) fn start(
        (listener, admission): (TcpListener, Admission),
        client: Client,
        job: JobName,
        ask_first: bool,
    ) -> io::Result<Self> {
        let address = listener.local_addr()?;
        let listener = listener.with_places(Places::of_clients());
        let (stopping, stops) = watch::channel(false);
        let metrics = Metrics::default();
        let context = GatewayContext {
            client,
            metrics: metrics.clone(),
            job,
            budget: Budget::new(WINDOWS_BYTES_MAX),
            notices: notices::Notices::default(),
            stops,
        };
        Ok(Self {
            address,
            metrics,
            stopping,
            watching: task::spawn(outage::watch(context.clone(), ask_first)),
            accepting: task::spawn(accept(listener, admission, context)),
        })
    }

    /// The address it listens on.
    #[must_use]
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The gateway's metrics, to be shown together with others of the process.
    #[must_use]
    pub(crate) fn metrics(&self) -> Arc<Registry> {
        self.metrics.registry()
    }

    /// Accepts no more connections, finishes the current requests, commits what the streams have received, and ends, after
    /// `within` at the latest. Returns true if everything received was committed.
    pub(crate) async fn stop(mut self, within: Duration) -> bool {
        self.stopping.send_replace(true);
        time::timeout(within, &mut self.accepting).await.is_ok()
    }
}

/// Accepts connections until the gateway stops, then waits for the open ones.
async fn accept(listener: TcpListener, admission: Admission, context: GatewayContext) {
    let mut stops = context.stops.clone();
    let mut connections = JoinSet::new();
    let refused_at = Arc::new(Mutex::new(None::<time::Instant>));
    loop {
        tokio::select! {
            socket = listener.accept() => {
                if let Err(error) = socket.notice_vanished_peer() {
                    tracing::debug!(%error, "a legacy connection was gone before it was served");
                    continue;
                }
                let user = (admission == Admission::OwnUsers).then(|| LocalUser::of(&socket));
                let (context, refused_at) = (context.clone(), refused_at.clone());
                connections.spawn(async move {
                    if let Some(user) = user && let Some(why) = user.refusal().await {
                        // The protocol has no way to tell the worker.
                        let mut at = refused_at.lock();
                        if at.is_none_or(|it| it.elapsed() >= LOG_REFUSALS_EVERY) {
                            *at = Some(time::Instant::now());
                            tracing::warn!("a legacy worker is refused: {why}");
                        }
                        return;
                    }
                    let _open = context.metrics.connection();
                    Connection::new(socket, context).run().await;
                });
            }
            Some(_) = connections.join_next() => {}
            _ = stops.wait_for(|stops| *stops) => break,
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}
