//! `dos.v1.Jobs`: jobs, and how long they keep what is not needed any more.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::{
    events, job_changes,
    lists::{List, Parts, Scope},
    propose::{decide, propose},
    reads::{self},
};
use crate::{
    codec::wire::{checkpoint_id_to_pb, job_from_pb},
    node::{context::NodeContext, status::NodeError},
    pb::{self, change_job::Step, outcome::Outcome},
    rules::{Command, SetMaxBytes, State, Worker},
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

    /// The list that a request asks for, and the other fields of its answer.
    async fn listed(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<(List<pb::JobStat>, pb::ListJobsResponse), Status> {
        let (call, caller, request) = request.into_parts();
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let scope = Scope::of(&caller, &view.read(), &request.job, "")?;
        let empty = pb::ListJobsResponse {
            jobs: Vec::new(),
            applied_index: served.applied_index,
            stale: served.stale,
            default_keep_bytes: view.read().keep_bytes(None),
        };
        Ok((List::new(&view, scope, sums()), empty))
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
        keep_bytes: state.keep_bytes(Some(name)),
        max_bytes: state.max_bytes(Some(name)),
        archives_run_only: state.recovery(name).archives_run_only,
        is_independent: state.recovery(name).is_independent,
        has_checkpoints: state.has_checkpoints(name),
        stop: state
            .recovery(name)
            .stop
            .as_ref()
            .map(crate::codec::wire::succession_to_pb),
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
    sum.journals += u32::try_from(worker.journals.len()).unwrap_or(u32::MAX);
    sum.bytes += state.kept_bytes(worker);
}

#[tonic::async_trait]
impl pb::jobs_server::Jobs for Jobs {
    type ScanStream = Parts<pb::ListJobsResponse>;

    async fn list(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<Response<pb::ListJobsResponse>, Status> {
        let (list, empty) = self.listed(request).await?;
        let jobs = list.whole().await?;
        Ok(Response::new(pb::ListJobsResponse { jobs, ..empty }))
    }

    async fn scan(
        &self,
        request: Request<pb::ListJobsRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (list, empty) = self.listed(request).await?;
        Ok(Response::new(
            list.parts(move |jobs| pb::ListJobsResponse { jobs, ..empty }),
        ))
    }

    async fn roll_back(
        &self,
        request: Request<pb::RollBackRequest>,
    ) -> Result<Response<pb::RollBackResponse>, Status> {
        job_changes::roll_back(&self.context, request)
            .await
            .map(Response::new)
    }

    async fn join_rollback(
        &self,
        request: Request<pb::JoinRollback>,
    ) -> Result<Response<pb::TakenOver>, Status> {
        job_changes::join_rollback(&self.context, request)
            .await
            .map(Response::new)
    }

    async fn stat(
        &self,
        request: Request<pb::JobDetailsRequest>,
    ) -> Result<Response<pb::JobDetailsResponse>, Status> {
        let job = job_from_pb(&request.get_ref().job).map_err(NodeError::from)?;
        let (view, _) = reads::view(&self.context, request.metadata(), None).await?;
        let details = job_changes::details(&view.read(), &job)?;
        Ok(Response::new(details))
    }

    async fn change(
        &self,
        request: Request<pb::ChangeJob>,
    ) -> Result<Response<pb::JobDetailsResponse>, Status> {
        let takes = |it: &Step| {
            matches!(
                it,
                Step::AddSavepoint(_)
                    | Step::RemoveSavepoint(_)
                    | Step::Rewind(_)
                    | Step::Independent(_)
                    | Step::Stopped(_)
                    | Step::ResumesItself(_)
                    | Step::Finished(_)
                    | Step::Members(_)
            )
        };
        job_changes::change(&self.context, request, takes)
            .await
            .map(Response::new)
    }

    async fn events(
        &self,
        request: Request<pb::ListEventsRequest>,
    ) -> Result<Response<pb::ListEventsResponse>, Status> {
        Ok(Response::new(events::list(&self.context, request).await?))
    }

    async fn administer(
        &self,
        request: Request<pb::ChangeJob>,
    ) -> Result<Response<pb::JobDetailsResponse>, Status> {
        let takes = |it: &Step| matches!(it, Step::ArchiveRunOnly(_) | Step::Retire(_));
        job_changes::change(&self.context, request, takes)
            .await
            .map(Response::new)
    }

    async fn reset_retention(
        &self,
        request: Request<pb::ResetRetention>,
    ) -> Result<Response<pb::Retention>, Status> {
        propose!(&self.context, request, ResetRetention => RetentionSet)
    }

    async fn set_keep_bytes(
        &self,
        request: Request<pb::SetKeepBytes>,
    ) -> Result<Response<pb::Retention>, Status> {
        propose!(&self.context, request, SetKeepBytes => RetentionSet)
    }

    async fn set_max_bytes(
        &self,
        request: Request<pb::SetMaxBytes>,
    ) -> Result<Response<pb::SetMaxBytesResponse>, Status> {
        let call = request.metadata().clone();
        let set = SetMaxBytes::try_from(request.get_ref().clone()).map_err(NodeError::from)?;
        decide(
            &self.context,
            request,
            Command::SetMaxBytes,
            Outcome::into_recorded,
        )
        .await?;

        let (view, _) = reads::view(&self.context, &call, None).await?;
        let max_bytes = view.read().max_bytes(set.job.as_ref());
        Ok(Response::new(pb::SetMaxBytesResponse { max_bytes }))
    }

    async fn set_retention(
        &self,
        request: Request<pb::SetRetention>,
    ) -> Result<Response<pb::Retention>, Status> {
        propose!(&self.context, request, SetRetention => RetentionSet)
    }
}
