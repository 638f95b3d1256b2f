//! The value of `--publish`.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    str::FromStr,
};

/// `PUBLIC=LOCAL`, with options after commas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Publish {
    pub(crate) public: SocketAddr,
    pub(crate) local: SocketAddr,
    pub(crate) is_gated: bool,
    pub(super) from: Option<Source>,
    /// Whether each connection to the program begins with a header of the PROXY protocol.
    pub(super) has_proxy_header: bool,
}

/// The address from which the program is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Loopback,
    Host,
}

impl Publish {
    /// Whether the program is connected from another address than loopback, which many programs trust. That is the default wherever
    /// clients may be remote, unless the program is told their addresses.
    pub(super) fn avoids_loopback(&self) -> bool {
        let may_mislead = !self.public.ip().to_canonical().is_loopback() && !self.has_proxy_header;
        self.local.ip().is_loopback() && self.from.map_or(may_mislead, |it| it == Source::Host)
    }

    /// Whether the host needs an IPv4 address other than loopback to connect to the program.
    pub(crate) fn needs_ipv4(&self) -> bool {
        self.avoids_loopback() && self.local.is_ipv4()
    }

    /// Whether a connection to the program's port would arrive at the public port of `other`.
    pub(crate) fn leads_to(&self, other: &Self) -> bool {
        super::is_at(self.local, other.public)
    }
}

impl FromStr for Publish {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let ports = parts.next().unwrap_or_default();
        let (mut is_gated, mut from, mut has_proxy_header, mut given) =
            (true, None, false, Vec::new());
        for option in parts {
            match option {
                "gate=on" | "gate=off" => is_gated = option == "gate=on",
                "from=host" => from = Some(Source::Host),
                "from=loopback" => from = Some(Source::Loopback),
                "proxy=v2" => has_proxy_header = true,
                _ => {
                    return Err(format!(
                        "{option:?} is not an option; the options are gate=off, from=host, \
                         from=loopback and proxy=v2"
                    ));
                }
            }
            let name = option.split('=').next().unwrap_or_default();
            if given.contains(&name) {
                return Err(format!("{name} is given twice"));
            }
            given.push(name);
        }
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
            from,
            has_proxy_header,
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
        for (text, avoids_loopback) in [
            ("80=3000", true),
            ("192.0.2.1:80=3000,gate=off", true),
            ("80=3000,from=loopback", false),
            ("80=3000,proxy=v2", false),
            ("80=3000,proxy=v2,from=host", true),
            ("127.0.0.1:80=3000", false),
            ("127.0.0.1:80=3000,from=host", true),
        ] {
            assert_eq!(
                parse(text).unwrap().avoids_loopback(),
                avoids_loopback,
                "{text}"
            );
        }
        for bad in [
            "80",
            "80:3000",
            "0=1",
            "80=",
            "=80",
            "80=70000",
            "80=3000,gate",
            "80=3000,",
            "80=3000,proxy=v1",
            "80=3000,from=host,from=loopback",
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
