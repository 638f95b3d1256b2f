//! Reads a journal from this member's store, as background work.

use std::sync::Arc;

use bytes::Bytes;

use super::Keeper;
use crate::{
    domain::{JournalId, OffsetRange},
    env::{
        task,
        time::{self, Duration, Instant},
    },
    rules::{
        Journal, State,
        fold::{Source, Unfoldable},
        history::Layout,
    },
    storage::{StorageError, state::StateStore},
};

const READ_BYTES: usize = 1 << 20;
const REST_MAX: Duration = Duration::from_secs(1);

/// Why work on a journal cannot go on.
#[derive(Debug, thiserror::Error)]
pub(super) enum Stop {
    #[error("the journal changed while this node was processing it")]
    Changed,
    #[error(transparent)]
    Unreadable(#[from] StorageError),
    #[error(transparent)]
    Unfoldable(#[from] Unfoldable),
}

/// One view of a journal in the store.
pub(super) struct Stored {
    store: Arc<dyn StateStore>,
    layout: Layout,
    indexes: Option<JournalId>,
}

impl Stored {
    pub(super) fn new(store: Arc<dyn StateStore>, state: &State, view: &Journal) -> Self {
        Self {
            store,
            layout: state.layout(view),
            indexes: state.history(view.id).and_then(|it| it.shared.indexes),
        }
    }

    fn read(&self, holder: JournalId, range: OffsetRange) -> Result<Vec<Bytes>, Stop> {
        let chunks = self.store.read(holder, range, READ_BYTES)?;
        Ok(chunks.into_iter().map(|chunk| chunk.data).collect())
    }
}

impl Source for Stored {
    type Error = Stop;

    fn records(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Stop> {
        let found = self.layout.find(range).ok_or(Stop::Changed)?;
        self.read(found.holder, found.offsets())
    }

    fn indexes(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Stop> {
        self.read(self.indexes.ok_or(Stop::Changed)?, range)
    }
}

impl Keeper {
    /// Does one `step` of some `work` on a journal that had this view. After `Changed` the work is worthless: it may have other bytes.
    ///
    /// The store must [have](crate::raft::StateView::stored) the view's bytes. Waiting for that at each step would let a busy writer run away.
    pub(super) async fn read<W: Send + 'static, T: Send + 'static>(
        &self,
        view: &Journal,
        work: W,
        step: impl FnOnce(&mut W, &mut Stored) -> Result<T, Stop> + Send + 'static,
    ) -> (W, Result<T, Stop>) {
        self.read_beside(view, None, work, step).await
    }

    /// The same for work that also reads the indexes of an `other` view.
    pub(super) async fn read_beside<W: Send + 'static, T: Send + 'static>(
        &self,
        view: &Journal,
        other: Option<&Journal>,
        mut work: W,
        step: impl FnOnce(&mut W, &mut Stored) -> Result<T, Stop> + Send + 'static,
    ) -> (W, Result<T, Stop>) {
        let installs = self.view().installs();
        let mut stored = Stored::new(self.view().store().clone(), &self.view().read(), view);
        let (work, result) = task::blocking(move || {
            let result = step(&mut work, &mut stored);
            (work, result)
        })
        .await;
        let is_replaced = self.view().installs() != installs || !installs.is_multiple_of(2);
        if is_replaced
            || other
                .into_iter()
                .chain([view])
                .any(|it| !self.still_has(it))
        {
            return (work, Err(Stop::Changed));
        }
        if let Err(Stop::Unreadable(StorageError::JournalDamaged { journal, .. })) = &result {
            self.view().store().found_damaged(*journal);
        }
        (work, result)
    }

    /// Rests `times` as long as a step has taken since it `began`, if programs are committing and the journal can wait.
    pub(super) async fn yield_to_commits(
        &self,
        view: &Journal,
        began: Instant,
        times: impl FnOnce() -> u32,
    ) {
        if self.context.admission.expects_small_appends() && !self.is_overgrown(view) {
            time::sleep(time::rest_after(began.elapsed(), times(), REST_MAX)).await;
        }
    }

    /// Whether a journal is so long that work on it must not yield any more.
    fn is_overgrown(&self, view: &Journal) -> bool {
        let state = self.view().read();
        let found = state.journal_by_id(view.id).zip(state.history(view.id));
        found.is_some_and(|(journal, history)| history.is_ahead_of_folds(journal))
    }

    fn still_has(&self, view: &Journal) -> bool {
        let state = self.view().read();
        state.journal_by_id(view.id).is_some_and(|journal| {
            let now = state.view(journal, view.own_from()).journal;
            (now.fold, now.cuts, now.first) == (view.fold, view.cuts, view.first)
                && now.tail >= view.tail
        })
    }
}
