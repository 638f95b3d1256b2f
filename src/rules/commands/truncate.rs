//! Cuts off the end of a journal.

use super::Outcome;
use crate::{
    domain::{Epoch, JournalId, JournalRef, Offset, Rejected, wire::message},
    pb,
    rules::{State, StoreChange},
};

/// Cuts off the end of a journal, but nothing that a checkpoint covers. Used to drop a torn last record after a takeover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Truncate {
    /// The journal.
    pub journal: JournalRef,
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The new tail.
    pub at: Offset,
}

impl State {
    pub(in crate::rules) fn truncate(
        &mut self,
        truncate: &Truncate,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&truncate.journal.owner)?;
        self.fence_lost(worker, truncate.epoch)?;
        let journal = self.journal(&truncate.journal)?;
        let (id, at) = (journal.id, truncate.at);
        if at > journal.tail {
            return Err(journal.wrong_offset(at));
        }
        journal.check_cut(at)?;
        // Look at every checkpoint, for a newer one may cover less than an older one.
        let mut newest_first = worker.checkpoints.values().rev();
        if let Some(checkpoint) = newest_first.find(|checkpoint| checkpoint.covered(id) > at) {
            return Err(Rejected::CutBelowCheckpoint {
                journal: truncate.journal.clone(),
                at,
                id: checkpoint.id,
                covered: checkpoint.covered(id),
            });
        }
        if self.cut_journal(id, at, changes)
            && let Some(journal) = self.journals.get_mut(&id)
        {
            journal.fence(journal.next_token(truncate.epoch));
            changes.push(StoreChange::Journal(id));
        }
        Ok(Outcome::Truncated { tail: at })
    }

    /// Cuts off a journal's end; returns whether there was any.
    pub(in crate::rules) fn cut_journal(
        &mut self,
        id: JournalId,
        at: Offset,
        changes: &mut Vec<StoreChange>,
    ) -> bool {
        let Some(journal) = self.journals.get_mut(&id) else {
            return false;
        };
        let is_cut = journal.cut(at);
        if is_cut {
            changes.push(StoreChange::Cut { journal: id, at });
            self.note_cut(id, at);
            self.releasing(id, changes, |state, changes| {
                state.cut_history(id, at, changes)
            });
        }
        is_cut
    }
}

message! { Truncate = pb::Truncate { journal, epoch, at } }

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    #[test]
    fn a_truncation_fences_the_writer_whose_bytes_it_cuts() {
        let mut bench = Bench::default();
        bench.open_worker("j/a");
        let x = bench.open("j/a/x", 1);
        bench.append(&x, 0, "0123").unwrap();
        let at_the_tail = bench.apply(&truncate("j/a/x", 1, 4));
        assert_eq!(
            at_the_tail,
            (Ok(Outcome::Truncated { tail: Offset(4) }), vec![])
        );
        bench.append(&x, 4, "45").unwrap();
        let (answer, changes) = bench.apply(&truncate("j/a/x", 1, 3));
        assert_eq!(answer, Ok(Outcome::Truncated { tail: Offset(3) }));
        let cut = StoreChange::Cut {
            journal: x.journal,
            at: Offset(3),
        };
        assert_eq!(changes, [cut, StoreChange::Journal(x.journal)]);
        assert!(bench.append(&x, 3, "on").is_err());
        // What is left is nobody's to retry.
        let x = bench.open("j/a/x", 1);
        assert!(bench.append(&x, 0, "012").is_err());
        assert_eq!(bench.append(&x, 3, "on"), appended(3, 5, 5));
    }

    #[test]
    fn truncations_are_refused() {
        let below = |at| Rejected::CutBelowCheckpoint {
            journal: "j/a/x".parse().unwrap(),
            at: Offset(at),
            id: checkpoint(3),
            covered: Offset(6),
        };
        check([
            (truncate("nope/a/x", 2, 0), unknown_job()),
            (truncate("j/nope/x", 2, 0), unknown_worker()),
            (truncate("j/a/nope", 2, 0), unknown_journal()),
            (truncate("j/a/x", 1, 8), fenced(1)),
            (truncate("j/a/x", 3, 8), fenced(3)),
            (truncate("j/a/x", 2, 11), wrong_offset(1, 11, 10)),
            (
                truncate("j/a/x", 2, u64::MAX),
                wrong_offset(1, u64::MAX, 10),
            ),
            (truncate("j/a/x", 2, 5), below(5)),
            (truncate("j/a/x", 2, 0), below(0)),
        ]);
    }
}
