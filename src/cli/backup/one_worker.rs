//! `dos-cluster backup restore --to`: the files of one worker.

use std::path::{Path, PathBuf};

use clap::Args;

use crate::{
    backup::{
        Source,
        archive::{Archive, JobState},
        workers::{self, WorkerRow},
    },
    cli::{restore::utf8_rule, when::At},
    client::{Client, restore::RestoreOptions},
    console::{
        Context, Failure,
        arguments::{self, PathRule},
    },
    domain::{JobName, RestorePoint, WorkerName, WorkerRef},
    env::time,
    volume::history::When,
};

/// The worker to restore.
#[derive(Debug, Args)]
#[group(conflicts_with_all = ["data_dir", "retire_old_cluster"], requires = "to")]
pub(super) struct OneWorker {
    /// The worker whose files are wanted, in place of --job and --worker
    #[arg(value_name = "JOB/WORKER", conflicts_with_all = ["job", "worker"])]
    name: Option<WorkerRef>,
    /// Job of the worker whose files are wanted
    #[arg(long, required_unless_present_any = ["name", "data_dir"])]
    job: Option<JobName>,
    /// Name of that worker
    #[arg(long, required_unless_present_any = ["name", "data_dir"])]
    worker: Option<WorkerName>,
    /// Directory for its files; it must be empty or missing
    #[arg(long, value_name = "DIR", value_parser = arguments::local_path())]
    to: Option<PathBuf>,
    /// A whole cluster takes this flag too, so it is not of this group.
    #[arg(skip)]
    pub(super) at: Option<At>,
    #[arg(skip)]
    pub(super) nearest: bool,
    /// Only this file or directory of a worker of `run` or `job.resume`, relative to the worker's directory; may be repeated
    #[arg(long, value_parser = arguments::inner_path())]
    path: Vec<PathBuf>,
    /// Treat paths in the journals that begin with OLD as if they began with NEW, below the directory; may be repeated
    #[arg(long, value_name = "OLD=NEW", value_parser = arguments::path_rule_parser())]
    map: Vec<PathRule>,
    /// Application to restore, if a legacy worker has journals of several
    #[arg(long, value_name = "APP")]
    prefix: Option<String>,
    /// Restore it as a native worker, even if its journals are named like a legacy worker's
    #[arg(long, conflicts_with = "prefix")]
    native: bool,
}

/// What an archive is asked for.
pub(super) struct Wanted {
    pub(super) when: Option<When>,
    pub(super) only: Vec<PathBuf>,
}

impl OneWorker {
    pub(super) fn worker_and_directory(&self) -> Result<(WorkerRef, PathBuf), Failure> {
        let of_flags = self
            .job
            .clone()
            .zip(self.worker.clone())
            .map(|(job, worker)| WorkerRef { job, worker });
        self.name
            .clone()
            .or(of_flags)
            .zip(self.to.clone())
            .ok_or_else(|| Failure::usage("--job, --worker and --to must be given together"))
    }

    pub(super) fn of_archive(self) -> Result<Wanted, Failure> {
        if !self.map.is_empty() || self.prefix.is_some() {
            return Err(Failure::usage(
                "--map and --prefix cannot be used with workers of `run`",
            ));
        }
        let time = self.time();
        let when = match self.at {
            None | Some(At::Point(RestorePoint::Latest)) => None,
            Some(At::Time(When::Ago(_))) => time.map(When::At),
            Some(At::Time(when) | At::Either(_, when)) => Some(when),
            Some(At::Point(_)) => {
                return Err(Failure::usage(
                    "an archive has no checkpoints for workers of `run`, so --at must be \
                     `latest`, a time or a bookmark",
                ));
            }
        };
        Ok(Wanted {
            when,
            only: self.path,
        })
    }

    /// The time that `--at` names, unless it may be a checkpoint.
    pub(super) fn time(&self) -> Option<u64> {
        match self.at {
            Some(At::Time(When::At(at))) => Some(at),
            Some(At::Time(When::Ago(ago))) => {
                Some(time::unix_millis().saturating_sub(time::millis(ago)))
            }
            _ => None,
        }
    }

    fn options(&self) -> Result<(WorkerRef, RestoreOptions), Failure> {
        let (worker, to) = self.worker_and_directory()?;
        let options = RestoreOptions {
            map: self.map.iter().map(utf8_rule).collect::<Result<_, _>>()?,
            prefix: self.prefix.clone(),
            native: self.native,
            ..workers::options(&worker, to)
        };
        Ok((worker, options))
    }

    pub(super) async fn restore(
        self,
        context: &Context,
        source: &Source,
        scratch: &Path,
    ) -> Result<WorkerRow, Failure> {
        let (worker, options) = self.options()?;
        let choose = async |client: &Client| resolve(self.at, client, &worker).await;
        let wanted = (options, &self.path[..], self.nearest);
        workers::restore_one(context, (source, scratch), wanted, choose).await
    }

    /// Restores a worker from the state of its job. A time has chosen that state already.
    pub(super) async fn restore_archived(
        self,
        context: &Context,
        from: (&Archive, &JobState, &Path),
    ) -> Result<WorkerRow, Failure> {
        let (worker, options) = self.options()?;
        let at = self.at.clone().filter(|_| self.time().is_none());
        let choose = async |client: &Client| resolve(at, client, &worker).await;
        workers::restore_archived(context, from, (options, &self.path), choose).await
    }
}

/// Asks an opened backup which state `--at` means. No other command lists a backup's savepoints, so
/// the refusal of an unknown one does.
async fn resolve(
    at: Option<At>,
    client: &Client,
    worker: &WorkerRef,
) -> Result<(RestorePoint, Option<When>), Failure> {
    let resolved = At::resolve(at, client, worker, false).await?;
    let (_, Some(When::Bookmark(name))) = &resolved else {
        return Ok(resolved);
    };
    // The restore has better words for an unknown worker.
    if !matches!(client.stat_worker(worker).await, Ok(Some(it)) if !it.is_program()) {
        return Ok(resolved);
    }

    let savepoints = client.job_details(&worker.job).await?.savepoints;
    let usable = savepoints.into_iter().filter(|it| !it.is_lost);
    let names: Vec<_> = usable.map(|it| it.name).collect();
    let there = match names.is_empty() {
        true => "none".into(),
        false => names.join(", "),
    };
    Err(Failure::refused(format!(
        "cannot restore worker {worker}: the backup has no savepoint {name} of its job; usable \
         savepoints: {there}"
    )))
}
