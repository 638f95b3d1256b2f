//! One connection to a published port: waits until there is a destination, and connects to it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tokio::{io::AsyncWriteExt, sync::Semaphore};

use super::{
    Cut, Publish, Route, Shared, addresses,
    dial::Dialer,
    is_at, owner,
    proxy::{self, Key},
    relay::{Relay, reset_on_close},
};
use crate::{
    env::{
        net::{self, Connection, TcpStream},
        sync::Mutex,
        task, time,
    },
    run::{gate::Gate, health::SAY_AFTER},
};

/// How often a destination that refuses is tried again.
const RETRY_EVERY: Duration = Duration::from_millis(10);
/// How long a holder's host may be silent to a new connection before that is begun anew.
const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// A peer that has vanished is noticed after about a minute of silence.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(30))
    .with_interval(Duration::from_secs(10))
    .with_retries(3);
/// How long a standby waits for the holder's challenge before it asks anew.
const CHALLENGE_WITHIN: Duration = Duration::from_secs(5);

const FROZEN: &str = "the program is frozen, because its lease was not renewed";

pub(super) struct Port {
    shared: Arc<Shared>,
    index: usize,
    publish: Publish,
    dialer: Dialer,
    waiting: Semaphore,
    /// Of the connections that wait, only one tries a destination that has refused.
    retrying: tokio::sync::Mutex<()>,
    /// Why the destination was last not reached.
    obstacle: Mutex<Option<String>>,
    stuck: Warning,
    given_up: Warning,
}

/// A warning that is logged at most once a minute.
#[derive(Default)]
pub(super) struct Warning(Mutex<Option<time::Instant>>);

impl Warning {
    pub(super) fn log(&self, port: SocketAddr, text: &str) {
        let mut logged_at = self.0.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= Duration::from_secs(60)) {
            *logged_at = Some(time::Instant::now());
            tracing::warn!(%port, "{text}");
        }
    }
}

/// Who has connected.
struct Peer {
    address: SocketAddr,
    /// The address that it has connected to.
    public: SocketAddr,
    /// Whether it has introduced itself as a standby, which happens only with `proxy=v2`.
    is_standby: bool,
}

/// An open connection to the program or to the holder.
struct Destination {
    stream: TcpStream,
    /// `None`: it is the holder.
    gate: Option<Gate>,
    cut: Cut,
}

impl Port {
    pub(super) fn new(shared: Arc<Shared>, index: usize, waiting_max: usize) -> Arc<Self> {
        Arc::new(Self {
            publish: shared.ports[index],
            dialer: Dialer::new(shared.ports.len()),
            shared,
            index,
            waiting: Semaphore::new(waiting_max),
            retrying: tokio::sync::Mutex::default(),
            obstacle: Mutex::default(),
            stuck: Warning::default(),
            given_up: Warning::default(),
        })
    }

    /// An error concerns this client alone.
    pub(super) async fn serve(&self, client: Connection) -> io::Result<()> {
        let (mut client, status) = (client.into_stream(), &self.shared.status);
        reset_on_close(&client, true);
        let peer = Peer {
            address: client.peer_addr()?,
            public: client.local_addr()?,
            is_standby: self.publish.has_proxy_header
                && self.shared.key.1.recognise(&mut client).await?,
        };
        let Some(Destination {
            mut stream,
            gate,
            cut,
        }) = self.wait_for_destination(&peer, &client).await
        else {
            return Ok(());
        };
        if self.publish.has_proxy_header && gate.is_some() {
            let header = match peer.is_standby {
                true => self.shared.key.1.receive(&mut client).await?,
                false => proxy::header(peer.address, peer.public),
            };
            stream.write_all(&header).await?;
        }
        for socket in [&client, &stream] {
            SockRef::from(socket).set_tcp_keepalive(&KEEPALIVE).ok();
        }
        let ends = stream.local_addr().ok().zip(stream.peer_addr().ok());
        let relay = Relay::new(gate, self.publish.is_gated);
        status.connections.inc();
        tokio::select! {
            biased;
            () = cut.done() => {}
            () = relay.copy(&mut client, &mut stream) => {}
            () = relay.frozen_for(self.shared.wait) => drop(self.give_up(FROZEN)),
        }
        status.connections.dec();
        ends.inspect(|ends| self.dialer.note_closed(*ends));
        Ok(())
    }

    /// Returns `None` if too many connections are waiting, this one has waited too long, or it is a standby's that tries again.
    async fn wait_for_destination(&self, peer: &Peer, client: &TcpStream) -> Option<Destination> {
        let Ok(_place) = self.waiting.try_acquire() else {
            return self.give_up("too many connections are waiting");
        };
        let mut routes = self.shared.route.subscribe();
        let found = async {
            loop {
                let (route, mut byte) = (routes.borrow_and_update().clone(), [0]);
                tokio::select! {
                    biased;
                    _ = routes.changed() => {}
                    // A standby is silent until it is challenged, so this is the end of its connection.
                    _ = client.peek(&mut byte), if peer.is_standby => return None,
                    destination = self.reach(route, peer) => return destination,
                }
            }
        };
        self.shared.status.waiting.inc();
        let found = time::timeout(self.shared.wait, found).await;
        self.shared.status.waiting.dec();
        found.unwrap_or_else(|_| {
            let obstacle = self
                .obstacle
                .lock()
                .clone()
                .filter(|_| !matches!(*routes.borrow(), Route::Nowhere));
            self.give_up(obstacle.as_deref().unwrap_or("no host runs the program"))
        })
    }

    fn give_up(&self, why: &str) -> Option<Destination> {
        self.shared.status.given_up.inc();
        self.given_up.log(
            self.publish.public,
            &format!("connections are closed unanswered: {why}"),
        );
        None
    }

    /// Tries until the destination of a route accepts. A standby is not forwarded again: it finds the holder by itself.
    async fn reach(&self, route: Route, peer: &Peer) -> Option<Destination> {
        let (stream, gate, cut) = match route {
            Route::Holder { .. } if peer.is_standby => return None,
            Route::Nowhere
            | Route::Holder {
                is_stopping: true, ..
            } => return std::future::pending().await,
            Route::Holder { addresses, cut, .. } => (
                self.repeat(|| self.connect_to_holder(&addresses, peer))
                    .await,
                None,
                cut,
            ),
            Route::Program { gate, cut } => {
                if gate.is_frozen() {
                    *self.obstacle.lock() = Some(FROZEN.into());
                    gate.thawed().await;
                }
                self.await_check(peer).await;
                (
                    self.repeat(|| self.connect_to_program()).await,
                    Some(gate),
                    cut,
                )
            }
        };
        Some(Destination { stream, gate, cut })
    }

    async fn repeat<F: Future<Output = Result<TcpStream, String>>>(
        &self,
        connect: impl Fn() -> F,
    ) -> TcpStream {
        let (began, mut turn) = (time::Instant::now(), None);
        loop {
            let why = match connect().await {
                Ok(stream) => return stream,
                Err(why) => why,
            };
            if began.elapsed() >= SAY_AFTER {
                self.stuck.log(
                    self.publish.public,
                    &format!("connections are waiting: {why}"),
                );
            }
            *self.obstacle.lock() = Some(why);
            match turn {
                None => turn = Some(self.retrying.lock().await),
                Some(_) => time::sleep(RETRY_EVERY).await,
            }
        }
    }

    /// Waits for the first good check, unless the client is that check or the program itself.
    async fn await_check(&self, peer: &Peer) {
        let mut is_checked = self.shared.is_checked.subscribe();
        let client = SocketAddr::new(peer.address.ip().to_canonical(), peer.address.port());
        let is_exempt = async {
            *self.obstacle.lock() = Some("the program has not passed its check".into());
            addresses::is_own(client.ip()) && {
                let _turn = self.retrying.lock().await;
                task::blocking(move || owner::is_descendant(client)).await
            }
        };
        tokio::select! {
            biased;
            () = async { is_checked.wait_for(|is| *is).await.ok(); } => {}
            true = is_exempt => {}
        }
    }

    async fn connect_to_program(&self) -> Result<TcpStream, String> {
        let closed = &self.shared.closed[self.index];
        let known = closed.lock().clone();
        let connected = match known {
            Some(why) => Err(why),
            None => {
                self.connect(
                    &self.publish.local.to_string(),
                    owner::source_for(&self.publish)?,
                )
                .await
            }
        };
        connected.inspect_err(|why| {
            // Whoever listens there next must be proven to be the program.
            *closed.lock() = Some(why.clone());
            self.shared.doubt.notify_one();
        })
    }

    async fn connect_to_holder(
        &self,
        addresses: &[String],
        peer: &Peer,
    ) -> Result<TcpStream, String> {
        let address = addresses::of_holder(
            addresses,
            self.publish.public.port(),
            (self.index, self.shared.ports.len()),
        )?;
        let Some((key, address)) = address.split_once('@') else {
            return self.connect(address, None).await;
        };
        let (mut stream, key, header) = (
            self.connect(address, None).await?,
            Key::new(key),
            proxy::header(peer.address, peer.public),
        );
        match time::timeout(CHALLENGE_WITHIN, key.pass_on(&mut stream, &header)).await {
            Ok(Ok(())) => Ok(stream),
            Ok(Err(error)) => Err(format!("{address}: {error}")),
            Err(_) => Err(format!(
                "{address}: the primary did not accept the forwarded \
                 connection in time; its program may not be ready"
            )),
        }
    }

    async fn connect(&self, address: &str, from: Option<IpAddr>) -> Result<TcpStream, String> {
        let connect = async {
            // The lease may still name an earlier `run` on this very host.
            let is_here = |peer: &SocketAddr| {
                self.shared.ports.iter().any(|it| is_at(*peer, it.public))
                    && addresses::is_own(peer.ip())
            };
            let resolved = net::resolve(address, CONNECT_WITHIN).await?;
            if resolved.iter().any(is_here) {
                return Err(io::Error::other(
                    "cannot forward to this address, because it is this host's own; if another \
                     host is the primary, start `run` there with --advertise",
                ));
            }
            let stream = time::timeout(
                CONNECT_WITHIN,
                self.dialer.connect(address, &resolved, from),
            )
            .await??;
            reset_on_close(&stream, true);
            // While nothing listens, the kernel may choose the program's own port for this end, which then connects to itself.
            if stream.local_addr()? == stream.peer_addr()? {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            Ok(stream)
        };
        connect.await.map_err(|error| format!("{address}: {error}"))
    }
}
