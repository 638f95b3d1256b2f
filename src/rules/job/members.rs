//! Declares the members of a job that resumes through a library, in one log entry.
//!
//! All members must be known before any of them starts. Otherwise the first would complete checkpoints alone.

use std::collections::BTreeSet;

use super::Refusal;
use crate::{
    domain::{
        JobName, TakeoverInfo, WorkerKind, WorkerName, WorkerRef,
        limits::{LATE_WORKERS_NAMED_MAX, WORKERS_MAX},
        takeover::FIRST_OPEN,
    },
    pb,
    rules::{State, StoreChange, Worker, kinds::Action},
};

/// Whether a worker was only registered.
fn is_new(worker: &Worker) -> bool {
    worker.journals.is_empty()
        && worker.checkpoints.is_empty()
        && worker.succession.by == FIRST_OPEN
}

impl State {
    /// The declared workers that are no members yet.
    pub(in crate::rules) fn plan_members(
        &self,
        job: &JobName,
        declared: &pb::MemberNames,
    ) -> Result<Vec<WorkerName>, Refusal> {
        let declared: BTreeSet<_> = declared.names.iter().flat_map(|it| it.parse()).collect();
        let is_declared = |it: &Worker| declared.contains(&it.name.worker);
        let mut known = 0;
        for worker in self.workers_of(job).filter(|it| is_declared(it)) {
            self.check_kind(worker, Action::Resume)?;
            self.check_resume(worker)?;
            known += 1;
        }

        let members = self.workers_of(job).filter(|it| it.kind.is_member());
        let members = Vec::from_iter(members.filter(|it| it.is_in_roster() || is_declared(it)));
        let names: BTreeSet<_> = members.iter().map(|it| it.name.worker.clone()).collect();
        if names != declared && !members.iter().all(|it| is_new(it) && is_declared(it)) {
            let shown = names.iter().take(LATE_WORKERS_NAMED_MAX);
            let shown = Vec::from_iter(shown.map(WorkerName::as_str)).join(", ");
            let more = if names.len() > LATE_WORKERS_NAMED_MAX {
                " and more"
            } else {
                ""
            };
            return Err(Refusal::Other(format!(
                "its workers are {shown}{more}, but a different list was given; list exactly those \
                 workers, or start a job with another name"
            )));
        }

        let (wanted, room) = (declared.len() - known, WORKERS_MAX - self.workers.len());
        if wanted > room {
            return Err(Refusal::Other(format!(
                "it needs {wanted} new workers, but the cluster has room for {room}: the limit is \
                 {WORKERS_MAX} workers. None was registered"
            )));
        }
        let missing = Vec::from_iter(declared.difference(&names).cloned());
        if !missing.is_empty() {
            self.check_job_runs(job)?;
        }
        Ok(missing)
    }

    /// Refuses a resume that would undo a removal, or empty journals that the library has not written.
    fn check_resume(&self, worker: &Worker) -> Result<(), Refusal> {
        let (name, job) = (&worker.name, &worker.name.job);
        let recovery = self.recovery(job);
        if worker.is_removed_by_operator && recovery.removal_of(worker.id).is_some() {
            return Err(Refusal::Other(format!(
                "it was removed; `dos-cluster job rollback {job}` brings it back. To start from \
                 scratch instead, delete its data with `dos-cluster job rm {job} --now`"
            )));
        }
        worker.check_not_removed()?;
        if !recovery.resumes_itself && self.own_line(job).is_none() && self.has_bytes(worker) {
            return Err(Refusal::Other(format!(
                "worker {name} has journals that no complete checkpoint covers, and a resume would \
                 empty them. Give the job another name, or save them with `dos-cluster restore \
                 {name} --copy` and empty them with `dos-cluster job rollback {job} --allow-empty`"
            )));
        }
        Ok(())
    }

    pub(in crate::rules) fn add_members(
        &mut self,
        job: &JobName,
        names: Vec<WorkerName>,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) {
        for worker in names {
            let job = job.clone();
            let name = WorkerRef { job, worker };
            match self.worker(&name) {
                Ok(known) => self.change_kind(known.id, WorkerKind::Member, changes),
                Err(_) => {
                    let when = (by.log_index, by.at_unix_ms);
                    self.add_worker(name, WorkerKind::Member, when, changes);
                }
            }
        }
    }
}
