//! Sends a snapshot: offers the files, then streams those that the other side lacks, from where it lacks them.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use openraft::alias::SnapshotOf;
use tonic::{Status, transport::Channel};

use super::{
    snapshot::SnapshotHandle,
    types::{TypeConfig, Vote, log_id_to_pb, stored_membership_to_pb, vote_from_pb, vote_to_pb},
};
use crate::{
    env::{fs, task},
    pb,
    pb::raft_client::RaftClient,
    storage::{running_reads, wal::Wal},
};

/// Bytes per message.
const CHUNK_BYTES: usize = 512 * 1024;

/// Why a snapshot did not arrive.
#[derive(Debug)]
pub(super) enum SendError {
    /// It cannot be read on this node.
    Unreadable(io::Error),
    /// The status of the connection, or of the receiver.
    Refused(Status),
}

impl From<Status> for SendError {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

/// Sends the snapshot and returns the receiver's vote.
pub(super) async fn send_snapshot(
    mut client: RaftClient<Channel>,
    header: pb::PeerHeader,
    vote: Vote,
    snapshot: SnapshotOf<TypeConfig, SnapshotHandle>,
    wal: Wal,
) -> Result<Vote, SendError> {
    let handle = snapshot.snapshot;
    let listed = handle.clone();
    let files = task::blocking(move || listed.files())
        .await
        .map_err(SendError::Unreadable)?;
    let bytes: u64 = files.iter().map(|file| file.bytes).sum();
    let manifest = pb::SnapshotManifest {
        header: Some(header),
        vote: Some(vote_to_pb(&vote)),
        last_log_id: snapshot.meta.last_log_id.as_ref().map(log_id_to_pb),
        membership: Some(stored_membership_to_pb(&snapshot.meta.last_membership)),
        id: handle.id(&files),
        files,
    };
    let wanted = client.offer_snapshot(manifest.clone()).await?.into_inner();
    if let Some(higher) = wanted.higher_vote {
        return vote_of(Some(higher));
    }
    tracing::info!(bytes, files = wanted.files.len(), index = ?snapshot.meta.last_log_id, "sending a snapshot");

    let unreadable = Arc::new(OnceLock::new());
    let unread = unreadable.clone();
    let chunks = async_stream::stream! {
        yield pb::SnapshotChunk { manifest: Some(manifest.clone()), ..Default::default() };
        for file in wanted.files {
            let Some(of) = manifest.files.iter().find(|of| of.name == file.name) else { continue };
            let mut at = file.from;
            while at < of.bytes {
                let part = usize::try_from(of.bytes - at).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
                let path = handle.dir().join(&of.name);
                let read = wal.read_in_background(move || {
                    let mut data = vec![0; part];
                    running_reads::watch(|| fs::read_exact_at(&fs::open(&path)?, &mut data, at))?;
                    io::Result::Ok(Bytes::from(data))
                });
                let data = match read.await {
                    Ok(data) => data,
                    Err(error) => {
                        // Ends the stream early: the receiver keeps what it has and reports what it lacks.
                        let _ = unread.set(error); // it is the first, for the stream ends
                        return;
                    }
                };
                let crc32c = crc32c::crc32c(&data);
                let next = at + data.len() as u64;
                yield pb::SnapshotChunk { manifest: None, file: of.name.clone(), at, data, crc32c };
                at = next;
            }
        }
    };
    let answer = client.send_snapshot(chunks).await;
    if let Some(error) = unreadable.get() {
        let error = io::Error::new(error.kind(), error.to_string());
        return Err(SendError::Unreadable(error));
    }
    vote_of(answer?.into_inner().vote)
}

fn vote_of(vote: Option<pb::RaftVote>) -> Result<Vote, SendError> {
    vote_from_pb(vote).map_err(|error| Status::internal(error.to_string()).into())
}
