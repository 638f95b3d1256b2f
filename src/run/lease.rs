//! Keeps a [lease](crate::domain::lease) that this process has acquired.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

use super::{Host, Ports, Run, disk::Disk};
use crate::{
    client::{Client, ClientError},
    domain::{ChangeLease, Epoch, WorkerRef, lease::Runner},
    env::{
        rng,
        task::{self, JoinSet},
        time,
    },
    pb::{self, ProgramStage, SwitchoverStage, change_lease::Action, report_copy::Report},
};

pub(super) const RENEW_EVERY: Duration = Duration::from_millis(500);
/// Without `--lease`, a lease lasts for so many commits, within these bounds: a renewal and an election must fit into it.
const COMMITS: u32 = 15;
const LEASE_MIN: Duration = Duration::from_millis(3_500);
const LEASE_MAX: Duration = Duration::from_secs(30);
/// A renewal is given up after this time, or after a longer `--lease`.
const RENEW_WITHIN: Duration = Duration::from_secs(10);
/// A lease that cannot be released in this time is left to run out.
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// Servers of release 0.1.0 refuse reports until all are upgraded.
const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(2);

/// The clock of leases, which goes on while the host sleeps.
pub(super) fn uptime() -> Duration {
    clock_gettime(ClockId::Boottime)
        .try_into()
        .unwrap_or_default()
}

/// How long renewals take. An outage delays many at once, so only two slow ones in a row count, the second sent after the first's answer.
#[derive(Debug, Clone, Copy, Default)]
struct Pace {
    took: [Duration; 2],
    /// The [`uptime`] of the last answer that was counted.
    counted_at: Duration,
}

impl Pace {
    fn note(&mut self, sent: Duration, answered: Duration) {
        if sent >= self.counted_at {
            self.took = [self.took[1], answered.saturating_sub(sent)];
            self.counted_at = answered;
        }
    }

    fn commit(&self) -> Duration {
        self.took[0].min(self.took[1])
    }

    fn lease(&self, given: Option<Duration>) -> Duration {
        given.unwrap_or_else(|| (self.commit() * COMMITS).clamp(LEASE_MIN, LEASE_MAX))
    }
}

/// One candidacy for a lease. Each has its own id, so that a late command of an earlier one has no effect.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    pub(super) client: Client,
    pub(super) worker: WorkerRef,
    pub(super) runner: Runner,
    /// As `--lease`.
    pub(super) lease: Option<Duration>,
    /// How long `--kill-command` may take. Other hosts are told of a lease that is longer by this.
    pub(super) grace: Duration,
}

impl Claim {
    pub(super) fn new(run: &Run, host: &Host) -> Self {
        let grace = run.kill.as_ref().map_or(Duration::ZERO, |it| it.timeout);
        let runner = Runner {
            id: rng::u64(),
            host: host.whoami.clone(),
            lease_ms: time::millis(Pace::default().lease(run.lease) + grace),
            guarded: run.standby,
            ..Runner::default()
        };
        Self {
            client: host.client.clone(),
            worker: host.worker.clone(),
            runner,
            lease: run.lease,
            grace,
        }
    }

    pub(super) async fn send(
        &self,
        action: Action,
        epoch: Option<Epoch>,
    ) -> Result<pb::ChangeLeaseResponse, ClientError> {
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

    pub(super) async fn report(&self, report: Report) -> Result<(), ClientError> {
        self.client
            .report_copy(&self.worker, &self.runner.host, report)
            .await
    }

    fn program(&self, stage: ProgramStage, addresses: Vec<String>) -> Report {
        Report::Program(pb::ProgramState {
            runner: self.runner.id,
            sequence: uptime().as_micros().try_into().unwrap_or(u64::MAX),
            addresses,
            stage: stage.into(),
        })
    }

    /// Makes it no finding any more that the worker has no standby.
    async fn expect_no_standby(&self) -> Result<(), ClientError> {
        let lease = self
            .client
            .stat_worker(&self.worker)
            .await?
            .and_then(|stat| stat.lease);
        if lease.is_some_and(|it| it.copies.unwrap_or_default().expects_standby) {
            self.report(Report::ExpectsStandby(false)).await?;
        }
        Ok(())
    }

    pub(super) async fn release(&self) {
        time::timeout(RELEASE_WITHIN, self.send(Action::Release(true), None))
            .await
            .ok();
    }
}

/// A lease that is renewed while the disk works, until this is dropped.
#[derive(Debug)]
pub(super) struct Held {
    claim: Claim,
    disk: Arc<OnceLock<Disk>>,
    /// The [`uptime`] at which it runs out. Closed when a renewal is refused.
    pub(super) deadline: watch::Receiver<Duration>,
    /// The [`uptime`] until which the previous holder's program may run.
    free_from: Duration,
    epoch: Arc<OnceLock<Epoch>>,
    pace: watch::Receiver<Pace>,
    /// As the last renewal has found it.
    switchover: watch::Receiver<Option<pb::Switchover>>,
    /// Whether the previous holder has handed over in order.
    pub(super) was_released: bool,
    /// Whether the cluster knew of a failed program when this was acquired.
    pub(super) follows_failure: bool,
    renewing: JoinSet<()>,
}

impl Held {
    /// Keeps a lease whose acquisition was `sent` at that uptime.
    pub(super) fn keep(
        host: &Host,
        claim: Claim,
        disk: Option<Disk>,
        (sent, free_from): (Duration, Duration),
    ) -> Self {
        let disk = Arc::new(disk.map(OnceLock::from).unwrap_or_default());
        let (renewed, deadline) = watch::channel(sent + Pace::default().lease(claim.lease));
        let (paced, pace) = watch::channel(Pace::default());
        let (heard, switchover) = watch::channel(None);
        let (epoch, mut renewing) = (Arc::<OnceLock<_>>::default(), JoinSet::new());
        let (client, runtime) = host.renewals.clone();
        let renewals = renew(
            Claim {
                client,
                ..claim.clone()
            },
            free_from,
            (epoch.clone(), disk.clone()),
            (renewed, paced, heard),
        );
        renewing.spawn_on(renewals, &runtime);
        if !claim.runner.guarded {
            let claim = claim.clone();
            renewing.spawn(async move {
                if let Err(error) = claim.expect_no_standby().await {
                    tracing::debug!(%error, "a standby stays expected");
                }
            });
        }
        Self {
            claim,
            disk,
            deadline,
            free_from,
            epoch,
            pace,
            switchover,
            was_released: false,
            follows_failure: false,
            renewing,
        }
    }

    /// For a lease that was seized to get the directory.
    pub(super) fn depend_on(&self, disk: &Disk) {
        self.disk.get_or_init(|| disk.clone());
    }

    /// From now on a takeover of the worker ends the lease, too.
    pub(super) fn bind_to(&self, epoch: Epoch) {
        self.epoch.get_or_init(|| epoch);
    }

    /// Waits until the previous holder's program is gone.
    pub(super) async fn await_predecessor(&self) {
        time::sleep(self.free_from.saturating_sub(uptime())).await;
    }

    /// Waits until the program may start; false if the lease is lost.
    pub(super) async fn await_start(&self, host: &Host) -> bool {
        self.await_predecessor().await;
        let is_fresh = async || {
            let mut deadline = self.deadline.clone();
            let fresh = deadline.wait_for(|deadline| *deadline > uptime() + 2 * RENEW_EVERY);
            fresh.await.is_ok()
        };
        if time::timeout(LEASE_MIN, is_fresh()).await.is_err() {
            host.note(format!("waiting for the lease's renewal{}", self.advice()));
        }
        is_fresh().await && !self.is_lost()
    }

    /// What to add to a message about a late renewal.
    pub(super) fn advice(&self) -> String {
        match self.pace.borrow().took[1] {
            took if took < RENEW_EVERY => String::new(),
            took => format!(
                " (one took {:.1} s: `dos-cluster status` names slow disks and links; or raise --lease)",
                took.as_secs_f64()
            ),
        }
    }

    /// Keeps the cluster informed of the program's stage and of its published addresses, until the lease is given up.
    pub(super) fn report_program(&mut self, host: &Host, ports: &Ports) {
        let (claim, stage, addresses) = (
            self.claim.clone(),
            host.status.stage.subscribe(),
            ports.addresses(),
        );
        self.renewing.spawn(async move {
            let servers = claim.client.addresses();
            let addresses = task::blocking(move || addresses(servers)).await;
            report_program(claim, stage, addresses).await;
        });
    }

    /// Tells the cluster why the program has failed.
    pub(super) async fn report_failure(&self, why: String) {
        let epoch = self.epoch.get().copied().unwrap_or_default().0;
        let report = Report::Failed(pb::ProgramFailure {
            epoch,
            why,
            ..Default::default()
        });
        self.report_end(report).await;
    }

    /// Has the cluster forget earlier failures, because the program has done its work.
    pub(super) async fn report_success(&self) {
        if self.follows_failure {
            self.report_end(self.claim.program(ProgramStage::Stable, Vec::new()))
                .await;
        }
    }

    /// Only a finding depends on this report.
    async fn report_end(&self, report: Report) {
        if !matches!(
            time::timeout(RELEASE_WITHIN, self.claim.report(report)).await,
            Ok(Ok(()))
        ) {
            tracing::warn!("the cluster was not told how the program has ended");
        }
    }

    /// Returns once a standby has accepted a switchover that can no longer be cancelled; with that standby's name.
    pub(super) async fn await_switchover(&self) -> String {
        let (claim, mut heard) = (&self.claim, self.switchover.clone());
        let is_due = |it: &pb::Switchover| {
            it.from == claim.runner.id
                && matches!(
                    it.stage(),
                    SwitchoverStage::Accepted | SwitchoverStage::Stopping
                )
        };
        while heard.changed().await.is_ok() {
            let Some(mut step) = heard.borrow_and_update().filter(is_due) else {
                continue;
            };
            step.set_stage(SwitchoverStage::Stopping);
            // If one of these fails although the stage was stored, the next renewal brings it back.
            if claim.report(Report::Switchover(step)).await.is_ok()
                && let Ok(Some(pb::WorkerStat {
                    lease: Some(lease), ..
                })) = claim.client.stat_worker(&claim.worker).await
                && lease
                    .switchover()
                    .is_some_and(|it| (it.id, it.stage) == (step.id, step.stage))
            {
                let to = lease.standbys.into_iter().find(|it| it.id == step.to);
                return to.map_or_else(|| "a standby".into(), |it| it.host);
            }
        }
        std::future::pending().await
    }

    pub(super) fn is_lost(&self) -> bool {
        self.deadline.has_changed().is_err()
    }

    /// Keeps the lease for another start of the program, under another epoch. Returns `None` if another host has it by now.
    pub(super) async fn resume(self, host: &Host) -> Option<Self> {
        let (mut claim, sent) = (self.claim, uptime());
        drop(self.renewing);
        claim.runner.until_ms = time::millis(sent) + claim.runner.lease_ms;
        let holds = time::timeout(RENEW_WITHIN, claim.send(Action::Renew(true), None)).await;
        matches!(holds, Ok(Ok(answer)) if answer.holds).then(|| {
            Self::keep(
                host,
                claim,
                self.disk.get().cloned(),
                (sent, self.free_from),
            )
        })
    }

    /// Lets the next holder start at once. Only when the program is gone.
    pub(super) async fn release(self) {
        drop(self.renewing);
        if uptime() >= self.free_from {
            self.claim.release().await;
        }
    }
}

async fn report_program(
    claim: Claim,
    mut stage: watch::Receiver<ProgramStage>,
    addresses: Vec<String>,
) {
    let mut has_warned = false;
    loop {
        let program = claim.program(*stage.borrow_and_update(), addresses.clone());
        match claim.report(program).await {
            Ok(()) if stage.changed().await.is_ok() => {}
            Ok(()) => return,
            Err(error) => {
                if !addresses.is_empty() && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(%error, "standbys cannot forward to this host yet");
                }
                time::sleep(REPORT_AGAIN_AFTER).await;
            }
        }
    }
}

/// Sends renewals without waiting for earlier ones, until one is refused. The first lasts at least `until` that uptime.
async fn renew(
    mut claim: Claim,
    mut until: Duration,
    (epoch, disk): (Arc<OnceLock<Epoch>>, Arc<OnceLock<Disk>>),
    (deadline, pace, switchover): (
        watch::Sender<Duration>,
        watch::Sender<Pace>,
        watch::Sender<Option<pb::Switchover>>,
    ),
) {
    let (mut ticks, mut unanswered) = (time::interval(RENEW_EVERY), FuturesUnordered::new());
    ticks.set_missed_tick_behavior(time::MissedTickBehavior::Delay);
    let within = claim.lease.unwrap_or_default().max(RENEW_WITHIN);
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                if !disk.get().is_none_or(Disk::works) {
                    continue;
                }
                // IMPORTANT: a renewal counts from before it was sent, and covers all earlier ones.
                let (sent, epoch) = (uptime(), epoch.get().copied());
                until = until.max(sent + pace.borrow().lease(claim.lease));
                let told = until + claim.grace;
                (claim.runner.lease_ms, claim.runner.until_ms) = (time::millis(told.saturating_sub(sent)), time::millis(told));
                let claim = claim.clone();
                unanswered.push(async move { (sent, until, time::timeout(within, claim.send(Action::Renew(true), epoch)).await) });
            }
            Some((sent, until, answer)) = unanswered.next() => match answer {
                Ok(Ok(answer)) if answer.holds => {
                    switchover.send_replace(answer.switchover);
                    pace.send_modify(|pace| pace.note(sent, uptime()));
                    deadline.send_modify(|deadline| *deadline = until.max(*deadline));
                }
                Ok(Ok(_) | Err(ClientError::Rejected { .. })) => return,
                Ok(Err(_)) | Err(_) => {}
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_grows_on_a_slow_cluster_but_not_after_an_outage() {
        let mut pace = Pace::default();
        let mut lease_ms = |sent, answered| {
            pace.note(Duration::from_millis(sent), Duration::from_millis(answered));
            pace.lease(None).as_millis()
        };
        for sent in [0, 500, 1_000, 1_500] {
            assert_eq!(lease_ms(sent, 8_000), 3_500, "one outage");
        }
        assert_eq!(lease_ms(8_500, 8_501), 3_500);
        assert_eq!(lease_ms(9_000, 9_400), 3_500);
        assert_eq!(lease_ms(9_500, 12_500), 6_000);
        assert_eq!(lease_ms(13_000, 16_000), 30_000);
        assert_eq!(lease_ms(16_500, 16_501), 3_500, "fast again");
    }
}
