//! `backup restore --data-dir` on an archive: chooses the state of each job, and makes a new cluster.

use std::{collections::BTreeMap, path::Path};

use super::{
    archive::{Commands, avoid, failed, lost_rows, no_cut},
    summary::Restored,
};
use crate::{
    backup::{
        Error, Survivors,
        archive::{ArchivedJob, Cuts, Fallback, Found, FoundJob, Search, second_before},
        workers::WorkerRow,
    },
    cli::when::At,
    console::Failure,
    domain::{ClusterId, RestorePoint},
    env::time,
    node::backup::OldCluster,
    volume::history::{SKEW_MS_MAX, When, exact_time},
};

/// Which state of each job is wanted.
pub(super) enum Goal {
    Latest,
    Time(u64),
    /// Jobs without this savepoint get their latest state.
    Savepoint(String),
}

/// What is done about a job's workers of `run`, whose archived states end at different moments.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Alignment {
    /// They go back to a cut, if that costs no more than one interval.
    IfCheap,
    AtAnyCost,
    /// Each gets its own state.
    Independent,
}

impl Alignment {
    pub(super) fn of(consistent: bool, independent: bool) -> Self {
        match (consistent, independent) {
            (true, _) => Self::AtAnyCost,
            (_, true) => Self::Independent,
            _ => Self::IfCheap,
        }
    }
}

impl Goal {
    /// Whoever names an earlier state wants to undo what came after it.
    fn survivors(&self) -> Survivors {
        match self {
            Self::Latest => Survivors::Upload,
            Self::Time(_) | Self::Savepoint(_) => Survivors::Refuse,
        }
    }

    pub(super) fn of(at: Option<At>) -> Result<Self, Failure> {
        let now = time::unix_millis();
        match at {
            None | Some(At::Point(RestorePoint::Latest)) => Ok(Self::Latest),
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
    /// The state that `--at` names for the volumes; `None` if they get their latest.
    when: Option<When>,
    /// Why the volumes may be at different moments.
    doubt: Option<String>,
}

struct Disaster<'a> {
    commands: &'a Commands<'a>,
    goal: Goal,
    alignment: Alignment,
    /// The newest cluster of the archive.
    from: ClusterId,
    left_out: Vec<WorkerRow>,
}

/// Each job's manifests and workers of `run`, by the job's name.
fn by_job(
    jobs: Vec<ArchivedJob>,
    workers: Vec<Search>,
) -> BTreeMap<String, (Option<ArchivedJob>, Vec<Search>)> {
    let mut found = BTreeMap::<_, (_, Vec<_>)>::new();
    for search in workers {
        let name = search
            .job()
            .map_or_else(|| search.name(), ToString::to_string);
        found.entry(name).or_default().1.push(search.with_headers());
    }
    for job in jobs {
        let name = job.job().map_or_else(|| job.name(), ToString::to_string);
        found.entry(name).or_default().0 = Some(job);
    }
    found
}

impl Commands<'_> {
    pub(super) async fn restore_cluster(
        &self,
        data_dir: &Path,
        (old, survivors): (OldCluster, Option<Survivors>),
        (goal, alignment): (Goal, Alignment),
    ) -> Result<(), Failure> {
        let survivors = survivors.unwrap_or(goal.survivors());
        let is_earlier = survivors == Survivors::Refuse;
        let (survey, from) = self.survey().await?;
        let newest_era = survey.newest_era;
        let found = by_job(survey.jobs, survey.workers);

        let mut disaster = Disaster {
            commands: self,
            goal,
            alignment,
            from,
            left_out: Vec::new(),
        };
        let mut jobs = BTreeMap::new();
        for (name, (archived, searches)) in found {
            jobs.insert(name, Box::pin(disaster.choose(archived, searches)).await?);
        }
        if let Goal::Savepoint(name) = &disaster.goal {
            let rows = self.check_savepoint(&jobs, name)?;
            disaster.left_out.extend(rows);
        }

        // After an unreadable object the directory is made anew, with other objects or without their worker.
        loop {
            for (name, job) in &mut jobs {
                disaster.check(name, job)?;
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
                .restore_cluster((&volumes, &states), data_dir, from, old, is_earlier)
                .await
            {
                Ok(new) => {
                    let mut rows = Vec::new();
                    for (name, job) in &jobs {
                        rows.extend(self.rows_of(name, job)?);
                    }
                    rows.extend(disaster.left_out);
                    if is_earlier {
                        self.context.output.talk(survivors.note());
                    }
                    return self.show(rows, Some(Restored::new(data_dir, from, new, old)));
                }
                Err(error) => Box::pin(disaster.avoid(&mut jobs, error)).await?,
            }
        }
    }

    /// Refuses a savepoint that no worker of `run` has. Returns a row for each job with checkpoints that must still be rewound to it.
    fn check_savepoint(
        &self,
        jobs: &BTreeMap<String, Job>,
        savepoint: &str,
    ) -> Result<Vec<WorkerRow>, Failure> {
        let with_checkpoints = jobs
            .iter()
            .filter(|(_, job)| job.found.iter().any(|it| it.state.has_savepoint(savepoint)));
        let mut names = with_checkpoints.map(|it| it.0);
        let rewind = |name: &str| {
            format!("run `dos-cluster job rewind {name} --at {savepoint}` in the new cluster")
        };

        if jobs.values().any(|it| it.when.is_some()) {
            let row = |name: &String| WorkerRow {
                worker: format!("{name}/*"),
                problem: Some(format!(
                    "its workers with checkpoints have their latest state: {}",
                    rewind(name)
                )),
                ..WorkerRow::default()
            };
            return Ok(names.map(row).collect());
        }
        Err(match names.next() {
            Some(name) => Failure::refused(format!(
                "job {name} makes checkpoints, so only a running cluster can return it to \
                 savepoint {savepoint}"
            ))
            .try_next(format!("restore without --at, then {}", rewind(name))),
            None => self.archive.lacks(&format!("savepoint {savepoint}")).into(),
        })
    }

    /// Also prints the job's warnings.
    fn rows_of(&self, name: &str, job: &Job) -> Result<Vec<WorkerRow>, Failure> {
        let output = &self.context.output;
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
                (Err(error), Ok(latest))
                    if error.is_absence() && !latest.has_workers() && !latest.is_removed() =>
                {
                    Ok(FoundJob::new(latest, None))
                }
                (found, _) => found,
            };
            job.found = self.or_leave_out(archived, found)?;
        }

        let cuts = Cuts::of(job.archived.as_ref());
        let then = job
            .found
            .as_ref()
            .filter(|_| matches!(self.goal, Goal::Time(_)));
        self.report_unarchived(cuts.workers(then.map(|it| &it.state)), &searches);
        searches = self.without_removed(searches).await?;
        job.when = match &self.goal {
            Goal::Time(at) if searches.len() > 1 => Some(When::At(second_before(*at))),
            Goal::Time(at) => Some(When::At(*at)),
            Goal::Savepoint(name) if has_bookmark(&mut searches, name).await? => {
                Some(When::Bookmark(name.clone()))
            }
            _ => None,
        };
        for mut search in searches {
            cuts.inform(&mut search);
            match search.find(job.when.clone(), self.commands.fallback).await {
                Ok(found) => job.volumes.push((search, found)),
                Err(error) => self.left_out.push(failed(search.name(), error)?),
            }
        }
        Box::pin(self.align(&mut job)).await?;
        Ok(job)
    }

    /// Leaves out the job's workers of which only its manifest knows.
    fn report_unarchived<'w>(
        &mut self,
        listed: impl Iterator<Item = &'w str>,
        searches: &[Search],
    ) {
        let unarchived = listed.filter(|name| searches.iter().all(|it| it.name() != *name));
        self.left_out.extend(unarchived.map(|name| WorkerRow {
            worker: name.into(),
            problem: Some("its job had this worker, but the archive has no state of it".into()),
            ..WorkerRow::default()
        }));
    }

    /// Drops the removed workers, except those that the job may still have had in the requested state.
    async fn without_removed(&self, searches: Vec<Search>) -> Result<Vec<Search>, Error> {
        let mut kept = Vec::new();
        for mut search in searches {
            let is_gone = search.is_removed()
                && match &self.goal {
                    Goal::Latest => true,
                    Goal::Time(at) => search.was_removed_by(*at).await?,
                    Goal::Savepoint(name) => {
                        !has_bookmark(std::slice::from_mut(&mut search), name).await?
                    }
                };
            match is_gone {
                true => self.commands.note_removed(&search),
                false => kept.push(search),
            }
        }
        Ok(kept)
    }

    /// Refuses a job that may not be in the requested state.
    fn check(&self, name: &str, job: &Job) -> Result<(), Failure> {
        let commands = self.commands;
        if let (Goal::Time(_), Some(found)) = (&self.goal, &job.found) {
            let why = found.inexact.as_deref();
            commands.require_exact(&format!("job {name}"), found.state.unix_ms(), why)?;
        }
        for (search, found) in job.volumes.iter().filter(|_| job.when.is_some()) {
            commands.require_exact(&search.name(), found.unix_ms(), found.inexact.as_deref())?;
        }

        let Some(why) = &job.doubt else {
            return Ok(());
        };
        let mut refusal = no_cut(name, why);
        if commands.fallback != Fallback::TakeNearest
            && !matches!(job.when, Some(When::Bookmark(_)))
        {
            refusal =
                refusal.try_next("--nearest, for the closest earlier moment that all of them have");
        }
        Err(refusal.try_next("--independent, to give each worker its own state"))
    }

    /// Workers that were retired after the state that `--at` names belong to their job again.
    fn forget_removals(&self, job: &mut Job) {
        for (_, found) in job.volumes.iter_mut().filter(|_| job.when.is_some()) {
            found.forget_removal_after(match self.goal {
                Goal::Time(at) => at,
                _ => found.unix_ms(),
            });
        }
    }

    /// Moves a job's volumes to one moment, as far as the flags allow that. Otherwise notes why they are not.
    async fn align(&self, job: &mut Job) -> Result<(), Error> {
        let (cuts, volumes) = (Cuts::of(job.archived.as_ref()), &mut job.volumes);
        job.doubt = None;
        if self.alignment == Alignment::Independent || volumes.len() < 2 {
            return Ok(());
        }

        let mut states = volumes.iter().map(|it| &it.1);
        let (at, doubt) = match job.when {
            None => {
                let at_any_cost = self.alignment == Alignment::AtAnyCost;
                (None, cuts.align(volumes, at_any_cost).await?)
            }
            Some(When::At(at)) => {
                let doubt = states.find_map(|it| cuts.doubt(it, at).or_else(|| it.inexact.clone()));
                (Some(at), doubt)
            }
            Some(_) => {
                let are_apart = !states.is_sorted_by(|a, b| a.unix_ms() == b.unix_ms());
                let why = "their bookmarks were made one by one, and not by `job bookmark`";
                let inexact = volumes.iter().find_map(|it| it.1.inexact.clone());
                job.doubt = inexact.or_else(|| are_apart.then(|| why.into()));
                return Ok(());
            }
        };

        if doubt.is_some()
            && self.commands.fallback == Fallback::TakeNearest
            && cuts.move_to_nearest(volumes, at).await?
        {
            for (_, found) in volumes {
                found.inexact.clone_from(&doubt);
            }
        } else {
            job.doubt = doubt;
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
                    Box::pin(self.align(job)).await?;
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
