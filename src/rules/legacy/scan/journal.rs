//! The scan of one journal, with the findings that are not part of a checkpoint yet.

use super::{CheckpointIdsScan, EventLogScan, Finding, Scan};
use crate::domain::{
    JournalKind, Offset,
    legacy::{LegacyName, LegacyPart},
};

/// Most findings that wait for their counterpart in the worker's other journal; if there are more, the oldest is dropped. The
/// other journal is then that many checkpoints behind.
const WAITING_MAX: usize = 64;

/// The position of a journal's scan, and the findings that wait for their counterpart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalScan {
    /// The position.
    pub scan: Scan,
    /// The waiting findings, in the order of the journal.
    pub waiting: Vec<Finding>,
    /// Only in an event log: the highest id before the waiting ones. An entry whose id is not higher than all ids before it
    /// reuses that id and is ignored: the worker takes the first entry of an id for the checkpoint, and would roll back to an
    /// older one.
    pub passed: Option<u64>,
    /// Only in an event log: the ids of entries that were ignored because of that, the newest last; at most 64 are kept.
    pub reused: Vec<u64>,
    /// How many runs of the worker have ended in this journal. An orderly shutdown removes the worker's files, but the journals
    /// stay, and the next run appends to them. In an event log a new run begins with id 0 again, or with the job's
    /// current id if the worker joins; in an ops journal the old one ends when `.checkpoint_ids` is removed.
    pub ended_runs: u64,
    /// Offset at which the current run begins: behind the entry that ended the last one.
    pub run_from: Offset,
}

impl JournalScan {
    /// Starts the scan of a new journal; `None` when its name and kind are not those of a legacy worker's journal.
    #[must_use]
    pub fn of(name: &str, kind: JournalKind) -> Option<Self> {
        let scan = match LegacyName::of(name, kind)?.part {
            LegacyPart::EventLog { .. } => Scan::EventLog(EventLogScan::default()),
            LegacyPart::Ops => Scan::CheckpointIds(CheckpointIdsScan::default()),
        };
        Some(Self {
            scan,
            waiting: Vec::new(),
            passed: None,
            reused: Vec::new(),
            ended_runs: 0,
            run_from: Offset::ZERO,
        })
    }

    /// Scans the next bytes of the journal; returns true when there is a new finding.
    pub fn push(&mut self, bytes: &[u8]) -> bool {
        let mut found = Vec::new();
        self.scan.push(bytes, &mut found);
        let mut is_new = false;
        for find in found {
            match find {
                // Id 0 comes only at the beginning of a new log, so another run of the worker has begun.
                Finding::Written { id: 0, end } if self.newest().is_some() => {
                    self.waiting.clear();
                    self.reused.clear();
                    self.passed = None;
                    self.end_run(end);
                }
                // Checkpoints completed by the run that ends here may still be recognised, but none of the runs before it.
                Finding::Ended { end } => {
                    let begun = self.run_from;
                    self.waiting.retain(|find| find.end() > begun);
                    self.end_run(end);
                    continue;
                }
                Finding::Written { id, .. } if self.newest().is_some_and(|newest| id <= newest) => {
                    self.reused.push(id);
                    let surplus = self.reused.len().saturating_sub(WAITING_MAX);
                    self.reused.drain(..surplus);
                    continue;
                }
                _ => {}
            }
            self.waiting.push(find);
            is_new = true;
        }
        let surplus = self.waiting.len().saturating_sub(WAITING_MAX);
        self.drop_first(surplus);
        is_new
    }

    fn end_run(&mut self, end: Offset) {
        self.ended_runs += 1;
        self.run_from = end;
    }

    /// Whether so many findings wait that earlier ones may have been dropped.
    pub(in crate::rules) fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    /// Whether an id of the event log is waiting, or was ignored because it was used before.
    pub(in crate::rules) fn has_seen(&self, id: u64) -> bool {
        self.reused.contains(&id) || self.written(id).is_some()
    }

    /// Lets `run` begin in an event log, if its first entry, with `id`, has arrived.
    ///
    /// If the old run had that id too, the entry was ignored, and so may have been some after it.
    /// Their offsets are not known, so the next checkpoint is the first that is found.
    pub(in crate::rules) fn begin_run_at(&mut self, id: u64, run: u64) -> bool {
        if self.reused.contains(&id) {
            self.waiting.clear();
            self.passed = self.reused.last().copied();
            self.run_from = self.scan.boundary();
        } else if let Some(end) = self.written(id) {
            self.waiting.retain(|find| find.end() >= end);
            self.passed = None;
            self.run_from = end;
        } else {
            return false;
        }
        self.reused.clear();
        self.ended_runs = run;
        true
    }

    /// The run that a waiting finding belongs to: the number of runs that had ended before it.
    #[must_use]
    pub fn run_of(&self, find: &Finding) -> u64 {
        let is_before = u64::from(find.end() < self.run_from);
        self.ended_runs.saturating_sub(is_before)
    }

    /// Drops all ids, because the first part of this event log has begun a new run: this later part belongs to the previous one.
    pub fn outlive_run(&mut self) {
        self.waiting.clear();
        self.passed = Some(u64::MAX);
    }

    /// The highest id in the event log's current run.
    #[must_use]
    pub fn newest(&self) -> Option<u64> {
        let last = self.waiting.last().and_then(Finding::written);
        last.map(|(id, _)| id).or(self.passed)
    }

    /// The offset up to which the event log holds everything of checkpoint `id`.
    #[must_use]
    pub fn written(&self, id: u64) -> Option<Offset> {
        let mut written = self.waiting.iter().filter_map(Finding::written);
        written.find(|(found, _)| *found == id).map(|(_, end)| end)
    }

    /// Drops the findings up to `end`, which have become a checkpoint or never will.
    pub fn settle(&mut self, end: Offset) {
        let settled = self.waiting.iter().take_while(|find| find.end() <= end);
        self.drop_first(settled.count());
    }

    fn drop_first(&mut self, count: usize) {
        let dropped = self.waiting.drain(..count);
        let last = dropped.filter_map(|find| find.written()).next_back();
        self.passed = last.map(|(id, _)| id).or(self.passed);
    }

    /// Takes note that the journal was cut at `at`.
    pub fn cut(&mut self, at: Offset) {
        self.scan.cut(at);
        self.waiting.retain(|find| find.end() <= at);
        if at == Offset::ZERO {
            self.passed = None;
            self.reused.clear();
            self.ended_runs = 0;
            self.run_from = Offset::ZERO;
        } else if at < self.run_from {
            self.ended_runs = self.ended_runs.saturating_sub(1);
            self.run_from = Offset::ZERO; // where the one before ended is not known any more
        }
    }

    /// Takes note that the journal was cut back to checkpoint `id`, which was recognised in it: later ids may be used again.
    pub fn roll_back(&mut self, id: u64) {
        self.passed = self.passed.map(|passed| passed.min(id));
        self.reused.retain(|reused| *reused <= id);
    }

    /// Offset behind the last whole entry, where the journal may be cut; `None` when the bytes after that are no entry, so that
    /// nobody knows where entries end.
    #[must_use]
    pub fn boundary(&self) -> Option<Offset> {
        (!self.scan.is_lost()).then(|| self.scan.boundary())
    }
}
