//! `dos.v1.Checkpoints`: durable checkpoints and the recovery line.

use std::{
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
    time::Duration,
};

use tonic::{Request, Response, Status, metadata::MetadataValue};

use super::{
    convert::{checkpoint_stat, worker_checkpoint},
    deadline,
    job_watch::{Followed, JobWatch},
    lists::{List, Parts, Scope},
    propose::propose,
    reads::{self, ServedFrom},
};
use crate::{
    codec::wire::{
        checkpoint_id_from_pb, checkpoint_id_to_pb, job_from_pb, metadata::WARNING, worker_from_pb,
    },
    domain::{CheckpointId, JobName, checkpoint::DISCARDED},
    env::time::{self, Instant},
    node::{
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb,
    raft::StateView,
    rules::{State, Worker, job::Verdict},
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
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct RecoveryLine {
    is_known: bool,
    id: Option<CheckpointId>,
    last_discard: Option<(u64, Option<CheckpointId>)>,
}

impl Followed for RecoveryLine {
    const LOOK_EVERY: Duration = Duration::from_millis(5);

    fn follow(&mut self, state: &State, _: u64, job: &JobName) -> bool {
        let now = Self {
            is_known: state.job_checkpoints(job).is_ok(),
            id: state.line_id(job),
            last_discard: state.last_discard(job),
        };
        std::mem::replace(self, now) != now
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
        let warning = self.warning_for(request.get_ref());
        let mut answer = propose!(&self.context, request, CommitCheckpoint => CheckpointCommitted)?;
        if let Some(warning) = warning {
            let value = MetadataValue::from_bytes(warning.as_bytes());
            answer.metadata_mut().insert_bin(WARNING, value);
        }
        Ok(answer)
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
        let cluster_version = view.read().version().0;
        let removed_line = view.read().removed_line(&job).map(checkpoint_id_to_pb);
        Ok(Response::new(pb::LineResponse {
            removed_line,
            cluster_version,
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
        Ok(Response::new(
            self.await_verdict(&active, &job, id, until).await?,
        ))
    }
}

impl Checkpoints {
    fn warning_for(&self, commit: &pb::CommitCheckpoint) -> Option<String> {
        let worker = worker_from_pb(commit.worker.clone()).ok()?;
        let id = checkpoint_id_from_pb(commit.id).ok()?;
        let active = self.context.active().ok()?;
        let state = active.router.group().view().read();
        state.commit_warning(&worker.job, id)
    }

    /// Waits until the job's recovery line includes checkpoint `id`, or never will.
    async fn await_verdict(
        &self,
        active: &ActiveNode,
        job: &JobName,
        id: CheckpointId,
        until: Instant,
    ) -> Result<pb::AwaitLineResponse, NodeError> {
        let view = active.router.group().view();
        let discarded_at = view.read().discarded_at(job, id);
        let is_confirmed = || is_confirmed(&view.read(), job, id, discarded_at);

        let mut line = self.lines.watch(view, job);
        let mut stopping = self.context.stopping.subscribe();
        while !is_confirmed()? && Instant::now() < until {
            tokio::select! {
                biased;
                _ = stopping.wait_for(|stopping| *stopping) => return Err(NodeError::Stopping),
                changed = line.changed() => changed.map_err(|_| NodeError::Stopping)?,
                () = time::sleep_until(until) => {}
            }
        }

        let late = match is_confirmed()? {
            true => Vec::new(),
            false => late_for(view, job, id).await?,
        };
        // The line may have moved while the list was made.
        Ok(pb::AwaitLineResponse {
            reached: late.is_empty() && is_confirmed()?,
            late,
            discarded_at,
        })
    }
}

/// `discarded_at` is from the beginning of the wait. After a later rollback, the id means another
/// checkpoint than the caller's.
fn is_confirmed(
    state: &State,
    job: &JobName,
    id: CheckpointId,
    discarded_at: u64,
) -> Result<bool, NodeError> {
    state.job_checkpoints(job)?;
    let discarded =
        || NodeError::RefusedFor(pb::RefusalCause::CheckpointDiscarded, DISCARDED.into());
    let why = match state.verdict(job, id) {
        _ if state.discarded_at(job, id) > discarded_at => return Err(discarded()),
        Verdict::Pending => return Ok(false),
        Verdict::Confirmed => return Ok(true),
        Verdict::Discarded => return Err(discarded()),
        Verdict::Unknown => {
            "the job was rolled back or the cluster was restored since, and the cluster does not know whether that discarded this checkpoint"
        }
    };
    Err(NodeError::Refused(why.into()))
}
