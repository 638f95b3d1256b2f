//! Drops what jobs keep no longer.

use super::Outcome;
use crate::{
    domain::{ClusterVersion, WorkerId},
    pb,
    rules::{State, StoreChange, Worker},
};

/// Drops the earlier checkpoints that the workers' jobs keep no longer, the parts of rotated event logs that no kept one needs, and the
/// workers that were retired long enough ago.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expire {
    /// The workers.
    pub workers: Vec<WorkerId>,
    /// A time that has come by the members' clocks, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// Also drops the old checkpoints that keep a compaction waiting, because space is short.
    pub for_compaction: bool,
}

impl State {
    /// Whether [`Expire`] would drop something of a worker.
    #[must_use]
    pub fn has_expired(&self, worker: &Worker, now_unix_ms: u64) -> bool {
        let retention = self.retention(&worker.name.job);
        retention.ends_for(worker, now_unix_ms) && !self.is_needed(worker)
            || !self.expired_checkpoints(worker, now_unix_ms).is_empty()
            || !self.passed_parts(worker).is_empty()
    }

    pub(in crate::rules) fn expire(
        &mut self,
        expire: &Expire,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        for id in &expire.workers {
            let Some(worker) = self.workers.get(id) else {
                continue;
            };
            let retention = self.retention(&worker.name.job);
            if retention.ends_for(worker, expire.at_unix_ms) && !self.is_needed(worker) {
                self.drop_worker(*id, changes);
            } else {
                self.expire_checkpoints(*id, expire.at_unix_ms, changes);
                if expire.for_compaction && self.version() >= ClusterVersion::CONSENT {
                    let yielding = self.yielding_checkpoints(&self.workers[id]);
                    self.drop_checkpoints(*id, yielding, changes);
                }
                self.drop_passed_parts(*id, changes);
            }
        }
        Outcome::Expired
    }
}

impl From<Expire> for pb::Expire {
    fn from(expire: Expire) -> Self {
        Self {
            workers: expire.workers.into_iter().map(|worker| worker.0).collect(),
            at_unix_ms: expire.at_unix_ms,
            for_compaction: expire.for_compaction,
        }
    }
}

impl From<pb::Expire> for Expire {
    fn from(expire: pb::Expire) -> Self {
        Self {
            workers: expire.workers.into_iter().map(WorkerId).collect(),
            at_unix_ms: expire.at_unix_ms,
            for_compaction: expire.for_compaction,
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::{bench::*, commands::remove_worker::tests::remove_worker};

    fn expire(at_unix_ms: u64) -> Command {
        Command::Expire(Expire {
            for_compaction: false,
            workers: vec![WorkerId(1), WorkerId(2), WorkerId(9)],
            at_unix_ms,
        })
    }

    #[test]
    fn old_checkpoints_and_retired_workers_go_when_their_time_is_over() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        bench.open_worker("j/b");
        for number in 1..4 {
            bench.accept(&commit("j/a", 1, number, &[]));
        }
        bench.accept(&remove_worker("j/b", false));
        let over = 2000 + Retention::default().time_ms;
        assert_eq!(
            bench.apply(&expire(over)),
            (Ok(Outcome::Expired), vec![]),
            "the last moment"
        );
        bench.accept(&expire(over + 1));
        assert_eq!(bench.checkpoints("j/a"), [3], "the line stays");
        assert_eq!(
            bench.refuse(&open_worker("j/b", Some(2))),
            Rejected::UnknownWorker {
                worker: "j/b".parse().unwrap()
            }
        );
    }
}
