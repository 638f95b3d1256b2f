//! Accepts a store whose own certificate is in `AWS_CA_BUNDLE`, as curl does. `openssl req -x509` marks such a certificate as a CA's, and
//! often names the host only in its subject; rustls refuses both.

use std::sync::Arc;

use object_store::{ClientOptions, client::HttpClient};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};

use crate::env::tls;

/// The certificates of the bundle that name the endpoint's host.
#[derive(Debug, Clone)]
pub(super) struct SelfSigned {
    pub(super) host: String,
    accepted: Vec<CertificateDer<'static>>,
    /// For any other certificate that the host shows.
    usual: Arc<WebPkiServerVerifier>,
}

impl SelfSigned {
    pub(super) fn find(bundle: &[CertificateDer<'static>], endpoint: &str) -> Option<Self> {
        let host = endpoint.parse::<http::Uri>().ok()?.host()?.to_owned();
        let accepted: Vec<_> = bundle
            .iter()
            .filter(|it| names(it, host.trim_matches(['[', ']'])))
            .cloned()
            .collect();
        accepted.first()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle.iter().cloned());
        let usual =
            WebPkiServerVerifier::builder_with_provider(roots.into(), tls::provider().into());
        Some(Self {
            host,
            accepted,
            usual: usual.build().ok()?,
        })
    }

    pub(super) fn client(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let config = ClientConfig::builder_with_provider(tls::provider().into())
            .with_safe_default_protocol_versions();
        let config = config
            .expect("ring has them")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(self.clone()));
        let builder =
            reqwest::Client::builder().tls_backend_preconfigured(config.with_no_client_auth());
        super::connection::client(builder, options)
    }
}

/// The subject counts only if there are no alternative names.
fn names(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(parsed) = tls::x509(certificate) else {
        return false;
    };
    if let Ok(None) = parsed.subject_alternative_name() {
        return parsed
            .subject()
            .iter_common_name()
            .any(|name| name.as_str().is_ok_and(|it| it.eq_ignore_ascii_case(host)));
    }
    let both = ParsedCertificate::try_from(certificate)
        .ok()
        .zip(ServerName::try_from(host).ok());
    both.is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
}

impl ServerCertVerifier for SelfSigned {
    fn verify_server_cert(
        &self,
        shown: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        time: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.accepted.contains(shown) || !names(shown, &name.to_str()) {
            return self
                .usual
                .verify_server_cert(shown, intermediates, name, ocsp, time);
        }
        let parsed = tls::x509(shown).map_err(Error::General)?;
        let [not_before, not_after] = [parsed.validity().not_before, parsed.validity().not_after]
            .map(|it| UnixTime::since_unix_epoch(std::time::Duration::from_secs(tls::unix_s(it))));
        match time {
            _ if time < not_before => {
                Err(CertificateError::NotValidYetContext { time, not_before }.into())
            }
            _ if time > not_after => {
                Err(CertificateError::ExpiredContext { time, not_after }.into())
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual
            .verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.usual
            .verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}
