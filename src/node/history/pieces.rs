//! Indexes the pieces of a journal, and counts what its files need of them.

use super::{Keeper, source::Stop};
use crate::{
    domain::{JournalId, Offset},
    env::time::Instant,
    pb::tend_pieces::Step,
    rules::{
        Command, Journal, TendPieces,
        fold::{Count, Purpose, Rules, Source, Usage, Walk},
        history::{NewBase, Shared},
    },
};

impl Keeper {
    /// Begins a walk whose pieces end at the `stops`, among other places.
    pub(super) fn begin_walk(&self, view: &Journal, stops: Vec<Offset>) -> Box<Walk> {
        let layout = self.view().read().layout(view);
        Box::new(Walk::new(layout, self.context.config.piece_bytes, stops))
    }

    pub(super) fn with_shared<T>(
        &self,
        view: &Journal,
        look: impl FnOnce(&Shared) -> T,
    ) -> Result<T, Stop> {
        let state = self.view().read();
        Ok(look(&state.history(view.id).ok_or(Stop::Changed)?.shared))
    }

    /// Takes a walk on to an offset, as long as it `may_go_on`.
    pub(super) async fn walk(
        &self,
        view: &Journal,
        mut walk: Box<Walk>,
        to: Offset,
        may_go_on: impl Fn() -> bool,
    ) -> Result<Box<Walk>, Stop> {
        let mut is_stored = false;
        while let Some(range) = self.with_shared(view, |it| walk.wanted(it, to))??
            && may_go_on()
        {
            let recent = match range.from < view.own_from() {
                true => Vec::new(),
                false => self.view().recent().read(view.id, range, usize::MAX),
            };
            let needs_disk = recent.is_empty();
            if needs_disk && !std::mem::replace(&mut is_stored, true) {
                self.view().stored().await?;
            }
            let began = Instant::now();
            let pushed;
            (walk, pushed) = self
                .read(view, walk, move |walk, stored| {
                    Ok(walk.push(if needs_disk {
                        stored.records(range)?
                    } else {
                        recent
                    })?)
                })
                .await;
            pushed?;
            if needs_disk {
                self.yield_to_commits(view, began, || 1).await;
            }
            self.store_indexes(view, &mut walk).await?;
        }
        Ok(walk)
    }

    /// Replicates the indexes that a walk has made.
    pub(super) async fn store_indexes(&self, view: &Journal, walk: &mut Walk) -> Result<(), Stop> {
        for index in self.with_shared(view, |it| walk.new_indexes(it, view.end_cuts()))? {
            self.tend_pieces(view.id, Step::AddIndex(index)).await?;
        }
        Ok(())
    }

    /// After a failure the caller begins anew, which repeats nothing that is stored.
    pub(super) async fn tend_pieces(&self, journal: JournalId, step: Step) -> Result<(), Stop> {
        let tended = self
            .propose(Command::TendPieces(TendPieces { journal, step }))
            .await;
        tended.map_err(|error| {
            tracing::debug!(%journal, %error, "work on the pieces of a journal is postponed");
            Stop::Changed
        })
    }

    /// The store must [have](crate::raft::StateView::stored) the indexes.
    pub(super) async fn count(&self, view: &Journal, mut count: Box<Count>) -> Result<Usage, Stop> {
        loop {
            let began = Instant::now();
            let counted;
            (count, counted) = self.read(view, count, |it, stored| it.step(stored)).await;
            if let Some(usage) = counted? {
                return Ok(usage);
            }
            self.yield_to_commits(view, began, || 1).await;
        }
    }

    /// Adds to a count of `view` which bytes a new base cannot free.
    pub(super) fn with_pins(&self, view: &Journal, base: NewBase, mut usage: Usage) -> Usage {
        let state = self.view().read();
        if let Some((journal, history)) = state.journal_by_id(view.id).zip(state.history(view.id)) {
            usage.pin(&state.layout(view), &history.pinned(journal, base));
        }
        usage
    }

    /// The rules without any limit.
    pub(super) fn rules(&self, purpose: Purpose) -> Rules {
        Rules {
            purpose,
            piece_bytes: self.context.config.piece_bytes,
            copied_bytes_max: u64::MAX,
            added_bytes_max: u64::MAX,
            base_bytes_max: u64::MAX,
        }
    }
}
