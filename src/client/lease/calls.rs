//! Calls about leases. They are hedged: a lease is too short to wait for a member whose host has vanished.

use std::{collections::VecDeque, future::Future, time::Duration};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};

use crate::{
    client::{
        Client, ClientError,
        call::{NodeCall, Plan, stub},
        calls::unary,
        retry::Backoff,
    },
    codec::wire::worker_to_pb,
    domain::{Epoch, Rejected, WorkerRef},
    env::{rng, time},
    pb::{self, change_lease::Action, workers_client::WorkersClient},
};

/// How long an answer may take before the next member is asked, too: the bounds of the first wait and of later ones.
const HEDGE_AFTER: (Duration, Duration) = (Duration::from_millis(400), Duration::from_secs(1));

impl Client {
    /// Frees the lease of a worker of `dos-cluster run` whose holder is lost, so that the next `run` starts at once. Returns false, and
    /// changes nothing, if the lease no longer has this `revision`, which [`list_workers`](Self::list_workers) reports. Revision 0
    /// registers a new worker for `run`. `by` says who does it, as free text.
    ///
    /// Wait until the revision has [stood still](super::Silences) for long enough, or else know that the holder's `run` is gone.
    /// Otherwise its program may still run beside the next one, although the files are safe from it.
    ///
    /// # Errors
    /// `Rejected` with `UnknownWorker`; or as any call.
    pub async fn free_lease(
        &self,
        worker: &WorkerRef,
        revision: u64,
        by: &str,
    ) -> Result<bool, ClientError> {
        // If the release is lost, a lease without a duration delays nobody.
        let runner = pb::Runner {
            id: rng::u64(),
            host: by.to_owned(),
            ..pb::Runner::default()
        };
        let within = self.options().timeout;
        let holds = self
            .change_lease(worker, &runner, (Action::Acquire(revision), None), within)
            .await?
            .holds;
        if holds {
            self.change_lease(worker, &runner, (Action::Release(true), None), within)
                .await?;
        }
        Ok(holds)
    }

    /// Changes a lease.
    pub(crate) async fn change_lease(
        &self,
        worker: &WorkerRef,
        runner: &pb::Runner,
        (action, epoch): (Action, Option<Epoch>),
        within: Duration,
    ) -> Result<pb::ChangeLeaseResponse, ClientError> {
        let what = format!("change the lease of worker {worker}");
        let change = &pb::ChangeLease {
            worker: Some(worker_to_pb(worker)),
            runner: Some(runner.clone()),
            action: Some(action),
            epoch: epoch.map(|it| it.0),
        };
        let call =
            |plan| async move { unary!(self, plan, WorkersClient.change_lease(change.clone())) };
        Ok(self
            .hedged(
                Plan {
                    timeout: within,
                    ..self.plan(what, true)
                },
                call,
            )
            .await?
            .0)
    }

    /// Says something about a host's copy of a worker, or about its program.
    pub(crate) async fn report_copy(
        &self,
        worker: &WorkerRef,
        host: &str,
        report: pb::report_copy::Report,
    ) -> Result<(), ClientError> {
        let report = &pb::ReportCopy {
            worker: Some(worker_to_pb(worker)),
            host: host.to_owned(),
            at_unix_ms: 0,
            report: Some(report),
        };
        let call =
            |plan| async move { unary!(self, plan, WorkersClient.report_copy(report.clone())) };
        self.hedged(self.plan(format!("report on worker {worker}"), true), call)
            .await
            .map(drop)
    }

    /// Stops, starts or restarts a program. This is not hedged, because a late copy would undo the operator's next step.
    pub(crate) async fn control_program(
        &self,
        worker: &WorkerRef,
        request: pb::ControlProgram,
        verb: &str,
    ) -> Result<(), ClientError> {
        let plan = self.plan(format!("{verb} worker {worker}"), true);
        unary!(self, plan, WorkersClient.control_program(request)).map(drop)
    }

    pub(crate) async fn report_usage(
        &self,
        worker: &WorkerRef,
        usage: pb::FileUsage,
    ) -> Result<(), ClientError> {
        let plan = self.plan("report whether the program uses its files", true);
        let request = pb::ReportUsage {
            worker: Some(worker_to_pb(worker)),
            usage: Some(usage),
        };
        unary!(self, plan, WorkersClient.report_usage(request)).map(drop)
    }

    pub(crate) async fn report_repair(
        &self,
        worker: &WorkerRef,
        repair: pb::RepairStat,
    ) -> Result<(), ClientError> {
        let plan = self.plan("report the resync of this host's copy", true);
        let request = pb::ReportRepair {
            worker: Some(worker_to_pb(worker)),
            repair: Some(repair),
        };
        unary!(self, plan, WorkersClient.report_repair(request)).map(drop)
    }

    /// Notes a runner's deploy, or else the current one.
    pub(crate) async fn note_deploy(
        &self,
        worker: &WorkerRef,
        runner: Option<u64>,
        deploy: Option<pb::Deploy>,
    ) -> Result<(), ClientError> {
        let plan = self.plan(format!("note a deploy of worker {worker}"), true);
        let request = pb::NoteDeploy {
            worker: Some(worker_to_pb(worker)),
            runner,
            deploy,
        };
        unary!(self, plan, WorkersClient.note_deploy(request)).map(drop)
    }

    /// A worker with its lease; `None` if it is not known.
    pub(crate) async fn stat_worker(
        &self,
        worker: &WorkerRef,
    ) -> Result<Option<pb::WorkerStat>, ClientError> {
        Ok(self.find_worker(worker).await?.map(|(stat, _)| stat))
    }

    /// The same, with the address that has answered.
    pub(super) async fn find_worker(
        &self,
        worker: &WorkerRef,
    ) -> Result<Option<(pb::WorkerStat, String)>, ClientError> {
        let call =
            |plan| async move { unary!(self, plan, WorkersClient.stat(worker_to_pb(worker))) };
        let stat = self
            .hedged(
                self.plan(format!("read the lease of worker {worker}"), true),
                call,
            )
            .await;
        match stat.as_ref().map_err(ClientError::rejected) {
            Err(Some(Rejected::UnknownJob { .. } | Rejected::UnknownWorker { .. })) => Ok(None),
            _ => stat.map(Some),
        }
    }

    /// The id of the cluster that has answered last.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.choice().cluster()
    }

    /// Finds the leader anew, so that the next call does not wait for one that has vanished.
    pub(crate) async fn find_leader(&self) {
        self.refresh().await;
    }

    /// Makes an ordinary call, and while it takes long the same at one member after the other. The first decision counts. No member
    /// is asked again before it has failed: that would overload a cluster which is only busy.
    async fn hedged<T, A>(
        &self,
        plan: Plan,
        call: impl Fn(Plan) -> A,
    ) -> Result<(T, String), ClientError>
    where
        A: Future<Output = Result<(T, String), ClientError>>,
    {
        // Where all answers are slow, asking more members would only make them slower.
        let (began, [older, last]) = (time::Instant::now(), *self.inner.hedged_took.lock());
        let first_pause = (4 * older.min(last))
            .min(plan.attempt_timeout)
            .max(HEDGE_AFTER.0);
        let mut pauses = Backoff::new(first_pause, first_pause.max(HEDGE_AFTER.1));
        // The first of them gets the ordinary call.
        let mut members = VecDeque::from(self.directory().candidates());
        members.rotate_left(members.len().min(1));
        let (mut first, mut others) = (Box::pin(call(plan.clone())), FuturesUnordered::new());
        let answer = loop {
            tokio::select! {
                biased;
                answer = &mut first => break answer,
                Some((member, answer)) = others.next() => match answer {
                    Ok(_) | Err(ClientError::Rejected { .. }) => break answer,
                    Err(_) => members.push_back(member),
                },
                () = time::sleep(pauses.pause()) => others.extend(members.pop_front().map(|member| {
                    let only = vec![member.clone()];
                    call(Plan { only, timeout: plan.attempt_timeout, ..plan.clone() }).map(|answer| (member, answer))
                })),
            }
        };
        answer.inspect(|_| *self.inner.hedged_took.lock() = [last, began.elapsed()])
    }
}
