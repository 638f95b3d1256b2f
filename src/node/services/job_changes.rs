//! The calls of `dos.v1.Jobs` that roll a job back, and that change and show its savepoints.

use tonic::{Request, Status, metadata::MetadataMap};

use super::{deadline, live_writers, propose::decide_until, reads};
use crate::{
    codec::wire::{checkpoint_id_to_pb, succession_to_pb},
    domain::{JobName, WorkerId, WorkerRef},
    node::{context::NodeContext, history, status::NodeError},
    pb::{self, change_job::Step, outcome::Outcome},
    raft::StateView,
    rules::{
        ChangeJob, Command, JoinRollback, State,
        job::{Refusal, Rollback},
    },
};

impl From<Refusal> for NodeError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Rejected(rejected) => Self::Rejected(rejected),
            Refusal::Other(why) => Self::Refused(why),
        }
    }
}

pub(super) async fn roll_back(
    context: &NodeContext,
    request: Request<pb::RollBackRequest>,
) -> Result<pb::RollBackResponse, Status> {
    let (call, _, request) = request.into_parts();
    let mut target = request.target.unwrap_or_default();
    let command = ChangeJob::try_from(pb::ChangeJob {
        job: request.job,
        by: request.by,
        step: Some(Step::RollBack(target.clone())),
        ..pb::ChangeJob::default()
    });
    let command = command.map_err(NodeError::from)?;
    let job = command.job.clone();
    let plan = |state: &State, target: &pb::RollbackTarget| {
        Ok::<_, NodeError>(rollback_stat(
            state,
            &job,
            &state.plan_rollback(&job, target)?,
        ))
    };

    let (view, _) = reads::view(context, &call, None).await?;
    let planned = plan(&view.read(), &target)?;
    if request.dry_run || planned.is_done {
        return Ok(planned);
    }

    if request.spares_live_workers {
        let names = planned.workers.iter().chain(&planned.retired_workers);
        let workers = names.flat_map(|it| it.parse()).map(|worker| WorkerRef {
            job: job.clone(),
            worker,
        });
        let workers = Vec::from_iter(workers);
        Box::pin(live_writers::refuse_live(context, &call, &workers, None)).await?;
    }

    // With the epoch in it, a command that is applied late does not end the next run.
    target
        .failed_rollback_epoch
        .get_or_insert(planned.rollback_epoch - 1);
    let step = Step::RollBack(target.clone());
    let view = apply(context, &call, ChangeJob { step, ..command }).await?;
    Ok(plan(&view.read(), &target)?)
}

pub(super) async fn join_rollback(
    context: &NodeContext,
    request: Request<pb::JoinRollback>,
) -> Result<pb::TakenOver, Status> {
    let (call, _, request) = request.into_parts();
    let join = JoinRollback::try_from(request).map_err(NodeError::from)?;
    let until = deadline(&call, context.config.request_timeout);
    let taken = |outcome| match outcome {
        Outcome::TakenOver(taken) => Some(Some(taken)),
        _ => Some(None),
    };
    let decided = decide_until(context, Command::JoinRollback(join.clone()), until, taken).await?;
    if let Some(taken) = decided.into_inner() {
        context.metrics.takeover();
        return Ok(taken);
    }

    // A rollback that is over stays over, so a later state still has the reason.
    let (view, _) = reads::view(context, &call, None).await?;
    let state = view.read();
    let worker = state.worker(&join.worker).map_err(NodeError::from)?;
    let refusal = state.check_join(worker, join.rollback_epoch).err();
    Err(NodeError::from(refusal.unwrap_or_else(changed_meanwhile)).into())
}

fn changed_meanwhile() -> Refusal {
    Refusal::Other("another request changed the job at the same time; try again".into())
}

/// Has a step decided, if it `is_of_call`. The calls need different roles.
pub(super) async fn change(
    context: &NodeContext,
    request: Request<pb::ChangeJob>,
    is_of_call: fn(&Step) -> bool,
) -> Result<pb::JobDetailsResponse, Status> {
    let (call, _, request) = request.into_parts();
    let command = ChangeJob::try_from(request).map_err(NodeError::from)?;
    if !is_of_call(&command.step) {
        return Err(NodeError::Refused(
            "this gRPC method does not accept the `step` that the request contains".into(),
        )
        .into());
    }
    let stop = Step::Rewind(pb::RewindStep::Stop.into());
    if matches!(command.step, Step::AddSavepoint(_)) || command.step == stop {
        history::check_not_full(&*context.active()?, &command.job).map_err(NodeError::Refused)?;
    }

    let job = command.job.clone();
    // Each start of a worker declares the members, which needs a log entry only the first time.
    if matches!(command.step, Step::Members(_)) {
        let (view, _) = reads::view(context, &call, None).await?;
        let state = view.read();
        if state.records_kinds() && !state.is_changed_by(&command).map_err(NodeError::from)? {
            return Ok(details(&state, &job)?);
        }
    }
    let view = apply(context, &call, command).await?;
    Ok(details(&view.read(), &job)?)
}

/// Has a step decided, and returns a state that includes it.
async fn apply(
    context: &NodeContext,
    call: &MetadataMap,
    it: ChangeJob,
) -> Result<StateView, Status> {
    let until = deadline(call, context.config.request_timeout);
    let command = Command::ChangeJob(it.clone());
    let decided = decide_until(context, command, until, |it| Some(it.into_recorded())).await?;

    // The error of a read would claim that the call has had no effect.
    let read = reads::view(context, call, None).await;
    let (view, _) = read.map_err(|error| NodeError::LeaderLost {
        why: error.to_string(),
    })?;
    if decided.into_inner().is_some() {
        return Ok(view);
    }
    let refusal = view.read().refusal_of(&it);
    Err(NodeError::from(refusal.unwrap_or_else(changed_meanwhile)).into())
}

pub(super) fn details(state: &State, job: &JobName) -> Result<pb::JobDetailsResponse, NodeError> {
    let needed = state
        .job(job)?
        .filter(|it| !it.is_in_roster() && state.is_needed(it));
    let savepoints = state.savepoints(job).map(|it| {
        let lacks = |id: &WorkerId| it.checkpoint.is_none() && state.bookmarked(it, *id).is_none();
        pb::SavepointStat {
            name: it.name.clone(),
            id: it.id,
            unix_ms: it.unix_ms,
            checkpoint: it.checkpoint.map(checkpoint_id_to_pb),
            workers: it.workers.len() as u64,
            worker_names: names(state, &it.workers),
            is_lost: it.is_lost || it.workers.iter().any(lacks),
        }
    });
    let recovery = state.recovery(job);
    Ok(pb::JobDetailsResponse {
        savepoints: savepoints.collect(),
        removed_line: recovery.last_removed_line().map(checkpoint_id_to_pb),
        rollback: recovery
            .rollback
            .as_ref()
            .map(|it| rollback_stat(state, job, it)),
        rewind_undo: recovery.rewind.as_ref().map(|it| it.undo.clone()),
        needed_retired_workers: needed.map(|it| it.name.worker.to_string()).collect(),
        workers: names(state, &state.members_of(job)),
        is_near_limit: state
            .limited_job_space(job)
            .is_some_and(|it| it.is_near_limit()),
        stop: recovery.stop.as_ref().map(succession_to_pb),
        resumes_itself: state.needs_consent().then_some(recovery.resumes_itself),
        setbacks: recovery.setbacks.iter().cloned().map(Into::into).collect(),
    })
}

/// The sorted names of those workers that still exist.
fn names(state: &State, ids: &[WorkerId]) -> Vec<String> {
    let workers = ids.iter().filter_map(|id| state.worker_by_id(*id));
    let mut names: Vec<_> = workers.map(|it| it.name.worker.to_string()).collect();
    names.sort();
    names
}

fn rollback_stat(state: &State, job: &JobName, it: &Rollback) -> pb::RollBackResponse {
    let names = |ids: &[WorkerId]| names(state, ids);
    pb::RollBackResponse {
        checkpoint: it.checkpoint.map(checkpoint_id_to_pb),
        rollback_epoch: it.rollback_epoch,
        workers: names(&it.workers),
        waiting_workers: names(&it.waiting),
        retired_workers: names(&it.retired),
        returned_workers: names(&it.returned),
        deleted_workers: it.deleted,
        discarded_line: it.discarded_line.map(checkpoint_id_to_pb),
        returns_removed_job: it.removal.is_some(),
        is_done: state.recovery(job).rollback.as_ref() == Some(it),
    }
}
