//! The warnings of commands that can move a job's recovery line back.

use crate::{
    client::{Client, ClientError, Floor},
    codec::wire::{checkpoint_id_from_pb, checkpoint_id_to_pb},
    console::{Context, arguments::checkpoint_name},
    domain::{CheckpointId, JobName, RestorePoint, WorkerRef},
    pb,
};

/// Names the confirmed checkpoints that are lost if the line goes from `from` to `to`.
pub(super) fn discarded_in_words(from: pb::CheckpointId, to: Option<pb::CheckpointId>) -> String {
    let id = |it| checkpoint_id_from_pb(it).ok();
    match id(to).filter(|to| Some(*to) < id(Some(from))) {
        Some(to) => format!(
            "the confirmed checkpoints after {to}, up to {}",
            checkpoint_name(from)
        ),
        None => format!("the confirmed checkpoints up to {}", checkpoint_name(from)),
    }
}

/// Finds out from the servers' records whether a takeover has moved the recovery line back.
pub(super) struct Setbacks {
    job: JobName,
    /// The number of the last setback before the command; `None` if the command cannot cause one.
    seen: Option<u64>,
}

impl Setbacks {
    pub(super) async fn before(
        client: &Client,
        job: &JobName,
        point: RestorePoint,
    ) -> Result<Self, ClientError> {
        let seen = match point {
            RestorePoint::Latest => None,
            RestorePoint::Line | RestorePoint::Checkpoint(_) => {
                match Box::pin(client.job_details(job)).await {
                    Ok(details) => Some(details.setbacks.last().map_or(0, |it| it.number)),
                    // The command has better words for an unknown job.
                    Err(error) if error.rejected().is_some() => None,
                    Err(error) => return Err(error),
                }
            }
        };
        Ok(Self {
            job: job.clone(),
            seen,
        })
    }

    /// Call this after a failed command too, because its takeover may have been carried out.
    pub(super) async fn warn(self, context: &Context, client: &Client) {
        let (job, Some(seen)) = (&self.job, self.seen) else {
            return;
        };
        let setbacks = match Box::pin(client.job_details(job)).await {
            Ok(details) => details.setbacks,
            Err(error) => {
                return context.output.warn(&format!(
                    "warning: confirmed checkpoints of job {job} may have been discarded: {error}"
                ));
            }
        };
        for it in setbacks.into_iter().filter(|it| it.number > seen) {
            context.output.warn(&format!(
                "warning: the recovery line of job {job} has gone back, which discards {}",
                discarded_in_words(it.from.unwrap_or_default(), it.to)
            ));
        }
    }
}

/// Warns in a dry run if a worker's return to a checkpoint would move the recovery line back.
pub(super) async fn warn_of_planned_setback(
    context: &Context,
    client: &Client,
    worker: &WorkerRef,
    to: CheckpointId,
) -> Result<(), ClientError> {
    let stat = client.stat_worker(worker).await?;
    if let Some(line) = stat.and_then(|it| it.part_of_line)
        && checkpoint_id_from_pb(Some(line)).is_ok_and(|line| line > to)
    {
        context.output.warn(&format!(
            "warning: the recovery line of job {} would go back, which discards {}",
            worker.job,
            discarded_in_words(line, Some(checkpoint_id_to_pb(to)))
        ));
    }
    Ok(())
}

/// Whether a worker is about to go back to the recovery line without the rest of its job.
pub(super) async fn goes_back_alone(
    client: &Client,
    worker: &WorkerRef,
    point: RestorePoint,
) -> bool {
    let is_alone = async {
        if client
            .line(&worker.job, Floor::Linearizable)
            .await?
            .workers
            .len()
            < 2
        {
            return Ok(false);
        }
        let rollback = client
            .job_details(&worker.job)
            .await?
            .rollback
            .unwrap_or_default();
        Ok::<_, ClientError>(
            !rollback
                .waiting_workers
                .contains(&worker.worker.to_string()),
        )
    };
    // Without an answer, the job may have other workers.
    point == RestorePoint::Line && Box::pin(is_alone).await.unwrap_or(true)
}

pub(super) fn warn_of_moving_line(context: &Context, worker: &WorkerRef, line: CheckpointId) {
    context.output.warn(&format!(
        "warning: {worker} was rolled back without the rest of its job, and its next checkpoint can move the recovery line. If \
         the job's workers depend on each other, restore all with `--at {line}` before any resumes, or \
         run `dos-cluster job rollback` first"
    ));
}
