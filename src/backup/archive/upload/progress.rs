//! How far the upload of one journal is, for the status and for the history that waits for it.

use super::witness::Witness;
use crate::{
    backup::archive::format::Gap,
    domain::Offset,
    env::time::{Duration, Instant},
    node::{Reading, Stamp},
};

/// Old history waits for an archive that is at most this far behind, or twice the size of the files.
const HELD_BYTES: u64 = 1 << 30;
/// Old history stops waiting when one segment takes a minute plus this many intervals.
const HELD_INTERVALS: u32 = 2;

#[derive(Default)]
pub(super) struct Progress {
    /// The journal as it was when the archive last had all of it.
    pub(super) complete: Option<Stamp>,
    /// The time of the oldest change that the archive cannot restore.
    pub(super) behind_since_ms: Option<u64>,
    /// With the time at which it was noticed.
    pub(super) gap: Option<(Gap, u64)>,
    pub(super) problem: Option<String>,
    pub(super) newest: Option<Witness>,
    pub(super) held: Option<Held>,
    pub(super) busy_since: Option<Instant>,
}

/// Keeps the servers from dropping history that is not uploaded yet.
pub(super) struct Held {
    pub(super) records_from: Offset,
    pub(super) marks_from: Offset,
    pub(super) _reading: Reading,
}

impl Progress {
    /// The bytes at the journal's end that the last complete upload has left out.
    pub(super) fn unsettled(&self) -> Option<std::ops::Range<u64>> {
        let uploaded = self.newest.as_ref().map_or(0, |it| it.segment.to.0);
        Some(uploaded..self.complete?.tail).filter(|it| !it.is_empty())
    }

    pub(super) fn lag_ms(&mut self, stamp: &Stamp, now: u64) -> Option<u64> {
        (self.complete.as_ref() != Some(stamp))
            .then(|| now.saturating_sub(*self.behind_since_ms.get_or_insert(now)))
    }

    /// Ends the hold on old history, so that a slow bucket causes a gap instead of filling the servers' disks.
    pub(super) fn release_if_behind(&mut self, stamp: &Stamp, every: Duration) {
        let hangs = self
            .busy_since
            .is_some_and(|it| it.elapsed() > Duration::from_mins(1) + every * HELD_INTERVALS);
        self.held.take_if(|it| {
            hangs
                || stamp.tail.saturating_sub(it.records_from.0)
                    > HELD_BYTES.max(2 * stamp.base_bytes)
        });
    }
}
