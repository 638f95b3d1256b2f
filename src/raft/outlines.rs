//! What remains of the outlines of journals, for programs that were written for earlier releases. A node keeps none.

use crate::{
    codec::ops::{LongWrite, Outline},
    domain::{JournalId, Offset, journal::Fold},
};

/// Knows of no journal, and wants none.
#[derive(Debug, Clone, Default)]
pub struct Outlines;

#[allow(clippy::unused_self, reason = "released signatures")]
impl Outlines {
    /// Always empty.
    #[must_use]
    pub fn writes(&self, _: JournalId, _: &Fold) -> Vec<LongWrite> {
        Vec::new()
    }

    /// Never returns.
    pub async fn wanted(&self) -> (JournalId, Offset) {
        std::future::pending().await
    }

    /// Always false.
    #[must_use]
    pub fn want(&self, _: JournalId, _: Offset) -> bool {
        false
    }

    /// Always false.
    #[must_use]
    pub fn hold(&self, _: JournalId, _: Offset) -> bool {
        false
    }

    /// Drops the outline.
    pub fn finish(&self, _: JournalId, _: Offset, _: Outline) -> Option<Outline> {
        None
    }

    /// Does nothing.
    pub fn give_up(&self, _: JournalId) {}
}
