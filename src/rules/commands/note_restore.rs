//! Notes in each history that the cluster was restored or recovered.

use super::Outcome;
use crate::{
    domain::wire::message,
    pb,
    rules::{State, StoreChange},
};

/// Notes that the workers of `run` may have had changes which this cluster lacks, or gets only later.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NoteRestore {
    /// The data have all changes up to this time; 0: up to each worker's last change.
    pub(crate) complete_unix_ms: u64,
    pub(crate) at_unix_ms: u64,
}

impl State {
    pub(in crate::rules) fn note_restore(
        &mut self,
        note: &NoteRestore,
        changes: &mut Vec<StoreChange>,
    ) -> Outcome {
        let dated = self
            .histories
            .iter()
            .filter_map(|(id, history)| Some((*id, history.marks.last()?.unix_ms)));
        for (id, changed_ms) in dated.collect::<Vec<_>>() {
            self.history_mut(id, changes)
                .dating
                .add_restoration(pb::Restoration {
                    from_unix_ms: match note.complete_unix_ms {
                        0 => changed_ms,
                        known => known,
                    },
                    to_unix_ms: note.at_unix_ms,
                    restored_unix_ms: note.at_unix_ms,
                });
        }
        Outcome::Recorded
    }
}

message! { NoteRestore = pb::NoteRestore { complete_unix_ms, at_unix_ms } }
