//! Who may do what. [`accept`] finds out who is at the other end of a connection; [`calls`] holds each of its calls against the
//! table in [`rules`], as [`http`] does for pages; [`audit`] logs what was refused, and what cannot be undone.

mod accept;
mod audit;
mod calls;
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
pub(super) use http::serve_http;
pub(super) use revocation::{check_revocation, serial_of};

use super::{Fault, NodeConfig, config::TlsMode, context::NodeContext};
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
    /// `None` without `--certs`: then everybody may do everything.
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

/// For a node with a port that other machines reach.
pub(super) fn warn_of_plaintext(config: &NodeConfig) {
    let cure = match (&config.certs, config.tls_mode) {
        (Some(_), TlsMode::Require) => return,
        (Some(_), _) => "finish the change to TLS with --tls-mode require",
        (None, _) => "run `dos-cluster certs create`, and serve with --certs",
    };
    tracing::warn!(
        "a port is open beyond loopback without TLS, and whoever reaches it can use it: {cure}"
    );
}

fn follow_state(context: &NodeContext) {
    if let Ok(active) = context.active() {
        context.security.follow(active.router.group().view());
    }
}

/// Follows the files and the revocations for as long as the node exists. A disk that hangs delays only the files.
pub(super) fn watch(context: &Arc<NodeContext>) {
    let Some(credentials) = context.security.credentials.clone() else {
        return;
    };
    let node = Arc::downgrade(context);
    let files = task::spawn(async move {
        loop {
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
