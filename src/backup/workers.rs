//! Restores workers from a backup, without a cluster. The backup is opened in scratch space, and the usual restore runs against it.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Serialize;

use super::{
    advice,
    archive::{Archive, JobState},
    scratch::Scratch,
    source::Source,
};
use crate::{
    client::{
        Client, ClientError, ErrorKind, Floor,
        restore::{RestoreOptions, RestoreReport, is_unmapped, refusal},
    },
    codec::wire,
    console::{Context, Failure, Progress, cannot, exit::or_what_is_there},
    domain::{JournalKind, Rejected, RestorePoint, WorkerRef},
    env::fs,
    node::backup::{OfflineNode, OldCluster, Portion, Restoring},
    volume::history::{Earlier, Located, When},
};

/// The result for one worker.
#[derive(Debug, Default, Serialize)]
pub(crate) struct WorkerRow {
    pub(crate) worker: String,
    pub(crate) checkpoint: Option<String>,
    /// Of files at a time: when they were last changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) at_unix_ms: Option<u64>,
    /// Why the worker may have had later files at the time that was asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) inexact: Option<String>,
    pub(crate) files: u64,
    /// Of its journals.
    pub(crate) bytes: u64,
    /// Why it was not restored whole.
    pub(crate) problem: Option<String>,
}

impl WorkerRow {
    fn of(worker: &WorkerRef, report: &RestoreReport) -> Self {
        let journals = || report.journals.iter();
        let raw = journals().filter(|journal| journal.kind == JournalKind::Raw);
        let first = report.refused.first();
        let unknown = journals().find(|it| it.unknown_records > 0).map(|it| {
            format!(
                "journal {} has records that this release does not know; use a newer one",
                it.name
            )
        });
        Self {
            worker: worker.to_string(),
            checkpoint: report.checkpoint.map(|id| id.to_string()),
            at_unix_ms: None,
            inexact: None,
            files: report.files + raw.count() as u64,
            bytes: journals().map(|journal| journal.bytes).sum(),
            problem: first
                .map(|first| refusal(report.refused.len(), &first.path, &first.why))
                .map(advice::without_commands)
                .or(unknown),
        }
    }
}

pub(crate) fn options(worker: &WorkerRef, to: PathBuf) -> RestoreOptions {
    RestoreOptions {
        ranges_at_once: 2,
        ..RestoreOptions::new(worker.clone(), to, "dos-cluster backup")
    }
}

/// Opens a backup, and runs `work` with a client of it and a scratch directory. Fetches what the `only` worker needs, or else fetches
/// and verifies everything.
async fn with_client<T>(
    context: &Context,
    (source, scratch): (&Source, &Path),
    only: Option<WorkerRef>,
    work: impl AsyncFnOnce(&Client, &Path) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let manifest = source.manifest();
    let first = only.as_ref().map_or(Portion::All, |_| Portion::Tables);
    let bytes = first.bytes(manifest);
    let scratch = Scratch::new(scratch, bytes)?;
    let data_dir = scratch.dir.join("node");
    let restoring = Restoring::begin(manifest.clone(), data_dir.clone(), bytes).await?;
    source.fetch(context, first, &restoring.image).await?;

    match only {
        Some(worker) => {
            source
                .fetch_worker(context, worker, (&scratch, &restoring.image))
                .await?
        }
        None => source.verify_copy(context, &restoring.image).await?,
    }

    restoring.finish(OldCluster::LeftAlone).await?;
    serve(data_dir, async |client| work(client, &scratch.dir).await).await
}

/// Runs `work` with a client of a restored data directory.
async fn serve<T>(
    data_dir: PathBuf,
    work: impl AsyncFnOnce(&Client) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let node = OfflineNode::start(data_dir).await;
    let node = node.context("cannot open the backup")?;
    let client = Client::over(OfflineNode::ADDRESS, node.channel())?;
    let result = Box::pin(work(&client)).await;
    node.stop().await;
    result.map_err(advice::of_backup)
}

/// To be asked before anything is fetched, which may take hours.
pub(crate) fn require_empty(to: &Path) -> Result<(), Failure> {
    match fs::list_content(to) {
        Ok(names) if !names.is_empty() => {
            Err(Failure::refused(format!("{} is not empty", to.display())).try_next("another --to"))
        }
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(cannot("restore into", to, &error))
        }
        _ => Ok(()),
    }
}

/// Restores one worker into `options.to`. `resolve` asks the opened backup which state is meant. With `nearest`, an earlier one
/// will do.
pub(crate) async fn restore_one(
    context: &Context,
    (source, scratch): (&Source, &Path),
    (options, only, nearest): (RestoreOptions, &[PathBuf], bool),
    resolve: impl AsyncFnOnce(&Client) -> Result<(RestorePoint, Option<When>), Failure>,
) -> Result<WorkerRow, Failure> {
    require_empty(&options.to)?;
    let worker = options.worker.clone();
    let restore = async |client: &Client, _: &Path| {
        restore_opened(
            context,
            client,
            source.manifest().made_at_unix_ms,
            (options, only, nearest),
            resolve,
        )
        .await
    };
    with_client(context, (source, scratch), Some(worker), restore).await
}

/// The same for a worker of an archived job. The whole job is downloaded into scratch space.
pub(crate) async fn restore_archived(
    context: &Context,
    (archive, job, scratch): (&Archive, &JobState, &Path),
    (options, only): (RestoreOptions, &[PathBuf]),
    resolve: impl AsyncFnOnce(&Client) -> Result<(RestorePoint, Option<When>), Failure>,
) -> Result<WorkerRow, Failure> {
    let scratch = Scratch::new(scratch, job.bytes())?;
    let data_dir = scratch.dir.join("node");
    archive
        .restore_cluster(
            (&[], &[job]),
            &data_dir,
            job.cluster(),
            OldCluster::LeftAlone,
            false,
        )
        .await?;
    let restore = async |client: &Client| {
        restore_opened(
            context,
            client,
            job.unix_ms(),
            (options, only, false),
            resolve,
        )
        .await
    };
    Ok(WorkerRow {
        at_unix_ms: Some(job.unix_ms()),
        ..Box::pin(serve(data_dir, restore)).await?
    })
}

async fn restore_opened(
    context: &Context,
    client: &Client,
    made_at_unix_ms: u64,
    (options, only, nearest): (RestoreOptions, &[PathBuf], bool),
    resolve: impl AsyncFnOnce(&Client) -> Result<(RestorePoint, Option<When>), Failure>,
) -> Result<WorkerRow, Failure> {
    let worker = options.worker.clone();
    let (point, when) = resolve(client).await?;
    let options = RestoreOptions { point, ..options };
    let until_unix_ms = Some(made_at_unix_ms);
    let restored = match when.map(|when| Earlier {
        when,
        until_unix_ms,
        nearest,
    }) {
        None if only.is_empty() => extract(client, made_at_unix_ms, options)
            .await
            .map(|it| (it, None)),
        earlier => client.restore_copy(options, (earlier, only), &|_| {}).await,
    };
    match restored {
        Ok((report, located)) => {
            if let Some(warning) = located.as_ref().and_then(Located::warning) {
                context.output.warn(&warning);
            }
            Ok(WorkerRow {
                at_unix_ms: located.as_ref().map(|it| it.unix_ms),
                inexact: located.and_then(|it| it.inexact),
                ..WorkerRow::of(&worker, &report)
            })
        }
        Err(error) => Err(or_what_is_there(client, error).await),
    }
}

async fn extract(
    client: &Client,
    made_at_unix_ms: u64,
    options: RestoreOptions,
) -> Result<RestoreReport, ClientError> {
    let _restoring = Progress::spinner(format!("restoring {}", options.worker));
    client.restore_from_backup(options, made_at_unix_ms).await
}

/// Verifies the backup, and restores one worker after the other into scratch space.
pub(crate) async fn restore_all(
    context: &Context,
    source: &Source,
    scratch: &Path,
) -> Result<Vec<WorkerRow>, Failure> {
    let restore = async |client: &Client, scratch: &Path| {
        let (to, mut rows) = (scratch.join("worker"), Vec::new());
        for stat in client
            .list_workers(None, Floor::Linearizable)
            .await?
            .workers
        {
            let worker = wire::worker_from_pb(stat.worker).context("cannot list the workers")?;
            if stat.retired_at_unix_ms.is_none() {
                rows.push(try_worker(client, source, &worker, &to).await?);
                let _ = fs::remove_tree(&to);
            }
        }
        Ok(rows)
    };
    with_client(context, (source, scratch), None, restore).await
}

async fn try_worker(
    client: &Client,
    source: &Source,
    worker: &WorkerRef,
    to: &Path,
) -> Result<WorkerRow, Failure> {
    let mut options = options(worker, to.to_owned());
    let mut restored = extract(client, source.manifest().made_at_unix_ms, options.clone()).await;
    // A legacy worker with several applications, or a part of one, needs a choice. Its journals can be replayed without it.
    if let Err(ClientError::Refused { .. }) = restored {
        options.native = true;
        restored = extract(client, source.manifest().made_at_unix_ms, options).await;
    }
    match restored {
        Ok(mut report) => {
            report.refused.retain(|path| !is_unmapped(&path.why));
            Ok(WorkerRow::of(worker, &report))
        }
        // A worker whose directory is scanned has no state before its first checkpoint.
        Err(error) if matches!(error.rejected(), Some(Rejected::NoRecoveryLine { .. })) => {
            Ok(WorkerRow {
                worker: worker.to_string(),
                ..WorkerRow::default()
            })
        }
        Err(error) if matches!(error.kind(), ErrorKind::Verification | ErrorKind::Rejected) => {
            Ok(WorkerRow {
                worker: worker.to_string(),
                problem: Some(advice::without_commands(error.to_string())),
                ..WorkerRow::default()
            })
        }
        Err(error) => Err(Failure::from(error).try_next("another --scratch DIR")),
    }
}
