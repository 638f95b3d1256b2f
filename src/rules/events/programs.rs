//! The events of programs under `run`.
//!
//! A program stops serving in one log entry, and starts again in a later one. In between, its lease has an [`Interruption`] with the
//! time and the cause. The newest event that is to bring the program back has the outage, which ends when the program serves.

use crate::{
    domain::{WorkerId, runner::host_of},
    pb::{
        self, Event, EventCause as Cause, EventKind as Kind, Interruption, SwitchoverStage,
        report_copy::Report,
    },
    rules::{
        State, StoreChange,
        commands::bounded,
        lease::{Lease, Runner},
    },
};

/// The outage of a limit ends in another way.
fn is_of_program(kind: Kind) -> bool {
    kind != Kind::Limit
}

fn place(runner: &Runner) -> u64 {
    runner.state.map_or(0, |it| it.place)
}

impl Interruption {
    /// Whether a runner has the directory of the last primary. Hosts of 0.6.0 name only their machine.
    fn was_at(&self, runner: &Runner) -> bool {
        match (self.place, place(runner)) {
            (0, _) | (_, 0) => host_of(&self.host) == host_of(&runner.host),
            (last, new) => last == new,
        }
    }

    fn event(&self, kind: Kind, unix_ms: u64) -> Event {
        let event = Event {
            detail: self.detail.clone(),
            from: self.host.clone(),
            ..Event::new(kind, self.cause(), unix_ms)
        };
        event.with_outage_from(self.since_unix_ms)
    }
}

impl Lease {
    fn running_deploy(&self) -> Option<&pb::DeployEntry> {
        let record = self.deploys.as_ref()?.record.as_ref()?;
        record.entry(record.running)
    }

    fn is_listed_as_lost(&self) -> bool {
        (self.interruption.as_ref()).is_some_and(|it| it.cause() == Cause::LeaseExpired)
    }

    /// Whether its primary is silent, and the events do not say so yet.
    pub(crate) fn has_unlisted_silence(&self, now_unix_ms: u64) -> bool {
        self.holder.as_ref().is_some_and(|it| it.lease_ms > 0)
            && !self.is_renewed(now_unix_ms)
            && !self.is_stopped()
            && !self.is_listed_as_lost()
    }

    /// Whether clients notice when its program is gone. Otherwise that is a task which runs now and then.
    fn is_service(&self, primary: &Runner) -> bool {
        let program = self.copies.as_ref().and_then(|it| it.program.as_ref());
        primary.guarded
            || !self.standbys.is_empty()
            || program.is_some_and(|it| !it.addresses.is_empty())
    }
}

impl State {
    /// Lists what a change of a lease means for the program. `is_seized`: the runner has not waited for the last primary.
    pub(in crate::rules) fn list_lease_change(
        &mut self,
        id: WorkerId,
        before: Option<&Runner>,
        (is_seized, now): (bool, u64),
        changes: &mut Vec<StoreChange>,
    ) {
        if !self.lists_events() {
            return;
        }
        let after = self.leases[&id].holder.clone();
        self.list_max_size(id, (before, after.as_ref()), now, changes);
        if before.map(|it| it.id) == after.as_ref().map(|it| it.id) {
            // A primary that was listed as lost is back.
            if before != after.as_ref() && self.leases[&id].is_listed_as_lost() {
                self.end_interruption(id, now, changes);
            }
            return;
        }

        // A lease without a duration runs no program, and that of a stopped worker only a command.
        let runs_program = |it: &&Runner| it.lease_ms > 0 && !self.leases[&id].is_stopped();
        let (old, new) = (
            before.filter(runs_program),
            after.as_ref().filter(runs_program),
        );
        match old {
            Some(old) if after.is_none() => self.list_release(id, old, now, changes),
            Some(old) if is_seized => self.blame(id, old, Cause::TakenOver, now, changes),
            Some(old) => self.blame(id, old, Cause::LeaseExpired, old.seen_unix_ms, changes),
            None => {}
        }
        if let Some(new) = new {
            self.list_new_primary(id, new, now, changes);
        }
    }

    /// Lists that the primary is lost, if it has not renewed the lease since that had this revision.
    pub(in crate::rules) fn list_silence(
        &mut self,
        id: WorkerId,
        revision: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let lease = self
            .lease(id)
            .filter(|it| it.revision == revision && it.has_unlisted_silence(u64::MAX));
        if let Some(primary) = lease.and_then(|it| it.holder.clone()) {
            self.blame(
                id,
                &primary,
                Cause::LeaseExpired,
                primary.seen_unix_ms,
                changes,
            );
            let event = Event {
                from: primary.host,
                ..Event::new(Kind::Failure, Cause::LeaseExpired, primary.seen_unix_ms)
            };
            self.add_outage(id, event, changes);
        }
    }

    fn list_release(
        &mut self,
        id: WorkerId,
        old: &Runner,
        now: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let lease = &self.leases[&id];
        let switchover = lease.copies.as_ref().and_then(|it| it.switchover);
        let has_cause = |it: &Interruption| it.cause() != Cause::Unspecified;
        if let Some(it) = switchover
            && (it.from, it.stage()) == (old.id, SwitchoverStage::Stopping)
        {
            self.blame(id, old, Cause::Switchover, it.at_unix_ms, changes);
        } else if lease.interruption.as_ref().is_some_and(has_cause) {
            // The program has failed, or was fenced.
        } else if now > old.seen_unix_ms.saturating_add(old.lease_ms) {
            self.blame(id, old, Cause::LeaseExpired, old.seen_unix_ms, changes);
        } else {
            let is_service = lease.is_service(old);
            let event = Event {
                from: old.host.clone(),
                ..Event::new(Kind::Stop, Cause::RunEnded, now)
            };
            self.blame(id, old, Cause::RunEnded, now, changes);
            match is_service {
                true => self.add_outage(id, event, changes),
                false => {
                    self.end_interruption(id, now, changes);
                    self.add_event(event.of(&self.workers[&id].name), changes);
                }
            }
        }
    }

    fn list_new_primary(
        &mut self,
        id: WorkerId,
        new: &Runner,
        now: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let event = match &self.leases[&id].interruption {
            // The start of the worker was listed.
            Some(it) if it.cause() == Cause::Stopped => None,
            Some(it) if it.cause() == Cause::Switchover => Some(it.event(Kind::Switchover, now)),
            Some(it) if it.was_at(new) => Some(it.event(Kind::Restart, now)),
            Some(it) => Some(it.event(Kind::Failover, now)),
            None => Some(Event::new(Kind::Start, Cause::Unspecified, now)),
        };
        if let Some(mut event) = event {
            event.to.clone_from(&new.host);
            self.add_outage(id, event, changes);
        }
        // Whatever ends this primary's turn is another cause.
        if self.leases[&id].interruption.is_some() {
            self.blame(id, new, Cause::Unspecified, now, changes);
        }
    }

    fn list_max_size(
        &mut self,
        id: WorkerId,
        (before, after): (Option<&Runner>, Option<&Runner>),
        now: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let limit = |it: Option<&Runner>| it?.state.filter(|it| it.is_full)?.max_bytes;
        if limit(before) == limit(after) {
            return;
        }
        let name = self.workers[&id].name.clone();
        let subject = (name.job.as_str(), name.worker.as_str());
        self.end_outages(subject, |kind| kind == Kind::Limit, now, changes);
        if let Some((primary, bytes)) = after.zip(limit(after)) {
            let event = Event {
                from: primary.host.clone(),
                numbers: vec![bytes],
                ..Event::new(Kind::Limit, Cause::MaxSize, now)
            };
            self.add_event(event.of(&name).with_outage_from(now), changes);
        }
    }

    /// Lists what a host's report, which is applied, has changed in the lease.
    pub(in crate::rules) fn list_report(
        &mut self,
        id: WorkerId,
        before: &Lease,
        (report, host, now): (&Report, &str, u64),
        changes: &mut Vec<StoreChange>,
    ) {
        if !self.lists_events() {
            return;
        }
        let (lease, worker) = (&self.leases[&id], &self.workers[&id]);
        let failure = |it: &Lease| Some(it.copies.as_ref()?.failure.as_ref()?.epoch);
        match report {
            Report::Failed(it) if failure(before) != failure(lease) => {
                let event = Event {
                    detail: it.why.clone(),
                    from: bounded(host),
                    ..Event::new(Kind::Failure, Cause::ProgramFailed, now)
                };
                self.interrupt(id, (Cause::ProgramFailed, &it.why), now, changes);
                self.add_outage(id, event, changes);
            }
            Report::Program(_) if lease.serves() => self.list_serving(id, now, changes),
            Report::Program(_) if before.serves() && lease.interruption.is_none() => {
                self.interrupt(id, (Cause::Unspecified, ""), now, changes);
            }
            Report::Freeze(it) if before.freeze != it.id => {
                let thawed = now.saturating_sub(it.ago_ms);
                let frozen = thawed.saturating_sub(it.frozen_ms);
                let event = Event {
                    detail: it.why.clone(),
                    from: bounded(host),
                    ..Event::new(Kind::Freeze, Cause::LeaseExpired, frozen).of(&worker.name)
                };
                self.add_event(event.with_outage_from(frozen).until(thawed), changes);
            }
            _ => {}
        }
        self.list_deploy(id, before, now, changes);
    }

    fn list_serving(&mut self, id: WorkerId, now: u64, changes: &mut Vec<StoreChange>) {
        let (lease, worker) = (&self.leases[&id], &self.workers[&id]);
        let Some(it) = &lease.interruption else {
            return;
        };
        let subject = (worker.name.job.as_str(), worker.name.worker.as_str());
        let is_listed = self.ongoing(subject, is_of_program).is_some();
        // Otherwise the report is of the program that is being ended.
        if worker.epoch.0 <= it.epoch && (is_listed || it.cause() != Cause::Unspecified) {
            return;
        }
        // The primary has kept the lease, and has started the program again.
        if matches!(it.cause(), Cause::ProgramFailed | Cause::TakenOver) {
            let event = Event {
                to: it.host.clone(),
                ..it.event(Kind::Restart, now)
            };
            self.add_outage(id, event, changes);
        }
        self.end_interruption(id, now, changes);
    }

    /// Lists an operator's order, which is applied.
    pub(in crate::rules) fn list_control(
        &mut self,
        id: WorkerId,
        before: &pb::Control,
        changes: &mut Vec<StoreChange>,
    ) {
        let lease = &self.leases[&id];
        let Some(order) = lease.control.clone() else {
            return;
        };
        let (by, now) = (&order.by, order.at_unix_ms);
        let (kind, cause) = match (before.stopped, order.stopped) {
            // A task that does not run at the moment has no outage.
            (false, true) if lease.holder.is_none() && lease.interruption.is_none() => {
                let event = Event::requested(Kind::Stop, by, now);
                return self.add_event(event.of(&self.workers[&id].name), changes);
            }
            (false, true) => (Kind::Stop, Cause::Stopped),
            (true, false) => {
                let event = Event::requested(Kind::Start, by, now);
                return self.add_event(event.of(&self.workers[&id].name), changes);
            }
            (false, false)
                if order.restart_epoch > before.restart_epoch && lease.is_renewed(now) =>
            {
                (Kind::Restart, Cause::Requested)
            }
            _ => return,
        };
        self.interrupt(id, (cause, by), now, changes);
        self.add_outage(id, Event::requested(kind, by, now), changes);
    }

    /// Lists a worker's rewind to the files of `to_unix_ms`, which has fenced the worker. `before` is the lease without it.
    pub(in crate::rules) fn list_rewind(
        &mut self,
        id: WorkerId,
        before: &Lease,
        to_unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let by = self.workers[&id].succession.clone();
        let event = Event {
            numbers: vec![to_unix_ms],
            ..Event::requested(Kind::Rewind, &by.by, by.at_unix_ms)
        };
        if before.holder.is_some() && !before.is_stopped() {
            self.interrupt(id, (Cause::Requested, &by.by), by.at_unix_ms, changes);
            self.add_outage(id, event, changes);
        } else {
            self.add_event(event.of(&self.workers[&id].name), changes);
        }
        self.list_deploy(id, before, by.at_unix_ms, changes);
    }

    /// Lists that a deploy has failed, and that the files have passed to another version.
    pub(in crate::rules) fn list_deploy(
        &mut self,
        id: WorkerId,
        before: &Lease,
        now: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let old = before.running_deploy();
        let Some(new) = self.leases.get(&id).and_then(Lease::running_deploy) else {
            return;
        };
        let is_same = old.is_some_and(|it| it.number == new.number);
        let (cause, numbers) = match &new.rollback {
            _ if is_same && new.is_undone && old.is_some_and(|it| !it.is_undone) => {
                (Cause::DeployFailed, vec![new.number])
            }
            _ if is_same => return,
            _ if old.is_some_and(|it| it.number > new.number) => {
                (Cause::DeployRolledBack, vec![new.number])
            }
            Some(rollback) => (Cause::DeployRolledBack, vec![rollback.to]),
            None => (Cause::Requested, vec![new.number]),
        };
        let event = Event {
            numbers,
            ..Event::new(Kind::Deploy, cause, now)
        };
        self.add_event(event.of(&self.workers[&id].name), changes);
    }

    /// Notes why the primary's program does not serve. An interruption that has begun earlier keeps its time.
    pub(super) fn interrupt(
        &mut self,
        id: WorkerId,
        (cause, detail): (Cause, &str),
        since_unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let (epoch, is_listed) = (self.workers[&id].epoch.0, self.lists_events());
        let Some(lease) = self.leases.get_mut(&id).filter(|_| is_listed) else {
            return;
        };
        // The operator may have acted because the primary was lost.
        let lost = (lease.holder.as_ref()).filter(|_| !lease.is_renewed(since_unix_ms));
        let it = lease.interruption.get_or_insert(Interruption {
            since_unix_ms: lost.map_or(since_unix_ms, |it| it.seen_unix_ms.min(since_unix_ms)),
            ..Interruption::default()
        });
        (it.cause, it.detail, it.epoch) = (cause.into(), bounded(detail), epoch);
        if let Some(primary) = &lease.holder {
            (it.host, it.place) = (primary.host.clone(), place(primary));
        }
        changes.push(StoreChange::Worker(id));
    }

    /// The same for a primary that may not have the lease any more.
    fn blame(
        &mut self,
        id: WorkerId,
        primary: &Runner,
        cause: Cause,
        since_unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        self.interrupt(id, (cause, ""), since_unix_ms, changes);
        let lease = self.leases.get_mut(&id);
        if let Some(it) = lease.and_then(|it| it.interruption.as_mut()) {
            (it.host, it.place) = (primary.host.clone(), place(primary));
        }
    }

    fn end_interruption(&mut self, id: WorkerId, now: u64, changes: &mut Vec<StoreChange>) {
        let name = self.workers[&id].name.clone();
        let subject = (name.job.as_str(), name.worker.as_str());
        self.end_outages(subject, is_of_program, now, changes);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.interruption = None;
            changes.push(StoreChange::Worker(id));
        }
    }

    /// Adds an event, which gets the outage of the program's interruption. So each outage is listed once.
    fn add_outage(&mut self, id: WorkerId, event: Event, changes: &mut Vec<StoreChange>) {
        let mut event = event.of(&self.workers[&id].name);
        if let Some(mut earlier) = self
            .ongoing((&event.job, &event.worker), is_of_program)
            .cloned()
        {
            earlier.outage = None;
            self.put_event(earlier, changes);
        }
        if let Some(it) = &self.leases[&id].interruption {
            event = event.with_outage_from(it.since_unix_ms);
        }
        self.add_event(event, changes);
    }
}
