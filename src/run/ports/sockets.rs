//! The TCP sockets of this host, as the kernel lists them.

use std::{
    io::{BufRead, BufReader},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use super::addresses::is_at;
use crate::env::fs;

#[derive(Debug)]
pub(super) struct Socket {
    bound: SocketAddr,
    listens: bool,
    /// Of a listener: the connections that are established, but not accepted yet.
    pub(super) queued: u32,
    pub(super) user: u32,
    /// Its name among the open files of a process.
    pub(super) file: PathBuf,
}

impl Socket {
    /// Whether this listener takes a connection to an address.
    pub(super) fn takes(&self, address: SocketAddr) -> bool {
        // The table does not say whether a listener of IPv6 takes IPv4, too. If it does, that address is in use.
        let is_in_use = || {
            let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
            socket
                .and_then(|it| {
                    it.set_reuse_address(true)
                        .and_then(|()| it.bind(&address.into()))
                })
                .is_err()
        };
        is_at(address, self.bound) && (self.bound.is_ipv4() == address.is_ipv4() || is_in_use())
    }
}

/// A host without IPv6 lacks the second table.
fn tables() -> impl Iterator<Item = impl Iterator<Item = Socket>> {
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .into_iter()
        .flat_map(|table| fs::open(Path::new(table)));
    tables.map(|table| {
        BufReader::new(table)
            .lines()
            .map_while(Result::ok)
            .filter_map(|line| socket_in(&line))
    })
}

/// They come first in each table, whose rest may be long.
pub(super) fn listeners() -> Vec<Socket> {
    tables()
        .flat_map(|table| table.take_while(|it| it.listens))
        .collect()
}

pub(super) fn bound_to(address: SocketAddr) -> impl Iterator<Item = Socket> {
    tables().flatten().filter(move |it| it.bound == address)
}

fn socket_in(line: &str) -> Option<Socket> {
    let fields: Vec<_> = line.split_whitespace().take(10).collect();
    let [_, bound, _, state, queues, _, _, user, _, inode] = fields[..] else {
        return None;
    };
    Some(Socket {
        bound: address_in(bound)?,
        listens: state == "0A",
        queued: u32::from_str_radix(queues.split_once(':')?.1, 16).ok()?,
        user: user.parse().ok()?,
        file: format!("socket:[{inode}]").into(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn a_listener_is_read_with_its_queue_and_its_owner() {
        let line = "   0: 0100007F:0BB8 00000000:0000 0A 00000000:00000011 00:00000000 00000000    33  0 815";
        let Socket {
            bound,
            queued,
            user,
            file,
            listens,
        } = socket_in(line).unwrap();
        assert_eq!((&*bound.to_string(), queued), ("127.0.0.1:3000", 17));
        assert_eq!((listens, user, file), (true, 33, "socket:[815]".into()));
        assert!(!socket_in(&line.replace(" 0A ", " 01 ")).unwrap().listens);
    }
}
