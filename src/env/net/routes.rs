//! Asks the kernel how it would reach an address. Connecting a datagram socket sends nothing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The address of this host from which a server is reached.
pub(crate) fn source_towards(server: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match server.is_ipv4() {
        true => Ipv4Addr::UNSPECIFIED.into(),
        false => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip().to_canonical())
}

/// Whether `host:port` is known to be an address of this host. Does not wait for DNS.
pub(crate) fn is_on_this_machine(authority: &str) -> bool {
    let mut addresses = super::dns::cached(authority).into_iter();
    addresses.any(|it| it.ip().is_loopback() || source_towards(it) == Some(it.ip()))
}
