//! Acquires, renews or releases a worker's [lease](crate::rules::lease), or lists a standby in it.

use super::{OpenWorker, Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        ClusterVersion, Epoch, Rejected, WorkerKind, WorkerRef,
        limits::STANDBYS_MAX,
        wire::{CodecError, Field, required},
    },
    pb::{self, change_lease::Action},
    rules::{
        State, StoreChange, Worker,
        lease::{Lease, Runner},
    },
};

/// Changes the lease of a worker of `dos-cluster run`, and answers whether the runner holds it now. The lease fences nobody: its holder
/// does that by a takeover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeLease {
    pub(crate) worker: WorkerRef,
    pub(crate) runner: Runner,
    pub(crate) action: Action,
    /// Refuse unless this is the current epoch.
    pub(crate) epoch: Option<Epoch>,
}

impl State {
    pub(in crate::rules) fn change_lease(
        &mut self,
        log_index: u64,
        change: &ChangeLease,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let (epoch, holds) = self.decide_lease(log_index, change, changes)?;
        Ok(Outcome::Lease((epoch, holds)))
    }

    /// Returns the worker's epoch, and whether the runner holds the lease now.
    pub(super) fn decide_lease(
        &mut self,
        log_index: u64,
        change: &ChangeLease,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(Epoch, bool), Rejected> {
        let is_first = change.action == Action::Acquire(0);
        if is_first {
            let at_unix_ms = change.runner.seen_unix_ms;
            self.open_for_run(log_index, &change.worker, change.epoch, at_unix_ms, changes)?;
        }
        let worker = self.worker(&change.worker)?;
        let (id, epoch) = (worker.id, worker.epoch);
        worker.fence(change.epoch.unwrap_or(epoch))?;
        let mut holds = false;
        if let Some(mut lease) = self.lease_or_new(worker, is_first) {
            let before = lease.holder.clone();
            holds = change.apply_to(&mut lease, log_index, self.version());
            self.put_lease(id, lease);
            changes.push(StoreChange::Worker(id));
            let is_seized = matches!(change.action, Action::Seize(_));
            let now = change.runner.seen_unix_ms;
            self.list_lease_change(id, before.as_ref(), (is_seized, now), changes);
        }
        Ok((epoch, holds))
    }

    /// Registers a worker, unless it is known.
    pub(super) fn open_for_run(
        &mut self,
        log_index: u64,
        worker: &WorkerRef,
        epoch: Option<Epoch>,
        at_unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        if self.worker(worker).is_err() {
            let open = OpenWorker {
                kind: Some(WorkerKind::Program),
                ..OpenWorker::new(worker.clone(), epoch, at_unix_ms)
            };
            self.open_worker(log_index, &open, changes)?;
        }
        Ok(())
    }

    /// A worker's lease, or an empty one if it `may_be_new`. A worker that has written without a lease is another program's.
    pub(super) fn lease_or_new(&self, worker: &Worker, may_be_new: bool) -> Option<Lease> {
        let new = (may_be_new && worker.journals.is_empty()).then(Lease::default);
        self.leases.get(&worker.id).cloned().or(new)
    }
}

impl ChangeLease {
    /// Whether it may wait a moment for others, to share their log entry: it is small, and no takeover waits for it.
    pub(crate) fn is_routine(&self) -> bool {
        matches!(self.action, Action::Renew(_) | Action::StandBy(_))
            && self.runner.host.len() <= crate::domain::limits::NAME_BYTES_MAX
    }

    /// Returns whether the runner holds the lease afterwards.
    fn apply_to(&self, lease: &mut Lease, log_index: u64, version: ClusterVersion) -> bool {
        let is_outdated = lease.is_outdated(&self.runner);
        // Release 0.6.0 freezes a program only with `--standby`. A lease without a duration has no program.
        let implied = self.runner.guarded || self.runner.lease_ms == 0;
        let runner = Runner {
            halts: (version >= ClusterVersion::CONSENT)
                .then(|| self.runner.halts.unwrap_or(implied)),
            host: bounded(&self.runner.host),
            caught_up: self.runner.caught_up && !is_outdated,
            // Members of 0.6.0 do not store it, and all members must have the same state.
            sends_consent: self.runner.sends_consent && version >= ClusterVersion::CONSENT,
            state: self
                .runner
                .state
                .filter(|_| version >= ClusterVersion::EVENTS),
            ..self.runner.clone()
        };
        let holder = lease.holder.as_ref();
        let holds = holder.is_some_and(|it| it.id == runner.id);
        // A late renewal must not shorten what a newer one has promised.
        let renews = holds && holder.is_some_and(|it| it.until_ms <= runner.until_ms);
        let is_as_seen = |seen: pb::Seize| {
            holder.is_some_and(|it| it.id == seen.holder && it.lease_ms <= seen.lease_ms)
        };
        let takes = match self.action {
            // For `exec --stopped`, which mounts the files without the program.
            Action::Seize(pb::Seize { holder: 0, .. })
                if version >= ClusterVersion::JOBS && lease.is_stopped() =>
            {
                holder.is_none() && !is_outdated
            }
            // A lease without a duration runs no program: it only frees that of a lost holder.
            _ if lease.is_stopped() && runner.lease_ms > 0 => false,
            Action::Acquire(seen) => seen == lease.revision && !is_outdated,
            Action::Seize(seen) => is_as_seen(seen),
            _ => false,
        };
        lease.drop_silent(runner.seen_unix_ms);
        lease.standbys.retain(|standby| standby.id != runner.id);
        lease.holder = match self.action {
            _ if takes && !holds => {
                lease.follow_deploy_of(runner.id);
                Some(runner)
            }
            Action::Acquire(_) | Action::Seize(_) | Action::Renew(_) if renews => Some(runner),
            Action::Release(_) if holds => None,
            Action::StandBy(_) if !holds && lease.standbys.len() < STANDBYS_MAX => {
                lease.standbys.push(runner);
                lease.standbys.sort_by(|a, b| a.host.cmp(&b.host));
                return false;
            }
            _ => return holds,
        };
        lease.revision = log_index;
        lease.holder.is_some()
    }
}

impl From<ChangeLease> for pb::ChangeLease {
    fn from(change: ChangeLease) -> Self {
        Self {
            worker: change.worker.to_pb(),
            runner: Some(change.runner.into()),
            action: Some(change.action),
            epoch: change.epoch.to_pb(),
        }
    }
}

impl TryFrom<pb::ChangeLease> for ChangeLease {
    type Error = CodecError;
    fn try_from(change: pb::ChangeLease) -> Result<Self, CodecError> {
        Ok(Self {
            worker: Field::from_pb(change.worker)?,
            runner: required("runner", change.runner)?.try_into()?,
            action: required("action", change.action)?,
            epoch: change.epoch.map(Epoch),
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{Action, Runner};
    use crate::rules::{bench::*, commands::remove_worker::tests::remove_worker};

    pub(in crate::rules::commands) fn change(
        worker: &str,
        id: u64,
        action: Action,
        epoch: Option<u64>,
    ) -> Command {
        Command::ChangeLease(ChangeLease {
            worker: worker.parse().unwrap(),
            runner: Runner {
                id,
                ..Runner::default()
            },
            action,
            epoch: epoch.map(Epoch),
        })
    }

    fn holds(bench: &mut Bench, id: u64, action: Action) -> bool {
        let answer = bench.accept(&change("j/a", id, action, None));
        let epoch = bench.state.workers[&WorkerId(1)].epoch;
        answer == Outcome::Lease((epoch, true))
    }

    #[test]
    fn a_lease_changes_hands_only_at_the_revision_that_was_seen() {
        let bench = &mut Bench::default();
        assert!(holds(bench, 1, Action::Acquire(0)));
        assert!(!holds(bench, 2, Action::Acquire(0)));
        assert!(holds(bench, 1, Action::Acquire(0)), "a retry");
        let before_renewal = bench.index;
        assert!(holds(bench, 1, Action::Renew(true)));
        let renewed = bench.index;
        assert!(!holds(bench, 2, Action::Acquire(before_renewal)));
        assert!(!holds(bench, 2, Action::Release(true)));
        assert!(!holds(bench, 2, Action::StandBy(true)));
        assert!(holds(bench, 2, Action::Acquire(renewed)));
        assert_eq!(bench.state.leases[&WorkerId(1)].standbys, []);
        assert!(!holds(bench, 1, Action::Renew(true)));
        assert!(!holds(bench, 2, Action::Release(true)));
        assert!(!holds(bench, 2, Action::Renew(true)), "it came late");
    }

    #[test]
    fn a_late_renewal_shortens_nothing_and_a_seizure_must_know_holder_and_length() {
        let bench = &mut Bench::default();
        assert!(holds(bench, 1, Action::Acquire(0)));
        for (lease_ms, until_ms) in [(30, 130), (3, 102)] {
            let mut renewal = change("j/a", 1, Action::Renew(true), None);
            if let Command::ChangeLease(ChangeLease { runner, .. }) = &mut renewal {
                (runner.lease_ms, runner.until_ms) = (lease_ms, until_ms);
            }
            bench.accept(&renewal);
        }
        assert!(holds(bench, 1, Action::Acquire(0)), "a late retry");
        let seize = |holder, lease_ms| Action::Seize(crate::pb::Seize { holder, lease_ms });
        assert!(!holds(bench, 2, seize(1, 29)));
        assert!(!holds(bench, 2, seize(9, 30)));
        assert!(holds(bench, 2, seize(1, 30)));
        assert!(holds(bench, 2, seize(1, 30)), "a retry");
        assert!(holds(bench, 3, seize(2, 0)));
        assert!(!holds(bench, 2, seize(1, 30)), "it came late");
    }

    #[test]
    fn a_lease_records_whether_its_program_halts_once_all_servers_can_store_that() {
        for (is_raised, guarded, said, recorded) in [
            (false, false, Some(true), None),
            (true, false, Some(true), Some(true)),
            (true, true, None, Some(true)),
            (true, false, None, Some(false)),
        ] {
            let bench = &mut Bench::default();
            if is_raised {
                bench.raise_to_newest();
            }
            let mut acquire = change("j/a", 1, Action::Acquire(0), None);
            if let Command::ChangeLease(ChangeLease { runner, .. }) = &mut acquire {
                (runner.lease_ms, runner.guarded, runner.halts) = (1, guarded, said);
            }
            bench.accept(&acquire);
            let holder = bench.state.leases[&WorkerId(1)].holder.as_ref();
            assert_eq!(holder.unwrap().halts, recorded);
        }
    }

    #[test]
    fn the_recovery_line_never_waits_for_a_worker_with_a_lease() {
        let bench = &mut Bench::default();
        bench.open_worker("j/b");
        bench.accept(&commit("j/b", 1, 1, &[]));
        for command in [
            change("j/a", 1, Action::Acquire(0), None),
            commit("j/a", 1, 2, &[]),
            remove_worker("j/a", false),
            take_over("j/a", None, RestorePoint::Latest),
            remove_worker("j/a", true),
        ] {
            bench.accept(&command);
            let line = bench.state.line(&"j".parse().unwrap());
            assert_eq!(line.unwrap().id, checkpoint(1), "{command:?}");
        }
        assert!(bench.state.leases.is_empty());
    }

    #[test]
    fn other_workers_and_old_epochs_get_no_lease() {
        assert!(!holds(&mut prepared(), 1, Action::Acquire(0)));
        let renew = Action::Renew(true);
        check([
            (change("j/nope", 1, renew, None), unknown_worker()),
            (change("j/a", 1, renew, Some(1)), fenced(1)),
        ]);
    }
}
