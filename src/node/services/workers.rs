//! `dos.v1.Workers`: incarnations, takeovers and endpoints.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::{
    convert::worker_stat,
    deadline,
    endpoints::{self, Watchers},
    lists::{List, Parts, Scope},
    live_writers::refuse_live,
    propose::{decide, decide_until, propose},
    reads::{self, ServedFrom},
};
use crate::{
    codec::wire::{job_from_pb, worker_from_pb},
    domain::{Offset, limits::POSITIONS_MAX},
    env::time,
    node::{context::NodeContext, history, status::NodeError},
    pb::{self, change_timeline::Change, outcome::Outcome},
    rules::{ChangeLease, Command, OpenWorker, Takeover},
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

    async fn change_timeline(
        &self,
        request: Request<pb::ChangeTimeline>,
        is_allowed: fn(&Change) -> bool,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        if !request.get_ref().change.as_ref().is_none_or(is_allowed) {
            return Err(NodeError::Refused(
                "this gRPC method does not accept the `change` that the request contains".into(),
            )
            .into());
        }
        decide(
            &self.context,
            request,
            Command::ChangeTimeline,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    /// The inner error says why the cluster takes no new data of this worker.
    fn takes_data(&self, worker: Option<pb::WorkerRef>) -> Result<Result<(), String>, NodeError> {
        let job = worker_from_pb(worker)?.job;
        Ok(history::check_not_full(&*self.context.active()?, &job))
    }

    /// Refuses to stop a running program for a restart if the disks may not even take its last changes.
    fn check_restart(&self, worker: Option<pb::WorkerRef>) -> Result<(), NodeError> {
        let (worker, active) = (worker_from_pb(worker)?, self.context.active()?);
        let group = active.router.group();
        let state = group.view().read();
        let lease = state.worker(&worker).ok().and_then(|it| state.lease(it.id));
        let runs = lease.is_some_and(|it| it.holder.is_some() && !it.is_stopped());
        match &*group.peers().disks().watch().borrow() {
            Some(full) if runs && full.no_folding => Err(NodeError::Refused(format!(
                "nothing was stopped, because the cluster may have no room for the program's last \
                 writes: {}",
                full.why
            ))),
            _ => Ok(()),
        }
    }

    /// The list that a request asks for, and the other fields of its answer.
    async fn listed(
        &self,
        request: Request<pb::ListWorkersRequest>,
    ) -> Result<(List<pb::WorkerStat>, pb::ListWorkersResponse), Status> {
        let (call, caller, request) = request.into_parts();
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let scope = Scope::of(&caller, &view.read(), &request.job, "")?;
        let now = self.context.now();
        let list = List::new(&view, scope, move |state, worker, stats| {
            stats.push(worker_stat(state, worker, now));
            true
        });
        let counters = view.read().counters();
        let empty = pb::ListWorkersResponse {
            workers: Vec::new(),
            applied_index: served.applied_index,
            stale: served.stale,
            first_epoch: counters.first_epoch.0,
            abandoned_below_epoch: counters.abandoned_below.0,
        };
        Ok((list, empty))
    }

    /// The same for endpoints.
    async fn listed_endpoints(
        &self,
        request: Request<pb::ListEndpointsRequest>,
    ) -> Result<(List<pb::WorkerEndpoint>, ServedFrom), Status> {
        let (call, caller, request) = request.into_parts();
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let scope = Scope::of(&caller, &view.read(), &request.job, &request.worker)?;
        let list = List::new(&view, scope, |_, worker, endpoints| {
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

/// Keeps leases from hosts before 0.7.0, which do not promise to halt their program when the lease
/// runs out. Successors rely on that promise. Returns `None` for any other caller.
fn answer_to_old_host(change: &ChangeLease) -> Option<Result<pb::ChangeLeaseResponse, NodeError>> {
    // A runner that only frees a lease asks for no time, and has no program.
    if change.runner.halts.is_some() || change.runner.lease_ms == 0 {
        return None;
    }
    match change.action {
        pb::change_lease::Action::Release(_) => None,
        // IMPORTANT: after an error such a holder keeps its program running. When it hears that the
        // lease is lost, it kills the program.
        pb::change_lease::Action::Renew(_) => Some(Ok(pb::ChangeLeaseResponse::default())),
        _ => Some(Err(NodeError::Refused(
            "this host runs a release before 0.7.0, which these servers do not support: upgrade \
             dos-cluster on it"
                .into(),
        ))),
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
        if request.get_ref().spares_live_writer {
            let open = OpenWorker::try_from(request.get_ref().clone()).map_err(NodeError::from)?;
            let (workers, call) = (std::slice::from_ref(&open.worker), request.metadata());
            Box::pin(refuse_live(
                &self.context,
                call,
                workers,
                open.journal.as_ref(),
            ))
            .await?;
        }
        propose!(&self.context, request, OpenWorker => WorkerOpened)
    }

    async fn takeover(
        &self,
        request: Request<pb::Takeover>,
    ) -> Result<Response<pb::TakenOver>, Status> {
        let (call, _, takeover) = request.into_parts();
        let until = deadline(&call, self.context.config.request_timeout);
        let takeover = Takeover::try_from(takeover).map_err(NodeError::from)?;
        if !takeover.consent.is_some_and(|it| it.fence_primary) {
            let workers = std::slice::from_ref(&takeover.worker);
            Box::pin(refuse_live(&self.context, &call, workers, None)).await?;
        }
        let command = Command::Takeover(takeover);
        decide_until(&self.context, command, until, |outcome| match outcome {
            Outcome::TakenOver(taken) => Some(taken),
            _ => None,
        })
        .await
        .inspect(|_| self.context.metrics.takeover())
    }

    async fn remove(
        &self,
        request: Request<pb::RemoveWorker>,
    ) -> Result<Response<pb::WorkerRemoved>, Status> {
        propose!(&self.context, request, RemoveWorker => WorkerRemoved)
    }

    async fn change_lease(
        &self,
        request: Request<pb::ChangeLease>,
    ) -> Result<Response<pb::ChangeLeaseResponse>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let change = ChangeLease::try_from(request.into_inner()).map_err(NodeError::from)?;
        let (worker, active) = (change.worker.clone(), self.context.active()?);
        if let Some(answer) = answer_to_old_host(&change) {
            return Ok(Response::new(answer?));
        }
        let mut answer = if change.is_routine() {
            Response::new(active.renewals.change(change, until).await?)
        } else {
            let command = Command::ChangeLease(change);
            decide_until(&self.context, command, until, Outcome::into_lease).await?
        };
        // So a holder hears of a switchover, a rewind or a stop without asking.
        let told = answer.get_mut();
        let state = active.router.group().view().read();
        let found = state.worker(&worker).ok();
        let (lease, volume) = (
            found.and_then(|it| state.lease(it.id)),
            found.and_then(|it| state.volume_of(it)),
        );
        told.rewind = volume.and_then(|(_, it)| Some(it.pending.as_ref()?.rewind.as_ref()?.id));
        told.switchover = lease.and_then(|it| it.copies.as_ref()?.switchover);
        if let Some(control) = lease.and_then(|it| it.control.as_ref()) {
            (told.stopped, told.restart_epoch) = (control.stopped, control.restart_epoch);
        }
        Ok(answer)
    }

    async fn report_usage(
        &self,
        request: Request<pb::ReportUsage>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        decide(
            &self.context,
            request,
            Command::ReportUsage,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    async fn report_repair(
        &self,
        request: Request<pb::ReportRepair>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        decide(
            &self.context,
            request,
            Command::ReportRepair,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    async fn note_deploy(
        &self,
        request: Request<pb::NoteDeploy>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        decide(
            &self.context,
            request,
            Command::NoteDeploy,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    async fn record_deploy(
        &self,
        request: Request<pb::RecordDeploy>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        if let Some(pb::record_deploy::Step::Begin(start)) = &request.get_ref().step
            && !start.bookmark.is_empty()
        {
            let takes_data = self.takes_data(request.get_ref().worker.clone())?;
            takes_data.map_err(NodeError::Refused)?;
        }
        decide(
            &self.context,
            request,
            Command::RecordDeploy,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    async fn control_program(
        &self,
        request: Request<pb::ControlProgram>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        if request.get_ref().restart_epoch > 0 {
            self.check_restart(request.get_ref().worker.clone())?;
        }
        decide(
            &self.context,
            request,
            Command::ControlProgram,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    async fn report_copy(
        &self,
        request: Request<pb::ReportCopy>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        // The holder could not send its last changes, and nobody would have a mount in which to remove files.
        if let Some(pb::report_copy::Report::Switchover(step)) = request.get_ref().report
            && step.stage() != pb::SwitchoverStage::Cancelled
        {
            let takes_data = self.takes_data(request.get_ref().worker.clone())?;
            takes_data.map_err(|why| {
                NodeError::Refused(format!(
                    "nothing was stopped, because a switchover needs room in the cluster for the \
                     program's last writes: {why}"
                ))
            })?;
        }
        decide(
            &self.context,
            request,
            Command::ReportCopy,
            Outcome::into_recorded,
        )
        .await?;
        Ok(Response::new(pb::ReportCopyResponse {}))
    }

    async fn stat(
        &self,
        request: Request<pb::WorkerRef>,
    ) -> Result<Response<pb::WorkerStat>, Status> {
        let (call, _, worker) = request.into_parts();
        let worker = worker_from_pb(Some(worker)).map_err(NodeError::from)?;
        let (view, _) = reads::view(&self.context, &call, None).await?;
        let (now, state) = (self.context.now(), view.read());
        let worker = state.worker(&worker).map_err(NodeError::from)?;
        Ok(Response::new(worker_stat(&state, worker, now)))
    }

    async fn locate(
        &self,
        request: Request<pb::LocateRequest>,
    ) -> Result<Response<pb::LocateResponse>, Status> {
        let (call, _, request) = request.into_parts();
        let worker = worker_from_pb(request.worker).map_err(NodeError::from)?;
        let (view, _) = reads::view(&self.context, &call, None).await?;
        let date = self.context.active()?.router.group().date();
        let state = view.read();
        let worker = state.worker(&worker).map_err(NodeError::from)?;
        let (now_unix_ms, clocks_differ_ms) = date.unwrap_or((time::unix_millis(), 0));
        let found =
            history::stat::locate(&state, worker, request.unix_ms, now_unix_ms).unwrap_or_default();
        Ok(Response::new(pb::LocateResponse {
            now_unix_ms,
            clocks_differ_ms,
            archive_command: history::stat::archive_command(&self.context.config, &worker.name),
            ..found
        }))
    }

    async fn locate_times(
        &self,
        request: Request<pb::LocateTimesRequest>,
    ) -> Result<Response<pb::LocateTimesResponse>, Status> {
        let (call, _, request) = request.into_parts();
        let worker = worker_from_pb(request.worker).map_err(NodeError::from)?;
        if request.positions.len() > POSITIONS_MAX {
            return Err(NodeError::Refused(format!(
                "a request may contain at most {POSITIONS_MAX} positions"
            ))
            .into());
        }
        let (view, _) = reads::view(&self.context, &call, None).await?;
        let state = view.read();
        let volume = state.volume_of(state.worker(&worker).map_err(NodeError::from)?);
        let time = |at: &u64| Some(volume?.1.marks.reaching(Offset(*at))?.unix_ms);
        let unix_ms = request
            .positions
            .iter()
            .map(|at| time(at).unwrap_or(0))
            .collect();
        Ok(Response::new(pb::LocateTimesResponse { unix_ms }))
    }

    async fn bookmark(
        &self,
        request: Request<pb::ChangeTimeline>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        if let Some(Change::AddBookmark(_)) = request.get_ref().change {
            let takes_data = self.takes_data(request.get_ref().worker.clone())?;
            takes_data.map_err(NodeError::Refused)?;
        }
        self.change_timeline(request, |it| {
            matches!(it, Change::AddBookmark(_) | Change::RemoveBookmark(_))
        })
        .await
    }

    async fn report_space(
        &self,
        request: Request<pb::ChangeTimeline>,
    ) -> Result<Response<pb::ReportCopyResponse>, Status> {
        self.change_timeline(request, |it| matches!(it, Change::HostSpace(_)))
            .await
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
        propose!(&self.context, request, SetEndpoint => EndpointSet)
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
