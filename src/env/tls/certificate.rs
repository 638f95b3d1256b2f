//! What a certificate says. Whether that is true, [`trust`](super::trust) decides.

use std::{
    net::IpAddr,
    time::{Duration, UNIX_EPOCH},
};

use x509_parser::{certificate::X509Certificate, extensions::GeneralName, time::ASN1Time};

use super::subject::{EXPECTED, SCHEME, Subject};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Certificate {
    pub(crate) subject: Subject,
    /// The common name, which is only for people.
    pub(crate) name: String,
    /// Lowercase hexadecimal, without leading zeros.
    pub(crate) serial: String,
    /// Its DNS names and IP addresses.
    pub(crate) hosts: Vec<String>,
    pub(crate) expires_unix_s: u64,
    /// From when on it needs renewal.
    pub(crate) renew_unix_s: u64,
}

impl Certificate {
    pub(crate) fn parse(der: &[u8]) -> Result<Self, String> {
        let parsed = x509(der)?;
        let names = parsed.subject_alternative_name().ok().flatten();
        let (mut uris, mut hosts) = (Vec::new(), Vec::new());
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            match *name {
                GeneralName::URI(uri) if uri.starts_with(SCHEME) => uris.push(uri),
                GeneralName::DNSName(host) => hosts.push(host.to_owned()),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                    let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                    hosts.extend(ip.map(|ip| ip.to_string()));
                }
                _ => {}
            }
        }
        let [uri] = uris[..] else {
            return Err(format!(
                "it must name exactly one role in its subject alternative names, but names {}. A \
                 role is a URI of the form {EXPECTED}",
                uris.len()
            ));
        };
        let name = parsed
            .subject()
            .iter_common_name()
            .find_map(|name| name.as_str().ok());
        Ok(Self {
            subject: uri.parse()?,
            name: name.unwrap_or_default().to_owned(),
            serial: parsed.serial.to_str_radix(16),
            hosts,
            expires_unix_s: unix_s(parsed.validity().not_after),
            renew_unix_s: super::trust::renewal(parsed.validity()),
        })
    }
}

pub(crate) fn x509(der: &[u8]) -> Result<X509Certificate<'_>, String> {
    match x509_parser::parse_x509_certificate(der) {
        Ok((_, parsed)) => Ok(parsed),
        Err(_) => Err("a certificate cannot be parsed as X.509".to_owned()),
    }
}

pub(crate) fn unix_s(time: ASN1Time) -> u64 {
    time.timestamp().try_into().unwrap_or(0)
}

/// A certificate's date, as RFC 3339 writes it.
pub(crate) fn date(unix_s: u64) -> String {
    const END_OF_9999: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(unix_s.min(END_OF_9999)))
        .to_string()
}
