//! What the first release offered and nothing here uses: kept for the programs that do.
#![allow(deprecated, reason = "they refer to each other")]

use super::{
    CheckpointId, FencingToken, JournalId, Line, State, Worker, WorkerName,
    recovery_line::JobCheckpoints,
};

/// Finds the checkpoints in the journals of legacy workers.
#[deprecated = "use `domain::legacy::scan`"]
pub mod scan {
    pub use crate::domain::legacy::scan::{Finding as Found, *};
}

/// The workers that lack a checkpoint.
#[deprecated = "use `Client::await_line`"]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LineHeld {
    /// Each late worker, with the newest checkpoint that it has.
    pub late: Vec<(WorkerName, Option<CheckpointId>)>,
}

/// Since when which workers of a job hold the line back.
#[deprecated = "use `State::job_checkpoints`"]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pace(JobCheckpoints);

impl Pace {
    /// Of all the workers of a job.
    #[must_use]
    pub fn of<'a>(workers: impl Iterator<Item = &'a Worker>) -> Self {
        Self(JobCheckpoints::of(workers))
    }

    /// As [`JobCheckpoints::behind_since`].
    #[must_use]
    pub fn behind_since(&self, worker: &Worker) -> Option<u64> {
        self.0.behind_since(worker)
    }
}

/// The newest checkpoint that all `workers` have.
#[deprecated = "use `State::line`"]
#[must_use]
pub fn recovery_line<'a>(workers: impl Iterator<Item = &'a Worker> + Clone) -> Option<Line> {
    JobCheckpoints::of(workers).line()
}

/// The workers that keep the recovery line before `id`: those whose newest checkpoint is older, or else those that skipped it.
#[deprecated = "use `Client::await_line`"]
#[must_use]
pub fn late_for<'a>(
    workers: impl Iterator<Item = &'a Worker> + Clone,
    id: CheckpointId,
) -> LineHeld {
    let is_held = recovery_line(workers.clone()).is_none_or(|line| line.id < id);
    let lacking = workers
        .filter(|worker| is_held && worker.is_in_roster() && !worker.checkpoints.contains_key(&id));
    let named = lacking.map(|worker| {
        (
            worker.name.worker.clone(),
            worker.newest_checkpoint().map(|newest| newest.id),
        )
    });
    let (older, skipped): (Vec<_>, _) = named.partition(|(_, newest)| *newest < Some(id));
    let late = if older.is_empty() { skipped } else { older };
    LineHeld { late }
}

impl State {
    /// The journals that are being appended to, with their writers.
    #[deprecated = "use `State::journals`"]
    pub fn open_writers(&self) -> impl Iterator<Item = (JournalId, FencingToken)> {
        let open = self.journals().filter(|journal| journal.writer_open);
        open.map(|journal| (journal.id, journal.token))
    }
}
