//! The latest state of a worker whose directory is [scanned](crate::client::journaled_dir::scan).
//!
//! A scan sends the changed blocks in the order of the files, not in the order in which the worker
//! wrote them. So only the checkpoints are states that such a worker had, and its latest state is
//! its newest checkpoint.
//!
//! Each record of a scanned directory has the tag [`SCANNED_TAG`]. A worker that has no record after
//! its checkpoint yet, or that runs release 0.6.0, is known by the takeover that resumed it.

use super::{options::Restore, plan::rejected, takeover};
use crate::{
    client::{Client, ClientError, Floor, stream_job::resumed_by},
    codec::{
        ops::{self, SCANNED_TAG},
        wire,
    },
    domain::{JournalKind, Offset, Rejected, TakenOver, WorkerRef},
    pb,
};

/// Whether the worker's last takeover was a resume that turned the scan on.
pub(super) async fn was_resumed(client: &Client, worker: &WorkerRef) -> Result<bool, ClientError> {
    let (_, by) = takeover::current(client, worker).await?;
    Ok(by == resumed_by(worker))
}

pub(super) async fn newest_checkpoint(
    client: &Client,
    worker: &WorkerRef,
) -> Result<Option<pb::CheckpointStat>, ClientError> {
    let listed = client.list_checkpoints(&worker.job, Some(worker), Floor::Linearizable);
    let checkpoints = listed.await?.checkpoints.into_iter();
    Ok(checkpoints.max_by_key(|it| wire::checkpoint_id_from_pb(it.id).ok()))
}

/// Whether one of the listed `journals` has a record of a scanned directory.
pub(super) async fn has_scanned_record(
    client: &Client,
    worker: &WorkerRef,
    journals: &[pb::JournalStat],
) -> Result<bool, ClientError> {
    let is_written = |it: &&pb::JournalStat| it.kind() == pb::JournalKind::Ops && it.tail > 0;
    let written: Vec<_> = journals.iter().filter(is_written).collect();
    if written.is_empty() {
        return Ok(false);
    }

    // A record begins where a checkpoint ends, and where a compaction has left the records alone.
    let checkpoint = newest_checkpoint(client, worker).await?;
    for stat in written {
        let Ok(journal) = wire::journal_from_pb(stat.journal.clone()) else {
            continue;
        };
        let covered = covered(checkpoint.as_ref(), journal.journal.as_str());
        let from = covered.max(stat.own_from());
        let to = Offset(from.0 + ops::TAG_END as u64);
        if to.0 > stat.tail {
            continue;
        }

        let client = client.with_beginning(from);
        let read = client.read(&journal, from, Some(to), Floor::Linearizable);
        let (mut read, mut head) = (Box::pin(read).await?, Vec::new());
        while let Some((_, data)) = Box::pin(read.next()).await? {
            head.extend_from_slice(&data);
        }
        if head.ends_with(&SCANNED_TAG.to_be_bytes()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The end of the bytes that a checkpoint covers in a journal.
fn covered(checkpoint: Option<&pb::CheckpointStat>, journal: &str) -> Offset {
    let mut offsets = checkpoint.into_iter().flat_map(|it| &it.offsets);
    let found = offsets.find(|it| it.journal == journal);
    Offset(found.map_or(0, |it| it.offset))
}

/// The error for a scanned worker that has not saved any state yet.
pub(super) fn no_checkpoint(worker: &WorkerRef) -> ClientError {
    rejected(Rejected::NoRecoveryLine {
        job: worker.job.clone(),
        late: vec![worker.worker.clone()],
    })
}

impl Restore<'_> {
    /// Returns a scanned worker to its newest checkpoint, after a takeover at the latest bytes. The
    /// worker is fenced, so that checkpoint stays the newest. The cluster keeps the raw journals whole.
    pub(super) async fn drop_unfinished_scan(
        &self,
        taken: &mut TakenOver,
        was_resumed: bool,
    ) -> Result<(), ClientError> {
        let (client, worker) = (self.client, &self.options.worker);
        let mut ops = taken.journals.values();
        let has_records = ops.any(|(_, kind, tail)| *kind == JournalKind::Ops && tail.0 > 0);
        if taken.checkpoint.is_some() || !has_records {
            return Ok(());
        }
        if !was_resumed {
            let listed = client.list_journals(None, Some(worker), Floor::Linearizable);
            if !has_scanned_record(client, worker, &listed.await?.journals).await? {
                return Ok(());
            }
        }

        let checkpoint = newest_checkpoint(client, worker).await?;
        let checkpoint = checkpoint.ok_or_else(|| no_checkpoint(worker))?;
        for (name, (id, kind, tail)) in taken.journals.clone() {
            let end = covered(Some(&checkpoint), name.as_str());
            if end >= tail {
                continue;
            }
            if kind == JournalKind::Ops && self.cut(taken, &name, end).await? {
                taken.cut.entry(name.clone()).or_insert(tail);
            }
            taken.journals.insert(name, (id, kind, end));
        }
        taken.checkpoint = wire::checkpoint_id_from_pb(checkpoint.id).ok();
        Ok(())
    }
}
