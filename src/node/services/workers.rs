//! `dos.v1.Workers`: incarnations, takeovers and endpoints.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::{
    convert::worker_stat,
    deadline,
    endpoints::{self, Watchers},
    lists::{List, Parts, Scope},
    propose::{propose, unexpected},
    reads::{self, ServedFrom},
};
use crate::{
    codec::wire::job_from_pb,
    domain::{Command, OpenWorker, Outcome, RemoveWorker, SetEndpoint, Takeover},
    env::time,
    node::{context::NodeContext, status::NodeError},
    pb,
};

/// The service.
#[derive(Debug)]
pub(super) struct Workers {
    context: Arc<NodeContext>,
    watchers: Watchers,
}

impl Workers {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            watchers: Watchers::default(),
        }
    }

    /// The list that a request asks for, and the other fields of its answer.
    async fn listed(
        &self,
        request: Request<pb::ListWorkersRequest>,
    ) -> Result<(List<pb::WorkerStat>, pb::ListWorkersResponse), Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let request = request.into_inner();
        let active = self.context.active()?;
        let served = reads::reach(&active, request.floor, until).await?;
        let view = active.router.group().view();
        let scope = Scope::new(&view.read(), &request.job, "")?;
        let list = List::new(view, scope, |state, worker, stats| {
            stats.push(worker_stat(state, worker));
            true
        });
        let empty = pb::ListWorkersResponse {
            workers: Vec::new(),
            applied_index: served.applied_index,
            stale: served.stale,
            first_epoch: view.read().counters().first_epoch.0,
        };
        Ok((list, empty))
    }

    /// The same for endpoints.
    async fn listed_endpoints(
        &self,
        request: Request<pb::ListEndpointsRequest>,
    ) -> Result<(List<pb::WorkerEndpoint>, ServedFrom), Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let request = request.into_inner();
        let active = self.context.active()?;
        let served = reads::reach(&active, request.floor, until).await?;
        let view = active.router.group().view();
        let scope = Scope::new(&view.read(), &request.job, &request.worker)?;
        let list = List::new(view, scope, |_, worker, endpoints| {
            endpoints.extend(endpoints::of(worker));
            true
        });
        Ok((list, served))
    }
}

fn endpoints_answer(
    endpoints: Vec<pb::WorkerEndpoint>,
    served: ServedFrom,
) -> pb::ListEndpointsResponse {
    pb::ListEndpointsResponse {
        endpoints,
        applied_index: served.applied_index,
        stale: served.stale,
    }
}

#[tonic::async_trait]
impl pb::workers_server::Workers for Workers {
    type ScanStream = Parts<pb::ListWorkersResponse>;
    type ScanEndpointsStream = Parts<pb::ListEndpointsResponse>;
    type WatchEndpointsStream = endpoints::Changes;

    async fn open(
        &self,
        request: Request<pb::OpenWorker>,
    ) -> Result<Response<pb::WorkerOpened>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let mut open: OpenWorker = request.into_inner().try_into().map_err(NodeError::from)?;
        open.at_unix_ms = time::unix_millis();
        match propose(&self.context, Command::OpenWorker(open), until).await? {
            Outcome::WorkerOpened { epoch, created } => Ok(Response::new(pb::WorkerOpened {
                epoch: epoch.0,
                created,
            })),
            other => Err(unexpected(&other)),
        }
    }

    async fn takeover(
        &self,
        request: Request<pb::Takeover>,
    ) -> Result<Response<pb::TakenOver>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let mut takeover: Takeover = request.into_inner().try_into().map_err(NodeError::from)?;
        takeover.at_unix_ms = time::unix_millis();
        match propose(&self.context, Command::Takeover(takeover), until).await? {
            Outcome::TakenOver(taken) => Ok(Response::new(taken.into())),
            other => Err(unexpected(&other)),
        }
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveWorker>,
    ) -> Result<Response<pb::WorkerRemoved>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let mut remove: RemoveWorker = request.into_inner().try_into().map_err(NodeError::from)?;
        remove.at_unix_ms = time::unix_millis();
        match propose(&self.context, Command::RemoveWorker(remove), until).await? {
            Outcome::WorkerRemoved { kept_until } => Ok(Response::new(pb::WorkerRemoved {
                kept_until_unix_ms: kept_until,
            })),
            other => Err(unexpected(&other)),
        }
    }

    async fn list(
        &self,
        request: Request<pb::ListWorkersRequest>,
    ) -> Result<Response<pb::ListWorkersResponse>, Status> {
        let (list, empty) = self.listed(request).await?;
        let workers = list.whole().await?;
        Ok(Response::new(pb::ListWorkersResponse { workers, ..empty }))
    }

    async fn scan(
        &self,
        request: Request<pb::ListWorkersRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (list, empty) = self.listed(request).await?;
        let answer = move |workers| pb::ListWorkersResponse { workers, ..empty };
        Ok(Response::new(list.parts(answer)))
    }

    async fn set_endpoint(
        &self,
        request: Request<pb::SetEndpoint>,
    ) -> Result<Response<pb::EndpointSet>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let mut set: SetEndpoint = request.into_inner().try_into().map_err(NodeError::from)?;
        set.at_unix_ms = time::unix_millis();
        match propose(&self.context, Command::SetEndpoint(set), until).await? {
            Outcome::EndpointSet { generation } => {
                Ok(Response::new(pb::EndpointSet { generation }))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn list_endpoints(
        &self,
        request: Request<pb::ListEndpointsRequest>,
    ) -> Result<Response<pb::ListEndpointsResponse>, Status> {
        let (list, served) = self.listed_endpoints(request).await?;
        let endpoints = list.whole().await?;
        Ok(Response::new(endpoints_answer(endpoints, served)))
    }

    async fn scan_endpoints(
        &self,
        request: Request<pb::ListEndpointsRequest>,
    ) -> Result<Response<Self::ScanEndpointsStream>, Status> {
        let (list, served) = self.listed_endpoints(request).await?;
        let parts = list.parts(move |part| endpoints_answer(part, served));
        Ok(Response::new(parts))
    }

    async fn watch_endpoints(
        &self,
        request: Request<pb::WatchEndpointsRequest>,
    ) -> Result<Response<Self::WatchEndpointsStream>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let job = job_from_pb(&request.into_inner().job).map_err(NodeError::from)?;
        let watch = self.watchers.watch(&self.context, job, until).await?;
        Ok(Response::new(watch))
    }
}
