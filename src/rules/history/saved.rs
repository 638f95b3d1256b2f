//! The *saved states* of a journal: what stays of its past for the checkpoints of savepoints.
//!
//! ```text
//! before             base 1 ....|  |own_from .......|savepoint ...........|
//! after the fold     base 1 ....|  |own_from .......|         base 2 ..|  |own_from ....tail
//! a moment later     base 3 ..|                     |         base 2 ..|  |own_from ....tail
//! ```
//!
//! A fold waits for all other checkpoints to expire, but passes those of savepoints. The replaced
//! base and its records up to such a checkpoint stay as a saved state, which the servers then
//! compact too. Offsets never change, so the checkpoint is read as before, and a rollback makes its
//! saved state the journal's present one.
//!
//! A saved state goes with its last checkpoint, and not with the savepoint: that checkpoint may
//! still be the recovery line.

use std::collections::BTreeSet;

use super::{Generation, History};
use crate::{
    domain::{ClusterVersion, JournalId, Offset, Rejected, limits::PADDING_BYTES_MIN},
    pb,
    rules::{Checkpoint, Journal, State, StoreChange, journal::Fold},
};

impl History {
    /// The saved state that makes the files at an offset.
    pub(in crate::rules) fn saved_at(&self, at: Offset) -> Option<&Generation> {
        let mut saved = self.saved.iter();
        saved.rfind(|it| (it.own_from()..=it.end).contains(&at))
    }
}

impl Journal {
    /// Tells a journal from the views of its saved states, which have the same number.
    pub(crate) fn view_id(&self) -> (JournalId, Offset) {
        (self.id, self.own_from())
    }
}

impl State {
    /// Whether a checkpoint needs a saved state of a journal.
    pub(in crate::rules) fn is_saved(&self, id: JournalId, checkpoint: &Checkpoint) -> bool {
        let at = checkpoint.covered(id);
        at > Offset::ZERO && self.history(id).is_some_and(|it| it.saved_at(at).is_some())
    }

    /// Whether a fold of a journal need not wait for a checkpoint.
    pub(in crate::rules) fn fold_passes(&self, journal: &Journal, it: &Checkpoint) -> bool {
        self.is_saved(journal.id, it)
            || self.version() >= ClusterVersion::ROLLBACKS
                && !it.found
                && self.is_pinned(&self.workers[&journal.owner], it.id)
    }

    /// Where the checkpoints end that the folds of a journal have passed.
    fn passed_ends(&self, journal: &Journal) -> BTreeSet<Offset> {
        if journal.fold.is_none() {
            return BTreeSet::new();
        }
        let checkpoints = self.workers[&journal.owner].checkpoints.values();
        let ends = checkpoints.map(|it| it.covered(journal.id));
        ends.filter(|it| (1..journal.own_from().0).contains(&it.0))
            .collect()
    }

    /// Follows a fold: saves what checkpoints need of the generation that it has replaced.
    pub(in crate::rules) fn save_replaced(
        &mut self,
        id: JournalId,
        changes: &mut Vec<StoreChange>,
    ) {
        let journal = &self.journals[&id];
        let replaced = self.histories[&id].earlier.last().copied();
        let Some(replaced) = replaced.filter(|_| !self.is_volume(journal)) else {
            return;
        };
        if self.passed_ends(journal).last() < Some(&replaced.own_from()) {
            return;
        }

        self.history_mut(id, changes).saved.push(replaced);
        self.trim_saved(id, changes);
        self.compact_saved(id, replaced.own_from(), changes);
    }

    /// Begins to compact the saved state with the most records. An archive may have them uncompacted.
    pub(in crate::rules) fn compact_longest_saved(
        &mut self,
        id: JournalId,
        changes: &mut Vec<StoreChange>,
    ) {
        let saved = self.history(id).into_iter().flat_map(|it| &it.saved);
        if let Some(longest) = saved.max_by_key(|it| it.end.since(it.own_from())) {
            self.compact_saved(id, longest.own_from(), changes);
        }
    }

    /// Begins a base at the end of the saved state whose records begin at `own_from`.
    fn compact_saved(&mut self, id: JournalId, own_from: Offset, changes: &mut Vec<StoreChange>) {
        let mut saved = self.histories[&id].saved.iter();
        let found = saved.find(|it| it.own_from() == own_from && it.end > own_from);
        if let Some(end) = found.map(|it| it.end) {
            self.begin_base(id, end, None, changes);
            self.history_mut(id, changes).timeline.making = Some(pb::Moment {
                position: end.0,
                unix_ms: 0,
            });
        }
    }

    /// Puts the complete base of a saved state into force. It makes the files at `own_from`. If an
    /// earlier checkpoint needs the old base, that one's state is compacted next.
    pub(in crate::rules) fn finish_saved(
        &mut self,
        id: JournalId,
        (base_end, own_from): (Offset, Offset),
        list: Option<super::List>,
        changes: &mut Vec<StoreChange>,
    ) -> Result<(), Rejected> {
        let history = &self.histories[&id];
        let found = history.pending.as_ref().and_then(|pending| {
            let old = history.saved_at(pending.at)?;
            let is_valid = (old.own_from().0 + 1..=old.end.0).contains(&own_from.0)
                && old.fold.is_none_or(|it| it.cut_min <= own_from)
                && base_end.0 + PADDING_BYTES_MIN <= own_from.0;
            is_valid.then_some((*old, pending.base))
        });
        let (old, base) = found.ok_or_else(|| self.journals[&id].wrong_offset(own_from))?;

        // Readers tell the present base from this one by the number of folds, so that stays lower.
        let fold = Some(Fold {
            count: old.fold.map_or(0, |it| it.count),
            base,
            base_end,
            own_from,
            cut_min: own_from,
        });
        self.keep_pending(id, list, changes);
        let saved = &mut self.history_mut(id, changes).saved;
        saved.push(Generation { fold, ..old });
        saved.sort_by_key(Generation::own_from);

        self.trim_saved(id, changes);
        self.compact_saved(id, old.own_from(), changes);
        Ok(())
    }

    /// Ends each saved state at the last checkpoint that needs it, and drops those without one. The
    /// caller releases their bytes.
    pub(super) fn trim_saved(&mut self, id: JournalId, changes: &mut Vec<StoreChange>) {
        let mut ends = self.passed_ends(&self.journals[&id]);
        let history = self.history_mut(id, changes);
        let making = history.timeline.making.map(|it| Offset(it.position));
        let source = making.and_then(|at| history.saved_at(at)).copied();

        for mut state in std::mem::take(&mut history.saved).into_iter().rev() {
            let own = ends.split_off(&state.own_from());
            if let Some(end) = own.range(..=state.end).next_back() {
                state.end = *end;
                history.saved.insert(0, state);
            }
        }

        // A base that is being made is of no use once its checkpoint is gone.
        if making.is_some_and(|at| history.saved.iter().all(|it| it.end != at)) {
            self.abandon_fold(id, changes);
            if let Some(source) = source {
                self.compact_saved(id, source.own_from(), changes);
            }
        }
    }

    /// Releases what only these dropped checkpoints have needed of the saved states.
    pub(in crate::rules) fn release_saved(
        &mut self,
        dropped: &[Checkpoint],
        changes: &mut Vec<StoreChange>,
    ) {
        let mut journals = BTreeSet::new();
        for checkpoint in dropped {
            let ids = checkpoint.offsets.keys().copied();
            journals.extend(ids.filter(|id| self.is_saved(*id, checkpoint)));
        }
        for id in journals {
            self.releasing(id, changes, |state, changes| state.trim_saved(id, changes));
        }
    }

    /// The journal as it reads at the checkpoints that its folds have passed, the oldest first.
    /// Checkpoints with the same base share one view, which ends with the last of them.
    pub(crate) fn saved_views(&self, journal: &Journal) -> Vec<Journal> {
        let mut views = Vec::<Journal>::new();
        for tail in self.passed_ends(journal) {
            let view = Journal {
                tail,
                writer_open: false,
                ..self.view(journal, tail).journal
            };
            views.pop_if(|last| last.fold == view.fold);
            views.push(view);
        }
        views
    }

    /// Adds a saved state to a journal of a new cluster, after all earlier ones. Returns its view,
    /// whose bytes the caller stores.
    pub(in crate::rules) fn import_saved(
        &mut self,
        id: JournalId,
        archived: &Journal,
        changes: &mut Vec<StoreChange>,
    ) -> Journal {
        let fold = archived.fold.map(|fold| {
            let base = self.add_nameless(id, changes);
            self.journal_mut(base).tail = fold.base_end;
            Fold { base, ..fold }
        });

        let journal = self.journals[&id].clone();
        let history = self.history_mut(id, changes);
        history.saved.push(Generation {
            fold,
            end: archived.tail,
            peak_bytes: 0,
            replaced_at: 0,
        });
        history.count_costs(&journal);
        Journal {
            fold,
            tail: archived.tail,
            ..journal
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::{
        domain::JobName,
        pb::{change_job, tend_history::Step, tend_pieces},
        rules::{bench::*, history::Item, state::tests::store::Store},
    };

    const RECORD: u64 = 40;

    /// The worker `j/a`. Each record of its journal `x` replaces the whole state.
    #[derive(Default)]
    struct Worker {
        bench: Bench,
        store: Store,
        states: BTreeMap<u64, String>,
    }

    fn job() -> JobName {
        "j".parse().unwrap()
    }

    impl Worker {
        fn new(version: ClusterVersion) -> Self {
            let mut it = Self::default();
            it.raise(version);
            it.accept(&open_worker("j/a", None));
            it.accept(&set_retention(Some("j"), Some(0), None));
            it.checkpoint();
            it
        }

        fn raise(&mut self, to: ClusterVersion) {
            self.accept(&Command::RaiseVersion(RaiseVersion {
                to,
                members: Default::default(),
                skip_epochs: 0,
            }));
        }

        /// Applies a command. A restarted server must have the same state afterwards.
        fn accept(&mut self, command: &Command) -> Outcome {
            let (answer, changes) = self.bench.apply(command);
            let state = &self.bench.state;
            for change in changes {
                if let StoreChange::History(Item::Release(it)) = change {
                    let bytes = self.store.bytes.get_mut(&it.holder).unwrap();
                    let [from, to] = [it.from, it.to].map(|at| usize::try_from(at.0).unwrap());
                    bytes[from..to].fill(b'?');
                }
                self.store.follow(state, change);
            }
            assert_eq!(self.store.load(state.counters()), *state, "{command:?}");
            answer.unwrap()
        }

        fn worker(&self) -> &crate::rules::Worker {
            self.bench.state.worker(&"j/a".parse().unwrap()).unwrap()
        }

        fn journal(&self) -> &Journal {
            self.bench.state.journal(&"j/a/x".parse().unwrap()).unwrap()
        }

        fn history(&self) -> History {
            let history = self.bench.state.history(self.journal().id);
            history.cloned().unwrap_or_default()
        }

        fn checkpoint(&mut self) {
            let (epoch, number) = (self.worker().epoch.0, self.bench.index);
            let Outcome::JournalOpened(opened) = self.accept(&open_journal("j/a/x", epoch, None))
            else {
                unreachable!()
            };
            let state = format!("{number:40}");
            self.accept(&append(&opened, opened.tail.0, &state));
            let mut commit = commit("j/a", epoch, number, &[("x", opened.tail.0 + RECORD)]);
            let rollback = &self.bench.state.recovery(&job()).rollback;
            if let (Command::CommitCheckpoint(it), Some(rollback)) = (&mut commit, rollback) {
                it.id.rollback_epoch = rollback.rollback_epoch;
            }
            self.accept(&commit);
            self.states.insert(number, state);
        }

        fn change(&mut self, step: change_job::Step) {
            self.accept(&Command::ChangeJob(ChangeJob {
                job: job(),
                by: String::new(),
                at_unix_ms: 0,
                id: 1,
                step,
            }));
        }

        fn tend(&mut self, step: Step) {
            self.accept(&Command::TendHistory(TendHistory {
                journal: self.journal().id,
                at_unix_ms: 0,
                step,
            }));
        }

        /// Where the last record before an offset is read.
        fn last_record(&self, at: Offset) -> (Journal, pb::Span) {
            let view = self.bench.state.view(self.journal(), at).journal;
            assert!((view.own_from()..=view.tail).contains(&at), "{at} {view:?}");
            let to = if at > view.own_from() {
                at.0
            } else {
                view.padding().from.0
            };
            let from = to - RECORD;
            (view, pb::Span { from, to })
        }

        fn begin_fold(&mut self) {
            let at = self.journal().tail;
            if at > self.journal().own_from() {
                self.accept(&Command::BeginFold(BeginFold {
                    journal: "j/a/x".parse().unwrap(),
                    epoch: None,
                    cuts: None,
                    at,
                    rewind: None,
                }));
            }
        }

        /// Makes the base that was begun, as the leader does.
        fn make_base(&mut self) {
            let Some(pending) = self.history().pending else {
                return;
            };
            let (base, (view, record)) = (pending.base.0, self.last_record(pending.at));
            if pending.at.0 < RECORD + PADDING_BYTES_MIN {
                let problem = String::new();
                return self.tend(Step::Report(pb::tend_history::Report { problem, base }));
            }

            self.accept(&Command::TendPieces(TendPieces {
                journal: view.id,
                step: tend_pieces::Step::Choose(pb::BaseChoice {
                    base,
                    source: view.fold.map_or(0, |it| it.base.0),
                    position: pending.at.0,
                    kept: vec![record],
                    ..Default::default()
                }),
            }));
            self.tend(Step::Finish(pb::tend_history::Finish {
                base,
                base_end: 0,
                crc32c: CHOSEN_CRC32C,
                own_from: pending.at.0,
            }));
        }

        fn trim(&mut self) {
            if !self.history().earlier.is_empty() {
                self.tend(Step::Trim(pb::tend_history::Trim {
                    keep_from: u64::MAX,
                    now_unix_ms: 0,
                    cause: pb::TrimCause::Age.into(),
                }));
            }
        }

        /// Makes a checkpoint, and all compactions that are possible then. Returns the kept bytes.
        fn settle(&mut self) -> u64 {
            for _ in 0..2 {
                self.checkpoint();
                self.begin_fold();
                (0..8).for_each(|_| self.make_base());
                self.trim();
            }
            self.bench.state.kept_bytes(self.worker())
        }

        fn check(&self) {
            let state = &self.bench.state;
            assert!(state.savepoints(&job()).all(|it| !it.is_lost));
            for checkpoint in self.worker().checkpoints.values() {
                let (view, record) = self.last_record(checkpoint.covered(self.journal().id));
                let stored = state.layout(&view).find(record.offsets()).unwrap();
                let [from, to] = [stored.from, stored.to].map(|at| usize::try_from(at.0).unwrap());
                assert_eq!(
                    String::from_utf8_lossy(&self.store.bytes[&stored.holder][from..to]),
                    self.states[&checkpoint.id.number]
                );
            }
        }
    }

    #[test]
    fn a_savepoint_holds_a_fold_up_only_until_all_servers_are_upgraded() {
        let mut it = Worker::new(ClusterVersion::JOBS);
        (0..4).for_each(|_| it.checkpoint());
        it.change(change_job::Step::AddSavepoint("s".into()));
        let held = |it: &Worker| {
            Vec::from_iter(
                it.bench
                    .state
                    .held_by_savepoints(it.worker())
                    .map(|it| it.1),
            )
        };
        assert_eq!((it.settle(), held(&it)), (7 * RECORD, vec![2 * RECORD]));

        it.raise(ClusterVersion::ROLLBACKS);
        assert_eq!((it.settle(), held(&it)), (2 * RECORD, vec![0]));
        it.check();
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn each_checkpoint_keeps_its_bytes_and_a_savepoint_costs_one_state(
            steps in prop::collection::vec((0..12u8, 0..4u8), 0..80),
        ) {
            let mut it = Worker::new(ClusterVersion::NEWEST);
            for (kind, nth) in steps {
                let name = format!("s{nth}");
                match kind {
                    0..3 => it.checkpoint(),
                    3..5 => it.change(change_job::Step::AddSavepoint(name)),
                    5 => it.change(change_job::Step::RemoveSavepoint(name)),
                    6 => it.change(change_job::Step::RollBack(pb::RollbackTarget {
                        savepoint: (nth > 0).then_some(name),
                        consent: Some(Consent::ALL.into()),
                        ..Default::default()
                    })),
                    7 => it.begin_fold(),
                    8..11 => it.make_base(),
                    _ => it.trim(),
                }
                it.check();
            }

            let kept_bytes = it.settle();
            it.check();
            prop_assert_eq!(kept_bytes, it.worker().checkpoints.len() as u64 * RECORD);

            for nth in 0..4 {
                it.change(change_job::Step::RemoveSavepoint(format!("s{nth}")));
            }
            prop_assert_eq!(it.settle(), RECORD);
            let stored = it.store.bytes.values().flatten().filter(|it| **it != b'?');
            prop_assert_eq!(stored.count() as u64, RECORD);
        }
    }
}
