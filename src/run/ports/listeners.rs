//! The listening TCP sockets of this host, as the kernel lists them.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use crate::env::fs;

#[derive(Debug)]
pub(super) struct Listener {
    pub(super) bound: SocketAddr,
    /// The connections that are established, but not accepted yet.
    pub(super) queued: u32,
}

pub(super) fn all() -> Vec<Listener> {
    // A host without IPv6 lacks the second table.
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .map(|table| fs::read(table).unwrap_or_default());
    String::from_utf8_lossy(&tables.concat())
        .lines()
        .filter_map(listener_in)
        .collect()
}

/// The socket in a line of such a table, if it listens.
fn listener_in(line: &str) -> Option<Listener> {
    let fields: Vec<_> = line.split_whitespace().take(5).collect();
    let [_, bound, _, "0A", queues] = fields[..] else {
        return None;
    };
    Some(Listener {
        bound: address_in(bound)?,
        queued: u32::from_str_radix(queues.split_once(':')?.1, 16).ok()?,
    })
}

fn address_in(field: &str) -> Option<SocketAddr> {
    let (ip, port) = field.split_once(':')?;
    let word = |at| {
        u32::from_str_radix(ip.get(at..at + 8)?, 16)
            .ok()
            .map(u32::to_ne_bytes)
    };
    let bytes = (0..ip.len())
        .step_by(8)
        .map(word)
        .collect::<Option<Vec<_>>>()?
        .concat();
    let ip = <[u8; 4]>::try_from(&*bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(&*bytes).map(IpAddr::from));
    Some(SocketAddr::new(
        ip.ok()?.to_canonical(),
        u16::from_str_radix(port, 16).ok()?,
    ))
}

pub(super) fn is_own(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Whether a connection to `address` arrives at a listener of this host on `bound`.
pub(super) fn is_at(address: SocketAddr, bound: SocketAddr) -> bool {
    let takes_family = bound.is_ipv6() || address.is_ipv4();
    address.port() == bound.port()
        && (address.ip() == bound.ip()
            || bound.ip().is_unspecified() && takes_family && is_own(address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn a_listener_is_read_with_its_queue_and_a_connection_is_skipped() {
        let line =
            "   0: 0100007F:0BB8 00000000:0000 0A 00000000:00000011 00:00000000 00000000     0";
        let Listener { bound, queued } = listener_in(line).unwrap();
        assert_eq!((&*bound.to_string(), queued), ("127.0.0.1:3000", 17));
        assert!(listener_in(&line.replace(" 0A ", " 01 ")).is_none());
    }
}
