//! The fake cluster's folds: the real fold and the real commands, carried out at once.

use bytes::Bytes;

use super::FakeState;
use crate::{
    domain::JournalRef,
    pb::tend_history::{Extend, Finish, Report, Step, Trim},
    rules::{
        Command, TendHistory,
        fold::{Bounds, fold_whole},
    },
};

impl FakeState {
    /// Finishes the pending folds of all journals.
    pub(super) fn fold_all(&mut self) {
        let journals = self.state.journals();
        let names: Vec<_> = journals
            .filter_map(|it| self.state.journal_ref(it))
            .collect();
        for name in &names {
            self.fold(name);
        }
    }

    /// Makes the base that a journal waits for, if any. What that replaces is dropped at once, unless a member is behind.
    pub(super) fn fold(&mut self, name: &JournalRef) {
        let Ok(journal) = self.state.journal(name).cloned() else {
            return;
        };
        let history = self.state.history(journal.id);
        let Some(pending) = history.and_then(|history| history.pending.clone()) else {
            return;
        };
        let whole = Bytes::from(journal.whole(&self.bytes));
        let folded = fold_whole(&journal, &whole, pending.at, Bounds::DEFAULT, usize::MAX);
        let (data, own_from) = folded.unwrap();
        let (base, base_end) = (pending.base.0, data.len() as u64);
        let crc32c = crc32c::crc32c(&data);
        let mut tend = |step| {
            self.apply(&Command::TendHistory(TendHistory {
                journal: journal.id,
                at_unix_ms: 0,
                step,
            }))
        };
        let extend = Extend {
            base,
            data,
            crc32c,
            ..Extend::default()
        };
        tend(Step::Extend(extend)).unwrap();
        let finish = Finish {
            base,
            base_end,
            crc32c,
            own_from: own_from.0,
        };
        let last = match tend(Step::Finish(finish)) {
            Ok(_) => Step::Trim(Trim {
                keep_from: own_from.0,
                ..Trim::default()
            }),
            Err(_) => Step::Report(Report {
                base,
                ..Report::default()
            }),
        };
        tend(last).unwrap();
    }
}
