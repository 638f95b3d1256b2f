//! Calls about a job as a whole: its rollbacks and savepoints.

use super::{
    Client, ClientError, Consent, Floor, TakeoverOptions,
    call::{NodeCall, stub},
    calls::{awaits_gateway, bad_answer, unary},
};
use crate::{
    codec::wire::{checkpoint_id_from_pb, checkpoint_id_to_pb},
    domain::limits::WRITER_WATCH_MAX,
    domain::wire::Field,
    domain::{
        CheckpointId, ClusterVersion, Epoch, JobName, RestorePoint, TakenOver, WorkerName,
        WorkerRef,
    },
    env::{rng, time},
    pb::{self, change_job::Step, jobs_client::JobsClient},
};

/// Options of [`Client::roll_back_job`]. Without a checkpoint or a savepoint, the job goes back to
/// its recovery line.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RollbackOptions {
    /// Go back to this checkpoint.
    pub checkpoint: Option<CheckpointId>,
    /// Go back to the savepoint of this name.
    pub savepoint: Option<String>,
    /// If the job has never completed a checkpoint, empty all its journals instead of refusing.
    pub allow_empty: bool,
    /// The rollback epoch that has failed. If a rollback has ended it already, nothing changes.
    pub failed_rollback_epoch: Option<u64>,
    /// The worker that asks. If it was not restored since the last rollback, nothing changes.
    pub worker: Option<WorkerName>,
    /// What the rollback may discard. A rollback to the recovery line needs no consent.
    pub consent: Consent,
    /// Only tell what would happen.
    pub dry_run: bool,
    /// Who rolls the job back, as free text. The fenced workers are told.
    pub by: String,
    /// Refuse the rollback if one of its workers is alive, for a caller that will replace them all.
    pub(crate) spares_live_workers: bool,
}

impl Client {
    /// Fences all workers of a job at one checkpoint, with one replicated command. Returns that
    /// checkpoint, its workers, and the rollback epoch for the next checkpoints. Each host then
    /// [restores](Client::restore_after_rollback) its own worker. A removed job comes back.
    ///
    /// Until a worker resumes, all callers get the same rollback. A caller that sets
    /// [`RollbackOptions::worker`] also gets it after the other workers have resumed.
    ///
    /// # Errors
    /// `Rejected` with `NoRecoveryLine` or `UnknownCheckpoint`, or if the rollback needs more
    /// [consent](RollbackOptions::consent); `Failed` without effect if a savepoint is in the way;
    /// or as any call.
    pub async fn roll_back_job(
        &self,
        job: &JobName,
        options: RollbackOptions,
    ) -> Result<pb::RollBackResponse, ClientError> {
        let mut target = pb::RollbackTarget {
            checkpoint: options.checkpoint.map(checkpoint_id_to_pb),
            savepoint: options.savepoint,
            allow_empty: options.allow_empty,
            failed_rollback_epoch: options.failed_rollback_epoch,
            worker: options.worker.map(|it| it.to_string()),
            consent: Some(options.consent.into()),
        };
        let request = |target, dry_run| pb::RollBackRequest {
            job: job.to_string(),
            target: Some(target),
            by: options.by.clone(),
            dry_run,
            spares_live_workers: options.spares_live_workers,
        };
        let planned = self.send_rollback(request(target.clone(), true)).await?;
        if options.dry_run || planned.is_done {
            return Ok(planned);
        }

        // With the epoch in it, an attempt that arrives late does not end the next run.
        target
            .failed_rollback_epoch
            .get_or_insert(planned.rollback_epoch.saturating_sub(1));
        self.send_rollback(request(target, false)).await
    }

    async fn send_rollback(
        &self,
        request: pb::RollBackRequest,
    ) -> Result<pb::RollBackResponse, ClientError> {
        let began = time::Instant::now();
        loop {
            let mut plan = self.plan(format!("roll back job {}", request.job), true);
            if request.spares_live_workers {
                plan.attempt_timeout += WRITER_WATCH_MAX;
            }
            let request = request.clone();
            match unary!(self, plan, JobsClient.roll_back(request)) {
                Err(error) if awaits_gateway(&error, began).await => {}
                answer => return Ok(answer?.0),
            }
        }
    }

    /// Returns a job's savepoints and its last rollback.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn job_details(&self, job: &JobName) -> Result<pb::JobDetailsResponse, ClientError> {
        self.version_for(job).await?;
        let plan = self.plan_read(format!("read job {job}"), Floor::Linearizable);
        let request = pb::JobDetailsRequest {
            job: job.to_string(),
        };
        Ok(unary!(self, plan, JobsClient.stat(request))?.0)
    }

    /// The cluster's version, as a caller with access to one job can read it. Refuses servers that are too old.
    pub(crate) async fn version_for(&self, job: &JobName) -> Result<ClusterVersion, ClientError> {
        let line = self.line(job, Floor::Linearizable).await?;
        let version = ClusterVersion(line.cluster_version);
        if version < ClusterVersion::OLDEST_SERVED {
            return Err(ClientError::Refused {
                what: format!("use job {job}"),
                why: "the servers run a release before 0.7.0, which this client does not support: upgrade them first".into(),
            });
        }
        Ok(version)
    }

    /// The restore point of a worker after a rollback. Refuses a rollback that is known to be over.
    pub(crate) async fn rollback_point(
        &self,
        worker: &WorkerRef,
        rollback_epoch: u64,
    ) -> Result<RestorePoint, ClientError> {
        let (job, name) = (&worker.job, worker.worker.to_string());
        let last = self.job_details(job).await?.rollback;
        let line = self.line(job, Floor::Linearizable).await?.line;
        let why = match last {
            None => "the job has had no rollback".into(),
            Some(last) if last.rollback_epoch != rollback_epoch => {
                format!("the job's last rollback is number {}", last.rollback_epoch)
            }
            Some(last) if !last.workers.contains(&name) => {
                format!(
                    "that rollback includes only these workers: {}",
                    last.workers.join(", ")
                )
            }
            Some(last) if line != last.checkpoint && !last.waiting_workers.contains(&name) => {
                "that rollback is over, and the recovery line has moved since".into()
            }
            Some(last) => {
                let checkpoint = checkpoint_id_from_pb(last.checkpoint);
                return Ok(checkpoint.map_or(RestorePoint::Latest, RestorePoint::Checkpoint));
            }
        };
        Err(ClientError::Refused {
            what: format!("restore worker {worker} for rollback {rollback_epoch}"),
            why: format!(
                "{why}. Nothing was changed. To run the worker on this host, start a new rollback \
                 with `dos-cluster job rollback {job} --worker {name}`"
            ),
        })
    }

    /// Takes a worker over at the checkpoint of a rollback, unless that rollback is over.
    pub(in crate::client) async fn join_rollback(
        &self,
        worker: &WorkerRef,
        rollback_epoch: u64,
        options: TakeoverOptions,
    ) -> Result<TakenOver, ClientError> {
        let what = format!("restore worker {worker} for rollback {rollback_epoch}");
        let plan = self.plan(what.clone(), options.expected_epoch.is_some());
        let join = pb::JoinRollback {
            worker: worker.to_pb(),
            rollback_epoch,
            expected_epoch: options.expected_epoch.to_pb(),
            by: options.by,
            at_unix_ms: 0,
            endpoint: options.endpoint.to_pb(),
        };
        let (taken, node) = unary!(self, plan, JobsClient.join_rollback(join))?;
        TakenOver::try_from(taken).map_err(|error| bad_answer(what, node, &error))
    }

    /// Says whether the job's workers are independent: none uses results of another. Each of such
    /// workers can be restored at a checkpoint alone.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn set_independent(&self, job: &JobName, is: bool) -> Result<(), ClientError> {
        let what = format!("set whether the workers of job {job} are independent");
        let request = change(job, 0, Step::Independent(is));
        self.change_job(&what, request).await.map(drop)
    }

    /// Stops a job until [`Client::start_job`]: fences its workers, and tells its programs under
    /// `run` to end. No data changes. `by` says who asks, as free text.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn stop_job(&self, job: &JobName, by: &str) -> Result<(), ClientError> {
        self.set_stopped(job, true, by).await
    }

    /// Lets a stopped job go on, and starts all its programs under `run`.
    ///
    /// # Errors
    /// `Rejected` with `UnknownJob`; or as any call.
    pub async fn start_job(&self, job: &JobName, by: &str) -> Result<(), ClientError> {
        self.set_stopped(job, false, by).await
    }

    async fn set_stopped(&self, job: &JobName, is: bool, by: &str) -> Result<(), ClientError> {
        let what = format!("{} job {job}", if is { "stop" } else { "start" });
        self.version_for(job).await?;
        let mut request = change(job, 0, Step::Stopped(is));
        request.by = by.into();
        self.change_job(&what, request).await.map(drop)
    }

    /// Registers all members of a job, or none. Refuses a job that has other members.
    pub(super) async fn declare_members(
        &self,
        job: &JobName,
        members: impl Iterator<Item = &WorkerName>,
    ) -> Result<(), ClientError> {
        let names = members.map(WorkerName::to_string).collect();
        let request = change(job, 0, Step::Members(pb::MemberNames { names }));
        let what = format!("resume job {job}");
        self.change_job(&what, request).await.map(drop)
    }

    /// Records that the job's workers resume through this library.
    pub(super) async fn note_resumes_itself(&self, job: &JobName) -> Result<(), ClientError> {
        let request = change(job, 0, Step::ResumesItself(true));
        let what = format!("resume job {job}");
        self.change_job(&what, request).await.map(drop)
    }

    /// Records that a worker has ended on purpose, unless it has another epoch by now.
    pub(super) async fn note_finished(
        &self,
        worker: &WorkerRef,
        epoch: Epoch,
    ) -> Result<(), ClientError> {
        let finished = pb::FinishedWorker {
            name: worker.worker.to_string(),
            epoch: epoch.0,
        };
        let request = change(&worker.job, 0, Step::Finished(finished));
        let what = format!("record the end of worker {worker}");
        self.change_job(&what, request).await.map(drop)
    }

    pub(crate) async fn events(
        &self,
        request: &pb::ListEventsRequest,
    ) -> Result<pb::ListEventsResponse, ClientError> {
        let plan = self.plan("list the events", true);
        Ok(unary!(self, plan, JobsClient.events(request.clone()))?.0)
    }

    /// Names the job's recovery line, or the files that all its workers of `run` have now. The
    /// cluster keeps that state until the savepoint is removed.
    ///
    /// # Errors
    /// `Rejected` with `NoRecoveryLine`; `Failed` without effect if the name is taken, or the job
    /// has both kinds of workers; or as any call.
    pub async fn add_savepoint(
        &self,
        job: &JobName,
        name: &str,
    ) -> Result<pb::SavepointStat, ClientError> {
        let what = format!("bookmark job {job} as {name}");
        let step = Step::AddSavepoint(name.into());
        let details = self
            .change_job(&what, change(job, rng::u64(), step))
            .await?;
        find_savepoint(details, name, &what)
    }

    /// Removes a savepoint, and returns it.
    ///
    /// # Errors
    /// `Refused` if there is none of that name; or as any call.
    pub async fn remove_savepoint(
        &self,
        job: &JobName,
        name: &str,
    ) -> Result<pb::SavepointStat, ClientError> {
        let what = format!("remove savepoint {name} of job {job}");
        let old = find_savepoint(self.job_details(job).await?, name, &what)?;
        self.change_job(
            &what,
            change(job, old.id, Step::RemoveSavepoint(name.into())),
        )
        .await?;
        Ok(old)
    }

    pub(crate) async fn step_rewind(
        &self,
        job: &JobName,
        id: u64,
        step: pb::RewindStep,
        by: String,
    ) -> Result<pb::JobDetailsResponse, ClientError> {
        let request = pb::ChangeJob {
            by,
            ..change(job, id, Step::Rewind(step.into()))
        };
        self.change_job(&format!("rewind job {job}"), request).await
    }

    pub(crate) async fn archive_run_only(
        &self,
        job: &JobName,
        only: bool,
    ) -> Result<(), ClientError> {
        let plan = self.plan(format!("set what is archived of job {job}"), true);
        let request = change(job, 0, Step::ArchiveRunOnly(only));
        unary!(self, plan, JobsClient.administer(request)).map(drop)
    }

    /// Retires all workers. It is not repeated, because the job may have been restored by then.
    pub(crate) async fn retire_job(&self, job: &JobName, by: String) -> Result<(), ClientError> {
        let plan = self.plan(format!("remove job {job}"), false);
        let request = pb::ChangeJob {
            by,
            ..change(job, 0, Step::Retire(true))
        };
        unary!(self, plan, JobsClient.administer(request)).map(drop)
    }

    async fn change_job(
        &self,
        what: &str,
        request: pb::ChangeJob,
    ) -> Result<pb::JobDetailsResponse, ClientError> {
        let plan = self.plan(what, true);
        Ok(unary!(self, plan, JobsClient.change(request))?.0)
    }
}

fn change(job: &JobName, id: u64, step: Step) -> pb::ChangeJob {
    pb::ChangeJob {
        job: job.to_string(),
        id,
        step: Some(step),
        ..pb::ChangeJob::default()
    }
}

pub(crate) fn find_savepoint(
    details: pb::JobDetailsResponse,
    name: &str,
    what: &str,
) -> Result<pb::SavepointStat, ClientError> {
    let found = details.savepoints.into_iter().find(|it| it.name == name);
    found.ok_or_else(|| ClientError::Refused {
        what: what.into(),
        why: format!("the job has no savepoint {name}; `dos-cluster job bookmark --list` shows its savepoints"),
    })
}
