//! Accepts connections, and finds out who is at their other end. Only those that may stay get one of the port's places.

use std::sync::Arc;

use futures::{StreamExt, stream::BoxStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsAcceptor;

use super::{Port, follow_state, strangers::Strangers};
use crate::{
    env::{
        net::{Connection, LocalUser, Places, Socket, TcpListener, Transport},
        task::JoinSet,
        time::{self, Instant},
        tls::{self, Cut, Peer, Protocol, Role},
    },
    node::{config::HttpAuth, context::NodeContext},
};

/// The first byte of a TLS handshake. None of our plaintext protocols begins with it.
const TLS_FIRST_BYTE: u8 = 0x16;
/// How much is read after a refused handshake.
const DRAINED_BYTES_MAX: u64 = 64 << 10;

/// The connections to a port, those of strangers too. Never ends.
pub(in crate::node) fn connections(
    listener: TcpListener,
    port: Port,
    context: Arc<NodeContext>,
) -> BoxStream<'static, Transport> {
    let places = match port {
        Port::Client => Places::of_clients(),
        Port::Peer => Places::few("members"),
        Port::Http => Places::few("HTTP"),
    };
    let is_plain = context.security.credentials.is_none();
    // The HTTP port gives no access to data, and Prometheus has a user of its own.
    let checks_users = listener.is_loopback() && !context.config.insecure && port != Port::Http;
    if is_plain && !checks_users {
        let listener = listener.with_places(places);
        return async_stream::stream! { loop { yield listener.accept().await.into() } }.boxed();
    }
    let acceptor = Acceptor {
        context,
        port,
        places,
        checks_users,
    };
    let mut strangers = Strangers::new(Places::strangers_max());
    let mut handshakes = JoinSet::new();
    Box::pin(async_stream::stream! {
        loop {
            let due = strangers.expire();
            tokio::select! {
                biased;
                Some(ended) = handshakes.join_next() => if let Ok(Some(transport)) = ended {
                    yield transport;
                },
                mut connection = listener.accept(), if !strangers.is_full() => {
                    if is_plain && LocalUser::of(&connection).is_root_or_own() {
                        if connection.take_place(&acceptor.places).is_some() {
                            yield connection.into();
                        }
                        continue;
                    }
                    let cut = strangers.add(connection.peer_addr().ok().map(|address| address.ip()));
                    let acceptor = acceptor.clone();
                    handshakes.spawn(async move { cut.unless(acceptor.admit(connection, &cut)).await? });
                }
                () = time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    })
}

#[derive(Clone)]
struct Acceptor {
    context: Arc<NodeContext>,
    port: Port,
    places: Places,
    /// Whether a connection without TLS must come from one of this machine's [admitted users](LocalUser).
    checks_users: bool,
}

impl Acceptor {
    async fn admit(&self, mut connection: Connection, cut: &Arc<Cut>) -> Option<Transport> {
        let security = &self.context.security;
        let Some(credentials) = &security.credentials else {
            let mut socket = Socket::Plain(connection);
            let refusal = self.refuse_user(&mut socket).await;
            return self.transport(
                Peer {
                    refusal,
                    ..socket.peer()
                },
                socket,
                cut,
            );
        };
        let is_tls = connection.peek_first().await.ok()?? == TLS_FIRST_BYTE;
        let verifier = credentials.verifier().await;
        let protocol = if self.port == Port::Http {
            Protocol::Http
        } else {
            Protocol::Grpc
        };
        let mut socket = match is_tls {
            true => {
                self.handshake(verifier.server_config(protocol).into(), connection)
                    .await?
            }
            false => Socket::Plain(connection),
        };
        let mut peer = socket.peer();
        if !peer.chain.is_empty() {
            follow_state(&self.context);
            peer.refusal = verifier
                .identify(&mut peer)
                .err()
                .map(|why| format!("this certificate is refused: {why}"));
        }
        peer.refusal = peer.refusal.take().or_else(|| self.refusal(&peer));
        if peer.refusal.is_none() && !is_tls {
            peer.refusal = self.refuse_user(&mut socket).await;
        }
        let transport = self.transport(peer, socket, cut)?;
        if transport.peer.refusal.is_some() {
            return Some(transport);
        }
        verifier.watch(&transport.peer);
        if !is_tls && self.port != Port::Http {
            security
                .plaintext()
                .push((self.port, Arc::downgrade(&transport.peer)));
        }
        Some(transport)
    }

    /// A stranger gets no place, and stays until it is `cut` off.
    fn transport(&self, mut peer: Peer, mut socket: Socket, cut: &Arc<Cut>) -> Option<Transport> {
        match peer.refusal {
            Some(_) => peer.cut = cut.clone(),
            None => socket.connection().take_place(&self.places)?,
        }
        Some(Transport::new(peer, socket))
    }

    async fn refuse_user(&self, socket: &mut Socket) -> Option<String> {
        let user = self
            .checks_users
            .then(|| LocalUser::of(socket.connection()));
        user?.refusal().await
    }

    async fn handshake(&self, acceptor: TlsAcceptor, connection: Connection) -> Option<Socket> {
        let peer = Peer {
            address: connection.peer_addr().ok(),
            ..Peer::default()
        };
        let (error, mut connection) = match acceptor
            .accept(Socket::buffered(connection))
            .into_fallible()
            .await
        {
            Ok(stream) => return Some(Socket::tls(stream)),
            Err(failed) => failed,
        };
        let why = match error.get_ref()?.downcast_ref()? {
            alert @ rustls::Error::AlertReceived(_) => format!(
                "the caller refuses this node's certificate: {}",
                tls::explain(alert)
            ),
            cause @ rustls::Error::InvalidCertificate(_) => {
                format!(
                    "the caller's certificate is refused: {}",
                    tls::explain(cause)
                )
            }
            cause => tls::describe(cause),
        };
        self.context
            .security
            .refusals
            .log(&peer, "a TLS handshake", &why);
        // Closing with bytes unread would reset the connection, and the client would lose the alert that says why.
        connection.shutdown().await.ok()?;
        let _ = tokio::io::copy(
            &mut connection.take(DRAINED_BYTES_MAX),
            &mut tokio::io::sink(),
        )
        .await;
        None
    }

    /// Why this port is not for a peer whose certificate is good, or that has none.
    fn refusal(&self, peer: &Peer) -> Option<String> {
        let is_local = peer
            .address
            .is_some_and(|address| address.ip().to_canonical().is_loopback());
        match (self.port, peer.role()) {
            (_, Some(Role::Node)) | (Port::Client, Some(_)) | (Port::Http, Some(Role::Admin | Role::Viewer)) => None,
            (Port::Http, _) if self.context.config.http_auth == HttpAuth::None => None,
            (_, Some(role)) => Some(format!("this certificate has the role {role}")),
            (_, None) if !self.context.security.requires_tls() => None,
            (Port::Http, None) => (!is_local).then(|| "this connection has no certificate: use HTTPS with one".to_owned()),
            (Port::Peer, None) => Some("this connection has no TLS: start the node with --certs, and --tls-mode dial or require".to_owned()),
            (Port::Client, None) => {
                Some("this connection has no TLS: give a certificate with --identity FILE or DOS_CLUSTER_IDENTITY".to_owned())
            }
        }
    }
}
