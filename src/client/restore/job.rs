//! Restores all workers of a job together: every one is fenced and cut before the first one is restored.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    path::PathBuf,
};

use super::{
    listed::PlannedJournal,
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
    client::{Client, ClientError, Floor, RollbackOptions},
    codec::wire,
    domain::{
        CheckpointId, Epoch, JobName, Offset, Rejected, RestorePoint, WorkerName, WorkerRef,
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
    /// As in [`RollbackOptions::allow_empty`].
    pub allow_empty: bool,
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
            allow_empty: false,
        }
    }

    fn rollback(&self) -> RollbackOptions {
        RollbackOptions {
            checkpoint: match self.point {
                RestorePoint::Checkpoint(id) => Some(id),
                RestorePoint::Line | RestorePoint::Latest => None,
            },
            allow_empty: self.allow_empty,
            by: self.by.clone(),
            ..RollbackOptions::default()
        }
    }

    /// Takes the checkpoint of a rollback as the restore point, and returns its workers.
    fn follow(&mut self, rollback: &pb::RollBackResponse) -> Vec<WorkerRef> {
        let checkpoint = wire::checkpoint_id_from_pb(rollback.checkpoint);
        self.point = checkpoint.map_or(RestorePoint::Latest, RestorePoint::Checkpoint);
        let names = rollback.workers.iter().flat_map(|it| WorkerName::new(it));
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
            ..RestoreOptions::new(worker.clone(), &self.to, &self.by)
        }
    }
}

impl Client {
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
            fenced = Some((first, Epoch(before.0 + u64::from(!planned.is_done))));

            // Workers that still ran may have moved the line since the checks.
            if (done.checkpoint, &done.workers) != (planned.checkpoint, &planned.workers) {
                checked.clear();
                let again = self.check_all(&workers, &options, on_progress).await;
                checked = again.map_err(|error| after(&fenced, error))?;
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
            let (options, found) = self.find_of_job(worker, options).await?;
            let restore = Restore::new(self, options, on_progress).await?;
            journals.push(found.journals.clone());
            checked.push(Checked::new(restore, found).await?);
        }
        Checked::try_out(self, &checked).await?;
        Ok(checked.into_iter().zip(journals).collect())
    }

    /// Chooses the workers and the checkpoint, and plans the rollback. There is none for the latest
    /// bytes, for a removed job without a recorded line, and in a cluster before 0.5.0: the
    /// takeovers then do the cutting.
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
        let mut asked = options.rollback();
        let (workers, is_removed) = self.workers_of(options).await?;
        let mut rolls_back = !workers.is_empty()
            && options.point != RestorePoint::Latest
            && !self.is_for_one_worker()
            && self.can_roll_back(&options.job).await?;
        if rolls_back && is_removed {
            let line = self.job_details(&options.job).await?.removed_line;
            asked.checkpoint = wire::checkpoint_id_from_pb(line).ok();
            rolls_back = line.is_some() && options.point == RestorePoint::Line;
        }

        if rolls_back {
            let dry = RollbackOptions {
                dry_run: true,
                ..asked.clone()
            };
            let planned = self.roll_back_job(&options.job, dry).await?;
            return Ok((options.follow(&planned), Some((asked, planned))));
        }
        if is_removed && options.point == RestorePoint::Line {
            let common = self.newest_of_all(&options.job, &workers).await?;
            options.point = RestorePoint::Checkpoint(common);
        }
        Ok((workers, None))
    }

    /// Such a certificate can restore a job of one worker, but not roll it back.
    fn is_for_one_worker(&self) -> bool {
        let own = self.dialer().credentials.as_ref();
        own.is_some_and(|it| matches!(it.in_use().subject.role, Role::Writer(_, Some(_))))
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
            let (options, found) = self.find_of_job(&worker, &options).await?;
            plans.push((worker, self.plan_found(&options, found).await?));
        }
        Ok((plans, rollback.map(|(_, planned)| planned)))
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

    /// The workers of a job, and whether it was removed.
    async fn workers_of(
        &self,
        options: &mut JobRestoreOptions,
    ) -> Result<(Vec<WorkerRef>, bool), ClientError> {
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

        Ok((workers, is_removed))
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
