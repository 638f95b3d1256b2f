//! A CA's directory as the commands with `--ssh` use it: they make what is missing, and renew what is due.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use ring::hmac;
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{
    authority::{self, Authority, CA_KEY, Order},
    orders::{self, ADMIN_FILE, LOOPBACK},
};
use crate::{
    console::{Failure, cannot},
    domain::WorkerRef,
    env::{
        fs, time,
        tls::{CA_FILE, Certificate, Credentials, Role},
    },
};

const VALID_FOR: Duration = Duration::from_hours((5 * 365 + 1) * 24);

pub(crate) struct Keyring {
    pub(crate) dir: PathBuf,
    /// How long new certificates last.
    pub(crate) valid_for: Duration,
}

impl Keyring {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            valid_for: VALID_FOR,
        }
    }

    /// Of the admin's certificate and those of these servers, as far as they are here. In seconds.
    pub(crate) fn first_expiry(&self, servers: &[&str]) -> Option<u64> {
        let paths = servers
            .iter()
            .map(|it| self.dir.join(it))
            .chain([self.admin()]);
        paths
            .filter_map(|it| Some(authority::read(&it).ok()?.0.expires_unix_s))
            .min()
    }

    /// The directory of an identity, if that has a CA.
    pub(crate) fn beside(identity: &Path) -> Option<PathBuf> {
        let dir = std::path::absolute(identity).ok()?.parent()?.to_owned();
        dir.join(CA_KEY).exists().then_some(dir)
    }

    pub(crate) fn exists(&self) -> bool {
        self.dir.join(CA_FILE).exists()
    }

    pub(crate) fn admin(&self) -> PathBuf {
        self.dir.join(ADMIN_FILE)
    }

    /// Makes the CA and the admin's certificate, as far as they are missing.
    pub(crate) fn prepare(&self, renews: bool) -> Result<(), Failure> {
        if !self.exists() {
            fs::create_private_dir_all(&self.dir)
                .map_err(|error| cannot("create", &self.dir, &error))?;
            // An interruption may have left a key that has signed nothing.
            if authority::issued(&self.dir).is_ok_and(|it| it.is_empty()) {
                let key = self.dir.join(CA_KEY);
                fs::unless_missing(fs::remove_file(&key))
                    .map_err(|error| cannot("remove", &key, &error))?;
            }
            Authority::create(&self.dir, "default")?;
        }
        self.provide(&orders::client(Role::Admin, self.admin()), renews)
    }

    /// Returns the folder of a server. A renewal keeps its other names.
    pub(crate) fn server(&self, host: &str, renews: bool) -> Result<PathBuf, Failure> {
        let mut order = orders::node(host, self.dir.join(host));
        match authority::read(&order.path) {
            Ok((old, _)) => order.hosts = old.hosts,
            Err(_) => order.hosts.extend(orders::shared_names(&self.dir)?),
        }
        order.hosts.retain(|it| !LOOPBACK.contains(&it.as_str()));
        order.hosts.extend(LOOPBACK.map(String::from));
        self.provide(&order, renews).map(|()| order.path)
    }

    fn provide(&self, order: &Order, renews: bool) -> Result<(), Failure> {
        if renews
            || !Credentials::load(&order.path, None).is_ok_and(|it| self.is_valid(&it.in_use()))
        {
            Authority::open(&self.dir)?.issue(order, self.valid_for)?;
        }
        Ok(())
    }

    /// A new identity for one host of a worker. Its key is not kept here. It has the host's name, so that `certs revoke --name` finds it.
    pub(crate) fn writer(&self, worker: &WorkerRef, host: &str) -> Result<String, Failure> {
        let role = Role::Writer(worker.job.clone(), Some(worker.worker.clone()));
        let order = Order {
            name: host.into(),
            ..orders::client(role, host.into())
        };
        Ok(Authority::open(&self.dir)?
            .issue_texts(&order, self.valid_for)?
            .1
            .concat())
    }

    /// A checksum of a secret, from which nobody can guess it who lacks the CA's key.
    pub(crate) fn checksum(&self, secret: &[u8]) -> Result<hmac::Tag, Failure> {
        let path = self.dir.join(CA_KEY);
        let key = fs::read(&path).map_err(|error| cannot("read", &path, &error))?;
        Ok(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), secret))
    }

    /// The first certificate of a text, if this CA has issued it.
    pub(crate) fn own(&self, pem: &str) -> Option<Certificate> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        Certificate::parse(&der)
            .ok()
            .filter(|it| authority::has_issued(&self.dir, &der, &it.serial))
    }

    pub(crate) fn is_valid(&self, certificate: &Certificate) -> bool {
        certificate.expires_unix_s > time::unix_millis() / 1000
            && !authority::revoked_mark(&self.dir, &certificate.serial).exists()
    }
}
