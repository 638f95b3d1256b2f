//! Reads certificates and keys: a folder with `tls.crt`, `tls.key` and `ca.crt`, or one file with all three.

use std::{
    fmt,
    io::Read,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use super::{Certificate, certificate::x509};
use crate::env::fs;

pub(crate) const CERTIFICATE_FILE: &str = "tls.crt";
pub(crate) const KEY_FILE: &str = "tls.key";
pub(crate) const CA_FILE: &str = "ca.crt";
const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) type Certificates = Vec<CertificateDer<'static>>;

/// One file in PEM format.
pub(crate) struct Pem {
    path: PathBuf,
    text: String,
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}

impl Pem {
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        fs::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        // As editors and YAML leave it: with a byte order mark, or indented.
        let text = String::from_utf8_lossy(&bytes).replace('\u{feff}', "");
        Ok(Self {
            path: path.to_owned(),
            text: text.lines().flat_map(|line| [line.trim(), "\n"]).collect(),
        })
    }

    /// At least one. The one with a role comes first.
    pub(crate) fn certificates(&self) -> Result<Certificates, String> {
        let found: Result<Certificates, _> =
            CertificateDer::pem_slice_iter(self.text.as_bytes()).collect();
        let path = self.path.display();
        let mut found = found.map_err(|_| format!("{path} is corrupt or incomplete"))?;
        if found.is_empty() {
            return Err(format!("{path} has no certificate in PEM format"));
        }
        found.sort_by_cached_key(|der| Certificate::parse(der).is_err());
        Ok(found)
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        PrivateKeyDer::from_pem_slice(self.text.as_bytes()).map_err(|_| {
            format!(
                "{} has no unencrypted private key in PEM format",
                self.path.display()
            )
        })
    }
}

/// A certificate with its key, and the CAs to trust.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Files {
    /// The certificate, then intermediate CAs.
    pub(super) chain: Certificates,
    pub(super) key: PrivateKeyDer<'static>,
    pub(super) authorities: Certificates,
}

impl Files {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        if path.is_dir() {
            let read = |name| Pem::read(&path.join(name));
            let hint = |why| {
                format!("{why}; the folder needs {CERTIFICATE_FILE}, {KEY_FILE} and {CA_FILE}")
            };
            return Ok(Self {
                chain: read(CERTIFICATE_FILE).map_err(hint)?.certificates()?,
                key: read(KEY_FILE)?.key()?,
                authorities: read(CA_FILE)?.certificates()?,
            });
        }
        let file = Pem::read(path)?;
        let (mut chain, key) = (file.certificates()?, file.key()?);
        let authorities = chain.split_off(1);
        if authorities.is_empty() {
            return Err(format!(
                "the file has only one certificate, and needs the CA's too: append {CA_FILE} to \
                 it"
            ));
        }
        let is_intermediate =
            |der: &&CertificateDer<'_>| x509(der).is_ok_and(|ca| ca.subject() != ca.issuer());
        chain.extend(authorities.iter().filter(is_intermediate).cloned());
        Ok(Self {
            chain,
            key,
            authorities,
        })
    }
}

/// A warning, if every user can read the key in this file or folder.
pub(crate) fn exposed_key(path: &Path) -> Option<String> {
    let key = if path.is_dir() {
        &path.join(KEY_FILE)
    } else {
        path
    };
    let mode = key.metadata().ok()?.mode();
    (mode & 0o004 != 0).then(|| {
        format!(
            "the key in {0} is world-readable: chmod 600 {0}",
            key.display()
        )
    })
}
