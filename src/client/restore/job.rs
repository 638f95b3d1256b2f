//! Restores all workers of a job together: every one is fenced and cut before the first one is restored.

use std::path::PathBuf;

use super::{
    legacy::Others,
    listed::PlannedJournal,
    native::Native,
    options::{OnProgress, Restore, RestoreOptions},
    pipeline::Checked,
    plan::RestorePlan,
    removal,
    report::RestoreReport,
    strategy::{Found, Goal, Strategy},
    takeover,
    volume::Volume,
};
use crate::{
    client::{Client, ClientError, Consent, Floor, RollbackOptions},
    codec::wire,
    domain::{Epoch, JobName, Offset, RestorePoint, WorkerName, WorkerRef},
    env::tls::Role,
    pb,
};

/// Which job to restore, and where to.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct JobRestoreOptions {
    /// The job.
    pub job: JobName,
    /// The directory for the files. Legacy workers share it; any other gets the directory `to/WORKER`.
    pub to: PathBuf,
    /// The state to restore; only the recovery line is the same for all workers.
    pub point: RestorePoint,
    /// Restore the savepoint of this name. `point` must be that savepoint's checkpoint.
    pub(crate) savepoint: Option<String>,
    /// As in [`RestoreOptions::from`].
    pub from: Option<String>,
    /// As in [`RestoreOptions::force`].
    pub force: bool,
    /// As in [`RestoreOptions::map`].
    pub map: Vec<(String, String)>,
    /// As in [`RestoreOptions::prefix`].
    pub prefix: Option<String>,
    /// As in [`RestoreOptions::native`].
    pub native: bool,
    /// As in [`RestoreOptions::nearest`].
    pub nearest: bool,
    /// As in [`RestoreOptions::by`].
    pub by: String,
    /// As in [`RollbackOptions::allow_empty`].
    pub allow_empty: bool,
    /// Leave out the job's workers of `dos-cluster run`. Without this, a job that has one is refused.
    pub skip_run_workers: bool,
    /// As in [`RollbackOptions::consent`].
    pub consent: Consent,
}

impl JobRestoreOptions {
    /// The defaults: the recovery line of `job`, into `to`, without force.
    #[must_use]
    pub fn new(job: JobName, to: impl Into<PathBuf>, by: impl Into<String>) -> Self {
        Self {
            job,
            to: to.into(),
            point: RestorePoint::Line,
            savepoint: None,
            from: None,
            force: false,
            map: Vec::new(),
            prefix: None,
            native: false,
            nearest: false,
            by: by.into(),
            allow_empty: false,
            skip_run_workers: false,
            consent: Consent::default(),
        }
    }

    fn rollback(&self) -> RollbackOptions {
        RollbackOptions {
            checkpoint: match self.point {
                RestorePoint::Checkpoint(id) if self.savepoint.is_none() => Some(id),
                _ => None,
            },
            savepoint: self.savepoint.clone(),
            allow_empty: self.allow_empty,
            consent: self.consent,
            by: self.by.clone(),
            spares_live_workers: !self.consent.fence_primary,
            ..RollbackOptions::default()
        }
    }

    /// Takes the checkpoint of a rollback as the restore point, and returns its workers.
    fn follow(&mut self, rollback: &pb::RollBackResponse) -> Vec<WorkerRef> {
        let checkpoint = wire::checkpoint_id_from_pb(rollback.checkpoint);
        self.point = checkpoint.map_or(RestorePoint::Latest, RestorePoint::Checkpoint);
        self.named(&rollback.workers)
    }

    fn named(&self, workers: &[String]) -> Vec<WorkerRef> {
        let names = workers.iter().flat_map(|it| WorkerName::new(it));
        names
            .map(|worker| WorkerRef {
                job: self.job.clone(),
                worker,
            })
            .collect()
    }

    /// The options for one of the workers.
    fn of(&self, worker: &WorkerRef) -> RestoreOptions {
        RestoreOptions {
            point: self.point,
            from: self.from.clone(),
            force: self.force,
            map: self.map.clone(),
            prefix: self.prefix.clone(),
            native: self.native,
            // The job's other workers go back too.
            consent: Consent {
                alone: true,
                ..self.consent
            },
            nearest: self.nearest,
            ..RestoreOptions::new(worker.clone(), &self.to, &self.by)
        }
    }
}

impl Client {
    /// Restores one worker after [a rollback](Client::roll_back_job), at that rollback's checkpoint
    /// instead of `options.point`. The call may be repeated until the worker writes again.
    ///
    /// # Errors
    /// `Refused` or `Failed`, without effect, if the job was rolled back again or the worker has
    /// resumed. So a late restore discards nothing. Or as [`Client::restore`].
    pub async fn restore_after_rollback(
        &self,
        mut options: RestoreOptions,
        rollback_epoch: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, ClientError> {
        options.point = self.rollback_point(&options.worker, rollback_epoch).await?;
        let mut restore = Restore::new(self, options, on_progress).await?;
        restore.rollback_epoch = Some(rollback_epoch);
        let mut found = Found::find(self, &restore.options, Goal::Worker).await?;
        found
            .preflight(self, &restore.options, Others::RollBack)
            .await?;
        Box::pin(self.restore_found(restore, found)).await
    }

    /// Restores all workers of a job, so that they continue from one consistent state. Stop all of them first. Once nothing speaks
    /// against any of the restores, it [rolls the job back](Client::roll_back_job). Then it restores the
    /// workers that the checkpoint consists of, one after the other, as [`Client::restore`] does.
    ///
    /// # Errors
    /// As [`Client::restore`]. Once the first worker is taken over, the error is `AfterTakeover`, and the whole restore must be
    /// repeated, with `force` if some workers are in place.
    pub async fn restore_job(
        &self,
        options: JobRestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<Vec<(WorkerRef, RestoreReport)>, ClientError> {
        Box::pin(self.roll_back_and_restore(options, on_progress, &mut None)).await
    }

    /// The same, which sets `rollback` once that is carried out, even if a restore then fails.
    pub(crate) async fn roll_back_and_restore(
        &self,
        mut options: JobRestoreOptions,
        on_progress: OnProgress<'_>,
        rollback: &mut Option<pb::RollBackResponse>,
    ) -> Result<Vec<(WorkerRef, RestoreReport)>, ClientError> {
        let (mut workers, planned) = self.choose_workers(&mut options).await?;
        let mut checked = self.check_all(&workers, &options, on_progress).await?;

        // The worker and the epoch that a later failure names as fenced.
        let mut fenced = None;
        let after = |fenced: &Option<(WorkerRef, Epoch)>, error| match fenced {
            Some((worker, epoch)) => takeover::after(worker, *epoch, error),
            None => error,
        };
        if let Some(((asked, planned), first)) = planned.zip(workers.first().cloned()) {
            let (before, _) = takeover::current(self, &first).await?;
            let done = rollback.insert(self.roll_back_job(&options.job, asked).await?);
            workers = options.follow(done);
            let now = takeover::current(self, &first).await;
            let (now, _) = now.map_err(|error| takeover::after(&first, before, error))?;
            fenced = Some((first, now));

            // Workers that still ran may have moved the line since the checks.
            if (done.checkpoint, &done.workers) != (planned.checkpoint, &planned.workers) {
                checked.clear();
                let again = self.check_all(&workers, &options, on_progress).await;
                checked = again.map_err(|error| after(&fenced, error))?;
            }
            for (one, _) in &mut checked {
                one.follow_rollback(done.rollback_epoch);
            }
        }

        let mut taken = Vec::new();
        for (worker, (one, tails)) in workers.iter().zip(&checked) {
            let mut now = one
                .take_over()
                .await
                .map_err(|error| after(&fenced, error))?;
            // The report also names the bytes that the rollback has cut off.
            for before in tails {
                if now
                    .journals
                    .get(&before.name)
                    .is_some_and(|it| it.2.0 < before.bytes)
                {
                    now.cut
                        .entry(before.name.clone())
                        .or_insert(Offset(before.bytes));
                }
            }
            fenced = Some((worker.clone(), now.epoch));
            taken.push((worker.clone(), now));
        }

        let mut reports = Vec::new();
        for ((one, _), (worker, taken)) in checked.into_iter().zip(taken) {
            reports.push((worker, Box::pin(one.finish(taken)).await?));
        }
        Ok(reports)
    }

    /// Checks that all workers can be restored. Returns each with its journals as they are now.
    async fn check_all<'a>(
        &'a self,
        workers: &[WorkerRef],
        options: &JobRestoreOptions,
        on_progress: OnProgress<'a>,
    ) -> Result<Vec<(Checked<'a>, Vec<PlannedJournal>)>, ClientError> {
        let (mut checked, mut journals) = (Vec::new(), Vec::new());
        for worker in workers {
            let (options, found) = self
                .find_of_job(worker, options, checked.is_empty())
                .await?;
            let restore = Restore::new(self, options, on_progress).await?;
            journals.push(found.journals.clone());
            checked.push(Checked::new(restore, found).await?);
        }
        Checked::try_out(self, &checked).await?;
        Ok(checked.into_iter().zip(journals).collect())
    }

    /// Chooses the workers and the checkpoint, and has the servers plan the rollback. The latest
    /// bytes need no rollback. Where the servers cannot make one, the takeovers do the cutting.
    async fn choose_workers(
        &self,
        options: &mut JobRestoreOptions,
    ) -> Result<
        (
            Vec<WorkerRef>,
            Option<(RollbackOptions, pb::RollBackResponse)>,
        ),
        ClientError,
    > {
        let job = &options.job.clone();
        let mut listed = self
            .list_workers(Some(job), Floor::Linearizable)
            .await?
            .workers;
        options.refuse_run_workers(&listed)?;
        listed.retain(|it| !it.is_program());
        if listed.is_empty() {
            return Ok((Vec::new(), None));
        }

        if options.point == RestorePoint::Line && !options.native {
            self.refuse_held_line(job).await?;
        }

        let details = self.job_details(job).await?;
        let is_removed = listed.iter().all(|it| it.retired_at_unix_ms.is_some());
        let is_at_removed_line = is_removed && options.point == RestorePoint::Line;
        let mut workers = match details.workers.is_empty() {
            true => removal::last_workers(listed.clone(), is_at_removed_line),
            false => options.named(&details.workers),
        };
        // Mirrors and plain writers have latest bytes too, but no checkpoints.
        if options.point == RestorePoint::Latest && !details.workers.is_empty() {
            let mut others = listed.clone();
            others.retain(|it| !it.worker_kind().is_member());
            others.retain(|it| is_removed || it.retired_at_unix_ms.is_none());
            workers.extend(removal::last_workers(others, false));
        }
        self.refuse_other_workers(job, &workers)?;

        let asked = options.rollback();
        let is_recorded = !is_removed || !details.workers.is_empty() || asked.savepoint.is_some();
        if is_recorded && options.point != RestorePoint::Latest && self.only_worker().is_none() {
            let dry = RollbackOptions {
                dry_run: true,
                ..asked.clone()
            };
            let planned = self.roll_back_job(job, dry).await?;
            return Ok((options.follow(&planned), Some((asked, planned))));
        }
        if is_at_removed_line {
            let common = removal::newest_of_all(self, job, &workers).await?;
            options.point = RestorePoint::Checkpoint(common);
            // The servers do not know that this checkpoint was the job's recovery line.
            options.consent.discard = true;
        }
        options
            .refuse_removed_workers(self, &listed, &workers)
            .await?;
        Ok((workers, None))
    }

    /// The worker of a certificate for a single worker. Such a certificate can restore a job of one
    /// worker, but not roll it back.
    pub(in crate::client) fn only_worker(&self) -> Option<WorkerName> {
        match self.dialer().credentials.as_ref()?.in_use().subject.role {
            Role::Writer(_, only) => only,
            _ => None,
        }
    }

    /// The servers would refuse the other workers only after this client's own worker is fenced.
    fn refuse_other_workers(
        &self,
        job: &JobName,
        workers: &[WorkerRef],
    ) -> Result<(), ClientError> {
        match self.only_worker() {
            Some(only) if workers.iter().any(|it| it.worker != only) => Err(ClientError::Refused {
                what: format!("restore job {job}"),
                why: format!(
                    "the certificate is for worker {only} alone; restoring the whole job needs a \
                     certificate with the role `writer` for all of {job}, or with the role \
                     `admin`"
                ),
            }),
            _ => Ok(()),
        }
    }

    /// Plans what [`Client::restore_job`] would do with these options, and changes nothing, as [`Client::plan_restore`] does.
    ///
    /// # Errors
    /// As [`Client::plan_restore`].
    pub async fn plan_restore_job(
        &self,
        options: JobRestoreOptions,
    ) -> Result<Vec<(WorkerRef, RestorePlan)>, ClientError> {
        Ok(Box::pin(self.plan_with_rollback(options)).await?.0)
    }

    pub(crate) async fn plan_with_rollback(
        &self,
        mut options: JobRestoreOptions,
    ) -> Result<(Vec<(WorkerRef, RestorePlan)>, Option<pb::RollBackResponse>), ClientError> {
        let (workers, rollback) = self.choose_workers(&mut options).await?;
        let mut plans = Vec::new();
        for worker in workers {
            let (options, found) = self
                .find_of_job(&worker, &options, plans.is_empty())
                .await?;
            plans.push((worker, self.plan_found(&options, found).await?));
        }
        Ok((plans, rollback.map(|(_, planned)| planned)))
    }

    /// Finds one of the workers, and its own options. The first one gets the warnings about the job.
    async fn find_of_job(
        &self,
        worker: &WorkerRef,
        options: &JobRestoreOptions,
        is_first: bool,
    ) -> Result<(RestoreOptions, Found), ClientError> {
        let mut options = options.of(worker);
        let mut found = Found::find(self, &options, Goal::Worker).await?;
        let others = if is_first {
            Others::RollBack
        } else {
            Others::Checked
        };
        found.preflight(self, &options, others).await?;
        if let Strategy::Native(native) | Strategy::Volume(Volume { native, .. }) =
            &mut found.strategy
        {
            options.to.push(worker.worker.as_str());
            *native = Native::new(&options, &found.listed, None)?;
        }
        Ok((options, found))
    }
}
