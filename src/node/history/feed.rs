//! What the archive needs of its node: the journals of `run` while the node leads, and a place in its status.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use super::{Keeper, PROPOSE_WITHIN, readers::Reading, source::Stop};
use crate::{
    domain::{ClusterId, JournalId, Offset, OffsetRange, WorkerRef},
    env::time,
    node::context::NodeContext,
    pb,
    rules::{BeginFold, Command, Journal, State, fold::Source, history::History},
};

#[derive(Debug, Clone)]
pub(crate) struct ArchiveFeed(pub(in crate::node) Arc<NodeContext>);

impl ArchiveFeed {
    pub(crate) fn report(&self, change: impl FnOnce(&mut pb::ArchiveStat)) {
        change(self.0.archive.lock().get_or_insert_default());
    }

    pub(crate) fn reported(&self) -> Option<pb::ArchiveStat> {
        self.0.archive.lock().clone()
    }

    /// `None` unless this node is a member.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        Some(self.0.active().ok()?.identity.cluster)
    }

    /// `None` unless this member leads.
    pub(crate) async fn lead(&self) -> Option<Volumes> {
        let keeper =
            Some(Keeper::new(self.0.clone(), self.0.active().ok()?)).filter(Keeper::leads)?;
        let volumes = Volumes {
            term: keeper.group().status().term,
            keeper,
        };
        volumes.confirm().await.map(|()| volumes)
    }
}

/// Differs whenever a journal has something new for the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) tail: u64,
    pub(crate) changed_ms: u64,
    pub(crate) base_bytes: u64,
    cuts: u64,
    bookmarks: (usize, u64),
    /// The worker's epoch, and whether it is retired.
    worker: Option<(u64, bool)>,
    is_stopped: bool,
}

impl Stamp {
    pub(crate) fn of(state: &State, journal: &Journal, history: &History) -> Self {
        let bookmarks = &history.timeline.bookmarks;
        Self {
            tail: journal.tail.0,
            changed_ms: history.marks.last().map_or(0, |it| it.unix_ms),
            base_bytes: journal.padding().from.0,
            cuts: journal.cuts,
            bookmarks: (
                bookmarks.len(),
                bookmarks.last().map_or(0, |it| it.id ^ it.unix_ms),
            ),
            worker: state
                .worker_by_id(journal.owner)
                .map(|it| (it.epoch.0, !it.is_in_roster())),
            is_stopped: state.lease(journal.owner).is_some_and(|it| it.is_stopped()),
        }
    }
}

/// The journals of `run`, during one term of this member as the leader.
pub(crate) struct Volumes {
    keeper: Keeper,
    term: u64,
}

impl Volumes {
    pub(crate) fn leads(&self) -> bool {
        let keeper = &self.keeper;
        keeper.context.is_still_active(&keeper.active)
            && keeper.leads()
            && keeper.group().status().term == self.term
    }

    /// Waits until this member has applied all that is committed; `None` if it cannot tell.
    pub(crate) async fn confirm(&self) -> Option<()> {
        let index = Box::pin(
            self.keeper
                .active
                .router
                .read_index(time::deadline(PROPOSE_WITHIN)),
        )
        .await
        .ok()?;
        self.keeper
            .group()
            .wait_applied(index, PROPOSE_WITHIN)
            .await
            .then_some(())
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.keeper.active.identity.cluster
    }

    /// The serial numbers of all revoked certificates, if there are more than `known`.
    pub(crate) fn revocations_beyond(&self, known: usize) -> Option<Vec<String>> {
        let state = self.keeper.view().read();
        (state.revoked().len() > known).then(|| state.revoked().map(String::from).collect())
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.keeper.view().applied_index()
    }

    pub(crate) fn now(&self) -> u64 {
        self.keeper.context.now()
    }

    /// In the order of the journals' numbers.
    pub(crate) async fn stamps(&self) -> Vec<(JournalId, Stamp)> {
        self.keeper
            .find(|state, journal, history| {
                state
                    .is_volume(journal)
                    .then(|| (journal.id, Stamp::of(state, journal, history)))
            })
            .await
    }

    pub(crate) fn look<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.keeper.view().read())
    }

    pub(crate) fn with<T>(
        &self,
        id: JournalId,
        look: impl FnOnce(&State, &Journal, &History) -> T,
    ) -> Option<T> {
        let state = self.keeper.view().read();
        Some(look(&state, state.journal_by_id(id)?, state.history(id)?))
    }

    pub(crate) fn name(&self, id: JournalId) -> Option<WorkerRef> {
        Some(
            self.with(id, |state, journal, _| state.journal_ref(journal))??
                .owner,
        )
    }

    pub(crate) fn was_removed(&self, id: JournalId) -> bool {
        let state = self.keeper.view().read();
        id.0 < state.counters().next_journal && state.journal_by_id(id).is_none()
    }

    /// Keeps the history from this view's base on, unless the disks are short of space.
    pub(crate) fn hold(&self, view: &Journal) -> Reading {
        self.keeper.context.readers.enter(view)
    }

    /// Keeps the marks of these journals from these offsets on, until the next call.
    pub(crate) fn hold_marks(&self, from: BTreeMap<JournalId, Offset>) {
        *self.keeper.context.held_marks.lock() = from;
    }

    /// Appends bytes of a journal to `data`; `None` if the journal no longer has this view.
    pub(crate) async fn read(
        &self,
        view: &Journal,
        range: Range<u64>,
        data: Vec<u8>,
    ) -> Result<Option<Vec<u8>>, String> {
        self.keeper
            .view()
            .stored()
            .await
            .map_err(|error| error.to_string())?;
        let (recent, id, own_from) = (
            self.keeper.view().recent().clone(),
            view.id,
            view.own_from(),
        );
        let read = self.keeper.read(view, data, move |data, stored| {
            data.reserve_exact((range.end - range.start).try_into().unwrap_or_default());
            let (mut from, to) = (Offset(range.start), Offset(range.end));
            while from < to {
                let rest = OffsetRange { from, to };
                let cached = (from >= own_from).then(|| recent.read(id, rest, usize::MAX));
                let chunks = match cached.filter(|it| !it.is_empty()) {
                    Some(chunks) => chunks,
                    None => stored.records(rest)?,
                };
                for chunk in chunks {
                    data.extend_from_slice(&chunk);
                    from.0 += chunk.len() as u64;
                }
            }
            Ok(())
        });
        match read.await {
            (data, Ok(())) => Ok(Some(data)),
            (_, Err(Stop::Changed)) => Ok(None),
            (_, Err(why)) => Err(why.to_string()),
        }
    }

    /// Asks for a fold, unless a base is being made.
    pub(crate) async fn fold(&self, id: JournalId, at: Offset, cuts: u64) {
        let found = self.with(id, |state, journal, history| {
            state
                .journal_ref(journal)
                .filter(|_| history.pending.is_none())
        });
        if let Some(journal) = found.flatten()
            && let Err(error) = self
                .keeper
                .propose(Command::BeginFold(BeginFold {
                    journal,
                    epoch: None,
                    cuts: Some(cuts),
                    at,
                    rewind: None,
                }))
                .await
        {
            tracing::debug!(journal = %id, %error, "a compaction is postponed");
        }
    }
}
