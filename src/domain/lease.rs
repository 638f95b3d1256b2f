//! The lease of a worker: which `dos-cluster run` may run its program, and which ones stand by.
//!
//! No server's clock decides about it. A holder counts from the moment that it sent a renewal; a successor waits until it has seen
//! one [`Lease::revision`] for longer than [`Runner::lease_ms`].

use super::{
    State, Worker, WorkerId,
    wire::{Field, Wire, message},
};
use crate::pb;

/// A standby that has not reported for this long is not listed any more.
const STANDBY_SILENCE_MS_MAX: u64 = 15_000;

/// One `dos-cluster run` process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Runner {
    /// A random number.
    pub(crate) id: u64,
    /// Its host and process, for people.
    pub(crate) host: String,
    /// How long a renewal counts.
    pub(crate) lease_ms: u64,
    /// Whether its program is ended when the lease runs out.
    pub(crate) guarded: bool,
    /// Of a standby: whether its copy follows the journal's end.
    pub(crate) caught_up: bool,
    /// When it last reported, in milliseconds since 1970; for people.
    pub(crate) seen_unix_ms: u64,
    /// When a renewal runs out, by the runner's own clock. It only orders that runner's renewals.
    pub(crate) until_ms: u64,
}

/// A worker has one from its first `run` on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Lease {
    /// `None`: it was released.
    pub(crate) holder: Option<Runner>,
    /// The log index at which it was last acquired, renewed or released.
    pub(crate) revision: u64,
    pub(crate) standbys: Vec<Runner>,
}

impl Lease {
    /// Drops the standbys that have stopped reporting.
    pub(crate) fn drop_silent(&mut self, now_unix_ms: u64) {
        let since = now_unix_ms.saturating_sub(STANDBY_SILENCE_MS_MAX);
        self.standbys.retain(|it| it.seen_unix_ms >= since);
    }
}

impl State {
    /// The lease of a worker of `run`.
    #[cfg(feature = "server")]
    pub(crate) fn lease(&self, worker: WorkerId) -> Option<&Lease> {
        self.leases.get(&worker)
    }

    /// Whether the job's recovery line waits for a worker. Those of `run` make no checkpoints.
    pub(crate) fn line_waits_for(&self, worker: &Worker) -> bool {
        worker.is_in_roster() && !self.leases.contains_key(&worker.id)
    }

    pub(crate) fn put_lease(&mut self, worker: WorkerId, lease: Lease) {
        if self.leases.insert(worker, lease).is_none() {
            let (worker, of_job) = self.checkpoints_mut(worker);
            of_job.exempt(worker);
        }
    }
}

message! { Runner = pb::Runner { id, host, lease_ms, guarded, caught_up, seen_unix_ms, until_ms } }
message! { Lease = pb::Lease { holder, revision, standbys } }

impl Field<pb::Runner> for Runner {
    fn to_pb(&self) -> pb::Runner {
        self.clone().into()
    }

    fn from_pb(pb: pb::Runner) -> Wire<Self> {
        pb.try_into()
    }
}
