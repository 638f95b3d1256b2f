//! The operations that legacy commands need of the cluster.

use super::budget::WINDOW_BYTES;
use crate::{
    client::{AppendOptions, AppendStream, Client, ClientError, Floor, OpenOptions},
    codec::wire::worker_to_pb,
    domain::{
        JobName, JournalRef, Offset, WorkerKind, WorkerRef, Writer,
        legacy::{LegacyName, kind_by_name},
    },
    pb,
};

/// How often an empty file is created again when somebody else creates it at the same time.
const CREATE_TRIES_MAX: usize = 4;

/// The state of a journal, as far as legacy commands need it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Seen {
    /// Its length.
    pub(super) tail: u64,
    /// Whether somebody is appending to it.
    pub(super) appending: bool,
    /// The newest writer; 0 if the journal does not exist.
    pub(super) writer: Writer,
}

impl Seen {
    fn of(stat: &pb::JournalStat) -> Self {
        Self {
            tail: stat.tail,
            appending: stat.appending,
            writer: Writer(stat.token.map_or(0, |token| token.writer)),
        }
    }
}

/// The names of a job's workers.
pub(super) async fn workers(client: &Client, job: &JobName) -> Result<Vec<String>, ClientError> {
    let listed = match client.list_workers(Some(job), Floor::Linearizable).await {
        Err(error) if error.is_unknown_name() => return Ok(Vec::new()),
        listed => listed?,
    };
    let workers = listed.workers.into_iter().filter_map(|stat| stat.worker);
    Ok(workers.map(|worker| worker.worker).collect())
}

/// Whether a worker is retired, and has a checkpoint from which it could be restored.
pub(super) async fn is_set_aside(client: &Client, worker: &WorkerRef) -> Result<bool, ClientError> {
    let listed = client.list_workers(Some(&worker.job), Floor::Linearizable);
    let name = Some(worker_to_pb(worker));
    let mut workers = listed.await?.workers.into_iter();
    Ok(workers.any(|it| {
        it.worker == name && it.retired_at_unix_ms.is_some() && it.newest_checkpoint.is_some()
    }))
}

/// The journals of a worker, by name; empty if the worker is unknown.
pub(super) async fn journals(
    client: &Client,
    worker: &WorkerRef,
) -> Result<Vec<(String, Seen)>, ClientError> {
    let listed = match client
        .list_journals(None, Some(worker), Floor::Linearizable)
        .await
    {
        Err(error) if error.is_unknown_name() => return Ok(Vec::new()),
        listed => listed?,
    };
    let named = listed.journals.into_iter().filter_map(|stat| {
        let seen = Seen::of(&stat);
        Some((stat.journal?.journal, seen))
    });
    Ok(named.collect())
}

/// A journal's record, and a log index at which every member has all of it; `None` if it does not exist.
async fn stat(
    client: &Client,
    journal: &JournalRef,
) -> Result<Option<(pb::JournalStat, u64)>, ClientError> {
    let found = match client.stat(journal, Floor::Linearizable).await {
        Err(error) if error.is_unknown_name() => return Ok(None),
        found => found?,
    };
    let applied = found.applied_index;
    Ok(found.stat.map(|stat| (stat, applied)))
}

/// The current state of `journal`; the default if it does not exist.
pub(super) async fn look(client: &Client, journal: &JournalRef) -> Result<Seen, ClientError> {
    let found = stat(client, journal).await?;
    Ok(found.map_or_else(Seen::default, |(stat, _)| Seen::of(&stat)))
}

/// A journal's length, and a log index at which every member has all of it; `None` if it does not exist.
pub(super) async fn length(
    client: &Client,
    journal: &JournalRef,
) -> Result<Option<(u64, u64)>, ClientError> {
    let found = stat(client, journal).await?;
    Ok(found.map(|(stat, applied)| (stat.tail, applied)))
}

/// Opens a journal at the end that was seen, replacing only the writer that was seen. Creates the worker and the journal if they
/// do not exist.
pub(super) async fn open(
    client: &Client,
    journal: &JournalRef,
    seen: Seen,
    window_bytes: usize,
) -> Result<AppendStream, ClientError> {
    // The protocol does not say who connects. A client that writes other files is no worker of Wallaroo.
    let kind = kind_by_name(journal.journal.as_str());
    let open = match LegacyName::of(journal.journal.as_str(), kind) {
        Some(_) => OpenOptions {
            kind: Some(WorkerKind::Wallaroo),
            ..OpenOptions::default()
        },
        None => OpenOptions::plain_writer(journal),
    };
    let (epoch, _) = client.open_worker_with(&journal.owner, open).await?;
    let options = AppendOptions {
        window_bytes,
        // If the cluster is away, the worker has to wait, but it keeps its connection.
        give_up_after: None,
        over: Some(seen.writer),
    };
    let expected = Some(Offset(seen.tail));
    AppendStream::open(client, journal, kind, epoch, expected, options).await
}

/// A journal's length, all of which is durable; creates the journal if it does not exist.
pub(super) async fn length_or_create(
    client: &Client,
    journal: &JournalRef,
) -> Result<u64, ClientError> {
    let mut tries = 0;
    loop {
        if let Some((tail, _)) = length(client, journal).await? {
            return Ok(tail);
        }
        let created = match open(client, journal, Seen::default(), WINDOW_BYTES).await {
            Ok(stream) => stream.close().await.map(|_| ()),
            Err(error) => Err(error),
        };
        tries += 1;
        match created {
            Err(error) if tries >= CREATE_TRIES_MAX || error.rejected().is_none() => {
                return Err(error);
            }
            // Created by this call, or by somebody else meanwhile.
            _ => {}
        }
    }
}

/// Deletes a journal.
pub(super) async fn delete(client: &Client, journal: &JournalRef) -> Result<(), ClientError> {
    client.delete_journal(journal).await
}
