//! The names under which an HTTP port answers. A web site can make its own name resolve to 127.0.0.1, and its scripts could then read
//! whatever answers there (DNS rebinding).

use std::net::IpAddr;

use http::{HeaderMap, header, uri::Authority};

/// The name in a request's `Host` header, unless it is an IP address, a name of this machine, or one of the `known` names.
pub(crate) fn foreign_name<'a>(
    headers: &HeaderMap,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<String> {
    // Browsers always send it.
    let header = headers.get(header::HOST)?.as_bytes();
    let Ok(authority) = Authority::try_from(header) else {
        return Some(String::from_utf8_lossy(header).into_owned());
    };
    let name = authority
        .host()
        .trim_matches(['[', ']'])
        .trim_end_matches('.')
        .to_ascii_lowercase();
    let is_it = |own: &str| own.trim_end_matches('.').eq_ignore_ascii_case(&name);
    let is_own = name.parse::<IpAddr>().is_ok()
        || name == "localhost"
        || name.ends_with(".localhost")
        || is_it(&rustix::system::uname().nodename().to_string_lossy())
        || known.into_iter().any(is_it);
    (!is_own).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_own_names_are_answered() {
        for (host, is_answered) in [
            ("127.0.0.1:7422", true),
            ("[::1]:7422", true),
            ("LOCALHOST", true),
            ("N1.example.:80", true),
            ("n1.example.evil.example", false),
            ("127.0.0.1.evil.example:7422", false),
            ("localhost.evil.example", false),
            ("a b", false),
        ] {
            let headers = HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]);
            assert_eq!(
                foreign_name(&headers, ["n1.example"]).is_none(),
                is_answered,
                "{host}"
            );
        }
    }
}
