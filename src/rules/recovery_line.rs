//! The recovery line of a job: the newest checkpoint that every worker of its roster has made durable.
//! A checkpoint that was complete before a worker joined stays the line until the next is complete.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Excluded, Unbounded},
};

use super::{checkpoint::Checkpoint, worker::Worker};
use crate::domain::{CheckpointId, ids::WorkerId};

/// The newest checkpoint that every worker of a job has made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line {
    /// The checkpoint.
    pub id: CheckpointId,
}

/// The checkpoints of all workers in a job's roster, by id. Follows from the workers' records, and is kept beside them as checkpoints
/// come and go: so the recovery line costs the same however many workers there are, and however far one of them is behind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JobCheckpoints {
    workers: usize,
    /// Each worker's checkpoints with the time they were made: those of one id follow each other, the earliest first.
    made: BTreeSet<(CheckpointId, u64, WorkerId)>,
    /// How many workers have each checkpoint.
    holders: BTreeMap<CheckpointId, usize>,
    /// The checkpoints that all workers have.
    shared: BTreeSet<CheckpointId>,
    /// The workers that are no members, and so do not count.
    exempt: BTreeSet<WorkerId>,
    /// The newest checkpoint that an [earlier roster](super::job::Roster) has completed.
    pub(super) recorded: Option<CheckpointId>,
}

impl JobCheckpoints {
    /// Collects the checkpoints of those members of a job that are in its roster.
    pub(super) fn of<'a>(workers: impl Iterator<Item = &'a Worker>) -> Self {
        let mut all = Self::default();
        let mut made = Vec::new();
        for worker in workers {
            if !worker.kind.is_member() {
                all.exempt.insert(worker.id);
                continue;
            }
            if !worker.is_in_roster() {
                continue;
            }
            all.workers += 1;
            for checkpoint in worker.checkpoints.values() {
                made.push((checkpoint.id, checkpoint.at_unix_ms, worker.id));
                *all.holders.entry(checkpoint.id).or_default() += 1;
            }
        }
        all.made = made.into_iter().collect();
        all.find_shared();
        all
    }

    fn find_shared(&mut self) {
        let of_all = |(_, holders): &(&CheckpointId, &usize)| **holders == self.workers;
        let shared = self.holders.iter().filter(of_all);
        self.shared = shared.map(|(id, _)| *id).collect();
    }

    /// Leaves out a worker that is no member any more.
    pub(super) fn exempt(&mut self, worker: &Worker) {
        if worker.is_in_roster() {
            self.remove_worker(worker);
        }
        self.exempt.insert(worker.id);
    }

    /// Counts a worker that has become a member.
    pub(super) fn include(&mut self, worker: &Worker) {
        if self.exempt.remove(&worker.id) && worker.is_in_roster() {
            self.add_worker(worker);
        }
    }

    /// Begins to follow a worker that is new to the state.
    pub(super) fn register(&mut self, worker: &Worker) {
        if !worker.kind.is_member() {
            self.exempt.insert(worker.id);
        } else if worker.is_in_roster() {
            self.add_worker(worker);
        }
    }

    /// Forgets a worker whose record is gone.
    pub(super) fn forget(&mut self, worker: WorkerId) {
        self.exempt.remove(&worker);
    }

    /// Counts a worker that joins the roster.
    pub(super) fn add_worker(&mut self, worker: &Worker) {
        if self.exempt.contains(&worker.id) {
            return;
        }
        self.workers += 1;
        self.shared.clear();
        for checkpoint in worker.checkpoints.values() {
            self.add(worker.id, checkpoint);
        }
    }

    /// Leaves out a worker that left the roster.
    pub(super) fn remove_worker(&mut self, worker: &Worker) {
        if self.exempt.contains(&worker.id) {
            return;
        }
        for checkpoint in worker.checkpoints.values() {
            self.remove(worker.id, checkpoint);
        }
        self.workers -= 1;
        self.find_shared();
    }

    /// Notes a worker's new checkpoint.
    pub(super) fn add(&mut self, worker: WorkerId, checkpoint: &Checkpoint) {
        if self.exempt.contains(&worker) {
            return;
        }
        let id = checkpoint.id;
        self.made.insert((id, checkpoint.at_unix_ms, worker));
        let holders = self.holders.entry(id).or_default();
        *holders += 1;
        if *holders == self.workers {
            self.shared.insert(id);
        }
    }

    /// Notes that a worker's checkpoint was dropped.
    pub(super) fn remove(&mut self, worker: WorkerId, checkpoint: &Checkpoint) {
        if self.exempt.contains(&worker) {
            return;
        }
        let id = checkpoint.id;
        self.made.remove(&(id, checkpoint.at_unix_ms, worker));
        self.shared.remove(&id);
        if let Some(holders) = self.holders.get_mut(&id) {
            *holders -= 1;
            if *holders == 0 {
                self.holders.remove(&id);
            }
        }
    }

    /// The recovery line; `None` while no checkpoint is complete.
    #[must_use]
    pub fn line(&self) -> Option<Line> {
        let newest = self.shared.last().copied().max(self.recorded);
        newest.filter(|_| self.has_workers()).map(|id| Line { id })
    }

    /// The newest checkpoint of any worker.
    pub(super) fn newest(&self) -> Option<CheckpointId> {
        self.holders.keys().next_back().copied()
    }

    /// How many members the line waits for.
    pub(super) fn members(&self) -> usize {
        self.workers
    }

    pub(super) fn has_workers(&self) -> bool {
        self.workers > 0
    }

    /// Whether all workers of the present roster have a checkpoint.
    pub(super) fn is_shared(&self, id: CheckpointId) -> bool {
        self.shared.contains(&id)
    }

    /// The first and the last checkpoint that were completed after the recorded one.
    pub(super) fn unrecorded(&self) -> Option<(CheckpointId, CheckpointId)> {
        let mut later = self
            .shared
            .range((self.recorded.map_or(Unbounded, Excluded), Unbounded));
        Some((*later.next()?, *self.shared.last()?))
    }

    /// Since when the line waits for a worker. That is when it fell behind, unless the others are so far ahead that they have
    /// dropped the checkpoint which would tell: then its own last sign of life counts.
    pub(crate) fn awaited_since(&self, worker: &Worker) -> Option<u64> {
        let behind_since = self.behind_since(worker)?;
        let newest = worker.newest_checkpoint();
        let mut newer = self
            .holders
            .range((newest.map_or(Unbounded, |own| Excluded(own.id)), Unbounded));
        if newer
            .nth(crate::domain::limits::CHECKPOINTS_PER_WORKER_MAX - 2)
            .is_none()
        {
            return Some(behind_since);
        }
        Some(newest.map_or(worker.succession.at_unix_ms, |own| own.at_unix_ms))
    }

    /// When a worker fell behind, in milliseconds since 1970: when the first other worker made a newer checkpoint. `None`: no
    /// worker has a newer one.
    #[must_use]
    pub fn behind_since(&self, worker: &Worker) -> Option<u64> {
        if self.exempt.contains(&worker.id) {
            return None;
        }
        let from = match worker.newest_checkpoint() {
            Some(newest) => Excluded((newest.id, u64::MAX, WorkerId(u64::MAX))),
            None => Unbounded,
        };
        let mut newer = self.made.range((from, Unbounded));
        newer.next().map(|(_, at_unix_ms, _)| *at_unix_ms)
    }
}
