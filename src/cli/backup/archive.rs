//! The commands of `backup` on an archive.

use std::path::Path;

use indicatif::HumanBytes;
use serde::Serialize;

use super::{
    one_worker::Wanted,
    summary::{self, Restored},
};
use crate::{
    backup::{
        Error,
        archive::{Archive, Fallback, Found, Search},
        command,
        workers::{self, WorkerRow},
    },
    client::history::exact_time,
    console::{Column, Context, Failure, Progress, counted, fields, or_dash, table},
    domain::ClusterId,
    node::backup::OldCluster,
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

async fn avoid(search: &mut Search, error: Error) -> Result<Found, Error> {
    let _looking = Progress::spinner(format!("looking for other objects of {}", search.name()));
    search.avoid(error).await
}

/// The row of a worker whose own objects are at fault, and which does not hold up the others. Any other error ends the command.
fn failed(search: &Search, error: Error) -> Result<WorkerRow, Failure> {
    let is_own = matches!(
        error,
        Error::Unreadable(_) | Error::Unfinished { .. } | Error::BadRecords(_)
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
        worker: search.name(),
        problem: Some(problem),
        ..WorkerRow::default()
    })
}

impl Commands<'_> {
    fn row(&self, found: &Found, files: u64) -> WorkerRow {
        if let Some(why) = &found.inexact {
            let warning = format!(
                "warning: {} may have had later files than those of {}: {why}",
                found.worker,
                exact_time(found.unix_ms())
            );
            self.context.output.warn(&warning);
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

    fn show(&self, workers: Vec<WorkerRow>, restored: Option<Restored>) -> Result<(), Failure> {
        let summary = Summary {
            archive: self.archive.to_string(),
            downloaded_bytes: self.archive.downloaded_bytes(),
            restored,
            workers,
        };
        self.context.output.show(&summary, |it| {
            let mut shown = vec![
                ("archive", it.archive.clone()),
                ("downloaded", HumanBytes(it.downloaded_bytes).to_string()),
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

    pub(super) async fn restore_worker(&self, wanted: Wanted) -> Result<(), Failure> {
        workers::require_empty(&wanted.to)?;
        let finding = Progress::spinner(format!("looking for {}", wanted.worker));
        let mut search = self.archive.worker(&wanted.worker, self.cluster).await?;
        let mut found = search.find(wanted.when, self.fallback).await?;
        drop(finding);
        loop {
            let progress = Progress::bytes(found.bytes(), format!("restoring {}", found.worker));
            let restored = found
                .restore(wanted.to.clone(), &wanted.only, |done| progress.set(done))
                .await;
            drop(progress);
            match restored {
                Ok(files) => return self.show(vec![self.row(&found, files)], None),
                Err(error) => found = avoid(&mut search, error).await?,
            }
        }
    }

    /// The workers that were not removed, and the newest cluster of their history.
    async fn live_workers(&self) -> Result<(Vec<Search>, ClusterId), Failure> {
        let output = &self.context.output;
        let mut survey = self.archive.survey(None, self.cluster).await?;
        for removed in survey.workers.extract_if(.., |it| it.is_removed()) {
            output.talk(&format!(
                "note: {} was removed, and is left out",
                removed.name()
            ));
        }
        let Some(newest) = survey.newest_cluster.filter(|_| !survey.workers.is_empty()) else {
            return Err(Failure::refused(format!("{} has no workers", self.archive))
                .try_next(command("list", &self.archive)));
        };
        if survey.elsewhere > 0 {
            output.warn(&format!("warning: this leaves out {} that only other clusters have archived; `backup list` shows all", counted(survey.elsewhere, "worker")));
        }
        Ok((survey.workers, newest))
    }

    pub(super) async fn restore_cluster(
        &self,
        data_dir: &Path,
        old: OldCluster,
    ) -> Result<(), Failure> {
        let (workers, from) = self.live_workers().await?;
        let mut searches = Vec::new();
        let mut states = Vec::new();
        let mut left_out = Vec::new();
        for mut search in workers {
            match search.find(None, self.fallback).await {
                Ok(found) => {
                    states.push(found);
                    searches.push(search);
                }
                Err(error) => left_out.push(failed(&search, error)?),
            }
        }
        // After an unreadable object the directory is made anew, with other objects of that worker or without it.
        while !states.is_empty() {
            let error = match self
                .archive
                .restore_cluster(&states, data_dir, from, old)
                .await
            {
                Ok(new) => {
                    let rows = states.iter().map(|it| self.row(it, 0)).chain(left_out);
                    return self.show(
                        rows.collect(),
                        Some(Restored::new(data_dir, from, new, old)),
                    );
                }
                Err(error) => error,
            };
            let Some(nth) = searches.iter().position(|it| it.owns(&error)) else {
                return Err(error.into());
            };
            match avoid(&mut searches[nth], error).await {
                Ok(found) => states[nth] = found,
                Err(error) => {
                    states.remove(nth);
                    left_out.push(failed(&searches.remove(nth), error)?);
                }
            }
        }
        self.show(left_out, None)
    }

    pub(super) async fn verify(&self, scratch: &Path) -> Result<(), Failure> {
        let mut rows = Vec::new();
        for mut search in self.live_workers().await?.0 {
            let progress = Progress::spinner(format!("restoring {}", search.name()));
            let verified = search.verify(scratch).await;
            drop(progress);
            rows.push(match verified {
                Ok((found, files)) => self.row(&found, files),
                Err(error) => failed(&search, error)?,
            });
        }
        self.show(rows, None)
    }

    pub(super) async fn list(&self) -> Result<(), Failure> {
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
            let periods = reach
                .periods
                .into_iter()
                .map(|(from_unix_ms, to_unix_ms)| Period {
                    from_unix_ms,
                    to_unix_ms,
                })
                .collect();
            chains.push(ChainRow {
                worker: head.worker.to_string(),
                cluster_id: head.cluster().to_string(),
                folder: head.folder(),
                condition,
                periods,
                bookmarks: reach.bookmarks,
            });
        }
        let rows = chains
            .iter()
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
        output.show(&serde_json::json!({ "chains": chains }), |_| {
            table(&rows.collect::<Vec<_>>(), columns)
        })
    }
}
