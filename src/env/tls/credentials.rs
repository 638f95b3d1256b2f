//! A process's certificate as its files change, and the connections that rest on others' certificates.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::{Path, PathBuf},
    sync::{Arc, MutexGuard, Weak},
};

use rustls::{ClientConfig, ServerConfig};

use super::{
    Certificate, Peer, Protocol,
    clients::Clients,
    date,
    files::{Files, exposed_key},
    trust::{Trust, now},
};
use crate::env::{sync::Mutex, task};

/// Most addresses whose last handshake is remembered.
const DIALLED_MAX: usize = 256;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Credentials(Arc<Shared>);

struct Shared {
    path: PathBuf,
    /// For a running node: the hosts that it advertises.
    hosts: Option<Vec<String>>,
    current: Mutex<Current>,
}

struct Current {
    trust: Arc<Trust>,
    /// Why the files were not taken when they were last read.
    unusable: Option<String>,
    revoked: BTreeSet<String>,
    /// A node's open connections, each with the files by which it was verified.
    peers: Vec<(Weak<Peer>, Arc<Trust>)>,
    clients: Clients,
    /// The serial number that each address last showed, or what was wrong with it.
    dialled: BTreeMap<String, Result<String, String>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.0.path).finish()
    }
}

impl Credentials {
    /// Reads and checks a client's files; with `hosts`, those of a node that advertises them. A client reads them again for each
    /// connection, a node by [`reload`](Self::reload).
    pub(crate) fn load(path: &Path, hosts: Option<Vec<String>>) -> Result<Self, String> {
        let shown = path.to_string_lossy();
        if shown.contains("-----BEGIN") || shown.contains("LS0tLS1CRUdJTi") {
            return Err("give the path of a certificate's file, not its content".to_owned());
        }
        let trust = Files::read(path).and_then(|files| Trust::new(files, hosts.as_deref()));
        let current = Mutex::new(Current {
            trust: Arc::new(
                trust.map_err(|why| format!("cannot use the certificate in {shown}: {why}"))?,
            ),
            unusable: None,
            revoked: BTreeSet::new(),
            peers: Vec::new(),
            clients: Clients::default(),
            dialled: BTreeMap::new(),
        });
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self(Arc::new(Shared {
            path,
            hosts,
            current,
        })))
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.0.current.lock()
    }

    fn trust(&self) -> Arc<Trust> {
        self.current().trust.clone()
    }

    pub(crate) fn is_of_running_node(&self) -> bool {
        self.0.hosts.is_some()
    }

    /// The certificates of clients that need renewal, the first to end first.
    pub(crate) fn due_clients(&self) -> Vec<Certificate> {
        let Current {
            clients, revoked, ..
        } = &mut *self.current();
        let mut due: Vec<_> = clients
            .due(now().as_secs())
            .filter(|it| !revoked.contains(&it.serial))
            .cloned()
            .collect();
        due.sort_by_key(|it| it.expires_unix_s);
        due
    }

    /// For a client that keeps its connections: the serial number in its files, which are read again if they need renewal.
    pub(crate) async fn newest_serial(&self) -> String {
        if !self.is_of_running_node() && self.trust().renew_unix_s < now().as_secs() {
            self.reload().await;
        }
        self.trust().own.serial.clone()
    }

    /// The certificate in use, with the earliest dates in its chain.
    pub(crate) fn in_use(&self) -> Certificate {
        let trust = self.trust();
        Certificate {
            expires_unix_s: trust.expires_unix_s,
            renew_unix_s: trust.renew_unix_s,
            ..trust.own.clone()
        }
    }

    /// Why the files on the disk cannot be used.
    pub(crate) fn unusable(&self) -> Option<String> {
        let why = self.current().unusable.clone();
        let path = self.0.path.display();
        why.or_else(|| {
            self.is_revoked()
                .then(|| format!("cannot use the certificate in {path}: it is revoked"))
        })
    }

    fn is_revoked(&self) -> bool {
        let current = self.current();
        current.revoked.contains(&current.trust.own.serial)
    }

    /// Verifies another's chain, as a handshake would.
    #[cfg(feature = "cli")]
    pub(crate) fn verify(&self, chain: &super::files::Certificates) -> Result<(), String> {
        self.trust().verify(chain)
    }

    /// Takes changed files for new connections, if they can work.
    pub(crate) async fn reload(&self) {
        let this = self.clone();
        let read = task::blocking(move || this.read_changed()).await;
        let (path, mut current) = (self.0.path.display(), self.current());
        let read = read.map_err(|why| {
            format!(
                "cannot use the certificate in {path}, so this process keeps the one in use: {why}"
            )
        });
        let was_usable =
            std::mem::replace(&mut current.unusable, read.as_ref().err().cloned()).is_none();
        match read {
            Ok(Some(trust)) => {
                tracing::info!(%path, serial = trust.own.serial, expires = date(trust.expires_unix_s), "using a new certificate");
                current.trust = Arc::new(trust);
            }
            Err(why) if was_usable => tracing::warn!("{why}"),
            _ => {}
        }
    }

    fn read_changed(&self) -> Result<Option<Trust>, String> {
        let (path, old) = (&self.0.path, self.trust());
        // A pipe can be read only once.
        if path
            .metadata()
            .is_ok_and(|found| !found.is_file() && !found.is_dir())
        {
            return Ok(None);
        }
        let files = Files::read(path)?;
        if files == old.files {
            return Ok(None);
        }
        let new = Trust::new(files, self.0.hosts.as_deref())?;
        self.check(&new.own)?;
        if let Some(warning) = exposed_key(path) {
            tracing::warn!("{warning}");
        }
        Ok(Some(new))
    }

    /// Begins a handshake.
    pub(crate) async fn verifier(&self) -> Verifier<'_> {
        if !self.is_of_running_node() {
            self.reload().await;
        }
        Verifier {
            credentials: self,
            trust: self.trust(),
        }
    }

    /// Checks what a handshake does not, or what may have changed since.
    pub(crate) fn check(&self, certificate: &Certificate) -> Result<(), String> {
        let current = self.current();
        let (has, needs) = (
            &certificate.subject.cluster,
            &current.trust.own.subject.cluster,
        );
        if has != needs {
            Err(format!(
                "it was issued for cluster {has}, not for cluster {needs}"
            ))
        } else if current.revoked.contains(&certificate.serial) {
            Err(format!("it is revoked (serial {})", certificate.serial))
        } else if certificate.expires_unix_s < now().as_secs() {
            Err(format!(
                "it expired at {}",
                date(certificate.expires_unix_s)
            ))
        } else {
            Ok(())
        }
    }

    /// Takes the revoked serial numbers, of which none ever goes. Returns whether there are new ones.
    pub(crate) fn set_revoked<S: ToString>(
        &self,
        serials: impl ExactSizeIterator<Item = S>,
    ) -> bool {
        let mut current = self.current();
        let has_new = serials.len() != current.revoked.len();
        if has_new {
            current.revoked = serials.map(|serial| serial.to_string()).collect();
        }
        has_new
    }

    /// Ends the connections whose certificates would be refused by now, and returns them with the reasons. Whoever has a newer
    /// certificate connects again.
    pub(crate) fn cut_untrusted(&self) -> Vec<(Arc<Peer>, String)> {
        let (trust, mut peers) = (self.trust(), Vec::new());
        peers.append(&mut self.current().peers);
        let mut cut = Vec::new();
        peers.retain_mut(|(peer, verified_by)| {
            let Some(peer) = peer.upgrade() else {
                return false;
            };
            if let Some(certificate) = &peer.certificate {
                self.current()
                    .clients
                    .note_open(certificate, now().as_secs());
            }
            let old = std::mem::replace(verified_by, trust.clone());
            let mut checked = peer
                .certificate
                .iter()
                .try_for_each(|certificate| self.check(certificate));
            if !Arc::ptr_eq(&old, &trust)
                && !old
                    .files
                    .authorities
                    .iter()
                    .all(|ca| trust.files.authorities.contains(ca))
            {
                checked = checked.and_then(|()| trust.verify(&peer.chain));
            }
            let mut checked = checked.map_err(|why| format!("its certificate is refused: {why}"));
            // The others may know this node by a certificate from before a renewal.
            if self.is_revoked() && peer.role() == Some(&super::Role::Node) {
                checked = Err("the certificate of this node is revoked".to_owned());
            }
            let Err(why) = checked else { return true };
            peer.cut.now();
            cut.push((peer, why));
            false
        });
        self.current().peers.append(&mut peers);
        cut
    }

    /// Notes how a handshake with a server ended. A node logs a failure, once: Raft only tries again.
    pub(crate) fn note_dialled(&self, address: &str, serial: Result<String, String>) {
        let mut current = self.current();
        if current.dialled.len() >= DIALLED_MAX {
            current.dialled.pop_first();
        }
        let before = current.dialled.insert(address.to_owned(), serial.clone());
        if let (Err(why), None | Some(Ok(_)), Some(_)) = (serial, before, &self.0.hosts) {
            tracing::warn!(address, why, "cannot connect to a member");
        }
    }

    /// The serial number that the server at `address` last showed, unless it was refused.
    pub(crate) fn serial_at(&self, address: &str) -> Option<String> {
        self.current().dialled.get(address)?.clone().ok()
    }
}

/// The files as they were when a handshake began.
#[derive(Debug)]
pub(crate) struct Verifier<'a> {
    credentials: &'a Credentials,
    trust: Arc<Trust>,
}

impl Verifier<'_> {
    pub(crate) fn server_config(&self, protocol: Protocol) -> Arc<ServerConfig> {
        Arc::new(self.trust.server_config(protocol))
    }

    pub(crate) fn client_config(&self, aliases: Vec<String>) -> Arc<ClientConfig> {
        Arc::new(self.trust.client_config(aliases))
    }

    /// Reads the certificate that the handshake has verified, and checks the rest.
    pub(crate) fn identify(&self, peer: &mut Peer) -> Result<(), String> {
        let certificate =
            Certificate::parse(peer.chain.first().ok_or("no certificate was presented")?)?;
        self.credentials.check(peer.certificate.insert(certificate))
    }

    /// Has a node end the connection once its certificate is no longer good.
    pub(crate) fn watch(self, peer: &Arc<Peer>) {
        if self.credentials.is_of_running_node()
            && let Some(certificate) = &peer.certificate
        {
            let mut current = self.credentials.current();
            if certificate.subject.role != super::Role::Node {
                current.clients.note_handshake(certificate, now().as_secs());
            }
            current.peers.push((Arc::downgrade(peer), self.trust));
        }
    }
}
