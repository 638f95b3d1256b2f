//! How long a history may become: when the servers fold it, and how much of what folds have replaced stays.
#![cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "the servers decide by it")
)]

use super::History;
use crate::{
    domain::{Journal, Offset},
    pb,
};

/// A shorter history is not folded.
pub(crate) const FOLD_BYTES_MIN: u64 = 64 << 20;
/// The same while disks are short of space.
const FOLD_BYTES_MIN_IF_SHORT: u64 = 4 << 20;
/// The least bound of the old history, unless the job sets one.
const KEEP_BYTES_MIN: u64 = 1 << 30;

/// What decides whether the journal of a worker of `run` is to be folded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Due {
    pub(crate) base_bytes: u64,
    pub(crate) own_bytes: u64,
    pub(crate) size: pb::FilesSize,
}

impl Due {
    pub(crate) fn of(journal: &Journal, size: pb::FilesSize) -> Self {
        Self {
            base_bytes: journal.fold.map_or(0, |fold| fold.base_end.0),
            own_bytes: size.at.saturating_sub(journal.own_from().0),
            size,
        }
    }

    /// A history is folded at twice the size of its files; sooner while disks are short of space.
    pub(crate) fn is_due(self, is_short: bool) -> bool {
        let (history, files) = (self.base_bytes + self.own_bytes, self.size.bytes);
        let is_long = match is_short {
            true => history >= FOLD_BYTES_MIN_IF_SHORT && history / 4 * 3 >= files,
            false => history >= FOLD_BYTES_MIN && history / 2 >= files,
        };
        // Files of many small parts have a base that is longer than they are, which must not be folded again and again.
        let has_grown = self.own_bytes >= self.base_bytes / if is_short { 4 } else { 2 };
        let has_shrunk = files <= self.size.peak_bytes / 4 * 3;
        is_long && self.own_bytes > 0 && (has_grown || has_shrunk)
    }
}

impl History {
    /// How many of the earlier generations count as old history. The others were replaced early, because files were removed or
    /// rewound: they count once the journal would have been folded anyway, so that a removal never shortens the reach.
    fn counted(&self, journal: &Journal) -> usize {
        let mut own_bytes = journal.tail.since(journal.own_from());
        let mut peak = self.size.peak_bytes;
        let early = self.earlier.iter().rev().take_while(|generation| {
            own_bytes += generation.own_bytes();
            peak = peak.max(generation.peak_bytes);
            let removed = peak.saturating_sub(self.size.bytes);
            generation.base_bytes() + own_bytes < FOLD_BYTES_MIN.max(2 * (peak + removed))
        });
        self.earlier.len() - early.count()
    }

    /// The bound of the old history, given the job's setting. The default has room for one whole generation, which is a little longer
    /// than twice its files.
    pub(crate) fn old_bytes_max(&self, journal: &Journal, keep_bytes: Option<u64>) -> u64 {
        keep_bytes.unwrap_or_else(|| {
            let peaks = self.earlier.iter().map(|it| it.peak_bytes);
            let peak = peaks.fold(self.size.peak_bytes, u64::max);
            let newest = self.earlier[..self.counted(journal)].last();
            let newest = newest.map_or(0, super::Generation::bytes);
            KEEP_BYTES_MIN.max(2 * peak).max(newest)
        })
    }

    /// The share of whole states in that bound. It leaves the newest generation its place, if that fits at all.
    pub(super) fn states_bytes_max(&self, journal: &Journal, keep_bytes: Option<u64>) -> u64 {
        let limit = self.old_bytes_max(journal, keep_bytes);
        let newest = self.earlier[..self.counted(journal)]
            .last()
            .map(super::Generation::bytes);
        newest
            .and_then(|it| limit.checked_sub(it))
            .map_or(limit, |left| left.min(limit / 2))
    }

    /// The offset from which on the generations stay within so many bytes.
    pub(super) fn within_bytes_from(&self, journal: &Journal, limit: u64) -> Offset {
        let counted = &self.earlier[..self.counted(journal)];
        let bytes: u64 = counted.iter().map(super::Generation::bytes).sum();
        let excess = bytes.saturating_sub(limit);
        self.without(journal, excess)
    }

    /// The offset from which on the history stays, if at least so many bytes of it are dropped, or all.
    pub(crate) fn without(&self, journal: &Journal, mut bytes: u64) -> Offset {
        let gone = self.with_next(journal).take_while(|(generation, _)| {
            let goes = bytes > 0;
            bytes = bytes.saturating_sub(generation.bytes());
            goes
        });
        gone.last().map_or(Offset::ZERO, |(_, next)| next)
    }

    /// Whether the part since the last fold is longer than it should be even while it is folded. Only the files of `run` are measured;
    /// for other workers the last fold tells their size.
    pub(crate) fn is_ahead_of_folds(&self, journal: &Journal) -> bool {
        self.exceeds(journal, 3, 4 * FOLD_BYTES_MIN)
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
