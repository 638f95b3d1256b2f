//! Lists of workers, journals, checkpoints and endpoints. A node sends them in parts, so they may be of any length.

use std::{collections::BTreeMap, future::Future};

use futures::{StreamExt, stream::BoxStream};
use tonic::Status;

use super::{
    Client, ClientError, Floor,
    call::{NodeCall, Plan, stub},
    calls::bad_answer,
    connections::Place,
    failure::Failure,
};
use crate::{
    codec::wire,
    domain::{Endpoint, JobName, WorkerRef},
    env::time::Instant,
    pb::{
        self, checkpoints_client::CheckpointsClient, jobs_client::JobsClient,
        journals_client::JournalsClient, workers_client::WorkersClient,
    },
};

/// The parts of a list, and their place on a connection.
type Parts<T> = (BoxStream<'static, Result<T, Status>>, Option<Place>);

/// Gathers the parts of a list; each is a `$part` with its entries in `$entries`.
macro_rules! gather {
    ($self:ident, $plan:expr, $stub:ident.$scan:ident($message:expr) -> $part:ident.$entries:ident) => {{
        let message = $message;
        let open = |call: NodeCall| {
            let scan = call.request(message.clone());
            async move {
                let parts = stub!($stub, call.channel).$scan(scan).await?;
                Ok((parts.into_inner().boxed(), call.place))
            }
        };
        let join = |all: &mut pb::$part, mut part: pb::$part| {
            all.$entries.append(&mut part.$entries);
        };
        $self.gather($plan, open, join).await
    }};
}

/// A list of endpoints, and the log index it was read at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedEndpoints {
    /// The endpoint of each worker that has one.
    pub endpoints: BTreeMap<WorkerRef, Endpoint>,
    /// The log index that the node had applied.
    pub applied_index: u64,
    /// Whether the list may be stale, because the caller accepted that.
    pub stale: bool,
}

impl Client {
    /// Lists the workers of a job, or of all jobs, with their epochs, sizes and newest checkpoints.
    ///
    /// # Errors
    /// As any call.
    pub async fn list_workers(
        &self,
        job: Option<&JobName>,
        floor: Floor,
    ) -> Result<pb::ListWorkersResponse, ClientError> {
        let request = pb::ListWorkersRequest {
            job: job.map(ToString::to_string).unwrap_or_default(),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read("list workers", floor);
        Ok(gather!(self, plan, WorkersClient.scan(request) -> ListWorkersResponse.workers)?.0)
    }

    /// Lists all jobs, or one, with their sizes, recovery lines and retentions.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn list_jobs(
        &self,
        job: Option<&JobName>,
        floor: Floor,
    ) -> Result<pb::ListJobsResponse, ClientError> {
        let request = pb::ListJobsRequest {
            job: job.map(ToString::to_string).unwrap_or_default(),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read("list jobs", floor);
        Ok(gather!(self, plan, JobsClient.scan(request) -> ListJobsResponse.jobs)?.0)
    }

    /// Lists the journals of a job or of one worker, or all journals.
    ///
    /// # Errors
    /// As any call.
    pub async fn list_journals(
        &self,
        job: Option<&JobName>,
        worker: Option<&WorkerRef>,
        floor: Floor,
    ) -> Result<pb::ListJournalsResponse, ClientError> {
        let job = worker.map(|worker| &worker.job).or(job);
        let request = pb::ListJournalsRequest {
            job: job.map(ToString::to_string).unwrap_or_default(),
            worker: worker.map_or_else(String::new, |worker| worker.worker.to_string()),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read("list journals", floor);
        Ok(gather!(self, plan, JournalsClient.scan(request) -> ListJournalsResponse.journals)?.0)
    }

    /// Lists the checkpoints of one worker, or of all workers of a job.
    ///
    /// # Errors
    /// As any call.
    pub async fn list_checkpoints(
        &self,
        job: &JobName,
        worker: Option<&WorkerRef>,
        floor: Floor,
    ) -> Result<pb::ListCheckpointsResponse, ClientError> {
        let request = pb::ListCheckpointsRequest {
            job: job.to_string(),
            worker: worker.map_or_else(String::new, |worker| worker.worker.to_string()),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read(format!("list checkpoints of job {job}"), floor);
        Ok(gather!(self, plan, CheckpointsClient.scan(request) -> ListCheckpointsResponse.checkpoints)?.0)
    }

    /// Lists the endpoints of one worker, of a job, or of all workers; leaves out workers that have none.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob` or `UnknownWorker`; or as any call.
    pub async fn endpoints(
        &self,
        job: Option<&JobName>,
        worker: Option<&WorkerRef>,
        floor: Floor,
    ) -> Result<ListedEndpoints, ClientError> {
        let job = worker.map(|worker| &worker.job).or(job);
        let request = pb::ListEndpointsRequest {
            job: job.map(ToString::to_string).unwrap_or_default(),
            worker: worker.map_or_else(String::new, |worker| worker.worker.to_string()),
            floor: Some(floor.into()),
        };
        let plan = self.plan_read("list endpoints", floor);
        let what = plan.what.clone();
        let (listed, node) = gather!(self, plan, WorkersClient.scan_endpoints(request) -> ListEndpointsResponse.endpoints)?;
        let endpoints = listed.endpoints.into_iter();
        let endpoints = endpoints
            .map(wire::worker_endpoint_from_pb)
            .collect::<Result<_, _>>();
        Ok(ListedEndpoints {
            endpoints: endpoints.map_err(|e| bad_answer(what, node, &e))?,
            applied_index: listed.applied_index,
            stale: listed.stale,
        })
    }

    /// Makes a call that is answered in parts, and joins them. `timeout` and `attempt_timeout` of the plan hold for each part. If a node
    /// is lost on the way, begins again at another one. Also returns the address that answered.
    async fn gather<T, F, A>(
        &self,
        plan: Plan,
        open: F,
        join: impl Fn(&mut T, T),
    ) -> Result<(T, String), ClientError>
    where
        T: Default + 'static,
        F: Fn(NodeCall) -> A + Sync,
        A: Future<Output = Result<Parts<T>, Status>> + Send,
    {
        let began = Instant::now();
        let plan = Plan {
            is_bulk: true,
            ..plan
        };
        loop {
            let ((mut parts, place), node) = self.call(plan.clone(), &open).await?;
            let (mut all, traffic) = (None, place.map(|it| it.traffic).unwrap_or_default());
            let failure = loop {
                match traffic
                    .unless_silent(plan.attempt_timeout, parts.next())
                    .await
                {
                    Some(Some(Ok(part))) => match &mut all {
                        None => all = Some(part),
                        Some(all) => join(all, part),
                    },
                    Some(None) => return Ok((all.unwrap_or_default(), node)),
                    Some(Some(Err(status))) => break Failure::of(&status),
                    None => break Failure::timeout(plan.attempt_timeout),
                }
            };
            self.note_failure(&node, &failure);
            if !failure.may_retry(true) || began.elapsed() > plan.timeout {
                return Err(failure.into_error_at(&plan.what, &node, began.elapsed()));
            }
        }
    }
}
