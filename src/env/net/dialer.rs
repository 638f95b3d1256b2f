//! Connects to nodes: with TLS if there is a certificate, and then never without.

use std::{io, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use super::{
    CONNECTION_WINDOW_BYTES, ChannelOptions, Connection, FRAME_BYTES_MAX, STREAM_WINDOW_BYTES,
    Socket, Traffic, Transport, connect_within,
};
use crate::env::{
    time,
    tls::{self, Credentials},
};

/// How long a TLS handshake may take, on either side.
pub(crate) const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
/// An attempt to connect that follows a failed one gets at least this time: the server may be far away.
const CONNECT_AGAIN_WITHIN: Duration = Duration::from_millis(900);
/// How the error of a refused handshake begins: HTTP/2 keeps nothing of an error but its text.
const UNTRUSTED: &str = "TLS: ";

pub(super) fn untrusted(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, format!("{UNTRUSTED}{why}"))
}

/// Whether a call was not served because one side refused the other's handshake.
pub(crate) fn is_untrusted(status: &tonic::Status) -> bool {
    super::reason(status).starts_with(UNTRUSTED)
}

/// The default speaks plaintext. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Dialer {
    pub(crate) credentials: Option<Credentials>,
    aliases: Arc<[String]>,
}

impl From<Option<Credentials>> for Dialer {
    fn from(credentials: Option<Credentials>) -> Self {
        Self {
            credentials,
            ..Self::default()
        }
    }
}

impl Dialer {
    /// Also accepts a server that is valid for the host of one of `addresses`, whatever address of it is dialled.
    pub(crate) fn trusting(mut self, addresses: &[String]) -> Self {
        let hosts = addresses
            .iter()
            .map(|address| tls::host_of(address).to_owned());
        let hosts = hosts.filter(|host| !tls::is_loopback(host));
        self.aliases = hosts.chain(self.aliases.iter().cloned()).collect();
        self
    }

    /// Connects to `address`. The time for a lookup and a handshake comes on top of `within`.
    pub(crate) async fn connect(&self, address: &str, within: Duration) -> io::Result<Transport> {
        let connection = connect_within(address, Some(within)).await?;
        let Some(credentials) = &self.credentials else {
            return Ok(connection.into());
        };
        let handshake = Box::pin(self.handshake(credentials, tls::host_of(address), connection));
        let transport = time::timeout(HANDSHAKE_WITHIN, handshake).await?;
        match transport
            .as_ref()
            .map(|transport| &transport.peer.certificate)
        {
            Ok(Some(certificate)) => {
                credentials.note_dialled(address, Ok(certificate.serial.clone()))
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                credentials.note_dialled(address, Err(error.to_string()))
            }
            _ => {}
        }
        transport
    }

    async fn handshake(
        &self,
        credentials: &Credentials,
        host: &str,
        connection: Connection,
    ) -> io::Result<Transport> {
        let refused =
            |why: String| untrusted(&format!("the server's certificate is refused: {why}"));
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| untrusted(&format!("{host:?}: {error}")))?;
        let verifier = credentials.verifier().await;
        let connector = TlsConnector::from(verifier.client_config(self.aliases.to_vec()));
        let stream = connector.connect(name, Socket::buffered(connection)).await;
        let stream = stream.map_err(|error| {
            match error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidMessage(_)) => untrusted(
                    "the server speaks plaintext, but this client uses TLS: start the server with \
                     --certs, or connect without a certificate",
                ),
                Some(alert @ rustls::Error::AlertReceived(_)) => untrusted(&format!(
                    "{}: is this the right port?",
                    tls::describe(alert)
                )),
                Some(cause) => refused(tls::explain(cause)),
                None => io::Error::other(format!(
                    "the TLS handshake broke off ({error}): does the server run with --certs?"
                )),
            }
        })?;
        let mut socket = Socket::tls(stream);
        if !credentials.is_of_running_node() {
            socket.await_verdict().await?;
        }
        let mut peer = socket.peer();
        verifier.identify(&mut peer).map_err(refused)?;
        let transport = Transport::new(peer, socket);
        verifier.watch(&transport.peer);
        Ok(transport)
    }

    /// Like [`channel`](super::channel).
    pub(crate) fn channel(
        &self,
        address: &str,
        options: ChannelOptions,
    ) -> Result<Channel, tonic::transport::Error> {
        self.counted_channel(address, options, Traffic::default())
    }

    /// The same, whose connections count in `traffic`.
    pub(crate) fn counted_channel(
        &self,
        address: &str,
        options: ChannelOptions,
        traffic: Traffic,
    ) -> Result<Channel, tonic::transport::Error> {
        traffic.restart_silence();
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?
            // By this a later release can refuse a client that is too old.
            .user_agent(concat!("dos-cluster/", env!("CARGO_PKG_VERSION")))?
            .http2_keep_alive_interval(options.keep_alive_interval)
            .keep_alive_timeout(options.with_patient_pings().keep_alive_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX);
        let (dialer, address) = (self.clone(), Arc::<str>::from(address));
        let mut received = None;
        let connector = tower::service_fn(move |_: http::Uri| {
            let (dialer, address, traffic) = (dialer.clone(), address.clone(), traffic.clone());
            let has_failed = received.replace(traffic.received()) == Some(traffic.received());
            let within = if has_failed {
                options.connect_timeout.max(CONNECT_AGAIN_WITHIN)
            } else {
                options.connect_timeout
            };
            async move {
                let mut transport = dialer.connect(&address, within).await?;
                transport.socket.connection().traffic = traffic;
                io::Result::Ok(TokioIo::new(transport.for_http2(options)))
            }
        });
        Ok(endpoint.connect_with_connector_lazy(connector))
    }
}

/// Kept channels to other members, one for each address. Cheap to clone.
#[cfg(feature = "server")]
#[derive(Debug, Clone, Default)]
pub(crate) struct Channels {
    pub(crate) dialer: Dialer,
    open: Arc<crate::env::sync::Mutex<std::collections::BTreeMap<String, Channel>>>,
}

#[cfg(feature = "server")]
impl Channels {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self {
            dialer,
            open: Arc::default(),
        }
    }

    pub(crate) fn to(&self, address: &str) -> Result<Channel, tonic::transport::Error> {
        let mut open = self.open.lock();
        if let Some(channel) = open.get(address) {
            return Ok(channel.clone());
        }
        let channel = self
            .dialer
            .channel(address, ChannelOptions::BETWEEN_MEMBERS)?;
        if open.len() >= crate::domain::limits::MEMBERS_MAX * 4 {
            open.clear(); // addresses of former members
        }
        open.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}
