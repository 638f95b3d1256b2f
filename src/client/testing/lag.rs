//! Members of the fake cluster that have applied less of the log than the others.

use super::FakeState;
use crate::pb::{self, read_floor::Floor};

impl FakeState {
    /// Leaves the nodes with that fault at the present state, and finishes the pending folds.
    pub(super) fn lag_after_takeover(&mut self) {
        for (node, faults) in self.faults.iter().enumerate() {
            if faults.lags_after_takeover {
                let present = Self {
                    state: self.state.clone(),
                    log_index: self.log_index,
                    bytes: self.bytes.clone(),
                    ..Self::default()
                };
                self.lagging.insert(node, present);
                self.fired[node].lags += 1;
            }
        }
        if !self.lagging.is_empty() {
            self.fold_all();
        }
    }

    /// The oldest state from which `node` may answer a read with this floor.
    pub(super) fn applied_by(&self, node: usize, floor: Option<pb::ReadFloor>) -> &Self {
        let index = match floor.and_then(|it| it.floor) {
            Some(Floor::Stale(_)) => 0,
            Some(Floor::LogIndex(index)) => index,
            Some(Floor::Linearizable(_)) | None => self.log_index,
        };
        let lagging = self.lagging.get(&node);
        lagging.filter(|it| it.log_index >= index).unwrap_or(self)
    }
}
