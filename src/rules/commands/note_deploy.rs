//! Records the deploys of a worker's hosts, so that no old version of a program takes over the files of a new one.

use super::Outcome;
use crate::{
    domain::{
        Rejected, WorkerRef,
        limits::STANDBYS_MAX,
        wire::{CodecError, Field},
    },
    pb,
    rules::{
        State, StoreChange,
        lease::{Lease, Runner},
    },
};

/// Besides the holder and its standbys, so many runners are remembered: those that are not listed yet, or not any more.
const OTHERS_MAX: usize = STANDBYS_MAX;

/// Notes a runner's deploy, or chooses the current one. Without effect on other workers than those of `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NoteDeploy {
    pub(crate) worker: WorkerRef,
    pub(crate) runner: Option<u64>,
    pub(crate) deploy: Option<pb::Deploy>,
}

impl State {
    pub(in crate::rules) fn note_deploy(
        &mut self,
        it: &NoteDeploy,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let id = self.worker(&it.worker)?.id;
        if let Some(lease) = self.leases.get_mut(&id) {
            match it.runner {
                Some(runner) => lease.note_runner(pb::RunnerDeploy {
                    runner,
                    deploy: it.deploy,
                }),
                None => lease.set_current(it.deploy),
            }
            changes.push(StoreChange::Worker(id));
        }
        Ok(Outcome::Recorded)
    }
}

impl Lease {
    fn note_runner(&mut self, new: pb::RunnerDeploy) {
        let listed = self.holder.iter().chain(&self.standbys);
        let runners = &mut self.deploys.get_or_insert_default().runners;
        runners.retain(|it| it.runner != new.runner);
        runners.insert(0, new);
        let mut others = 0;
        runners.retain(|it| {
            let is_listed = listed.clone().any(|runner| runner.id == it.runner);
            others += usize::from(!is_listed);
            is_listed || others <= OTHERS_MAX
        });
    }

    fn set_current(&mut self, current: Option<pb::Deploy>) {
        let deploys = self.deploys.get_or_insert_default();
        deploys.current = current;
        for standby in &mut self.standbys {
            standby.caught_up &= !deploys.outdates(deploys.of(standby.id));
        }
    }

    /// Makes the deploy of a new holder the current one, if it is later.
    pub(super) fn follow_deploy_of(&mut self, holder: u64) {
        if let Some(deploys) = &self.deploys
            && deploys.of(holder).serial > deploys.current.unwrap_or_default().serial
        {
            self.set_current(Some(deploys.of(holder)));
        }
    }

    /// Whether a runner must not acquire the lease. One without `--standby` was started by somebody who wants just that.
    pub(crate) fn is_outdated(&self, runner: &Runner) -> bool {
        runner.guarded
            && self
                .deploys
                .as_ref()
                .is_some_and(|it| it.outdates(it.of(runner.id)))
    }
}

impl pb::Deploys {
    pub(crate) fn of(&self, runner: u64) -> pb::Deploy {
        let noted = self.runners.iter().find(|it| it.runner == runner);
        noted.and_then(|it| it.deploy).unwrap_or_default()
    }

    pub(crate) fn outdates(&self, deploy: pb::Deploy) -> bool {
        self.current
            .is_some_and(|it| it.serial > deploy.serial && it.digest != deploy.digest)
    }
}

impl From<NoteDeploy> for pb::NoteDeploy {
    fn from(it: NoteDeploy) -> Self {
        Self {
            worker: it.worker.to_pb(),
            runner: it.runner,
            deploy: it.deploy,
        }
    }
}

impl TryFrom<pb::NoteDeploy> for NoteDeploy {
    type Error = CodecError;
    fn try_from(it: pb::NoteDeploy) -> Result<Self, CodecError> {
        Ok(Self {
            worker: Field::from_pb(it.worker)?,
            runner: it.runner,
            deploy: it.deploy,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        pb::change_lease::Action,
        rules::{ChangeLease, bench::*},
    };

    struct Hosts(Bench);

    impl Hosts {
        fn lease(&self) -> &Lease {
            self.0.state.leases.values().next().unwrap()
        }

        fn send(&mut self, id: u64, action: Action) {
            let runner = Runner {
                id,
                lease_ms: 1,
                guarded: true,
                caught_up: true,
                ..Runner::default()
            };
            let change = ChangeLease {
                worker: "j/w".parse().unwrap(),
                runner,
                action,
                epoch: None,
            };
            self.0.accept(&Command::ChangeLease(change));
        }

        fn acquires(&mut self, id: u64) -> bool {
            self.send(id, Action::Acquire(self.lease().revision));
            self.lease().holder.as_ref().unwrap().id == id
        }

        fn note(&mut self, runner: Option<u64>, deploy: Option<[u64; 2]>) {
            let deploy = deploy.map(|[serial, digest]| pb::Deploy { serial, digest });
            self.0.accept(&Command::NoteDeploy(NoteDeploy {
                worker: "j/w".parse().unwrap(),
                runner,
                deploy,
            }));
        }
    }

    #[test]
    fn once_a_later_deploy_has_had_the_lease_no_earlier_one_gets_it() {
        let mut hosts = Hosts(Bench::default());
        hosts.0.raise_to_newest();
        hosts.send(9, Action::Acquire(0));
        for (runner, deploy) in [(1, [10, 0xA]), (2, [20, 0xB]), (3, [5, 0xB])] {
            hosts.note(Some(runner), Some(deploy));
        }
        assert!(hosts.acquires(1));
        assert!(!hosts.acquires(9), "it has noted no deploy");
        assert!(hosts.acquires(2));
        assert!(!hosts.acquires(1));
        hosts.send(1, Action::StandBy(true));
        assert!(!hosts.lease().standbys[0].caught_up);
        assert!(
            hosts.acquires(3),
            "an earlier deploy of the same is as good"
        );

        hosts.note(None, Some([21, 0xA]));
        assert!(!hosts.acquires(2), "it was undone");
        assert!(hosts.acquires(1));
        hosts.note(None, None);
        assert!(hosts.acquires(9));

        for runner in 100..200 {
            hosts.send(2, Action::StandBy(true));
            hosts.note(Some(runner), Some([1, 1]));
        }
        let deploys = hosts.lease().deploys.as_ref().unwrap();
        assert_eq!(deploys.runners.len(), 1 + OTHERS_MAX);
        assert_eq!(deploys.of(2).serial, 20);
    }
}
