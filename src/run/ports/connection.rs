//! One connection to a published port: waits until there is a destination, and connects to it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rustix::net::RecvFlags;
use socket2::{SockRef, TcpKeepalive};
use tokio::{io::AsyncReadExt, sync::Semaphore};

use super::{
    Cut, Publish, Route, Shared, addresses,
    dial::Dialer,
    is_at,
    link::{Link, reset_on_close},
    owner,
    proxy::{self, Key},
    relay::Relay,
    tls,
};
use crate::{
    env::{
        net::{self, Connection, TcpStream},
        sync::Mutex,
        task, time,
    },
    pb,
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
/// How long the first bytes of a standby are awaited. A client that waits for the program to speak is delayed by this. With TLS they
/// normally arrive together with the connection.
const HELLO_WITHIN: Duration = Duration::from_millis(50);
const TLS_HELLO_WITHIN: Duration = Duration::from_millis(5);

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
    refused: Warning,
    unencrypted: Warning,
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
    kind: PeerKind,
}

#[derive(PartialEq, Eq)]
enum PeerKind {
    /// Or a standby that forwards with neither TLS nor `proxy=v2`.
    Client,
    PlainStandby,
    /// With the header that has its client's address.
    TlsStandby(Vec<u8>),
}

impl Peer {
    fn is_standby(&self) -> bool {
        self.kind != PeerKind::Client
    }
}

/// An open connection to the program or to the holder.
struct Destination {
    stream: Link,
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
            refused: Warning::default(),
            unencrypted: Warning::default(),
        })
    }

    /// An error concerns this client alone.
    pub(super) async fn serve(&self, client: Connection) -> io::Result<()> {
        let (client, status) = (client.into_stream(), &self.shared.status);
        reset_on_close(&client, true);
        let (address, public) = (client.peer_addr()?, client.local_addr()?);
        let (mut client, kind) = self.recognise(client).await?;
        let peer = Peer {
            address,
            public,
            kind,
        };
        let Some(Destination {
            mut stream,
            gate,
            cut,
        }) = self.wait_for_destination(&peer, &mut client).await
        else {
            return Ok(());
        };
        let header = match (peer.kind, &mut client) {
            (PeerKind::TlsStandby(header), standby) => standby.send(&[0]).await.map(|()| header)?,
            (PeerKind::PlainStandby, Link::Plain(standby)) => {
                self.shared.key.1.receive(standby).await?
            }
            _ => proxy::header(address, public),
        };
        if self.publish.has_proxy_header && gate.is_some() {
            stream.send(&header).await?;
        }
        for link in [&client, &stream] {
            SockRef::from(link.socket())
                .set_tcp_keepalive(&KEEPALIVE)
                .ok();
        }
        let ends = stream
            .socket()
            .local_addr()
            .ok()
            .zip(stream.socket().peer_addr().ok());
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

    /// Tells a standby from a client by its first bytes. Of a client's it takes none.
    async fn recognise(&self, mut peer: TcpStream) -> io::Result<(Link, PeerKind)> {
        let within = match (self.publish.has_proxy_header, &self.shared.tls) {
            (true, _) => HELLO_WITHIN,
            (false, Some(_)) => TLS_HELLO_WITHIN,
            (false, None) => return Ok((Link::Plain(peer), PeerKind::Client)),
        };
        let mut hello = [0; tls::HELLO.len()];
        if time::timeout(within, peer.peek(&mut hello)).await.is_err() {
            // On a busy host, the timer may fire before the runtime has looked at the socket.
            rustix::net::recv(&peer, &mut hello, RecvFlags::PEEK).ok();
        }

        match (&hello, &self.shared.tls) {
            (tls::HELLO, Some(tls)) => {
                let (link, header) = Box::pin(tls.accept(peer)).await.inspect_err(|why| {
                    self.refused.log(
                        self.publish.public,
                        &format!("a connection that claims to be a standby's is refused: {why}"),
                    );
                })?;
                Ok((link, PeerKind::TlsStandby(header)))
            }
            (proxy::MAGIC, _) if self.publish.has_proxy_header => {
                self.shared.key.1.recognise(&mut peer).await?;
                Ok((Link::Plain(peer), PeerKind::PlainStandby))
            }
            _ => Ok((Link::Plain(peer), PeerKind::Client)),
        }
    }

    /// Returns `None` if too many connections are waiting, this one has waited too long, or it is a standby's that tries again.
    async fn wait_for_destination(&self, peer: &Peer, client: &mut Link) -> Option<Destination> {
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
                    _ = client.read(&mut byte), if peer.is_standby() => return None,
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
            Route::Holder { .. } if peer.is_standby() => return None,
            Route::Nowhere
            | Route::Holder {
                is_stopping: true, ..
            } => return std::future::pending().await,
            Route::Holder {
                addresses,
                tls,
                cut,
                ..
            } => (
                self.repeat(|| Box::pin(self.connect_to_holder(&addresses, tls.as_ref(), peer)))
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
                    self.repeat(|| self.connect_to_program(peer)).await,
                    Some(gate),
                    cut,
                )
            }
        };
        Some(Destination { stream, gate, cut })
    }

    async fn repeat<F: Future<Output = Result<Link, String>>>(
        &self,
        connect: impl Fn() -> F,
    ) -> Link {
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

    async fn connect_to_program(&self, peer: &Peer) -> Result<Link, String> {
        let closed = &self.shared.closed[self.index];
        let known = closed.lock().clone();
        let connected = match known {
            Some(why) => Err(why),
            None => {
                let from = owner::source_for(&self.publish, Some(peer.address.ip()))?;
                self.connect(&self.publish.local.to_string(), from, false)
                    .await
                    .map(Link::Plain)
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
        offered: Option<&pb::ForwardingTls>,
        peer: &Peer,
    ) -> Result<Link, String> {
        let address = addresses::of_holder(
            addresses,
            self.publish.public.port(),
            (self.index, self.shared.ports.len()),
        )?;
        let (key, address) = address
            .split_once('@')
            .map_or((None, address), |(key, address)| (Some(key), address));
        let tls = self.shared.tls.as_ref().zip(offered);
        if self.shared.tls.is_some() && tls.is_none() {
            self.unencrypted.log(
                self.publish.public,
                "connections are forwarded without TLS, because the primary has no identity, or it or the servers were not upgraded when it started",
            );
        }

        let mut stream = self
            .connect(address, None, tls.is_some() || key.is_some())
            .await?;
        let header = proxy::header(peer.address, peer.public);
        let introduce = async {
            match (tls, key) {
                (Some((own, primary)), _) => return own.connect(stream, primary, &header).await,
                (None, Some(key)) => Key::new(key).pass_on(&mut stream, &header).await?,
                (None, None) => {}
            }
            Ok(Link::Plain(stream))
        };
        match time::timeout(CHALLENGE_WITHIN, introduce).await {
            Ok(Ok(link)) => Ok(link),
            Ok(Err(error)) => Err(format!("{address}: {error}")),
            Err(_) => Err(format!(
                "{address}: the primary did not accept the forwarded \
                 connection in time; its program may not be ready"
            )),
        }
    }

    async fn connect(
        &self,
        address: &str,
        from: Option<IpAddr>,
        speaks_first: bool,
    ) -> Result<TcpStream, String> {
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
                self.dialer
                    .connect((address, &resolved), from, speaks_first),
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
