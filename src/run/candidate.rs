//! Waits for a worker's lease: watches it, gathers the facts for the [decision](super::chance), and acquires it.

use std::time::Duration;

use tokio::sync::watch;

use super::{
    Host, Run,
    chance::{self, Chance, Facts, Holder, WentBack, wait_for},
    disk::Disk,
    exec::Maintenance,
    lease::Held,
    standby::Standing,
};
use crate::{
    client::{
        ClientError, Effect, OpenOptions,
        lease::{Claim, HolderSilence, RENEW_EVERY, WorkerWatch},
    },
    domain::{Epoch, Rejected},
    env::time::uptime,
    pb::{self, change_lease::Action},
    quote::argument,
};

/// How often a wait for something else than the lease is decided anew.
const DECIDE_EVERY: Duration = Duration::from_millis(100);

/// After so long a silence of the holder, the copy is proven, so that a takeover need not wait for that.
const DOUBT_AFTER: Duration = Duration::from_millis(900);

/// For so long a stage of a switchover is attended to.
const HURRY_MS: u64 = 15_000;

/// A process that wants the lease.
pub(super) struct Candidate<'a> {
    host: &'a Host,
    pub(super) claim: Claim,
    pub(super) deploy: Option<pb::Deploy>,
    /// `None` while another process has the directory.
    disk: Option<Disk>,
    pub(super) standing: watch::Sender<Standing>,
    /// The worker's journal, each time that the cluster is heard; `None` if it has not said.
    pub(super) volume: watch::Sender<Option<pb::StatResponse>>,
    /// Whether the lease is taken from a live holder.
    seizes: bool,
    /// Whether a live holder is waited for.
    pub(super) stands_by: bool,
    /// The cluster in which the worker was last seen in its job. If it is removed there, this process must not bring it back.
    active_in: Option<String>,
    is_for_pods: bool,
    /// Whether this process has asked to bring a removed worker back.
    has_revived: bool,
    /// Whether this process has seen another cluster before the present one.
    has_seen_former: bool,
    /// The uptime at the first answer of the present cluster, and its id.
    began: Option<(Duration, Option<String>)>,
    /// The lease as it was last read, and since when it is known to have that revision.
    seen: (pb::Lease, Duration),
    silence: HolderSilence,
    /// What the user was last told that this process waits for.
    told: Chance,
    /// The uptime before which this process leaves the lease to others, because its program has failed.
    pub(super) not_before: Duration,
    pub(super) maintenance: Maintenance,
}

impl<'a> Candidate<'a> {
    /// `held_in` is the cluster in which this process has held the lease before, if it has.
    pub(super) fn new(
        run: &Run,
        host: &'a Host,
        disk: Option<Disk>,
        held_in: Option<String>,
    ) -> Self {
        Self {
            host,
            claim: Claim::of(run, host),
            deploy: run.deploy,
            disk,
            standing: watch::Sender::default(),
            volume: watch::Sender::default(),
            seizes: run.take_over && held_in.is_none(),
            is_for_pods: run.is_for_pods,
            stands_by: false,
            active_in: held_in,
            has_revived: false,
            has_seen_former: false,
            began: None,
            seen: Default::default(),
            silence: HolderSilence::default(),
            told: Chance::Now,
            not_before: Duration::ZERO,
            maintenance: Maintenance::default(),
        }
    }

    /// Gets the lease. Without `--standby` and `--take-over`, refuses if its holder is alive.
    pub(super) async fn acquire(&mut self) -> Result<Held, ClientError> {
        loop {
            self.await_chance().await?;
            if let Some(held) = self.try_acquire().await? {
                return Ok(held);
            }
        }
    }

    /// Watches the lease until it may be acquired. Cancelling this loses nothing.
    pub(super) async fn await_chance(&mut self) -> Result<(), ClientError> {
        let host = self.host;
        let mut watch = WorkerWatch::new(&host.client, &host.worker);
        let mut heard = watch.next().await?;
        self.volume.send_replace(None);
        let mut is_news = true;
        loop {
            let mut facts = self.gather(host.refuse_foreign(heard.worker.clone())?, is_news);
            if facts.is_stopped && facts.holder.is_none() && self.maintenance.is_wanted() {
                (facts.is_stopped, facts.backs_off) = (false, false);
            }
            let wait = match chance::decide(&facts) {
                Chance::Held => {
                    return Err(host.held_by(&self.seen.0.holder.clone().unwrap_or_default()));
                }
                Chance::Removed => return Err(host.refuse("it was removed")),
                wait => wait,
            };
            if let Some(stat) = &heard.worker {
                self.revive(stat).await?;
            }
            if wait == Chance::Now {
                return Ok(());
            }
            self.tell(wait);
            if facts.holder.is_some_and(|it| it.silent_for >= DOUBT_AFTER) {
                self.disk.iter().for_each(Disk::prove_ahead);
            }
            let left = match facts.holder {
                Some(it) if wait == Chance::AfterLease => {
                    wait_for(it.lease_ms).saturating_sub(it.silent_for)
                }
                _ if matches!(wait, Chance::AfterStart | Chance::AfterDeploy) => RENEW_EVERY,
                _ => DECIDE_EVERY,
            };
            if self.stands_by && wait == Chance::AfterLease {
                let mut standby = self.claim.clone();
                standby.runner.caught_up = self.standing.borrow().caught_up;
                self.silence.prove_commits(&standby).await?;
            }
            let news = watch.next_within(left).await?;
            is_news = news.is_some();
            if let Some(news) = news {
                heard = news;
                self.volume.send_replace(heard.volume.take());
            }
        }
    }

    /// Refuses a removed worker. Only a pod brings one back: its volume was made for that worker after the removal.
    async fn revive(&mut self, stat: &pb::WorkerStat) -> Result<(), ClientError> {
        if stat.retired_at_unix_ms.is_none() || self.has_revived {
            return Ok(());
        }
        let Host { client, worker, .. } = self.host;
        if !self.is_for_pods {
            let worker = worker.clone();
            return Err(ClientError::Rejected {
                rejected: Box::new(Rejected::WorkerRemoved { worker }),
                effect: Effect::None,
            });
        }
        let options = OpenOptions {
            epoch: Some(Epoch(stat.epoch)),
            ..OpenOptions::reviving()
        };
        match client.open_worker_with(worker, options).await {
            Ok(_) => self.host.note(format!(
                "worker {worker} was removed, and this host is bringing it back"
            )),
            // It has changed meanwhile, which the watch tells next.
            Err(error) if error.rejected().is_some() => return Ok(()),
            Err(error) => return Err(error),
        }
        self.has_revived = true;
        Ok(())
    }

    /// `is_news`: whether the cluster has just said this.
    fn gather(&mut self, stat: Option<pb::WorkerStat>, is_news: bool) -> Facts {
        let (now, cluster) = (uptime(), self.host.client.cluster_id());
        if is_news && self.began.take_if(|(_, id)| *id != cluster).is_some() {
            self.has_seen_former = true;
            (self.seen, self.silence) = Default::default();
        }
        let began = self.began.get_or_insert((now, cluster.clone())).0;
        let is_active = stat
            .as_ref()
            .is_some_and(|stat| stat.retired_at_unix_ms.is_none());
        let is_removed = !is_active && self.active_in.is_some() && self.active_in == cluster;
        if is_active {
            self.active_in = cluster;
        }
        let stat = stat.unwrap_or_default();
        if is_news {
            self.hear(stat.lease.unwrap_or_default());
        }
        let ((lease, since), former) = (&self.seen, self.standing.borrow().former);
        let own = former.and_then(|(position, is_ahead)| is_ahead.then_some(position));
        // A worker that is younger than the backup has no epoch to tell by.
        let went_back =
            stat.went_back || stat.bytes == 0 && (self.has_seen_former || own.is_some());
        let holder = lease
            .holder
            .as_ref()
            .filter(|holder| holder.id != self.claim.runner.id);
        // An earlier change may be the last renewal of a holder that has just died.
        let is_alive = since.saturating_sub(began) >= 2 * RENEW_EVERY;
        if is_alive && holder.is_some() {
            self.standing
                .send_if_modified(|it| !std::mem::replace(&mut it.has_seen_holder, true));
        }
        self.update_standing(holder);
        let switchover = lease.switchover();
        let is_for_this = |it: &pb::Switchover| it.to == self.claim.runner.id;
        let is_promised = holder.is_none()
            && switchover
                .is_some_and(|it| !is_for_this(&it) && it.stage() == pb::SwitchoverStage::Stopping);
        Facts {
            backs_off: self.stands_by && *self.host.status.is_blocked.borrow()
                || now < self.not_before && !switchover.is_some_and(|it| is_for_this(&it)),
            promised_for: is_promised.then(|| now.saturating_sub(*since)),
            stands_by: self.stands_by,
            seizes: self.seizes,
            is_removed,
            is_stopped: self.is_stopped(),
            is_outdated: self.claim.runner.guarded
                && lease
                    .deploys
                    .as_ref()
                    .is_some_and(|it| it.outdates(self.deploy.unwrap_or_default())),
            holder: holder.map(|holder| Holder {
                lease_ms: holder.lease_ms,
                silent_for: self.silence.so_far(),
                is_alive,
            }),
            went_back: went_back.then(|| WentBack {
                seen_for: now.saturating_sub(began),
                lease_ms: self.claim.runner.lease_ms,
                was_holder: former.is_some_and(|(it, _)| it.is_complete && it.epoch >= stat.epoch),
            }),
            offer: lease.copies.as_ref().and_then(|copies| copies.offer),
            own,
        }
    }

    /// Tells the reports what the lease asks of this host. `holder` is another process that has it.
    fn update_standing(&self, holder: Option<&pb::Runner>) {
        let lease = &self.seen.0;
        let switchover = lease.switchover();
        let is_for_this = |it: &pb::Switchover| it.to == self.claim.runner.id;
        let asked = switchover.filter(|it| {
            is_for_this(it)
                && it.stage() != pb::SwitchoverStage::Cancelled
                && holder.is_some_and(|holder| {
                    holder.seen_unix_ms.saturating_sub(it.at_unix_ms) < HURRY_MS
                })
        });
        let is_expected = lease.copies.as_ref().is_some_and(|it| it.expects_standby);
        let deploys = lease.deploys.clone().unwrap_or_default();
        self.standing.send_if_modified(|it| {
            let before = *it;
            it.is_deploy_noted =
                deploys.of(self.claim.runner.id) == self.deploy.unwrap_or_default();
            (it.switchover, it.is_expected) = (asked, is_expected);
            *it != before
        });
    }

    /// Whether the worker was stopped when it was last heard of.
    pub(super) fn is_stopped(&self) -> bool {
        self.seen.0.stop().is_some()
    }

    fn hear(&mut self, lease: pb::Lease) {
        self.host.status.hear(&lease);
        self.silence.hear(lease.revision);
        if lease.revision != self.seen.0.revision {
            self.announce(lease.holder.as_ref());
            self.seen.1 = uptime();
        }
        if self.seen.0.serves() && !lease.serves() {
            self.disk.iter().for_each(Disk::prove_ahead);
        }
        self.seen.0 = lease;
    }

    fn tell(&mut self, wait: Chance) {
        if std::mem::replace(&mut self.told, wait) == wait {
            return;
        }
        match (wait, &self.seen.0.copies) {
            (Chance::AfterOthers(wait), _) => self.host.note(format!(
                "there was a cluster rollback; waiting {} s for the last primary, whose copy may be newer",
                wait.as_secs()
            )),
            (Chance::AfterOffer, Some(copies)) => self.host.note(format!(
                "there was a cluster rollback; waiting for {}, whose copy is newer",
                copies.offered_by
            )),
            (Chance::AfterStart, _) => {
                let worker = argument(&self.host.worker.to_string());
                self.host.note(format!(
                    "the worker is stopped; waiting for `dos-cluster worker start {worker}`"
                ));
                self.host.status.stand_by();
            }
            (Chance::AfterDeploy, _) => {
                let worker = argument(&self.host.worker.to_string());
                self.host.note(format!(
                    "this host has missed a deploy, so it does not take over; repeat that deploy, or allow it by `dos-cluster worker start --outdated {worker}`"
                ));
            }
            _ => {}
        }
    }

    fn announce(&self, holder: Option<&pb::Runner>) {
        let known = [
            self.seen.0.holder.as_ref().map(|known| known.id),
            Some(self.claim.runner.id),
        ];
        let Some(pb::Runner { host, .. }) =
            holder.filter(|holder| !known.contains(&Some(holder.id)))
        else {
            return;
        };
        let worker = &self.host.worker;
        let step = match (self.seizes, self.stands_by) {
            (true, _) => {
                format!("taking worker {worker} over from {host}, once its lease has run out")
            }
            (_, false) => {
                format!(
                    "worker {worker} was last held by {host}; checking whether that host is alive"
                )
            }
            (_, true) => format!("standing by for worker {worker}, which {host} holds"),
        };
        self.host.note(step);
    }

    /// Asks for the lease as it was last read, once this host's disk and copy are proven.
    pub(super) async fn try_acquire(&mut self) -> Result<Option<Held>, ClientError> {
        if let Some(disk) = &self.disk {
            disk.prove().await?;
        }
        if !self.standing.borrow().is_deploy_noted {
            self.claim.note_deploy(self.deploy).await;
        }
        let (lease, _) = &self.seen;
        let seized = lease.holder.as_ref().filter(|_| self.seizes);
        let seized_ms = seized.map(|holder| holder.lease_ms);
        let is_for_maintenance = self.is_stopped();
        let when_free = match is_for_maintenance {
            true => Action::Seize(pb::Seize::default()),
            false => Action::Acquire(lease.revision),
        };
        let action = seized.map_or(when_free, |holder| {
            Action::Seize(pb::Seize {
                holder: holder.id,
                lease_ms: holder.lease_ms,
            })
        });
        // Whoever follows this process must wait for the seized lease, too.
        let mut claim = self.claim.clone();
        claim.runner.lease_ms = claim.runner.lease_ms.max(seized_ms.unwrap_or(0));
        let sent = uptime();
        let answer = claim.send(action, None).await?;
        let free_from = seized_ms.map_or(Duration::ZERO, |ms| uptime() + wait_for(ms));
        Ok(answer.holds.then(|| {
            let other = lease.holder.as_ref().filter(|it| it.id != claim.runner.id);
            if let Some(lost) = other.filter(|_| self.stands_by && !self.seizes) {
                self.host.note(format!(
                    "worker {} fails over to this host, because {} no longer renews the lease",
                    self.host.worker, lost.host
                ));
            }
            let mut held = Held::keep(self.host, claim, self.disk.clone(), (sent, free_from));
            held.is_for_maintenance = is_for_maintenance;
            held.was_released = lease.holder.is_none();
            held.reports_success = lease.control.is_some()
                || lease.copies.as_ref().is_some_and(|it| it.failure.is_some());
            held
        }))
    }
}
