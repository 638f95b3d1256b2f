//! Gets the [checksums of a volume's tables](TableChecksums): the [saved](super::saved) ones with what
//! has changed since, or else all from the cluster.

use std::{path::Path, sync::Arc};

use super::saved::Saved;
use crate::{
    client::{
        Client, ClientError,
        local_journal::Segments,
        read_files::{Answer, FilesReader},
        volume::{
            format::{TABLE_FILES, TableChecksums, data_path},
            resync::files::note_part,
        },
    },
    domain::{JournalRef, Offset, WorkerRef, limits::RANGES_MAX},
    env::{
        task,
        time::{self, Duration},
    },
    pb::{self},
};

const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Those after the records up to `end`, where the `local` journal of the copy in `directory` ends.
/// `None` if the servers refuse them, as while they index the journal.
pub(super) async fn get(
    client: &Client,
    (journal, seen): (&JournalRef, &pb::JournalStat),
    (directory, local): (&Path, Arc<Segments>),
    end: Offset,
) -> Result<Option<TableChecksums>, ClientError> {
    if end == Offset::ZERO {
        return Ok(Some(TableChecksums::default()));
    }

    let directory = directory.to_owned();
    let saved = task::blocking(move || {
        let saved = Saved::read(&directory).filter(|it| it.position() <= end)?;
        Some((saved.position() == end && saved.is_of_local(&local), saved))
    });
    let earlier = match saved.await {
        Some((true, current)) => return Ok(current.into_checksums()),
        Some((false, saved)) if saved.is_of_cluster(client, journal).await? => {
            Some(saved.position()).zip(saved.into_checksums())
        }
        _ => None,
    };

    if earlier.is_some()
        && let Some(updated) = fetch(client, &journal.owner, seen, end, earlier).await?
    {
        return Ok(Some(updated));
    }
    tracing::info!(worker = %journal.owner, "fetching the cluster's tables to check the local copy");
    fetch(client, &journal.owner, seen, end, None).await
}

/// Fetches the slots that have changed since an `earlier` position, or else all.
async fn fetch(
    client: &Client,
    worker: &WorkerRef,
    journal: &pb::JournalStat,
    end: Offset,
    earlier: Option<(Offset, TableChecksums)>,
) -> Result<Option<TableChecksums>, ClientError> {
    let (since, checksums) = earlier.unzip();
    let mut checksums = checksums.unwrap_or_default();
    let cluster = client.cluster_id();
    let range = |path: String, to| pb::FileRange {
        path: path.into(),
        from: 0,
        to,
    };
    let request = |ranges: &[_]| pb::ReadFilesRequest {
        ranges: ranges.into(),
        ranges_since: since.map(|it| it.0),
        ..pb::ReadFilesRequest::at(journal, end)
    };
    let tables = TABLE_FILES.map(|it| range(it.into(), u64::MAX));
    let mut is_served = read(client, worker, request(&tables), &mut checksums).await?;

    let sets: Vec<_> = checksums
        .sets()
        .map(|(inode, bytes)| range(data_path(inode), bytes))
        .collect();
    for some in sets.chunks(RANGES_MAX) {
        is_served = is_served && read(client, worker, request(some), &mut checksums).await?;
    }
    // A restored cluster uses the same offsets for other records.
    Ok((is_served && client.cluster_id() == cluster).then_some(checksums))
}

/// Returns whether the request was served.
async fn read(
    client: &Client,
    worker: &WorkerRef,
    request: pb::ReadFilesRequest,
    checksums: &mut TableChecksums,
) -> Result<bool, ClientError> {
    let end = Offset(request.position);
    let mut reader = FilesReader::new(client, worker, request);
    loop {
        match reader.next().await {
            Ok(Answer::Parts(parts)) => parts.parts.iter().for_each(|it| note_part(checksums, it)),
            Ok(Answer::End(at)) => return Ok(at == end),
            Err(error) if error.kind().is_outage() => return Err(error),
            // Many workers fail over at once when a machine is lost. Each waits for its turn.
            Err(ClientError::TooManyReaders { .. }) => time::sleep(ASK_AGAIN_AFTER).await,
            Err(error) => {
                tracing::debug!(%error, "the checksums of the tables are not served");
                return Ok(false);
            }
        }
    }
}
