//! What stands between a job and the space that it is about to free.
//!
//! A compaction ends once no checkpoint needs the old base, and a removed journal is deleted once
//! the recovery line has left it. Both wait for old checkpoints to go, and for new ones to come.

use crate::{
    domain::{CheckpointId, Offset},
    rules::{Checkpoint, Journal, State, Worker},
};

impl State {
    /// Where a compaction of a journal ends that waits for a checkpoint.
    fn waiting_fold(&self, journal: &Journal) -> Option<Offset> {
        let at = self.history(journal.id)?.pending.as_ref()?.at;
        self.fold_waits_for(journal, at).map(|_| at)
    }

    fn journals_of<'a>(&'a self, worker: &'a Worker) -> impl Iterator<Item = &'a Journal> {
        worker
            .journals
            .values()
            .filter_map(|id| self.journal_by_id(*id))
    }

    /// The checkpoints that keep a compaction waiting or need released bytes, and that only the job's retention keeps.
    pub(crate) fn yielding_checkpoints(&self, worker: &Worker) -> Vec<CheckpointId> {
        let folds = self.journals_of(worker);
        let folds = Vec::from_iter(folds.filter_map(|it| Some((it.id, self.waiting_fold(it)?))));
        let Some(line) = self.line_id(&worker.name.job) else {
            return Vec::new();
        };

        // A rollback returns a worker that lacks the line to its last checkpoint before it.
        let mut older = worker.checkpoints.range(..=line).rev();
        let released = older.next().into_iter().flat_map(|it| &it.1.released);
        let is_in_the_way = |it: &Checkpoint| {
            let mut folds = folds.iter();
            folds.any(|(id, at)| (1..at.0).contains(&it.covered(*id).0))
                || released
                    .clone()
                    .any(|(id, at)| it.covered(*id) > Offset::ZERO && it.needs_from(*id) < *at)
        };
        let yielding = older.filter(|(id, it)| is_in_the_way(it) && !self.is_kept(worker, **id));
        yielding.map(|(id, _)| *id).collect()
    }

    /// How much the job frees at most once this worker has made its next checkpoints.
    pub(crate) fn bytes_awaiting(&self, worker: &Worker) -> u64 {
        if worker.is_program() {
            return 0;
        }
        let job = &worker.name.job;
        let (own, line) = (
            worker.newest_checkpoint().map(|it| it.id),
            self.line_id(job),
        );
        let awaits = |owner: &Worker, journal: &Journal| {
            let covered = |it: &Checkpoint| it.covered(journal.id);
            let mut later = owner.checkpoints.values().filter(|it| Some(it.id) >= line);
            let freeing = match self.waiting_fold(journal) {
                Some(at) => match later.find(|it| covered(it) >= at) {
                    None => return owner.id == worker.id,
                    found => found,
                },
                None => later
                    .skip_while(|it| covered(it) == Offset::ZERO)
                    .find(|it| covered(it) == Offset::ZERO),
            };
            freeing.is_some_and(|it| own < Some(it.id))
        };

        let owners = self.journaled_workers(job);
        let journals = owners.flat_map(|owner| self.journals_of(owner).map(move |it| (owner, it)));
        let waiting = journals.filter(|(owner, it)| awaits(owner, it));
        waiting.map(|(_, it)| it.stored_bytes()).sum()
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::{BeginFold, bench::*};

    /// The job `j`. Worker `a` has the checkpoints 1 to 3 at each tenth byte of `x`, and `b` has 1 and 2.
    fn job() -> Bench {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        bench.open_worker("j/b");
        let x = bench.open("j/a/x", 1);
        bench.append(&x, 0, &"0".repeat(40)).unwrap();
        for number in 1..=3 {
            bench.accept(&commit("j/a", 1, number, &[("x", number * 10)]));
        }
        for number in 1..=2 {
            bench.accept(&commit("j/b", 1, number, &[]));
        }
        bench
    }

    fn fold(at: u64) -> Command {
        Command::BeginFold(BeginFold {
            journal: "j/a/x".parse().unwrap(),
            epoch: None,
            cuts: None,
            at: Offset(at),
            rewind: None,
        })
    }

    fn awaited(bench: &Bench) -> [u64; 2] {
        ["j/a", "j/b"].map(|name| {
            let worker = bench.state.worker(&name.parse().unwrap()).unwrap();
            bench.state.bytes_awaiting(worker)
        })
    }

    #[test]
    fn only_the_checkpoints_that_a_compaction_waits_for_are_awaited() {
        let mut bench = job();
        assert_eq!(awaited(&bench), [0, 0]);
        bench.accept(&fold(35));
        assert_eq!(awaited(&bench), [40, 0]);
        bench.accept(&commit("j/a", 1, 4, &[("x", 40)]));
        assert_eq!(awaited(&bench), [0, 40]);
        bench.accept(&commit("j/b", 1, 4, &[]));
        assert_eq!(awaited(&bench), [0, 0]);
    }

    #[test]
    fn a_late_worker_is_awaited_for_the_removal_of_a_journal() {
        let mut bench = job();
        bench.accept(&commit("j/a", 1, 4, &[]));
        assert_eq!(awaited(&bench), [0, 40]);
        bench.accept(&commit("j/b", 1, 4, &[]));
        assert_eq!(awaited(&bench), [0, 0]);
    }

    #[test]
    fn old_checkpoints_yield_to_a_compaction_but_the_line_does_not() {
        let expire = |for_compaction| {
            Command::Expire(Expire {
                workers: vec![WorkerId(1)],
                at_unix_ms: 0,
                for_compaction,
            })
        };
        let mut bench = job();
        bench.accept(&expire(true));
        bench.accept(&fold(30));
        bench.accept(&expire(false));
        assert_eq!(bench.checkpoints("j/a"), [1, 2, 3]);
        bench.accept(&expire(true));
        assert_eq!(bench.checkpoints("j/a"), [2, 3]);
    }
}
