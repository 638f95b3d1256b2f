//! Finds the workers and the checkpoint of a removed job that the servers have no record of.
//! Releases before 0.5.0 removed a job's workers one by one.

use std::collections::{BTreeMap, BTreeSet};

use super::plan::rejected;
use crate::{
    client::{Client, ClientError, Floor},
    codec::wire,
    domain::{
        CheckpointId, JobName, Rejected, WorkerName, WorkerRef, limits::LATE_WORKERS_NAMED_MAX,
    },
    pb,
};

/// Workers that were retired with so much time between them were not removed with their job.
const APART_MS: u64 = 60_000;

/// The workers that are not retired. If there are none, those that were retired last.
pub(super) fn last_workers(
    mut workers: Vec<pb::WorkerStat>,
    only_with_checkpoints: bool,
) -> Vec<WorkerRef> {
    if workers.iter().any(|it| it.retired_at_unix_ms.is_none()) {
        workers.retain(|it| it.retired_at_unix_ms.is_none());
    } else {
        workers.sort_by_key(|it| it.retired_at_unix_ms);
        let is_apart = |pair: &[pb::WorkerStat]| {
            let together_until = pair[0]
                .retired_at_unix_ms
                .map(|at| at.saturating_add(APART_MS));
            pair[1].retired_at_unix_ms > together_until
        };
        let last_gap = workers.windows(2).rposition(is_apart);
        workers.drain(..last_gap.map_or(0, |at| at + 1));
    }

    workers.retain(|it| !only_with_checkpoints || it.newest_checkpoint.is_some());
    let names = workers
        .into_iter()
        .map(|it| wire::worker_from_pb(it.worker));
    names.flatten().collect()
}

/// The newest checkpoint that all of these workers have.
pub(super) async fn newest_of_all(
    client: &Client,
    job: &JobName,
    workers: &[WorkerRef],
) -> Result<CheckpointId, ClientError> {
    let workers: BTreeSet<_> = workers.iter().collect();
    let listed = client.list_checkpoints(job, None, Floor::Linearizable);
    let mut holders = BTreeMap::<CheckpointId, BTreeSet<WorkerName>>::new();
    for stat in listed.await?.checkpoints {
        if let Ok(id) = wire::checkpoint_id_from_pb(stat.id)
            && let Ok(worker) = wire::worker_from_pb(stat.worker)
            && workers.contains(&worker)
        {
            holders.entry(id).or_default().insert(worker.worker);
        }
    }

    let mut newest = holders.iter().rev();
    if let Some((id, _)) = newest.find(|(_, holders)| holders.len() == workers.len()) {
        return Ok(*id);
    }
    let late: BTreeSet<_> = holders.into_values().flatten().collect();
    Err(rejected(Rejected::NoRecoveryLine {
        job: job.clone(),
        late: late.into_iter().take(LATE_WORKERS_NAMED_MAX).collect(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brought_back(retired_at: &[Option<u64>]) -> String {
        let stats = retired_at
            .iter()
            .enumerate()
            .map(|(nth, at)| pb::WorkerStat {
                worker: Some(wire::worker_to_pb(&format!("j/{nth}").parse().unwrap())),
                retired_at_unix_ms: *at,
                ..pb::WorkerStat::default()
            });
        let mut back = last_workers(stats.collect(), false);
        back.sort();
        back.iter().map(|it| it.worker.as_str()).collect()
    }

    #[test]
    fn a_job_comes_back_with_the_workers_that_it_had_last() {
        assert_eq!(brought_back(&[]), "");
        assert_eq!(brought_back(&[None, Some(5), None]), "02");
        assert_eq!(brought_back(&[Some(5), Some(6)]), "01");
        // `job rm` takes a while when there are many workers.
        let hour = 3_600_000;
        let removed = [
            Some(2 * hour),
            Some(hour),
            Some(2 * hour + 50_000),
            Some(2 * hour + 100_000),
        ];
        assert_eq!(brought_back(&removed), "023");
    }
}
