//! Folds in a cluster that has members of earlier releases, which know no pieces. Each base is then a whole copy of the files.
//! A copy that was begun before the upgrade is also finished as one.

use super::fold::{End, Fold};
use crate::{
    codec::ops::fold::{Bounds, Compactor, Purpose, Rules, Source, Urgency, Usage},
    domain::{Journal, Offset, history::History},
};

/// A whole copy is due at twice the size of the files, and sooner while disks are short of space.
pub(super) fn urgency(usage: &Usage, rules: &Rules) -> Urgency {
    let freed_bytes = usage.bytes().saturating_sub(usage.files_bytes);
    let freed_bytes_min = match rules.purpose {
        Purpose::Shrink => usage.files_bytes / 3,
        _ => usage.files_bytes,
    };
    match freed_bytes >= freed_bytes_min {
        true => usage.urgency(rules, freed_bytes),
        false => Urgency::None,
    }
}

/// The size of a whole copy that is about to be made, and for which old history must make room.
pub(super) fn next_copy_bytes(journal: &Journal, history: &History) -> Option<u64> {
    let files = history.size.bytes;
    (journal.stored_bytes() / 2 >= files || history.baseless_bookmarks(journal).next().is_some())
        .then_some(files)
}

impl Fold {
    /// Returns the offset whose files the copy has.
    pub(super) async fn copy_whole(&mut self) -> Result<Offset, End> {
        if self.pending.rewind.is_some() {
            let (_, usage) = self.survey(self.pending.at).await?;
            self.keeper
                .check_rewind(self.view.id, &usage, 0)
                .await
                .map_err(End::Failed)?;
        }
        let compactor = Compactor::new(self.view.padding(), self.pending.at, Bounds::DEFAULT);
        self.write(compactor, |it, stored| {
            it.step(&mut |range| stored.records(range))
        })
        .await
    }
}
