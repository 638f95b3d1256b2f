//! A job as a whole: the facts that no single worker's record has.
//!
//! ```text
//! members      declares the members of a library's job
//! rosters      which workers a complete checkpoint consists of
//! discards     which checkpoints were rolled back, and must never be confirmed
//! spent        the discarded ids, which no worker may use again
//! consent      what a takeover or a rollback may do only on request
//! rollback     returns all workers with checkpoints to one checkpoint
//! fenced       the workers that the last rollback has fenced, until they write again
//! setbacks     when the recovery line has gone back
//! confirmed    the confirmed bytes of journals, and where some were discarded
//! stop         `job stop` and `job start`
//! finished     the workers that have ended on purpose
//! retries      the rollbacks since the recovery line last advanced
//! removal      `job rm`, and the way back
//! savepoints   named states of the job
//! survivors    workers that have outlived a lost cluster
//! rewind       stops and starts all programs around a rewind
//! partial_rewinds
//!              when a rewind had reached only some of the workers
//! times        makes one time mean one log position for all workers of `run`
//! space        how many bytes the job takes, and may take
//! export       the job's records, for the archive
//! ```
//!
//! A job gets its [`Recovery`] record when it first needs one. A usual checkpoint changes no record here.

mod confirmed;
mod consent;
mod discards;
mod export;
mod fenced;
mod finished;
mod freeing;
mod members;
mod partial_rewinds;
mod removal;
mod retries;
mod rewind;
mod rollback;
mod rosters;
mod savepoints;
mod setbacks;
pub(crate) mod space;
mod spent;
mod stop;
mod survivors;
#[cfg(test)]
mod tests;
mod times;

use std::sync::LazyLock;

pub(crate) use discards::Verdict;
pub(crate) use export::JobExport;
pub(crate) use survivors::{ClusterRestore, Survivor};
pub(crate) use {
    discards::Discard, fenced::FencedWorker, partial_rewinds::PartialRewind, removal::Removal,
    rewind::JobRewind, rollback::Rollback, rosters::Roster, savepoints::Savepoint,
    setbacks::LineSetback, spent::SpentIds,
};

use super::{State, StoreChange, Worker};
use crate::{
    domain::{
        CheckpointId, ClusterVersion, JobId, JobName, Rejected, TakeoverInfo, WorkerId,
        wire::{message, succession_from_pb, succession_to_pb},
    },
    pb,
};

/// The record of a job's rescalings, rollbacks and savepoints. All lists of workers are sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Recovery {
    /// The oldest first.
    rosters: Vec<Roster>,
    /// The oldest first.
    discards: Vec<Discard>,
    /// Discards of checkpoints before this one were dropped from the list.
    forgotten_before: Option<CheckpointId>,
    spent: Vec<SpentIds>,
    /// The user has said that the workers do not depend on each other.
    pub(crate) is_independent: bool,
    /// The workers resume through a library, so nobody has to restore them.
    pub(crate) resumes_itself: bool,
    /// The workers that have ended on purpose, and have opened no journal since.
    finished: Vec<WorkerId>,
    /// The rollbacks since the recovery line last advanced, by the worker that has caused them.
    retries: Vec<pb::StoredRetries>,
    /// Who has stopped the job, until it is started again.
    pub(crate) stop: Option<TakeoverInfo>,
    /// The last rollback of the whole job.
    pub(crate) rollback: Option<Rollback>,
    /// Sorted by name.
    fenced: Vec<FencedWorker>,
    /// The oldest first.
    pub(crate) setbacks: Vec<LineSetback>,
    /// The newest line that a worker has made incomplete again by joining late. It was confirmed.
    reopened_line: Option<CheckpointId>,
    /// Retired workers whose journals still have the writes of a run that was rolled back.
    left_out: Vec<WorkerId>,
    savepoints: Vec<Savepoint>,
    /// The rewind that is under way, or was interrupted.
    pub(crate) rewind: Option<JobRewind>,
    /// The oldest first. Only the last one may be open.
    pub(crate) partial_rewinds: Vec<PartialRewind>,
    /// All workers were retired, and no checkpoint was made since.
    is_removed: bool,
    /// The jobs of this name that `job rm` has removed, the oldest first.
    removals: Vec<Removal>,
    /// Replaces `removals` before version 16 of the cluster: the line that `job rm` has ended.
    removed_line: Option<Roster>,
    /// The last restore or recovery of the cluster.
    cluster_restore: Option<ClusterRestore>,
    /// The job had a recovery line, whose checkpoints were dropped.
    has_lost_line: bool,
    /// The archive leaves out all workers but those of `run`.
    pub(crate) archives_run_only: bool,
    /// The end of the second in which a worker of `run` has last appended.
    appended_unix_s: u64,
}

impl Recovery {
    /// These records are stored like the jobs' retentions, under numbers from this one on.
    pub(crate) const FIRST: JobId = JobId(1 << 62);
}

/// Why a job cannot be changed. Programs of 0.6.0 get these reasons as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error("{0}")]
    Other(String),
}

impl State {
    pub(crate) fn has_job_recovery(&self) -> bool {
        self.version() >= ClusterVersion::JOBS
    }

    pub(crate) fn records_rollbacks(&self) -> bool {
        self.version() >= ClusterVersion::ROLLBACKS
    }

    /// Whether the servers refuse requests that lose checkpoints unasked, or that mix two runs.
    pub(crate) fn needs_consent(&self) -> bool {
        self.version() >= ClusterVersion::CONSENT
    }

    /// A job's record, or an empty one.
    pub(crate) fn recovery(&self, job: &JobName) -> &Recovery {
        static EMPTY: LazyLock<Recovery> = LazyLock::new(Recovery::default);
        let id = self.jobs.get(job).and_then(|it| it.recovery);
        id.map_or(&EMPTY, |id| &self.recoveries[&id].1)
    }

    pub(crate) fn recovery_record(&self, id: JobId) -> Option<&(JobName, Recovery)> {
        self.recoveries.get(&id)
    }

    pub(crate) fn put_recovery(&mut self, id: JobId, name: JobName, recovery: Recovery) {
        if let Some(job) = self.jobs.get_mut(&name) {
            job.recovery = Some(id);
            job.checkpoints.recorded = recovery.recorded_line();
        }
        self.recoveries.insert(id, (name, recovery));
    }

    /// Changes a job's record, which is created if it is missing.
    pub(in crate::rules) fn change_recovery(
        &mut self,
        name: &JobName,
        changes: &mut Vec<StoreChange>,
        change: impl FnOnce(&mut Recovery),
    ) {
        let Some(job) = self.jobs.get(name).filter(|_| self.has_job_recovery()) else {
            return;
        };
        // No other job ever has a worker with this number.
        let any_worker = job.workers.values().next().map_or(0, |it| it.0);
        let id = job
            .recovery
            .unwrap_or(JobId(Recovery::FIRST.0 + any_worker));

        let mut recovery = self
            .recoveries
            .remove(&id)
            .map(|it| it.1)
            .unwrap_or_default();
        change(&mut recovery);
        self.put_recovery(id, name.clone(), recovery);
        changes.push(StoreChange::Job(id));
    }

    /// A job's workers, retired ones too. An unknown job has none.
    fn workers_of(&self, job: &JobName) -> impl Iterator<Item = &Worker> {
        self.job(job).into_iter().flatten()
    }

    /// A job's workers of `run` that are not retired.
    pub(crate) fn programs_of(&self, job: &JobName) -> impl Iterator<Item = &Worker> {
        self.workers_of(job)
            .filter(|it| it.is_in_roster() && it.is_program())
    }

    /// The workers that the recovery line waits for.
    pub(in crate::rules) fn roster_of(&self, job: &JobName) -> impl Iterator<Item = &Worker> {
        self.workers_of(job).filter(|it| self.line_waits_for(it))
    }

    pub(crate) fn line_id(&self, job: &JobName) -> Option<CheckpointId> {
        Some(self.jobs.get(job)?.checkpoints.line()?.id)
    }
}

fn sorted(workers: impl Iterator<Item = WorkerId>) -> Vec<WorkerId> {
    Vec::from_iter(workers.collect::<std::collections::BTreeSet<_>>())
}

fn has(workers: &[WorkerId], worker: WorkerId) -> bool {
    workers.binary_search(&worker).is_ok()
}

fn insert(workers: &mut Vec<WorkerId>, worker: WorkerId) {
    if let Err(place) = workers.binary_search(&worker) {
        workers.insert(place, worker);
    }
}

message! { Recovery = pb::StoredRecovery {
    rosters, discards, forgotten_before, rollback, left_out, savepoints, rewind, is_removed,
    has_lost_line, archives_run_only, appended_unix_s, removed_line, removals,
    fenced, setbacks, reopened_line, cluster_restore, partial_rewinds, spent, is_independent,
    resumes_itself, stop, finished, retries
} }

crate::domain::wire::fields! { |it|
    TakeoverInfo = pb::Succession: succession_to_pb(it), succession_from_pb(Some(it));
    pb::StoredRetries = pb::StoredRetries: it.clone(), Ok(it);
    Roster = pb::StoredRoster: it.clone().into(), it.try_into();
    ClusterRestore = pb::StoredClusterRestore: it.clone().into(), it.try_into();
    Survivor = pb::StoredSurvivor: (*it).into(), it.try_into();
    Discard = pb::StoredDiscard: it.clone().into(), it.try_into();
    SpentIds = pb::StoredSpentIds: it.clone().into(), it.try_into();
    Rollback = pb::StoredRollback: it.clone().into(), it.try_into();
    FencedWorker = pb::StoredFencedWorker: it.clone().into(), it.try_into();
    LineSetback = pb::LineSetback: it.clone().into(), it.try_into();
    Removal = pb::StoredRemoval: it.clone().into(), it.try_into();
    Savepoint = pb::StoredSavepoint: it.clone().into(), it.try_into();
    JobRewind = pb::StoredJobRewind: it.clone().into(), it.try_into();
}
