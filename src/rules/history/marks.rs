//! Where a journal ended at which time: to the second at first, and more coarsely with age.

use std::collections::VecDeque;

use crate::domain::{Offset, limits::MARKS_MAX};

pub(crate) const SECOND_MS: u64 = 1000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// From each age on, only the last mark of each such period stays.
const THINNED: [(u64, u64); 2] = [(30 * 24 * HOUR_MS, HOUR_MS), (HOUR_MS, MINUTE_MS)];
/// A date that is less far before the last mark comes from another member's clock. One that is further, from a clock that was set back.
pub(crate) const SKEW_MS_MAX: u64 = 5 * SECOND_MS;

/// By this time the journal had reached this offset, which may be within a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mark {
    /// Identifies its stored record; from 1.
    pub(crate) number: u64,
    pub(crate) unix_ms: u64,
    pub(crate) offset: Offset,
}

impl Mark {
    /// Whether it is later than a time by more than good clocks differ.
    pub(crate) fn is_after(&self, unix_ms: u64) -> bool {
        self.unix_ms > unix_ms.saturating_add(SKEW_MS_MAX)
    }
}

/// Marks in order: numbers grow, and times and offsets never shrink. A method that changes some returns their numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Marks(VecDeque<Mark>);

impl Marks {
    /// The period that one mark of this age stands for.
    pub(crate) fn step_ms(age_ms: u64) -> u64 {
        let thinned = THINNED.iter().find(|(from, _)| age_ms >= *from);
        thinned.map_or(SECOND_MS, |(_, length)| *length)
    }

    pub(crate) fn first(&self) -> Option<&Mark> {
        self.0.front()
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Mark> {
        let found = self.0.binary_search_by_key(&number, |mark| mark.number);
        self.0.get(found.ok()?)
    }

    /// The last mark at this time or before.
    pub(crate) fn at(&self, unix_ms: u64) -> Option<&Mark> {
        let later = self.0.partition_point(|mark| mark.unix_ms <= unix_ms);
        self.0.get(later.checked_sub(1)?)
    }

    /// The marks at this time or before, the last one first.
    pub(crate) fn back_from(&self, unix_ms: u64) -> impl Iterator<Item = &Mark> {
        let later = self.0.partition_point(|mark| mark.unix_ms <= unix_ms);
        self.0.range(..later).rev()
    }

    pub(crate) fn last(&self) -> Option<&Mark> {
        self.0.back()
    }

    /// The first mark at this offset or after.
    pub(crate) fn reaching(&self, offset: Offset) -> Option<&Mark> {
        self.0
            .get(self.0.partition_point(|mark| mark.offset < offset))
    }

    /// The marks between two offsets, and at them.
    pub(crate) fn within(&self, from: Offset, to: Offset) -> impl Iterator<Item = &Mark> {
        self.0
            .range(self.0.partition_point(|mark| mark.offset < from)..)
            .take_while(move |mark| mark.offset <= to)
    }

    /// Dates the marks after a time at that time.
    pub(in crate::rules) fn redate(&mut self, unix_ms: u64) -> Vec<u64> {
        let mut numbers = Vec::new();
        for mark in self
            .0
            .iter_mut()
            .rev()
            .take_while(|mark| mark.unix_ms > unix_ms)
        {
            mark.unix_ms = unix_ms;
            numbers.push(mark.number);
        }
        numbers
    }

    pub(crate) fn push(&mut self, mark: Mark) {
        self.0.push_back(mark);
    }

    /// Notes an append. Of those in one second, the last counts.
    pub(super) fn note(&mut self, unix_ms: u64, offset: Offset) -> impl Iterator<Item = u64> {
        let mut gone = Vec::new();
        // Only until the cluster has version 9.
        while self.0.back().is_some_and(|last| last.is_after(unix_ms)) {
            gone.extend(self.0.pop_back().map(|mark| mark.number));
        }
        let number = match self.0.back_mut() {
            Some(last) if period(last.unix_ms, SECOND_MS) >= period(unix_ms, SECOND_MS) => {
                (last.unix_ms, last.offset) = (last.unix_ms.max(unix_ms), offset);
                last.number
            }
            _ => self.add(unix_ms, offset).number,
        };
        if self.0.len() > MARKS_MAX {
            gone.extend(self.0.pop_front().map(|mark| mark.number));
        }
        gone.into_iter().chain([number])
    }

    /// Adds a mark after the last one, however soon it follows.
    pub(in crate::rules) fn add(&mut self, unix_ms: u64, offset: Offset) -> Mark {
        let last = self.0.back();
        let mark = Mark {
            number: last.map_or(1, |last| last.number + 1),
            unix_ms: unix_ms.max(last.map_or(0, |last| last.unix_ms.saturating_add(1))),
            offset,
        };
        self.push(mark);
        mark
    }

    /// Follows a cut of the journal: the first mark after it moves there, and the others go.
    pub(super) fn cut(&mut self, at: Offset) -> Vec<u64> {
        let kept = self.0.partition_point(|mark| mark.offset <= at);
        let changed = self.0.range(kept..).map(|mark| mark.number).collect();
        self.0.truncate(kept + 1);
        if let Some(moved) = self.0.get_mut(kept) {
            moved.offset = at;
        }
        changed
    }

    pub(in crate::rules) fn drop_before(&mut self, offset: Offset) -> Vec<u64> {
        let gone = self.0.partition_point(|mark| mark.offset < offset);
        self.0.drain(..gone).map(|mark| mark.number).collect()
    }

    /// The marks that no time of the last `keep_ms` needs. Those at the `exact` offsets are not thinned out.
    pub(crate) fn expired(&self, now_unix_ms: u64, keep_ms: u64, exact: &[Offset]) -> Vec<u64> {
        let since = now_unix_ms.saturating_sub(keep_ms);
        let goes = |(mark, next): &(&Mark, &Mark)| {
            let age = now_unix_ms.saturating_sub(next.unix_ms);
            let thinned = THINNED.iter().find(|(from, _)| age >= *from);
            let is_thinned = thinned.is_some_and(|(_, length)| {
                period(mark.unix_ms, *length) == period(next.unix_ms, *length)
            });
            next.unix_ms <= since || (is_thinned && !exact.contains(&mark.offset))
        };
        let pairs = self.0.iter().zip(self.0.iter().skip(1));
        pairs.filter(goes).map(|(mark, _)| mark.number).collect()
    }

    /// Removes the marks with these numbers, which are in order.
    pub(in crate::rules) fn remove(&mut self, numbers: &[u64]) {
        self.0
            .retain(|mark| numbers.binary_search(&mark.number).is_err());
    }
}

/// A period includes its end, so that a whole second or minute finds the last mark before it.
fn period(unix_ms: u64, length_ms: u64) -> u64 {
    unix_ms.div_ceil(length_ms)
}
