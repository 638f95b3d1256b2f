//! One version of a process's files, checked, as configurations for rustls.

use std::{net::IpAddr, sync::Arc, time::Duration};

use rustls::{
    CertificateError, CipherSuite, ClientConfig, DigitallySignedStruct, Error, RootCertStore,
    ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::{
    Certificate, Role,
    certificate::{date, unix_s, x509},
    explain::{explain, unsupported},
    files::Files,
};
use crate::env::time;
use x509_parser::certificate::Validity;

/// The longest time before its expiry for which a certificate needs renewal.
const RENEW_WITHIN_S_MAX: u64 = 30 * 86_400;

/// What a port speaks within TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// The client must show a certificate.
    Grpc,
    /// It may do without.
    Http,
}

#[derive(Debug)]
pub(super) struct Trust {
    pub(super) files: Files,
    pub(super) own: Certificate,
    /// When the certificate expires, or before that a CA above it.
    pub(super) expires_unix_s: u64,
    /// From when on it, or a CA above it, needs renewal.
    pub(super) renew_unix_s: u64,
    provider: Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    key: Arc<SingleCertAndKey>,
}

/// The cryptography of all TLS in this program, with the fastest cipher first.
pub(crate) fn provider() -> CryptoProvider {
    #[allow(
        deprecated,
        reason = "for lack of post-quantum key exchange, which the threat model states"
    )]
    let mut provider = crypto::ring::default_provider();
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

pub(super) fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(time::unix_millis()))
}

impl Trust {
    /// Checks all that others will check. `hosts` are those that a node must be valid for.
    pub(super) fn new(files: Files, hosts: Option<&[String]>) -> Result<Self, String> {
        let provider = provider();
        let mut roots = RootCertStore::empty();
        for authority in &files.authorities {
            roots
                .add(authority.clone())
                .map_err(|_| "a CA's certificate is corrupt")?;
        }
        let own = Certificate::parse(&files.chain[0])?;
        let key = CertifiedKey::from_der(files.chain.clone(), files.key.clone_key(), &provider);
        let trust = Self {
            own,
            expires_unix_s: earliest(&files, |it| unix_s(it.not_after))?,
            renew_unix_s: earliest(&files, renewal)?,
            key: Arc::new(key.map_err(|error| explain_key(&files, &error))?.into()),
            provider: Arc::new(provider),
            roots: Arc::new(roots),
            files,
        };
        trust.verify(&trust.files.chain)?;
        if trust.expires_unix_s < now().as_secs() {
            return Err(format!(
                "its CA expired at {}: renew the CA",
                date(trust.expires_unix_s)
            ));
        }
        for host in hosts.into_iter().flatten() {
            let checked = trust.servers(Vec::new()).verify(&trust.files.chain, host);
            checked.map_err(|error| explain(&error))?;
        }
        Ok(trust)
    }

    /// Verifies a client's or a member's chain, as a handshake does.
    pub(super) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), String> {
        let verified =
            self.clients(Protocol::Grpc)
                .verify_client_cert(&chain[0], &chain[1..], now());
        if verified.is_err()
            && let Some(why) = unsupported(chain, &self.files.authorities)
        {
            return Err(why);
        }
        match verified {
            Ok(_) => Ok(()),
            Err(Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => {
                let trusted = self.files.authorities.iter().flat_map(|der| x509(der));
                let trusted: Vec<_> = trusted.map(|ca| ca.subject().to_string()).collect();
                let issuer = x509(&chain[0])?.issuer().to_string();
                Err(format!(
                    "it is signed by the CA {issuer:?}, which is not a trusted one. The trusted \
                     CAs are {trusted:?}"
                ))
            }
            Err(error) => Err(explain(&error)),
        }
    }

    fn clients(&self, protocol: Protocol) -> Arc<dyn ClientCertVerifier> {
        let verifier =
            WebPkiClientVerifier::builder_with_provider(self.roots.clone(), self.provider.clone());
        let verifier = match protocol {
            Protocol::Grpc => verifier,
            Protocol::Http => verifier.allow_unauthenticated(),
        };
        verifier.build().expect("there is a CA")
    }

    fn servers(&self, aliases: Vec<String>) -> NodeVerifier {
        NodeVerifier {
            cluster: self.own.subject.cluster.clone(),
            aliases,
            roots: self.roots.clone(),
            algorithms: self.provider.signature_verification_algorithms,
        }
    }

    pub(super) fn server_config(&self, protocol: Protocol) -> ServerConfig {
        let mut config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .expect("ring has them")
            .with_client_cert_verifier(self.clients(protocol))
            .with_cert_resolver(self.key.clone());
        // A resumed session would skip the check of the client's certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = match protocol {
            Protocol::Grpc => vec![b"h2".to_vec()],
            Protocol::Http => vec![b"http/1.1".to_vec()],
        };
        config
    }

    /// The server may be valid for one of `aliases` instead of the host that is dialled.
    pub(super) fn client_config(&self, aliases: Vec<String>) -> ClientConfig {
        let mut config = ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("ring has it")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.servers(aliases)))
            .with_client_cert_resolver(self.key.clone());
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![b"h2".to_vec()];
        config
    }
}

fn explain_key(files: &Files, error: &Error) -> String {
    unsupported(&files.chain[..1], &[]).unwrap_or_else(|| match error {
        Error::General(_) => format!(
            "its key file is corrupt or has another kind of key; {}",
            super::explain::KEYS
        ),
        _ => explain(error),
    })
}

/// Issuers renew after two thirds of the lifetime, so a warning comes later than that.
pub(super) fn renewal(validity: &Validity) -> u64 {
    let (begins, ends) = (unix_s(validity.not_before), unix_s(validity.not_after));
    ends - (ends.saturating_sub(begins) / 4).min(RENEW_WITHIN_S_MAX)
}

/// The earliest of a date in the chain. rustls ignores the dates of a trusted CA, but other clients do not.
fn earliest(files: &Files, date: fn(&Validity) -> u64) -> Result<u64, String> {
    let mut earliest = u64::MAX;
    for der in &files.chain {
        let link = x509(der)?;
        let issuers = files.authorities.iter().flat_map(|der| x509(der));
        let issuers = issuers.filter(|ca| ca.subject() == link.issuer());
        let issuer = issuers.map(|ca| date(ca.validity())).max();
        earliest = earliest
            .min(date(link.validity()))
            .min(issuer.unwrap_or(u64::MAX));
    }
    Ok(earliest)
}

/// The usual checks of a server, which must also be a node of this cluster.
#[derive(Debug)]
struct NodeVerifier {
    cluster: String,
    aliases: Vec<String>,
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl NodeVerifier {
    fn verify(&self, chain: &[CertificateDer<'_>], host: &str) -> Result<(), Error> {
        let certificate = Certificate::parse(&chain[0]).map_err(Error::General)?;
        let (has, needs) = (&certificate.subject, &self.cluster);
        if has.role != Role::Node || has.cluster != *needs {
            return Err(Error::General(format!(
                "it has the role {} in cluster {}, but a server needs the role node in cluster \
                 {needs}",
                has.role, has.cluster
            )));
        }
        let parsed = ParsedCertificate::try_from(&chain[0])?;
        verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &self.roots,
            &chain[1..],
            now(),
            self.algorithms.all,
        )?;
        let is_named = |host: &str| {
            ServerName::try_from(host).is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
        };
        // Loopback, where forwarded ports are, names no machine.
        if is_loopback(host) || is_named(host) || self.aliases.iter().any(|alias| is_named(alias)) {
            return Ok(());
        }
        Err(Error::General(format!(
            "it is valid for the names {:?}, but not for {host:?}: use one of those names, or add \
             this one with `dos-cluster certs renew --also {host}`",
            certificate.hosts
        )))
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = [std::slice::from_ref(end_entity), intermediates].concat();
        self.verify(&chain, &name.to_str())?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The host of `host:port`, without brackets.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost"
        || host
            .parse::<IpAddr>()
            .is_ok_and(|ip| ip.to_canonical().is_loopback())
}
