//! The replicated state. [Commands](super::commands) change it.

mod change;
mod checkpoints;
mod cluster_records;
mod counters;
mod members;
#[cfg(test)]
pub(in crate::rules) mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound::{Included, Unbounded},
};

pub(crate) use change::StoreChange;
pub(crate) use cluster_records::ClusterRecord;
pub(crate) use counters::Counters;

use super::{
    Checkpoint, JobRecord, Journal, Member, Worker, events::EventIndex, history::History,
    job::Recovery, lease::Lease, recovery_line::JobCheckpoints,
};
use crate::domain::{
    ClusterVersion, JobId, JobName, JournalId, JournalRef, NodeId, Rejected, Retention, WorkerId,
    WorkerName, WorkerRef,
};

/// Everything that is replicated, except the journals' bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    pub(in crate::rules) counters: Counters,
    pub(in crate::rules) workers: BTreeMap<WorkerId, Worker>,
    pub(in crate::rules) jobs: BTreeMap<JobName, Job>,
    pub(in crate::rules) journals: BTreeMap<JournalId, Journal>,
    pub(in crate::rules) members: BTreeMap<NodeId, Member>,
    pub(in crate::rules) job_records: BTreeMap<JobId, JobRecord>,
    pub(in crate::rules) leases: BTreeMap<WorkerId, Lease>,
    pub(in crate::rules) histories: BTreeMap<JournalId, History>,
    /// The bounds of old history that were set, by the job's record.
    pub(in crate::rules) keep_bytes: BTreeMap<JobId, u64>,
    pub(in crate::rules) recoveries: BTreeMap<JobId, (JobName, Recovery)>,
    pub(in crate::rules) job_limits: crate::pb::StoredJobLimits,
    cluster_records: BTreeMap<JobId, ClusterRecord>,
    /// The serial numbers in `cluster_records`.
    revoked: BTreeSet<String>,
    /// The events in `cluster_records`.
    pub(in crate::rules) events: EventIndex,
}

/// What follows from the records of a job's workers, so that no command has to look at all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(in crate::rules) struct Job {
    pub(in crate::rules) workers: BTreeMap<WorkerName, WorkerId>,
    pub(in crate::rules) checkpoints: JobCheckpoints,
    /// How often the endpoints of the workers were set: the sum of their generations.
    pub(in crate::rules) endpoint_changes: u64,
    /// The job's own record; `None`: the defaults count.
    pub(in crate::rules) record: Option<JobId>,
    /// The number of its [`Recovery`] record.
    pub(in crate::rules) recovery: Option<JobId>,
}

impl State {
    /// Builds a state from stored records. In a state, checkpoints and the names of journals are part of their worker's record.
    #[must_use]
    pub fn from_records(
        counters: Counters,
        workers: impl IntoIterator<Item = Worker>,
        journals: impl IntoIterator<Item = Journal>,
        checkpoints: impl IntoIterator<Item = (WorkerId, Checkpoint)>,
        members: impl IntoIterator<Item = Member>,
        jobs: impl IntoIterator<Item = JobRecord>,
    ) -> Self {
        let mut state = Self {
            counters,
            ..Self::default()
        };
        for worker in workers {
            state.register(worker);
        }
        for journal in journals {
            state.put_journal(journal);
        }
        for (worker, checkpoint) in checkpoints {
            if let Some(worker) = state.workers.get_mut(&worker) {
                worker.checkpoints.insert(checkpoint.id, checkpoint);
            }
        }
        for job in state.jobs.values_mut() {
            let workers = job.workers.values().map(|id| &state.workers[id]);
            job.checkpoints = JobCheckpoints::of(workers);
        }
        state.members = members
            .into_iter()
            .map(|member| (member.node, member))
            .collect();
        for record in jobs {
            state.put_job_record(record);
        }
        state
    }

    /// The counters, as stored.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// The version of the commands and rules in force.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.counters.version
    }

    /// A worker by number.
    #[must_use]
    pub fn worker_by_id(&self, id: WorkerId) -> Option<&Worker> {
        self.workers.get(&id)
    }

    /// A worker by name.
    ///
    /// # Errors
    /// `UnknownJob` or `UnknownWorker`.
    pub fn worker(&self, name: &WorkerRef) -> Result<&Worker, Rejected> {
        let job = self.known_job(&name.job)?;
        let unknown = || Rejected::UnknownWorker {
            worker: name.clone(),
        };
        let id = job.workers.get(&name.worker).ok_or_else(unknown)?;
        Ok(&self.workers[id])
    }

    /// The workers of a job, by name; at least one.
    ///
    /// # Errors
    /// `UnknownJob`.
    pub fn job(&self, job: &JobName) -> Result<impl Iterator<Item = &Worker> + Clone, Rejected> {
        let workers = self.known_job(job)?.workers.values();
        Ok(workers.map(|id| &self.workers[id]))
    }

    /// Grows whenever an endpoint of the job's workers is set, or a worker goes.
    #[must_use]
    pub fn endpoint_changes(&self, job: &JobName) -> u64 {
        let set = self.jobs.get(job).map_or(0, |job| job.endpoint_changes);
        set + self.counters.removed_generations
    }

    /// How long the job keeps what is not needed any more.
    #[must_use]
    pub fn retention(&self, job: &JobName) -> Retention {
        if self.version() < ClusterVersion::RETENTION {
            return Retention::ALL;
        }
        let own = self.jobs.get(job).and_then(|job| job.record);
        let record = self.job_records.get(&own.unwrap_or(JobId::DEFAULTS));
        record.map_or_else(Retention::default, |record| record.retention)
    }

    /// The bound of each worker's old history that was set for a job, or for the defaults.
    pub(crate) fn keep_bytes(&self, job: Option<&JobName>) -> Option<u64> {
        let own = job.and_then(|job| self.jobs.get(job)?.record);
        self.keep_bytes_in(own.unwrap_or(JobId::DEFAULTS))
    }

    pub(crate) fn keep_bytes_in(&self, record: JobId) -> Option<u64> {
        self.keep_bytes.get(&record).copied()
    }

    pub(crate) fn put_keep_bytes(&mut self, record: JobId, bytes: Option<u64>) {
        match bytes {
            Some(bytes) => self.keep_bytes.insert(record, bytes),
            None => self.keep_bytes.remove(&record),
        };
    }

    /// Whether a retention was set for this job; else the defaults count.
    #[must_use]
    pub fn has_own_retention(&self, job: &JobName) -> bool {
        self.jobs.get(job).is_some_and(|job| job.record.is_some())
    }

    /// The record of a job, or of the defaults.
    #[must_use]
    pub fn job_record(&self, id: JobId) -> Option<&JobRecord> {
        self.job_records.get(&id)
    }

    fn known_job(&self, job: &JobName) -> Result<&Job, Rejected> {
        let unknown = || Rejected::UnknownJob { job: job.clone() };
        self.jobs.get(job).ok_or_else(unknown)
    }

    /// The workers of all jobs by job and name, from `first` on.
    pub fn workers_from(&self, first: &WorkerRef) -> impl Iterator<Item = &Worker> {
        let jobs = self.jobs.range::<JobName, _>(&first.job..);
        let ids = jobs.flat_map(|(name, job)| {
            let from = if *name == first.job {
                Included(&first.worker)
            } else {
                Unbounded
            };
            job.workers.range::<WorkerName, _>((from, Unbounded))
        });
        ids.map(|(_, id)| &self.workers[id])
    }

    /// Every worker, by job and name.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> + Clone {
        let ids = self.jobs.values().flat_map(|job| job.workers.values());
        ids.map(|id| &self.workers[id])
    }

    /// A journal by number.
    #[must_use]
    pub fn journal_by_id(&self, id: JournalId) -> Option<&Journal> {
        self.journals.get(&id)
    }

    /// A journal by name.
    ///
    /// # Errors
    /// `UnknownJob`, `UnknownWorker` or `UnknownJournal`.
    pub fn journal(&self, name: &JournalRef) -> Result<&Journal, Rejected> {
        let worker = self.worker(&name.owner)?;
        let id = worker
            .journals
            .get(&name.journal)
            .ok_or_else(|| Rejected::UnknownJournal {
                journal: name.clone(),
            })?;
        Ok(&self.journals[id])
    }

    /// The journals by number, from `first` on.
    pub fn journals_from(&self, first: JournalId) -> impl Iterator<Item = &Journal> {
        self.journals.range(first..).map(|(_, journal)| journal)
    }

    /// Every journal, by number.
    pub fn journals(&self) -> impl Iterator<Item = &Journal> {
        self.journals.values()
    }

    /// Every member known, by number.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// A member by number.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// The full name of a journal.
    #[must_use]
    pub fn journal_ref(&self, journal: &Journal) -> Option<JournalRef> {
        Some(
            self.workers
                .get(&journal.owner)?
                .name
                .journal(journal.name.clone()),
        )
    }

    pub(in crate::rules) fn register(&mut self, worker: Worker) {
        let job = self.jobs.entry(worker.name.job.clone()).or_default();
        job.workers.insert(worker.name.worker.clone(), worker.id);
        job.checkpoints.register(&worker);
        job.endpoint_changes += worker.endpoint_generation();
        self.workers.insert(worker.id, worker);
    }

    pub(in crate::rules) fn put_journal(&mut self, journal: Journal) {
        let owner = self.workers.get_mut(&journal.owner);
        if let Some(owner) = owner.filter(|_| journal.base_of.is_none()) {
            owner.journals.insert(journal.name.clone(), journal.id);
        }
        self.journals.insert(journal.id, journal);
    }

    pub(in crate::rules) fn put_job_record(&mut self, record: JobRecord) {
        let job = record.job.as_ref().and_then(|name| self.jobs.get_mut(name));
        if let Some(job) = job {
            job.record = Some(record.id);
        }
        self.job_records.insert(record.id, record);
    }

    pub(in crate::rules) fn drop_job_record(
        &mut self,
        record: JobId,
        changes: &mut Vec<StoreChange>,
    ) {
        self.job_records.remove(&record);
        self.keep_bytes.remove(&record);
        self.recoveries.remove(&record);
        changes.push(StoreChange::Job(record));
    }

    pub(in crate::rules) fn worker_mut(&mut self, id: WorkerId) -> &mut Worker {
        let worker = self.workers.get_mut(&id);
        worker.expect("a worker that this command has found by name")
    }
}
