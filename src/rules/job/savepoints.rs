//! Named states of a job. A savepoint pins one complete checkpoint, or gives every worker of `run`
//! a bookmark at the same log position.

use super::{Refusal, has, sorted};
use crate::{
    domain::{
        CheckpointId, JobName, JournalId, Offset, WorkerId, limits::BOOKMARKS_MAX, wire::message,
    },
    pb,
    rules::{Checkpoint, State, StoreChange, Worker, history::UNDO},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Savepoint {
    pub(crate) name: String,
    /// The bookmarks of its workers have the same name and id.
    pub(crate) id: u64,
    pub(crate) unix_ms: u64,
    /// `None` for workers of `run`.
    pub(crate) checkpoint: Option<CheckpointId>,
    pub(crate) workers: Vec<WorkerId>,
    /// A worker has lost the checkpoint. A later one with the same id is not the saved state.
    pub(crate) is_lost: bool,
}

impl Savepoint {
    fn is_bookmark(&self, bookmark: &pb::Bookmark) -> bool {
        (&bookmark.name, bookmark.id) == (&self.name, self.id)
    }

    /// The reason to refuse a command that would destroy this savepoint.
    fn protest(&self, job: &JobName) -> String {
        let name = &self.name;
        format!(
            "that would destroy savepoint {name}; `dos-cluster job bookmark {job} --rm {name}` \
             removes the savepoint"
        )
    }
}

impl State {
    /// A job's savepoints, without those whose bookmarks have all expired or were removed.
    pub(crate) fn savepoints(&self, job: &JobName) -> impl Iterator<Item = &Savepoint> {
        self.recovery(job).savepoints.iter().filter(|savepoint| {
            savepoint.checkpoint.is_some()
                || savepoint
                    .workers
                    .iter()
                    .any(|it| self.bookmarked(savepoint, *it).is_some())
        })
    }

    /// The journal of a worker of `run`, if that still has its bookmark of the savepoint.
    pub(crate) fn bookmarked(&self, savepoint: &Savepoint, id: WorkerId) -> Option<JournalId> {
        let (journal, history) = self.volume_of(self.workers.get(&id)?)?;
        let mut bookmarks = history.timeline.bookmarks.iter();
        bookmarks
            .any(|it| savepoint.is_bookmark(it))
            .then_some(journal.id)
    }

    /// A savepoint that needs this worker, and does not expire.
    pub(super) fn savepoint_of(&self, worker: &Worker) -> Option<&Savepoint> {
        self.savepoints(&worker.name.job)
            .find(|it| !it.is_lost && !it.name.starts_with(UNDO) && has(&it.workers, worker.id))
    }

    /// The checkpoints of a worker that savepoints keep.
    pub(in crate::rules) fn pinned<'a>(
        &'a self,
        worker: &'a Worker,
    ) -> impl Iterator<Item = (&'a Savepoint, &'a Checkpoint)> {
        let all = self.recovery(&worker.name.job).savepoints.iter();
        all.filter(|it| !it.is_lost && has(&it.workers, worker.id))
            .filter_map(|it| Some((it, worker.checkpoints.get(&it.checkpoint?)?)))
    }

    pub(in crate::rules) fn is_pinned(&self, worker: &Worker, id: CheckpointId) -> bool {
        self.pinned(worker).any(|(_, it)| it.id == id)
    }

    /// For each savepoint, how many of a worker's bytes it keeps from being compacted or pruned.
    pub(crate) fn held_by_savepoints<'a>(
        &'a self,
        worker: &'a Worker,
    ) -> impl Iterator<Item = (&'a str, u64)> {
        let line = self.line_id(&worker.name.job);
        let line = line.and_then(|it| worker.checkpoints.get(&it));
        let line = line.or(worker.newest_checkpoint());
        self.pinned(worker).filter_map(move |(savepoint, saved)| {
            let line = line?;
            let journals = worker.journals.values();
            let journals = journals.filter_map(|id| self.journals.get(id));
            let bytes = journals.map(|it| self.held_bytes(it, saved, line)).sum();
            Some((savepoint.name.as_str(), bytes))
        })
    }

    /// How much of a journal would go without a savepoint's checkpoint, now that the job has
    /// reached the `line`.
    fn held_bytes(
        &self,
        journal: &crate::rules::Journal,
        saved: &Checkpoint,
        line: &Checkpoint,
    ) -> u64 {
        use crate::domain::{JournalKind, journal::fold_copy};
        let (from, to) = (saved.covered(journal.id), line.covered(journal.id));
        if from == Offset::ZERO {
            // The parts of a rotated event log are dropped in order, so all later ones stay too.
            let is_part = saved.found && journal.kind == JournalKind::Raw && !journal.writer_open;
            return if is_part { to.0 } else { 0 };
        }
        if to == Offset::ZERO {
            return journal.stored_bytes();
        }

        let released = line.needs_from(journal.id);
        if released > saved.needs_from(journal.id) {
            return released.since(saved.needs_from(journal.id));
        }

        // Workers of early releases compact their journals themselves, by way of a copy.
        let names = &self.workers[&journal.owner].journals;
        let has_copy = fold_copy(&journal.name).is_some_and(|it| names.contains_key(&it));
        let pending = self.history(journal.id).and_then(|it| it.pending.as_ref());
        let waits = pending.is_some_and(|it| from < it.at) && !self.fold_passes(journal, saved);
        if has_copy || waits { to.since(from) } else { 0 }
    }

    /// Whether an earlier savepoint needs a journal that the worker had given up by a checkpoint.
    pub(in crate::rules) fn is_only_saved(
        &self,
        worker: &Worker,
        journal: JournalId,
        point: &Checkpoint,
    ) -> bool {
        point.covered(journal) == Offset::ZERO
            && self
                .pinned(worker)
                .any(|(_, it)| it.id < point.id && it.covered(journal) > Offset::ZERO)
    }

    pub(super) fn checkpoint_of_savepoint(
        &self,
        job: &JobName,
        name: &str,
    ) -> Result<CheckpointId, Refusal> {
        let why = match self.savepoints(job).find(|it| it.name == name) {
            None => "does not exist; `dos-cluster job bookmark --list` shows the savepoints",
            Some(Savepoint { is_lost: true, .. }) => {
                "is lost: a worker no longer has its checkpoint"
            }
            Some(Savepoint {
                checkpoint: Some(id),
                ..
            }) => return Ok(*id),
            Some(_) => "has workers of `run`; use `dos-cluster job rewind`",
        };
        Err(Refusal::Other(format!("savepoint {name} {why}")))
    }

    /// Whether a job consists of workers of `run`. Refuses one with both kinds.
    pub(super) fn is_job_of_run(&self, job: &JobName) -> Result<bool, Refusal> {
        self.job_checkpoints(job)?;
        match (self.programs_of(job).next(), self.roster_of(job).next()) {
            (Some(program), Some(other)) => Err(Refusal::Other(format!(
                "the job's workers cannot be returned to one consistent point, because {} is a \
                 worker of `run` and {} makes checkpoints; give each kind a job of its own",
                program.name, other.name
            ))),
            (program, _) => Ok(program.is_some()),
        }
    }

    /// The savepoint to add; `None` if an earlier attempt has added it.
    pub(in crate::rules) fn plan_savepoint(
        &self,
        job: &JobName,
        name: &str,
        (id, unix_ms): (u64, u64),
    ) -> Result<Option<Savepoint>, Refusal> {
        let refuse = |why: String| Err(Refusal::Other(why));
        let is_undo = name.starts_with(UNDO);
        match self.savepoints(job).find(|it| it.name == name) {
            Some(same) if same.id == id || is_undo => return Ok(None),
            Some(_) => {
                return refuse(
                    "the job already has a savepoint of that name; choose another name, or remove \
                     that savepoint with --rm"
                        .into(),
                );
            }
            None => {}
        }
        if !is_undo && self.is_partly_rewound(job) {
            return refuse(
                "`job rewind` has rewound only some of the job's workers; repeat or \
                undo that command first"
                    .into(),
            );
        }
        let named = self.savepoints(job).filter(|it| !it.name.starts_with(UNDO));
        if !is_undo && named.count() >= BOOKMARKS_MAX {
            return refuse(format!(
                "the job has {BOOKMARKS_MAX} savepoints, which is the limit; remove one with --rm"
            ));
        }

        let (checkpoint, workers) = if self.is_job_of_run(job)? {
            (None, sorted(self.programs_of(job).map(|it| it.id)))
        } else {
            let line = self.line(job)?.id;
            (
                Some(line),
                self.workers_at(job, line, self.recovery(job).recorded_workers(line)),
            )
        };
        for worker in self.programs_of(job) {
            let Some((journal, history)) = self.volume_of(worker) else {
                return refuse(format!("{} has no files yet", worker.name));
            };
            if history.timeline.bookmarks.iter().any(|it| it.name == name) {
                return refuse(format!(
                    "worker {} already has a bookmark of that name; choose another name for the \
                     savepoint",
                    worker.name
                ));
            }
            self.check_bookmarks(journal.id, is_undo)?;
        }
        Ok(Some(Savepoint {
            name: name.into(),
            id,
            unix_ms,
            checkpoint,
            workers,
            is_lost: false,
        }))
    }

    pub(in crate::rules) fn add_savepoint(
        &mut self,
        job: &JobName,
        new: Savepoint,
        changes: &mut Vec<StoreChange>,
    ) {
        let volumes = self.programs_of(job).filter_map(|it| self.volume_of(it));
        for (journal, tail) in volumes.map(|(it, _)| (it.id, it.tail)).collect::<Vec<_>>() {
            self.history_mut(journal, changes)
                .timeline
                .bookmarks
                .push(pb::Bookmark {
                    name: new.name.clone(),
                    id: new.id,
                    position: tail.0,
                    unix_ms: new.unix_ms,
                    is_undo: new.name.starts_with(UNDO),
                    expires: false,
                });
        }

        let savepoints = self.savepoints(job).cloned().chain([new]).collect();
        self.change_recovery(job, changes, |it| it.savepoints = savepoints);
    }

    pub(in crate::rules) fn remove_savepoint(
        &mut self,
        job: &JobName,
        old: &Savepoint,
        changes: &mut Vec<StoreChange>,
    ) {
        for worker in &old.workers {
            if let Some(journal) = self.bookmarked(old, *worker) {
                self.releasing(journal, changes, |state, changes| {
                    let bookmarks = &mut state.history_mut(journal, changes).timeline.bookmarks;
                    bookmarks.retain(|it| !old.is_bookmark(it));
                });
            }
        }
        self.change_recovery(job, changes, |it| it.savepoints.retain(|it| it != old));
    }

    pub(super) fn lose_savepoints(
        &mut self,
        job: &JobName,
        worker: WorkerId,
        dropped: &[CheckpointId],
        changes: &mut Vec<StoreChange>,
    ) {
        let is_hit = |it: &Savepoint| {
            it.checkpoint.is_some_and(|id| dropped.contains(&id)) && has(&it.workers, worker)
        };
        if self.recovery(job).savepoints.iter().any(is_hit) {
            self.change_recovery(job, changes, |recovery| {
                for savepoint in &mut recovery.savepoints {
                    savepoint.is_lost |= is_hit(savepoint);
                }
            });
        }
    }

    /// Why a worker must not go back to a checkpoint, or to its beginning.
    pub(super) fn harm_of_rollback(
        &self,
        worker: &Worker,
        to: Option<CheckpointId>,
    ) -> Option<String> {
        let point = to.and_then(|it| worker.checkpoints.get(&it));
        let is_cut = |(journal, end): (&JournalId, &Offset)| {
            point.is_some_and(|it| (1..end.0).contains(&it.covered(*journal).0))
        };
        let mut pinned = self.pinned(worker);
        let (lost, _) = pinned.find(|(_, it)| Some(it.id) > to || it.offsets.iter().any(is_cut))?;
        Some(lost.protest(&worker.name.job))
    }

    /// Why this command about a single worker must have no effect.
    pub(crate) fn harm_to_savepoints(&self, command: &crate::rules::Command) -> Option<String> {
        use crate::{domain::RestorePoint, rules::Command};
        match command {
            Command::Takeover(it) => {
                let worker = self.worker(&it.worker).ok()?;
                let to = match it.point {
                    RestorePoint::Latest => return None,
                    RestorePoint::Line if self.needs_consent() => self.line_with(worker)?,
                    RestorePoint::Line => self.line_id(&it.worker.job)?,
                    RestorePoint::Checkpoint(id) => id,
                };
                self.harm_of_rollback(worker, Some(to))
            }
            Command::DeleteJournal(crate::rules::DeleteJournal { journal: name, .. }) => {
                let journal = self.journal(name).ok()?;
                let mut pinned = self.pinned(&self.workers[&journal.owner]);
                let (lost, _) = pinned.find(|(_, it)| it.covered(journal.id) > Offset::ZERO)?;
                Some(lost.protest(&name.owner.job))
            }
            Command::RemoveWorker(it) if it.at_once => Some(
                self.savepoint_of(self.worker(&it.worker).ok()?)?
                    .protest(&it.worker.job),
            ),
            _ => None,
        }
    }
}

message! { Savepoint = pb::StoredSavepoint { name, id, unix_ms, checkpoint, workers, is_lost } }
