//! Removes a journal.

use super::Outcome;
use crate::{
    domain::{
        Consent, JournalId, JournalRef, Offset, Rejected, WorkerId,
        wire::{CodecError, journal_from_pb, journal_to_pb},
    },
    pb,
    rules::{Checkpoint, State, StoreChange},
};

/// Removes a journal, and the checkpoints that cover bytes of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteJournal {
    /// The journal.
    pub journal: JournalRef,
    /// A confirmed checkpoint goes only with [`Consent::discard`].
    pub consent: Option<Consent>,
}

impl State {
    pub(in crate::rules) fn delete_on_request(
        &mut self,
        delete: &DeleteJournal,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let journal = self.journal(&delete.journal)?;
        let worker = &self.workers[&journal.owner];
        if self.needs_consent()
            && !delete.consent.is_some_and(|it| it.discard)
            && let Some(line) = self.line_with(worker)
        {
            let confirmed = worker.checkpoints.range(..=line);
            let lost = confirmed.filter(|(_, it)| it.covered(journal.id) > Offset::ZERO);
            let lost = Vec::from_iter(lost.map(|(id, _)| *id));
            if let (Some(oldest), Some(newest)) = (lost.first(), lost.last()) {
                let kept = worker.checkpoints.range(..*oldest).next_back();
                return Err(Rejected::DiscardsCheckpoints {
                    job: worker.name.job.clone(),
                    after: kept.map(|(id, _)| *id),
                    newest: *newest,
                });
            }
        }
        self.delete_journal(&delete.journal, changes)
    }

    /// Removes a journal, even if it is being written to, and the checkpoints that cover bytes of it: they could not be restored
    /// any more.
    pub(in crate::rules) fn delete_journal(
        &mut self,
        name: &JournalRef,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let journal = self.journal(name)?;
        let (id, owner) = (journal.id, journal.owner);
        let worker = self.worker_mut(owner);
        let covers = |checkpoint: &&Checkpoint| checkpoint.covered(id) > Offset::ZERO;
        let dropped = worker.checkpoints.values().filter(covers);
        let dropped: Vec<_> = dropped.map(|checkpoint| checkpoint.id).collect();
        self.drop_checkpoints(owner, dropped, changes);
        self.forget(owner, &[id], changes);
        self.drop_journal(id, changes);
        Ok(Outcome::JournalDeleted)
    }

    /// Takes the names of journals from their worker, and their offsets from its checkpoints.
    pub(in crate::rules) fn forget(
        &mut self,
        owner: WorkerId,
        gone: &[JournalId],
        changes: &mut Vec<StoreChange>,
    ) {
        let worker = self.worker_mut(owner);
        worker.journals.retain(|_, id| !gone.contains(id));
        for checkpoint in worker.checkpoints.values_mut() {
            let named = checkpoint.offsets.len() + checkpoint.left_out.len();
            checkpoint.offsets.retain(|id, _| !gone.contains(id));
            checkpoint.left_out.retain(|id, _| !gone.contains(id));
            if checkpoint.offsets.len() + checkpoint.left_out.len() < named {
                changes.push(StoreChange::Checkpoint(owner, checkpoint.id));
            }
        }
    }

    /// Removes a journal that neither its worker nor a checkpoint names any more.
    pub(in crate::rules) fn drop_journal(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        let Some(journal) = self.journals.remove(&id) else {
            return;
        };
        // A new journal of this name must not reuse writer numbers, or somebody who saw the old journal would take it for the
        // same one.
        self.counters.last_deleted_writer =
            self.counters.last_deleted_writer.max(journal.token.writer);
        if journal.tail > Offset::ZERO {
            changes.push(StoreChange::Cut {
                journal: id,
                at: Offset::ZERO,
            });
        }
        changes.push(StoreChange::Journal(id));
        if let Some(fold) = journal.fold {
            self.drop_journal(fold.base, changes);
        }
        self.drop_history(id, changes);
    }
}

impl TryFrom<pb::DeleteJournal> for DeleteJournal {
    type Error = CodecError;
    fn try_from(delete: pb::DeleteJournal) -> Result<Self, CodecError> {
        Ok(Self {
            journal: journal_from_pb(delete.journal)?,
            consent: delete.consent.map(Into::into),
        })
    }
}

impl From<DeleteJournal> for pb::DeleteJournal {
    fn from(delete: DeleteJournal) -> Self {
        Self {
            journal: Some(journal_to_pb(&delete.journal)),
            consent: delete.consent.map(Into::into),
        }
    }
}

#[cfg(test)]
impl super::Command {
    /// Deletes a journal, with consent.
    pub(crate) fn deleting(journal: JournalRef) -> Self {
        let consent = Some(Consent::ALL);
        Self::DeleteJournal(DeleteJournal { journal, consent })
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn a_deleted_journal_takes_the_checkpoints_along_that_cover_it_and_its_name_begins_anew() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let (x, y) = (bench.open("j/a/x", 1), bench.open("j/a/y", 1));
        bench.append(&x, 0, "0123").unwrap();
        bench.append(&y, 0, "0123").unwrap();
        bench.accept(&commit("j/a", 1, 1, &[("x", 0), ("y", 2)]));
        bench.accept(&commit("j/a", 1, 2, &[("x", 3), ("y", 2)]));
        let delete = Command::deleting("j/a/x".parse().unwrap());
        let (answer, changes) = bench.apply(&delete);
        assert_eq!(answer, Ok(Outcome::JournalDeleted));
        let worker = bench.state.worker(&"j/a".parse().unwrap()).unwrap();
        let cut = StoreChange::Cut {
            journal: x.journal,
            at: Offset(0),
        };
        let kept = |number| StoreChange::Checkpoint(worker.id, checkpoint(number));
        let gone = StoreChange::Journal(x.journal);
        assert_eq!(changes, [kept(2), kept(1), cut, gone]);
        assert_eq!(bench.checkpoints("j/a"), [1]);
        let unknown = Rejected::UnknownJournalId { journal: x.journal };
        assert_eq!(bench.append(&x, 4, "4"), Err(unknown));
        bench.refuse(&delete);
        let again = bench.open("j/a/x", 1);
        assert!(again.journal != x.journal && again.tail == Offset(0));
        assert_eq!(
            again.token,
            token(1, x.token.writer.0 + 1),
            "not one of the deleted one's"
        );
    }
}
