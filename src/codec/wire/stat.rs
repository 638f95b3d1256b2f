//! What a reader compares before it goes on in a journal that may have changed.

use crate::{
    domain::{Cursor, JournalName, Offset},
    pb,
};

impl pb::JournalStat {
    /// Whether who has read a journal up to `at` may go on there in the journal that is `now`. The bytes before it may be others
    /// since, after a cut also those behind it.
    #[must_use]
    pub fn goes_on(&self, now: &Self, at: u64) -> bool {
        let is_own = Offset(at) >= self.own_from().max(now.own_from());
        self.is_uncut(now) && (self.folds() == now.folds() || is_own)
    }

    /// Whether this is the journal that is `now`, and its end was not cut off in between.
    pub(crate) fn is_uncut(&self, now: &Self) -> bool {
        (self.id, self.end_cuts()) == (now.id, now.end_cuts())
    }

    /// How often its end was cut off: `cuts` counts its folds, too.
    pub(crate) fn end_cuts(&self) -> u64 {
        self.cuts.saturating_sub(self.folds())
    }

    pub(crate) fn own_from(&self) -> Offset {
        Offset(self.folded.map_or(0, |folded| folded.own_from))
    }

    /// Whether a rollback may discard the bytes that are not confirmed yet.
    pub(crate) fn awaits_checkpoints(&self) -> bool {
        let confirmed = self.confirmed.as_ref();
        confirmed.is_some_and(|it| it.awaits_checkpoints)
    }

    /// The cursor of a consumer that has read the journal's present bytes up to `offset`.
    pub(crate) fn cursor(&self, offset: Offset) -> Cursor {
        let cuts = self.confirmed.as_ref().and_then(|it| it.cuts.as_ref());
        cuts.map_or(offset.into(), |it| it.cursor(offset))
    }

    fn folds(&self) -> u64 {
        self.folded.map_or(0, |folded| folded.count)
    }
}

impl pb::CheckpointStat {
    /// Whether the checkpoint covers bytes of a journal of its worker, and so cannot be restored without it.
    #[must_use]
    pub fn needs(&self, journal: &JournalName) -> bool {
        let mut covered = self.offsets.iter();
        covered.any(|covered| covered.journal == journal.as_str() && covered.offset > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_goes_on_behind_a_fold_and_nowhere_after_a_cut() {
        let stat = |cuts, folded: Option<(u64, u64)>| pb::JournalStat {
            id: 7,
            cuts,
            folded: folded.map(|(count, own_from)| pb::Folded {
                count,
                base_end: 5,
                own_from,
            }),
            ..pb::JournalStat::default()
        };
        let (begun, folded) = (stat(3, None), stat(4, Some((1, 100))));
        assert!(begun.goes_on(&begun, 0) && folded.goes_on(&folded, 0));
        assert!(begun.goes_on(&folded, 100) && !begun.goes_on(&folded, 99));
        assert!(folded.goes_on(&stat(5, Some((2, 200))), 200));
        assert!(!begun.goes_on(&stat(5, Some((1, 100))), 100), "cut, too");
        assert!(!folded.goes_on(&stat(5, None), 0), "cut to nothing");
        let other = pb::JournalStat { id: 8, ..begun };
        assert!(!stat(3, None).goes_on(&other, 0));
    }
}
