//! Which bytes of a journal are confirmed, and where confirmed bytes were discarded.
//!
//! A rollback to the recovery line discards none of them, and so leaves no record here. The ids in
//! the records are the state's hash, which is different for each command of each cluster.

use super::has;
use crate::{
    domain::{
        CheckpointId, ClusterVersion, JobName, JournalId, JournalKind, Offset, WorkerId,
        wire::checkpoint_id_to_pb,
    },
    pb,
    rules::{Checkpoint, Journal, State, StoreChange, Worker},
};

impl State {
    /// Whether the cluster records the cuts and the released bytes of raw journals.
    pub(crate) fn records_raw_journals(&self) -> bool {
        self.version() >= ClusterVersion::CONSENT
    }

    /// A worker's newest checkpoint that was complete with this worker. Another job of the same
    /// name may have completed the same ids, and so may its own job after the worker has left.
    pub(in crate::rules) fn confirmed_checkpoint(&self, worker: &Worker) -> Option<CheckpointId> {
        let recovery = self.recovery(&worker.name.job);
        let reopened = recovery.reopened_line.filter(|_| worker.is_in_roster());
        let ids = worker.checkpoints.keys().copied();
        match self.line_with(worker).max(reopened) {
            Some(line) => worker
                .checkpoints
                .range(..=line)
                .next_back()
                .map(|it| *it.0),
            None => ids.rev().find(|id| {
                let removed = recovery.removals.iter().filter_map(|it| it.roster_at(*id));
                let mut rosters = removed
                    .map(|it| &*it.workers)
                    .chain(recovery.recorded_workers(*id));
                rosters.any(|it| has(it, worker.id))
            }),
        }
    }

    /// Whether a job that exists has a checkpoint, or is sure to make some.
    pub(crate) fn has_checkpoints(&self, job: &JobName) -> bool {
        self.recovery(job).resumes_itself || self.jobs[job].checkpoints.newest().is_some()
    }

    /// The confirmed bytes of a journal, as a reader is told.
    pub(crate) fn confirmed(&self, journal: &Journal) -> pb::Confirmed {
        let worker = self.workers.get(&journal.owner);
        let Some(worker) = worker.filter(|it| !it.is_program()) else {
            return pb::Confirmed::default();
        };
        let (job, newest) = (&worker.name.job, self.confirmed_checkpoint(worker));
        let confirmed = newest.into_iter();
        let confirmed = confirmed.flat_map(|id| worker.checkpoints.range(..=id));
        let mut ends = confirmed.map(|(_, it)| it.covered(journal.id));
        let last = ends.next_back().unwrap_or_default();
        let end = ends.fold(last, Offset::max);

        let has_checkpoints = !worker.checkpoints.is_empty() || self.has_checkpoints(job);
        let has_checkpoints = has_checkpoints && worker.kind.is_member();
        pb::Confirmed {
            end: end.0,
            checkpoint: newest.map(checkpoint_id_to_pb),
            awaits_checkpoints: has_checkpoints && journal.kind == JournalKind::Raw,
            // A worker removes a journal by leaving it out of its checkpoints.
            is_journal_removed: last < end,
            is_worker_removed: !worker.is_in_roster(),
            cuts: Some(journal.confirmed_cuts.clone()),
        }
    }

    /// Whether the loss of these checkpoints takes back the confirmation of a worker's bytes. The
    /// old checkpoints of a worker that has left the job just expire.
    pub(in crate::rules) fn unconfirms(&self, worker: &Worker, dropped: &[CheckpointId]) -> bool {
        let is_dropped = |id: Option<CheckpointId>| id.is_some_and(|it| dropped.contains(&it));
        !dropped.is_empty()
            && is_dropped(self.confirmed_checkpoint(worker))
            && (worker.is_in_roster() || is_dropped(worker.newest_checkpoint().map(|it| it.id)))
    }

    /// Records in a job's raw journals that only the bytes which are confirmed now are sure to stay.
    pub(in crate::rules) fn note_unconfirmed(
        &mut self,
        job: &JobName,
        changes: &mut Vec<StoreChange>,
    ) {
        self.note_unconfirmed_of(job, |_| true, changes);
    }

    /// The same for some of the job's workers.
    pub(in crate::rules) fn note_unconfirmed_of(
        &mut self,
        job: &JobName,
        is_concerned: fn(&&Worker) -> bool,
        changes: &mut Vec<StoreChange>,
    ) {
        if !self.records_raw_journals() {
            return;
        }
        let workers = self.workers_of(job).filter(is_concerned);
        let ids = workers.flat_map(|it| it.journals.values());
        let raw = ids.map(|id| &self.journals[id]);
        let raw = raw.filter(|it| it.kind == JournalKind::Raw);
        let ends = Vec::from_iter(raw.map(|it| (it.id, Offset(self.confirmed(it).end))));
        for (id, end) in ends {
            if let Some(journal) = self.journals.get_mut(&id) {
                journal.confirmed_cuts.add(self.counters.hash, end);
                changes.push(StoreChange::Journal(id));
            }
        }
    }

    /// Makes a new raw journal differ from all earlier ones of its name.
    pub(in crate::rules) fn give_origin(&self, journal: &mut Journal) {
        if journal.kind == JournalKind::Raw && self.records_raw_journals() {
            journal.confirmed_cuts.origin = self.counters.hash;
        }
    }

    /// Notes the raw journals of which a worker's next checkpoint covers less than its newest.
    pub(in crate::rules) fn note_uncovered(
        &mut self,
        owner: WorkerId,
        next: &Checkpoint,
        changes: &mut Vec<StoreChange>,
    ) {
        let newest = self.workers[&owner].newest_checkpoint();
        let Some(newest) = newest.filter(|_| self.records_raw_journals()) else {
            return;
        };
        for (id, end) in newest
            .offsets
            .iter()
            .filter(|it| *it.1 > next.covered(*it.0))
        {
            let journal = self.journals.get_mut(id);
            if let Some(journal) = journal.filter(|it| it.kind == JournalKind::Raw) {
                journal.once_covered = journal.once_covered.max(*end);
                changes.push(StoreChange::Journal(*id));
            }
        }
    }

    /// Even a rollback to the line cuts such bytes, although they may have been confirmed. If that
    /// empties a journal, its worker has removed it, and whatever follows is another journal.
    pub(in crate::rules) fn note_cut(&mut self, id: JournalId, at: Offset) {
        let command = self.counters.hash;
        let Some(journal) = self.journals.get_mut(&id).filter(|it| at < it.once_covered) else {
            return;
        };
        journal.once_covered = Offset::ZERO;
        let cuts = &mut journal.confirmed_cuts;
        let is_rewound = cuts.cuts.last().is_some_and(|it| it.id == command);
        if at > Offset::ZERO || is_rewound {
            cuts.add(command, at);
        } else {
            (cuts.origin, cuts.cuts) = (command, Vec::new());
        }
    }
}
