//! The lease of a worker: which `dos-cluster run` may run its program, and which ones stand by.
//!
//! No server's clock decides about it. A holder counts from the moment that it sent a renewal; a successor waits until it has seen
//! one [`Lease::revision`] for longer than [`Runner::lease_ms`].

use super::State;
use crate::{
    domain::{
        Epoch, WorkerId,
        wire::{Field, Wire, message},
    },
    pb,
};

/// A standby or an offer that was not reported for this long is not listed any more.
const STANDBY_SILENCE_MS_MAX: u64 = 15_000;

/// One `dos-cluster run` process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Runner {
    /// A random number, with [a mark](crate::domain::runner::marked_id).
    pub(crate) id: u64,
    /// Its host and process, for people.
    pub(crate) host: String,
    /// How long a renewal counts.
    pub(crate) lease_ms: u64,
    /// Whether it has `--standby`.
    pub(crate) guarded: bool,
    /// Of a standby: whether its copy follows the journal's end.
    pub(crate) caught_up: bool,
    /// When it last reported, in milliseconds since 1970; for people.
    pub(crate) seen_unix_ms: u64,
    /// When a renewal runs out, by the runner's own clock. It only orders that runner's renewals.
    pub(crate) until_ms: u64,
    /// Whether its own takeovers carry a [`Consent`](crate::domain::Consent). Those of 0.6.0 do not.
    pub(crate) sends_consent: bool,
    /// Whether its program is frozen or killed when the lease runs out. Release 0.6.0 does not say, and a lease records it only from
    /// [`ClusterVersion::CONSENT`](crate::domain::ClusterVersion::CONSENT) on.
    pub(crate) halts: Option<bool>,
    /// What it says of itself. The same holds for this.
    pub(crate) state: Option<pb::HostState>,
}

/// A worker has one from its first `run` on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Lease {
    /// `None`: it was released.
    pub(crate) holder: Option<Runner>,
    /// The log index at which it was last acquired, renewed or released.
    pub(crate) revision: u64,
    pub(crate) standbys: Vec<Runner>,
    pub(crate) copies: Option<pb::Copies>,
    pub(crate) control: Option<pb::Control>,
    pub(crate) repairs: Vec<pb::RepairStat>,
    pub(crate) deploys: Option<pb::Deploys>,
    pub(crate) usage: Option<pb::FileUsage>,
    /// These two serve only the [events](super::events).
    pub(crate) interruption: Option<pb::Interruption>,
    pub(crate) freeze: u64,
}

impl Lease {
    /// Whether the holder has last reported that its program serves.
    pub(in crate::rules) fn serves(&self) -> bool {
        let program = || self.copies.as_ref()?.program_of(self.holder.as_ref()?.id);
        program().is_some_and(pb::ProgramState::serves)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.control.as_ref().is_some_and(|it| it.stopped)
    }

    /// Whether a host has lately renewed it. This compares two clocks, so it must not decide who
    /// may run the program.
    pub(crate) fn is_renewed(&self, now_unix_ms: u64) -> bool {
        let is_recent = |it: &Runner| now_unix_ms.saturating_sub(it.seen_unix_ms) < it.lease_ms;
        self.holder.as_ref().is_some_and(is_recent)
    }

    /// Drops the standbys, the repairs and the offer of hosts that have stopped reporting.
    pub(crate) fn drop_silent(&mut self, now_unix_ms: u64) {
        let since = now_unix_ms.saturating_sub(STANDBY_SILENCE_MS_MAX);
        self.standbys.retain(|it| it.seen_unix_ms >= since);
        self.repairs.retain(|it| it.at_unix_ms >= since);
        if let Some(copies) = self.copies.as_mut().filter(|it| it.offered_unix_ms < since) {
            copies.offer = None;
        }
    }

    /// Whether its program runs without the standby that it once had.
    pub(crate) fn has_lost_standby(&self, now_unix_ms: u64) -> bool {
        let since = now_unix_ms.saturating_sub(STANDBY_SILENCE_MS_MAX);
        self.holder.is_some()
            && self.copies.as_ref().is_some_and(|it| it.expects_standby)
            && !self
                .standbys
                .iter()
                .any(|it| it.caught_up && it.seen_unix_ms >= since)
    }
}

impl Lease {
    /// Whether the program of this epoch serves without having used a file.
    pub(crate) fn has_unused_files(&self, epoch: Epoch) -> bool {
        self.usage
            .is_some_and(|it| it.epoch == epoch.0 && !it.is_used)
    }

    /// How a live host differs from the current deploy, if one does. An outdated one comes first.
    pub(crate) fn differing_host(&self, now_unix_ms: u64) -> Option<String> {
        let deploys = self.deploys.as_ref()?;
        let current = deploys.current?;
        let since = now_unix_ms.saturating_sub(STANDBY_SILENCE_MS_MAX);
        let has_noted = |it: &&Runner| deploys.of(it.id).serial > 0;
        if let Some(holder) = self
            .holder
            .as_ref()
            .filter(has_noted)
            .filter(|it| self.is_outdated(it))
        {
            return Some(format!(
                "{} runs the program, but not from the current deploy",
                holder.host
            ));
        }
        let differs =
            |it: &&Runner| it.seen_unix_ms >= since && deploys.of(it.id).digest != current.digest;
        let standby = self
            .standbys
            .iter()
            .filter(differs)
            .max_by_key(|it| self.is_outdated(it))?;
        let how = match self.is_outdated(standby) {
            true => "has missed a deploy, so it does not take over",
            false => "has a later deploy than the running program",
        };
        Some(format!("{} {how}", standby.host))
    }

    /// The hosts that have lately said how they are, the primary first.
    pub(crate) fn host_states(
        &self,
        now_unix_ms: u64,
    ) -> impl Iterator<Item = (&str, pb::HostState)> {
        let since = now_unix_ms.saturating_sub(STANDBY_SILENCE_MS_MAX);
        let hosts = self.holder.iter().chain(&self.standbys);
        hosts
            .filter(move |it| it.seen_unix_ms >= since)
            .filter_map(|it| Some((it.host.as_str(), it.state?)))
    }

    /// The last failure of its program, if more than one program has failed since one was stable, and that is less than an hour ago.
    pub(crate) fn repeated_failure(&self, now_unix_ms: u64) -> Option<&pb::ProgramFailure> {
        let failure = self
            .copies
            .as_ref()?
            .failure
            .as_ref()
            .filter(|_| !self.is_stopped())?;
        (failure.count > 1 && now_unix_ms.saturating_sub(failure.at_unix_ms) < 3_600_000)
            .then_some(failure)
    }
}

impl pb::Copies {
    /// The last report on the program, if this runner has made it.
    fn program_of(&self, runner: u64) -> Option<&pb::ProgramState> {
        self.program.as_ref().filter(|it| it.runner == runner)
    }
}

impl pb::ProgramState {
    fn serves(&self) -> bool {
        self.stage() >= pb::ProgramStage::Serving
    }
}

impl pb::Lease {
    /// What the present holder has reported of its program.
    pub(crate) fn program(&self) -> Option<&pb::ProgramState> {
        self.copies.as_ref()?.program_of(self.holder.as_ref()?.id)
    }

    /// Whether the holder has last reported that its program serves.
    pub(crate) fn serves(&self) -> bool {
        self.program().is_some_and(pb::ProgramState::serves)
    }

    /// The holder, unless its lease has run out by this clock. That is good enough for people, and for nothing else.
    pub(crate) fn live_holder(&self, now_unix_ms: u64) -> Option<&pb::Runner> {
        self.holder
            .as_ref()
            .filter(|it| it.seen_unix_ms.saturating_add(it.lease_ms) >= now_unix_ms)
    }

    /// Whether a standby has missed a deploy, and so does not take over.
    pub(crate) fn is_outdated(&self, standby: &pb::Runner) -> bool {
        self.deploys
            .as_ref()
            .is_some_and(|it| it.outdates(it.of(standby.id)))
    }

    /// Who has stopped the worker, if it is stopped.
    pub(crate) fn stop(&self) -> Option<&pb::Control> {
        self.control.as_ref().filter(|it| it.stopped)
    }

    pub(crate) fn switchover(&self) -> Option<pb::Switchover> {
        self.copies.as_ref()?.switchover
    }
}

impl pb::CopyPosition {
    pub(crate) fn is_newer_than(self, other: Self) -> bool {
        (self.epoch, self.end, self.is_complete) > (other.epoch, other.end, other.is_complete)
    }

    /// Whether this state has every acknowledged change of `other`. Epochs say that only within one cluster.
    pub(crate) fn covers(self, other: Self) -> bool {
        Epoch(self.epoch).era() == Epoch(other.epoch).era()
            && (self.epoch > other.epoch
                || self.epoch == other.epoch && (self.is_complete || self.end >= other.end))
    }
}

impl State {
    /// The lease of a worker of `run`.
    pub(crate) fn lease(&self, worker: WorkerId) -> Option<&Lease> {
        self.leases.get(&worker)
    }

    pub(crate) fn put_lease(&mut self, worker: WorkerId, lease: Lease) {
        if self.leases.insert(worker, lease).is_none() {
            let (worker, of_job) = self.checkpoints_mut(worker);
            of_job.exempt(worker);
            worker.kind = crate::domain::WorkerKind::Program;
        }
    }
}

message! { Runner = pb::Runner { id, host, lease_ms, guarded, caught_up, seen_unix_ms, until_ms, sends_consent, halts, state } }
message! { Lease = pb::Lease { holder, revision, standbys, copies, control, repairs, deploys, usage, interruption, freeze } }

impl Field<pb::Runner> for Runner {
    fn to_pb(&self) -> pb::Runner {
        self.clone().into()
    }

    fn from_pb(pb: pb::Runner) -> Wire<Self> {
        pb.try_into()
    }
}
