//! The model's lease: who was granted it when, and who has reported as a standby.

use super::*;
use crate::{
    pb::change_lease::Action,
    rules::lease::{Lease, Runner},
};

#[derive(Debug, Default)]
pub(in crate::rules::state::tests) struct ToldLease {
    /// With their log indexes; `None`: a release.
    grants: Vec<(u64, Option<Runner>)>,
    standbys: BTreeMap<u64, Runner>,
}

impl ToldLease {
    pub(in crate::rules::state::tests) fn now(&self) -> Lease {
        let (revision, holder) = self.grants.last().cloned().unwrap_or_default();
        Lease {
            holder,
            revision,
            standbys: self.standbys.values().cloned().collect(),
            ..Lease::default()
        }
    }

    fn tell(&mut self, log_index: u64, ChangeLease { runner, action, .. }: &ChangeLease) {
        let Lease {
            holder, revision, ..
        } = self.now();
        self.standbys.remove(&runner.id);
        let is_granted = match (holder, *action) {
            (Some(holder), action) if holder.id == runner.id => match action {
                Action::Release(_) => return self.grants.push((log_index, None)),
                Action::StandBy(_) => false,
                _ => runner.until_ms >= holder.until_ms,
            },
            (_, Action::Acquire(seen)) => seen == revision,
            (Some(holder), Action::Seize(seen)) => {
                seen.holder == holder.id && seen.lease_ms >= holder.lease_ms
            }
            (_, Action::StandBy(_)) => {
                return drop(self.standbys.insert(runner.id, runner.clone()));
            }
            _ => false,
        };
        if is_granted {
            self.grants.push((log_index, Some(runner.clone())));
        }
    }
}

/// How the first `run` of a worker opens it.
fn first_open(change: &ChangeLease) -> Option<OpenWorker> {
    (change.action == Action::Acquire(0)).then(|| {
        OpenWorker::new(
            change.worker.clone(),
            change.epoch,
            change.runner.seen_unix_ms,
        )
    })
}

impl World {
    pub(super) fn check_lease(&self, change: &ChangeLease) -> Result<(), Rejected> {
        match (self.worker(&change.worker), first_open(change)) {
            (Err(_), Some(open)) => self.check(&Command::OpenWorker(open)),
            (worker, _) => {
                let worker = worker?;
                change.epoch.map_or(Ok(()), |held| worker.fence(held))
            }
        }
    }

    pub(super) fn tell_lease(&mut self, log_index: u64, change: &ChangeLease) {
        let open = first_open(change);
        if let (Err(_), Some(open)) = (self.worker(&change.worker), &open) {
            self.tell_worker(log_index, open);
        }
        let has_written = self
            .journals
            .iter()
            .any(|it| it.name.owner == change.worker);
        let mut change = change.clone();
        let halts = change.runner.guarded || change.runner.lease_ms == 0;
        change.runner.halts = (self.version >= ClusterVersion::CONSENT).then_some(halts);
        let worker = self.worker_mut(&change.worker).unwrap();
        if open.is_some() && !has_written {
            worker.lease.get_or_insert_default();
        }
        if let Some(lease) = &mut worker.lease {
            lease.tell(log_index, &change);
        }
    }

    pub(super) fn answer_lease(&self, change: &ChangeLease) -> Outcome {
        let worker = self.worker(&change.worker).unwrap();
        let holder = worker.lease.as_ref().and_then(|lease| lease.now().holder);
        let holds = holder.is_some_and(|holder| holder.id == change.runner.id);
        Outcome::Lease((Epoch(worker.epoch()), holds))
    }
}
