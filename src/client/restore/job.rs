//! Restores all workers of a job together: every one is fenced and cut before the first one is restored.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    path::PathBuf,
};

use super::{
    native::Native,
    options::{OnProgress, Restore, RestoreOptions},
    pipeline::Checked,
    plan::{RestorePlan, rejected},
    removal::Removal,
    report::RestoreReport,
    strategy::{Found, Goal, Strategy},
    takeover,
    volume::Volume,
};
use crate::{
    client::{Client, ClientError, Floor},
    codec::wire,
    domain::{
        CheckpointId, JobName, Rejected, RestorePoint, TakenOver, WorkerName, WorkerRef,
        limits::LATE_WORKERS_NAMED_MAX,
    },
    env::tls::Role,
    pb,
};

/// Workers that were retired with so much time between them were not removed with their job.
const APART_MS: u64 = 60_000;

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
    /// As in [`RestoreOptions::by`].
    pub by: String,
}

impl JobRestoreOptions {
    /// The defaults: the recovery line of `job`, into `to`, without force.
    #[must_use]
    pub fn new(job: JobName, to: impl Into<PathBuf>, by: impl Into<String>) -> Self {
        Self {
            job,
            to: to.into(),
            point: RestorePoint::Line,
            from: None,
            force: false,
            map: Vec::new(),
            prefix: None,
            native: false,
            by: by.into(),
        }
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
            ..RestoreOptions::new(worker.clone(), &self.to, &self.by)
        }
    }
}

impl Client {
    /// Restores all workers of a job, so that they continue from one consistent state. Stop all of them first. Once nothing speaks
    /// against any of the restores, it takes every worker over, and then restores one after the other, as [`Client::restore`] does.
    /// Retired workers are left out, unless the whole job was removed.
    ///
    /// # Errors
    /// As [`Client::restore`]. Once the first worker is taken over, the error is `AfterTakeover`, and the whole restore must be
    /// repeated, with `force` if some workers are in place.
    pub async fn restore_job(
        &self,
        mut options: JobRestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<Vec<(WorkerRef, RestoreReport)>, ClientError> {
        let workers = self.workers_of(&mut options).await?;
        let mut checked = Vec::new();
        for worker in &workers {
            let (options, found) = self.find_of_job(worker, &options).await?;
            let restore = Restore::new(self, options, on_progress).await?;
            checked.push(Checked::new(restore, found).await?);
        }
        Checked::try_out(self, &checked).await?;
        let mut taken = Vec::new();
        for (worker, one) in workers.iter().zip(&checked) {
            let now = one.take_over().await.map_err(|error| match taken.last() {
                Some((last, TakenOver { epoch, .. })) => takeover::after(last, *epoch, error),
                None => error,
            })?;
            taken.push((worker.clone(), now));
        }
        let mut reports = Vec::new();
        for (one, (worker, taken)) in checked.into_iter().zip(taken) {
            reports.push((worker, Box::pin(one.finish(taken)).await?));
        }
        Ok(reports)
    }

    /// Plans what [`Client::restore_job`] would do with these options, and changes nothing, as [`Client::plan_restore`] does.
    ///
    /// # Errors
    /// As [`Client::plan_restore`].
    pub async fn plan_restore_job(
        &self,
        mut options: JobRestoreOptions,
    ) -> Result<Vec<(WorkerRef, RestorePlan)>, ClientError> {
        let mut plans = Vec::new();
        for worker in self.workers_of(&mut options).await? {
            let (options, found) = self.find_of_job(&worker, &options).await?;
            plans.push((worker, self.plan_found(&options, found).await?));
        }
        Ok(plans)
    }

    /// Finds one of the workers, and its own options.
    async fn find_of_job(
        &self,
        worker: &WorkerRef,
        options: &JobRestoreOptions,
    ) -> Result<(RestoreOptions, Found), ClientError> {
        let mut options = options.of(worker);
        let mut found = Found::find(self, &options, Goal::Worker).await?;
        if let Strategy::Native(native) | Strategy::Volume(Volume { native, .. }) =
            &mut found.strategy
        {
            options.to.push(worker.worker.as_str());
            *native = Native::new(&options, &found.listed, None)?;
        }
        Ok((options, found))
    }

    /// The workers that a restore of a job brings back. A job that was removed has no recovery line: then they go on from the newest
    /// checkpoint that they have in common.
    async fn workers_of(
        &self,
        options: &mut JobRestoreOptions,
    ) -> Result<Vec<WorkerRef>, ClientError> {
        let job = &options.job;
        let listed = self.list_workers(Some(job), Floor::Linearizable).await?;
        let (mut workers, _) = of_job(listed.workers);
        let is_removed = workers.iter().any(|stat| stat.retired_at_unix_ms.is_some());
        if is_removed && options.point == RestorePoint::Line {
            // One without any was not needed before the job was removed.
            workers.retain(|stat| stat.newest_checkpoint.is_some());
        }
        if let Some(removal) = Removal::of(&workers, options.point == RestorePoint::Line) {
            options.by = removal.sign(&options.by);
        }
        let workers = workers.into_iter();
        let workers = workers.filter_map(|stat| wire::worker_from_pb(stat.worker).ok());
        let workers: Vec<_> = workers.collect();
        // The servers would refuse only after this client's own worker is fenced.
        if let Some(own) = &self.dialer().credentials
            && let Role::Writer(_, Some(only)) = own.in_use().subject.role
            && workers.iter().any(|worker| worker.worker != only)
        {
            return Err(ClientError::Refused {
                what: format!("restore job {job}"),
                why: format!(
                    "the certificate is for worker {only} alone; this needs the role writer of {job} or admin"
                ),
            });
        }
        if is_removed && options.point == RestorePoint::Line {
            let common = self.newest_of_all(job, &workers).await?;
            options.point = RestorePoint::Checkpoint(common);
        }
        Ok(workers)
    }

    /// The newest checkpoint that all of these workers have.
    async fn newest_of_all(
        &self,
        job: &JobName,
        workers: &[WorkerRef],
    ) -> Result<CheckpointId, ClientError> {
        let workers: BTreeSet<_> = workers.iter().collect();
        let listed = self.list_checkpoints(job, None, Floor::Linearizable);
        let mut holders = BTreeMap::<CheckpointId, BTreeSet<WorkerName>>::new();
        for stat in listed.await?.checkpoints {
            if let Ok(id) = wire::checkpoint_id_from_pb(stat.id)
                && let Ok(worker) = wire::worker_from_pb(stat.worker)
                && workers.contains(&worker)
            {
                holders.entry(id).or_default().insert(worker.worker);
            }
        }
        let mut newest = holders.iter().rev();
        if let Some((id, _)) = newest.find(|(_, holders)| holders.len() == workers.len()) {
            return Ok(*id);
        }
        let late: BTreeSet<_> = holders.into_values().flatten().collect();
        Err(rejected(Rejected::NoRecoveryLine {
            job: job.clone(),
            late: late.into_iter().take(LATE_WORKERS_NAMED_MAX).collect(),
        }))
    }
}

/// Divides the workers of a job into those that a restore of the whole job brings back, and those that it leaves out: who was retired
/// before. When the job itself was removed, those that went with it come back, also after a restore that brought back only some.
#[must_use]
pub(crate) fn of_job(
    mut workers: Vec<pb::WorkerStat>,
) -> (Vec<pb::WorkerStat>, Vec<pb::WorkerStat>) {
    // The workers of `run` are in neither part: they have no checkpoint in common with the others.
    workers.retain(|stat| stat.lease.is_none());
    let is_there = |stat: &pb::WorkerStat| stat.retired_at_unix_ms.is_none();
    if workers.iter().any(is_there) {
        let begun: HashSet<_> = workers.iter().filter_map(Removal::named_by).collect();
        return workers
            .into_iter()
            .partition(|stat| is_there(stat) || begun.iter().any(|removal| removal.has(stat)));
    }
    workers.sort_by_key(|stat| stat.retired_at_unix_ms);
    let is_apart = |pair: &[pb::WorkerStat]| match pair {
        [one, next] => {
            next.retired_at_unix_ms > one.retired_at_unix_ms.map(|at| at.saturating_add(APART_MS))
        }
        _ => false,
    };
    let went_together = workers.windows(2).rposition(is_apart);
    let with_the_job = workers.split_off(went_together.map_or(0, |at| at + 1));
    (with_the_job, workers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brought_back(retired_at: &[Option<u64>]) -> Vec<usize> {
        let stats = retired_at
            .iter()
            .enumerate()
            .map(|(nth, at)| pb::WorkerStat {
                epoch: nth as u64,
                retired_at_unix_ms: *at,
                ..pb::WorkerStat::default()
            });
        let (back, left) = of_job(stats.collect());
        assert_eq!(back.len() + left.len(), retired_at.len());
        let mut back: Vec<_> = back
            .iter()
            .map(|stat| usize::try_from(stat.epoch).unwrap())
            .collect();
        back.sort_unstable();
        back
    }

    #[test]
    fn a_job_comes_back_with_the_workers_that_it_had_last() {
        assert_eq!(brought_back(&[]), [0; 0]);
        assert_eq!(brought_back(&[None, Some(5), None]), [0, 2]);
        assert_eq!(brought_back(&[Some(5), Some(6)]), [0, 1]);
        // `job rm` takes a while when there are many workers.
        let hour = 3_600_000;
        let removed = [
            Some(2 * hour),
            Some(hour),
            Some(2 * hour + 50_000),
            Some(2 * hour + 100_000),
        ];
        assert_eq!(brought_back(&removed), [0, 2, 3]);
    }
}
