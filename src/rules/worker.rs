//! One worker: its epoch, its journals, its checkpoints.

use std::collections::BTreeMap;

use super::checkpoint::Checkpoint;
use crate::{
    domain::{
        CheckpointId, TakeoverInfo,
        endpoint::Endpoint,
        ids::{JournalId, JournalName, WorkerId, WorkerRef},
        rejected::Rejected,
        token::Epoch,
    },
    pb,
    planted::{self, Bug},
};

/// The replicated record of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Worker {
    /// Its number.
    pub id: WorkerId,
    /// Its name.
    pub name: WorkerRef,
    /// Its incarnation.
    pub epoch: Epoch,
    /// How it came to that epoch.
    pub succession: TakeoverInfo,
    /// Where it is reached; `None` until somebody says so.
    pub endpoint: Option<Endpoint>,
    /// Its journals by name.
    pub journals: BTreeMap<JournalName, JournalId>,
    /// Its durable checkpoints.
    pub checkpoints: BTreeMap<CheckpointId, Checkpoint>,
    /// When it was retired, in milliseconds since 1970. Its bytes are still there, but its job does not wait for it any more.
    pub retired_at_unix_ms: Option<u64>,
    /// The stops of its job that have fenced it, if nothing else has since.
    pub stops: Option<pb::Stops>,
    /// The operator has restored the cluster to an earlier state, and has not restored the worker or taken it over since.
    pub is_abandoned: bool,
}

impl Worker {
    /// Whether the job's recovery line waits for it.
    #[must_use]
    pub fn is_in_roster(&self) -> bool {
        self.retired_at_unix_ms.is_none()
    }

    /// Refuses every epoch but the current one.
    ///
    /// # Errors
    /// `EpochFenced`, which says who took over, when and where in the log.
    pub fn fence(&self, held: Epoch) -> Result<(), Rejected> {
        if held == self.epoch || planted::has(Bug::NoFence) {
            return Ok(());
        }
        Err(Rejected::EpochFenced {
            worker: self.name.clone(),
            held,
            current: self.epoch,
            succession: self.succession.clone(),
        })
    }

    /// The generation of its endpoint; 0 while there is none.
    #[must_use]
    pub fn endpoint_generation(&self) -> u64 {
        let endpoint = self.endpoint.as_ref();
        endpoint.map_or(0, |endpoint| endpoint.generation)
    }

    /// The newest durable checkpoint.
    #[must_use]
    pub fn newest_checkpoint(&self) -> Option<&Checkpoint> {
        self.checkpoints
            .last_key_value()
            .map(|(_, checkpoint)| checkpoint)
    }
}
