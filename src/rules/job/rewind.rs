//! Keeps the programs of a job stopped while its workers are rewound one by one.
//!
//! An interrupted rewind leaves all programs stopped. The next rewind takes over its savepoint and
//! its list of programs to start.

use super::{Refusal, Savepoint, sorted};
use crate::{
    domain::{JobName, Rejected, TakeoverInfo, WorkerId, wire::message},
    pb,
    rules::{ControlProgram, State, StoreChange, Worker, history::UNDO},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct JobRewind {
    pub(crate) id: u64,
    /// The name of the savepoint that undoes it.
    pub(crate) undo: String,
    /// Tells its stops from those of an operator.
    stopped_unix_ms: u64,
    /// The workers whose programs were not stopped before.
    pub(super) running: Vec<WorkerId>,
}

impl State {
    /// When a worker's program was told to stop, if it is stopped.
    pub(super) fn stopped_at(&self, worker: &Worker) -> Option<u64> {
        let control = self.leases.get(&worker.id)?.control.as_ref()?;
        control.stopped.then_some(control.at_unix_ms)
    }

    /// The job's rewind, unless somebody has started a program since.
    pub(super) fn undisturbed_rewind(&self, job: &JobName) -> Option<&JobRewind> {
        self.recovery(job).rewind.as_ref().filter(|rewind| {
            self.programs_of(job)
                .all(|it| self.stopped_at(it) == Some(rewind.stopped_unix_ms))
        })
    }

    /// Whether the last rewind of each worker has this id.
    pub(super) fn are_all_rewound(&self, job: &JobName, id: u64) -> bool {
        let mut volumes = self.programs_of(job).filter_map(|it| self.volume_of(it));
        volumes.all(|(_, it)| it.rewound.is_some_and(|it| it.id == id))
    }

    /// Whether the servers are still preparing the rewind of a worker.
    pub(super) fn is_any_rewinding(&self, job: &JobName) -> bool {
        let mut volumes = self.programs_of(job).filter_map(|it| self.volume_of(it));
        volumes.any(|(_, it)| it.pending.iter().any(|it| it.rewind.is_some()))
    }

    fn own_rewind(&self, job: &JobName, id: u64) -> Result<&JobRewind, Refusal> {
        let why = "this rewind was interrupted: another rewind has begun, or one of the job's \
            programs was started meanwhile";
        let own = self.undisturbed_rewind(job).filter(|it| it.id == id);
        own.ok_or_else(|| Refusal::Other(why.into()))
    }

    /// The rewind to begin; `None` if an earlier attempt has begun it.
    pub(in crate::rules) fn plan_stop(
        &self,
        job: &JobName,
        id: u64,
        by: &TakeoverInfo,
    ) -> Result<Option<JobRewind>, Refusal> {
        if !self.is_job_of_run(job)? {
            return Err(Refusal::Other("the job has no workers of `run`".into()));
        }
        if let Some(begun) = self.undisturbed_rewind(job) {
            return Ok(Some(JobRewind {
                id,
                ..begun.clone()
            }));
        }
        if self.savepoints(job).any(|it| it.id == id) {
            return Ok(None);
        }

        let undo = format!("{UNDO}job-{}", by.log_index);
        self.plan_savepoint(job, &undo, (id, by.at_unix_ms))?;
        let earlier = self.recovery(job).rewind.as_ref();
        let running = self
            .programs_of(job)
            .filter(|worker| match self.stopped_at(worker) {
                None => true,
                Some(at) => earlier.is_some_and(|it| {
                    it.stopped_unix_ms == at && super::has(&it.running, worker.id)
                }),
            });
        Ok(Some(JobRewind {
            id,
            undo,
            stopped_unix_ms: by.at_unix_ms,
            running: sorted(running.map(|it| it.id)),
        }))
    }

    pub(in crate::rules) fn plan_undo(
        &self,
        job: &JobName,
        id: u64,
        unix_ms: u64,
    ) -> Result<Option<Savepoint>, Refusal> {
        let rewind = self.own_rewind(job, id)?;
        if let Some(held) = self
            .programs_of(job)
            .find(|it| self.leases[&it.id].holder.is_some())
        {
            return Err(Refusal::Other(format!(
                "the program of {} has not stopped",
                held.name
            )));
        }
        self.plan_savepoint(job, &rewind.undo, (id, unix_ms))
    }

    /// The rewind to end; `None` if an earlier attempt has ended it.
    pub(in crate::rules) fn plan_start(
        &self,
        job: &JobName,
        id: u64,
    ) -> Result<Option<JobRewind>, Refusal> {
        let are_all_rewound = self.are_all_rewound(job, id);
        if self.recovery(job).rewind.is_none() && are_all_rewound {
            return Ok(None);
        }

        let rewind = self.own_rewind(job, id)?;
        let mut volumes = self.programs_of(job).filter_map(|it| self.volume_of(it));
        let is_none_rewound = volumes.all(|(journal, history)| {
            let mut bookmarks = history.timeline.bookmarks.iter();
            bookmarks.all(|it| it.name != rewind.undo || it.position == journal.tail.0)
        });
        if self.is_any_rewinding(job) || !(are_all_rewound || is_none_rewound) {
            return Err(Refusal::Other(
                "only some of the job's workers have been rewound, so its programs cannot be \
                 started yet"
                    .into(),
            ));
        }
        Ok(Some(rewind.clone()))
    }

    /// Tells all programs to stop, or those that ran before the rewind to start.
    pub(in crate::rules) fn control_programs(
        &mut self,
        job: &JobName,
        (rewind, stopped): (JobRewind, bool),
        by: &TakeoverInfo,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        let concerned = self
            .programs_of(job)
            .filter(|it| stopped || super::has(&rewind.running, it.id));
        let controls = concerned.map(|it| ControlProgram {
            worker: it.name.clone(),
            stopped,
            restart_epoch: if stopped { 0 } else { it.epoch.0 },
            by: by.by.clone(),
            at_unix_ms: if stopped {
                rewind.stopped_unix_ms
            } else {
                by.at_unix_ms
            },
        });
        for control in controls.collect::<Vec<_>>() {
            self.control_program(&control, changes)?;
        }

        self.change_recovery(job, changes, |it| it.rewind = stopped.then_some(rewind));
        Ok(())
    }
}

message! { JobRewind = pb::StoredJobRewind { id, undo, stopped_unix_ms, running } }
