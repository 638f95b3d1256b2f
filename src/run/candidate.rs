//! Waits for a worker's lease. A standby keeps its copy up to date meanwhile.

use std::time::Duration;

use tokio::sync::watch;

use super::{
    Event, Run, is_transient,
    lease::{Claim, Held, RENEW_EVERY, uptime},
};
use crate::{
    client::{ClientError, restore::StoreCopy},
    env::{task::JoinSet, time},
    pb::{self, change_lease::Action},
};

/// How often the lease and the journal's end are read.
const POLL_EVERY: Duration = Duration::from_millis(100);
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How often a standby has itself listed.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// What a guard gets to end its program after the lease.
const MARGIN: Duration = Duration::from_millis(500);

/// A process that wants the lease.
pub(super) struct Candidate<'a> {
    run: &'a Run<'a>,
    pub(super) claim: Claim,
    /// Whether the lease is taken from a live holder.
    seizes: bool,
    /// Whether a live holder is waited for.
    stands_by: bool,
    /// Whether the worker was seen in its job. If it is removed then, this process must not bring it back.
    was_active: bool,
    /// The uptime at the first answer.
    began: Option<Duration>,
    /// The lease as it was last read, and since when it is known to have that revision.
    seen: (pb::Lease, Duration),
    /// The uptime until which the last holder may go first, after the cluster went back.
    yields_until: Duration,
}

impl<'a> Candidate<'a> {
    pub(super) fn new(run: &'a Run<'a>, is_first: bool) -> Self {
        Self {
            run,
            claim: Claim::new(run),
            seizes: run.take_over && is_first,
            stands_by: false,
            was_active: !is_first,
            began: None,
            seen: Default::default(),
            yields_until: Duration::ZERO,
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

    /// Gets the lease, through outages, and keeps `copy` up to date until then.
    pub(super) async fn stand_by(&mut self, copy: &mut StoreCopy) -> Result<Held, ClientError> {
        let run = self.run;
        let ((caught_up, reported), mut reporting) = (watch::channel(false), JoinSet::new());
        self.stands_by = true;
        reporting.spawn(report(self.claim.clone(), reported));
        (run.report)(Event::Ready("standing by"));
        loop {
            let round = async {
                run.refresh(copy).await?;
                tokio::select! {
                    biased;
                    chance = self.await_chance() => chance?,
                    followed = follow(run, copy, &caught_up) => return followed.map(|()| None),
                }
                self.try_acquire().await
            };
            match round.await {
                Ok(Some(held)) => return Ok(held),
                Ok(None) => {}
                Err(error) if is_transient(&error) => {
                    if caught_up.send_replace(false) {
                        run.note(format!("waiting for the cluster: {error}"));
                    }
                    time::sleep(POLL_EVERY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the lease until it may be acquired. Cancelling this loses nothing.
    async fn await_chance(&mut self) -> Result<(), ClientError> {
        let run = self.run;
        loop {
            let stat = run.stat().await?;
            let is_active = stat
                .as_ref()
                .is_some_and(|stat| stat.retired_at_unix_ms.is_none());
            if std::mem::replace(&mut self.was_active, is_active) && !is_active {
                return Err(run.refuse("it was removed, or the cluster was restored from an older backup; in that case keep the directory, and start again"));
            }
            let (lease, now) = (
                stat.and_then(|stat| stat.lease).unwrap_or_default(),
                uptime(),
            );
            let began = *self.began.get_or_insert(now);
            if lease.revision != self.seen.0.revision {
                self.announce(lease.holder.as_ref());
                self.yields_until = now + self.head_start(&lease);
                self.seen = (lease, now);
            }
            if now < self.yields_until {
                time::sleep(POLL_EVERY).await;
                continue;
            }
            let (Some(holder), since) = (&self.seen.0.holder, self.seen.1) else {
                return Ok(());
            };
            if self.seizes
                || holder.id == self.claim.runner.id
                || now - since >= wait_for(holder.lease_ms)
            {
                return Ok(());
            }
            // An earlier change may be the last renewal of a holder that has just died.
            if !self.stands_by && since - began >= 2 * RENEW_EVERY {
                return Err(run.held_by(holder));
            }
            time::sleep(POLL_EVERY).await;
        }
    }

    /// How long a standby leaves the changed `lease` to its last holder, whose copy is the newest if the cluster was restored.
    fn head_start(&self, lease: &pb::Lease) -> Duration {
        if !self.stands_by || self.seizes || lease.revision > self.seen.0.revision {
            return Duration::ZERO;
        }
        // That host must reconnect, and wait out the lease in the backup.
        let wait = 3 * wait_for(self.claim.runner.lease_ms);
        self.run.note(format!(
            "the cluster went back; waiting {} s for the last holder, whose copy may be newer",
            wait.as_secs()
        ));
        wait
    }

    fn announce(&self, holder: Option<&pb::Runner>) {
        let known = [
            self.seen.0.holder.as_ref().map(|known| known.id),
            Some(self.claim.runner.id),
        ];
        let Some(pb::Runner { host, guarded, .. }) =
            holder.filter(|holder| !known.contains(&Some(holder.id)))
        else {
            return;
        };
        let worker = &self.run.worker;
        let step = match (self.seizes, self.stands_by) {
            (true, _) => {
                format!("taking worker {worker} over from {host}, once its lease has run out")
            }
            (_, false) => {
                format!("worker {worker} was last held by {host}; checking whether that is alive")
            }
            (_, true) => format!("standing by for worker {worker}, which {host} holds"),
        };
        let warning =
            " (it has no --standby: if it is cut off, its program goes on, but cannot sync)";
        self.run.note(step + if *guarded { "" } else { warning });
    }

    async fn try_acquire(&mut self) -> Result<Option<Held>, ClientError> {
        let (lease, _) = &self.seen;
        let seized = lease.holder.as_ref().filter(|_| self.seizes);
        let seized_ms = seized.map(|holder| holder.lease_ms);
        let action = seized.map_or(Action::Acquire(lease.revision), |holder| {
            Action::Seize(pb::Seize {
                holder: holder.id,
                lease_ms: holder.lease_ms,
            })
        });
        // Whoever follows this process must wait for the seized lease, too.
        let mut claim = self.claim.clone();
        claim.runner.lease_ms = claim.runner.lease_ms.max(seized_ms.unwrap_or(0));
        let sent = uptime();
        let holds = claim.send(action, None).await?;
        let free_from = seized_ms.map_or(Duration::ZERO, |ms| uptime() + wait_for(ms));
        Ok(holds.then(|| Held::keep(self.run, claim, sent, free_from)))
    }
}

/// How long after its last renewal a holder's program is certainly gone. Clocks may differ in speed by a thousandth.
fn wait_for(lease_ms: u64) -> Duration {
    let lease = Duration::from_millis(lease_ms);
    lease + lease / 1000 + MARGIN
}

/// Returns when the copy must be refreshed.
async fn follow(
    run: &Run<'_>,
    copy: &mut StoreCopy,
    caught_up: &watch::Sender<bool>,
) -> Result<(), ClientError> {
    loop {
        let follows = copy.catch_up().await?.is_some();
        if caught_up.send_if_modified(|known| std::mem::replace(known, follows) != follows)
            && follows
        {
            run.note(format!("the copy of worker {} has caught up", run.worker));
        }
        time::sleep(if follows { POLL_EVERY } else { RETRY_AFTER }).await;
        if !follows {
            return Ok(());
        }
    }
}

/// Has a standby listed, which is for people only.
async fn report(mut claim: Claim, mut caught_up: watch::Receiver<bool>) {
    loop {
        claim.runner.caught_up = *caught_up.borrow_and_update();
        claim.send(Action::StandBy(true), None).await.ok();
        time::timeout(REPORT_EVERY, caught_up.changed()).await.ok();
    }
}

impl Run<'_> {
    /// The worker, if it is known; refuses one of another program.
    pub(super) async fn stat(&self) -> Result<Option<pb::WorkerStat>, ClientError> {
        match self.client.stat_worker(&self.worker).await? {
            Some(stat) if stat.lease.is_none() && stat.journals > 0 => Err(self.refuse(
                "it was not made by `run`; choose another name, and to keep its files restore them and use --import",
            )),
            stat => Ok(stat),
        }
    }

    pub(super) fn held_by(&self, holder: &pb::Runner) -> ClientError {
        self.refuse(format!(
            "{} holds it; stop that, or use --take-over, or --standby on another host",
            holder.host
        ))
    }

    /// Restores the local copy if it is stale; fences nobody.
    pub(super) async fn refresh(&self, copy: &mut StoreCopy) -> Result<(), ClientError> {
        if self.stat().await?.is_none_or(|stat| stat.bytes == 0) {
            return Ok(());
        }
        let refreshed = copy
            .refresh(&|progress| (self.report)(Event::Restoring(Some(progress))))
            .await;
        (self.report)(Event::Restoring(None));
        refreshed
    }
}
