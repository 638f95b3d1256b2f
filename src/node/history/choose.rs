//! Decides at which offset a new base is made and which pieces it keeps, within the free space.

use super::fold::{End, Fold};
use crate::{
    domain::{Offset, limits::PADDING_BYTES_MIN},
    pb::{BaseChoice, tend_pieces},
    rules::{
        fold::{Choice, Purpose, Rules, Usage},
        history::NewBase,
    },
};

/// A base that could be made.
struct Draft {
    position: Offset,
    usage: Usage,
    chosen: Choice,
    /// Whether it would free more if the disks had more space.
    is_partial: bool,
}

impl Fold {
    /// Decides which pieces stay. The decision is replicated, so that every member makes the same patch.
    pub(super) async fn choose(&mut self) -> Result<(), End> {
        let choice = self.plan().await?;
        self.keeper.copies.lock().add(choice.copied_bytes);
        self.keeper
            .tend_pieces(self.view.id, tend_pieces::Step::Choose(choice.clone()))
            .await?;
        self.choice = Some(choice);
        self.stored().map(drop)
    }

    pub(super) async fn plan(&mut self) -> Result<BaseChoice, End> {
        let id = self.view.id;
        let last = self.draft(self.pending.at).await?;
        let Draft {
            position,
            usage,
            chosen,
            ..
        } = self.leave_records(last).await?;
        self.copies_pinned = chosen.added_bytes > 0;
        if self.pending.rewind.is_some() {
            self.keeper
                .check_rewind(id, &usage, chosen.removed_bytes)
                .await
                .map_err(End::Failed)?;
        }

        Ok(BaseChoice {
            base: self.pending.base.0,
            source: self.view.fold.map_or(0, |it| it.base.0),
            position: position.0,
            kept: chosen.kept,
            files_bytes: usage.files_bytes,
            copied_bytes: chosen.copied_bytes,
        })
    }

    async fn draft(&self, to: Offset) -> Result<Draft, End> {
        let (position, usage) = self.survey(to).await?;
        let usage = self
            .keeper
            .with_pins(&self.view, self.kind(position), usage);

        let rules = self.rules(position, &usage);
        let recent_bytes = self.keeper.copies.lock().bytes();
        let limited = self.keeper.space().map(|it| it.limit(rules, recent_bytes));
        let chosen = usage.choose(&limited.unwrap_or(rules));
        Ok(Draft {
            is_partial: chosen.freed_bytes < usage.choose(&rules).freed_bytes,
            position,
            usage,
            chosen,
        })
    }

    /// Readers name a base by its offset, so each fold needs a record after the previous one. A
    /// partial fold of an idle volume therefore ends some records early, if that frees nearly as
    /// much. Those records let further folds finish the work.
    async fn leave_records(&self, last: Draft) -> Result<Draft, End> {
        let is_fold = self.is_volume && matches!(self.kind(last.position), NewBase::Fold(_));
        if !is_fold || !last.is_partial || self.has_records_after(last.position) {
            return Ok(last);
        }

        let own_from = self.view.own_from();
        let piece_bytes = self.keeper.context.config.piece_bytes;
        let mut left_bytes = (last.position.since(own_from) / 8 * 7).min(piece_bytes / 16);
        while left_bytes > 0 {
            let draft = self.draft(Offset(last.position.0 - left_bytes)).await?;
            if draft.position > own_from
                && draft.chosen.freed_bytes > last.chosen.freed_bytes / 4 * 3
            {
                return Ok(draft);
            }
            left_bytes /= 4;
        }
        Ok(last)
    }

    fn kind(&self, position: Offset) -> NewBase {
        match self.pending.rewind {
            Some(_) => NewBase::Rewind,
            None if self.is_state => NewBase::State,
            None => NewBase::Fold(position),
        }
    }

    fn has_records_after(&self, position: Offset) -> bool {
        let state = self.keeper.view().read();
        state
            .journal_by_id(self.view.id)
            .is_some_and(|it| it.tail > position)
    }

    /// The rules for disks with unlimited space.
    fn rules(&self, position: Offset, usage: &Usage) -> Rules {
        let space = self.keeper.space();
        // A saved state may stay for months, so it is made as small as a fold would make it.
        if self.is_state && self.is_volume || self.pending.rewind.is_some() {
            let rules = self.keeper.rules(if self.is_state {
                Purpose::State
            } else {
                Purpose::Rewind
            });
            return Rules {
                copied_bytes_max: rules.piece_bytes,
                ..rules
            };
        }

        let rules = match self.is_volume {
            true => self.keeper.fold_rules(self.view.owner, space),
            false => self.keeper.rules(Purpose::Shrink),
        };
        let rules = Rules {
            base_bytes_max: position.0.saturating_sub(PADDING_BYTES_MIN),
            ..rules
        };
        // Only a later record lets another fold do the rest.
        match self.is_volume && self.has_records_after(self.pending.at) {
            true => rules.for_one_step(usage.files_bytes),
            false => rules,
        }
    }
}
