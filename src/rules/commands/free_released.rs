//! Frees the beginnings of raw journals that their workers have released.
//!
//! A worker releases bytes in a checkpoint. The leader frees them some seconds after the last
//! checkpoint that needs them has gone, so that uploads and copies of that checkpoint can finish.

use std::collections::BTreeMap;

use super::Outcome;
use crate::{
    domain::{JournalId, Offset},
    pb,
    rules::{
        Journal, State, StoreChange, Worker,
        checkpoint::{offsets_from_pb, offsets_to_pb},
    },
};

/// Frees the bytes of journals before these offsets, as far as no checkpoint needs them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FreeReleased(pub(crate) BTreeMap<JournalId, Offset>);

impl State {
    /// Up to where a worker has released one of its journals.
    pub(crate) fn released_end(&self, worker: &Worker, journal: &Journal) -> Offset {
        let newest = worker.newest_checkpoint();
        newest.map_or(journal.first, |it| {
            it.needs_from(journal.id).max(journal.first)
        })
    }

    /// The journals of a worker that have released bytes which no checkpoint needs, and their end.
    pub(crate) fn freeable(&self, worker: &Worker) -> BTreeMap<JournalId, Offset> {
        let released = worker.newest_checkpoint().into_iter();
        let released = released.flat_map(|it| it.released.keys());
        let ends = released.filter_map(|id| {
            let covering = worker.checkpoints.values();
            let covering = covering.filter(|it| it.covered(*id) > Offset::ZERO);
            let end = covering.map(|it| it.needs_from(*id)).min()?;
            (end > self.journals.get(id)?.first).then_some((*id, end))
        });
        ends.collect()
    }

    pub(in crate::rules) fn free_released(
        &mut self,
        it: &FreeReleased,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        for (id, wanted) in &it.0 {
            let owner = self.journals.get(id).map(|it| &self.workers[&it.owner]);
            let end = owner.and_then(|it| self.freeable(it).remove(id));
            let to = end.unwrap_or_default().min(*wanted);
            if let Some(journal) = self.journals.get_mut(id).filter(|it| it.first < to) {
                journal.first = to;
                changes.push(StoreChange::Journal(*id));
                changes.push(StoreChange::Trim { journal: *id, to });
            }
        }
        Outcome::Recorded
    }
}

impl From<FreeReleased> for pb::FreeReleased {
    fn from(it: FreeReleased) -> Self {
        let up_to = offsets_to_pb(&it.0);
        Self { up_to }
    }
}

impl From<pb::FreeReleased> for FreeReleased {
    fn from(it: pb::FreeReleased) -> Self {
        Self(offsets_from_pb(it.up_to))
    }
}
