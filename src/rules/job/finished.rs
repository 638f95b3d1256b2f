//! Tells a job whose workers have ended on purpose from one whose workers are lost.

use crate::{
    domain::JobName,
    pb::FinishedWorker,
    rules::{State, StoreChange, Worker},
};

impl FinishedWorker {
    fn is(&self, worker: &Worker) -> bool {
        (self.name.as_str(), self.epoch) == (worker.name.worker.as_str(), worker.epoch.0)
    }
}

impl State {
    /// Also forgets the workers that were resumed or removed since they finished.
    pub(in crate::rules) fn note_finished(
        &mut self,
        job: &JobName,
        new: FinishedWorker,
        changes: &mut Vec<StoreChange>,
    ) {
        let finished = self
            .roster_of(job)
            .filter(|it| new.is(it) || self.has_finished(it));
        let finished = Vec::from_iter(finished.map(|it| FinishedWorker {
            name: it.name.worker.to_string(),
            epoch: it.epoch.0,
        }));
        if finished != self.recovery(job).finished {
            self.change_recovery(job, changes, |it| it.finished = finished);
        }
    }

    fn has_finished(&self, worker: &Worker) -> bool {
        let all = &self.recovery(&worker.name.job).finished;
        all.binary_search_by_key(&worker.name.worker.as_str(), |it| &it.name)
            .is_ok_and(|place| all[place].is(worker))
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
            && !self.roster_of(job).all(|it| self.has_finished(it))
    }
}
