//! Listeners, connections, and gRPC channels and servers over them: the same code on real and simulated TCP.

#[cfg(not(sim))]
mod addresses;
mod coalesced_io;
mod connection;
mod dialer;
#[cfg(not(sim))]
mod dns;
mod flight;
#[cfg(feature = "cli")]
mod foreign;
#[cfg(feature = "server")]
mod local_user;
mod places;
#[cfg(feature = "cli")]
mod routes;
mod send_window;
mod tcp_info;
mod traffic;
mod transport;

use std::{io, net::SocketAddr, time::Duration};

use futures::Stream;
use tonic::transport::Channel;

use super::time::sleep;

#[cfg(not(sim))]
use tokio::net as tcp;
#[cfg(sim)]
use turmoil::net as tcp;

pub use coalesced_io::CoalescedIo;
pub use connection::Connection;
#[cfg(feature = "server")]
pub(crate) use dialer::{Channels, HANDSHAKE_WITHIN};
pub(crate) use dialer::{Dialer, is_untrusted};
#[cfg(not(sim))]
pub use dns::known_names;
pub(crate) use flight::Flight;
#[cfg(feature = "cli")]
pub(crate) use foreign::watch_transfer;
#[cfg(feature = "server")]
pub(crate) use local_user::LocalUser;
pub use places::Places;
#[cfg(feature = "cli")]
pub(crate) use routes::{is_on_this_machine, source_towards};
pub use tcp::TcpStream;
#[cfg(feature = "server")]
pub use tcp::tcp::{OwnedReadHalf, OwnedWriteHalf};
pub(crate) use traffic::Traffic;
pub(crate) use transport::{Socket, Transport};

/// HTTP/2 flow control window of one stream, in bytes: how much a peer may send before this side has read any of it.
pub const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// HTTP/2 flow control window of one connection, in bytes, shared by its streams.
pub const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Longest HTTP/2 frame that either side accepts, in bytes. With the default of 16 KiB, a message of one megabyte would take 64
/// frames.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// Connections that may wait until they are accepted, if the system allows as many. After the loss of a leader all its clients come
/// at once; one that finds no room tries again only after a second.
#[cfg(all(feature = "server", not(sim)))]
const BACKLOG: i32 = 4096;

/// How long [`incoming`] pauses after a failed accept (out of file descriptors, say) before it tries again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A listening socket. `axum::serve` takes it too.
pub struct TcpListener {
    inner: tcp::TcpListener,
    places: Option<Places>,
}

impl std::fmt::Debug for TcpListener {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_tuple("TcpListener")
            .field(&self.local_addr())
            .finish()
    }
}

impl TcpListener {
    /// The address it listens on.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    /// Whether only this machine reaches it.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.local_addr()
            .is_ok_and(|it| it.ip().to_canonical().is_loopback())
    }

    /// Closes connections for which `places` has none left as soon as they are made.
    #[must_use]
    pub fn with_places(self, places: Places) -> Self {
        Self {
            places: Some(places),
            ..self
        }
    }

    /// Waits for the next connection. A failed accept is logged and tried again, because one bad connection must not end a
    /// server.
    pub async fn accept(&self) -> Connection {
        loop {
            match self.inner.accept().await {
                Ok((stream, peer)) => match stream.set_nodelay(true) {
                    Ok(()) => {
                        let place = match &self.places {
                            None => None,
                            Some(places) => match places.take(peer.ip()) {
                                None => continue,
                                place => place,
                            },
                        };
                        return Connection::new(stream, place);
                    }
                    Err(error) => {
                        tracing::debug!(%error, "a connection was gone before it was accepted");
                    }
                },
                Err(error) => {
                    tracing::info!(%error, "cannot accept a connection; trying again");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

#[cfg(feature = "server")]
impl axum::serve::Listener for TcpListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        loop {
            let connection = Self::accept(self).await;
            // A peer that is gone already has no address.
            if let Ok(peer) = connection.peer_addr() {
                return (connection, peer);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Self::local_addr(self)
    }
}

/// Listens on `address` (`host:port`; port 0 takes any free one). On a kernel without IPv6, `[::]` stands for `0.0.0.0`.
pub async fn bind(address: &str) -> io::Result<TcpListener> {
    #[cfg_attr(
        not(sim),
        expect(clippy::disallowed_methods, reason = "env is the door to the network")
    )]
    let inner = match (
        tcp::TcpListener::bind(address).await,
        address.strip_prefix("[::]:"),
    ) {
        (Err(error), Some(port))
            if error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) =>
        {
            tcp::TcpListener::bind(format!("0.0.0.0:{port}")).await?
        }
        (bound, _) => bound?,
    };
    #[cfg(all(feature = "server", not(sim)))]
    socket2::SockRef::from(&inner).listen(BACKLOG)?;
    if inner
        .local_addr()
        .is_ok_and(|bound| is_hidden(address, bound))
    {
        tracing::warn!(
            address,
            "other machines cannot reach this address: on this machine the name resolves to \
             loopback (Debian's default for a machine's own name); listen on 0.0.0.0, and for a \
             node, give the name with --advertise and --advertise-peer"
        );
    }
    Ok(TcpListener {
        inner,
        places: None,
    })
}

/// Like [`bind`], but `[::]` takes IPv4 too or not as the caller says, whatever `net.ipv6.bindv6only` is.
#[cfg(feature = "cli")]
pub(crate) async fn bind_families(
    address: SocketAddr,
    takes_ipv4: bool,
) -> io::Result<TcpListener> {
    let is_any = address.ip() == std::net::Ipv6Addr::UNSPECIFIED;
    let Some(Ok(socket)) = is_any.then(tcp::TcpSocket::new_v6) else {
        return bind(&address.to_string()).await;
    };
    socket2::SockRef::from(&socket).set_only_v6(!takes_ipv4)?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(TcpListener {
        inner: socket.listen(BACKLOG.cast_unsigned())?,
        places: None,
    })
}

/// Whether a name that others may know led to an address that only this machine reaches.
fn is_hidden(address: &str, bound: SocketAddr) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let is_meant = host == "localhost" || host.ends_with(".localhost");
    bound.ip().is_loopback() && address.parse::<SocketAddr>().is_err() && !is_meant
}

/// Connects to `authority` (`host:port`). Without a deadline of its own: wrap it in [`super::time::timeout`].
pub async fn connect(authority: &str) -> io::Result<Connection> {
    connect_within(authority, None).await
}

/// The addresses of `host:port`.
#[cfg(feature = "cli")]
pub(crate) async fn resolve(authority: &str, within: Duration) -> io::Result<Vec<SocketAddr>> {
    dns::resolve(authority, within).await
}

/// Waits for the first lookup of a name, ahead of a single attempt to connect. That attempt reports a failure.
pub(crate) async fn await_name(authority: &str, within: Duration) {
    #[cfg(not(sim))]
    if !dns::is_known(authority) {
        dns::resolve(authority, within).await.ok();
    }
    #[cfg(sim)]
    let _ = (authority, within);
}

/// Says so if no connection to `authority` can be made yet, because DNS is slow.
pub(crate) fn unanswered_lookup(authority: &str) -> Option<String> {
    #[cfg(not(sim))]
    return dns::is_awaited(authority).then(|| dns::unanswered(authority));
    #[cfg(sim)]
    {
        let _ = authority;
        None
    }
}

/// Connects to `authority`; if its name has several addresses, tries all of them before the deadline.
async fn connect_within(authority: &str, deadline: Option<Duration>) -> io::Result<Connection> {
    #[cfg(not(sim))]
    let stream = addresses::connect(authority, deadline).await?;
    #[cfg(sim)]
    let stream = match deadline {
        Some(within) => super::time::timeout(within, TcpStream::connect(authority)).await??,
        None => TcpStream::connect(authority).await?,
    };
    stream.set_nodelay(true)?;
    Ok(Connection::new(stream, None))
}

/// The addresses of a name that stands for several machines; none for any other `authority`.
pub(crate) async fn machines_of(authority: &str) -> Vec<SocketAddr> {
    let found = addresses_of(authority, Duration::MAX).await;
    // One machine may have an address of each family.
    let v4 = found.iter().filter(|address| address.is_ipv4()).count();
    if v4.max(found.len() - v4) > 1 {
        found
    } else {
        Vec::new()
    }
}

/// The addresses of `host:port`, as far as they are known after `within`.
pub(crate) async fn addresses_of(authority: &str, within: Duration) -> Vec<SocketAddr> {
    #[cfg(not(sim))]
    if let Ok(found) = dns::resolve(authority, within).await {
        return found;
    }
    #[cfg(sim)]
    let _ = (authority, within);
    Vec::new()
}

/// The connections made to a listener, for `Server::serve_with_incoming`. It never ends and yields no errors.
pub fn incoming(listener: TcpListener) -> impl Stream<Item = io::Result<CoalescedIo>> {
    futures::stream::unfold(listener, |listener| async move {
        let connection = listener.accept().await;
        Some((Ok(connection.coalesced()), listener))
    })
}

/// Timeouts of a [`channel`].
#[derive(Debug, Clone, Copy)]
pub struct ChannelOptions {
    /// How long one attempt to connect may take.
    pub connect_timeout: Duration,
    /// How often an open connection is pinged, even while idle, because TCP alone does not notice a peer that vanished.
    pub keep_alive_interval: Duration,
    /// How long a ping may stay unanswered before the connection counts as dead.
    pub keep_alive_timeout: Duration,
}

impl ChannelOptions {
    /// For connections between members: a peer that vanished silently is noticed within four seconds.
    pub const BETWEEN_MEMBERS: Self = Self {
        connect_timeout: Duration::from_secs(1),
        keep_alive_interval: Duration::from_secs(1),
        keep_alive_timeout: Duration::from_secs(3),
    };

    /// How long a live peer is silent at most, because it answers pings.
    pub(crate) fn silence_max(self) -> Duration {
        self.keep_alive_interval
            .saturating_add(self.keep_alive_timeout)
    }

    /// For HTTP/2 over connections that [end in silence](Connection::end_in_silence) by themselves. On a slow line a ping may wait behind
    /// data for long.
    pub(crate) fn with_patient_pings(self) -> Self {
        Self {
            keep_alive_timeout: self.keep_alive_timeout.max(Duration::from_mins(10)),
            ..self
        }
    }
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(2),
            keep_alive_interval: Duration::from_secs(5),
            keep_alive_timeout: Duration::from_secs(5),
        }
    }
}

/// Whether a failed call was never sent, because there was no connection.
#[must_use]
pub fn never_connected(status: &tonic::Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// The innermost cause of a failed call, because the outer one is only "transport error" or "http2 error"; otherwise what the server
/// said.
#[must_use]
pub fn reason(status: &tonic::Status) -> String {
    let mut reason = match status.message() {
        "" => status.code().to_string(),
        said => said.to_owned(),
    };
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        reason = error.to_string();
        source = error.source();
    }
    reason
}

/// Opens a plaintext gRPC channel to `authority` (`host:port`) over one kept HTTP/2 connection. Connects at the first call, and again at
/// the next call after the connection broke. Must be called inside a runtime. Fails only if `authority` is invalid.
pub fn channel(
    authority: &str,
    options: ChannelOptions,
) -> Result<Channel, tonic::transport::Error> {
    Dialer::default().channel(authority, options)
}

/// The same with TLS, and the certificate in the file or folder `identity`. Also fails if that cannot work.
pub fn channel_with_identity(
    authority: &str,
    options: ChannelOptions,
    identity: &std::path::Path,
) -> io::Result<Channel> {
    let credentials = super::tls::Credentials::load(identity, None).map_err(io::Error::other)?;
    Dialer::from(Some(credentials))
        .channel(authority, options)
        .map_err(io::Error::other)
}

/// A gRPC server builder with the same windows and dead-peer detection as [`channel`]; serve it with [`incoming`].
#[cfg(feature = "server")]
#[must_use]
pub fn server(options: ChannelOptions) -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(Some(FRAME_BYTES_MAX))
        // After a stall, a server finds all calls that timed out meanwhile. With the default of 20 it takes them for an attack, and
        // closes the connection.
        .http2_max_pending_accept_reset_streams(Some(1024))
        .http2_keepalive_interval(Some(options.keep_alive_interval))
        .http2_keepalive_timeout(Some(options.keep_alive_timeout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn bytes_cross_a_connection() {
        let listener = bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut accepted = std::pin::pin!(incoming(listener));
        let mut client = connect(&address.to_string()).await.unwrap();
        let mut server = accepted.next().await.unwrap().unwrap();
        client.write_all(b"journal").await.unwrap();
        let mut bytes = [0; 7];
        server.read_exact(&mut bytes).await.unwrap();
        assert_eq!(&bytes, b"journal");
        assert_eq!(
            server.connection().peer_addr().unwrap(),
            client.local_addr().unwrap()
        );
    }

    /// Nobody accepts them yet.
    #[cfg(feature = "server")]
    #[tokio::test]
    async fn hundreds_of_clients_may_come_at_once() {
        let listener = bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let connecting = futures::future::join_all((0..400).map(|_| connect(&address)));
        let connected = crate::env::time::timeout(Duration::from_secs(30), connecting);
        let connected = connected.await.expect("all find room in the queue");
        assert!(connected.iter().all(Result::is_ok));
    }

    #[test]
    fn a_name_that_leads_to_loopback_is_hidden_from_others() {
        let debian = "127.0.1.1:7420".parse().unwrap();
        assert!(is_hidden("n1.example:7420", debian));
        for meant in [
            "localhost:7420",
            "n1.localhost:7420",
            "127.0.1.1:7420",
            "[::1]:7420",
        ] {
            assert!(!is_hidden(meant, debian), "{meant}");
        }
        let reachable = "192.0.2.7:7420".parse().unwrap();
        assert!(!is_hidden("n1.example:7420", reachable));
    }

    #[tokio::test]
    async fn a_channel_to_what_is_no_authority_is_refused() {
        assert!(channel("not an authority", ChannelOptions::default()).is_err());
        assert!(channel("n1.example:7421", ChannelOptions::default()).is_ok());
    }
}
