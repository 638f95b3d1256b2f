//! The fake node's service for workers and their endpoints.

use futures::stream::{self, BoxStream};
use tonic::{Code, Request, Response, Status};

use super::{Node, failed, rejected};
use crate::{
    codec::wire,
    pb,
    rules::{Command, Outcome, State, Worker},
};

fn worker_stat(state: &State, worker: &Worker) -> pb::WorkerStat {
    let stop = state.recovery(&worker.name.job).stop.as_ref();
    pb::WorkerStat {
        worker: Some(wire::worker_to_pb(&worker.name)),
        epoch: worker.epoch.0,
        succession: Some(wire::succession_to_pb(&worker.succession)),
        lost_epoch: state.lost_epoch(worker).map(|it| it.0),
        stops: state.stops_of(worker),
        is_abandoned: worker.is_abandoned,
        stopped_by: stop.map(|it| it.by.clone()),
        ..pb::WorkerStat::default()
    }
}

impl Node {
    fn endpoints(&self) -> Vec<pb::WorkerEndpoint> {
        let shared = self.shared();
        let endpoint = |worker: &Worker| {
            let endpoint = worker.endpoint.as_ref()?;
            Some(wire::worker_endpoint_to_pb(&worker.name, endpoint))
        };
        shared.state.workers().filter_map(endpoint).collect()
    }
}

#[tonic::async_trait]
impl pb::workers_server::Workers for Node {
    type ScanStream = BoxStream<'static, Result<pb::ListWorkersResponse, Status>>;
    type ScanEndpointsStream = BoxStream<'static, Result<pb::ListEndpointsResponse, Status>>;
    type WatchEndpointsStream = BoxStream<'static, Result<pb::WatchEndpointsResponse, Status>>;

    async fn scan(
        &self,
        request: Request<pb::ListWorkersRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        Ok(self.list(request).await?.map(super::one_part))
    }

    async fn scan_endpoints(
        &self,
        request: Request<pb::ListEndpointsRequest>,
    ) -> Result<Response<Self::ScanEndpointsStream>, Status> {
        Ok(self.list_endpoints(request).await?.map(super::one_part))
    }

    async fn change_lease(
        &self,
        _: Request<pb::ChangeLease>,
    ) -> Result<Response<pb::ChangeLeaseResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn report_copy(
        &self,
        _: Request<pb::ReportCopy>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn locate_times(
        &self,
        _: Request<pb::LocateTimesRequest>,
    ) -> Result<Response<pb::LocateTimesResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn bookmark(
        &self,
        _: Request<pb::ChangeTimeline>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn control_program(
        &self,
        _: Request<pb::ControlProgram>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn report_usage(
        &self,
        _: Request<pb::ReportUsage>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn report_repair(
        &self,
        _: Request<pb::ReportRepair>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn note_deploy(
        &self,
        _: Request<pb::NoteDeploy>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn record_deploy(
        &self,
        _: Request<pb::RecordDeploy>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn report_space(
        &self,
        _: Request<pb::ChangeTimeline>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn locate(
        &self,
        _: Request<pb::LocateRequest>,
    ) -> Result<Response<pb::LocateResponse>, Status> {
        Err(Status::unimplemented("not in the fake"))
    }

    async fn stat(
        &self,
        request: Request<pb::WorkerRef>,
    ) -> Result<Response<pb::WorkerStat>, Status> {
        let name = wire::worker_from_pb(Some(request.into_inner())).unwrap();
        let state = &self.shared().state;
        let worker = state.worker(&name).map_err(rejected)?;
        Ok(Response::new(worker_stat(state, worker)))
    }

    async fn open(
        &self,
        request: Request<pb::OpenWorker>,
    ) -> Result<Response<pb::WorkerOpened>, Status> {
        match self
            .command(request.into_inner(), Command::OpenWorker)
            .await?
        {
            Outcome::WorkerOpened { epoch, created } => Ok(Response::new(pb::WorkerOpened {
                epoch: epoch.0,
                created,
            })),
            other => panic!("{other:?}"),
        }
    }

    async fn takeover(
        &self,
        request: Request<pb::Takeover>,
    ) -> Result<Response<pb::TakenOver>, Status> {
        match self
            .command(request.into_inner(), Command::Takeover)
            .await?
        {
            Outcome::TakenOver(taken) => {
                self.shared().lag_after_takeover();
                Ok(Response::new(taken.into()))
            }
            other => panic!("{other:?}"),
        }
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveWorker>,
    ) -> Result<Response<pb::WorkerRemoved>, Status> {
        match self
            .command(request.into_inner(), Command::RemoveWorker)
            .await?
        {
            Outcome::WorkerRemoved { kept_until } => Ok(Response::new(pb::WorkerRemoved {
                kept_until_unix_ms: kept_until,
            })),
            other => panic!("{other:?}"),
        }
    }

    async fn set_endpoint(
        &self,
        request: Request<pb::SetEndpoint>,
    ) -> Result<Response<pb::EndpointSet>, Status> {
        match self
            .command(request.into_inner(), Command::SetEndpoint)
            .await?
        {
            Outcome::EndpointSet { generation } => {
                Ok(Response::new(pb::EndpointSet { generation }))
            }
            other => panic!("{other:?}"),
        }
    }

    async fn list_endpoints(
        &self,
        _: Request<pb::ListEndpointsRequest>,
    ) -> Result<Response<pb::ListEndpointsResponse>, Status> {
        Ok(Response::new(pb::ListEndpointsResponse {
            endpoints: self.endpoints(),
            applied_index: self.shared().log_index,
            stale: false,
        }))
    }

    /// Sends the current endpoints and ends the stream, as if the node was lost.
    async fn watch_endpoints(
        &self,
        request: Request<pb::WatchEndpointsRequest>,
    ) -> Result<Response<Self::WatchEndpointsStream>, Status> {
        let job = request.into_inner().job.parse().unwrap();
        self.shared()
            .state
            .job_checkpoints(&job)
            .map_err(rejected)?;
        let mut now = pb::WatchEndpointsResponse {
            endpoints: self.endpoints(),
            more: false,
            total: None,
            applied_index: self.shared().log_index,
        };
        let mut shared = self.shared();
        let (faults, fired) = shared.faults(self.node);
        if let Some(code) = faults.refuse_watches {
            fired.refused_watches += 1;
            let status = Code::FailedPrecondition;
            return Err(failed(status, code, pb::Effect::None, None));
        }
        if faults.malformed_watches {
            fired.malformed_watches += 1;
            now.endpoints.push(pb::WorkerEndpoint::default());
        }
        Ok(Response::new(Box::pin(stream::iter([Ok(now)]))))
    }

    async fn list(
        &self,
        _: Request<pb::ListWorkersRequest>,
    ) -> Result<Response<pb::ListWorkersResponse>, Status> {
        let shared = self.shared();
        let workers = shared
            .state
            .workers()
            .map(|it| worker_stat(&shared.state, it));
        Ok(Response::new(pb::ListWorkersResponse {
            workers: workers.collect(),
            first_epoch: shared.state.counters().first_epoch.0,
            abandoned_below_epoch: shared.state.counters().abandoned_below.0,
            applied_index: shared.log_index,
            stale: false,
        }))
    }
}
