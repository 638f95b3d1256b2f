//! Starts a worker of a [`Job`]: at the job's first start, after a crash, or on a new machine.

use std::{collections::BTreeSet, path::Path};

use super::{Job, JobError, JobWorker, LOOK_EVERY, open_files::OldMappings};
use crate::{
    client::{
        ClientError, Effect, JournaledDir, JournaledDirOptions, RollbackOptions, WorkerIdentity,
        identity::{Provenance, is_marked},
        journaled_dir::{
            Mode,
            open::open,
            scan::{self, Excludes},
        },
        restore::{Checked, RestoreOptions, Resume, old_content_of},
        waiting::{Reminder, through_outages},
    },
    codec::wire::checkpoint_id_from_pb,
    domain::{
        Epoch, Rejected, RestorePoint, WorkerName, WorkerRef,
        limits::{NAME_BYTES_MAX, WORKERS_MAX},
        takeover::FIRST_OPEN,
    },
    env::{task, time},
    pb,
};

/// Options of [`Job::resume_with`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ResumeOptions {
    /// Whether each checkpoint looks for changes that other code has made in the directory. Without
    /// that, only the changes through [`JobWorker::files`] survive. The default is true.
    pub scan: bool,
    /// Patterns for files and directories that the scan leaves out, and that a resume therefore
    /// deletes, as in a `.gitignore`. `*.tmp` matches names at any depth. A pattern with a slash, as in `/cache` or
    /// `logs/**/*.gz`, matches paths from the top of the directory.
    pub exclude: Vec<String>,
}

impl Default for ResumeOptions {
    fn default() -> Self {
        Self {
            scan: true,
            exclude: Vec::new(),
        }
    }
}

/// One start of a worker.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) job: Job,
    pub(super) worker: WorkerRef,
    pub(super) epoch: Epoch,
    pub(super) rollback_epoch: u64,
}

impl Attempt {
    /// Whether the worker is fenced, and only by stops, and by rollbacks that others have asked for.
    pub(super) async fn was_rolled_back(&self) -> Result<bool, ClientError> {
        let client = &self.job.client;
        let Some(stat) = client.stat_worker(&self.worker).await? else {
            return Ok(false);
        };
        Ok(stat
            .rolled_back_from_epoch
            .is_some_and(|from| (from..stat.epoch).contains(&self.epoch.0)))
    }
}

/// As the cluster records it with a rollback or a takeover. A restore concludes from this text that
/// the worker's directory is scanned, so it must not change.
pub(in crate::client) fn resumed_by(worker: &WorkerRef) -> String {
    shortened(&format!("a new start of {}", worker.worker))
}

fn shortened(by: &str) -> String {
    by[..by.floor_char_boundary(NAME_BYTES_MAX)].into()
}

/// Whether a worker was only registered.
fn is_new(stat: &pb::WorkerStat) -> bool {
    stat.journals == 0
        && stat.newest_checkpoint.is_none()
        && stat
            .succession
            .as_ref()
            .is_some_and(|it| it.by == FIRST_OPEN)
}

impl Job {
    /// Fences the worker's earlier process, and restores the job's recovery line into `directory`.
    /// That must be missing, empty or this worker's; all its content is replaced, but only the blocks
    /// that differ are downloaded. While the job is stopped, the call waits, and logs why.
    ///
    /// # Errors
    /// Before anybody is fenced: `LocalState` if the directory is in use, has a file that this process
    /// still has open for writing, has other files (also those of another user or worker), or is from another cluster;
    /// `Failed` or `Rejected` if the job has other members, was removed, or has journals that a resume would empty. Or as
    /// [a restore](crate::client::Client::restore). The call may be repeated.
    pub async fn resume(
        &self,
        worker: WorkerName,
        directory: &Path,
    ) -> Result<JobWorker, JobError> {
        self.resume_with(worker, directory, ResumeOptions::default())
            .await
    }

    /// The same, with options for the worker's checkpoints.
    ///
    /// # Errors
    /// `BadRequest` for a malformed pattern; or as [`Job::resume`].
    pub async fn resume_with(
        &self,
        worker: WorkerName,
        directory: &Path,
        options: ResumeOptions,
    ) -> Result<JobWorker, JobError> {
        let excludes = options.scan.then_some(Excludes::new(&options.exclude)?);
        let worker = self.member(worker);
        if !self.workers.contains(&worker.worker) {
            return Err(self
                .refusal(format!(
                    "worker {} is not in the list of workers that was given for the job",
                    worker.worker
                ))
                .into());
        }

        if self.workers.len() > WORKERS_MAX {
            let count = self.workers.len();
            let why = format!("it lists {count} workers, but a cluster has at most {WORKERS_MAX}");
            return Err(self.refusal(why).into());
        }

        self.resumed.lock().remove(&worker.worker);
        loop {
            Box::pin(self.await_start()).await?;
            if let Some(resumed) =
                Box::pin(self.try_resume(&worker, directory, excludes.clone())).await?
            {
                let epochs = (resumed.attempt.epoch, resumed.attempt.rollback_epoch);
                self.resumed.lock().insert(worker.worker, epochs);
                self.client.inner.own_jobs.lock().insert(worker.job);
                return Ok(resumed);
            }
        }
    }

    /// Waits while the job is stopped, however long that or an outage meanwhile takes.
    async fn await_start(&self) -> Result<(), ClientError> {
        let stop = || async {
            match self.client.job_details(&self.name).await {
                Err(error) if error.is_unknown_name() => Ok(None),
                details => Ok(details?.stop),
            }
        };
        let Some(first) = stop().await? else {
            return Ok(());
        };
        let awaited = format!("`dos-cluster job start {}`", self.name);
        tracing::warn!(
            "job {} was stopped by {}: waiting for {awaited}",
            self.name,
            first.by
        );
        let mut reminder = Reminder::new();
        while through_outages(stop).await?.is_some() {
            reminder.remind(|| awaited.clone());
            time::sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Fails if a worker of this process has a successor, which another resume would fence.
    pub(super) async fn refuse_replaced(&self) -> Result<(), ClientError> {
        let resumed = self.resumed.lock().clone();
        for (name, (epoch, rollback_epoch)) in resumed {
            let attempt = Attempt {
                job: self.clone(),
                worker: self.member(name),
                epoch,
                rollback_epoch,
            };
            if let Err(error) = self.client.open_worker(&attempt.worker, Some(epoch)).await
                && !attempt.was_rolled_back().await?
                // Otherwise another thread of this process is the successor.
                && self.resumed.lock().get(&attempt.worker.worker) == Some(&(epoch, rollback_epoch))
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Registers all workers of the job in one command. Returns false if the job is stopped.
    async fn declare_members(&self) -> Result<bool, ClientError> {
        let declared = self.client.declare_members(&self.name, self.workers.iter());
        match declared.await {
            Ok(()) => Ok(true),
            Err(error) if matches!(error.rejected(), Some(Rejected::JobStopped { .. })) => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// `None` if the job was rolled back or stopped meanwhile. Without `excludes`, the scan is off.
    async fn try_resume(
        &self,
        worker: &WorkerRef,
        directory: &Path,
        excludes: Option<Excludes>,
    ) -> Result<Option<JobWorker>, ClientError> {
        let client = &self.client;
        let by = match excludes {
            Some(_) => resumed_by(worker),
            None => shortened(&format!("a start of {} without scans", worker.worker)),
        };
        let force = self.may_replace(worker, directory).await?;
        let options = RestoreOptions {
            force,
            native: true,
            ..RestoreOptions::new(worker.clone(), directory, &by)
        };
        if !self.declare_members().await? {
            return Ok(None);
        }
        let scans = excludes.is_some();
        let restore = Box::pin(Checked::of_worker(client, options, Resume { scans })).await?;
        let (place, name, left_out) = (directory.to_owned(), worker.clone(), excludes.clone());
        let mappings = task::blocking(move || {
            scan::refuse_read_only(&place)?;
            if force {
                scan::refuse_foreign(&place)?;
            }
            left_out.map_or_else(
                || Ok(OldMappings::default()),
                |it| OldMappings::find(&place, &name, &it),
            )
        })
        .await?;

        let (stat, rollback) = self.roll_back_for(worker).await?;
        if client.job_details(&self.name).await?.resumes_itself == Some(false) {
            client.note_resumes_itself(&self.name).await?;
        }
        let line = checkpoint_id_from_pb(rollback.checkpoint).ok();
        let mut attempt = Attempt {
            job: self.clone(),
            worker: worker.clone(),
            epoch: Epoch(stat.epoch),
            rollback_epoch: rollback.rollback_epoch,
        };
        let opened = async {
            // IMPORTANT: the epoch makes the servers refuse this after any later rollback.
            let point = line.map_or(RestorePoint::Latest, RestorePoint::Checkpoint);
            let taken = client
                .takeover(worker, Some(attempt.epoch), point, &by)
                .await?;
            attempt.epoch = taken.epoch;

            let report = Box::pin(restore.finish(taken)).await?;
            attempt.epoch = report.epoch;
            if let Some(refused) = report.refused.first() {
                return Err(self.refusal(format!(
                    "{} cannot be restored: {}",
                    refused.path, refused.why
                )));
            }
            Box::pin(self.open_restored(worker, directory, excludes)).await
        };

        match opened.await {
            Ok(files) => {
                JobWorker::new(attempt, files, line.unwrap_or_default(), mappings).map(Some)
            }
            // The answer to the takeover was lost, and its repetition met the raised epoch.
            Err(ClientError::Rejected {
                effect: Effect::Unknown,
                ..
            }) => Ok(None),
            Err(error) if error.kind().is_outage() => Err(error),
            Err(error) if matches!(error.rejected(), Some(Rejected::JobStopped { .. })) => Ok(None),
            Err(_) if attempt.was_rolled_back().await? => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn open_restored(
        &self,
        worker: &WorkerRef,
        directory: &Path,
        excludes: Option<Excludes>,
    ) -> Result<JournaledDir, ClientError> {
        let options = JournaledDirOptions::default();
        let files = open(&self.client, worker, directory, options, Mode::Job, None).await?;
        files.begin_volume(excludes).await?;
        Ok(files)
    }

    /// Whether a directory is a worker's. Refuses one that may have the only copy of checkpoints.
    async fn may_replace(&self, worker: &WorkerRef, directory: &Path) -> Result<bool, ClientError> {
        let home = old_content_of(directory)?;
        let Some(identity) = WorkerIdentity::read(&home)? else {
            // A restore into the directory may have been interrupted, after it had passed this check.
            return is_marked(directory);
        };

        let stat = self.client.stat_worker(worker).await?;
        let is_known = stat.is_some_and(|it| !is_new(&it) && it.epoch >= identity.epoch.0);
        let cluster = Provenance::read(&home)?.cluster;
        let is_of_cluster = cluster.is_none() || cluster == self.client.cluster_id();
        // The restore refuses the directory of another worker.
        if is_known && is_of_cluster || identity.worker != *worker {
            return Ok(true);
        }
        Err(ClientError::unusable(
            directory,
            "the directory is from another cluster or a removed job, and may have checkpoints that \
             this cluster lacks",
            "check the endpoints. If they are right, and you want to resume from this cluster's \
             recovery line, move the directory away",
        ))
    }

    /// Rolls the job back, unless the worker has not run since the last rollback, or never has.
    async fn roll_back_for(
        &self,
        worker: &WorkerRef,
    ) -> Result<(pb::WorkerStat, pb::RollBackResponse), ClientError> {
        let options = RollbackOptions {
            allow_empty: true,
            worker: Some(worker.worker.clone()),
            by: resumed_by(worker),
            ..RollbackOptions::default()
        };
        // The dry run also shows at the first start that the servers and the certificate allow it.
        let dry = RollbackOptions {
            dry_run: true,
            ..options.clone()
        };
        loop {
            let planned = self.client.roll_back_job(&self.name, dry.clone()).await?;
            if planned.returns_removed_job && !planned.is_done {
                return Err(self.refusal(format!(
                    "it was removed; `dos-cluster job rollback {0}` brings it back. To start from \
                     scratch instead, delete its data with `dos-cluster job rm {0} --now`",
                    self.name
                )));
            }
            self.require_workers(planned.workers.iter().map(String::as_str))?;

            let (stat, last) = self.standing(worker).await?;
            // A lost cluster may have had this job, so its rollback epoch 0 may be used up. A rollback
            // that has left this worker new is that of a removed job.
            let is_restored = stat.went_back || Epoch(stat.epoch).era() > 0;
            if is_new(&stat) && !is_restored && last.rollback_epoch == 0
                || planned.is_done
                    && last
                        .waiting_workers
                        .iter()
                        .any(|it| it == worker.worker.as_str())
            {
                return Ok((stat, last));
            }
            self.client
                .roll_back_job(&self.name, options.clone())
                .await?;
        }
    }

    /// A worker and the job's last rollback at one moment. Each is the default if there is none.
    async fn standing(
        &self,
        worker: &WorkerRef,
    ) -> Result<(pb::WorkerStat, pb::RollBackResponse), ClientError> {
        let mut before = None;
        loop {
            let Some(stat) = self.client.stat_worker(worker).await? else {
                return Ok(Default::default());
            };
            if let Some((epoch, rollback)) = before
                && epoch == stat.epoch
            {
                return Ok((stat, rollback));
            }
            before = Some((
                stat.epoch,
                self.client
                    .job_details(&self.name)
                    .await?
                    .rollback
                    .unwrap_or_default(),
            ));
        }
    }

    fn require_workers<'a>(&self, found: impl Iterator<Item = &'a str>) -> Result<(), ClientError> {
        let found: BTreeSet<_> = found.collect();
        if found == self.workers.iter().map(WorkerName::as_str).collect() {
            return Ok(());
        }
        let found = Vec::from_iter(found).join(", ");
        Err(self.refusal(format!(
            "its workers are {found}, but a different list was given; list exactly those workers, \
             or start a job with another name"
        )))
    }

    pub(super) fn member(&self, worker: WorkerName) -> WorkerRef {
        WorkerRef {
            job: self.name.clone(),
            worker,
        }
    }

    fn refusal(&self, why: String) -> ClientError {
        ClientError::Refused {
            what: format!("resume job {}", self.name),
            why,
        }
    }
}
