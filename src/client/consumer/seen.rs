//! Remembers the last bytes that were read of a journal, to notice when a rollback has replaced them.
//!
//! The servers count a journal's truncations, but keep their offsets only if confirmed bytes were
//! lost. So after a truncation, a read that continues an earlier one first compares the bytes before
//! its start.

use std::collections::VecDeque;

use crate::{
    domain::{Cursor, Offset},
    pb,
};

/// Most bytes that are kept for the comparison.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// Most reads whose ends are known.
const ENDS_MAX: usize = 64;
/// Most runs before the current one that are remembered.
const EARLIER_RUNS_MAX: usize = 3;

/// Stays the same as long as a journal only grows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RunId {
    journal: u64,
    truncations: u64,
    /// A restored cluster may have the other two numbers with other bytes, but records a cut.
    last_confirmed_cut: Option<u64>,
}

impl RunId {
    pub(super) fn of(stat: &pb::JournalStat) -> Self {
        let cuts = stat.confirmed.as_ref().and_then(|it| it.cuts.as_ref());
        Self {
            journal: stat.id,
            truncations: stat.end_cuts(),
            last_confirmed_cut: cuts.and_then(|it| Some(it.cuts.last()?.id)),
        }
    }
}

/// The reads between two truncations.
#[derive(Debug, Default)]
struct Run {
    id: RunId,
    /// The last bytes that were read, and where they end.
    kept: VecDeque<u8>,
    to: u64,
    /// Where the kept bytes begin, or the read that has brought them if that is earlier.
    from: u64,
    /// The ends of reads that no later read has continued.
    ends: VecDeque<u64>,
    /// Whether an offset that cannot be checked must be refused.
    has_unconfirmed: bool,
}

impl Run {
    fn kept_from(&self) -> u64 {
        self.to - self.kept.len() as u64
    }

    fn leads_to(&self, at: u64) -> bool {
        self.from < at && at <= self.to
    }

    fn note(&mut self, from: u64, bytes: &[u8]) {
        let to = from + bytes.len() as u64;
        if !(self.kept_from()..=self.to).contains(&from) {
            self.kept.clear();
            self.to = from;
        }
        let new = usize::try_from(to.saturating_sub(self.to)).unwrap_or(usize::MAX);
        self.kept
            .extend(&bytes[bytes.len() - new.min(KEPT_BYTES_MAX)..]);
        self.kept
            .drain(..self.kept.len().saturating_sub(KEPT_BYTES_MAX));
        self.to = self.to.max(to);
        self.from = self.kept_from().min(from);

        self.ends.retain(|it| *it != from);
        self.ends.push_front(to);
        self.ends.truncate(ENDS_MAX);
    }
}

/// What a read at some offset has to do first.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    None,
    /// The journal must still have these bytes just before the offset.
    Bytes(Vec<u8>),
    /// The read continues one from before a truncation, whose bytes are not kept.
    Unknown,
}

#[derive(Debug, Default)]
pub(super) struct Seen {
    current: Run,
    /// The newest comes first.
    earlier: VecDeque<Run>,
    /// Where the last reads of confirmed bytes began and ended, the newest first.
    confirmed: VecDeque<Cursor>,
}

impl Seen {
    /// Makes a cursor of a plain offset that an earlier read has given out. Any other offset may
    /// have been stored before a rewind, even if this reader has passed it since.
    pub(super) fn cursor_at(&self, at: Offset) -> Option<Cursor> {
        self.confirmed.iter().find(|it| it.offset() == at).cloned()
    }

    pub(super) fn note_confirmed(&mut self, cursor: Cursor) {
        self.confirmed.retain(|it| it.offset() != cursor.offset());
        self.confirmed.push_front(cursor);
        self.confirmed.truncate(ENDS_MAX);
    }

    pub(super) fn precondition(&mut self, journal: &pb::JournalStat, at: Offset) -> Precondition {
        let id = RunId::of(journal);
        if self.current.id != id {
            let ended = std::mem::replace(
                &mut self.current,
                Run {
                    id,
                    ..Run::default()
                },
            );
            if !ended.ends.is_empty() {
                self.earlier.push_front(ended);
                self.earlier.truncate(EARLIER_RUNS_MAX);
            }
        }

        // A reader may have used only a part of its last read, so any offset within that counts.
        let (at, runs) = (at.0, || [&self.current].into_iter().chain(&self.earlier));
        let continued = runs().find(|it| it.ends.contains(&at));
        let continued = continued.or_else(|| runs().find(|it| it.leads_to(at)));
        let Some(run) = continued.filter(|it| !std::ptr::eq(*it, &self.current)) else {
            return Precondition::None;
        };
        match usize::try_from(at.saturating_sub(run.kept_from())) {
            Ok(bytes @ 1..) if at <= run.to => {
                Precondition::Bytes(run.kept.range(..bytes).copied().collect())
            }
            _ if run.has_unconfirmed => Precondition::Unknown,
            _ => Precondition::None,
        }
    }

    /// Whether a read since the last truncation has returned the byte before `at`.
    pub(super) fn leads_to(&self, at: Offset) -> bool {
        self.current.leads_to(at.0)
    }

    /// Follows a refused read. If that may have continued a read of the current run instead, the
    /// offset is not refused again.
    pub(super) fn note_refusal(&mut self, at: Offset) {
        if self.leads_to(at) {
            for run in &mut self.earlier {
                run.ends.retain(|it| *it != at.0);
            }
        }
    }

    /// From now on, only offsets that are known to be wrong are refused for the reads so far.
    pub(super) fn trust_offsets(&mut self) {
        for run in self.earlier.iter_mut().chain([&mut self.current]) {
            run.has_unconfirmed = false;
        }
    }

    pub(super) fn note_read(
        &mut self,
        journal: &pb::JournalStat,
        from: Offset,
        bytes: &[u8],
        may_go: bool,
    ) {
        if self.current.id == RunId::of(journal) && !bytes.is_empty() {
            self.current.note(from.0, bytes);
            self.current.has_unconfirmed |= may_go;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(cuts: u64) -> pb::JournalStat {
        pb::JournalStat {
            id: 1,
            cuts,
            ..pb::JournalStat::default()
        }
    }

    fn read(seen: &mut Seen, cuts: u64, at: u64, bytes: &[u8]) -> Precondition {
        let first = seen.precondition(&after(cuts), Offset(at));
        seen.note_read(&after(cuts), Offset(at), bytes, true);
        first
    }

    #[test]
    fn only_a_read_that_continues_one_from_before_a_truncation_is_checked() {
        let (mut seen, before) = (Seen::default(), |it: &[u8]| Precondition::Bytes(it.into()));
        assert_eq!(read(&mut seen, 0, 0, b"abc"), Precondition::None);
        assert_eq!(read(&mut seen, 0, 3, b"def"), Precondition::None);

        assert_eq!(read(&mut seen, 1, 6, b""), before(b"abcdef"));
        assert_eq!(read(&mut seen, 2, 4, b""), before(b"abcd"));
        assert_eq!(read(&mut seen, 2, 7, b""), Precondition::None);

        // After one reader has begun anew, another may still be at the old end.
        assert_eq!(read(&mut seen, 2, 0, b"abcUVWXYZ"), Precondition::None);
        assert_eq!(read(&mut seen, 2, 5, b""), Precondition::None);
        assert_eq!(read(&mut seen, 2, 6, b""), before(b"abcdef"));
    }

    #[test]
    fn the_start_of_a_long_read_cannot_be_checked() {
        let (mut seen, long) = (Seen::default(), vec![7; KEPT_BYTES_MAX + 10]);
        read(&mut seen, 0, 5, &long);
        assert_eq!(read(&mut seen, 1, 16, b""), Precondition::Bytes(vec![7]));
        assert_eq!(read(&mut seen, 1, 15, b""), Precondition::Unknown);
        assert_eq!(read(&mut seen, 1, 5, b""), Precondition::None);

        // A refusal holds, also after further runs, until the reader has gone back to a checkpoint.
        seen.note_refusal(Offset(15));
        read(&mut seen, 1, 0, b"ab");
        assert_eq!(read(&mut seen, 2, 15, b""), Precondition::Unknown);
        seen.trust_offsets();
        assert_eq!(read(&mut seen, 2, 15, b""), Precondition::None);
        assert_eq!(read(&mut seen, 2, 16, b""), Precondition::Bytes(vec![7]));
    }
}
