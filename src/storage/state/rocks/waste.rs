//! Chooses the segments whose chunks are moved, so that their files can go.

use std::collections::BTreeSet;

/// Most bytes that are moved with one snapshot: moving delays it, and takes space that is freed only afterwards.
const MOVED_BYTES_MAX: u64 = 512 << 20;
/// Under load the rest of a segment mostly dies soon. So a small store may then waste a quarter of its space, up to this.
const BUSY_WASTE_BYTES: u64 = 512 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) struct SegmentUse {
    pub(super) segment: u64,
    pub(super) used: u64,
    /// The size of its file.
    pub(super) bytes: u64,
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

/// Takes the emptiest segments until the others waste little.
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
    all.sort_by_key(|it| (it.used << 20).div_ceil(it.bytes.max(1)));
    let mut room = MOVED_BYTES_MAX.min(free_bytes / 2);
    let mut chosen = Wasteful::default();
    for segment in all {
        let is_cheap = segment.used <= segment.bytes / 16;
        let is_needed = chosen.freed_bytes < to_free && segment.wasted() > segment.bytes / 11;
        if (is_cheap || is_needed) && segment.used <= room {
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
            });
            Vec::from_iter(choose(all.into(), is_quiet, free_mib << 20).segments)
        };
        assert_eq!(moved(true, 1000), [2, 20, 40, 50]);
        assert_eq!(moved(false, 1000), [2]);
        assert_eq!(moved(true, 50), [2, 20]);
    }
}
