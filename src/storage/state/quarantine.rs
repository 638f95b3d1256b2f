//! The corruption that a store has met. None of it is served, and the node repairs it from the
//! other members.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    fmt::Display,
    path::Path,
};

use crate::{
    domain::{JournalId, Offset, OffsetRange},
    env::sync::Mutex,
};

/// Stands for a journal of which it is not known where it is corrupt.
pub(super) const ANYWHERE: OffsetRange = OffsetRange {
    from: Offset::ZERO,
    to: Offset(u64::MAX),
};

/// A summary of the corruption that a store has met since it was opened.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Corruption {
    /// How many reads have met any.
    pub(crate) reads: u64,
    /// The first corruption of RocksDB's tables. Only a new state from another member repairs that.
    pub(crate) of_tables: Option<String>,
}

/// Logs and counts corruption, and lists the affected journals until they are repaired.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    /// Each with the first and the last offset at which it has failed.
    journals: Mutex<BTreeMap<JournalId, OffsetRange>>,
    summary: Mutex<Corruption>,
}

impl Quarantine {
    pub(super) fn add(&self, journal: JournalId, at: Offset, error: &dyn Display) {
        self.add_range(journal, OffsetRange { from: at, to: at }, error);
        self.widen(journal, at);
    }

    fn add_range(&self, journal: JournalId, range: OffsetRange, error: &dyn Display) {
        self.summary.lock().reads += 1;
        if let Entry::Vacant(new) = self.journals.lock().entry(journal) {
            new.insert(range);
            tracing::error!(%journal, %error, "this node's copy of a journal is corrupt");
        }
    }

    /// Notes another offset that the repair must look at, if the journal is listed.
    pub(super) fn widen(&self, journal: JournalId, at: Offset) {
        if let Some(range) = self.journals.lock().get_mut(&journal) {
            (range.from, range.to) = (range.from.min(at), range.to.max(at));
        }
    }

    pub(super) fn range(&self, journal: JournalId) -> OffsetRange {
        self.journals
            .lock()
            .get(&journal)
            .copied()
            .unwrap_or(ANYWHERE)
    }

    /// Adds a journal whose reader has missed bytes, unless the store has noticed that itself.
    pub(super) fn add_incomplete(&self, journal: JournalId) {
        if !self.journals.lock().contains_key(&journal) {
            self.add_range(journal, ANYWHERE, &"some of its bytes cannot be read");
        }
    }

    /// Adds a journal that was listed before the start. Only a read shows whether it is corrupt.
    pub(super) fn add_from_before_start(&self, journal: JournalId) {
        // The count keeps the log from reusing a file that may have a bad sector.
        self.summary.lock().reads += 1;
        self.journals.lock().insert(journal, ANYWHERE);
        tracing::info!(%journal, "a journal awaited a repair before this start, and is checked again");
    }

    pub(super) fn add_file(&self, file: &Path, why: &str) {
        self.summary.lock().reads += 1;
        tracing::error!(file = %file.display(), why, "a file of the state is corrupt");
    }

    pub(super) fn add_tables(&self, why: &str) {
        let mut summary = self.summary.lock();
        if summary.of_tables.is_none() {
            summary.reads += 1;
            summary.of_tables = Some(why.to_owned());
            tracing::error!(why, "the database of the state is corrupt");
        }
    }

    pub(super) fn list(&self) -> Vec<JournalId> {
        self.journals.lock().keys().copied().collect()
    }

    pub(super) fn summary(&self) -> Corruption {
        self.summary.lock().clone()
    }

    pub(super) fn remove(&self, journal: JournalId) {
        self.journals.lock().remove(&journal);
    }

    pub(super) fn remove_tables(&self) {
        self.summary.lock().of_tables = None;
    }

    /// Takes note that the whole state was replaced.
    pub(super) fn clear(&self) {
        self.journals.lock().clear();
        self.remove_tables();
    }
}
