//! Which checkpoints were rolled back.
//!
//! A complete checkpoint includes the work of all earlier ones, unless a rollback lies between
//! them. So a rollback discards the ids after its target, up to the first id that is made
//! afterwards. Wallaroo's workers make discarded ids again, and so could all workers before version
//! 18 of the cluster. The id then means the new checkpoint.

use super::{Recovery, has, insert};
use crate::{
    domain::{CheckpointId, JobName, WorkerId, wire::message},
    pb,
    rules::{State, StoreChange},
};

const DISCARDS_MAX: usize = 256;

/// The ids between `after` and `resumed_at`, without those two.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Discard {
    /// `None`: from the job's beginning.
    pub(super) after: Option<CheckpointId>,
    /// `None` until one of the workers makes a checkpoint again.
    pub(super) resumed_at: Option<CheckpointId>,
    pub(super) newest_dropped: Option<CheckpointId>,
    pub(super) log_index: u64,
    /// The workers that went back; empty: the whole job.
    pub(super) workers: Vec<WorkerId>,
    /// Nobody went back, but a lost cluster may have had these ids. Their work may be missing.
    pub(super) is_uncertain: bool,
}

fn first_of_epoch(id: CheckpointId) -> CheckpointId {
    CheckpointId { number: 0, ..id }
}

pub(super) fn following(id: CheckpointId) -> CheckpointId {
    CheckpointId {
        number: id.number.saturating_add(1),
        ..id
    }
}

impl Discard {
    /// The first id after the discarded ones.
    fn end(&self) -> Option<CheckpointId> {
        self.resumed_at.or(self.newest_dropped.map(following))
    }

    fn is_shortened_by(&self, worker: WorkerId, id: CheckpointId) -> bool {
        self.after < Some(id)
            && self.resumed_at.is_none_or(|end| id < end)
            && (self.workers.is_empty() || has(&self.workers, worker))
    }
}

impl Recovery {
    pub(super) fn add_discard(&mut self, discard: Discard) {
        self.discards.push(discard);
        if self.discards.len() > DISCARDS_MAX {
            let oldest = self.discards.remove(0);
            if oldest.end() > oldest.after.map(following) {
                self.forgotten_before = self.forgotten_before.max(oldest.end());
            }
        }
    }
}

impl State {
    /// Follows a takeover that has returned one worker to a checkpoint. `newest` was its newest.
    pub(in crate::rules) fn note_lone_rollback(
        &mut self,
        worker: WorkerId,
        (to, newest): (CheckpointId, Option<CheckpointId>),
        log_index: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let job = &self.workers[&worker].name.job.clone();
        let rollback = self.recovery(job).rollback.as_ref();
        if rollback.is_some_and(|it| it.checkpoint == Some(to) && has(&it.waiting, worker)) {
            return;
        }

        // A later line was completed without this worker.
        let after = self.line_id(job).max(Some(to));
        let newest_dropped = newest.filter(|_| newest > after);
        let is_alike = |it: &&mut Discard| {
            (it.after, it.newest_dropped, it.resumed_at) == (after, newest_dropped, None)
                && !it.workers.is_empty()
        };
        self.change_recovery(job, changes, |recovery| {
            match recovery.discards.iter_mut().rfind(is_alike) {
                Some(alike) => insert(&mut alike.workers, worker),
                None => recovery.add_discard(Discard {
                    after,
                    resumed_at: None,
                    newest_dropped,
                    log_index,
                    workers: vec![worker],
                    is_uncertain: false,
                }),
            }
        });
    }

    /// Fails the running waits for the present workers' checkpoints after `after`, because other
    /// workers may make the same ids next. No id is discarded for later waits.
    pub(super) fn end_waits(
        &mut self,
        job: &JobName,
        after: Option<CheckpointId>,
        log_index: u64,
        changes: &mut Vec<StoreChange>,
    ) {
        let made = self.roster_of(job).filter_map(|it| it.newest_checkpoint());
        let newest_dropped = made.map(|it| it.id).max();
        if newest_dropped > after {
            let discard = Discard {
                after,
                resumed_at: Some(after.unwrap_or_default()),
                newest_dropped,
                log_index,
                ..Discard::default()
            };
            self.change_recovery(job, changes, |it| it.add_discard(discard));
        }
    }

    /// Ends the discarded ids before a worker's new checkpoint.
    pub(super) fn note_resumed(
        &mut self,
        job: &JobName,
        worker: WorkerId,
        id: CheckpointId,
        changes: &mut Vec<StoreChange>,
    ) {
        if !self
            .recovery(job)
            .discards
            .iter()
            .any(|it| it.is_shortened_by(worker, id))
        {
            return;
        }
        self.change_recovery(job, changes, |recovery| {
            for it in recovery
                .discards
                .iter_mut()
                .filter(|it| it.is_shortened_by(worker, id))
            {
                let last = it.after.max(it.newest_dropped).unwrap_or_default();
                let is_new_epoch = id.rollback_epoch > last.rollback_epoch;
                it.resumed_at = Some(if is_new_epoch { first_of_epoch(id) } else { id });
            }
        });
    }

    /// Follows a move of the line. If that enters a new epoch, the application has made a rollback by itself.
    pub(in crate::rules) fn note_line_moved(
        &mut self,
        job: &JobName,
        from: Option<CheckpointId>,
        changes: &mut Vec<StoreChange>,
    ) {
        if self.line_id(job) > from {
            self.forget_retries(job, changes);
        }
        let resumed_at = self.line_id(job).map(first_of_epoch);
        let is_known = |it: &Discard| it.after == from && it.resumed_at >= resumed_at;
        if from.is_some() && from < resumed_at && !self.recovery(job).discards.iter().any(is_known)
        {
            let discard = Discard {
                after: from,
                resumed_at,
                ..Discard::default()
            };
            self.change_recovery(job, changes, |it| it.add_discard(discard));
        }
        self.note_skipped_checkpoints(job, from, changes);
    }
}

/// Whether the results of a checkpoint may be published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Pending,
    /// The recovery line includes its work.
    Confirmed,
    Discarded,
    /// It is older than a rollback whose target is not known, or may be a lost cluster's.
    Unknown,
}

impl State {
    pub(crate) fn verdict(&self, job: &JobName, id: CheckpointId) -> Verdict {
        let recovery = self.recovery(job);
        let mut discards = recovery.discards.iter();
        let line = self.line_id(job).filter(|line| *line >= id);

        // Until the job has passed the id or left its epoch, the id may be made again, unless it is spent.
        let is_spent = || {
            let mut workers = self.roster_of(job);
            workers.any(|it| Some(id) <= recovery.spent_up_to(it.id))
        };
        let mut covering = discards
            .clone()
            .filter(|it| it.after < Some(id) && Some(id) < it.end());
        let is_discarded = covering.clone().any(|it| {
            !it.is_uncertain
                && (line.is_some() || Some(id) < it.resumed_at.map(first_of_epoch) || is_spent())
        });
        match line {
            Some(line) if line == id => Verdict::Confirmed,
            _ if is_discarded => Verdict::Discarded,
            None => Verdict::Pending,
            Some(_) if self.jobs[job].checkpoints.is_shared(id) => Verdict::Confirmed,
            Some(_) if covering.any(|it| it.is_uncertain) => Verdict::Unknown,
            Some(line) => {
                let includes = |it: CheckpointId| (first_of_epoch(it)..=it).contains(&id);
                let is_included =
                    includes(line) || discards.any(|it| it.after.is_some_and(includes));
                match is_included && Some(id) >= recovery.forgotten_before {
                    true => Verdict::Confirmed,
                    false => Verdict::Unknown,
                }
            }
        }
    }

    /// The log index of the last rollback that has dropped the work of this id; 0 if none has.
    pub(crate) fn discarded_at(&self, job: &JobName, id: CheckpointId) -> u64 {
        let mut discards = self.recovery(job).discards.iter();
        let last = discards.rfind(|it| it.after < Some(id) && Some(id) <= it.newest_dropped);
        last.map_or(0, |it| it.log_index)
    }

    /// Differs whenever a rollback may have changed a verdict.
    pub(crate) fn last_discard(&self, job: &JobName) -> Option<(u64, Option<CheckpointId>)> {
        let last = self.recovery(job).discards.last();
        last.map(|it| (it.log_index, it.resumed_at))
    }

    /// Warns of a new checkpoint that the job's other workers will not make.
    pub(crate) fn commit_warning(&self, job: &JobName, id: CheckpointId) -> Option<String> {
        let (rollback, line) = (self.recovery(job).rollback.as_ref()?, self.line_id(job));
        let other = self.jobs[job].checkpoints.newest()?;
        let differs = Some(other) > line && other.rollback_epoch != id.rollback_epoch;
        (differs && rollback.checkpoint == line).then(|| {
            format!(
                "checkpoint {id} has another rollback epoch than the job's checkpoint {other}, so \
                 the recovery line cannot move; run `dos-cluster job rollback` again"
            )
        })
    }
}

message! { Discard = pb::StoredDiscard {
    after, resumed_at, newest_dropped, log_index, workers, is_uncertain
} }
