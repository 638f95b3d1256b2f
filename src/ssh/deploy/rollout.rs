//! Brings a unit to all hosts while the program goes on, or else puts the previous one back.

use super::{
    host::Host,
    service::{Service, stamp_of},
    serving::{Seen, Verdict, Watch},
};
use crate::{
    client::Client,
    console::{Failure, Progress},
    env::time::{self, Duration, Instant},
    operations::Switchover,
    pb,
    run::Condition,
    ssh::{
        helper::Step,
        program::{INSTALLED, PREVIOUS},
    },
};

const RENEWALS_OF_THE_LIVING: usize = 3;
const POLL_EVERY: Duration = Duration::from_millis(200);
/// The previous program may still have a port for a moment.
const BLOCKED_FOR: Duration = Duration::from_secs(5);

pub(super) struct Rollout<'a> {
    client: &'a Client,
    service: &'a Service,
    /// The holder is the last.
    pub(super) hosts: Vec<Host>,
    /// So many hosts, from the first on, have got the new unit.
    changed: usize,
    /// How long a program that was started may take to serve.
    wait: Duration,
    /// The host whose output explains a failure best.
    suspect: usize,
    /// The deploy whose program is awaited.
    deploy: pb::Deploy,
}

impl<'a> Rollout<'a> {
    pub(super) fn new(
        client: &'a Client,
        service: &'a Service,
        hosts: Vec<Host>,
        wait: Duration,
        deploy: pb::Deploy,
    ) -> Self {
        Self {
            client,
            service,
            hosts,
            changed: 0,
            wait,
            suspect: 0,
            deploy,
        }
    }

    /// The lease, through an election or a short outage.
    pub(super) async fn lease(&self) -> Result<pb::Lease, Failure> {
        let deadline = time::deadline(self.wait);
        loop {
            match self.client.stat_worker(&self.service.worker).await {
                Err(error) if error.kind().is_outage() && Instant::now() < deadline => {
                    time::sleep(POLL_EVERY).await
                }
                stat => return Ok(stat?.and_then(|it| it.lease).unwrap_or_default()),
            }
        }
    }

    /// Tells the cluster which deploy is current. Returns why the cluster has refused, as one with servers of an earlier release does.
    pub(super) async fn make_current(
        &self,
        deploy: Option<pb::Deploy>,
    ) -> Result<Option<String>, Failure> {
        match self
            .client
            .note_deploy(&self.service.worker, None, deploy)
            .await
        {
            Err(error) if error.kind().is_outage() => Err(error.into()),
            noted => Ok(noted.err().map(|it| it.to_string())),
        }
    }

    /// Makes a deploy the current one again if the undo has not reached its holder. Otherwise the old version would take over its files.
    pub(super) async fn keep_if_held(
        &self,
        deploy: pb::Deploy,
        serial: u64,
    ) -> Result<(), Failure> {
        let stat = self.client.stat_worker(&self.service.worker).await?;
        if let Some(pb::Lease {
            holder: Some(holder),
            deploys: Some(deploys),
            ..
        }) = stat.and_then(|it| it.lease)
            && deploys.of(holder.id) == deploy
        {
            self.make_current(Some(pb::Deploy { serial, ..deploy }))
                .await?;
        }
        Ok(())
    }

    /// Changes hosts until the new version serves. If the old one `serves` on the last host, that stays as it is, unless it is the only one.
    pub(super) async fn begin(&mut self, text: &str, serves: bool) -> Result<(), Failure> {
        let last = self.hosts.len() - 1;
        if serves && last > 0 {
            // One after the other, so that the others can take over meanwhile.
            while self.changed < last {
                self.change_next(text).await?;
                self.await_standbys().await?;
            }
            let lease = self.lease().await?;
            let to = self.hosts[0].runner.clone();
            if lease
                .holder
                .as_ref()
                .is_some_and(|it| self.hosts[last].is(&it.host))
            {
                self.hosts[0].machine.say("switching over to this host");
                let switchover = Switchover {
                    client: self.client,
                    worker: &self.service.worker,
                };
                switchover.begin(Some(lease), to.as_deref()).await?;
            }
        } else {
            // No old version may start in between, and the host with the files must be the first to start.
            self.make_current(Some(self.deploy)).await?;
            for host in self.hosts.iter().filter(|it| it.state.exists && last > 0) {
                host.machine
                    .apply(vec![self.service.unit.step("stop")])
                    .await?;
            }
            self.change_next(text).await?;
        }
        self.await_serving().await
    }

    /// Changes the other hosts.
    pub(super) async fn finish(&mut self, text: &str) -> Result<(), Failure> {
        while self.changed < self.hosts.len() {
            self.change_next(text).await?;
        }
        self.await_standbys().await
    }

    /// Gives each host what it had, but the `old` unit in place of its own if it can run that. Continues with
    /// the other hosts if one fails.
    pub(super) async fn undo(&mut self, old: Option<&str>) -> Result<(), Failure> {
        self.deploy = old.map(stamp_of).unwrap_or_default();
        let (service, mut first_failure) = (self.service, None);
        let holder = self
            .client
            .stat_worker(&service.worker)
            .await
            .ok()
            .flatten()
            .and_then(|it| it.lease?.holder);
        let mut back = Vec::new();
        let mut order: Vec<_> = self.hosts.iter_mut().enumerate().collect();
        order.sort_by_key(|(_, host)| holder.as_ref().is_some_and(|it| host.is(&it.host)));
        for (place, host) in order {
            let undone = async {
                host.look(service).await?;
                let unit = match (old, &host.unit) {
                    (Some(old), Some(_)) if host.can_run(old).await? => Some(old),
                    (_, own) => own.as_deref(),
                };
                let mut steps = Vec::from_iter(
                    host.replaces_program
                        .then(|| Step::run(&["mv", PREVIOUS, INSTALLED])),
                );
                match unit {
                    None => {
                        // The next attempt sends only the files that differ from this copy.
                        host.added.clear();
                        steps.extend(service.remove_unit(host.state.exists));
                        steps.push(Step::Prune {
                            dir: service.applications.clone(),
                            needed: Vec::new(),
                            keep: 1,
                        });
                    }
                    Some(_) if place >= self.changed && host.unit.as_deref() == unit => {
                        steps.push(service.unit.step("start"))
                    }
                    Some(text) => {
                        steps.extend([&host.reconnect[..], &service.start(text)].concat())
                    }
                }
                steps.extend(host.added.iter().map(|it| Step::run(&["rm", "-rf", it])));
                back.push((place, unit.is_some() && unit == old));
                host.machine.apply(steps).await?;
                host.look(service).await
            };
            first_failure = first_failure.or(undone.await.err());
        }
        first_failure.map_or(Ok(()), Err)?;
        let mut places = 0..;
        self.hosts
            .retain(|_| places.next().is_some_and(|it| back.contains(&(it, true))));
        Ok(())
    }

    /// Waits until the hosts that have got the old unit back serve or stand by.
    pub(super) async fn await_old(&mut self) -> Result<(), Failure> {
        if !self.hosts.is_empty() {
            self.changed = self.hosts.len();
            self.await_serving().await?;
            self.record_serving().await?;
            self.await_standbys().await?;
        }
        Ok(())
    }

    /// Records that the awaited version has served for long enough, unless the worker is stopped.
    pub(super) async fn record_serving(&self) -> Result<(), Failure> {
        if self.lease().await?.serving_digest() == Some(self.deploy.digest) {
            let step = pb::record_deploy::Step::Serve(self.deploy);
            self.client
                .try_record_deploy(&self.service.worker, step)
                .await?;
        }
        Ok(())
    }

    pub(super) async fn last_output(&self) -> String {
        self.service
            .unit
            .last_output(&self.hosts[self.suspect].machine)
            .await
    }

    pub(super) async fn change_next(&mut self, text: &str) -> Result<(), Failure> {
        let host = &mut self.hosts[self.changed];
        (self.suspect, self.changed) = (self.changed, self.changed + 1);
        host.machine
            .say(&format!("starting {}", self.service.unit.0));
        host.machine
            .apply([&host.connect[..], &self.service.start(text)].concat())
            .await?;
        host.look(self.service).await
    }

    /// Reads the lease and the changed hosts' states. Fails if one of those has failed, or has been `blocked` for too long.
    async fn poll(&mut self, blocked: &mut Option<Instant>) -> Result<pb::Lease, Failure> {
        time::sleep(POLL_EVERY).await;
        let (lease, blocked_since) = (
            self.lease().await?,
            blocked.take().unwrap_or_else(Instant::now),
        );
        let failure = lease.copies.as_ref().and_then(|it| it.failure.as_ref());
        for (place, host) in self.hosts[..self.changed].iter_mut().enumerate() {
            let now = self.service.unit.state(&host.machine).await?;
            let is_blocked = now.status == Condition::Blocked.as_str();
            *blocked = blocked.or(is_blocked.then_some(blocked_since));
            let why = match failure.filter(|it| host.is(&it.host)) {
                Some(it) => format!("the program has failed: {}", it.why),
                None if now.pid.is_none() || now.pid != host.state.pid => {
                    "the program or its `run` has exited".into()
                }
                None if is_blocked && blocked_since.elapsed() >= BLOCKED_FOR => {
                    "`run` cannot start the program".into()
                }
                None => {
                    host.state = now;
                    continue;
                }
            };
            self.suspect = place;
            return Err(host.machine.failure(why));
        }
        Ok(lease)
    }

    /// Waits until each changed host holds the lease or has caught up. A restore may take any time.
    async fn await_standbys(&mut self) -> Result<(), Failure> {
        let (progress, mut blocked) = (Progress::spinner("waiting for the standbys"), None);
        loop {
            let lease = self.poll(&mut blocked).await?;
            let ready: Vec<_> = lease
                .standbys
                .iter()
                .filter(|it| it.caught_up)
                .chain(&lease.holder)
                .collect();
            match self.hosts[..self.changed]
                .iter()
                .find(|host| !ready.iter().any(|it| host.is(&it.host)))
            {
                Some(host) => progress.say(format!("{} catches up", host.machine.name)),
                None => return Ok(()),
            }
        }
    }

    /// Waits until the program serves on a changed host, unless the worker is stopped. Only the program's own start has a time limit.
    async fn await_serving(&mut self) -> Result<(), Failure> {
        let _progress = Progress::spinner("waiting until the program serves");
        let first = self.lease().await?;
        let mut renewals = std::collections::BTreeSet::new();
        let began = Instant::now();
        let mut watch = Watch::new(self.wait);
        let mut blocked = None;
        loop {
            let lease = self.poll(&mut blocked).await?;
            check_offer(&lease)?;
            // A holder that was lost keeps its lease for a while. One that is not named and renews it has no reason to leave.
            if renewals.len() <= RENEWALS_OF_THE_LIVING {
                renewals.insert(lease.revision);
            }
            let leaving = first.holder.as_ref().filter(|it| {
                renewals.len() <= RENEWALS_OF_THE_LIVING
                    || self.hosts.iter().any(|host| host.is(&it.host))
            });
            let seen = self.see(&lease, leaving);
            if let Seen::Preparing(place) | Seen::Started(place) | Seen::Serving(place) = seen {
                self.suspect = place;
            }
            match watch.judge(seen, began.elapsed()) {
                Verdict::Wait => {}
                Verdict::Done => return Ok(()),
                Verdict::TakenByOther => {
                    // If a changed host has failed, that is the better explanation.
                    self.poll(&mut blocked).await?;
                    let holder = lease.holder.unwrap_or_default().host;
                    return Err(Failure::error(format!(
                        "{holder} has taken the program over, but this deploy has not updated that \
                         host"
                    )));
                }
                Verdict::TooSlow => {
                    let wait = humantime::format_duration(self.wait);
                    return Err(self.hosts[self.suspect]
                        .machine
                        .failure(format!("the program does not serve after {wait}"))
                        .try_next("a longer --wait, if the program is only slow to start"));
                }
            }
        }
    }

    /// `leaving` held the lease when the wait began.
    fn see(&self, lease: &pb::Lease, leaving: Option<&pb::Runner>) -> Seen {
        if lease.stop().is_some() {
            return Seen::Stopped;
        }
        let Some(holder) = &lease.holder else {
            return Seen::HandingOver;
        };
        let changed = &self.hosts[..self.changed];
        match changed.iter().position(|it| it.is(&holder.host)) {
            None if leaving.is_some_and(|it| it.id == holder.id) => Seen::HandingOver,
            None if lease
                .deploys
                .as_ref()
                .is_some_and(|it| it.of(holder.id).digest == self.deploy.digest) =>
            {
                Seen::EqualHolder
            }
            None => Seen::OtherHolder,
            Some(place) if lease.serves() => Seen::Serving(place),
            Some(place) if changed[place].state.status == Condition::Running.as_str() => {
                Seen::Started(place)
            }
            Some(place) => Seen::Preparing(place),
        }
    }
}

/// After the cluster was restored, all hosts wait for the one with the newest files. An outdated one never goes on with them.
fn check_offer(lease: &pb::Lease) -> Result<(), Failure> {
    let offered = lease.copies.as_ref().filter(|it| it.offer.is_some());
    let blocks = |it: &&pb::Runner| {
        offered.is_some_and(|copies| copies.offered_by == it.host) && lease.is_outdated(it)
    };
    match lease.standbys.iter().find(blocks) {
        Some(other) => Err(Failure::error(format!(
            "{} has newer files than the cluster, but has missed a deploy and cannot take over; \
             the other hosts are waiting for it",
            other.host
        ))
        .try_next("name that host in --ssh too")),
        None => Ok(()),
    }
}
