//! A [lease](crate::client::lease) that this process holds, and what it tells the cluster meanwhile.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::sync::watch;

use super::{Host, Ports, Run, disk::Disk, host_state::HostState};
use crate::{
    client::{
        ClientError,
        lease::{Claim, LEASE_MIN, RENEW_EVERY, RenewalFailure, Tenure},
    },
    domain::Epoch,
    env::{
        rng,
        sync::Mutex,
        task::{self, JoinSet},
        time::{self, uptime},
    },
    pb::{self, ProgramStage, SwitchoverStage, change_lease::Action, report_copy::Report},
};

/// A lease that cannot be released in this time is left to run out.
const RELEASE_WITHIN: Duration = Duration::from_secs(2);

/// The pause after a report that has failed.
const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(2);

impl Claim {
    pub(super) fn of(run: &Run, host: &Host) -> Self {
        let grace = run.kill.as_ref().map_or(Duration::ZERO, |it| it.timeout);
        let mut claim = Self::new(&host.client, &host.worker, run.lease, grace);
        (claim.runner.host, claim.runner.guarded) = (host.whoami.clone(), run.standby);
        claim.host = Some(Arc::new(HostState::of(run, host)));
        claim
    }

    pub(super) async fn report(&self, report: Report) -> Result<(), ClientError> {
        self.client
            .report_copy(&self.worker, &self.runner.host, report)
            .await
    }

    /// After a failure the cluster takes this process for outdated at worst, until it is told again.
    pub(super) async fn note_deploy(&self, deploy: Option<pb::Deploy>) {
        if deploy.is_some()
            && let Err(error) = self
                .client
                .note_deploy(&self.worker, Some(self.runner.id), deploy)
                .await
        {
            tracing::debug!(%error, "the cluster was not told of this host's deploy");
        }
    }

    fn program(&self, stage: ProgramStage, ports: &pb::ProgramState) -> Report {
        Report::Program(pb::ProgramState {
            runner: self.runner.id,
            sequence: uptime().as_micros().try_into().unwrap_or(u64::MAX),
            stage: stage.into(),
            ..ports.clone()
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

/// Why a program that works is stopped, while `run` goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handover {
    Switchover,
    Stop,
    Restart,
}

/// What the renewals of a lease depend on.
#[derive(Debug, Default)]
struct Conditions {
    disk: OnceLock<Disk>,
    epoch: OnceLock<Epoch>,
    /// Whether the program may run although it was killed. Then the lease is kept with a disk that does not work.
    is_unkilled: AtomicBool,
}

impl Conditions {
    /// Fails if no renewal may be sent.
    fn check_disk(&self) -> Result<(), RenewalFailure> {
        match self.is_unkilled.load(Relaxed) || self.disk.get().is_none_or(Disk::works) {
            true => Ok(()),
            false => Err(RenewalFailure {
                reason: "disk",
                text: "this host's disk does not work".into(),
            }),
        }
    }
}

/// A lease that is renewed while the disk works, until this is dropped. A takeover of the worker ends the `tenure`, but other hosts must
/// still wait until the program is gone.
#[derive(Debug)]
pub(super) struct Held {
    claim: Claim,
    conditions: Arc<Conditions>,
    pub(super) tenure: Tenure,
    /// The [`uptime`] until which the previous holder's program may run.
    free_from: Duration,
    /// Whether the previous holder has handed over in order.
    pub(super) was_released: bool,
    /// Whether the worker is stopped, and the lease was taken for `exec --stopped`.
    pub(super) is_for_maintenance: bool,
    /// Whether the cluster knew of a failed program when this was acquired, or an operator may wait for the new start.
    pub(super) reports_success: bool,
    renewing: JoinSet<()>,
    /// The tasks that report on the program.
    reporting: Mutex<JoinSet<()>>,
}

impl Held {
    /// Keeps a lease whose acquisition was `sent` at that uptime.
    pub(super) fn keep(
        host: &Host,
        claim: Claim,
        disk: Option<Disk>,
        (sent, free_from): (Duration, Duration),
    ) -> Self {
        let conditions = Arc::new(Conditions {
            disk: disk.map(OnceLock::from).unwrap_or_default(),
            ..Conditions::default()
        });
        let (client, runtime) = host.renewals.clone();
        let renewed = Claim {
            client,
            ..claim.clone()
        };
        let (bound, status) = (conditions.clone(), host.status.clone());
        let (tenure, renewals) = renewed.clone().keep(
            host.client.cluster_id(),
            (sent, free_from),
            move || bound.check_disk().map(|()| bound.epoch.get().copied()),
            move |it| status.count(it),
        );
        let (unbound, ended) = (conditions.clone(), tenure.clone());
        let renewals = async move {
            renewals.await;
            let cluster = renewed.client.cluster_id();
            let times = (uptime(), ended.deadline().max(free_from));
            let condition = || unbound.check_disk().map(|()| None);
            renewed.keep(cluster, times, condition, |_| {}).1.await;
        };
        let mut renewing = JoinSet::new();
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
            conditions,
            tenure,
            free_from,
            was_released: false,
            is_for_maintenance: false,
            reports_success: false,
            renewing,
            reporting: Mutex::default(),
        }
    }

    /// For a lease that was seized to get the directory.
    pub(super) fn depend_on(&self, disk: &Disk) {
        self.conditions.disk.get_or_init(|| disk.clone());
    }

    /// From now on a takeover of the worker ends the tenure, too.
    pub(super) fn bind_to(&self, epoch: Epoch) {
        self.conditions.epoch.get_or_init(|| epoch);
    }

    /// The id by which the lease names this process.
    pub(super) fn runner(&self) -> u64 {
        self.claim.runner.id
    }

    pub(super) fn epoch(&self) -> Epoch {
        self.conditions.epoch.get().copied().unwrap_or_default()
    }

    /// Says whether `--kill-command` has yet to end the program.
    pub(super) fn set_unkilled(&self, is_unkilled: bool) {
        self.conditions.is_unkilled.store(is_unkilled, Relaxed);
    }

    /// Waits until the previous holder's program is gone.
    pub(super) async fn await_predecessor(&self) {
        time::sleep(self.free_from.saturating_sub(uptime())).await;
    }

    /// Waits until the program may start; false if the lease is lost.
    pub(super) async fn await_start(&self, host: &Host) -> bool {
        self.await_predecessor().await;
        let is_fresh = || self.tenure.valid_for(2 * RENEW_EVERY);
        if time::timeout(LEASE_MIN, is_fresh()).await.is_err() {
            host.note(format!(
                "waiting for the lease's renewal ({})",
                self.tenure.why_late()
            ));
        }
        is_fresh().await && !self.tenure.is_lost()
    }

    /// Keeps the cluster informed of the program's stage and of its published addresses, until the lease is given up.
    pub(super) fn report_program(&mut self, host: &Host, ports: &Ports) {
        let (claim, stage, addresses) = (
            self.claim.clone(),
            host.status.stage.subscribe(),
            ports.addresses(),
        );
        let tls = ports.offered_tls();
        self.reporting.lock().spawn(async move {
            let servers = claim.client.addresses();
            let addresses = task::blocking(move || addresses(servers)).await;
            let ports = pb::ProgramState {
                addresses,
                tls,
                ..Default::default()
            };
            report_program(claim, stage, ports).await;
        });
    }

    /// Tells the cluster, in the background, that the program was frozen until now. Only an event depends on it.
    pub(super) fn report_freeze(&self, frozen_for: Duration, why: String) {
        let (claim, thawed) = (self.claim.clone(), uptime());
        let mut freeze = pb::Freeze {
            id: rng::u64(),
            frozen_ms: time::millis(frozen_for),
            ago_ms: 0,
            why,
        };
        let mut reporting = self.reporting.lock();
        while reporting.try_join_next().is_some() {}
        reporting.spawn(async move {
            while let Err(error) = claim.report(Report::Freeze(freeze.clone())).await
                && error.kind().is_outage()
            {
                time::sleep(REPORT_AGAIN_AFTER).await;
                freeze.ago_ms = time::millis(uptime().saturating_sub(thawed));
            }
        });
    }

    /// Tells the cluster why the program has failed.
    pub(super) async fn report_failure(&self, why: String) {
        let report = Report::Failed(pb::ProgramFailure {
            epoch: self.epoch().0,
            why,
            ..Default::default()
        });
        self.report_end(report).await;
    }

    /// Has the cluster forget earlier failures, because the program has done its work.
    pub(super) async fn report_success(&self) {
        if self.reports_success {
            // The cluster would drop this report if one of the stopped program's stage overtook it.
            let mut reporting = std::mem::take(&mut *self.reporting.lock());
            reporting.shutdown().await;

            self.report_end(
                self.claim
                    .program(ProgramStage::Stable, &pb::ProgramState::default()),
            )
            .await;
        }
    }

    /// Only a finding depends on this report.
    async fn report_end(&self, report: Report) {
        if !matches!(
            time::timeout(RELEASE_WITHIN, self.claim.report(report)).await,
            Ok(Ok(()))
        ) {
            tracing::warn!("could not report to the cluster how the program ended");
        }
    }

    /// Returns once a standby has accepted a switchover that can no longer be cancelled; with that standby's name.
    pub(super) async fn await_switchover(&self) -> String {
        let (claim, mut heard) = (&self.claim, self.tenure.clone());
        let is_due = |it: &pb::Switchover| {
            it.from == claim.runner.id
                && matches!(
                    it.stage(),
                    SwitchoverStage::Accepted | SwitchoverStage::Stopping
                )
        };
        while heard.changed().await {
            let Some(mut step) = heard.answer().switchover.filter(is_due) else {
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

    /// Returns once the operator wants the program stopped or restarted.
    pub(super) async fn await_order(&self) -> Handover {
        let mut heard = self.tenure.clone();
        while heard.changed().await {
            let answer = heard.answer();
            if answer.stopped {
                return Handover::Stop;
            }
            if self
                .conditions
                .epoch
                .get()
                .is_some_and(|it| it.0 <= answer.restart_epoch)
            {
                return Handover::Restart;
            }
        }
        std::future::pending().await
    }

    /// Keeps the lease for another start of the program, under another epoch. Returns `None` if another host has it by now.
    pub(super) async fn resume(self, host: &Host) -> Option<Self> {
        let (mut claim, sent) = (self.claim, uptime());
        drop((self.renewing, self.reporting));
        claim.runner.until_ms = time::millis(sent) + claim.runner.lease_ms;
        let answer = claim.send(Action::Renew(true), None).await.ok()?;
        answer.holds.then(|| Self {
            reports_success: true,
            ..Self::keep(
                host,
                claim,
                self.conditions.disk.get().cloned(),
                (sent, self.free_from),
            )
        })
    }

    /// Lets the next holder start at once. Only when the program is gone.
    pub(super) async fn release(self) {
        drop((self.renewing, self.reporting));
        if uptime() >= self.free_from {
            self.claim.release().await;
        }
    }
}

async fn report_program(
    claim: Claim,
    mut stage: watch::Receiver<ProgramStage>,
    ports: pb::ProgramState,
) {
    // A failure matters to standbys only until they have the addresses.
    let mut warns = !ports.addresses.is_empty();
    loop {
        let program = claim.program(*stage.borrow_and_update(), &ports);
        match claim.report(program).await {
            Ok(()) if stage.changed().await.is_ok() => warns = false,
            Ok(()) => return,
            Err(error) => {
                if std::mem::take(&mut warns) {
                    tracing::warn!(%error, "standbys cannot forward to this host yet");
                }
                time::sleep(REPORT_AGAIN_AFTER).await;
            }
        }
    }
}
