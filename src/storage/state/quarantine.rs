//! The journals of which a store has met damaged bytes: nothing of those is served, and the node refills them from other members.

use std::collections::BTreeSet;

use crate::{domain::JournalId, env::sync::Mutex, storage::StorageError};

/// Damaged journals, until they are repaired. Forgotten when the store is closed: whoever meets the damage next reports it again.
#[derive(Debug, Default)]
pub(super) struct Quarantine(Mutex<BTreeSet<JournalId>>);

impl Quarantine {
    pub(super) fn add(&self, journal: JournalId) {
        self.0.lock().insert(journal);
    }

    /// Adds a journal whose last chunk before a cut is damaged. The cut goes on without that chunk, for other members have
    /// decided it.
    pub(super) fn cut(&self, error: &StorageError) {
        tracing::error!(%error, "a journal is cut in a damaged part, which is to be refilled from another member");
        if let StorageError::JournalDamaged { journal, .. } = error {
            self.add(*journal);
        }
    }

    pub(super) fn list(&self) -> Vec<JournalId> {
        self.0.lock().iter().copied().collect()
    }

    pub(super) fn remove(&self, journal: JournalId) {
        self.0.lock().remove(&journal);
    }
}
