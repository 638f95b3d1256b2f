//! How long a history may become: how much of what folds have replaced stays, and when a writer is too far ahead of them.

use super::History;
use crate::{
    domain::{Offset, limits::FOLD_BYTES_MIN},
    rules::Journal,
};

/// The least bound of the old history, unless the job sets one.
const KEEP_BYTES_MIN: u64 = 1 << 30;

impl History {
    /// How many of the earlier generations count as old history. The others have files that were removed since: they count once as
    /// much has been written again, so that a removal never shortens the reach.
    fn counted(&self, journal: &Journal) -> usize {
        let mut written = journal.tail.since(journal.own_from());
        let mut counted = self.earlier.len();
        for (nth, generation) in self.earlier.iter().enumerate().rev() {
            let removed = generation.peak_bytes.saturating_sub(self.size.bytes);
            if removed > written.max(self.costs.of_generation(generation) / 8) {
                counted = nth;
            }
            written += generation.own_bytes();
        }
        counted
    }

    /// The bound of the old history, given the job's setting. The default always has room for one generation.
    pub(crate) fn old_bytes_max(&self, journal: &Journal, keep_bytes: Option<u64>) -> u64 {
        keep_bytes.unwrap_or_else(|| {
            let peaks = self.earlier.iter().map(|it| it.peak_bytes);
            let peak = peaks.fold(self.size.peak_bytes, u64::max);
            let newest = self.earlier[..self.counted(journal)].last();
            let newest = newest.map_or(0, |it| self.costs.of_generation(it));
            KEEP_BYTES_MIN.max(2 * peak).max(newest)
        })
    }

    /// The share of whole states in that bound. It leaves the newest generation its place, if that fits at all.
    pub(super) fn states_bytes_max(&self, journal: &Journal, keep_bytes: Option<u64>) -> u64 {
        let limit = self.old_bytes_max(journal, keep_bytes);
        let newest = self.earlier[..self.counted(journal)]
            .last()
            .map(|it| self.costs.of_generation(it));
        newest
            .and_then(|it| limit.checked_sub(it))
            .map_or(limit, |left| left.min(limit / 2))
    }

    /// The offset from which on the generations stay within so many bytes.
    pub(super) fn within_bytes_from(&self, journal: &Journal, limit: u64) -> Offset {
        let counted = &self.earlier[..self.counted(journal)];
        let bytes: u64 = counted.iter().map(|it| self.costs.of_generation(it)).sum();
        let excess = bytes.saturating_sub(limit);
        self.without(journal, excess)
    }

    /// The offset from which on the history stays, if at least so many bytes of it are dropped, or all.
    pub(crate) fn without(&self, journal: &Journal, mut bytes: u64) -> Offset {
        let gone = self.with_next(journal).take_while(|(generation, _)| {
            let goes = bytes > 0;
            bytes = bytes.saturating_sub(self.costs.of_generation(generation));
            goes
        });
        gone.last().map_or(Offset::ZERO, |(_, next)| next)
    }

    /// Whether the part since the last fold is longer than it should be even while it is folded. Only the files of `run` are measured;
    /// for other workers the last fold tells their size.
    pub(crate) fn is_ahead_of_folds(&self, journal: &Journal) -> bool {
        match self.is_measured() && self.shared.indexes.is_some() {
            true => self.bytes_ahead(journal) > 0,
            false => self.exceeds(journal, 3, 4 * FOLD_BYTES_MIN),
        }
    }

    fn bytes_ahead(&self, journal: &Journal) -> u64 {
        let limit = self.size.peak_bytes / 2 * 3 + 4 * FOLD_BYTES_MIN;
        journal.stored_bytes().saturating_sub(limit)
    }

    /// How often the speed of a slowed writer is halved; `None` if it is not slowed. A fixed speed would outrun a slow server's folds.
    pub(crate) fn slowdown(&self, journal: &Journal) -> Option<u64> {
        let files = self.size.peak_bytes;
        let has_pieces = self.shared.indexes.is_some();
        // A fold that has done only one step leaves a long base, and the next one is about to begin.
        let is_between_steps = has_pieces
            && self.problem == super::Problem::None
            && journal
                .fold
                .is_some_and(|it| it.base_end.0 > files / 3 * 4 + FOLD_BYTES_MIN);
        let is_folding = self.pending.is_some() || is_between_steps;
        let halvings = match has_pieces {
            true => self.bytes_ahead(journal) / (files / 32).max(2 * FOLD_BYTES_MIN),
            false => 0,
        };
        (self.is_measured() && is_folding && self.is_ahead_of_folds(journal)).then_some(halvings)
    }

    /// Whether the size of the files is known.
    pub(crate) fn is_measured(&self) -> bool {
        self.size.at > 0
    }

    /// Whether the part since the last fold is far longer than the measured files.
    pub(crate) fn has_outgrown_folds(&self, journal: &Journal) -> bool {
        self.is_measured() && self.exceeds(journal, 4, KEEP_BYTES_MIN)
    }

    fn exceeds(&self, journal: &Journal, times_files: u64, more_bytes: u64) -> bool {
        let base_bytes = journal.fold.map_or(0, |fold| fold.base_end.0);
        let files = self.size.peak_bytes.max(base_bytes);
        journal.stored_bytes() > times_files * files + more_bytes
    }
}
