//! Advises an operator whose worker could not start from the restored files.

use super::family::{Family, remove_command};
use crate::{
    client::{Client, ClientError, Floor},
    codec::wire,
    domain::{CheckpointId, JobName, TakenOver, WorkerRef, legacy::INITIALIZER},
};

/// The way out for a job whose workers do not fit together.
pub(super) fn restore_all(job: &JobName) -> String {
    format!(
        "kill all workers of the job, restore them together at the recovery line (`dos-cluster restore --job {job} --all --to DIR`), and start them"
    )
}

/// The next steps that are possible for a worker.
#[derive(Debug, Clone)]
pub(super) struct Advice {
    pub(super) worker: WorkerRef,
    pub(super) family: Family,
    /// Whether the cluster has another checkpoint to try.
    has_another: bool,
    /// The newest checkpoint that another worker of the job has completed, and that worker.
    ahead: Option<(CheckpointId, WorkerRef)>,
    /// The newest checkpoint of the initializer, unless that is this worker.
    pub(super) of_initializer: Option<CheckpointId>,
    /// The worker's own checkpoints.
    pub(super) known: Vec<CheckpointId>,
}

impl Advice {
    /// Asks the cluster for the checkpoints of the worker and of its job.
    pub(super) async fn look(
        client: &Client,
        worker: &WorkerRef,
        family: &Family,
        taken: &TakenOver,
    ) -> Result<Self, ClientError> {
        let floor = Floor::LogIndex(taken.log_index);
        let listed = client.list_checkpoints(&worker.job, Some(worker), floor);
        let listed = listed.await?.checkpoints.into_iter();
        let known = listed.filter_map(|found| wire::checkpoint_id_from_pb(found.id).ok());
        let known = Vec::from_iter(known);
        let others = client.list_workers(Some(&worker.job), floor).await?;
        let others = others.workers.into_iter();
        let others = others.filter(|stat| stat.retired_at_unix_ms.is_none());
        let others = others.filter_map(|stat| {
            let newest = wire::checkpoint_id_from_pb(stat.newest_checkpoint).ok()?;
            Some((newest, wire::worker_from_pb(stat.worker).ok()?))
        });
        let others = Vec::from_iter(others.filter(|(_, other)| other != worker));
        let initializer = others.iter().find(|it| it.1.worker.as_str() == INITIALIZER);
        Ok(Self {
            of_initializer: initializer.map(|it| it.0),
            ahead: others.into_iter().max_by_key(|(newest, _)| *newest),
            worker: worker.clone(),
            family: family.clone(),
            has_another: known.iter().any(|id| Some(*id) != taken.checkpoint),
            known,
        })
    }

    /// The newest checkpoint that the job may go back to, as far as other workers show it.
    pub(super) fn may_go_back_to(&self) -> Option<CheckpointId> {
        self.ahead.as_ref().map(|(newest, _)| *newest)
    }

    /// Warns that a copy, or the nearest state, lacks that checkpoint. Wallaroo's checkpoints do not wait for the cluster, so a worker can
    /// lose one that its job counts as complete.
    pub(super) fn lacks_checkpoint(&self) -> Option<String> {
        let (newest, other) = self.ahead.as_ref()?;
        let (worker, cure) = (&self.worker, restore_all(&self.worker.job));
        let outcome = match worker.worker.as_str() {
            INITIALIZER => {
                "do not start it, because the job would use that number again; instead".to_owned()
            }
            _ => format!("if the job returns to that checkpoint, {worker} exits; in that case,"),
        };
        Some(format!(
            "{other} has completed checkpoint {newest}, but the end of that checkpoint in the \
             event log of {worker} never reached the cluster: {outcome} {cure}"
        ))
    }

    /// The refusal of an event log in which the first checkpoint of this number is one that the job has discarded.
    pub(super) fn loads_discarded(&self, number: u64) -> ClientError {
        ClientError::Refused {
            what: format!("restore worker {}", self.worker),
            why: format!(
                "the job has gone back, and used the number {number} for another checkpoint. The \
                 worker loads the first checkpoint of a number from its event log, which is the \
                 discarded one: {}",
                restore_all(&self.worker.job)
            ),
        }
    }

    /// The error, with the next step. A worker would exit if it finds journals of its own, but none of its files; so its journals
    /// must be removed before it is started from nothing.
    pub(super) fn not_startable(&self, why: String) -> ClientError {
        let Family { ops, logs, .. } = &self.family;
        let journals = logs.iter().chain([ops]);
        let removals: Vec<_> = journals
            .map(|journal| remove_command(&self.worker.journal(journal.clone())))
            .collect();
        let anew = format!(
            "remove its journals ({}) and start it from scratch in a directory without its files",
            removals.join(", ")
        );
        let next = if self.has_another {
            let list = format!("`dos-cluster checkpoint list {}` shows them", self.worker);
            format!("choose an earlier checkpoint ({list}), or {anew}")
        } else {
            format!("the cluster knows of no checkpoint to which the worker could return: {anew}")
        };
        ClientError::NotStartable {
            worker: self.worker.clone(),
            why,
            next,
        }
    }
}
