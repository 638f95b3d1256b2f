//! `dos.v1.Jobs`: jobs, and how long they keep what is not needed any more.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::{
    lists::{List, Parts, Scope},
    propose::propose,
    reads::{self, ServedFrom},
};
use crate::{
    codec::wire::checkpoint_id_to_pb,
    domain::{Journal, State, Worker},
    node::context::NodeContext,
    pb,
};

/// The service.
#[derive(Debug)]
pub(super) struct Jobs {
    context: Arc<NodeContext>,
}

impl Jobs {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self { context }
    }

    /// The list that a request asks for, and where it is served from.
    async fn listed(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<(List<pb::JobStat>, ServedFrom), Status> {
        let (call, caller, request) = request.into_parts();
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let scope = Scope::of(&caller, &view.read(), &request.job, "")?;
        Ok((List::new(&view, scope, sums()), served))
    }
}

/// Adds the workers of each job up; they follow each other.
fn sums() -> impl FnMut(&State, &Worker, &mut Vec<pb::JobStat>) -> bool + Send {
    let mut sum = pb::JobStat::default();
    move |state, worker, jobs| {
        let name = &worker.name.job;
        if sum.job != name.as_str() {
            // The last workers of the job before went between two looks.
            if !sum.job.is_empty() {
                jobs.push(std::mem::take(&mut sum));
            }
            sum = begin(state, worker);
        }
        add(&mut sum, state, worker);
        let mut following = state.workers_from(&worker.name).skip(1);
        if following.next().is_none_or(|next| next.name.job != *name) {
            jobs.push(std::mem::take(&mut sum));
        }
        true
    }
}

fn begin(state: &State, worker: &Worker) -> pb::JobStat {
    let name = &worker.name.job;
    let made = state.job_checkpoints(name).ok();
    let line = made.and_then(|made| made.line());
    pb::JobStat {
        job: name.to_string(),
        line: line.map(|line| checkpoint_id_to_pb(line.id)),
        retention: Some(state.retention(name).into()),
        own_retention: state.has_own_retention(name),
        ..pb::JobStat::default()
    }
}

fn add(sum: &mut pb::JobStat, state: &State, worker: &Worker) {
    let count = if worker.is_in_roster() {
        &mut sum.workers
    } else {
        &mut sum.retired
    };
    *count += 1;
    for journal in worker.journals.values() {
        sum.journals += 1;
        let record = state.journal_by_id(*journal);
        sum.bytes += record.map_or(0, Journal::stored_bytes);
    }
}

fn answer(jobs: Vec<pb::JobStat>, served: ServedFrom) -> pb::ListJobsResponse {
    pb::ListJobsResponse {
        jobs,
        applied_index: served.applied_index,
        stale: served.stale,
    }
}

#[tonic::async_trait]
impl pb::jobs_server::Jobs for Jobs {
    type ScanStream = Parts<pb::ListJobsResponse>;

    async fn list(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<Response<pb::ListJobsResponse>, Status> {
        let (list, served) = self.listed(request).await?;
        Ok(Response::new(answer(list.whole().await?, served)))
    }

    async fn scan(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (list, served) = self.listed(request).await?;
        Ok(Response::new(list.parts(move |part| answer(part, served))))
    }

    async fn reset_retention(
        &self,
        request: Request<pb::ResetRetention>,
    ) -> Result<Response<pb::Retention>, Status> {
        propose!(&self.context, request, ResetRetention => RetentionSet)
    }

    async fn set_retention(
        &self,
        request: Request<pb::SetRetention>,
    ) -> Result<Response<pb::Retention>, Status> {
        propose!(&self.context, request, SetRetention => RetentionSet)
    }
}
