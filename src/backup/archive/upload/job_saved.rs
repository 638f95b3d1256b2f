//! Chooses the form in which the archive keeps the saved states of a journal.
//!
//! The archive usually has a savepoint's checkpoint already, as an older base with records. The
//! servers' compacted form replaces that one only if its upload is short or saves much, because the
//! job's next manifest waits for it.

use std::collections::BTreeMap;

use super::{Shared, job_parts::Uploaded, transfer::Stop};
use crate::{
    backup::archive::{format::PART_BYTES, job::manifest::stored_ranges},
    domain::Offset,
    rules::Journal,
};

/// The most that a manifest waits for in order to make a saved state a little smaller.
const REPLACED_BYTES_MAX: u64 = 16 * PART_BYTES;

impl Uploaded {
    /// The saved states that this journal's checkpoints need, the oldest first. The servers have
    /// them as these `views`. The last manifest had the journal in the forms `before`.
    pub(super) async fn saved_states(
        &self,
        shared: &Shared,
        views: &[&Journal],
        before: &[&Self],
    ) -> Result<Vec<Self>, Stop> {
        let mut saved = Vec::<Self>::new();
        for checkpoint in self.checkpoints.iter().rev() {
            let end = Offset(checkpoint.end);
            if end == Offset::ZERO || end >= saved.first().unwrap_or(self).journal.own_from() {
                continue;
            }

            let view = views.iter().rfind(|it| it.own_from() <= end);
            let mut new = self.until(view.ok_or(Stop::Changed)?, end);
            let bytes = new.journal.stored_bytes();
            let wasted_bytes_max = match bytes > REPLACED_BYTES_MAX {
                true => bytes / 2,
                false => PART_BYTES,
            };
            let uploaded = before
                .iter()
                .filter(|old| old.checkpoints.contains(checkpoint))
                .find_map(|old| self.complete_until(old, end))
                .filter(|it| it.journal.stored_bytes() <= bytes + wasted_bytes_max);

            if let Some(uploaded) = uploaded {
                new = uploaded;
            } else if let Some(old) = before.iter().find(|it| it.journal.fold == new.journal.fold) {
                new.inherit(shared, old).await?;
            }
            saved.insert(0, new);
        }
        Ok(saved)
    }

    /// A view of this journal up to a checkpoint's `end`, without parts.
    fn until(&self, view: &Journal, end: Offset) -> Self {
        let checkpoints = self.checkpoints.iter().filter(|it| it.end <= end.0);
        Self {
            journal: Journal {
                tail: end,
                ..view.clone()
            },
            newest_from: end.0,
            checkpoints: checkpoints.copied().collect(),
            parts: BTreeMap::new(),
            is_inherited: false,
        }
    }

    /// An `old` form of this journal up to a checkpoint's `end`, if the archive has all of that.
    /// The last part may reach beyond the end.
    fn complete_until(&self, old: &Self, end: Offset) -> Option<Self> {
        if !(old.journal.own_from()..=old.journal.tail).contains(&end) {
            return None;
        }
        let mut it = self.until(&old.journal, end);
        for range in stored_ranges(&it.journal) {
            let parts = old.parts.range(range);
            it.parts
                .extend(parts.map(|(from, part)| (*from, part.clone())));
        }
        it.missing().is_empty().then_some(it)
    }
}
