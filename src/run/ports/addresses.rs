//! The addresses of this host, and those at which a holder tells standbys to reach it.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    sync::LazyLock,
    time::Duration,
};

use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};

use crate::env::{sync::Mutex, time::Instant};

/// Each forwarded connection asks for the addresses, and a host may have hundreds.
const CACHED_FOR: Duration = Duration::from_secs(1);

/// An interface's name, and one of its addresses.
type Assigned = (String, IpAddr);

/// Gives `look` the addresses of all interfaces that are up. There are none if a sandbox forbids netlink.
fn with_assigned<T>(look: impl FnOnce(&[Assigned]) -> T) -> T {
    fn read() -> (Instant, Vec<Assigned>) {
        let up = getifaddrs()
            .into_iter()
            .flatten()
            .filter(|it| it.flags.contains(InterfaceFlags::IFF_UP));
        let assigned = up.filter_map(|it| {
            let address = it.address?;
            let v4 = address.as_sockaddr_in().map(|it| it.ip().into());
            Some((
                it.interface_name,
                v4.or(address.as_sockaddr_in6().map(|it| it.ip().into()))?,
            ))
        });
        (Instant::now(), assigned.collect())
    }
    static KNOWN: LazyLock<Mutex<(Instant, Vec<Assigned>)>> = LazyLock::new(|| Mutex::new(read()));
    let mut known = KNOWN.lock();
    if known.0.elapsed() > CACHED_FOR {
        *known = read();
    }
    look(&known.1)
}

/// A `bind` is the last resort, because it takes any address under `ip_nonlocal_bind`.
pub(super) fn is_own(ip: IpAddr) -> bool {
    ip.is_loopback()
        || with_assigned(|all| match all {
            [] => UdpSocket::bind((ip, 0)).is_ok(),
            _ => all.iter().any(|(_, own)| *own == ip),
        })
}

/// Whether a connection to `address` arrives at a listener of this host on `bound`.
pub(super) fn is_at(address: SocketAddr, bound: SocketAddr) -> bool {
    let takes_family = bound.is_ipv6() || address.is_ipv4();
    address.port() == bound.port()
        && (address.ip() == bound.ip()
            || bound.ip().is_unspecified() && takes_family && is_own(address.ip()))
}

/// An address of this host that is not loopback, of the same family as `like`. The interface that has `near` is preferred.
pub(super) fn outer(like: IpAddr, near: Option<IpAddr>) -> Option<IpAddr> {
    let fits = |ip: &IpAddr| {
        ip.is_ipv4() == like.is_ipv4()
            && !ip.is_loopback()
            && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
    };
    with_assigned(|all| {
        let preferred = all
            .iter()
            .find(|(_, ip)| Some(*ip) == near)
            .map(|(name, _)| name);
        let best = all
            .iter()
            .filter(|(_, ip)| fits(ip))
            .min_by_key(|(name, _)| Some(name) != preferred);
        best.map(|(_, ip)| *ip)
    })
}

/// Whether this host has an address of either family that is not loopback.
pub(super) fn has_network() -> bool {
    let families: [IpAddr; 2] = [
        Ipv4Addr::LOCALHOST.into(),
        std::net::Ipv6Addr::LOCALHOST.into(),
    ];
    families.into_iter().any(|like| outer(like, None).is_some())
}

/// The addresses of this host from which the servers are reached, loopback last. Blocks on their names.
pub(super) fn sources_towards(servers: &[String]) -> Vec<IpAddr> {
    let servers = servers.iter().flat_map(|it| it.to_socket_addrs()).flatten();
    let mut sources: Vec<_> = servers
        .filter_map(crate::env::net::source_towards)
        .collect();
    sources.sort_by_key(IpAddr::is_loopback);
    sources
}

/// `HOST:PORT` for a public port. The host is empty if there is none that others could use.
pub(super) fn advertise(
    public: SocketAddr,
    given: Option<&str>,
    sources: impl FnOnce() -> Vec<IpAddr>,
) -> String {
    let port = public.port();
    if let Some(host) = given.filter(|host| public.is_ipv6() || !host.starts_with('[')) {
        return format!("{host}:{port}");
    }
    if !public.ip().is_unspecified() {
        return public.to_string();
    }
    let sources = sources();
    let direct = sources
        .iter()
        .find(|ip| public.is_ipv6() || ip.is_ipv4())
        .copied();
    let near = sources.first().copied();
    let same_machine = near
        .filter(IpAddr::is_loopback)
        .map(|_| Ipv4Addr::LOCALHOST.into());
    match direct.or_else(|| outer(public.ip(), near)).or(same_machine) {
        Some(ip) => SocketAddr::new(ip, port).to_string(),
        None => {
            tracing::error!(
                "standbys cannot forward port {port}, because this host has no address for {public}; publish [::]:{port}, or use --advertise"
            );
            format!(":{port}")
        }
    }
}

/// Which of a holder's addresses belongs to the port in this place of so many. The same number counts, and else the same place: hosts
/// that share a machine have different ports.
pub(super) fn of_holder(
    addresses: &[String],
    port: u16,
    (place, count): (usize, usize),
) -> Result<&str, &'static str> {
    let in_order = addresses.get(place).filter(|_| addresses.len() == count);
    let same = in_order
        .into_iter()
        .chain(addresses)
        .filter(|it| it.ends_with(&format!(":{port}")));
    match same.min_by_key(|it| it.starts_with(':')).or(in_order) {
        Some(address) if address.starts_with(':') => Err(
            "the primary has no address to which this port can be forwarded; see the \
                 primary's log",
        ),
        Some(address) => Ok(address),
        None => Err("the primary does not publish this port"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_a_cluster_on_ipv6_each_port_gets_an_address_of_its_own_family() {
        let told = |public: &str| {
            advertise(public.parse().unwrap(), None, || {
                vec![std::net::Ipv6Addr::LOCALHOST.into()]
            })
        };
        assert_eq!(told("[::]:80"), "[::1]:80");
        let narrow: SocketAddr = told("0.0.0.0:81").parse().unwrap();
        assert!(narrow.is_ipv4() && is_own(narrow.ip()));
    }

    #[test]
    fn a_port_without_an_address_does_not_disable_the_others() {
        let told = [":80", "[::1]:80", ":81", "host:90"].map(String::from);
        assert_eq!(of_holder(&told, 80, (0, 4)), Ok("[::1]:80"));
        assert!(of_holder(&told, 81, (2, 4)).is_err());
        assert_eq!(of_holder(&told, 91, (3, 4)), Ok("host:90"));
    }
}
