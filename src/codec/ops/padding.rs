//! Fills the gap behind the base of a folded journal with records that every reader passes over.
//!
//! A journal keeps its offsets when it is folded, for its writer, its checkpoints and its readers know them. So there is a gap where
//! its history was. It is stored nowhere: whoever reads it gets records of an unknown op, with as many zeros as are missing.

use bytes::{Bytes, BytesMut};

use super::{LENGTH_BYTES, OP_RECORD_BYTES_MAX, VERSION};
use crate::domain::{Offset, OffsetRange, limits::PADDING_BYTES_MIN};

/// The op of a record that has nothing to tell.
pub(super) const OP: u8 = 255;
/// About how long a record is: a reader holds it in memory.
const RECORD_BYTES: u64 = 1 << 20;
/// In a file each record takes a block of the disk, and time, so there are about so many at most, and they are longer in long gaps.
const IN_FILE_MAX: u64 = 64;
/// But no longer than any reader takes.
const IN_FILE_BYTES_MAX: u64 = OP_RECORD_BYTES_MAX as u64 / 2;

/// The bytes of `range`, which lies within `gap`. The gap has at least `PADDING_BYTES_MIN` bytes.
#[must_use]
pub fn padding(gap: OffsetRange, range: OffsetRange) -> Bytes {
    let bytes = usize::try_from(range.to.since(range.from)).unwrap_or(usize::MAX);
    let mut out = BytesMut::zeroed(bytes);
    // No record is longer, so this is none of them, or the one that has the first byte.
    let before = range.from.since(gap.from) / RECORD_BYTES;
    let before = usize::try_from(before).unwrap_or(usize::MAX);
    for record in records(gap, RECORD_BYTES).skip(before) {
        if record.from >= range.to {
            break;
        }
        for (at, byte) in (record.from.0..).zip(head(record.to.since(record.from), 0)) {
            let place = at.checked_sub(range.from.0).map(usize::try_from);
            if let Some(Ok(place)) = place
                && let Some(place) = out.get_mut(place)
            {
                *place = byte;
            }
        }
    }
    out.freeze()
}

/// Records that fill a gap in a file: where each begins, and its first bytes. All others are zeros.
pub fn padding_heads(gap: OffsetRange) -> impl Iterator<Item = (Offset, Bytes)> {
    let record_bytes = gap.to.since(gap.from) / IN_FILE_MAX;
    records(gap, record_bytes.clamp(RECORD_BYTES, IN_FILE_BYTES_MAX)).map(|record| {
        let head = head(record.to.since(record.from), 0);
        (record.from, head.collect::<Vec<_>>().into())
    })
}

/// The places of the records in a gap. All are equally long, as far as that is possible, and have at most `record_bytes`.
fn records(gap: OffsetRange, record_bytes: u64) -> impl Iterator<Item = OffsetRange> {
    let bytes = gap.to.since(gap.from);
    let count = bytes.div_ceil(record_bytes);
    let begin = move |nth: u64| {
        let within = u128::from(bytes) * u128::from(nth) / u128::from(count.max(1));
        Offset(gap.from.0 + u64::try_from(within).unwrap_or(u64::MAX))
    };
    (0..count).map(move |nth| OffsetRange {
        from: begin(nth),
        to: begin(nth + 1),
    })
}

/// The beginning of a record of this length: one string of zeros follows.
pub(super) fn head(bytes: u64, tag: u64) -> impl Iterator<Item = u8> {
    let body = u32::try_from(bytes - LENGTH_BYTES as u64).unwrap_or(u32::MAX);
    let string = bytes - PADDING_BYTES_MIN;
    let fields = [VERSION, OP, 0, 1];
    let tag = tag.to_be_bytes();
    let fixed = body.to_be_bytes().into_iter().chain(fields).chain(tag);
    fixed.chain(string.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::Index};

    use super::*;
    use crate::codec::ops::{OpReader, Record, Tail};

    fn range(from: u64, to: u64) -> OffsetRange {
        OffsetRange {
            from: Offset(from),
            to: Offset(to),
        }
    }

    /// The number of records in a gap.
    fn count(from: u64, bytes: u64) -> u64 {
        let gap = range(from, from + bytes);
        let mut reader = OpReader::new(from);
        reader.push(padding(gap, gap));
        let mut records = 0;
        while let Some(record) = reader.next_record().unwrap() {
            assert!(matches!(record, Record::Unknown(_)), "{record:?}");
            records += 1;
        }
        assert_eq!(reader.finish(), Tail::Clean);
        records
    }

    #[test]
    fn a_gap_is_filled_with_whole_records_that_tell_nothing() {
        for bytes in [24, 25, RECORD_BYTES - 1, RECORD_BYTES] {
            assert_eq!(count(100, bytes), 1, "{bytes}");
        }
        assert_eq!(count(7, RECORD_BYTES + 1), 2);
        assert_eq!(count(7, 5 * RECORD_BYTES - 3), 5);
    }

    #[test]
    fn in_a_file_the_longest_gap_takes_few_blocks_and_every_reader_takes_its_records() {
        for (bytes, heads_max) in [(1 << 30, 64), (1 << 40, 8192), (1 << 44, 131_072)] {
            let gap = range(7, 7 + bytes);
            let (mut at, mut heads) = (gap.from, 0);
            for (begin, head) in padding_heads(gap) {
                assert_eq!(begin, at);
                let body = u32::from_be_bytes(*head.first_chunk().unwrap());
                assert!(body <= OP_RECORD_BYTES_MAX);
                at = Offset(at.0 + LENGTH_BYTES as u64 + u64::from(body));
                heads += 1;
            }
            assert_eq!(at, gap.to);
            assert!(heads <= heads_max, "{heads} for {bytes} bytes");
        }
    }

    proptest! {
        #[test]
        fn it_has_the_same_bytes_in_whatever_parts_it_is_read(
            bytes in 24..3 * RECORD_BYTES + 100,
            from in 0..u64::from(u32::MAX),
            parts in any::<[Index; 2]>(),
        ) {
            let gap = range(from, from + bytes);
            let whole = padding(gap, gap);
            let [one, other] = parts.map(|part| part.index(whole.len()));
            let (begin, end) = (one.min(other), one.max(other));
            let part = padding(gap, range(from + begin as u64, from + end as u64));
            prop_assert_eq!(whole.slice(begin..end), part);
            let mut sparse = BytesMut::zeroed(whole.len());
            for (at, head) in padding_heads(gap) {
                let mut behind = sparse.split_off(usize::try_from(at.0 - from).unwrap());
                let rest = behind.split_off(head.len());
                sparse.extend_from_slice(&head);
                sparse.unsplit(rest);
            }
            prop_assert!(sparse == whole);
        }
    }
}
