//! Records how far a host of `run` is with the repair of its copy.

use super::{Outcome, set_endpoint::bounded};
use crate::{
    domain::{
        Rejected, WorkerRef,
        limits::STANDBYS_MAX,
        wire::{CodecError, Field, required},
    },
    pb,
    rules::{State, StoreChange},
};

/// Replaces the host's last report. Without effect on other workers than those of `run`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReportRepair {
    pub(crate) worker: WorkerRef,
    pub(crate) repair: pb::RepairStat,
}

impl State {
    pub(in crate::rules) fn report_repair(
        &mut self,
        it: &ReportRepair,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let id = self.worker(&it.worker)?.id;
        let new = pb::RepairStat {
            host: bounded(&it.repair.host),
            ..it.repair
        };
        // A late report must not make a rewind wait again.
        let has_ended = |it: &pb::RepairStat| {
            it.rewind.is_some() && it.rewind == new.rewind && it.left_bytes.is_none()
        };
        if let Some(lease) = self
            .leases
            .get_mut(&id)
            .filter(|it| !it.repairs.iter().any(has_ended))
        {
            lease
                .repairs
                .retain(|it| it.host != new.host || it.rewind.is_some() != new.rewind.is_some());
            lease.repairs.truncate(STANDBYS_MAX);
            lease.repairs.insert(0, new);
            changes.push(StoreChange::Worker(id));
        }
        Ok(Outcome::Recorded)
    }
}

impl From<ReportRepair> for pb::ReportRepair {
    fn from(it: ReportRepair) -> Self {
        Self {
            worker: it.worker.to_pb(),
            repair: Some(it.repair),
        }
    }
}

impl TryFrom<pb::ReportRepair> for ReportRepair {
    type Error = CodecError;
    fn try_from(it: pb::ReportRepair) -> Result<Self, CodecError> {
        Ok(Self {
            worker: Field::from_pb(it.worker)?,
            repair: required("repair", it.repair)?,
        })
    }
}
