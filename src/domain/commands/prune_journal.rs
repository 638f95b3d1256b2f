//! Removes a journal that nobody needs any more.

use super::Outcome;
use crate::{
    domain::{Checkpoint, Epoch, JournalRef, Offset, Rejected, State, StoreChange, wire::message},
    pb,
};

/// Removes a journal, unless a checkpoint covers bytes of it that is the recovery line of the job or newer. Before there is a line, any
/// checkpoint counts. That of a savepoint always counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PruneJournal {
    /// The journal.
    pub journal: JournalRef,
    /// The caller's epoch.
    pub epoch: Epoch,
}

impl State {
    pub(in crate::domain) fn prune_journal(
        &mut self,
        prune: &PruneJournal,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let worker = self.worker(&prune.journal.owner)?;
        self.fence_lost(worker, prune.epoch)?;
        let journal = self.journal(&prune.journal)?.id;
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

message! { PruneJournal = pb::PruneJournal { journal, epoch } }

#[cfg(test)]
mod tests {
    use crate::domain::bench::*;

    fn prune(journal: &str, epoch: u64) -> Command {
        Command::PruneJournal(PruneJournal {
            journal: journal.parse().unwrap(),
            epoch: Epoch(epoch),
        })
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
