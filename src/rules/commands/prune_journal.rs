//! Removes a journal that nobody needs any more.

use super::Outcome;
use crate::{
    domain::{ClusterVersion, Epoch, JournalRef, Offset, Rejected, wire::message},
    pb,
    rules::{Checkpoint, State, StoreChange},
};

/// Removes a journal, unless a checkpoint covers bytes of it that is the recovery line of the job or newer. Before there is a line, any
/// checkpoint counts. That of a savepoint always counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PruneJournal {
    /// The journal.
    pub journal: JournalRef,
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The tail that the caller has seen, so that it removes no bytes that it does not know of; `None` takes any.
    pub expected_tail: Option<Offset>,
}

impl State {
    pub(in crate::rules) fn prune_journal(
        &mut self,
        prune: &PruneJournal,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&prune.journal.owner)?;
        self.fence_lost(worker, prune.epoch)?;
        let found = self.journal(&prune.journal)?;
        if let Some(at) = prune.expected_tail.filter(|at| *at != found.tail)
            && self.version() >= ClusterVersion::CONSENT
        {
            return Err(found.wrong_offset(at));
        }
        let journal = found.id;
        let line = self.job_checkpoints(&prune.journal.owner.job)?.line();
        let line = line.map(|line| line.id);
        let needs = |checkpoint: &&Checkpoint| {
            (Some(checkpoint.id) >= line || self.is_kept(worker, checkpoint.id))
                && checkpoint.covered(journal) > Offset::ZERO
        };
        if let Some(checkpoint) = worker.checkpoints.values().find(needs) {
            let needed_by = Some(checkpoint.id);
            return Ok(Outcome::JournalPruned { needed_by });
        }
        self.delete_journal(&prune.journal, changes)?;
        Ok(Outcome::JournalPruned { needed_by: None })
    }
}

message! { PruneJournal = pb::PruneJournal { journal, epoch, expected_tail } }

#[cfg(test)]
mod tests {
    use crate::rules::bench::*;

    fn prune(journal: &str, epoch: u64) -> Command {
        Command::PruneJournal(PruneJournal {
            journal: journal.parse().unwrap(),
            epoch: Epoch(epoch),
            expected_tail: None,
        })
    }

    #[test]
    fn a_journal_that_has_grown_since_the_caller_looked_stays() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        let x = bench.open("j/a/x", 1);
        bench.append(&x, 0, "0123").unwrap();
        let ending_at = |tail| {
            Command::PruneJournal(PruneJournal {
                journal: "j/a/x".parse().unwrap(),
                epoch: Epoch(1),
                expected_tail: Some(Offset(tail)),
            })
        };
        assert_eq!(bench.refuse(&ending_at(2)), wrong_offset(1, 2, 4));
        let pruned = Outcome::JournalPruned { needed_by: None };
        assert_eq!(bench.accept(&ending_at(4)), pruned);
    }

    #[test]
    fn a_journal_goes_once_the_line_has_passed_the_checkpoints_that_need_it() {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        bench.open_worker("j/b");
        let (x, y) = (bench.open("j/a/x", 1), bench.open("j/a/y", 1));
        bench.append(&x, 0, "0123").unwrap();
        bench.append(&y, 0, "0123").unwrap();
        bench.accept(&commit("j/a", 1, 1, &[("x", 4), ("y", 2)]));
        bench.accept(&commit("j/a", 1, 2, &[("y", 4)]));
        let kept = |number| Outcome::JournalPruned {
            needed_by: Some(checkpoint(number)),
        };
        assert_eq!(
            bench.apply(&prune("j/a/x", 1)),
            (Ok(kept(1)), vec![]),
            "no line yet"
        );
        bench.accept(&commit("j/b", 1, 1, &[]));
        assert_eq!(bench.accept(&prune("j/a/x", 1)), kept(1), "it is the line");
        bench.accept(&commit("j/b", 1, 2, &[]));
        let pruned = Outcome::JournalPruned { needed_by: None };
        assert_eq!(bench.accept(&prune("j/a/x", 1)), pruned);
        assert_eq!(
            bench.checkpoints("j/a"),
            [2],
            "the earlier one cannot be restored any more"
        );
        assert_eq!(bench.accept(&prune("j/a/y", 1)), kept(2));
        let gone = Rejected::UnknownJournal {
            journal: "j/a/x".parse().unwrap(),
        };
        assert_eq!(bench.refuse(&prune("j/a/x", 1)), gone);
    }

    #[test]
    fn prunings_are_refused() {
        check([
            (prune("nope/a/x", 1), unknown_job()),
            (prune("j/nope/x", 1), unknown_worker()),
            (prune("j/a/x", 1), fenced(1)),
            (prune("j/a/x", 3), fenced(3)),
        ]);
    }
}
