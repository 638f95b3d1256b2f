//! Replaces the beginning of a journal by a shorter one that a worker of an earlier release has written. Today's workers
//! [ask the servers](super::BeginFold) instead.
//!
//! ```text
//! before   own .......................|own_from.......|cut_min.....tail
//! after    base ....|base_end  padding|own_from.......|cut_min.....tail
//! ```
//!
//! The base has every file as it was at some time between the two offsets. Whatever changed since `own_from` is told again by the
//! journal's own records, so the files are right once those up to `cut_min` are replayed, and not before.

use super::Outcome;
use crate::{
    domain::{
        Epoch, JournalKind, JournalName, JournalRef, Offset, Rejected, limits::PADDING_BYTES_MIN,
        wire::message,
    },
    pb,
    rules::{Checkpoint, Journal, State, StoreChange, journal::Fold},
};

/// Replaces the beginning of an `ops` journal by another one, whose records make the same files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoldJournal {
    /// The journal.
    pub journal: JournalRef,
    /// The caller's epoch.
    pub epoch: Epoch,
    /// The journal of the same worker that has the base. It becomes a part of the other one, and loses its name.
    pub base: JournalName,
    /// [`Fold::base_end`]: its length.
    pub base_end: Offset,
    /// [`Fold::own_from`].
    pub own_from: Offset,
    /// [`Fold::cut_min`].
    pub cut_min: Offset,
}

impl State {
    pub(in crate::rules) fn fold_journal(
        &mut self,
        fold: &FoldJournal,
        changes: &mut Vec<StoreChange>,
    ) -> Result<Outcome, Rejected> {
        let done = Outcome::JournalFolded { needed_by: None };
        let worker = self.worker(&fold.journal.owner)?;
        worker.fence(fold.epoch)?;
        let journal = self.journal(&fold.journal)?;
        if let Some(known) = journal.fold
            && (known.own_from, known.cut_min) == (fold.own_from, fold.cut_min)
        {
            return Ok(done); // the answer was lost
        }
        let base = self.journal(&fold.journal.owner.journal(fold.base.clone()))?;
        check(fold, journal, base)?;
        if self.is_volume(journal) {
            return Err(journal.wrong_offset(fold.own_from)); // only the servers fold it
        }
        let (id, owner, base) = (journal.id, journal.owner, base.id);
        let needs = |checkpoint: &&Checkpoint| {
            [id, base]
                .iter()
                .any(|journal| checkpoint.covered(*journal) > Offset::ZERO)
                && checkpoint.covered(id) < fold.cut_min
        };
        if let Some(checkpoint) = worker.checkpoints.values().find(needs) {
            let needed_by = Some(checkpoint.id);
            return Ok(Outcome::JournalFolded { needed_by });
        }
        // All checks have passed: from here on the state changes.
        self.drop_history(id, changes);
        self.forget(owner, &[base], changes);
        if let Some(base) = self.journals.get_mut(&base) {
            base.base_of = Some(id);
        }
        changes.push(StoreChange::Journal(base));
        let before = self.journals.get_mut(&id).and_then(|journal| {
            journal.cuts += 1;
            let next = Fold {
                count: journal.fold.map_or(1, |before| before.count + 1),
                base,
                base_end: fold.base_end,
                own_from: fold.own_from,
                cut_min: fold.cut_min,
            };
            journal.fold.replace(next)
        });
        changes.push(StoreChange::Journal(id));
        changes.push(StoreChange::Trim {
            journal: id,
            to: fold.own_from,
        });
        if let Some(before) = before {
            self.drop_journal(before.base, changes);
        }
        Ok(done)
    }
}

fn check(fold: &FoldJournal, journal: &Journal, base: &Journal) -> Result<(), Rejected> {
    for (name, found) in [(&fold.journal.journal, journal), (&fold.base, base)] {
        if found.kind != JournalKind::Ops {
            return Err(Rejected::WrongKind {
                journal: fold.journal.owner.journal(name.clone()),
                has: found.kind,
                wanted: JournalKind::Ops,
            });
        }
    }
    if base.id == journal.id || base.fold.is_some() || base.tail != fold.base_end {
        return Err(base.wrong_offset(fold.base_end));
    }
    let padding = fold.own_from.0.checked_sub(fold.base_end.0);
    let is_padded = padding.is_some_and(|bytes| bytes == 0 || bytes >= PADDING_BYTES_MIN);
    let is_new = journal
        .fold
        .is_none_or(|known| fold.own_from > known.own_from);
    if !is_padded || !is_new || fold.own_from > fold.cut_min {
        return Err(journal.wrong_offset(fold.own_from));
    }
    if fold.cut_min > journal.tail {
        return Err(journal.wrong_offset(fold.cut_min));
    }
    Ok(())
}

message! { FoldJournal = pb::FoldJournal { journal, epoch, base, base_end, own_from, cut_min } }

#[cfg(test)]
pub(in crate::rules) mod tests {
    use crate::rules::bench::*;

    pub(in crate::rules) fn fold(
        journal: &str,
        (base, base_end): (&str, u64),
        (own_from, cut_min): (u64, u64),
    ) -> Command {
        Command::FoldJournal(FoldJournal {
            journal: journal.parse().unwrap(),
            epoch: Epoch(1),
            base: base.parse().unwrap(),
            base_end: Offset(base_end),
            own_from: Offset(own_from),
            cut_min: Offset(cut_min),
        })
    }

    const DONE: Outcome = Outcome::JournalFolded { needed_by: None };

    /// Journals `x` with 100 bytes, and `base` with 4.
    fn written() -> (Bench, OpenedJournal, OpenedJournal) {
        let mut bench = Bench::default();
        bench.raise_to_newest();
        bench.open_worker("j/a");
        let x = bench.open("j/a/x", 1);
        bench.append(&x, 0, &"x".repeat(100)).unwrap();
        let base = bench.open("j/a/base", 1);
        bench.append(&base, 0, "base").unwrap();
        (bench, x, base)
    }

    fn needed(number: u64) -> Outcome {
        Outcome::JournalFolded {
            needed_by: Some(checkpoint(number)),
        }
    }

    #[test]
    fn a_folded_journal_goes_on_at_its_offsets_and_has_another_beginning() {
        let (mut bench, x, base) = written();
        let command = fold("j/a/x", ("base", 4), (60, 80));
        let (answer, changes) = bench.apply(&command);
        assert_eq!(answer, Ok(DONE));
        let expected = [
            StoreChange::Journal(base.journal),
            StoreChange::Journal(x.journal),
            StoreChange::Trim {
                journal: x.journal,
                to: Offset(60),
            },
        ];
        assert_eq!(changes, expected);
        let worker = bench.state.worker(&"j/a".parse().unwrap()).unwrap();
        let names: Vec<_> = worker.journals.keys().map(|name| name.as_str()).collect();
        assert_eq!(names, ["x"]);
        let journal = bench.state.journal(&"j/a/x".parse().unwrap()).unwrap();
        let part = |from, to| {
            journal.part(OffsetRange {
                from: Offset(from),
                to: Offset(to),
            })
        };
        let range = |from, to| OffsetRange {
            from: Offset(from),
            to: Offset(to),
        };
        use crate::rules::journal::Part;
        assert_eq!(part(1, 99), Part::Stored(base.journal, range(1, 4)));
        assert_eq!(part(4, 50), Part::Padding(range(4, 60), range(4, 50)));
        assert_eq!(part(5, 99), Part::Padding(range(4, 60), range(5, 60)));
        assert_eq!(part(60, 99), Part::Stored(x.journal, range(60, 99)));
        assert_eq!(journal.stored_bytes(), 44);
        assert_eq!(bench.append(&x, 100, "more"), appended(100, 104, 104));
        assert!(bench.append(&base, 4, "more").is_err(), "it is a part of x");
        assert_eq!(bench.apply(&command), (Ok(DONE), vec![]), "once more");
    }

    #[test]
    fn a_journal_is_not_folded_while_a_checkpoint_needs_its_beginning() {
        let (mut bench, ..) = written();
        bench.accept(&commit("j/a", 1, 1, &[("x", 79)]));
        let command = fold("j/a/x", ("base", 4), (60, 80));
        assert_eq!(bench.apply(&command), (Ok(needed(1)), vec![]));
        bench.accept(&set_retention(Some("j"), Some(0), None));
        bench.accept(&commit("j/a", 1, 2, &[("base", 1)]));
        assert_eq!(bench.apply(&command), (Ok(needed(2)), vec![]));
        bench.accept(&commit("j/a", 1, 3, &[("x", 80), ("base", 2)]));
        assert_eq!(bench.accept(&command), DONE);
        let worker = bench.state.worker(&"j/a".parse().unwrap()).unwrap();
        let covered: Vec<_> = worker.checkpoints[&checkpoint(3)]
            .offsets
            .values()
            .collect();
        assert_eq!(covered, [&Offset(80)]);
        // What would cut it where its files were never like that is refused.
        assert_eq!(
            bench.refuse(&commit("j/a", 1, 4, &[("x", 79)])),
            wrong_offset(1, 79, 100)
        );
        bench.take_over("j/a", RestorePoint::Latest);
        assert_eq!(
            bench.refuse(&truncate("j/a/x", 2, 79)),
            wrong_offset(1, 79, 100)
        );
        bench.take_over("j/a", RestorePoint::Line);
        assert_eq!(bench.tail("j/a/x"), 80);
    }

    #[test]
    fn the_next_fold_and_an_end_of_the_journal_take_the_beginning_along() {
        let (mut bench, x, base) = written();
        bench.accept(&fold("j/a/x", ("base", 4), (60, 80)));
        let next = bench.open("j/a/base", 1);
        assert_ne!(next.journal, base.journal);
        bench.append(&next, 0, "next").unwrap();
        bench.accept(&fold("j/a/x", ("base", 4), (90, 90)));
        assert_eq!(bench.state.journal_by_id(base.journal), None);
        let folds = |bench: &Bench| {
            let journal = bench.state.journal_by_id(x.journal).unwrap();
            journal.fold.map(|fold| (fold.count, journal.cuts))
        };
        assert_eq!(folds(&bench), Some((2, 2)));
        // A restore at a checkpoint from before there was the journal.
        bench.accept(&commit("j/a", 1, 1, &[("x", 0)]));
        bench.take_over("j/a", RestorePoint::Line);
        assert_eq!((bench.tail("j/a/x"), folds(&bench)), (0, None));
        assert_eq!(bench.state.journal_by_id(next.journal), None);
    }

    #[test]
    fn folds_are_refused() {
        let (mut bench, ..) = written();
        bench.accept(&open_journal("j/a/raw", 1, None));
        for (command, refused) in [
            (fold("j/a/x", ("base", 3), (60, 80)), wrong_offset(2, 3, 4)),
            (
                fold("j/a/x", ("x", 100), (100, 100)),
                wrong_offset(1, 100, 100),
            ),
            (fold("j/a/x", ("base", 4), (3, 80)), wrong_offset(1, 3, 100)),
            (
                fold("j/a/x", ("base", 4), (20, 80)),
                wrong_offset(1, 20, 100),
            ),
            (
                fold("j/a/x", ("base", 4), (81, 80)),
                wrong_offset(1, 81, 100),
            ),
            (
                fold("j/a/x", ("base", 4), (60, 101)),
                wrong_offset(1, 101, 100),
            ),
            (fold("j/a/nope", ("base", 4), (60, 80)), unknown_journal()),
            (fold("j/a/x", ("nope", 4), (60, 80)), unknown_journal()),
        ] {
            assert_eq!(bench.refuse(&command), refused, "{command:?}");
        }
        bench.take_over("j/a", RestorePoint::Latest);
        let late = bench.refuse(&fold("j/a/x", ("base", 4), (60, 80)));
        assert!(matches!(late, Rejected::EpochFenced { .. }), "{late}");
    }
}
