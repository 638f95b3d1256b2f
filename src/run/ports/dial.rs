//! Makes the outgoing connections of one published port, without running out of source ports.
//!
//! When a client closes first, so does this host, and its source port then stays in TIME_WAIT for a minute. Linux reuses such a port at
//! once if it is asked for by number. So when many have piled up, the oldest is used again.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use socket2::SockRef;
use tokio::net::TcpSocket;

use crate::env::{
    fs,
    net::{self, TcpStream},
    sync::Mutex,
    time::Instant,
};

const TIME_WAIT: Duration = Duration::from_secs(60);
/// The size of Linux's default range.
const USUAL_PORTS: usize = 28_232;

/// The local and the remote address of a connection.
pub(super) type Ends = (SocketAddr, SocketAddr);

#[derive(Debug)]
pub(super) struct Dialer {
    closed: Mutex<VecDeque<(Instant, Ends)>>,
    /// Ports are reused only beyond this number, because some firewalls dislike that.
    closed_max: usize,
}

impl Dialer {
    /// So many dialers share a quarter of the host's source ports.
    pub(super) fn new(dialers: usize) -> Self {
        let range = fs::read("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
        let range: Vec<usize> = String::from_utf8_lossy(&range)
            .split_whitespace()
            .flat_map(str::parse)
            .collect();
        let ports = if let [first, last] = range[..] {
            last.saturating_sub(first)
        } else {
            USUAL_PORTS
        };
        Self {
            closed: Mutex::default(),
            closed_max: ports / 4 / dialers,
        }
    }

    /// Connects to `address`, which resolves to `peers`. If this side `speaks_first`, the peer gets the connection only together with
    /// the first bytes.
    pub(super) async fn connect(
        &self,
        (address, peers): (&str, &[SocketAddr]),
        from: Option<IpAddr>,
        speaks_first: bool,
    ) -> io::Result<TcpStream> {
        let fits =
            |(local, peer): &Ends| peers.contains(peer) && from.is_none_or(|ip| ip == local.ip());
        // Another socket may have that port by now.
        if let Some(ends) = self.take_oldest().filter(fits)
            && let Ok(stream) = connect_between(ends, speaks_first).await
        {
            return Ok(stream);
        }
        let any = match peers {
            [SocketAddr::V4(_)] => Some(Ipv4Addr::UNSPECIFIED.into()),
            [SocketAddr::V6(_)] => Some(Ipv6Addr::UNSPECIFIED.into()),
            _ => None, // each address of the name is tried
        };
        let connected = match from.or(any).zip(peers.first()) {
            Some((from, peer)) => connect_between(((from, 0).into(), *peer), speaks_first).await,
            None => net::connect(address)
                .await
                .map(net::Connection::into_stream),
        };
        let stream = connected.map_err(|error| match error.kind() {
            io::ErrorKind::AddrNotAvailable => io::Error::other(format!(
                "{error}; this host may be out of source ports: widen net.ipv4.ip_local_port_range, and leave net.ipv4.tcp_timestamps on"
            )),
            _ => error,
        })?;
        SockRef::from(&stream).set_reuse_address(true)?;
        Ok(stream)
    }

    pub(super) fn note_closed(&self, ends: Ends) {
        self.closed.lock().push_back((Instant::now(), ends));
    }

    fn take_oldest(&self) -> Option<Ends> {
        let mut closed = self.closed.lock();
        let expired = closed.partition_point(|(at, _)| at.elapsed() > TIME_WAIT);
        closed.drain(..expired);
        (closed.len() > self.closed_max)
            .then(|| closed.pop_front())?
            .map(|(_, ends)| ends)
    }
}

async fn connect_between((local, peer): Ends, speaks_first: bool) -> io::Result<TcpStream> {
    let socket = if local.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.set_nodelay(true)?;
    // Port 0 is then chosen for this peer alone, and not taken from all others.
    setsockopt(&socket, IpBindAddressNoPort, &true)?;
    socket.bind(local)?;
    if speaks_first {
        // Linux then sends the last packet of TCP's handshake with the first data.
        SockRef::from(&socket).set_tcp_quickack(false)?;
    }
    socket.connect(peer).await
}
