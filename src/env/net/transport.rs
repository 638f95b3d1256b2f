//! A connection with or without TLS.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::TlsStream;

use super::{ChannelOptions, CoalescedIo, Connection, dialer::untrusted};
use crate::env::{
    time,
    tls::{self, Peer},
};

/// Bytes that are read at a time; rustls by itself asks for 4 KiB.
const READ_BYTES: usize = 64 << 10;
/// Encrypted bytes that are sent at a time.
const WRITE_BYTES: usize = 256 << 10;
const VERDICT_WITHIN: time::Duration = time::Duration::from_millis(50);
/// What a stranger may send before it is told why it is refused.
const STRANGER_BYTES_MAX: usize = 64 << 10;

#[derive(Debug)]
pub(crate) enum Socket {
    Plain(Connection),
    Tls(Box<TlsStream<BufReader<Connection>>>),
}

impl Socket {
    /// The connection as a handshake takes it.
    pub(crate) fn buffered(connection: Connection) -> BufReader<Connection> {
        BufReader::with_capacity(READ_BYTES, connection)
    }

    pub(crate) fn tls(stream: impl Into<TlsStream<BufReader<Connection>>>) -> Self {
        let mut stream = Box::new(stream.into());
        match &mut *stream {
            TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
            TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(WRITE_BYTES)),
        }
        Self::Tls(stream)
    }

    pub(crate) fn connection(&mut self) -> &mut Connection {
        match self {
            Self::Plain(connection) => connection,
            Self::Tls(stream) => stream.get_mut().0.get_mut(),
        }
    }

    /// The other side, as far as the handshake tells.
    pub(crate) fn peer(&mut self) -> Peer {
        let chain = match self {
            Self::Plain(_) => None,
            Self::Tls(stream) => stream.get_ref().1.peer_certificates(),
        };
        Peer {
            chain: chain.unwrap_or_default().to_vec(),
            address: self.connection().peer_addr().ok(),
            ..Peer::default()
        }
    }

    /// Gives a server a moment to refuse the certificate. HTTP/2 would lose a refusal that comes before its first call is sent.
    pub(super) async fn await_verdict(&mut self) -> io::Result<()> {
        match time::timeout(VERDICT_WITHIN, self.peek_first()).await {
            Ok(Err(error)) => failed_read(error),
            _ => Ok(()),
        }
    }

    /// Looks at the first byte of what is spoken, without taking it.
    pub(crate) async fn peek_first(&mut self) -> io::Result<Option<u8>> {
        match self {
            Self::Plain(connection) => connection.peek_first().await,
            Self::Tls(stream) => Ok(stream.fill_buf().await?.first().copied()),
        }
    }
}

/// A socket whose peer is known, and which fails once that is [cut](tls::Cut) off.
#[derive(Debug)]
pub(crate) struct Transport {
    pub(crate) socket: Socket,
    pub(crate) peer: Arc<Peer>,
    received: usize,
}

impl From<Connection> for Transport {
    fn from(connection: Connection) -> Self {
        let mut socket = Socket::Plain(connection);
        Self::new(socket.peer(), socket)
    }
}

impl Transport {
    pub(crate) fn new(mut peer: Peer, mut socket: Socket) -> Self {
        peer.traffic = socket.connection().traffic.clone();
        Self {
            socket,
            peer: Arc::new(peer),
            received: 0,
        }
    }

    /// Prepares it for HTTP/2 that pings with these options, [patiently](ChannelOptions::with_patient_pings).
    pub(crate) fn for_http2(mut self, options: ChannelOptions) -> CoalescedIo<Self> {
        self.socket
            .connection()
            .end_in_silence(options.silence_max());
        CoalescedIo::new(self)
    }

    fn writer(
        &mut self,
        task: &Context<'_>,
    ) -> io::Result<Pin<&mut (dyn AsyncWrite + Unpin + 'static)>> {
        match &mut self.socket {
            _ if self.peer.cut.ends_write(task) => Err(io::ErrorKind::ConnectionAborted.into()),
            Socket::Plain(connection) => Ok(Pin::new(connection)),
            Socket::Tls(stream) => Ok(Pin::new(stream)),
        }
    }
}

impl AsyncRead for Transport {
    fn poll_read(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.peer.cut.ends_read(task) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.received > STRANGER_BYTES_MAX && self.peer.refusal.is_some() {
            return Poll::Pending; // until its deadline cuts it off
        }
        let before = buffer.filled().len();
        let read = match &mut self.socket {
            Socket::Plain(connection) => ready!(Pin::new(connection).poll_read(task, buffer)),
            Socket::Tls(stream) => {
                ready!(Pin::new(stream).poll_read(task, buffer)).or_else(failed_read)
            }
        };
        self.received = self.received.saturating_add(buffer.filled().len() - before);
        Poll::Ready(read)
    }
}

fn failed_read(error: io::Error) -> io::Result<()> {
    use rustls::AlertDescription::{
        BadCertificate, CertificateExpired, CertificateUnknown, DecryptError, UnknownCA,
    };
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        // In TLS 1.3 a client's handshake is over before the server has looked at its certificate.
        Some(
            alert @ rustls::Error::AlertReceived(
                BadCertificate | CertificateExpired | CertificateUnknown | DecryptError | UnknownCA,
            ),
        ) => Err(untrusted(&format!(
            "the server refuses this certificate: {}",
            tls::explain(alert)
        ))),
        // An end without TLS's own notice. All messages have lengths, so none is taken for whole that is not.
        _ if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
        _ => Err(error),
    }
}

impl AsyncWrite for Transport {
    fn poll_write(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer(task)?.poll_write(task, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        task: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer(task)?.poll_write_vectored(task, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer(task)?.poll_flush(task)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer(task)?.poll_shutdown(task)
    }
}

/// The extensions of each call hold its peer.
#[cfg(feature = "server")]
impl tonic::transport::server::Connected for CoalescedIo<Transport> {
    type ConnectInfo = Arc<Peer>;

    fn connect_info(&self) -> Arc<Peer> {
        self.connection().peer.clone()
    }
}
