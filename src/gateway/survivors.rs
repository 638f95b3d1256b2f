//! Keeps Wallaroo's workers from undoing a restore of the cluster to an earlier state.
//!
//! The protocol has no epochs, and a worker sends whatever the cluster lacks. The servers refuse the
//! workers that the restored state has. Only the gateway can refuse the others, because any other
//! client may create a worker.

use crate::{
    client::{Client, ClientError, Floor},
    domain::{Rejected, WorkerRef},
    pb,
};

/// Why a worker must not change anything, if it must not.
pub(super) async fn objection(
    client: &Client,
    worker: &WorkerRef,
) -> Result<Option<String>, ClientError> {
    if let Some(stat) = client.stat_worker(worker).await? {
        let worker = worker.clone();
        return Ok(stat
            .is_abandoned
            .then(|| Rejected::Abandoned { worker }.to_string()));
    }

    let floor = Floor::Linearizable;
    let mut listed = match client.list_workers(Some(&worker.job), floor).await {
        Err(error) if error.is_unknown_name() => client.list_workers(None, floor).await?,
        listed => listed?,
    };
    let is_of_job = |it: &pb::WorkerRef| it.job == worker.job.as_str();
    listed
        .workers
        .retain(|it| !it.is_program() && it.worker.as_ref().is_some_and(is_of_job));
    Ok((!takes_new_workers(&listed)).then(|| {
        format!(
            "worker {worker} cannot be created: the cluster was restored on purpose to an earlier \
             state, which lacks it, so this may be a process with later data. To keep the restored \
             state, end that process. To accept what it sends, run `dos-cluster worker open {worker}`"
        )
    }))
}

/// Whether the operator has let the job with these workers go on, or has never held it.
fn takes_new_workers(job: &pb::ListWorkersResponse) -> bool {
    let is_held = |it: &pb::WorkerStat| it.is_abandoned && it.retired_at_unix_ms.is_none();
    let has_gone_on = job.workers.iter().any(|it| !it.is_abandoned);
    !job.workers.iter().any(is_held) && (has_gone_on || !job.is_of_chosen_state())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_of_a_chosen_state_takes_new_workers_once_it_has_gone_on() {
        let stat = |is_abandoned, retired_at_unix_ms| pb::WorkerStat {
            is_abandoned,
            retired_at_unix_ms,
            ..pb::WorkerStat::default()
        };
        let (held, free) = (|| stat(true, None), || stat(false, None));
        let (never, chosen, lost_again) = ((0, 1), (1_100_000, 1_100_000), (1_100_000, 2_100_000));
        for ((abandoned_below_epoch, first_epoch), workers, takes) in [
            (never, vec![], true),
            (chosen, vec![], false),
            (chosen, vec![held(), free()], false),
            (chosen, vec![stat(true, Some(1))], false),
            (chosen, vec![stat(true, Some(1)), free()], true),
            (lost_again, vec![], true),
            (lost_again, vec![held()], false),
        ] {
            let job = pb::ListWorkersResponse {
                workers,
                first_epoch,
                abandoned_below_epoch,
                ..pb::ListWorkersResponse::default()
            };
            assert_eq!(takes_new_workers(&job), takes, "{job:?}");
        }
    }
}
