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
        archive::{Archive, Found, Head},
        command,
        workers::{self, WorkerRow},
    },
    client::history::exact_time,
    console::{Column, Context, Exit, Failure, Progress, fields, or_dash, table},
    domain::ClusterId,
    node::backup::OldCluster,
};

pub(super) struct Commands<'a> {
    pub(super) context: &'a Context,
    pub(super) archive: Archive,
    pub(super) cluster: Option<ClusterId>,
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

impl Commands<'_> {
    fn row(&self, found: &Found, files: u64) -> WorkerRow {
        if let Some(why) = &found.inexact {
            let warning = format!(
                "warning: {} may have had later files than those of {}: {why}",
                found.worker,
                exact_time(found.unix_ms())
            );
            self.context.output.warn(&warning);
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
        let heads = self.archive.worker(&wanted.worker, self.cluster).await?;
        let found = self.archive.locate(&heads, wanted.when.as_ref()).await?;
        drop(finding);
        let progress = Progress::bytes(found.bytes(), format!("restoring {}", found.worker));
        let files = found
            .restore(wanted.to, &wanted.only, |done| progress.set(done))
            .await?;
        drop(progress);
        self.show(vec![self.row(&found, files)], None)
    }

    /// Does `work` for each worker that was not removed. One whose own objects are at fault does not hold up the others.
    async fn each(
        &self,
        mut work: impl AsyncFnMut(&[Head]) -> Result<WorkerRow, Failure>,
    ) -> Result<Vec<WorkerRow>, Failure> {
        let mut rows = Vec::new();
        for heads in self.archive.workers(None, self.cluster).await? {
            let worker = or_dash(heads.as_ref().ok().map(|it| &it[0].worker));
            let done = match heads {
                Ok(heads) if heads.last().is_some_and(Head::is_removed) => {
                    self.context
                        .output
                        .talk(&format!("note: {worker} was removed, and is left out"));
                    continue;
                }
                Ok(heads) => {
                    Head::require_one_history(&heads)?;
                    work(&heads).await
                }
                Err(error) => Err(error.into()),
            };
            rows.push(match done {
                Err(failure) if failure.exit == Exit::Verification => WorkerRow {
                    worker,
                    problem: Some(failure.message),
                    ..WorkerRow::default()
                },
                done => done?,
            });
        }
        match rows.is_empty() {
            true => Err(Failure::refused(format!("{} has no workers", self.archive))
                .try_next(command("list", &self.archive))),
            false => Ok(rows),
        }
    }

    pub(super) async fn restore_cluster(
        &self,
        data_dir: &Path,
        old: OldCluster,
    ) -> Result<(), Failure> {
        let mut states = Vec::new();
        let mut rows = self
            .each(async |heads| {
                let found = self.archive.locate(heads, None).await?;
                let row = self.row(&found, 0);
                states.push(found);
                Ok(row)
            })
            .await?;
        let Some(from) = states
            .iter()
            .max_by_key(|it| (it.era(), it.unix_ms()))
            .map(Found::cluster)
        else {
            return self.show(rows, None);
        };
        // After damage the directory is made anew, without that worker.
        while !states.is_empty() {
            let failure = match self
                .archive
                .restore_cluster(&states, data_dir, from, old)
                .await
            {
                Ok(new) => return self.show(rows, Some(Restored::new(data_dir, from, new, old))),
                Err(failure) => failure,
            };
            let Some(damaged) = states.iter().position(|it| it.is_damaged_by(&failure)) else {
                return Err(failure.into());
            };
            let worker = states.remove(damaged).worker.to_string();
            rows.retain(|it| it.worker != worker);
            rows.push(WorkerRow {
                worker,
                problem: Some(failure.to_string()),
                ..WorkerRow::default()
            });
        }
        self.show(rows, None)
    }

    pub(super) async fn verify(&self, scratch: &Path) -> Result<(), Failure> {
        let rows = self.each(async |heads| {
            let progress = Progress::spinner(format!("restoring {}", heads[0].worker));
            let (found, files) = self.archive.verify(heads, scratch).await?;
            drop(progress);
            Ok(self.row(&found, files))
        });
        self.show(rows.await?, None)
    }

    pub(super) async fn list(&self) -> Result<(), Failure> {
        let (mut chains, output) = (Vec::new(), &self.context.output);
        for heads in self.archive.workers(None, None).await? {
            let heads = match heads {
                Err(error) if error.is_unreadable() => {
                    output.warn(&format!("warning: {error}"));
                    continue;
                }
                heads => heads?,
            };
            for head in heads {
                let (periods, bookmarks) = head.reach().await?;
                let condition = match () {
                    () if head.is_damaged() => "damaged",
                    () if head.is_removed() => "removed",
                    () if periods.is_empty() => "unfinished",
                    () => "complete",
                };
                let periods = periods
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
                    bookmarks,
                });
            }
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
