//! `job stop` and `job start`.
//!
//! A stop changes no data. It fences the workers, and tells the programs of `run` to end. It is no
//! takeover: each worker records the stops that have fenced it, so that its instance can go on.

use super::Refusal;
use crate::{
    domain::{ClusterVersion, JobName, Rejected, TakeoverInfo},
    rules::{ControlProgram, State, StoreChange, Worker},
};

impl State {
    /// Whether the servers tell a stop from a takeover, and hold all workers to a chosen state.
    pub(in crate::rules) fn records_choices(&self) -> bool {
        self.version() >= ClusterVersion::CHOICES
    }

    /// The workers that a stop fences: all that are not retired, except the programs of `run`.
    pub(super) fn stoppable_workers(&self, job: &JobName) -> impl Iterator<Item = &Worker> {
        self.workers_of(job)
            .filter(|it| it.is_in_roster() && !it.is_program())
    }

    /// Refuses the writes of a stopped job. A program of `run` may still send its last changes.
    pub(in crate::rules) fn check_not_stopped(&self, worker: &Worker) -> Result<(), Rejected> {
        match worker.is_program() {
            true => Ok(()),
            false => self.check_job_runs(&worker.name.job),
        }
    }

    /// Refuses a new worker of a stopped job, and the start of one of its programs.
    pub(in crate::rules) fn check_job_runs(&self, job: &JobName) -> Result<(), Rejected> {
        self.recovery(job).stop.as_ref().map_or(Ok(()), |stop| {
            Err(Rejected::JobStopped {
                job: job.clone(),
                by: stop.by.clone(),
            })
        })
    }

    /// A rewind stops and starts the programs itself, and some may not be rewound yet.
    pub(in crate::rules) fn check_no_rewind(&self, job: &JobName) -> Result<(), Refusal> {
        match self.undisturbed_rewind(job) {
            Some(_) => Err(Refusal::Other(
                "a rewind of the job is under way or was interrupted; let it end, or repeat it"
                    .into(),
            )),
            None => Ok(()),
        }
    }

    /// Stops a job or starts it, unless it is in that state already.
    pub(in crate::rules) fn set_stopped(
        &mut self,
        job: &JobName,
        stopped: bool,
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        let programs = self.programs_of(job);
        let programs = programs.filter(|it| self.stopped_at(it).is_some() != stopped);
        let controls = programs.map(|it| ControlProgram {
            worker: it.name.clone(),
            stopped,
            restart_epoch: if stopped { 0 } else { it.epoch.0 },
            by: by.by.clone(),
            at_unix_ms: by.at_unix_ms,
        });
        let controls = Vec::from_iter(controls);

        if self.recovery(job).stop.is_some() != stopped {
            if stopped {
                self.fence_for_stop(job, by, changes);
            }
            self.change_recovery(job, changes, |it| it.stop = stopped.then(|| by.clone()));
            // The programs have events of their own.
            if self.stoppable_workers(job).next().is_some() {
                self.list_job_stop(job, stopped, by, changes);
            }
        }
        for control in &controls {
            self.control_program(control, changes)?;
        }
        Ok(())
    }
}
