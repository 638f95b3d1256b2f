//! The value of `--publish`.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    str::FromStr,
};

/// `PUBLIC=LOCAL`, or `PUBLIC=LOCAL,gate=off`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Publish {
    pub(crate) public: SocketAddr,
    pub(super) local: SocketAddr,
    pub(super) is_gated: bool,
}

impl Publish {
    /// Whether a connection to the program's port would arrive at the public port of `other`.
    pub(crate) fn leads_to(&self, other: &Self) -> bool {
        super::is_at(self.local, other.public)
    }
}

impl FromStr for Publish {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (ports, is_gated) = match text.split_once(',') {
            None => (text, true),
            Some((ports, "gate=on")) => (ports, true),
            Some((ports, "gate=off")) => (ports, false),
            Some((_, option)) => return Err(format!("{option:?} is no option; there is gate=off")),
        };
        let (public, local) = ports
            .split_once('=')
            .ok_or("expected PUBLIC=LOCAL, such as 0.0.0.0:80=127.0.0.1:3000 or 80=3000")?;
        let mut local = address(local, Ipv4Addr::LOCALHOST)?;
        // That is where the kernel leads a connection to "any address".
        match local.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => local.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => local.set_ip(Ipv6Addr::LOCALHOST.into()),
            ip => local.set_ip(ip.to_canonical()),
        }
        Ok(Self {
            public: address(public, Ipv4Addr::UNSPECIFIED)?,
            local,
            is_gated,
        })
    }
}

/// Parses `HOST:PORT`, or a port of `host`. Of a name's addresses one of IPv4 is taken, as most programs do for `localhost`.
fn address(text: &str, host: Ipv4Addr) -> Result<SocketAddr, String> {
    let found = match text.parse::<u16>() {
        Ok(port) => Some((host, port).into()),
        Err(_) => text
            .to_socket_addrs()
            .map_err(|error| format!("{text:?} is neither HOST:PORT nor a port: {error}"))?
            .min_by_key(SocketAddr::is_ipv6),
    };
    found
        .filter(|it| it.port() != 0)
        .ok_or_else(|| format!("{text:?} needs a port other than 0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_alone_is_public_on_all_addresses_and_local_on_loopback() {
        let parse = |text: &str| text.parse::<Publish>();
        assert_eq!(parse("80=3000"), parse("0.0.0.0:80=127.0.0.1:3000,gate=on"));
        assert!(!parse("[::]:80=localhost:3000,gate=off").unwrap().is_gated);
        for bad in [
            "80",
            "80:3000",
            "0=1",
            "80=",
            "=80",
            "80=70000",
            "80=3000,gate",
            "80=3000,",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        for (text, is_circle) in [
            ("80=80", true),
            ("[::]:80=80", true),
            ("127.0.0.2:80=80", false),
            ("80=81", false),
            ("127.0.0.1:80=0.0.0.0:80", true),
            ("127.0.0.1:80=[::ffff:127.0.0.1]:80", true),
        ] {
            let publish = parse(text).unwrap();
            assert_eq!(publish.leads_to(&publish), is_circle, "{text}");
        }
    }
}
