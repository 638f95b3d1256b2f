//! Makes a checkpoint durable.

use std::collections::BTreeMap;

use super::Outcome;
use crate::{
    domain::{
        CheckpointId, Epoch, JournalId, JournalKind, JournalName, Offset, Rejected, WorkerRef,
        wire::{
            CodecError, checkpoint_id_from_pb, checkpoint_id_to_pb, journal_name_from_pb,
            worker_from_pb, worker_to_pb,
        },
    },
    pb::{self, KindSource},
    rules::{Checkpoint, State, StoreChange, Worker, kinds::Action},
};

/// Makes a checkpoint durable; ordered after the appends it covers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitCheckpoint {
    /// The worker.
    pub worker: WorkerRef,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its id: newer than the last one; or, for a retry, one that exists with the same offsets.
    pub id: CheckpointId,
    /// The end, in each journal, of the bytes that it covers.
    pub offsets: BTreeMap<JournalName, Offset>,
    /// The worker no longer needs the bytes of these raw journals before these offsets.
    pub released: BTreeMap<JournalName, Offset>,
    /// The proposer's wall clock, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// The worker has outlived a lost cluster, and has written again whatever this cluster lacked.
    pub is_complete: bool,
}

impl State {
    pub(in crate::rules) fn commit_checkpoint(
        &mut self,
        log_index: u64,
        commit: &CommitCheckpoint,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&commit.worker)?;
        self.fence_lost(worker, commit.epoch)?;
        self.check_not_stopped(worker)?;
        if worker.is_removed_by_operator {
            self.check_return(worker)?;
            worker.check_not_removed()?;
        }
        let joins = self.check_kind(worker, Action::CommitCheckpoint)? != worker.kind;
        let mut offsets = BTreeMap::new();
        for (name, offset) in &commit.offsets {
            let journal = self.journal(&commit.worker.journal(name.clone()))?;
            if *offset > journal.tail {
                return Err(Rejected::CheckpointBeyondTail {
                    id: commit.id,
                    journal: commit.worker.journal(name.clone()),
                    offset: *offset,
                    tail: journal.tail,
                });
            }
            journal.check_cut(*offset)?;
            offsets.insert(journal.id, *offset);
        }
        let kept = worker.checkpoints.get(&commit.id);
        if let Some(kept) = kept.filter(|kept| kept.offsets == offsets) {
            return Ok(Outcome::CheckpointCommitted {
                log_index: kept.log_index,
            });
        }
        if let Some(last) = worker.newest_checkpoint()
            && last.id >= commit.id
        {
            return Err(Rejected::CheckpointNotNewer {
                worker: commit.worker.clone(),
                id: commit.id,
                last: last.id,
            });
        }
        let checkpoint = Checkpoint {
            id: commit.id,
            released: self.released_by(worker, commit, &offsets)?,
            left_out: self.left_out_by(worker, &offsets),
            offsets,
            log_index,
            at_unix_ms: commit.at_unix_ms,
            found: false,
        };
        let owner = worker.id;
        // The checkpoints of a worker of `run` are no part of the recovery line.
        if self.needs_consent() && !worker.is_program() {
            self.check_same_run(worker, &checkpoint, commit.is_complete)?;
            if commit.is_complete {
                self.forget_survivor(owner, changes);
            }
        }
        self.rejoin(owner, changes);
        if joins {
            self.join_by_checkpoint(owner, changes);
        }
        self.note_writing(owner, changes);
        self.note_uncovered(owner, &checkpoint, changes);
        self.add_checkpoint(owner, checkpoint, changes);
        Ok(Outcome::CheckpointCommitted { log_index })
    }

    /// The ends of the journals that a new checkpoint `covers` nothing of. A worker gives the offset 0 to a
    /// journal that it has given up, or else to one that it has begun after the checkpoint's state.
    fn left_out_by(
        &self,
        worker: &Worker,
        covers: &BTreeMap<JournalId, Offset>,
    ) -> BTreeMap<JournalId, Offset> {
        let last = worker.newest_checkpoint();
        let has_older_bytes = !worker.kind.is_member()
            || matches!(worker.kind_source, KindSource::Upgrade | KindSource::Change);
        let is_left_out = |id: JournalId| match covers.get(&id) {
            None => true,
            Some(end) => {
                end.0 == 0
                    && last.map_or(has_older_bytes && !worker.is_program(), |it| {
                        it.cut_at(id).0 > 0
                    })
            }
        };
        let ids = worker.journals.values().copied();
        let ends = ids.filter(|id| self.records_kinds() && is_left_out(*id));
        let ends = ends.map(|id| (id, self.journals[&id].tail));
        ends.filter(|(_, tail)| tail.0 > 0).collect()
    }

    /// What a new checkpoint does not need of the journals that it `covers`. A release lasts until
    /// a rollback discards its checkpoint.
    fn released_by(
        &self,
        worker: &Worker,
        commit: &CommitCheckpoint,
        covers: &BTreeMap<JournalId, Offset>,
    ) -> Result<BTreeMap<JournalId, Offset>, Rejected> {
        let mut released = BTreeMap::new();
        if !self.records_raw_journals() {
            return Ok(released);
        }
        for (name, at) in &commit.released {
            let name = commit.worker.journal(name.clone());
            let journal = self.journal(&name)?;
            if journal.kind != JournalKind::Raw {
                return Err(Rejected::WrongKind {
                    journal: name,
                    has: journal.kind,
                    wanted: JournalKind::Raw,
                });
            }
            if covers.get(&journal.id) < Some(at) {
                return Err(journal.wrong_offset(*at));
            }
            released.insert(journal.id, *at);
        }
        for (id, end) in covers {
            let earlier = self.released_end(worker, &self.journals[id]);
            let at = released
                .remove(id)
                .unwrap_or_default()
                .max(earlier)
                .min(*end);
            released.extend((at > Offset::ZERO).then_some((*id, at)));
        }
        Ok(released)
    }

    /// Refuses a new checkpoint that would not be one state of one run of the job.
    fn check_same_run(
        &self,
        worker: &Worker,
        checkpoint: &Checkpoint,
        is_complete: bool,
    ) -> Result<(), Rejected> {
        self.check_return(worker)?;
        self.check_not_spent(worker, checkpoint.id)?;
        self.check_not_before_line(worker, checkpoint.id)?;
        let mut covered = checkpoint.offsets.keys();
        let covers_raw = covered.any(|it| self.journals[it].kind == JournalKind::Raw);
        match is_complete {
            true => Ok(()),
            false => self.check_no_gap(worker, (checkpoint.id, covers_raw)),
        }
    }
}

impl From<CommitCheckpoint> for pb::CommitCheckpoint {
    fn from(commit: CommitCheckpoint) -> Self {
        let named = |(name, offset): (JournalName, Offset)| pb::NamedOffset {
            journal: name.to_string(),
            offset: offset.0,
        };
        Self {
            worker: Some(worker_to_pb(&commit.worker)),
            epoch: commit.epoch.0,
            id: Some(checkpoint_id_to_pb(commit.id)),
            offsets: commit.offsets.into_iter().map(named).collect(),
            released: commit.released.into_iter().map(named).collect(),
            at_unix_ms: commit.at_unix_ms,
            is_complete: commit.is_complete,
        }
    }
}

fn by_name(given: Vec<pb::NamedOffset>) -> Result<BTreeMap<JournalName, Offset>, CodecError> {
    let mut offsets = BTreeMap::new();
    for named in given {
        if offsets
            .insert(journal_name_from_pb(&named.journal)?, Offset(named.offset))
            .is_some()
        {
            return Err(CodecError::field(
                "offsets",
                format!("journal {:?} is named twice", named.journal),
            ));
        }
    }
    Ok(offsets)
}

impl TryFrom<pb::CommitCheckpoint> for CommitCheckpoint {
    type Error = CodecError;
    fn try_from(commit: pb::CommitCheckpoint) -> Result<Self, CodecError> {
        Ok(Self {
            offsets: by_name(commit.offsets)?,
            released: by_name(commit.released)?,
            worker: worker_from_pb(commit.worker)?,
            epoch: Epoch(commit.epoch),
            id: checkpoint_id_from_pb(commit.id)?,
            at_unix_ms: commit.at_unix_ms,
            is_complete: commit.is_complete,
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    /// One more than are kept.
    const ONE_TOO_MANY: u64 = CHECKPOINTS_PER_WORKER_MAX as u64 + 1;

    #[test]
    fn a_checkpoint_committed_again_is_answered_with_its_first_log_index() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.open("j/a/x", 1);
        let first = commit("j/a", 1, 1, &[("x", 0)]);
        let answer = bench.accept(&first);
        assert_eq!(answer, Outcome::CheckpointCommitted { log_index: 3 });
        assert_eq!(bench.apply(&first), (Ok(answer.clone()), vec![]));
        // Also when the next was on its way already.
        bench.accept(&commit("j/a", 1, 2, &[]));
        assert_eq!(bench.apply(&first), (Ok(answer), vec![]));
    }

    #[test]
    fn checkpoints_are_refused() {
        let beyond = |offset| Rejected::CheckpointBeyondTail {
            id: checkpoint(4),
            journal: "j/a/x".parse().unwrap(),
            offset: Offset(offset),
            tail: Offset(10),
        };
        let not_newer = |number| Rejected::CheckpointNotNewer {
            worker: "j/a".parse().unwrap(),
            id: checkpoint(number),
            last: checkpoint(3),
        };
        check([
            (commit("nope/a", 2, 4, &[]), unknown_job()),
            (commit("j/nope", 2, 4, &[]), unknown_worker()),
            (commit("j/a", 1, 4, &[]), fenced(1)),
            (commit("j/a", 3, 4, &[]), fenced(3)),
            (commit("j/a", 2, 4, &[("nope", 0)]), unknown_journal()),
            (commit("j/a", 2, 4, &[("x", 11)]), beyond(11)),
            (
                commit("j/a", 2, 4, &[("y", 1), ("x", u64::MAX)]),
                beyond(u64::MAX),
            ),
            (commit("j/a", 2, 2, &[]), not_newer(2)),
            (commit("j/a", 2, 3, &[("x", 5)]), not_newer(3)),
            (commit("j/a", 2, 3, &[]), not_newer(3)),
            (commit("j/a", 2, 3, &[("x", 6), ("y", 0)]), not_newer(3)),
        ]);
    }

    #[test]
    fn the_oldest_checkpoint_goes_first() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        for number in 1..ONE_TOO_MANY {
            bench.accept(&commit("j/a", 1, number, &[]));
        }
        assert_eq!(bench.checkpoints("j/a").first(), Some(&1));
        let (_, changes) = bench.apply(&commit("j/a", 1, ONE_TOO_MANY, &[]));
        let of = |number| StoreChange::Checkpoint(WorkerId(1), checkpoint(number));
        assert_eq!(changes, [of(ONE_TOO_MANY), of(1)]);
        let expected: Vec<_> = (2..=ONE_TOO_MANY).collect();
        assert_eq!(bench.checkpoints("j/a"), expected);
    }

    #[test]
    fn the_recovery_line_is_kept_however_far_a_worker_is_ahead() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        bench.open_worker("j/b");
        bench.accept(&commit("j/a", 1, 1, &[]));
        bench.accept(&commit("j/b", 1, 1, &[]));
        for number in 2..ONE_TOO_MANY + 500 {
            bench.accept(&commit("j/a", 1, number, &[]));
            let line = bench.state.line(&"j".parse().unwrap()).unwrap();
            assert_eq!(line.id, checkpoint(1));
        }
        assert_eq!(bench.checkpoints("j/a").len(), CHECKPOINTS_PER_WORKER_MAX);
        // The late worker catches up, and the line with it.
        bench.accept(&commit("j/b", 1, ONE_TOO_MANY, &[]));
        let line = bench.state.line(&"j".parse().unwrap()).unwrap();
        assert_eq!(line.id, checkpoint(ONE_TOO_MANY));
    }

    /// It was refused: without a line nothing was old enough to go, and without more checkpoints no line could come.
    #[test]
    fn a_worker_at_the_bound_goes_on_when_another_joins_the_job() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        for number in 1..ONE_TOO_MANY {
            bench.accept(&commit("j/a", 1, number, &[]));
        }
        bench.open_worker("j/b");
        for number in ONE_TOO_MANY..ONE_TOO_MANY + 3 {
            bench.accept(&commit("j/a", 1, number, &[]));
            bench.accept(&commit("j/b", 1, number, &[]));
            let line = bench.state.line(&"j".parse().unwrap()).unwrap();
            assert_eq!(line.id, checkpoint(number));
        }
    }
}
