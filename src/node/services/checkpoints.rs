//! `dos.v1.Checkpoints`: durable checkpoints and the recovery line.

use std::{
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
    time::Duration,
};

use tonic::{Request, Response, Status};

use super::{
    convert::{checkpoint_stat, worker_checkpoint},
    deadline,
    job_watch::{Followed, JobWatch},
    lists::{List, Parts, Scope},
    propose::propose,
    reads::{self, ServedFrom},
};
use crate::{
    codec::wire::{checkpoint_id_from_pb, checkpoint_id_to_pb, job_from_pb},
    domain::{CheckpointId, JobName, State, Worker},
    env::time::{self, Instant},
    node::{
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb,
    raft::StateView,
};

/// How long one call waits for a line at most; a caller that wants to wait longer calls again.
const AWAIT_MAX: Duration = Duration::from_mins(10);
/// Most checkpoints that are added to a list at a time, for each may cover many journals.
const ADDED_AT_ONCE: usize = 16;

/// The service.
#[derive(Debug)]
pub(super) struct Checkpoints {
    context: Arc<NodeContext>,
    lines: JobWatch<RecoveryLine>,
}

impl Checkpoints {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            lines: JobWatch::default(),
        }
    }

    /// The list that a request asks for, and where it is served from.
    async fn listed(
        &self,
        request: Request<pb::ListCheckpointsRequest>,
    ) -> Result<(List<pb::CheckpointStat>, ServedFrom), Status> {
        let (call, _, request) = request.into_parts();
        // Unlike the other lists, this one needs a job.
        let job = job_from_pb(&request.job).map_err(NodeError::from)?;
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let scope = Scope::of_job(&view.read(), &job, &request.worker)?;
        Ok((List::new(&view, scope, stats()), served))
    }
}

/// The recovery line of a job, for those that wait for it.
#[derive(Debug, Default)]
struct RecoveryLine(Option<CheckpointId>);

impl Followed for RecoveryLine {
    const LOOK_EVERY: Duration = Duration::from_millis(5);

    fn follow(&mut self, state: &State, _: u64, job: &JobName) -> bool {
        let made = state.job_checkpoints(job).ok();
        let line = made.and_then(|made| Some(made.line()?.id));
        std::mem::replace(&mut self.0, line) != line
    }
}

/// Adds a worker's checkpoints to a list, some at a time.
fn stats() -> impl FnMut(&State, &Worker, &mut Vec<pb::CheckpointStat>) -> bool + Send {
    let mut last = None;
    move |state, worker, stats| {
        let from = last.take().map_or(Unbounded, Excluded);
        let mut rest = worker.checkpoints.range((from, Unbounded));
        let mut added = None;
        for (id, checkpoint) in rest.by_ref().take(ADDED_AT_ONCE) {
            stats.push(checkpoint_stat(state, worker, checkpoint));
            added = Some(*id);
        }
        last = added.filter(|_| rest.next().is_some());
        last.is_none()
    }
}

/// The workers that hold the recovery line back from checkpoint `id`, as many as fit an answer: those whose newest checkpoint is
/// older. If there are none, those that skipped `id`, so that it will never be the line.
async fn late_for(
    view: &StateView,
    job: &JobName,
    id: CheckpointId,
) -> Result<Vec<pb::WorkerCheckpoint>, NodeError> {
    let older = move |worker: &Worker| {
        let newest = worker.newest_checkpoint();
        newest.is_none_or(|newest| newest.id < id)
    };
    let late = workers_that(view, job, older)?.begin().await;
    if late.is_empty() {
        let skipped = move |worker: &Worker| !worker.checkpoints.contains_key(&id);
        return Ok(workers_that(view, job, skipped)?.begin().await);
    }
    Ok(late)
}

/// Lists some workers of a job's roster with their newest checkpoints.
fn workers_that(
    view: &StateView,
    job: &JobName,
    are: impl Fn(&Worker) -> bool + Send + 'static,
) -> Result<List<pb::WorkerCheckpoint>, NodeError> {
    let scope = Scope::of_job(&view.read(), job, "")?;
    Ok(List::new(view, scope, move |state, worker, workers| {
        if state.line_waits_for(worker)
            && are(worker)
            && let Ok(made) = state.job_checkpoints(&worker.name.job)
        {
            workers.push(worker_checkpoint(made, worker));
        }
        true
    }))
}

fn answer(checkpoints: Vec<pb::CheckpointStat>, served: ServedFrom) -> pb::ListCheckpointsResponse {
    pb::ListCheckpointsResponse {
        checkpoints,
        applied_index: served.applied_index,
        stale: served.stale,
    }
}

#[tonic::async_trait]
impl pb::checkpoints_server::Checkpoints for Checkpoints {
    type ScanStream = Parts<pb::ListCheckpointsResponse>;

    async fn commit(
        &self,
        request: Request<pb::CommitCheckpoint>,
    ) -> Result<Response<pb::CheckpointCommitted>, Status> {
        propose!(&self.context, request, CommitCheckpoint => CheckpointCommitted)
    }

    async fn list(
        &self,
        request: Request<pb::ListCheckpointsRequest>,
    ) -> Result<Response<pb::ListCheckpointsResponse>, Status> {
        let (list, served) = self.listed(request).await?;
        Ok(Response::new(answer(list.whole().await?, served)))
    }

    async fn scan(
        &self,
        request: Request<pb::ListCheckpointsRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (list, served) = self.listed(request).await?;
        Ok(Response::new(list.parts(move |part| answer(part, served))))
    }

    async fn line(
        &self,
        request: Request<pb::LineRequest>,
    ) -> Result<Response<pb::LineResponse>, Status> {
        let (call, _, request) = request.into_parts();
        let job = job_from_pb(&request.job).map_err(NodeError::from)?;
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let made = view.read().job_checkpoints(&job).map(|made| made.line());
        let line = made.map_err(NodeError::from)?;
        Ok(Response::new(pb::LineResponse {
            line: line.map(|line| checkpoint_id_to_pb(line.id)),
            workers: workers_that(&view, &job, |_| true)?.whole().await?,
            applied_index: served.applied_index,
            stale: served.stale,
        }))
    }

    async fn await_line(
        &self,
        request: Request<pb::AwaitLineRequest>,
    ) -> Result<Response<pb::AwaitLineResponse>, Status> {
        let until = deadline(request.metadata(), AWAIT_MAX);
        let request = request.into_inner();
        let until =
            until.min(Instant::now() + Duration::from_millis(request.timeout_ms).min(AWAIT_MAX));
        let job = job_from_pb(&request.job).map_err(NodeError::from)?;
        let id = checkpoint_id_from_pb(request.id).map_err(NodeError::from)?;
        let active = self.context.active()?;
        // What was acknowledged before this call counts, even if the call does not wait.
        let first = Instant::now() + self.context.config.request_timeout;
        reads::reach(&active, None, first).await?;
        let mut reached = self.reaches(&active, &job, id, until).await?;

        let mut late = Vec::new();
        if !reached {
            let view = active.router.group().view();
            late = late_for(view, &job, id).await?;
            // The line may have moved since. But nobody is late in a job without workers, either.
            reached = late.is_empty() && view.read().line(&job).is_ok_and(|line| line.id >= id);
        }
        Ok(Response::new(pb::AwaitLineResponse { reached, late }))
    }
}

impl Checkpoints {
    /// Waits until the job's recovery line is at checkpoint `id` or a newer one; false when it is not in time.
    async fn reaches(
        &self,
        active: &ActiveNode,
        job: &JobName,
        id: CheckpointId,
        until: Instant,
    ) -> Result<bool, NodeError> {
        let view = active.router.group().view();
        view.read().job_checkpoints(job)?;
        let mut line = self.lines.watch(view, job);
        let mut stopping = self.context.stopping.subscribe();
        let reached = line.wait_for(|line| line.0 >= Some(id));
        tokio::select! {
            reached = time::timeout_at(until, reached) => match reached {
                Ok(Ok(_)) => Ok(true),
                Ok(Err(_)) => Err(NodeError::Stopping),
                Err(_) => Ok(false),
            },
            _ = stopping.wait_for(|stopping| *stopping) => Err(NodeError::Stopping),
        }
    }
}
