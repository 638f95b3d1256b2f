//! One worker: its epoch, its journals, its checkpoints.

use std::collections::BTreeMap;

use super::checkpoint::Checkpoint;
use crate::{
    domain::{
        CheckpointId, TakeoverInfo, WorkerKind,
        endpoint::Endpoint,
        ids::{JournalId, JournalName, WorkerId, WorkerRef},
        rejected::Rejected,
        token::Epoch,
    },
    pb::{self, KindSource},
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
    /// `worker rm` or `job rm` has retired it, so only an explicit request brings it back.
    pub is_removed_by_operator: bool,
    /// What writes it. [`kinds`](super::kinds) says what follows from that.
    pub kind: WorkerKind,
    /// How the servers have learnt the kind.
    pub kind_source: KindSource,
    /// The stops of its job that have fenced it, if nothing else has since.
    pub stops: Option<pb::Stops>,
    /// The operator has restored the cluster to an earlier state, and has not restored the worker or taken it over since.
    pub is_abandoned: bool,
}

impl Worker {
    /// A worker without data, whose kind is not recorded yet.
    #[must_use]
    pub fn new(id: WorkerId, name: WorkerRef, epoch: Epoch, succession: TakeoverInfo) -> Self {
        Self {
            id,
            name,
            epoch,
            succession,
            endpoint: None,
            journals: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            retired_at_unix_ms: None,
            is_removed_by_operator: false,
            kind: WorkerKind::Member,
            kind_source: KindSource::Unspecified,
            stops: None,
            is_abandoned: false,
        }
    }

    /// Whether it belongs to its job, which it does until it is retired.
    #[must_use]
    pub fn is_in_roster(&self) -> bool {
        self.retired_at_unix_ms.is_none()
    }

    /// Whether it is a worker of `run`.
    #[must_use]
    pub fn is_program(&self) -> bool {
        self.kind == WorkerKind::Program
    }

    /// Undoes its retirement.
    pub(super) fn unretire(&mut self) {
        (self.retired_at_unix_ms, self.is_removed_by_operator) = (None, false);
    }

    /// Refuses a worker that an operator has removed.
    pub(super) fn check_not_removed(&self) -> Result<(), Rejected> {
        match self.is_removed_by_operator {
            true => Err(Rejected::WorkerRemoved {
                worker: self.name.clone(),
            }),
            false => Ok(()),
        }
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
