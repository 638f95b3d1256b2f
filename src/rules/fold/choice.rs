//! Chooses the pieces that a new base keeps, and says when a fold is worth its cost.

use super::usage::{PieceUse, Usage};
use crate::pb::Span;

/// Beyond so many small pieces they are joined, which keeps lists short.
const SMALL_PIECES_MAX: usize = 8;
/// A piece with a longer index is not small, however few bytes it has.
const SMALL_INDEX_BYTES: u64 = 8 << 10;

/// Why a base is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A whole state. Other bases have the same pieces, so copying would mostly add bytes.
    State,
    /// The same, but hosts are about to restore it, and removed data would take space there.
    Rewind,
    /// A fold, after which the base is at most a third longer than the files.
    Fold,
    /// A fold that a worker or a short disk asks for: at most a sixteenth longer.
    Shrink,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) purpose: Purpose,
    pub(crate) piece_bytes: u64,
    pub(crate) copied_bytes_max: u64,
    /// The limit of [`Choice::added_bytes`].
    pub(crate) added_bytes_max: u64,
    /// A base must leave room for the padding behind it.
    pub(crate) base_bytes_max: u64,
}

impl Rules {
    /// For a fold that others will follow. Nothing is freed before a fold ends, so its patch and the writes meanwhile need space too.
    pub(crate) fn for_one_step(self, files_bytes: u64) -> Self {
        let step_bytes = (files_bytes / 16).max(16 * self.piece_bytes);
        Self {
            copied_bytes_max: self.copied_bytes_max.min(step_bytes),
            ..self
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Choice {
    /// Offsets in the journal, in order. No two touch.
    pub(crate) kept: Vec<Span>,
    /// The size of the patch. All sizes here are estimates.
    pub(crate) copied_bytes: u64,
    /// The part of the patch that takes disk space for good, because its source is pinned.
    pub(crate) added_bytes: u64,
    /// By how much the journal gets shorter.
    pub(crate) freed_bytes: u64,
    /// The data in the kept pieces that a restore writes, and then removes again.
    pub(crate) removed_bytes: u64,
}

impl Choice {
    pub(crate) fn base_bytes(&self) -> u64 {
        let kept_bytes: u64 = self.kept.iter().map(|it| it.offsets().bytes()).sum();
        kept_bytes + self.copied_bytes
    }
}

impl PieceUse {
    /// By how much the stored data grows if a base gives this piece up.
    fn added_bytes(&self) -> u64 {
        self.pinned_bytes.saturating_sub(self.dead_bytes())
    }

    fn dead_bytes(&self) -> u64 {
        self.range.bytes().saturating_sub(self.live_bytes)
    }

    fn is_small(&self, rules: &Rules) -> bool {
        self.range.bytes() < rules.piece_bytes / 16 && self.index_bytes < SMALL_INDEX_BYTES
    }

    /// Overwritten pieces get cheaper by waiting. What is left beside removed files does not.
    fn is_wasteful(&self) -> bool {
        self.live_bytes <= self.range.bytes() / 3 || self.has_much_removed()
    }

    fn has_much_removed(&self) -> bool {
        self.removed_bytes > self.range.bytes() / 5
    }
}

impl Usage {
    /// Gives up pieces, the emptiest first.
    pub(crate) fn choose(&self, rules: &Rules) -> Choice {
        let pieces = self.emptiest_first(rules);
        let affordable = pieces.iter().filter(|(.., is_affordable)| *is_affordable);
        let dead_bytes: u64 = affordable.map(|(_, it, _)| it.dead_bytes()).sum();
        let tolerated = match rules.purpose {
            Purpose::State | Purpose::Rewind => u64::MAX,
            Purpose::Fold => self.files_bytes / 3,
            Purpose::Shrink => self.files_bytes / 16,
        };
        let to_free = dead_bytes
            .saturating_sub(tolerated)
            .max(self.bytes().saturating_sub(rules.base_bytes_max));
        let joins = self.pieces.iter().filter(|it| it.is_small(rules)).count() > SMALL_PIECES_MAX;

        let mut choice = Choice::default();
        for (number, piece, is_affordable) in pieces {
            let is_wanted = piece.live_bytes <= piece.range.bytes() / 8
                || choice.freed_bytes < to_free && piece.dead_bytes() > 0
                || joins && piece.is_small(rules)
                || match rules.purpose {
                    Purpose::State => false,
                    Purpose::Rewind => piece.has_much_removed(),
                    Purpose::Fold | Purpose::Shrink => piece.is_wasteful(),
                };
            let fits = choice.copied_bytes + piece.live_bytes <= rules.copied_bytes_max;
            let is_chosen = is_wanted && is_affordable && fits;
            if is_chosen {
                choice.added_bytes += piece.added_bytes();
            }
            if is_chosen || self.dependent.contains(&number) {
                choice.copied_bytes += piece.live_bytes;
                choice.freed_bytes += piece.dead_bytes();
            } else {
                choice.removed_bytes += piece.removed_bytes;
                choice.kept.push(Span {
                    from: piece.range.from.0,
                    to: piece.range.to.0,
                });
            }
        }

        choice.kept.sort_by_key(|it| it.from);
        choice.kept.dedup_by(|next, last| {
            let touches = last.to == next.from;
            if touches {
                last.to = next.to;
            }
            touches
        });
        choice
    }

    /// Each piece with its number, and whether giving it up stays within `added_bytes_max`.
    fn emptiest_first(&self, rules: &Rules) -> Vec<(usize, &PieceUse, bool)> {
        let mut pieces: Vec<_> = self.pieces.iter().enumerate().collect();
        pieces.sort_by_key(|(_, it)| (it.live_bytes << 20) / it.range.bytes());

        let mut budget = rules.added_bytes_max;
        let judged = pieces.into_iter().map(|(number, piece)| {
            let left = budget.checked_sub(piece.added_bytes());
            budget = left.unwrap_or(budget);
            (number, piece, left.is_some())
        });
        judged.collect()
    }

    /// The length of the base and the records.
    pub(crate) fn bytes(&self) -> u64 {
        self.pieces.iter().map(|it| it.range.bytes()).sum()
    }

    /// How urgent a fold is that frees so many bytes. Each fold reads all indexes, so large volumes wait until more is freed.
    pub(crate) fn urgency(&self, rules: &Rules, freed_bytes: u64) -> Urgency {
        let unit = match rules.purpose {
            Purpose::Shrink => rules.piece_bytes / 16,
            _ => rules.piece_bytes,
        };
        if self.bytes() < 4 * unit || freed_bytes < unit {
            Urgency::None
        } else if freed_bytes < (2 * unit).max(self.files_bytes / 32) {
            Urgency::Soon
        } else {
            Urgency::Now
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    None,
    Soon,
    Now,
}
