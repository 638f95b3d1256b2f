//! Tells a job whose workers have ended on purpose from one whose workers are lost.

use super::{has, sorted};
use crate::{
    domain::{JobName, WorkerId},
    pb::FinishedWorker,
    rules::{State, StoreChange, Worker},
};

impl State {
    pub(in crate::rules) fn note_finished(
        &mut self,
        job: &JobName,
        new: &FinishedWorker,
        changes: &mut Vec<StoreChange>,
    ) {
        let known = &self.recovery(job).finished;
        let is_new = |it: &Worker| it.name.worker.as_str() == new.name && it.epoch.0 == new.epoch;
        let finished = self
            .roster_of(job)
            .filter(|it| is_new(it) || has(known, it.id));
        let finished = sorted(finished.map(|it| it.id));
        if finished != *known {
            self.change_recovery(job, changes, |it| it.finished = finished);
        }
        if self.is_finished(job) {
            self.forget_retries(job, changes);
        }
    }

    /// Whether all workers have ended on purpose. That is also true of a job that has none left.
    pub(super) fn is_finished(&self, job: &JobName) -> bool {
        let finished = &self.recovery(job).finished;
        self.roster_of(job).all(|it| has(finished, it.id))
    }

    /// A worker that opens a journal runs again. A restore or a rollback does not make it run.
    pub(in crate::rules) fn note_unfinished(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let job = self.workers[&id].name.job.clone();
        if has(&self.recovery(&job).finished, id) {
            self.change_recovery(&job, changes, |it| it.finished.retain(|it| *it != id));
        }
    }

    /// Whether no worker of a library's job runs, although the job is neither stopped nor finished.
    ///
    /// A running worker keeps the stream of its files open, even while it writes nothing.
    pub(crate) fn has_lost_all_workers(&self, job: &JobName) -> bool {
        let recovery = self.recovery(job);
        let runs = |it: &Worker| it.journals.values().any(|id| self.journals[id].writer_open);
        recovery.resumes_itself
            && recovery.stop.is_none()
            && !self.roster_of(job).any(runs)
            && !self.is_finished(job)
    }
}
