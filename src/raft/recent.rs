//! The bytes that were just applied to the journals of `run`. The log bypasses the page cache, so
//! standbys, the archive and the leader's indexing read them here instead of from the disk.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{
    domain::{JournalId, Offset, OffsetRange},
    env::{
        sync::Mutex,
        time::{Duration, Instant},
    },
    rules::{State, StoreChange},
};

/// What a chunk costs beside its bytes.
const CHUNK_BYTES: u64 = 512;
/// Three of the archive's default intervals.
const KEPT_FOR: Duration = Duration::from_secs(30);

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recent(Arc<(Mutex<Kept>, Notify)>);

#[derive(Debug, Default)]
struct Kept {
    /// By their journal and their end.
    chunks: BTreeMap<(JournalId, u64), Bytes>,
    /// Their keys, oldest first, each with `applied` before it and with its time.
    order: VecDeque<((JournalId, u64), u64, Instant)>,
    /// The bytes of all journals count, because a chunk keeps its whole log entry in memory.
    applied: u64,
    /// `applied` at the beginning of the round.
    looked: u64,
    bytes_max: u64,
}

impl Recent {
    /// Turns the cache on. From now on a chunk is kept until so many further bytes are applied.
    pub(crate) fn keep(&self, bytes_max: u64) {
        self.0.0.lock().bytes_max = bytes_max;
    }

    /// Begins a round of the reader, and drops the chunks that have become too old.
    pub(crate) fn begin_round(&self) {
        let kept = &mut *self.0.0.lock();
        kept.looked = kept.applied;
        kept.trim();
    }

    /// Drops all chunks, because a snapshot has replaced the state. The cache stays on.
    pub(super) fn clear(&self) {
        let kept = &mut *self.0.0.lock();
        kept.chunks.clear();
        kept.order.clear();
    }

    /// Waits until the next round is due, so that no chunk is dropped unread.
    pub(crate) async fn fills(&self) {
        self.0.1.notified().await;
    }

    /// Follows what applied commands have changed; `state` is locked.
    pub(super) fn follow(&self, state: &State, changes: &[StoreChange]) {
        let kept = &mut *self.0.0.lock();
        if kept.bytes_max == 0 {
            return;
        }
        for change in changes {
            match change {
                StoreChange::Chunk { journal, at, data } => {
                    if state
                        .journal_by_id(*journal)
                        .is_some_and(|it| state.is_volume(it))
                    {
                        kept.insert(*journal, *at, data);
                        if kept.applied - kept.looked > kept.bytes_max / 8 {
                            self.0.1.notify_one();
                        }
                    }
                    kept.applied += data.len() as u64 + CHUNK_BYTES;
                }
                StoreChange::Cut { journal, .. } => kept.forget(*journal),
                _ => {}
            }
        }
        kept.trim();
    }

    /// The first bytes of a range, as far as they are kept.
    pub(crate) fn read(
        &self,
        journal: JournalId,
        range: OffsetRange,
        bytes_max: usize,
    ) -> Vec<Bytes> {
        let to = range
            .to
            .0
            .min(range.from.0.saturating_add(bytes_max as u64));
        let (kept, mut at, mut found) = (self.0.0.lock(), range.from.0, Vec::new());
        for (&(_, end), data) in kept.chunks.range((journal, at + 1)..=(journal, u64::MAX)) {
            let position = |offset: u64| data.len().checked_sub((end - offset).try_into().ok()?);
            let Some((first, last)) = position(at).zip(position(end.min(to))).filter(|_| at < to)
            else {
                break;
            };
            found.push(data.slice(first..last));
            at = end;
        }
        found
    }
}

impl Kept {
    fn insert(&mut self, journal: JournalId, at: Offset, data: &Bytes) {
        let key = (journal, at.0 + data.len() as u64);
        self.chunks.insert(key, data.clone());
        self.order.push_back((key, self.applied, Instant::now()));
    }

    fn forget(&mut self, journal: JournalId) {
        self.chunks
            .extract_if((journal, 0)..=(journal, u64::MAX), |_, _| true)
            .for_each(drop);
    }

    fn trim(&mut self) {
        while let Some((key, at, time)) = self.order.front()
            && (self.applied - at >= self.bytes_max
                || time.elapsed() >= KEPT_FOR
                || !self.chunks.contains_key(key))
        {
            self.chunks.remove(key);
            self.order.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOURNAL: JournalId = JournalId(1);

    fn filled() -> Recent {
        let recent = Recent::default();
        recent.keep(1000);
        for (at, data) in [(2, "cde"), (5, "fg"), (7, "h"), (9, "j")] {
            recent.0.0.lock().insert(JOURNAL, Offset(at), &data.into());
        }
        recent
    }

    fn read(recent: &Recent, from: u64, to: u64) -> Vec<u8> {
        let (from, to) = (Offset(from), Offset(to));
        recent.read(JOURNAL, OffsetRange { from, to }, 100).concat()
    }

    #[test]
    fn reads_end_with_their_range_or_at_a_hole() {
        let recent = filled();
        assert_eq!(read(&recent, 1, 10), b"");
        assert_eq!(read(&recent, 3, 7), b"defg");
        assert_eq!(read(&recent, 3, 6), b"def");
        assert_eq!(read(&recent, 7, 10), b"h");
    }

    #[test]
    fn a_cleared_cache_has_no_old_bytes_and_keeps_new_ones() {
        let recent = filled();
        recent.clear();
        assert_eq!(read(&recent, 2, 10), b"");

        recent.0.0.lock().insert(JOURNAL, Offset(2), &"xy".into());
        recent.begin_round();
        assert_eq!(read(&recent, 2, 10), b"xy");
    }

    #[test]
    fn a_cut_drops_them_and_so_do_the_bytes_of_other_journals() {
        let (at, data) = (Offset(6), vec![0; 1000].into());
        for change in [
            StoreChange::Cut {
                journal: JOURNAL,
                at,
            },
            StoreChange::Chunk {
                journal: JournalId(2),
                at,
                data,
            },
        ] {
            let recent = filled();
            recent.follow(&State::default(), &[change]);
            assert_eq!(read(&recent, 2, 10), b"");
        }
    }
}
