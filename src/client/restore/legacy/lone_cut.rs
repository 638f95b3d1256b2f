//! Keeps an operator from cutting one legacy worker alone below a checkpoint that it has completed. A surviving job goes back to the
//! last checkpoint that its first worker has completed, wherever the recovery line is. A worker whose event log lacks that one exits,
//! for good.

use super::{check::completed, family::Family, recorded::Recorded};
use crate::{
    client::{Client, ClientError, Floor, restore::listed::Listed},
    domain::{CheckpointId, WorkerRef},
};

/// Refuses a cut at checkpoint `to` if the worker is a legacy one that has completed a later one, and its job has other workers.
///
/// # Errors
/// `Refused`, with what helps instead; or as any call.
pub(in crate::client::restore) async fn refuse_lone_cut(
    client: &Client,
    worker: &WorkerRef,
    listed: &Listed,
    to: CheckpointId,
) -> Result<(), ClientError> {
    let families = Family::all(listed);
    if families.is_empty() {
        return Ok(());
    }
    let job = &worker.job;
    let workers = client.list_workers(Some(job), Floor::Linearizable).await?;
    if workers.workers.len() < 2 {
        return Ok(());
    }
    for family in families {
        let recorded = Recorded::read(client, (worker, &family), None).await?;
        // A journal that cannot be read to its end is left to the restore, which says why.
        let ids = recorded.ids.filter(|_| !recorded.is_malformed);
        let completed = ids.map(completed);
        if let Some(completed) = completed.filter(|completed| completed.number > to.number) {
            return Err(ClientError::Refused {
                what: format!("return worker {worker} to checkpoint {to}"),
                why: format!(
                    "it is a legacy worker that has completed checkpoint {completed}. Any other \
                     running workers of the job will return to {completed}, and this worker would \
                     exit because it lacks that checkpoint. Restore it with `--at latest`; if the \
                     whole job is lost, kill all of its workers and restore them together, with \
                     `dos-cluster restore --job {job} --all --to DIR`"
                ),
            });
        }
    }
    Ok(())
}
