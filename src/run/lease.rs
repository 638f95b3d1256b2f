//! Keeps a [lease](crate::domain::lease) that this process has acquired.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

use super::Run;
use crate::{
    client::{Client, ClientError},
    domain::{ChangeLease, Epoch, WorkerRef, lease::Runner},
    env::{rng, task::JoinSet, time},
    pb::change_lease::Action,
};

pub(super) const RENEW_EVERY: Duration = Duration::from_millis(500);
/// A lease that cannot be released in this time is left to run out.
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// The clock of leases, which goes on while the host sleeps.
pub(super) fn uptime() -> Duration {
    clock_gettime(ClockId::Boottime)
        .try_into()
        .unwrap_or_default()
}

/// This process, for people.
pub(super) fn whoami() -> String {
    let system = rustix::system::uname();
    format!(
        "{} (pid {})",
        system.nodename().to_string_lossy(),
        std::process::id()
    )
}

/// One candidacy for a lease. Each has its own id, so that a late command of an earlier one has no effect.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    client: Client,
    worker: WorkerRef,
    pub(super) runner: Runner,
}

impl Claim {
    pub(super) fn new(run: &Run<'_>) -> Self {
        let runner = Runner {
            id: rng::u64(),
            host: whoami(),
            lease_ms: run.lease.as_millis().try_into().unwrap_or(u64::MAX),
            guarded: run.standby,
            ..Runner::default()
        };
        Self {
            client: run.client.clone(),
            worker: run.worker.clone(),
            runner,
        }
    }

    /// Returns whether the lease is held now.
    pub(super) async fn send(
        &self,
        action: Action,
        epoch: Option<Epoch>,
    ) -> Result<bool, ClientError> {
        let (worker, runner) = (self.worker.clone(), self.runner.clone());
        self.client
            .change_lease(ChangeLease {
                worker,
                runner,
                action,
                epoch,
            })
            .await
    }

    pub(super) async fn release(&self) {
        time::timeout(RELEASE_WITHIN, self.send(Action::Release(true), None))
            .await
            .ok();
    }
}

/// A lease that is renewed until this is dropped.
#[derive(Debug)]
pub(super) struct Held {
    claim: Claim,
    /// The [`uptime`] at which it runs out. Closed when a renewal is refused.
    pub(super) deadline: watch::Receiver<Duration>,
    /// The [`uptime`] until which the previous holder's program may run.
    free_from: Duration,
    epoch: Arc<OnceLock<Epoch>>,
    renewing: JoinSet<()>,
}

impl Held {
    /// Keeps a lease whose acquisition was `sent` at that uptime.
    pub(super) fn keep(run: &Run<'_>, claim: Claim, sent: Duration, free_from: Duration) -> Self {
        let (renewed, deadline) = watch::channel(sent + run.lease);
        let (epoch, mut renewing) = (Arc::<OnceLock<_>>::default(), JoinSet::new());
        let (client, runtime) = run.renewals.clone();
        let renewals = renew(
            Claim {
                client,
                ..claim.clone()
            },
            run.lease,
            free_from,
            epoch.clone(),
            renewed,
        );
        renewing.spawn_on(renewals, &runtime);
        Self {
            claim,
            deadline,
            free_from,
            epoch,
            renewing,
        }
    }

    /// From now on a takeover of the worker ends the lease, too.
    pub(super) fn bind_to(&self, epoch: Epoch) {
        self.epoch.get_or_init(|| epoch);
    }

    /// Waits until the program may start; false if the lease is lost.
    pub(super) async fn await_start(&mut self) -> bool {
        time::sleep(self.free_from.saturating_sub(uptime())).await;
        let is_fresh = self
            .deadline
            .wait_for(|deadline| *deadline > uptime() + 2 * RENEW_EVERY)
            .await
            .is_ok();
        is_fresh && !self.is_lost()
    }

    pub(super) fn is_lost(&self) -> bool {
        self.deadline.has_changed().is_err()
    }

    /// Lets the next holder start at once. Only when the program is gone.
    pub(super) async fn release(self) {
        drop(self.renewing);
        if uptime() >= self.free_from {
            self.claim.release().await;
        }
    }
}

/// Sends renewals without waiting for earlier ones, until one is refused.
async fn renew(
    mut claim: Claim,
    lease: Duration,
    free_from: Duration,
    epoch: Arc<OnceLock<Epoch>>,
    deadline: watch::Sender<Duration>,
) {
    let (mut ticks, mut unanswered) = (time::interval(RENEW_EVERY), FuturesUnordered::new());
    ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                // IMPORTANT: a renewal counts from before it was sent.
                let (sent, epoch) = (uptime(), epoch.get().copied());
                let covered = lease.max(free_from.saturating_sub(sent));
                claim.runner.lease_ms = covered.as_millis().try_into().unwrap_or(u64::MAX);
                let claim = claim.clone();
                unanswered.push(async move { (sent, time::timeout(lease, claim.send(Action::Renew(true), epoch)).await) });
            }
            Some((sent, answer)) = unanswered.next() => match answer {
                Ok(Ok(true)) => deadline.send_modify(|deadline| *deadline = (*deadline).max(sent + lease)),
                Ok(Ok(false) | Err(ClientError::Rejected { .. })) => return,
                Ok(Err(_)) | Err(_) => {}
            },
        }
    }
}
