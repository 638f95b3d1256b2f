//! A CA in a directory.
//!
//! | file | holds |
//! | --- | --- |
//! | `ca.crt` | the trusted CAs: one, or two while it is being replaced |
//! | `ca.key` | the key that signs |
//! | `ca-next.key` | the key of a CA that is trusted already, and does not sign yet |
//! | `issued/SERIAL.crt` | each certificate that was issued, so that it can be revoked when its file is lost |
//! | `issued/SERIAL.revoked` | nothing: `certs revoke` has revoked it from here |

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use clap::ValueEnum;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType,
};
use rustls::pki_types::CertificateDer;
use x509_parser::{
    certificate::X509Certificate, parse_x509_certificate, x509::AttributeTypeAndValue,
};

use crate::{
    console::{
        Failure, cannot,
        replace::{replace, replace_secret},
    },
    env::{
        fs, rng, time,
        tls::{CA_FILE, CERTIFICATE_FILE, Certificate, KEY_FILE, Pem, Role, Subject},
    },
};

pub(crate) const CA_KEY: &str = "ca.key";
const NEXT_KEY: &str = "ca-next.key";
const ISSUED: &str = "issued";
/// How much longer a CA is valid than the certificate for which it is made or extended.
const CA_MARGIN: Duration = Duration::from_hours(10 * 365 * 24);
/// Certificates are valid from so long ago, for machines whose clocks are behind.
pub(crate) const BACKDATED: Duration = Duration::from_hours(24);

/// A step in the replacement of a CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Step {
    /// Make a new CA, and trust it beside the old one
    Add,
    /// Sign with the new CA
    Switch,
    /// Stop trusting the old CA
    Drop,
}

/// A certificate to issue.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) role: Role,
    pub(crate) name: String,
    pub(crate) hosts: Vec<String>,
    pub(crate) path: PathBuf,
    /// Whether `path` is a folder of three files, or one file.
    pub(crate) is_folder: bool,
}

pub(crate) struct Authority {
    dir: PathBuf,
    key: KeyPair,
    trusted: Vec<CertificateDer<'static>>,
    _lock: fs::File,
}

impl Authority {
    pub(crate) fn create(dir: &Path, cluster: &str) -> Result<Self, Failure> {
        fs::create_dir_all_synced(dir).map_err(|error| cannot("create", dir, &error))?;
        let _lock = lock(dir)?;
        if [CA_KEY, CA_FILE].iter().any(|name| dir.join(name).exists()) {
            let failure = Failure::refused(format!("{} has a CA already", dir.display()));
            return Err(failure.try_next(
                "`dos-cluster certs issue` to get a certificate from that CA, or another --dir \
                 for a new CA",
            ));
        }
        let (key, certificate) = new_ca(cluster, &dir.join(CA_KEY))?;
        let authority = Self {
            dir: dir.to_owned(),
            key,
            trusted: vec![certificate],
            _lock,
        };
        authority.save()?;
        Ok(authority)
    }

    pub(crate) fn open(dir: &Path) -> Result<Self, Failure> {
        if !dir.join(CA_KEY).try_exists().unwrap_or(true) {
            return Err(no_ca(dir, CA_KEY));
        }
        Ok(Self {
            _lock: lock(dir)?,
            dir: dir.to_owned(),
            key: read_key(&dir.join(CA_KEY))?,
            trusted: certificates(&dir.join(CA_FILE))?,
        })
    }

    fn bundle(&self) -> String {
        self.trusted.iter().map(|der| to_pem(der)).collect()
    }

    fn save(&self) -> Result<(), Failure> {
        replace(&self.dir.join(CA_FILE), self.bundle().as_bytes()).map(drop)
    }

    /// The trusted CA that has this key, and its place among them.
    fn ca_of(&self, key: &KeyPair) -> anyhow::Result<(usize, X509Certificate<'_>)> {
        let mut all = self
            .trusted
            .iter()
            .enumerate()
            .filter_map(|(place, der)| Some((place, parse_x509_certificate(der).ok()?.1)));
        let found =
            all.find(|(_, ca)| *ca.public_key().subject_public_key.data == *key.public_key_raw());
        found.ok_or_else(|| {
            anyhow!(
                "the CA's key in {} does not match any certificate in that directory's {CA_FILE}",
                self.dir.display()
            )
        })
    }

    /// The name of the cluster, and of the CA that signs.
    fn names(&self) -> anyhow::Result<(String, String)> {
        let (_, ca) = self.ca_of(&self.key)?;
        let text = |part: Option<&AttributeTypeAndValue<'_>>| Some(part?.as_str().ok()?.to_owned());
        let (cluster, name) = (
            text(ca.subject().iter_organization().next()),
            text(ca.subject().iter_common_name().next()),
        );
        let names = cluster
            .zip(name)
            .filter(|(_, name)| name.starts_with("dos-cluster CA"));
        names.with_context(|| {
            format!(
                "the CA in {} was not made by `certs create`: issue certificates with the tool \
                 that made that CA",
                self.dir.display()
            )
        })
    }

    /// Refuses a certificate that somebody else has made: renewing it would grant whatever role it claims.
    pub(crate) fn check_own(
        &self,
        path: &Path,
        der: &CertificateDer<'_>,
        serial: &str,
    ) -> Result<(), Failure> {
        if has_issued(&self.dir, der, serial) {
            return Ok(());
        }
        let message = format!(
            "cannot renew {}: it was not issued by the CA in {}",
            path.display(),
            self.dir.display()
        );
        Err(Failure::refused(message).try_next("dos-cluster certs issue --help"))
    }

    /// Makes a new key and its certificate, and writes them with the trusted CAs.
    pub(crate) fn issue(
        &mut self,
        order: &Order,
        valid_for: Duration,
    ) -> Result<Certificate, Failure> {
        let (certificate, [signed, bundle, key]) = self.issue_texts(order, valid_for)?;
        let path = &order.path;
        if order.is_folder {
            fs::create_dir_all_synced(path).map_err(|error| cannot("create", path, &error))?;
            replace(&path.join(CA_FILE), bundle.as_bytes())?;
            replace_secret(&path.join(KEY_FILE), key.as_bytes())?;
            replace(&path.join(CERTIFICATE_FILE), signed.as_bytes())?;
        } else {
            replace_secret(path, [signed, bundle, key].concat().as_bytes())?;
        }
        Ok(certificate)
    }

    /// Makes a new key and its certificate. Returns the texts of the certificate, the trusted CAs and the key.
    pub(crate) fn issue_texts(
        &mut self,
        order: &Order,
        valid_for: Duration,
    ) -> Result<(Certificate, [String; 3]), Failure> {
        self.outlast(valid_for)?;
        let (key, signed) = self
            .sign(order, valid_for)
            .with_context(|| format!("cannot issue the certificate {}", order.path.display()))?;
        let certificate = Certificate::parse(signed.der()).map_err(Failure::error)?;
        let (key, signed) = (key.serialize_pem(), signed.pem());
        // IMPORTANT: recorded first, or there could be a certificate that nobody can revoke.
        let record = record(&self.dir, &certificate.serial);
        replace(&record, signed.as_bytes())?;
        Ok((certificate, [signed, self.bundle(), key]))
    }

    fn sign(
        &self,
        order: &Order,
        valid_for: Duration,
    ) -> anyhow::Result<(KeyPair, rcgen::Certificate)> {
        let subject = Subject {
            cluster: self.names()?.0,
            role: order.role.clone(),
        };
        let mut params = params(
            &subject.cluster,
            &order.name,
            order.hosts.clone(),
            valid_for,
        )?;
        params
            .subject_alt_names
            .push(SanType::URI(subject.to_string().try_into()?));
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if order.role == Role::Node {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let issuer = Issuer::from_ca_cert_der(&self.trusted[self.ca_of(&self.key)?.0], &self.key)?;
        let key = KeyPair::generate()?;
        let signed = params.signed_by(&key, &issuer)?;
        Ok((key, signed))
    }

    /// Extends a CA that has expired, or would before a new certificate. It keeps its name and key, so what it has signed stays valid.
    fn outlast(&mut self, valid_for: Duration) -> Result<(), Failure> {
        let (place, ca) = self.ca_of(&self.key)?;
        if ca.validity().not_after.to_datetime()
            >= rcgen::date_time_ymd(1970, 1, 1) + now() + valid_for
        {
            return Ok(());
        }
        let (cluster, name) = self.names()?;
        self.trusted[place] = self_signed(&cluster, &name, &self.key, valid_for + CA_MARGIN)?;
        self.save()
    }

    /// Takes one step, which cannot be skipped. The first two may be repeated.
    pub(crate) fn replace(&mut self, step: Step) -> Result<(), Failure> {
        let next = self.dir.join(NEXT_KEY);
        let is_added = next.exists() && self.ca_of(&read_key(&next)?).is_ok();
        let first = |step| {
            let failure = Failure::refused(format!(
                "the replacement of the CA in {} needs the step `{step}` first",
                self.dir.display()
            ));
            Err(failure.try_next(format!(
                "dos-cluster certs replace-ca {step} --dir {}",
                self.dir.display()
            )))
        };
        match (step, is_added, self.trusted.len()) {
            (Step::Add, false, 1) => self.trusted.push(new_ca(&self.names()?.0, &next)?.1),
            (Step::Switch, true, _) => {
                self.key = read_key(&next)?;
                let renamed = fs::rename(&next, &self.dir.join(CA_KEY))
                    .and_then(|()| fs::sync_dir(&self.dir));
                renamed.map_err(|error| cannot("rename", &next, &error))?;
            }
            (Step::Drop, false, 2..) => {
                self.trusted = vec![self.trusted[self.ca_of(&self.key)?.0].clone()]
            }
            (Step::Add, false, _) => return first("drop"),
            (Step::Switch, false, 1) | (Step::Drop, false, _) => return first("add"),
            (Step::Drop, true, _) => return first("switch"),
            (Step::Add, true, _) | (Step::Switch, false, _) => {}
        }
        self.save()
    }
}

/// All that the CA in `dir` has issued, by name and expiry.
pub(crate) fn issued(dir: &Path) -> Result<Vec<Certificate>, Failure> {
    let names = fs::list_dir(&dir.join(ISSUED)).map_err(|_| no_ca(dir, ISSUED))?;
    let paths = names.iter().map(|name| dir.join(ISSUED).join(name));
    let paths = paths.filter(|path| path.extension().is_some_and(|kind| kind == "crt"));
    let mut all = paths
        .map(|path| Ok(read(&path)?.0))
        .collect::<Result<Vec<_>, Failure>>()?;
    all.sort_by_cached_key(|one| (one.name.clone(), one.expires_unix_s));
    Ok(all)
}

fn record(dir: &Path, serial: &str) -> PathBuf {
    dir.join(ISSUED).join(format!("{serial}.crt"))
}

pub(crate) fn has_issued(dir: &Path, der: &CertificateDer<'_>, serial: &str) -> bool {
    certificates(&record(dir, serial)).is_ok_and(|recorded| recorded[0] == *der)
}

pub(crate) fn revoked_mark(dir: &Path, serial: &str) -> PathBuf {
    dir.join(ISSUED).join(format!("{serial}.revoked"))
}

/// The certificate in a file or folder, valid or not.
pub(crate) fn read(path: &Path) -> Result<(Certificate, Vec<CertificateDer<'static>>), Failure> {
    let file = if path.is_dir() {
        &path.join(CERTIFICATE_FILE)
    } else {
        path
    };
    let chain = certificates(file)?;
    let certificate = Certificate::parse(&chain[0])
        .map_err(|why| Failure::usage(format!("cannot use {}: {why}", file.display())))?;
    Ok((certificate, chain))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    Pem::read(path)
        .and_then(|file| file.certificates())
        .map_err(Failure::usage)
}

fn read_key(path: &Path) -> Result<KeyPair, Failure> {
    let der = Pem::read(path)
        .and_then(|file| file.key())
        .map_err(Failure::usage)?;
    Ok(KeyPair::try_from(&der).with_context(|| format!("cannot use {}", path.display()))?)
}

fn no_ca(dir: &Path, missing: &str) -> Failure {
    Failure::usage(format!(
        "{} is not a CA's directory: it has no {missing}",
        dir.display()
    ))
    .try_next("--dir with the directory of `dos-cluster certs create`")
}

fn lock(dir: &Path) -> Result<fs::File, Failure> {
    let issued = dir.join(ISSUED);
    let locked = fs::create_dir_all_synced(&issued).and_then(|()| {
        let file = fs::open_or_create(&issued.join(".lock"))?;
        file.lock().map(|()| file)
    });
    locked.map_err(|error| cannot("write to", dir, &error))
}

fn to_pem(der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", der), config)
}

fn now() -> Duration {
    Duration::from_millis(time::unix_millis())
}

fn new_ca(cluster: &str, key_file: &Path) -> Result<(KeyPair, CertificateDer<'static>), Failure> {
    let key = KeyPair::generate().context("cannot make a key")?;
    // The number tells two CAs apart in messages.
    let name = format!("dos-cluster CA {:08x}", rng::u64() >> 32);
    let certificate = self_signed(cluster, &name, &key, CA_MARGIN)?;
    replace_secret(key_file, key.serialize_pem().as_bytes())?;
    Ok((key, certificate))
}

fn self_signed(
    cluster: &str,
    name: &str,
    key: &KeyPair,
    valid_for: Duration,
) -> anyhow::Result<CertificateDer<'static>> {
    let mut params = params(cluster, name, Vec::new(), valid_for)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params.self_signed(key)?.into())
}

fn params(
    cluster: &str,
    name: &str,
    hosts: Vec<String>,
    valid_for: Duration,
) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    params
        .distinguished_name
        .push(DnType::OrganizationName, cluster);
    let now = rcgen::date_time_ymd(1970, 1, 1) + now();
    (params.not_before, params.not_after) = (now - BACKDATED, now + valid_for);
    let mut serial = rng::bytes::<16>();
    serial[0] = serial[0] & 0x3f | 0x40; // positive, and always as long
    params.serial_number = Some(serial.to_vec().into());
    Ok(params)
}
