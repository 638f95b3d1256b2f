//! Says in plain words why TLS has failed. A certificate is "it".

use rustls::{AlertDescription as Alert, CertificateError as Is, Error, pki_types::CertificateDer};
use x509_parser::{
    certificate::X509Certificate,
    der_parser::oid::Oid,
    objects::{oid_registry, oid2sn},
    prelude::FromDer,
    public_key::PublicKey,
};

use super::certificate::{date, x509};

pub(super) const KEYS: &str =
    "supported are ECDSA with P-256 or P-384, Ed25519, and RSA with 2048, 3072 or 4096 bits";
const SIGNATURES: &str = "supported are ECDSA with SHA-256 or SHA-384, Ed25519, and RSA with SHA-256, SHA-384 or SHA-512";

/// The cause, and the cure for a certificate of a cluster.
pub(crate) fn explain(error: &Error) -> String {
    let cure = match error {
        Error::InvalidCertificate(Is::ExpiredContext { .. }) => {
            ": if `init --ssh` or `deploy` made the certificate, run `dos-cluster init --ssh \
             HOST,... --upgrade` and then `deploy`; otherwise, `dos-cluster certs renew` makes a \
             new one"
        }
        Error::InvalidCertificate(Is::InvalidPurposeContext { .. }) => {
            "; a node needs serverAuth and clientAuth, and a client needs clientAuth"
        }
        Error::InvalidCertificate(Is::UnknownIssuer | Is::BadSignature)
        | Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            ": is it another cluster's, or was the CA replaced?"
        }
        _ if is_of_a_ca(error) => ": have it issued with CA:FALSE",
        _ => "",
    };
    describe(error) + cure
}

/// The cause alone.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::General(why) => why.clone(),
        Error::InconsistentKeys(_) => {
            "its key belongs to another certificate: copy both together".into()
        }
        Error::InvalidCertificate(error) => describe_certificate(error),
        Error::NoCertificatesPresented | Error::AlertReceived(Alert::CertificateRequired) => {
            "no certificate was shown, and one is required".into()
        }
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            describe_certificate(&Is::UnknownIssuer)
        }
        Error::AlertReceived(Alert::CertificateExpired) => describe_certificate(&Is::Expired),
        Error::AlertReceived(alert) => format!(
            "the other side ends the handshake with the alert \"{}\"",
            words(alert)
        ),
        Error::PeerIncompatible(why) => format!(
            "the two sides have no version, cipher or kind of key in common ({})",
            words(why)
        ),
        Error::InvalidMessage(_) => "the other side does not speak TLS".into(),
        other => format!("the other side breaks the protocol ({})", words(other)),
    }
}

fn describe_certificate(error: &Is) -> String {
    match error {
        Is::ExpiredContext { time, not_after } => format!(
            "it expired at {}, and the time is now {}",
            date(not_after.as_secs()),
            date(time.as_secs())
        ),
        Is::NotValidYetContext { time, not_before } => format!(
            "it is not yet valid (only from {}), and the time is now {}: check the clocks",
            date(not_before.as_secs()),
            date(time.as_secs())
        ),
        Is::Expired | Is::NotValidYet => {
            "it has expired or is not yet valid: renew it, or check the clocks".into()
        }
        Is::InvalidPurposeContext { .. } => error.to_string(),
        Is::UnknownIssuer | Is::BadSignature => "its CA is not trusted".into(),
        Is::BadEncoding => "it is corrupt".into(),
        Is::NotValidForNameContext {
            expected,
            presented,
        } => {
            // Each is written like `DnsName("n1")`.
            let names: Vec<_> = presented
                .iter()
                .map(|it| {
                    it.split_once('(')
                        .map_or(&**it, |(_, name)| name.trim_matches(['"', ')']))
                })
                .collect();
            format!(
                "it has the subject alternative names {names:?}, and needs {:?}",
                expected.to_str()
            )
        }
        Is::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: id,
            ..
        } => {
            let name =
                Oid::from_der(id).map_or("an unknown algorithm".into(), |(_, oid)| name_of(&oid));
            format!("it is signed with {name}; {SIGNATURES}")
        }
        Is::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!("its signature does not fit the key of its CA; {KEYS}")
        }
        _ => match &*words(error) {
            OF_A_CA => {
                "it is a CA's certificate (CA:TRUE), which is only for signing others".into()
            }
            "end entity used as ca" => {
                "its issuer is not a CA: that certificate needs CA:TRUE".into()
            }
            "unsupported cert version" => {
                "it has X.509 version 1, and needs version 3: have it issued with extensions".into()
            }
            "unsupported critical extension" | "unhandled critical extension" => {
                "it has an unknown extension that is marked as critical".into()
            }
            "name constraint violation" => {
                "it has a name that the name constraints of its CA forbid".into()
            }
            "path len constraint violated" => {
                "its chain has more intermediate CAs than the path length of a CA allows".into()
            }
            other => format!("it is invalid ({other})"),
        },
    }
}

const OF_A_CA: &str = "ca used as end entity";

/// Whether a CA's certificate was shown in place of one that it has signed.
pub(crate) fn is_of_a_ca(error: &Error) -> bool {
    matches!(error, Error::InvalidCertificate(error) if words(error) == OF_A_CA)
}

/// The first key in a chain, or of a CA that has signed in it, whose kind is not supported. rustls reports that as a bad signature.
pub(super) fn unsupported(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
) -> Option<String> {
    let chain: Vec<_> = chain.iter().flat_map(|der| x509(der)).collect();
    let mut signers: Vec<_> = authorities.iter().flat_map(|der| x509(der)).collect();
    signers.retain(|ca| chain.iter().any(|link| link.issuer() == ca.subject()));
    chain
        .iter()
        .chain(&signers)
        .enumerate()
        .find_map(|(at, link)| {
            let whose = if at == 0 {
                "it".into()
            } else {
                format!("the CA {:?}", link.subject().to_string())
            };
            Some(format!(
                "{whose} has {}; {KEYS}",
                unsupported_key(link, at == 0)?
            ))
        })
}

/// A key that only verifies may be longer than one that `signs`.
fn unsupported_key(certificate: &X509Certificate<'_>, signs: bool) -> Option<String> {
    let key = certificate.public_key();
    let curve = key
        .algorithm
        .parameters
        .as_ref()
        .and_then(|it| it.as_oid().ok());
    match (
        key.parsed(),
        &*name_of(curve.as_ref().unwrap_or(&key.algorithm.algorithm)),
    ) {
        (Ok(PublicKey::RSA(rsa)), _)
            if (2048..=if signs { 4096 } else { 8192 }).contains(&rsa.key_size()) =>
        {
            None
        }
        (Ok(PublicKey::RSA(rsa)), _) => Some(format!("an RSA key of {} bits", rsa.key_size())),
        (_, "prime256v1" | "secp384r1" | "ed25519") => None,
        (_, name) => Some(format!("a key of the kind {name}")),
    }
}

fn name_of(oid: &Oid<'_>) -> String {
    oid2sn(oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned)
}

/// The name of an error's innermost variant as words. The libraries have no other text for most, and keep adding more.
fn words(error: &impl std::fmt::Debug) -> String {
    let text = format!("{error:?}");
    let head = text
        .split([' ', '{', '[', '"', ')'])
        .next()
        .unwrap_or_default();
    let name = head
        .rsplit('(')
        .find(|it| it.starts_with(char::is_uppercase))
        .unwrap_or_default();
    let mut words = String::new();
    for (before, letter) in std::iter::once('A').chain(name.chars()).zip(name.chars()) {
        words.extend((letter.is_uppercase() && !before.is_uppercase()).then_some(' '));
        words.push(letter.to_ascii_lowercase());
    }
    words
}
