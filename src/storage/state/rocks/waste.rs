//! Chooses the segments whose chunks are moved, so that their files can go.

use std::collections::BTreeSet;

use crate::storage::wal::SEGMENT_BYTES_MAX;

/// Most bytes that are moved with one snapshot: moving delays it, and takes space that is freed only afterwards.
const MOVED_BYTES_MAX: u64 = 512 << 20;
/// Under load the rest of a segment mostly dies soon. So a small store may then waste a quarter of its space, up to this.
const BUSY_WASTE_BYTES: u64 = 512 << 20;
/// A segment wastes its first block and a part of its last, so moving cannot free this much.
const PADDING_BYTES: u64 = 8 << 10;
/// Each snapshot ends two segments, however short. They are merged when there are more than this.
const SMALL_SEGMENTS_MAX: usize = 32;

#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentUse {
    pub(super) segment: u64,
    pub(super) used: u64,
    /// The size of its file.
    pub(super) bytes: u64,
    /// A read has found corruption in its file, so a copy of the whole file may fail.
    pub(super) is_corrupt: bool,
}

impl SegmentUse {
    fn wasted(&self) -> u64 {
        self.bytes.saturating_sub(self.used)
    }
}

#[derive(Debug, Default)]
pub(super) struct Wasteful {
    pub(super) segments: BTreeSet<u64>,
    /// With that of the segments which are empty already.
    pub(super) freed_bytes: u64,
}

/// How many bytes one step may move. That is a quarter of the free space, and up to half of it if
/// a whole segment would not fit otherwise.
pub(super) fn room(free_bytes: u64) -> u64 {
    let for_one = (free_bytes / 2).min(SEGMENT_BYTES_MAX as u64);
    (free_bytes / 4).clamp(for_one, MOVED_BYTES_MAX)
}

/// Takes the emptiest segments until the others waste little, and also corrupt and small ones.
pub(super) fn choose(mut all: Vec<SegmentUse>, is_quiet: bool, free_bytes: u64) -> Wasteful {
    let used: u64 = all.iter().map(|it| it.used).sum();
    let tolerated = match is_quiet {
        true => used / 32,
        false => (used / 12).max((used / 3).min(BUSY_WASTE_BYTES)),
    };
    let to_free = all
        .iter()
        .map(SegmentUse::wasted)
        .sum::<u64>()
        .saturating_sub(tolerated);

    // The limit grows with the data, so that a snapshot has far fewer files than a member accepts.
    let is_small = |it: &SegmentUse| it.bytes < (used / 20_000).clamp(2 << 20, 16 << 20);
    let merges = all.iter().filter(|it| it.used > 0 && is_small(it)).count() > SMALL_SEGMENTS_MAX;

    all.sort_by_key(|it| (!it.is_corrupt, (it.used << 20).div_ceil(it.bytes.max(1))));
    let mut room = room(free_bytes);
    let mut chosen = Wasteful::default();
    for segment in all {
        let is_cheap = segment.used <= segment.bytes / 16;
        let is_needed = chosen.freed_bytes < to_free && segment.wasted() > segment.bytes / 11;
        let frees = (is_cheap || is_needed) && segment.wasted() > PADDING_BYTES;
        if (frees || segment.is_corrupt || merges && is_small(&segment)) && segment.used <= room {
            room -= segment.used;
            chosen.freed_bytes += segment.wasted();
            chosen
                .segments
                .extend((segment.used > 0).then_some(segment.segment));
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_emptiest_segments_go_until_little_is_wasted() {
        let moved = |is_quiet, free_mib: u64| {
            let all = [0, 2, 20, 40, 50, 60, 64, 64].map(|mib| SegmentUse {
                segment: mib,
                used: mib << 20,
                bytes: 64 << 20,
                is_corrupt: false,
            });
            Vec::from_iter(choose(all.into(), is_quiet, free_mib << 20).segments)
        };
        assert_eq!(moved(true, 1000), [2, 20, 40, 50]);
        assert_eq!(moved(false, 1000), [2]);
        assert_eq!(moved(true, 50), [2, 20]);
    }
}
