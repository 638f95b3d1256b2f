//! Leaves out of a write what the last write to the file has put there already.
//!
//! PostgreSQL writes the last page of its log again for each commit, with a few hundred new bytes. The comparison is made with a copy in
//! memory, so a damaged local file cannot keep bytes from the cluster.

use std::ops::Range;

/// How much of a write's end is kept: a page of any usual database.
const KEPT_BYTES: usize = 16 << 10;

/// The end of the last write to a file.
#[derive(Debug, Default)]
pub(super) struct LastWrite {
    at: u64,
    bytes: Vec<u8>,
}

impl LastWrite {
    pub(super) fn new(at: u64, data: &[u8]) -> Self {
        let before = data.len().saturating_sub(KEPT_BYTES);
        Self {
            at: at + before as u64,
            bytes: data[before..].to_vec(),
        }
    }

    /// The part of a write outside which it changes nothing. It has at least one byte, so the next `fsync` needs the cluster as after
    /// any write.
    pub(super) fn changed(&self, at: u64, data: &[u8]) -> Range<usize> {
        let split = |at: u64| {
            let place = usize::try_from(at.checked_sub(self.at)?).ok()?;
            self.bytes.split_at_checked(place)
        };
        let (_, from_start) = split(at).unwrap_or_default();
        let (to_end, _) = split(at + data.len() as u64).unwrap_or_default();
        let spare = data.len().saturating_sub(1);
        let head = equal(data.iter().zip(from_start)).min(spare);
        let tail = equal(data.iter().rev().zip(to_end.iter().rev())).min(spare - head);
        head..data.len() - tail
    }
}

fn equal<'a>(pairs: impl Iterator<Item = (&'a u8, &'a u8)>) -> usize {
    pairs.take_while(|(new, old)| new == old).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_that_the_last_write_has_left_are_skipped() {
        let last = LastWrite::new(10, b"ab....");
        for (at, data, changed) in [
            (10, "abcd..", "cd"),
            (11, "bc.d.", "c.d"),
            (10, "abcdefgh..", "cdefgh.."),
            (8, "xyab..", "xy"),
            (8, "xyab....z", "xyab....z"),
            (10, "ab....", "."),
            (16, "..", ".."),
            (8, "ab", "ab"),
            (10, "", ""),
        ] {
            assert_eq!(&data[last.changed(at, data.as_bytes())], changed, "{data}");
        }
        let long = vec![7; 3 * KEPT_BYTES];
        assert_eq!(
            LastWrite::new(5, &long).changed(5, &long),
            0..2 * KEPT_BYTES
        );
    }
}
