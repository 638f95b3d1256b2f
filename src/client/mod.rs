//! The client library: calls, append streams, reads, restores, and a worker's directory that is mirrored to the cluster. Workers
//! link it, and the command line is built on it.
//!
//! Any member takes any call and forwards it to the leader, so a client needs only one reachable endpoint, and learns the others
//! from it. A failed call says whether it may have happened ([`ClientError::effect`]). Calls that are safe to repeat are repeated
//! until [`ClientOptions::timeout`].
//!
//! ```text
//! Client          one per process, cheap to clone: unary calls, each retried within its deadline
//! Job             workers that make checkpoints together, and resume together after a failure
//! AppendStream    one writer of one journal; survives the loss of nodes, ends for good when fenced
//! Consumer        reads a job's raw journals, and never joins the bytes of two runs
//! EndpointWatch   where the workers of a job are reached, and each change of it
//! read            a range of a journal, verified; goes on at another node when one fails
//! restore         fence, fetch from all members, verify, replay, rename into place
//! JournaledDir    ordinary files whose every change is streamed to the cluster
//! ```

#![warn(missing_docs)]

mod admin;
mod append;
mod backup;
pub(crate) mod beginning;
pub(crate) mod call;
pub(crate) mod calls;
mod choice;
mod connections;
pub(crate) mod consumer;
pub(crate) mod dump;
mod endpoints;
mod error;
mod failure;
pub(crate) mod files;
mod gathering;
pub(crate) mod identity;
pub(crate) mod jobs;
pub(crate) mod journaled_dir;
mod leader;
pub(crate) mod lease;
mod lists;
pub(crate) mod local_journal;
pub(crate) mod mirror;
mod patience;
mod read;
pub(crate) mod read_files;
mod reopen;
pub(crate) mod replay;
pub mod restore;
pub(crate) mod retry;
pub(crate) mod small_file;
mod stream_job;
mod survey;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod volume;
mod waiting;

use std::{
    fmt,
    path::Path,
    sync::{Arc, MutexGuard},
    time::Duration,
};

pub use crate::domain::Consent;
pub use append::{AppendOptions, AppendPhase, AppendProgress, AppendStream, AppendWatch};
pub(crate) use backup::{BackupPart, BackupSource};
pub use calls::*;
pub use consumer::{Chunk, Consumer};
pub use endpoints::EndpointWatch;
pub use error::{ClientError, Effect, ErrorKind, Tried};
pub(crate) use files::{sync_each, sync_tree_on};
pub use identity::{IDENTITY_FILE, WorkerIdentity};
pub use jobs::RollbackOptions;
pub use journaled_dir::{FoldOptions, JournaledDir, JournaledDirOptions, Receipt};

pub use leader::DEFAULT_PORT;
pub(crate) use lease::Silences;
pub use lists::ListedEndpoints;
pub use mirror::{JournalMirror, MirrorHandle, MirrorStatus};
pub use read::{Floor, JournalReader};
pub use stream_job::{CopyPoint, Job, JobError, JobWorker, ResumeOptions};

use crate::{
    domain::Offset,
    env::{
        net::{ChannelOptions, Dialer},
        sync::Mutex,
        time,
        tls::{self, Credentials},
    },
};
use connections::Connections;
use leader::Directory;
use patience::Look;

/// Names the file with a client's certificate.
pub(crate) const IDENTITY_VARIABLE: &str = "DOS_CLUSTER_IDENTITY";

/// Options of a [`Client`].
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// Addresses of some members as `host:port`; at least one. The client learns the others from them.
    pub endpoints: Vec<String>,
    /// How long a call is tried before it fails.
    pub timeout: Duration,
    /// How long a node may be silent to a call that is safe to repeat, until another node is tried. A node that is seen to work on
    /// the call, with slow disks, is waited for instead.
    pub attempt_timeout: Duration,
    /// How long one attempt to connect may take.
    pub connect_timeout: Duration,
}

impl ClientOptions {
    /// The defaults for these endpoints: 10 s for a call, 3 s for an attempt, 1 s to connect.
    #[must_use]
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            timeout: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(1),
        }
    }
}

/// A connection to a cluster. Cheap to clone; clones share their connections, and what they know of the leader.
///
/// Connects at the first call, so it may be created while no node runs. Its methods must be called inside a tokio runtime.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    /// The beginning of folded journals that its reads name; `None`: the newest.
    beginning: Option<Offset>,
    /// Set if no program waits for its reads.
    background: Option<crate::codec::wire::metadata::Background>,
}

struct ClientInner {
    options: ClientOptions,
    directory: Mutex<Directory>,
    connections: Connections,
    look: tokio::sync::Mutex<Look>,
    /// How long the last two hedged calls have taken.
    hedged_took: Mutex<[Duration; 2]>,
    /// The jobs in which it has resumed a worker.
    own_jobs: Mutex<std::collections::BTreeSet<crate::domain::JobName>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.inner.options.endpoints)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client of the cluster at `options.endpoints`. If the variable `DOS_CLUSTER_IDENTITY` is set, it has
    /// [that identity](Self::with_identity); else it speaks plaintext.
    ///
    /// # Errors
    /// `BadRequest` when there is no endpoint, one is not an address, or the identity cannot work.
    pub fn new(options: ClientOptions) -> Result<Self, ClientError> {
        match std::env::var_os(IDENTITY_VARIABLE).filter(|path| !path.is_empty()) {
            Some(path) => Self::with_identity(options, path),
            None => Self::with_dialer(options, Dialer::default()),
        }
    }

    /// Creates a client that speaks only TLS. `identity` is a file from `dos-cluster certs issue`, or a folder with `tls.crt`, `tls.key`
    /// and `ca.crt`. It is read again for each new connection. A call that its role does not allow fails with `Denied`.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn with_identity(
        options: ClientOptions,
        identity: impl AsRef<Path>,
    ) -> Result<Self, ClientError> {
        let credentials = Credentials::load(identity.as_ref(), None);
        let credentials = credentials.map_err(|why| ClientError::BadRequest {
            what: "create a client".into(),
            why,
        })?;
        if let Some(warning) = tls::exposed_key(identity.as_ref()) {
            tracing::warn!("{warning}");
        }
        Self::with_dialer(options, Some(credentials).into())
    }

    pub(crate) fn with_dialer(options: ClientOptions, dialer: Dialer) -> Result<Self, ClientError> {
        let endpoints: Vec<String> = options
            .endpoints
            .iter()
            .map(|endpoint| leader::authority(endpoint))
            .collect::<Result<_, _>>()?;
        if endpoints.is_empty() {
            return Err(ClientError::BadRequest {
                what: "create a client".into(),
                why: "no endpoint is given: name at least one node, as HOST:PORT".into(),
            });
        }
        // Deadlines are made of these, and told to the nodes.
        let bounded = |wait: Duration| wait.min(time::LONGEST_WAIT);
        let options = ClientOptions {
            timeout: bounded(options.timeout),
            attempt_timeout: bounded(options.attempt_timeout),
            connect_timeout: bounded(options.connect_timeout),
            ..options
        };
        let channel = ChannelOptions {
            connect_timeout: options.connect_timeout,
            ..ChannelOptions::default()
        };
        // The servers behind one name are also asked at their addresses.
        let connections = Connections::new(channel, dialer.trusting(&endpoints));
        let inner = ClientInner {
            options,
            directory: Mutex::new(Directory::new(endpoints)),
            connections,
            look: tokio::sync::Mutex::default(),
            hedged_took: Mutex::default(),
            own_jobs: Mutex::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
            beginning: None,
            background: None,
        })
    }

    /// The options it was made with, but no time longer than a hundred years.
    #[must_use]
    pub fn options(&self) -> &ClientOptions {
        &self.inner.options
    }

    /// All known addresses: the endpoints given, then the members learned from them.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.directory().addresses()
    }

    /// How it connects: for another client with the same identity.
    pub(crate) fn dialer(&self) -> &Dialer {
        &self.inner.connections.dialer
    }

    pub(crate) fn directory(&self) -> MutexGuard<'_, Directory> {
        self.inner.directory.lock()
    }

    fn choice(&self) -> &choice::Choice {
        &self.inner.connections.choice
    }

    fn connections(&self) -> &Connections {
        &self.inner.connections
    }
}
