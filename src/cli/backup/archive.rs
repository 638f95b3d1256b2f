//! The commands of `backup` on an archive.

use std::path::Path;

use serde::Serialize;

use super::{
    one_worker::OneWorker,
    summary::{self, Restored},
};
use crate::{
    backup::{
        Error,
        archive::{Archive, ArchivedJob, Cuts, Fallback, Found, FoundJob, Search, Survey},
        workers::{self, WorkerRow},
    },
    console::{Column, Context, Failure, Progress, counted, fields, or_dash, table},
    domain::{ByteSize, ClusterId, WorkerRef},
    volume::history::{When, cut_warning, exact_time},
};

pub(super) struct Commands<'a> {
    pub(super) context: &'a Context,
    pub(super) archive: Archive,
    pub(super) cluster: Option<ClusterId>,
    pub(super) fallback: Fallback,
}

#[derive(Serialize)]
struct Summary {
    archive: String,
    downloaded_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<Restored>,
    workers: Vec<WorkerRow>,
}

#[derive(Serialize)]
struct ChainRow {
    worker: String,
    cluster_id: String,
    folder: String,
    condition: &'static str,
    /// In each, every state can be restored.
    periods: Vec<Period>,
    bookmarks: Vec<String>,
}

#[derive(Serialize)]
struct Period {
    from_unix_ms: u64,
    to_unix_ms: u64,
}

impl From<(u64, u64)> for Period {
    fn from((from_unix_ms, to_unix_ms): (u64, u64)) -> Self {
        Self {
            from_unix_ms,
            to_unix_ms,
        }
    }
}

pub(super) async fn avoid(search: &mut Search, error: Error) -> Result<Found, Error> {
    let _looking = Progress::spinner(format!("looking for other objects of {}", search.name()));
    search.avoid(error).await
}

/// The row of a worker whose own objects are at fault, and which does not hold up the others. Any other error ends the command.
pub(super) fn failed(worker: String, error: Error) -> Result<WorkerRow, Failure> {
    let is_own = matches!(
        error,
        Error::Unreadable(_) | Error::Unfinished { .. } | Error::BadRecords(_) | Error::Absent(_)
    );
    let failure = Failure::from(error);
    if !is_own {
        return Err(failure);
    }
    let problem = failure
        .tries
        .iter()
        .fold(failure.message, |text, step| format!("{text}; try: {step}"));
    Ok(WorkerRow {
        worker,
        problem: Some(problem),
        ..WorkerRow::default()
    })
}

/// The refusal of states that a job's workers may never have had together.
pub(super) fn no_cut(job: &str, why: &str) -> Failure {
    Failure::refused(format!(
        "the workers of job {job} may be at different moments: {why}"
    ))
}

/// The rows of the workers whose journals a job's state lacks.
pub(super) fn lost_rows(found: &FoundJob) -> Result<Vec<WorkerRow>, Failure> {
    let lost = found.lost.iter();
    lost.map(|(worker, object)| failed(worker.to_string(), Error::Unreadable(object.clone())))
        .collect()
}

impl Commands<'_> {
    /// Refuses the state of `unix_ms` if there is a reason `why` it may not be the one that `--at` names, unless `--nearest` allows that.
    pub(super) fn require_exact(
        &self,
        name: &str,
        unix_ms: u64,
        why: Option<&str>,
    ) -> Result<(), Failure> {
        let Some(why) = why.filter(|_| self.fallback != Fallback::TakeNearest) else {
            return Ok(());
        };
        let (archive, time) = (&self.archive, exact_time(unix_ms));
        let message = format!("{archive} may lack the requested state of {name}: {why}");
        let nearest =
            format!("--nearest, for the closest earlier state; that of {name} is from {time}");
        Err(Failure::refused(message).try_next(nearest))
    }

    pub(super) fn warn_inexact(&self, worker: &str, unix_ms: u64, why: &str) {
        let time = exact_time(unix_ms);
        let warning =
            format!("warning: {worker} may have had later files than those of {time}: {why}");
        self.context.output.warn(&warning);
    }

    pub(super) fn row(&self, found: &Found, files: u64) -> WorkerRow {
        if let Some(why) = &found.inexact {
            self.warn_inexact(&found.worker.to_string(), found.unix_ms(), why);
        } else if let Some(object) = &found.avoided {
            self.context.output.warn(&format!(
                "warning: {object}; {} is restored without that object",
                found.worker
            ));
        }
        WorkerRow {
            worker: found.worker.to_string(),
            at_unix_ms: Some(found.unix_ms()),
            files,
            bytes: found.bytes(),
            inexact: found.inexact.clone(),
            ..WorkerRow::default()
        }
    }

    pub(super) fn show(
        &self,
        workers: Vec<WorkerRow>,
        restored: Option<Restored>,
    ) -> Result<(), Failure> {
        let summary = Summary {
            archive: self.archive.to_string(),
            downloaded_bytes: self.archive.downloaded_bytes(),
            restored,
            workers,
        };
        self.context.output.show(&summary, |it| {
            let mut shown = vec![
                ("archive", it.archive.clone()),
                ("downloaded", ByteSize(it.downloaded_bytes).to_string()),
            ];
            shown.extend(it.restored.iter().flat_map(Restored::fields));
            let columns: &[Column<WorkerRow>] = &[
                ("worker", |row| row.worker.clone()),
                ("result", summary::result),
            ];
            format!("{}\n{}", fields(&shown), table(&it.workers, columns))
        })?;
        if let Some(restored) = &summary.restored {
            restored.advise(self.context);
        }
        summary::require_whole(&summary.workers)
    }

    pub(super) async fn restore_worker(
        &self,
        flags: OneWorker,
        scratch: &Path,
    ) -> Result<(), Failure> {
        let (worker, to) = flags.worker_and_directory()?;
        workers::require_empty(&to)?;
        let finding = Progress::spinner(format!("looking for {worker}"));
        let mut survey = self.archive.survey(Some(&worker), self.cluster).await?;
        let (search, job) = (survey.workers.pop(), survey.jobs.pop());

        if let Some(job) = job
            .as_ref()
            .filter(|_| search.as_ref().is_none_or(Search::is_removed))
        {
            let found = self.find_in_job(job, &worker, flags.time(), survey.newest_cluster);
            match Box::pin(found).await {
                Ok(FoundJob { state, inexact, .. }) => {
                    drop(finding);
                    if flags.time().is_some() {
                        let name = worker.to_string();
                        self.require_exact(&name, state.unix_ms(), inexact.as_deref())?;
                    }
                    let state = state.only(&worker);
                    let row =
                        flags.restore_archived(self.context, (&self.archive, &state, scratch));
                    let row = Box::pin(row).await?;
                    if let Some(why) = &inexact {
                        self.warn_inexact(&row.worker, state.unix_ms(), why);
                    }
                    return self.show(vec![WorkerRow { inexact, ..row }], None);
                }
                Err(error) if search.is_none() => return Err(error.into()),
                _ => {}
            }
        }

        let mut search = search.ok_or_else(|| self.archive.lacks(&format!("worker {worker}")))?;
        let (wanted, cuts) = (flags.of_archive()?, Cuts::of(job.as_ref()));
        let is_named = wanted.when.is_some();
        cuts.inform(&mut search);
        let mut found = search.find(wanted.when.clone(), self.fallback).await?;
        if let (Some(When::At(at)), None, true) = (wanted.when, &found.inexact, survey.has_others) {
            let aligned =
                cuts.align_one((&self.archive, self.cluster), (&mut search, &mut found), at);
            // With `--nearest`, the objects of other workers must not keep this one from being restored.
            let doubt = Box::pin(aligned)
                .await
                .unwrap_or_else(|it| Some(it.to_string()));
            if let Some(why) = doubt {
                if self.fallback != Fallback::TakeNearest {
                    let own = "--nearest, for this worker's own state";
                    return Err(no_cut(worker.job.as_str(), &why).try_next(own));
                }
                finding.aside(|| self.context.output.warn(&cut_warning(&why)));
            }
        }
        drop(finding);
        loop {
            let why = found.inexact.as_deref().filter(|_| is_named);
            self.require_exact(&search.name(), found.unix_ms(), why)?;
            let progress = Progress::bytes(found.bytes(), format!("restoring {}", found.worker));
            let restored = found
                .restore(to.clone(), &wanted.only, |done| progress.set(done))
                .await;
            drop(progress);
            match restored {
                Ok(files) => return self.show(vec![self.row(&found, files)], None),
                Err(error) => found = avoid(&mut search, error).await?,
            }
        }
    }

    /// The state of a job from which one of its workers is restored.
    async fn find_in_job(
        &self,
        job: &ArchivedJob,
        worker: &WorkerRef,
        at: Option<u64>,
        newest: Option<ClusterId>,
    ) -> Result<FoundJob, Error> {
        let found = job.find(at, newest, self.fallback).await?;
        if !found.state.has(worker) {
            let time = exact_time(found.state.unix_ms());
            let why = found
                .inexact
                .map(|why| format!(" in its state of {time}: {why}"));
            let what = format!("worker {worker}{}", why.unwrap_or_default());
            return Err(self.archive.lacks(&what));
        }
        match self.fallback {
            Fallback::TakeNearest => job.nearest_for(found, worker).await,
            _ => Ok(found),
        }
    }

    pub(super) fn note_removed(&self, worker: &Search) {
        let note = format!("note: {} was removed, and is left out", worker.name());
        self.context.output.talk(&note);
    }

    /// All workers, and the newest cluster of their history.
    pub(super) async fn survey(&self) -> Result<(Survey, ClusterId), Failure> {
        let output = &self.context.output;
        let survey = self.archive.survey(None, self.cluster).await?;
        let newest = survey.newest_cluster.ok_or_else(|| self.no_workers())?;
        if survey.elsewhere > 0 {
            output.warn(&format!("warning: this leaves out {} that only other clusters have archived; `backup list` shows all", counted(survey.elsewhere, "worker")));
        }
        Ok((survey, newest))
    }

    pub(super) fn no_workers(&self) -> Failure {
        self.archive.lacks("workers").into()
    }

    pub(super) async fn verify(&self, scratch: &Path) -> Result<(), Failure> {
        let mut rows = Vec::new();
        let (mut survey, _) = self.survey().await?;
        for removed in survey.workers.extract_if(.., |it| it.is_removed()) {
            self.note_removed(&removed);
        }
        for mut search in survey.workers {
            let progress = Progress::spinner(format!("restoring {}", search.name()));
            let verified = search.verify(scratch).await;
            drop(progress);
            rows.push(match verified {
                Ok((found, files)) => self.row(&found, files),
                Err(error) => failed(search.name(), error)?,
            });
        }
        for job in survey.jobs {
            let _progress = Progress::spinner(format!("reading {}", job.name()));
            match job.verify().await {
                Ok(found) => rows.extend(found.rows().into_iter().chain(lost_rows(&found)?)),
                Err(error) => rows.push(failed(job.name(), error)?),
            }
        }

        if rows.is_empty() {
            return Err(self.no_workers());
        }
        self.show(rows, None)
    }

    async fn worker_chains(&self) -> Result<Vec<ChainRow>, Failure> {
        let (mut chains, output) = (Vec::new(), &self.context.output);
        for head in self.archive.heads().await? {
            let head = match head {
                Ok(head) => head,
                Err(object) => {
                    output.warn(&format!("warning: {object}"));
                    continue;
                }
            };
            let reach = head.reach().await?;
            let condition = match () {
                () if head.is_damaged() => "damaged",
                () if head.is_removed() => "removed",
                () if reach.is_cold => "cold",
                () if reach.periods.is_empty() => "unfinished",
                () => "complete",
            };
            let periods = reach.periods.into_iter().map(Period::from).collect();
            chains.push(ChainRow {
                worker: head.worker.to_string(),
                cluster_id: head.cluster().to_string(),
                folder: head.folder(),
                condition,
                periods,
                bookmarks: reach.bookmarks,
            });
        }
        Ok(chains)
    }

    pub(super) async fn list(&self) -> Result<(), Failure> {
        let chains = self.worker_chains().await?;
        let jobs = self
            .archive
            .list_jobs()
            .await?
            .into_iter()
            .map(|it| ChainRow {
                worker: it.job,
                cluster_id: it.cluster.to_string(),
                folder: it.folder,
                condition: it.condition,
                periods: it.periods.into_iter().map(Period::from).collect(),
                bookmarks: it.savepoints,
            });
        let jobs: Vec<_> = jobs.collect();

        let rows = chains
            .iter()
            .chain(&jobs)
            .flat_map(|chain| (0..chain.periods.len().max(1)).map(move |nth| (chain, nth)));
        let columns: &[Column<(&ChainRow, usize)>] = &[
            ("worker", |(it, _)| it.worker.clone()),
            ("from", |(it, nth)| {
                or_dash(it.periods.get(*nth).map(|it| exact_time(it.from_unix_ms)))
            }),
            ("to", |(it, nth)| {
                or_dash(it.periods.get(*nth).map(|it| exact_time(it.to_unix_ms)))
            }),
            ("condition", |(it, _)| it.condition.into()),
            ("cluster", |(it, _)| it.cluster_id.clone()),
            ("bookmarks", |(it, nth)| {
                if nth + 1 < it.periods.len() {
                    String::new()
                } else {
                    it.bookmarks.join(" ")
                }
            }),
        ];
        self.context.output.show(
            &serde_json::json!({ "chains": chains, "jobs": jobs }),
            |_| table(&rows.collect::<Vec<_>>(), columns),
        )
    }
}
