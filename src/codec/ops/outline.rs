//! Which of a journal's records write much, and where: without their data. Only programs that were written for earlier releases use this.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{HEADER_BYTES, LENGTH_BYTES, OP_RECORD_BYTES_MAX, SIGNED_END, VERSION};
use crate::domain::{Offset, OffsetRange};

/// Shorter records are passed over: they cost little.
const LONG_BYTES_MIN: usize = 4096;
/// Records with longer paths, too.
const PATH_BYTES_MAX: usize = 255;
/// What comes before the path of a write: length, header, its offset, and the sizes of path and data.
const BEFORE_PATH_BYTES: usize = LENGTH_BYTES + HEADER_BYTES as usize + 3 * 8;
/// Nobody needs to see more of a record.
const HEAD_BYTES_MAX: usize = BEFORE_PATH_BYTES + PATH_BYTES_MAX;

/// A record that overwrites a long part of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LongWrite {
    /// Where the record is in the journal.
    pub record: OffsetRange,
    /// Where the data begins in the journal; it ends with the record.
    pub data_at: Offset,
    /// The file's path, as the worker wrote it.
    pub path: Bytes,
    /// Where the data goes in the file.
    pub offset: u64,
}

impl LongWrite {
    /// The part of the file that it overwrites.
    pub fn written(&self) -> std::ops::Range<u64> {
        self.offset..self.offset + self.record.to.since(self.data_at)
    }
}

/// The long writes of a journal, found while its bytes come in.
#[derive(Debug)]
pub struct Outline {
    /// Everything before was seen.
    tail: Offset,
    /// Where the next record begins; none once that is not known any more.
    next: Option<Offset>,
    /// What came of that record, if its beginning is not whole yet.
    begun: Vec<u8>,
    writes: VecDeque<LongWrite>,
}

/// What the beginning of a record tells.
enum Beginning {
    /// More of it is needed.
    Cut,
    /// A record of so many bytes.
    Other(u64),
    /// A long write: `bytes` with the `head` before the data.
    Write {
        bytes: u64,
        head: usize,
        path: Bytes,
        offset: u64,
    },
    /// No record begins like this.
    Malformed,
}

impl Outline {
    /// Begins at an offset of the journal where a record begins.
    pub fn new(at: Offset) -> Self {
        Self {
            tail: at,
            next: Some(at),
            begun: Vec::new(),
            writes: VecDeque::new(),
        }
    }

    /// Takes the bytes at `at`, which follow those before.
    pub fn push(&mut self, at: Offset, data: &[u8]) {
        if at != self.tail {
            self.next = None;
        }
        self.tail = at.advance(data.len()).unwrap_or(at);
        while let Some(next) = self.next.filter(|next| *next < self.tail) {
            let from = usize::try_from(next.0.saturating_sub(at.0)).unwrap_or(usize::MAX);
            let come = data.get(from..).unwrap_or_default();
            let needed = HEAD_BYTES_MAX - self.begun.len();
            self.begun
                .extend_from_slice(come.get(..needed).unwrap_or(come));
            let beginning = Beginning::of(&self.begun);
            let end = match &beginning {
                Beginning::Cut => return,
                Beginning::Other(bytes) | Beginning::Write { bytes, .. } => {
                    next.0.checked_add(*bytes).map(Offset)
                }
                Beginning::Malformed => None,
            };
            self.begun.clear();
            self.next = end;
            if let (
                Some(to),
                Beginning::Write {
                    head, path, offset, ..
                },
            ) = (end, beginning)
            {
                let record = OffsetRange { from: next, to };
                self.note(record, head, path, offset);
            }
        }
    }

    fn note(&mut self, record: OffsetRange, head: usize, path: Bytes, offset: u64) {
        // Most records change the same file as the one before.
        let known = self.writes.back().filter(|last| last.path == path);
        let path = known.map_or(path, |last| last.path.clone());
        self.writes.push_back(LongWrite {
            record,
            data_at: Offset(record.from.0 + head as u64),
            path,
            offset,
        });
    }

    /// Takes note that the journal's end was cut off. Unless a record began there, the next ones are not found any more.
    pub fn cut(&mut self, at: Offset) {
        if at >= self.tail {
            return;
        }
        if at == Offset::ZERO {
            *self = Self::new(at);
            return;
        }
        while let Some(last) = self.writes.back().filter(|last| last.record.to > at) {
            self.next = Some(last.record.from);
            self.writes.pop_back();
        }
        self.next = self.next.filter(|next| *next == at);
        self.begun.clear();
        self.tail = at;
    }

    /// Forgets the records that begin before `to`.
    pub fn trim(&mut self, to: Offset) {
        let kept = self.writes.iter().position(|write| write.record.from >= to);
        self.writes.drain(..kept.unwrap_or(self.writes.len()));
    }

    /// Forgets the older half.
    pub fn halve(&mut self) {
        self.writes.drain(..self.writes.len().div_ceil(2));
    }

    /// Whether it still finds the records that come.
    pub fn follows(&self) -> bool {
        self.next.is_some()
    }

    /// The long writes that are whole, in order.
    pub fn writes(&self) -> impl Iterator<Item = &LongWrite> {
        let is_whole = |write: &&LongWrite| write.record.to <= self.tail;
        self.writes.iter().filter(is_whole)
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.writes.len()
    }
}

impl Beginning {
    fn of(bytes: &[u8]) -> Self {
        let u64_at = |at: usize| {
            let bytes = bytes.get(at..)?.first_chunk()?;
            Some(u64::from_be_bytes(*bytes))
        };
        let Some(length) = bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes)) else {
            return Self::Cut;
        };
        if !(HEADER_BYTES..=OP_RECORD_BYTES_MAX).contains(&length) {
            return Self::Malformed;
        }
        let all = u64::from(length) + LENGTH_BYTES as u64;
        if all < LONG_BYTES_MIN as u64 {
            return Self::Other(all);
        }
        let (Some(offset), Some(path_bytes), Some(data_bytes)) =
            (u64_at(16), u64_at(24), u64_at(32))
        else {
            return Self::Cut;
        };
        let path_bytes = usize::try_from(path_bytes).unwrap_or(usize::MAX);
        let is_write = bytes.get(LENGTH_BYTES..8) == Some(&[VERSION, 1, 1, 2]);
        let ends_in_file = offset
            .checked_add(data_bytes)
            .is_some_and(|end| end < SIGNED_END);
        if !is_write || !ends_in_file || path_bytes > PATH_BYTES_MAX {
            return Self::Other(all);
        }
        let head = BEFORE_PATH_BYTES + path_bytes;
        let Some(path) = bytes.get(BEFORE_PATH_BYTES..head) else {
            return Self::Cut;
        };
        match head as u64 + data_bytes == all {
            true => Self::Write {
                bytes: all,
                head,
                path: Bytes::copy_from_slice(path),
                offset,
            },
            false => Self::Other(all),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::indexing_slicing, reason = "a test may panic")]

    use bytes::BytesMut;
    use proptest::{collection::vec, prelude::*, sample::Index};

    use super::*;
    use crate::codec::ops::{Op, OpReader, OpRecord, Record, encode};

    fn journal(sizes: &[usize]) -> Bytes {
        let mut journal = BytesMut::new();
        for (nth, size) in sizes.iter().enumerate() {
            let op = Op::WriteV {
                offset: nth as u64,
                path: vec![b'p'; nth % 300].into(),
                data: vec![7; *size].into(),
            };
            encode(&OpRecord { tag: 1, op }, &mut journal).unwrap();
        }
        journal.freeze()
    }

    /// The same from whole records.
    fn long_writes(journal: &Bytes) -> Vec<LongWrite> {
        let mut reader = OpReader::new(0);
        reader.push(journal.clone());
        let mut found = Vec::new();
        while let Some(record) = reader.next_record().unwrap() {
            let to = Offset(reader.offset());
            if let Record::Op {
                offset: from,
                record,
            } = record
                && let Op::WriteV { offset, path, data } = record.op
                && to.0 - from >= LONG_BYTES_MIN as u64
                && path.len() <= PATH_BYTES_MAX
            {
                found.push(LongWrite {
                    record: OffsetRange {
                        from: Offset(from),
                        to,
                    },
                    data_at: Offset(to.0 - data.len() as u64),
                    path,
                    offset,
                });
            }
        }
        found
    }

    fn found(outline: &Outline) -> Vec<LongWrite> {
        outline.writes().cloned().collect()
    }

    proptest! {
        #[test]
        fn long_writes_are_found_in_whatever_parts_a_journal_comes_and_behind_cuts(
            sizes in vec(prop_oneof![0..50usize, 3900..9000usize], 1..30),
            parts in vec(any::<Index>(), 0..40),
            cut in any::<Index>(),
        ) {
            let whole = journal(&sizes);
            let mut ends: Vec<_> = parts.iter().map(|part| part.index(whole.len())).collect();
            ends.push(whole.len());
            ends.sort_unstable();
            let (mut outline, mut from) = (Outline::new(Offset::ZERO), 0);
            for to in ends {
                outline.push(Offset(from as u64), &whole[from..to]);
                from = to;
            }
            prop_assert_eq!(found(&outline), long_writes(&whole));

            // At a record's beginning it may go on, elsewhere it must not.
            let at = cut.index(whole.len());
            outline.cut(Offset(at as u64));
            let left = long_writes(&whole.slice(..at));
            prop_assert_eq!(found(&outline), left.clone());
            let follows = outline.follows();
            outline.push(Offset(at as u64), &whole);
            let shifted = long_writes(&whole).into_iter().map(|write| LongWrite {
                record: OffsetRange {
                    from: Offset(write.record.from.0 + at as u64),
                    to: Offset(write.record.to.0 + at as u64),
                },
                data_at: Offset(write.data_at.0 + at as u64),
                ..write
            });
            let again: Vec<_> = left.iter().cloned().chain(shifted).collect();
            prop_assert_eq!(found(&outline), if follows { again } else { left });
        }
    }

    #[test]
    fn it_goes_on_where_a_long_record_began_that_was_cut_off() {
        let whole = journal(&[10, 5000, 10, 6000]);
        let mut outline = Outline::new(Offset::ZERO);
        outline.push(Offset::ZERO, &whole);
        let [first, last] = &found(&outline)[..] else {
            panic!("two long writes")
        };
        let (first, last) = (first.clone(), last.clone());
        outline.cut(last.record.from);
        assert!(outline.follows());
        outline.cut(Offset(first.record.to.0 - 1));
        assert!(!outline.follows() && found(&outline).is_empty());
        outline.cut(Offset::ZERO);
        outline.push(Offset::ZERO, &whole);
        outline.trim(last.record.from);
        assert_eq!(found(&outline), [last]);
    }

    #[test]
    fn what_is_no_record_or_does_not_follow_ends_it() {
        let whole = journal(&[5000]);
        for (at, data) in [(0, &[0; 8][..]), (1, &whole[..])] {
            let mut outline = Outline::new(Offset::ZERO);
            outline.push(Offset(at), data);
            assert!(!outline.follows() && found(&outline).is_empty());
        }
    }
}
