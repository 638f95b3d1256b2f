//! Parts of a legacy worker's rotated event log that no checkpoint needs any more.
//!
//! The data of a checkpoint lie between the entry of the one before and its own, which may be in different parts. What is before them is
//! read by nobody who goes back to this checkpoint, or to a later one.

use super::scan::JournalScan;
use crate::{
    domain::{ClusterVersion, JournalId, Offset, WorkerId, legacy::LegacyFamily},
    rules::{Journal, State, StoreChange, Worker},
};

impl State {
    /// The parts of a worker's event logs that none of its kept checkpoints needs, and to which nobody appends.
    pub(in crate::rules) fn passed_parts(&self, worker: &Worker) -> Vec<JournalId> {
        // Going through all journals takes time, and most workers are no legacy ones.
        let has_found = worker.checkpoints.values().any(|known| known.found);
        if !has_found || self.version() < ClusterVersion::PRUNING {
            return Vec::new();
        }
        let families = self.families(worker).into_values();
        families
            .filter_map(|family| self.passed_parts_of(worker, &family))
            .flatten()
            .collect()
    }

    fn passed_parts_of(
        &self,
        worker: &Worker,
        family: &LegacyFamily<JournalId>,
    ) -> Option<Vec<JournalId>> {
        let ops = family.ops?;
        let mut kept = worker.checkpoints.values();
        let oldest = kept.find(|known| known.covered(ops) > Offset::ZERO)?;
        let parts = family.logs.iter().map(|(start, id)| {
            let journal = self.journals.get(id)?;
            start.and(Some((journal, journal.scan.as_ref()?)))
        });
        let parts: Vec<(&Journal, &JournalScan)> = parts.collect::<Option<_>>()?;
        let runs = parts.first()?.1.ended_runs;
        // A worker takes the first entry of a number, so no part may go while one was used again.
        let is_plain = |scan: &JournalScan| scan.reused.is_empty() && scan.ended_runs == runs;
        if !parts.iter().all(|(_, scan)| is_plain(scan)) {
            return None;
        }
        let covered = |(journal, _): &&(&Journal, _)| oldest.covered(journal.id) > Offset::ZERO;
        let before_its_entry = parts.iter().take_while(covered).count().checked_sub(1)?;
        let earlier = &parts[..before_its_entry];
        let begins_in = earlier
            .iter()
            .rposition(|(_, scan)| scan.newest().is_some())?;
        let passed = earlier[..begins_in].iter();
        let passed = passed.take_while(|(journal, _)| !journal.writer_open);
        Some(passed.map(|(journal, _)| journal.id).collect())
    }

    /// Removes these parts, and leaves the checkpoints that covered them.
    pub(in crate::rules) fn drop_passed_parts(
        &mut self,
        owner: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        let passed = self.passed_parts(&self.workers[&owner]);
        if passed.is_empty() {
            return;
        }
        self.forget(owner, &passed, changes);
        for part in passed {
            self.drop_journal(part, changes);
        }
    }
}
