//! Fetches the [checksums of a volume's tables](TableChecksums) from the cluster.

use crate::{
    client::{
        Client, ClientError,
        read_files::{Answer, FilesReader},
        volume::format::{TABLE_FILES, TableChecksums, data_path},
    },
    codec::ops::fold::RANGES_MAX,
    domain::{Offset, WorkerRef, limits::TOO_MANY_READERS},
    env::time::{self, Duration},
    pb::{self, file_part::Content},
};

const ASK_AGAIN_AFTER: Duration = Duration::from_millis(100);

/// Those after the records up to `end`. `None` if the servers do not serve them, as those of 0.3.0.
pub(super) async fn fetch(
    client: &Client,
    worker: &WorkerRef,
    journal: &pb::JournalStat,
    end: Offset,
) -> Result<Option<TableChecksums>, ClientError> {
    let mut checksums = TableChecksums::default();
    if end == Offset::ZERO {
        return Ok(Some(checksums));
    }

    let cluster = client.cluster_id();
    let range = |path: String, to| pb::FileRange {
        path: path.into(),
        from: 0,
        to,
    };
    let request = |ranges: &[_]| pb::ReadFilesRequest {
        ranges: ranges.into(),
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
            Err(error) if error.to_string().contains(TOO_MANY_READERS) => {
                time::sleep(ASK_AGAIN_AFTER).await
            }
            Err(error) => {
                tracing::debug!(%error, "the checksums of the tables are not served");
                return Ok(false);
            }
        }
    }
}

/// Follows a part with data or a hole.
pub(super) fn note_part(checksums: &mut TableChecksums, part: &pb::FilePart) {
    let pb::FilePart {
        path,
        offset,
        content,
    } = part;
    match content {
        Some(Content::Data(data)) => checksums.write(path, *offset, data),
        Some(Content::Zeros(bytes)) => {
            checksums.clear(path, &(*offset..offset.saturating_add(*bytes)))
        }
        _ => {}
    }
}
