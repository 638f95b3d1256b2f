//! Changes a [job as a whole](crate::rules::job).

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        JobName, Rejected, TakeoverInfo, WorkerName,
        wire::{CodecError, job_from_pb, required, worker_name_from_pb},
    },
    pb::{self, RewindStep, change_job::Step},
    rules::{
        State, StoreChange,
        history::{UNDO, is_bookmark_name},
        job::{JobRewind, Refusal, Rollback, Savepoint},
    },
};

/// Rolls a job back, changes its savepoints or a setting, or takes a step of its rewind.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeJob {
    pub(crate) job: JobName,
    pub(crate) by: String,
    pub(crate) at_unix_ms: u64,
    pub(crate) id: u64,
    pub(crate) step: Step,
}

/// The effect of a step that has passed all checks.
enum Plan {
    RollBack(Rollback, pb::RollbackTarget),
    Add(Savepoint),
    Remove(Savepoint),
    Stop(JobRewind),
    Start(JobRewind),
    ArchiveRunOnly(bool),
    Independent(bool),
    Stopped(bool),
    ResumesItself(bool),
    Finished(pb::FinishedWorker),
    AddMembers(Vec<WorkerName>),
    Retire,
}

impl State {
    pub(in crate::rules) fn change_job(
        &mut self,
        log_index: u64,
        it: &ChangeJob,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let job = &it.job;
        let by = &TakeoverInfo {
            by: bounded(&it.by),
            at_unix_ms: it.at_unix_ms,
            log_index,
        };
        let plan = match self.plan_job_change(it, by) {
            Ok(plan) => plan,
            Err(Refusal::Rejected(rejected)) => return Err(rejected),
            Err(Refusal::Other(_)) => return Ok(Outcome::JobUnchanged),
        };

        match plan {
            None => {}
            Some(Plan::Retire) => {
                self.list_removal(job, None, by, changes);
                self.retire_job(job, by, changes);
                self.forget_retries(job, changes);
            }
            Some(Plan::RollBack(plan, target)) => {
                self.list_rollback(job, (&plan, &target), by, changes);
                self.roll_back_job(job, (plan, target.worker.as_deref()), by, changes);
            }
            Some(Plan::Finished(worker)) => self.note_finished(job, &worker, changes),
            Some(Plan::AddMembers(names)) => self.add_members(job, names, by, changes),
            Some(Plan::Add(new)) => self.add_savepoint(job, new, changes),
            Some(Plan::Remove(old)) => self.remove_savepoint(job, &old, changes),
            Some(Plan::Stop(rewind)) => self.control_programs(job, (rewind, true), by, changes)?,
            Some(Plan::Start(rewind)) => {
                self.control_programs(job, (rewind, false), by, changes)?
            }
            Some(Plan::ArchiveRunOnly(only)) => {
                self.change_recovery(job, changes, |it| it.archives_run_only = only);
            }
            Some(Plan::Independent(is)) => {
                self.change_recovery(job, changes, |it| it.is_independent = is);
            }
            Some(Plan::Stopped(is)) => {
                self.set_stopped(job, is, by, changes)?;
                if is {
                    self.forget_retries(job, changes);
                }
            }
            Some(Plan::ResumesItself(does)) => {
                self.change_recovery(job, changes, |it| it.resumes_itself = does);
            }
        }
        Ok(Outcome::Recorded)
    }

    /// Why a step would be refused now.
    pub(crate) fn refusal_of(&self, it: &ChangeJob) -> Option<Refusal> {
        self.plan_job_change(it, &TakeoverInfo::default()).err()
    }

    /// Whether a step would change anything now.
    pub(crate) fn is_changed_by(&self, it: &ChangeJob) -> Result<bool, Refusal> {
        Ok(self
            .plan_job_change(it, &TakeoverInfo::default())?
            .is_some())
    }

    /// `None` if an earlier attempt has had the effect.
    fn plan_job_change(&self, it: &ChangeJob, by: &TakeoverInfo) -> Result<Option<Plan>, Refusal> {
        let ChangeJob { job, id, .. } = it;
        if !matches!(it.step, Step::Members(_)) {
            self.job_checkpoints(job)?;
        }
        Ok(match &it.step {
            Step::Members(declared) => {
                let missing = self.plan_members(job, declared)?;
                (!missing.is_empty()).then_some(Plan::AddMembers(missing))
            }
            Step::RollBack(target) => {
                let plan = self.plan_rollback(job, target)?;
                self.check_rollback(job, &plan, target.consent.unwrap_or_default().into())?;
                Some(Plan::RollBack(plan, target.clone()))
            }
            Step::AddSavepoint(name) => self
                .plan_savepoint(job, name, (*id, it.at_unix_ms))?
                .map(Plan::Add),
            Step::RemoveSavepoint(name) => {
                let old = self
                    .savepoints(job)
                    .find(|it| (&it.name, it.id) == (name, *id));
                old.cloned().map(Plan::Remove)
            }
            Step::Rewind(step) => match RewindStep::try_from(*step).unwrap_or_default() {
                RewindStep::Stop => self.plan_stop(job, *id, by)?.map(Plan::Stop),
                RewindStep::Save => self.plan_undo(job, *id, it.at_unix_ms)?.map(Plan::Add),
                RewindStep::Start => self.plan_start(job, *id)?.map(Plan::Start),
                RewindStep::Unspecified => {
                    return Err(Refusal::Other(
                        "the request names a step of a rewind that this server does not know"
                            .into(),
                    ));
                }
            },
            Step::Retire(false) => None,
            Step::Retire(true) => {
                self.check_removal(job)?;
                Some(Plan::Retire)
            }
            Step::Independent(is) => Some(Plan::Independent(*is)),
            Step::Stopped(is) => {
                self.check_no_rewind(job)?;
                Some(Plan::Stopped(*is))
            }
            Step::ResumesItself(does) => Some(Plan::ResumesItself(*does)),
            Step::Finished(worker) => Some(Plan::Finished(worker.clone())),
            Step::ArchiveRunOnly(only) => Some(Plan::ArchiveRunOnly(*only)),
        })
    }
}

impl From<ChangeJob> for pb::ChangeJob {
    fn from(it: ChangeJob) -> Self {
        Self {
            job: it.job.to_string(),
            by: it.by,
            at_unix_ms: it.at_unix_ms,
            id: it.id,
            step: Some(it.step),
        }
    }
}

impl TryFrom<pb::ChangeJob> for ChangeJob {
    type Error = CodecError;

    fn try_from(it: pb::ChangeJob) -> Result<Self, CodecError> {
        let bad_name = || {
            Err(CodecError::field(
                "name",
                "a savepoint's name may have only letters, digits, '.', '_' and '-'. It must \
                 contain a letter, begin with a letter or digit, and not be too long. The prefix \
                 'undo-' is reserved",
            ))
        };
        let step = required("step", it.step)?;
        match &step {
            Step::AddSavepoint(name) if !is_bookmark_name(name) || name.starts_with(UNDO) => {
                return bad_name();
            }
            Step::Members(members) if members.names.is_empty() => {
                return Err(CodecError::field("members", "a job needs a worker"));
            }
            Step::Members(members) => {
                for name in &members.names {
                    worker_name_from_pb(name)?;
                }
            }
            Step::RollBack(target) => {
                target
                    .worker
                    .as_deref()
                    .map(worker_name_from_pb)
                    .transpose()?;
                if target
                    .savepoint
                    .as_ref()
                    .is_some_and(|it| !is_bookmark_name(it))
                {
                    return bad_name();
                }
                if target.savepoint.is_some() && target.checkpoint.is_some() {
                    return Err(CodecError::field(
                        "target",
                        "it names both a checkpoint and a savepoint; give only one",
                    ));
                }
            }
            _ => {}
        }
        Ok(Self {
            job: job_from_pb(&it.job)?,
            by: it.by,
            at_unix_ms: it.at_unix_ms,
            id: it.id,
            step,
        })
    }
}
