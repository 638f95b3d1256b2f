//! `backup restore --data-dir` on an archive: chooses the state of each job, and makes a new cluster.

use std::{collections::BTreeMap, path::Path};

use super::{
    archive::{Commands, avoid, failed, lost_rows},
    summary::Restored,
};
use crate::{
    backup::{
        Error,
        archive::{ArchivedJob, Cuts, Fallback, Found, FoundJob, Search, second_before},
        workers::WorkerRow,
    },
    cli::when::At,
    client::history::{SKEW_MS_MAX, When, exact_time},
    console::Failure,
    domain::{ClusterId, RestorePoint},
    env::time,
    node::backup::OldCluster,
};

/// Which state of each job is wanted.
pub(super) enum Goal {
    /// The newest that all its workers have, unless that costs more than one interval.
    Cut {
        at_any_cost: bool,
    },
    /// The newest of each worker.
    Latest,
    Time(u64),
    /// Jobs without this savepoint get their newest cut.
    Savepoint(String),
}

impl Goal {
    pub(super) fn of(at: Option<At>, consistent: bool) -> Result<Self, Failure> {
        let now = time::unix_millis();
        match at {
            None => Ok(Self::Cut {
                at_any_cost: consistent,
            }),
            Some(At::Point(RestorePoint::Latest)) => Ok(Self::Latest),
            Some(At::Time(When::At(at)) | At::Either(_, When::At(at))) => {
                match at > now + SKEW_MS_MAX {
                    true => Err(Failure::refused(format!(
                        "{} is in the future",
                        exact_time(at)
                    ))),
                    false => Ok(Self::Time(at)),
                }
            }
            Some(At::Time(When::Ago(ago))) => Ok(Self::Time(now.saturating_sub(time::millis(ago)))),
            Some(At::Time(When::Bookmark(name))) => Ok(Self::Savepoint(name)),
            Some(_) => Err(Failure::usage(
                "to restore a whole cluster, --at must be `latest`, a time or a savepoint",
            )
            .try_next(
                "restore without --at, then run `dos-cluster job rollback JOB --at \
                CHECKPOINT` in the new cluster",
            )),
        }
    }
}

/// The choice for one job.
#[derive(Default)]
struct Job {
    archived: Option<ArchivedJob>,
    found: Option<FoundJob>,
    volumes: Vec<(Search, Found)>,
    /// Whether the volumes have their latest states or a cut, and not those of an `--at`.
    is_aligned: bool,
    /// Why the volumes may be at different moments.
    doubt: Option<String>,
}

struct Disaster<'a> {
    commands: &'a Commands<'a>,
    goal: Goal,
    /// The newest cluster of the archive.
    from: ClusterId,
    left_out: Vec<WorkerRow>,
}

impl Commands<'_> {
    pub(super) async fn restore_cluster(
        &self,
        data_dir: &Path,
        old: OldCluster,
        goal: Goal,
    ) -> Result<(), Failure> {
        let is_earlier = matches!(goal, Goal::Time(_) | Goal::Savepoint(_));
        let (survey, from) = self.live_workers(is_earlier).await?;
        let newest_era = survey.newest_era;
        let mut found = BTreeMap::<_, (Option<ArchivedJob>, Vec<Search>)>::new();
        for search in survey.workers {
            let name = search
                .job()
                .map_or_else(|| search.name(), ToString::to_string);
            found.entry(name).or_default().1.push(search.with_headers());
        }
        for job in survey.jobs {
            let name = job.job().map_or_else(|| job.name(), ToString::to_string);
            found.entry(name).or_default().0 = Some(job);
        }

        let mut disaster = Disaster {
            commands: self,
            goal,
            from,
            left_out: Vec::new(),
        };
        let mut jobs = BTreeMap::new();
        for (name, (archived, searches)) in found {
            jobs.insert(name, Box::pin(disaster.choose(archived, searches)).await?);
        }
        if let Goal::Savepoint(name) = &disaster.goal {
            self.check_savepoint(&jobs, name)?;
        }

        // After an unreadable object the directory is made anew, with other objects or without their worker.
        loop {
            for job in jobs.values_mut() {
                disaster.forget_removals(job);
                let states = job.found.iter_mut().map(|it| &mut it.state);
                newest_era.hand_to(job.volumes.iter_mut().map(|it| &mut it.1), states);
            }
            let volumes: Vec<_> = jobs
                .values()
                .flat_map(|it| &it.volumes)
                .map(|it| &it.1)
                .collect();
            let states: Vec<_> = jobs
                .values()
                .flat_map(|it| &it.found)
                .map(|it| &it.state)
                .collect();
            if volumes.is_empty() && !states.iter().any(|it| it.has_workers()) {
                return match disaster.left_out.is_empty() {
                    true => Err(self.no_workers()),
                    false => self.show(disaster.left_out, None),
                };
            }
            match self
                .archive
                .restore_cluster((&volumes, &states), data_dir, from, old)
                .await
            {
                Ok(new) => {
                    let mut rows = Vec::new();
                    for (name, job) in &jobs {
                        rows.extend(self.rows_of(name, job)?);
                    }
                    rows.extend(disaster.left_out);
                    return self.show(rows, Some(Restored::new(data_dir, from, new, old)));
                }
                Err(error) => Box::pin(disaster.avoid(&mut jobs, error)).await?,
            }
        }
    }

    /// Refuses a savepoint that no job has, and warns of the jobs that must still be rewound to it.
    fn check_savepoint(&self, jobs: &BTreeMap<String, Job>, savepoint: &str) -> Result<(), Error> {
        let mut is_known = jobs.values().any(|it| !it.is_aligned);
        for (name, job) in jobs {
            if job.found.iter().any(|it| it.state.has_savepoint(savepoint)) {
                is_known = true;
                self.context.output.warn(&format!(
                    "warning: job {name} makes checkpoints, and so gets its latest state with all savepoints; \
                     in the new cluster, run `dos-cluster job rewind {name} --at {savepoint}`"
                ));
            }
        }
        is_known
            .then_some(())
            .ok_or_else(|| self.archive.lacks(&format!("savepoint {savepoint}")))
    }

    /// Also prints the job's warnings.
    fn rows_of(&self, name: &str, job: &Job) -> Result<Vec<WorkerRow>, Failure> {
        let output = &self.context.output;
        if let Some(why) = &job.doubt {
            output.warn(&format!(
                "warning: the workers of job {name} may be at different moments: {why}"
            ));
        }
        let mut rows: Vec<_> = job.volumes.iter().map(|it| self.row(&it.1, 0)).collect();
        let Some(found) = &job.found else {
            return Ok(rows);
        };

        if found.state.is_removed() && rows.is_empty() {
            output.talk(&format!("note: job {name} was removed, and is left out"));
        }
        if let Some(why) = &found.inexact {
            let time = exact_time(found.state.unix_ms());
            output.warn(&format!(
                "warning: job {name} may have had a later state than that of {time}: {why}"
            ));
        }
        for row in found.rows() {
            if let Some((why, unix_ms)) = row.inexact.as_ref().zip(row.at_unix_ms)
                && row.inexact != found.inexact
            {
                self.warn_inexact(&row.worker, unix_ms, why);
            }
            rows.push(row);
        }

        for (worker, object) in &found.lost {
            let fate = match found.state.has(worker) {
                true => "comes back without its journals and checkpoints",
                false => "is left out",
            };
            output.warn(&format!("warning: {object}; {worker} {fate}"));
        }
        if found.has_lost_line {
            output.warn(&format!(
                "warning: job {name} has lost its recovery line, so it cannot be rolled back; \
                 `dos-cluster restore JOB/WORKER --copy` gives the files of its other workers"
            ));
        }
        rows.extend(lost_rows(found)?);
        Ok(rows)
    }
}

impl Disaster<'_> {
    async fn choose(
        &mut self,
        archived: Option<ArchivedJob>,
        mut searches: Vec<Search>,
    ) -> Result<Job, Failure> {
        let mut job = Job {
            archived,
            ..Job::default()
        };
        if let Some(archived) = &job.archived {
            let at = match self.goal {
                Goal::Time(at) => Some(at),
                _ => None,
            };
            let found = archived.find(at, Some(self.from), self.commands.fallback);
            let found = match (Box::pin(found).await, archived.latest()) {
                // Later settings are better than none.
                (Err(error), Ok(latest)) if error.is_absence() && !latest.has_workers() => {
                    if latest.is_removed() {
                        self.commands.context.output.warn(&format!(
                            "warning: a removed job is left out, even if it existed then: {error}"
                        ));
                    }
                    Ok(FoundJob::new(latest, None))
                }
                (found, _) => found,
            };
            job.found = self.or_leave_out(archived, found)?;
        }

        let has_several = searches.len() > 1;
        let when = match &self.goal {
            Goal::Time(at) if has_several => Some(When::At(second_before(*at))),
            Goal::Time(at) => Some(When::At(*at)),
            Goal::Savepoint(name) if has_bookmark(&mut searches, name).await? => {
                Some(When::Bookmark(name.clone()))
            }
            _ => None,
        };
        for mut search in searches {
            match search.find(when.clone(), self.commands.fallback).await {
                Ok(found) => job.volumes.push((search, found)),
                Err(error) => self.left_out.push(failed(search.name(), error)?),
            }
        }

        let mut states = job.volumes.iter().map(|it| &it.1);
        job.doubt = match when {
            Some(When::At(at)) if has_several => {
                let cuts = Cuts::of(job.archived.as_ref());
                states.find_map(|it| cuts.doubt(it, at))
            }
            Some(When::Bookmark(_)) if !states.is_sorted_by(|a, b| a.unix_ms() == b.unix_ms()) => {
                Some("their bookmarks were made one by one, and not by `job bookmark`".into())
            }
            _ => None,
        };
        job.is_aligned = when.is_none();
        self.align(&mut job).await?;
        Ok(job)
    }

    /// Workers that were retired after the state that `--at` names belong to their job again.
    fn forget_removals(&self, job: &mut Job) {
        for (_, found) in job.volumes.iter_mut().filter(|_| !job.is_aligned) {
            found.forget_removal_after(match self.goal {
                Goal::Time(at) => at,
                _ => found.unix_ms(),
            });
        }
    }

    async fn align(&self, job: &mut Job) -> Result<(), Error> {
        if matches!(self.goal, Goal::Latest) {
            job.doubt =
                (job.volumes.len() > 1).then(|| "each worker gets its own latest state".into());
        } else if job.is_aligned {
            let at_any_cost = matches!(self.goal, Goal::Cut { at_any_cost: true });
            let cuts = Cuts::of(job.archived.as_ref());
            job.doubt = Box::pin(cuts.align(&mut job.volumes, at_any_cost)).await?;
        }
        Ok(())
    }

    /// Leaves a job out if it has no state that can be restored.
    fn or_leave_out(
        &mut self,
        archived: &ArchivedJob,
        found: Result<FoundJob, Error>,
    ) -> Result<Option<FoundJob>, Failure> {
        match found {
            Ok(found) => Ok(Some(found)),
            Err(error) => {
                self.left_out.push(failed(archived.name(), error)?);
                Ok(None)
            }
        }
    }

    /// Changes the choice of the job whose object is unreadable. Any other error is returned.
    async fn avoid(
        &mut self,
        jobs: &mut BTreeMap<String, Job>,
        error: Error,
    ) -> Result<(), Failure> {
        for job in jobs.values_mut() {
            if let (Some(archived), Error::Unreadable(object)) = (&job.archived, &error)
                && archived.owns(object)
                && let Some(found) = job.found.take()
            {
                let rest = archived.salvage(found, object.clone(), self.commands.fallback);
                job.found = self.or_leave_out(archived, Box::pin(rest).await)?;
                return Ok(());
            }
            if let Some(nth) = job.volumes.iter().position(|it| it.0.owns(&error)) {
                match avoid(&mut job.volumes[nth].0, error).await {
                    Ok(found) => job.volumes[nth].1 = found,
                    Err(error) => {
                        self.left_out
                            .push(failed(job.volumes.remove(nth).0.name(), error)?);
                        return Ok(());
                    }
                }
                if job.volumes[nth].1.inexact.is_some() {
                    self.align(job).await?;
                }
                return Ok(());
            }
        }
        Err(error.into())
    }
}

async fn has_bookmark(searches: &mut [Search], name: &str) -> Result<bool, Error> {
    for search in searches {
        match search
            .find(Some(When::Bookmark(name.into())), Fallback::Fail)
            .await
        {
            Err(error) if error.is_absence() => {}
            Err(error) if !error.is_unreadable() => return Err(error),
            _ => return Ok(true),
        }
    }
    Ok(false)
}
