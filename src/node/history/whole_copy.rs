//! Finishes a compaction or a rewind that a release before 0.4.0 has begun. Those knew no pieces, and made each base as a whole copy
//! of the files.

use super::fold::{End, Fold};
use crate::{
    domain::Offset,
    rules::fold::{Bounds, Compactor, Source},
};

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
