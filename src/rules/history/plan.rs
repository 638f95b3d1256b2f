//! Decides what is deleted of a history. These functions are pure: the leader supplies the facts, and proposes the result.
//!
//! Over its limit a history loses its oldest records, and their base stays as a whole state. Whole states get half of the limit. Beyond
//! that the one goes whose neighbours are nearest in age, so that the distances grow with age.

use std::{cmp::Reverse, collections::BTreeMap};

use super::History;
use crate::{
    domain::{JournalId, Offset},
    pb::{Bookmark, Moment, TrimCause, WholeState},
    rules::Journal,
};

/// Most whole states that no bookmark needs.
const STATES_MAX: usize = 24;
/// No state is made for a younger age.
const AGE_MIN_MS: u64 = 60_000;

/// What a plan depends on beside the history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Facts {
    /// A time that has certainly come; 0 if none is known.
    pub(crate) now: u64,
    pub(crate) keep_for_ms: u64,
    pub(crate) keep_bytes: Option<u64>,
    pub(crate) is_volume: bool,
    /// Whether states may be made that no bookmark needs.
    pub(crate) makes_states: bool,
    /// Readers need what is from here on. Only a lack of space overrides that.
    pub(crate) read_from: Offset,
    /// What is before this must go, because the disks are short of space.
    pub(crate) by_space: Offset,
    /// What is before this must go once nobody reads it, because the job is near its size limit.
    pub(crate) by_limit: Offset,
}

/// The next steps for one history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The records before this offset go.
    pub(crate) trim: Option<(Offset, TrimCause)>,
    /// The state that must be made before more records can go.
    pub(crate) make: Option<Moment>,
    pub(crate) drop: Vec<WholeState>,
    pub(crate) expired: Vec<Bookmark>,
    /// Whether readers keep the history beyond its limit.
    pub(crate) waits_for_readers: bool,
}

impl Facts {
    fn since(&self) -> u64 {
        self.now.saturating_sub(self.keep_for_ms)
    }
}

impl History {
    pub(crate) fn plan(&self, journal: &Journal, facts: &Facts) -> Plan {
        let (limit, share) = (
            self.old_bytes_max(journal, facts.keep_bytes),
            self.states_bytes_max(journal, facts.keep_bytes),
        );
        let kept = self.thinned(journal, facts, share);
        let goes = |it: &&WholeState| {
            let is_unwanted = it.own_from < facts.by_limit.0 || !kept.contains(it);
            it.own_from < facts.by_space.0 || is_unwanted && it.own_from < facts.read_from.0
        };
        let has_expired = |it: &&Bookmark| (it.is_undo || it.expires) && it.unix_ms < facts.since();
        let by_age = match self.marks.at(facts.since()).or(self.marks.first()) {
            Some(mark) => mark.offset,
            None if facts.is_volume => Offset::ZERO,
            None => journal.own_from(),
        };
        let left = limit.saturating_sub(kept.iter().map(|it| self.costs.of_state(it)).sum());
        let by_bytes = self.within_bytes_from(journal, left).max(facts.by_limit);
        let (mut to, mut cause) = (self.kept_from(journal), TrimCause::Age);
        for (from, why) in [
            (by_age.min(facts.read_from), TrimCause::Age),
            (by_bytes.min(facts.read_from), TrimCause::Bytes),
            (facts.by_space, TrimCause::Space),
        ] {
            let ends = self.with_next(journal).map(|(_, next)| next);
            if let Some(end) = ends.filter(|end| to < *end && *end <= from).last() {
                (to, cause) = (end, why);
            }
        }
        let bookmark = self
            .baseless_bookmarks(journal)
            .find(|it| it.position < to.0 && !has_expired(it));
        let bookmark = bookmark.map(|it| Moment {
            position: it.position,
            unix_ms: it.unix_ms,
        });
        let may_wait = cause == TrimCause::Bytes && facts.makes_states && facts.by_limit.0 == 0;
        let missing = may_wait
            .then(|| self.missing_state(journal, facts, to, share))
            .flatten();
        let make = bookmark
            .into_iter()
            .chain(missing)
            .min_by_key(|it| it.position);
        let possible = self.droppable_to(journal, make.map_or(to, |it| Offset(it.position)));
        Plan {
            trim: (possible > self.kept_from(journal)).then_some((possible, cause)),
            make,
            drop: self.loose_states().filter(goes).copied().collect(),
            expired: self
                .timeline
                .bookmarks
                .iter()
                .filter(has_expired)
                .cloned()
                .collect(),
            waits_for_readers: by_bytes > to,
        }
    }

    /// The loose states that stay, within their `share` of the limit.
    fn thinned(&self, journal: &Journal, facts: &Facts, share: u64) -> Vec<WholeState> {
        let mut states: Vec<_> = self.loose_states().copied().collect();
        let exact_from = self.marks.first().map_or(u64::MAX, |it| it.unix_ms);
        let now = facts.now.max(self.marks.last().map_or(0, |it| it.unix_ms));
        let age = |unix_ms: u64| u128::from(now.saturating_sub(unix_ms)) + 1;
        loop {
            // The others were just made, and wait for their records to go.
            let old = states.partition_point(|it| it.position < self.kept_from(journal).0);
            let next = |nth: usize| {
                states[..old]
                    .get(nth + 1)
                    .map_or(exact_from, |it| it.unix_ms)
            };
            let gone = match states[..old].first() {
                Some(first)
                    if next(0) <= facts.since()
                        || first.unix_ms < facts.since().saturating_sub(facts.keep_for_ms) =>
                {
                    0
                }
                Some(_)
                    if states.len() > STATES_MAX
                        || states.iter().map(|it| self.costs.of_state(it)).sum::<u64>() > share =>
                {
                    let too_large = states[..old]
                        .iter()
                        .position(|it| self.costs.of_state(it) > share);
                    let closest = (1..old)
                        .min_by_key(|nth| (age(states[nth - 1].unix_ms) << 20) / age(next(*nth)));
                    too_large.or(closest).unwrap_or(0)
                }
                _ => return states,
            };
            states.remove(gone);
        }
    }

    /// A moment before `to` that no state or base is near in age. Folds follow bytes, so a burst of writes after a quiet day would
    /// leave no state of that day.
    fn missing_state(
        &self,
        journal: &Journal,
        facts: &Facts,
        to: Offset,
        share: u64,
    ) -> Option<Moment> {
        let first = self.marks.first()?;
        let new = self
            .loose_states()
            .filter(|it| it.position >= self.kept_from(journal).0);
        let left = share.checked_sub(new.map(|it| self.costs.of_state(it)).sum())?;
        let bases = self
            .earlier
            .iter()
            .filter_map(|it| it.fold)
            .filter(|it| it.own_from >= first.offset);
        let bases =
            bases.filter_map(|it| Some((it.own_from.0, self.marks.reaching(it.own_from)?.unix_ms)));
        let known: Vec<_> = bases
            .chain(
                self.timeline
                    .states
                    .iter()
                    .map(|it| (it.position, it.unix_ms)),
            )
            .collect();
        let oldest = facts.keep_for_ms.min(facts.now.checked_sub(first.unix_ms)?);
        let ages = std::iter::successors(Some(oldest), |age| {
            Some(age / 2).filter(|it| *it >= AGE_MIN_MS)
        });
        ages.enumerate().find_map(|(nth, age)| {
            let mark = self.marks.at(facts.now - age).filter(|it| it.offset < to)?;
            // The oldest age only keeps the reach, so any earlier state will do.
            let near = if nth == 0 {
                0
            } else {
                facts.now.saturating_sub(age + age / 2)
            }..=facts.now - age;
            let is_covered = known
                .iter()
                .any(|(position, unix_ms)| *position == mark.offset.0 || near.contains(unix_ms));
            let generation = self
                .earlier
                .iter()
                .rfind(|it| it.own_from() <= mark.offset)?;
            (!is_covered
                && generation
                    .peak_bytes
                    .min(self.costs.of_generation(generation))
                    <= left)
                .then_some(Moment {
                    position: mark.offset.0,
                    unix_ms: mark.unix_ms.max(facts.since()),
                })
        })
    }

    /// What a lack of space may take, the oldest first.
    pub(crate) fn spare_parts(&self, journal: &Journal) -> Vec<SparePart> {
        let part = |replaced_at, next, bytes| SparePart {
            replaced_at,
            next,
            journal: journal.id,
            bytes,
        };
        let states = self
            .loose_states()
            .filter(|it| it.own_from < self.kept_from(journal).0)
            .map(|it| {
                part(
                    self.dropped_at,
                    Offset(it.own_from + 1),
                    self.costs.of_state(it),
                )
            });
        let generations = self
            .with_next(journal)
            .map(|(it, next)| part(it.replaced_at, next, self.costs.of_generation(it)));
        states.chain(generations).collect()
    }
}

/// A part of a history that a lack of space may take. Older parts sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SparePart {
    /// The log index at which it was replaced.
    pub(super) replaced_at: u64,
    /// Where the history begins without it.
    pub(super) next: Offset,
    pub(super) journal: JournalId,
    pub(super) bytes: u64,
}

/// How many bytes are to be freed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lack {
    pub(crate) bytes: u64,
    /// With the writes that are only expected so far.
    pub(crate) expected_bytes: u64,
    /// A job with no more old history than this loses none of it for expected writes.
    pub(crate) small_bytes: u64,
}

/// Where histories must begin to make up for a lack, given the spare parts of each job. The job
/// with the most old history loses its oldest part, until enough is freed.
pub(crate) fn free(
    jobs: impl IntoIterator<Item = Vec<SparePart>>,
    lack: Lack,
) -> BTreeMap<JournalId, Offset> {
    // Each part, with the bytes that its job has left when the part's turn comes.
    let mut turns = Vec::new();
    for mut parts in jobs {
        parts.sort_unstable();
        let mut left: u64 = parts.iter().map(|it| it.bytes).sum();
        for part in parts {
            turns.push((Reverse(left), part));
            left -= part.bytes;
        }
    }
    turns.sort_unstable();

    let (mut keep_from, mut freed) = (BTreeMap::new(), 0);
    for (Reverse(left), part) in turns {
        if freed >= lack.bytes && (freed >= lack.expected_bytes || left <= lack.small_bytes) {
            break;
        }
        keep_from.insert(part.journal, part.next);
        freed += part.bytes;
    }
    keep_from
}
