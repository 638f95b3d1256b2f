//! Groups the journals of legacy workers, and finds out where to cut them so that the worker can restart.

use std::collections::BTreeMap;

use super::scan::{Finding, JournalScan};
use crate::{
    domain::{
        CheckpointId, JournalId, JournalName, Offset, WorkerId,
        legacy::{LegacyFamily, LegacyName, LegacyPart, ops_name},
    },
    rules::{Journal, State, StoreChange, Worker},
};

/// The journals of one application and worker, the ops journal among them.
#[derive(Debug)]
pub(super) struct CompleteFamily {
    pub(super) owner: WorkerId,
    pub(super) ops: JournalId,
    /// The parts of the event log, in order, each with its start; `None` when the log is not rotated.
    pub(super) logs: Vec<(Option<u64>, JournalId)>,
}

/// An entry of `.checkpoint_ids`: the checkpoint that it calls complete, and the range of its record.
#[derive(Debug, Clone, Copy)]
pub(super) struct CheckpointIdsEntry {
    pub(super) id: CheckpointId,
    pub(super) at: Offset,
    pub(super) end: Offset,
    /// The run of the worker that wrote it.
    pub(super) run: u64,
}

impl CheckpointIdsEntry {
    fn of(scan: &JournalScan, found: &Finding) -> Option<Self> {
        match found {
            Finding::Ids { ids, at, end } => Some(Self {
                id: CheckpointId {
                    rollback_epoch: ids.rollback,
                    number: ids.complete,
                },
                at: *at,
                end: *end,
                run: scan.run_of(found),
            }),
            Finding::Written { .. } | Finding::Ended { .. } => None,
        }
    }
}

pub(super) fn name_of(journal: &Journal) -> Option<LegacyName<'_>> {
    LegacyName::of(journal.name.as_str(), journal.kind)
}

impl State {
    /// Finds the ops journal of a family by its name.
    pub(super) fn ops_of(&self, worker: &Worker, prefix: &str) -> Option<&Journal> {
        let name = JournalName::new(&ops_name(prefix)).ok()?;
        let journal = self.journals.get(worker.journals.get(&name)?)?;
        let part = name_of(journal)?.part;
        (part == LegacyPart::Ops).then_some(journal)
    }

    /// The family of an ops journal. Goes through all journals of the worker.
    pub(super) fn family(&self, worker: &Worker, prefix: &str, ops: JournalId) -> CompleteFamily {
        let found = self.families(worker).remove(prefix);
        CompleteFamily {
            owner: worker.id,
            ops,
            logs: found.map(|found| found.logs).unwrap_or_default(),
        }
    }

    /// The worker that owns a journal, and the journal's family; `None` when it has none.
    pub(super) fn family_of(
        &self,
        journal: JournalId,
    ) -> Option<(WorkerId, LegacyFamily<JournalId>)> {
        let journal = self.journals.get(&journal)?;
        let worker = self.workers.get(&journal.owner)?;
        let prefix = name_of(journal)?.prefix;
        Some((worker.id, self.families(worker).remove(prefix)?))
    }

    /// A worker's families, by prefix. Goes through all its journals.
    pub(in crate::rules) fn families(
        &self,
        worker: &Worker,
    ) -> BTreeMap<&str, LegacyFamily<JournalId>> {
        let journals = worker.journals.values();
        let journals = journals.filter_map(|id| self.journals.get(id));
        crate::domain::legacy::families(
            journals.map(|journal| (journal.name.as_str(), journal.kind, journal.id)),
        )
    }

    /// The entries of `.checkpoint_ids` that are waiting for their counterpart in the event log.
    pub(super) fn entries(&self, ops: JournalId) -> Vec<CheckpointIdsEntry> {
        let scan = self.journals.get(&ops).and_then(|ops| ops.scan.as_ref());
        let entries = scan.into_iter().flat_map(|scan| {
            let waiting = scan.waiting.iter();
            waiting.filter_map(|found| CheckpointIdsEntry::of(scan, found))
        });
        entries.collect()
    }

    /// Where to cut a legacy worker's journals so that it can restart on them. Each is cut behind its last whole entry. The ops
    /// journal is also cut before an entry that calls a checkpoint complete which the event log does not hold: the worker would
    /// search the log for it, and give up. Nothing that a checkpoint covers is cut. Names only journals that are longer.
    pub fn restart_cuts(&self, worker: &Worker) -> BTreeMap<JournalId, Offset> {
        let mut cuts = BTreeMap::new();
        for found in self.families(worker).into_values() {
            let Some(ops) = found.ops.filter(|_| !found.logs.is_empty()) else {
                continue; // its journals only happen to be named so
            };
            let owner = worker.id;
            let logs = found.logs;
            let family = CompleteFamily { owner, ops, logs };
            let run = self.run_of(&family);
            let lacks = |entry: &CheckpointIdsEntry| {
                entry.run > run
                    || !self.is_known(&family, *entry) && !self.was_ignored(&family, *entry)
            };
            let lacking = self.entries(ops).into_iter().find(lacks);
            let lacking = (ops, lacking.map(|entry| entry.at));
            let logs = family.logs.iter().map(|(_, log)| (*log, None));
            for (journal, end) in logs.chain([lacking]) {
                cuts.extend(Some(journal).zip(self.restart_cut(worker, journal, end)));
            }
        }
        cuts
    }

    fn restart_cut(&self, worker: &Worker, id: JournalId, end: Option<Offset>) -> Option<Offset> {
        let journal = self.journals.get(&id)?;
        let boundary = journal.scan.as_ref().and_then(|scan| scan.boundary());
        let at = boundary.into_iter().chain(end).min()?;
        let checkpoints = worker.checkpoints.values();
        let covered = checkpoints.map(|kept| kept.covered(id)).max();
        (at < journal.tail && covered.is_none_or(|covered| covered <= at)).then_some(at)
    }

    /// Cuts the journals of a legacy worker so that it can restart.
    pub(in crate::rules) fn cut_to_restart(
        &mut self,
        id: WorkerId,
        changes: &mut Vec<StoreChange>,
    ) {
        for (journal, at) in self.restart_cuts(&self.workers[&id]) {
            self.cut_journal(journal, at, changes);
        }
    }
}
