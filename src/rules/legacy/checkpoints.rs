//! Recognises the checkpoints of legacy workers, which never report them, in their committed journals.
//!
//! A checkpoint is complete when two things are there: its id in the event log, after all of its data, and the entry of
//! `.checkpoint_ids` in the ops journal that calls it complete. They come over two connections, in any order; whichever bytes
//! come last complete the checkpoint.

use std::collections::BTreeMap;

use super::{
    journals::{CheckpointIdsEntry, CompleteFamily, name_of},
    scan::JournalScan,
};
use crate::{
    domain::{CheckpointId, JournalId, Offset},
    rules::{Checkpoint, State, StoreChange},
};

impl State {
    /// Creates the checkpoints that new bytes of a scanned journal have completed. Returns the journals whose findings were used.
    pub(in crate::rules) fn find_checkpoints(
        &mut self,
        journal: JournalId,
        log_index: u64,
        at_unix_ms: u64,
        changes: &mut Vec<StoreChange>,
    ) -> Vec<JournalId> {
        let mut settled = Vec::new();
        let Some(family) = self.waiting_family(journal) else {
            return settled;
        };
        let run = self.run_of(&family);
        for entry in self.entries(family.ops) {
            if entry.run > run {
                break; // the event log is still in the run before
            }
            if entry.run < run || self.is_known(&family, entry) {
                self.settle(family.ops, entry.end, &mut settled);
                continue;
            }
            let Some((log, end)) = self.written(&family, entry.id.number) else {
                continue;
            };
            let checkpoint = Checkpoint {
                released: BTreeMap::new(),
                left_out: BTreeMap::new(),
                id: entry.id,
                offsets: self.covered_by(&family, entry, (log, end)),
                log_index,
                at_unix_ms,
                found: true,
            };
            self.settle(family.ops, entry.end, &mut settled);
            for (_, part) in &family.logs {
                let is_last = *part == log;
                let end = if is_last { end } else { Offset(u64::MAX) };
                self.settle(*part, end, &mut settled);
                if is_last {
                    break;
                }
            }
            let known = &self.workers[&family.owner].checkpoints;
            if known.contains_key(&entry.id) {
                continue; // of another application's journals
            }
            self.note_found_checkpoint(family.owner, changes);
            self.add_checkpoint(family.owner, checkpoint, changes);
            self.retire_departed(family.owner, (log_index, at_unix_ms), changes);
        }
        settled
    }

    /// The family of a journal, if findings of its ops journal are waiting; otherwise no checkpoint can have been completed.
    pub(super) fn waiting_family(&self, journal: JournalId) -> Option<CompleteFamily> {
        let journal = self.journals.get(&journal)?;
        let worker = self.workers.get(&journal.owner)?;
        let prefix = name_of(journal)?.prefix;
        let ops = self.ops_of(worker, prefix)?;
        let scan = ops.scan.as_ref()?;
        (!scan.waiting.is_empty()).then(|| self.family(worker, prefix, ops.id))
    }

    /// Whether the checkpoint of an entry is known already: it is not newer than the last one; or the entry repeats, after a
    /// rollback, that an earlier one is complete. A number that the event log used again means another checkpoint.
    pub(super) fn is_known(&self, family: &CompleteFamily, entry: CheckpointIdsEntry) -> bool {
        let known = self.workers[&family.owner].checkpoints.values();
        let mut known = known.filter(|known| known.offsets.contains_key(&family.ops));
        let is_older = |known: &Checkpoint| known.id >= entry.id;
        let is_same = |known: &Checkpoint| known.id.number == entry.id.number;
        let is_reused = || self.is_reused(family, entry.id.number);
        known.any(|known| is_older(known) || is_same(known) && !is_reused())
    }

    /// The run of the worker that its event log is in. Entries of other runs do not match anything in it.
    pub(super) fn run_of(&self, family: &CompleteFamily) -> u64 {
        let first = family.logs.first().and_then(|(_, first)| self.scan(first));
        first.map_or(0, |first| first.ended_runs)
    }

    pub(super) fn scan(&self, journal: &JournalId) -> Option<&JournalScan> {
        self.journals.get(journal)?.scan.as_ref()
    }

    fn is_reused(&self, family: &CompleteFamily, number: u64) -> bool {
        let mut parts = family.logs.iter().filter_map(|(_, log)| self.scan(log));
        let mut newest = None;
        parts.any(|part| {
            let before = newest.max(part.newest());
            let is_low = std::mem::replace(&mut newest, before) >= Some(number);
            part.reused.contains(&number) || is_low && part.written(number).is_some()
        })
    }

    /// Finds the part of the event log that holds the id of a checkpoint, and the offset behind it. `None` while the id, or
    /// anything of the checkpoint before, is missing; also when the id was used before, because the worker takes its first entry.
    fn written(&self, family: &CompleteFamily, number: u64) -> Option<(JournalId, Offset)> {
        let mut place = 0;
        let end = loop {
            let (_, log) = family.logs.get(place)?;
            let scan = self.scan(log)?;
            if let Some(end) = scan.written(number) {
                break end;
            }
            if scan.newest() >= Some(number) {
                return None;
            }
            place += 1;
        };
        let (_, log) = *family.logs.get(place)?;
        self.is_whole_before(family, place).then_some((log, end))
    }

    /// Whether all bytes are there between the previous id and a part of the event log. The parts come over separate connections;
    /// each name says how many bytes come before that part.
    fn is_whole_before(&self, family: &CompleteFamily, place: usize) -> bool {
        for (before, part) in family
            .logs
            .iter()
            .zip(family.logs.iter().skip(1))
            .take(place)
            .rev()
        {
            let Some(journal) = self.journals.get(&before.1) else {
                return false;
            };
            if let (Some(from), Some(to)) = (before.0, part.0)
                && journal.tail.0 < to.saturating_sub(from)
            {
                return false;
            }
            if journal
                .scan
                .as_ref()
                .and_then(JournalScan::newest)
                .is_some()
            {
                break;
            }
        }
        true
    }

    /// The offsets that a checkpoint covers: of the ops journal, and of the event log up to the part that holds its id.
    fn covered_by(
        &self,
        family: &CompleteFamily,
        entry: CheckpointIdsEntry,
        (log, end): (JournalId, Offset),
    ) -> BTreeMap<JournalId, Offset> {
        let parts = family.logs.iter().map(|(_, part)| *part);
        let earlier = parts.take_while(|part| *part != log);
        let tail = |id: JournalId| Some((id, self.journals.get(&id)?.tail));
        let mut offsets: BTreeMap<_, _> = earlier.filter_map(tail).collect();
        offsets.insert(log, end);
        offsets.insert(family.ops, entry.end);
        offsets
    }

    /// Drops the checkpoints of the previous run after the worker has begun a new one in the event log: their files are gone.
    /// Returns the later parts of the log, whose findings were dropped too.
    pub(in crate::rules) fn forget_run(
        &mut self,
        journal: JournalId,
        changes: &mut Vec<StoreChange>,
    ) -> Vec<JournalId> {
        let Some((owner, family)) = self.family_of(journal) else {
            return Vec::new();
        };
        if family.ops == Some(journal) {
            return Vec::new(); // until the new run has begun, the worker can be restored to the one before
        }
        let is_old = |known: &&Checkpoint| known.found && known.covered(journal) > Offset::ZERO;
        // A join does not end the job's run, so its savepoints stay.
        let (worker, joined_at) = (&self.workers[&owner], self.joined_at(journal));
        let is_saved = |id: CheckpointId| Some(id) <= joined_at && self.is_pinned(worker, id);
        let old = worker.checkpoints.values().filter(is_old).map(|it| it.id);
        let dropped: Vec<_> = old.filter(|id| !is_saved(*id)).collect();
        self.drop_checkpoints(owner, dropped, changes);
        let later: Vec<_> = family.logs.into_iter().map(|(_, log)| log).collect();
        let later = later.into_iter().skip_while(|log| *log != journal).skip(1);
        later
            .inspect(|log| {
                let record = self.journals.get_mut(log);
                if let Some(scan) = record.and_then(|record| record.scan.as_mut()) {
                    scan.outlive_run();
                }
            })
            .collect()
    }

    /// Drops the findings of a journal up to `end`.
    fn settle(&mut self, journal: JournalId, end: Offset, settled: &mut Vec<JournalId>) {
        let record = self.journals.get_mut(&journal);
        if let Some(scan) = record.and_then(|record| record.scan.as_mut()) {
            scan.settle(end);
            settled.push(journal);
        }
    }
}
