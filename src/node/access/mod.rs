//! Who may do what. [`accept`] finds out who is at the other end of a connection; [`calls`] holds each of its calls against the
//! table in [`rules`], as [`http`] does for pages; [`audit`] logs what was refused, and what cannot be undone.

mod accept;
mod audit;
mod calls;
mod host_names;
mod http;
mod revocation;
mod rules;
mod strangers;

use std::{
    sync::{Arc, MutexGuard, Weak},
    time::Duration,
};

pub(super) use accept::connections;
pub(super) use calls::{confined_to, guard, job_in};
pub(crate) use host_names::foreign_name;
pub(super) use http::serve_http;
pub(super) use revocation::{check_revocation, serial_of};

use super::{
    Fault, NodeConfig,
    config::{HttpAuth, TlsMode},
    context::NodeContext,
};
use crate::{
    env::{
        net::Dialer,
        sync::Mutex,
        task, time,
        tls::{self, Credentials, Peer},
    },
    raft::StateView,
};

/// How often the files are read: notifications of changes get lost, for example when Kubernetes replaces a link.
const RELOAD_EVERY: Duration = Duration::from_secs(1);
/// How often open connections are checked for revoked and expired certificates.
const CHECK_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Port {
    Client,
    Peer,
    Http,
}

#[derive(Debug)]
pub(super) struct Security {
    /// `None` without `--certs`: then whoever is admitted may do everything.
    pub(super) credentials: Option<Credentials>,
    pub(super) mode: TlsMode,
    pub(super) refusals: audit::Refusals,
    /// Connections that only the mode lets in.
    plaintext: Mutex<Vec<(Port, Weak<Peer>)>>,
}

impl Security {
    pub(super) fn open(config: &NodeConfig) -> Result<Self, Fault> {
        let hosts = [config.client_address(), config.peer_address()]
            .map(|address| tls::host_of(address).to_owned());
        let credentials = config
            .certs
            .as_ref()
            .map(|dir| Credentials::load(dir, Some(hosts.into())));
        let credentials = credentials.transpose().map_err(Fault::Certificate)?;
        if let Some(warning) = config.certs.as_deref().and_then(tls::exposed_key) {
            tracing::warn!("{warning}");
        }
        if let Some(own) = credentials.as_ref().map(Credentials::in_use) {
            let (tls_mode, expires) = (config.tls_mode.as_str(), tls::date(own.expires_unix_s));
            tracing::info!(identity = %own.subject, serial = own.serial, expires, tls_mode, "using a certificate");
        }
        Ok(Self {
            credentials,
            mode: config.tls_mode,
            refusals: audit::Refusals::default(),
            plaintext: Mutex::default(),
        })
    }

    fn requires_tls(&self) -> bool {
        self.credentials.is_some() && self.mode == TlsMode::Require
    }

    /// How this node connects to other nodes.
    pub(super) fn dialer(&self) -> Dialer {
        self.credentials
            .clone()
            .filter(|_| self.mode != TlsMode::Accept)
            .into()
    }

    fn plaintext(&self) -> MutexGuard<'_, Vec<(Port, Weak<Peer>)>> {
        let mut open = self.plaintext.lock();
        open.retain(|(_, peer)| peer.strong_count() > 0);
        open
    }

    /// How many open connections to a port `require` would refuse.
    pub(super) fn plaintext_connections(&self, port: Port) -> u64 {
        self.plaintext()
            .iter()
            .filter(|(at, _)| *at == port)
            .count() as u64
    }

    /// Takes the revocations from the state, and ends the connections that they concern.
    pub(super) fn follow(&self, view: &StateView) {
        if self
            .credentials
            .as_ref()
            .is_some_and(|own| own.set_revoked(view.read().revoked()))
        {
            self.cut_untrusted();
        }
    }

    fn cut_untrusted(&self) {
        for (peer, why) in self.credentials.iter().flat_map(Credentials::cut_untrusted) {
            self.refusals.log(&peer, "an open connection", &why);
        }
    }
}

/// Refuses a port that other machines reach, if it has no TLS and nobody has asked for that.
pub(super) fn check_open_port(config: &NodeConfig, port: Port, address: &str) -> Result<(), Fault> {
    let has_certs = config.certs.is_some();
    if has_certs && config.tls_mode == TlsMode::Require
        || port == Port::Http && config.http_auth == HttpAuth::None
    {
        return Ok(());
    }
    if !config.insecure {
        let advertised = match port {
            Port::Client => config.client_address(),
            Port::Peer => config.peer_address(),
            Port::Http => config.http_address(),
        };
        return Err(Fault::Unprotected {
            address: address.to_owned(),
            is_http: port == Port::Http,
            host: (!has_certs).then(|| tls::host_of(advertised).to_owned()),
        });
    }
    if has_certs {
        tracing::warn!(
            address,
            "a port is open beyond loopback without TLS, and whoever reaches it can use it: finish the change to TLS with --tls-mode require"
        );
    }
    Ok(())
}

fn follow_state(context: &NodeContext) {
    if let Ok(active) = context.active() {
        context.security.follow(active.router.group().view());
    }
}

/// Follows the files and the revocations for as long as the node exists. A disk that hangs delays only the files.
pub(super) fn watch(context: &Arc<NodeContext>) {
    let credentials = context.security.credentials.clone();
    if credentials.is_none() && context.config.insecure {
        return;
    }
    let node = Arc::downgrade(context);
    let files = task::spawn(async move {
        while let Some(credentials) = &credentials {
            time::sleep(RELOAD_EVERY).await;
            credentials.reload().await;
        }
    });
    task::spawn(async move {
        while let Some(context) = node.upgrade() {
            follow_state(&context);
            context.security.cut_untrusted();
            context.security.refusals.report_suppressed();
            drop(context);
            time::sleep(CHECK_EVERY).await;
        }
        files.abort();
    });
}
