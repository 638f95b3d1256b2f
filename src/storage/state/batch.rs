//! Batches of the changes that applied commands made, in a form that a store can write in any order.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::GROUP;
use crate::{
    domain::{JournalId, Offset},
    rules::{
        State, StoreChange,
        history::{Item, RangeSet, StoredRange},
        key::{Key, MetaItem},
        value,
    },
    storage::wal::{LogId, PayloadPlace, Wal},
};

/// Neighbouring chunks of one batch are stored as one up to this many bytes: a worker that appends line by line would
/// otherwise make as many keys as lines.
pub(super) const JOINED_BYTES_MAX: usize = 64 * 1024;

/// A chunk from this size on may stay where the log has it. Below it, copying costs less than a key of its own.
const LEFT_BYTES_MIN: usize = 4 * 1024;

/// A read checks whole chunks. A rewind or a resync of a volume reads many small ranges, so its
/// appends are stored in chunks of at most this.
const VOLUME_CHUNK_BYTES_MAX: usize = 32 * 1024;

/// Most bytes of a key, and of a value's frame.
const ENTRY_BYTES: usize = 64;

/// An encoded key and its sealed value.
pub(super) type Entry = (Vec<u8>, Vec<u8>);

/// The changes of one or more applied commands and the applied mark that belongs to them.
#[derive(Debug, Clone)]
pub struct StateBatch {
    /// By encoded key: the sealed value, or `None` to delete.
    pub(super) records: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub(super) journals: BTreeMap<JournalId, JournalChange>,
}

/// The change of one journal's bytes: stored bytes are cut and released first, then the new chunks are added.
#[derive(Debug, Clone, Default)]
pub(super) struct JournalChange {
    /// Stored bytes from this offset on are removed.
    pub(super) cut: Option<Offset>,
    /// Stored chunks that lie within these ranges are removed.
    released: RangeSet,
    /// In offset order, none overlapping.
    chunks: Vec<Piece>,
}

/// Bytes of a journal that one command appended.
#[derive(Debug, Clone)]
pub(super) struct Piece {
    pub(super) at: Offset,
    pub(super) data: Bytes,
    logged: Logged,
}

/// Where the Raft log holds a piece.
#[derive(Debug, Clone)]
enum Logged {
    /// Unknown, or too small to matter.
    Unknown,
    /// In the payload of this entry, from this position on.
    In(LogId, u32),
    /// At this place on disk.
    At(PayloadPlace),
}

impl Piece {
    fn end(&self) -> Offset {
        let end = self.at.advance(self.data.len());
        end.expect("the state moved the tail there, so it is an offset")
    }

    /// The piece's place in the log on disk, if it has one. The bytes there never change.
    pub(super) fn place(&self) -> Option<&PayloadPlace> {
        match &self.logged {
            Logged::At(place) => Some(place),
            _ => None,
        }
    }
}

impl StateBatch {
    /// Collects the changes of commands, in the order they were applied, and the current form in `state` of each record that they
    /// changed. `applied` is opaque here: the last log id among the commands, and whatever else belongs to it.
    ///
    /// # Panics
    /// If a chunk begins before the one before it ends, which [`State::execute`] never does.
    #[must_use]
    pub fn of(state: &State, changes: Vec<StoreChange>, applied: Bytes) -> Self {
        let mut batch = Self {
            records: BTreeMap::new(),
            journals: BTreeMap::new(),
        };
        for change in changes {
            match change {
                StoreChange::Chunk { journal, at, data } => {
                    let change = batch.journals.entry(journal).or_default();
                    change.append_divided(at, data, chunk_bytes_max(state, journal));
                }
                StoreChange::Cut { journal, at } => {
                    batch.journals.entry(journal).or_default().cut(at);
                }
                StoreChange::Trim { journal, to } => {
                    batch.release(StoredRange::new(journal, Offset::ZERO, to))
                }
                StoreChange::History(Item::Release(range)) => batch.release(range),
                change => {
                    if let Some(key) = change.key() {
                        batch.record(key, || change.record_in(state));
                    }
                }
            }
        }
        batch.record(Key::Meta(MetaItem::Counters), || {
            Some(value::encode_counters(state.counters()))
        });
        batch.record(Key::Meta(MetaItem::Applied), || Some(value::seal(&applied)));
        batch
    }

    /// Tells the batch, by the payloads, which log entries carried its bytes, so that [`find_in`](Self::find_in) can look them
    /// up.
    #[must_use]
    pub fn brought_by(self, payloads: &[(LogId, Bytes)]) -> Self {
        self.brought_from(LEFT_BYTES_MIN, payloads)
    }

    /// Does the same for chunks of at least `bytes_min`.
    pub(super) fn brought_from(mut self, bytes_min: usize, payloads: &[(LogId, Bytes)]) -> Self {
        let begin = |payload: &Bytes| payload.as_ptr().addr();
        let mut sorted: Vec<_> = payloads.iter().collect();
        sorted.sort_unstable_by_key(|(_, payload)| begin(payload));
        let pieces = self.journals.values_mut();
        for piece in pieces.flat_map(|change| &mut change.chunks) {
            if piece.data.len() < bytes_min {
                continue;
            }
            // The bytes of a command are slices of its payload, not copies.
            let from = begin(&piece.data);
            let before = sorted.partition_point(|(_, payload)| begin(payload) <= from);
            let Some((log_id, payload)) = before.checked_sub(1).and_then(|nth| sorted.get(nth))
            else {
                continue;
            };
            let offset = from - begin(payload);
            if offset + piece.data.len() <= payload.len()
                && let Ok(offset) = u32::try_from(offset)
            {
                piece.logged = Logged::In(*log_id, offset);
            }
        }
        self
    }

    /// Looks up where the log holds the larger chunks on disk, so that a store may leave them there. Chunks that are not durable
    /// yet are written like small ones.
    pub fn find_in(&mut self, wal: &Wal) {
        let pieces = self.journals.values_mut();
        for piece in pieces.flat_map(|change| &mut change.chunks) {
            if let Logged::In(log_id, offset) = piece.logged {
                piece.logged = match wal.place(log_id) {
                    Some(mut place) => {
                        place.offset += offset;
                        Logged::At(place)
                    }
                    None => Logged::Unknown,
                };
            }
        }
    }

    /// Merges the batch that was applied after this one.
    pub(super) fn extend(&mut self, later: Self) {
        self.records.extend(later.records);
        for (journal, change) in later.journals {
            let merged = self.journals.entry(journal).or_default();
            if let Some(at) = change.cut {
                merged.cut(at);
            }
            for range in change.released.ranges() {
                merged.release(range);
            }
            for piece in change.chunks {
                merged.append(piece);
            }
        }
    }

    fn release(&mut self, range: StoredRange) {
        self.journals
            .entry(range.holder)
            .or_default()
            .release(range);
    }

    /// Encodes a record once, however often it changed: `state` holds its final form.
    fn record(&mut self, key: Key, encode: impl FnOnce() -> Option<Vec<u8>>) {
        self.records.entry(key.encode(GROUP)).or_insert_with(encode);
    }

    /// Approximate size in bytes, keys and records included.
    pub(super) fn bytes(&self) -> usize {
        let chunks = self.journals.values().flat_map(|change| &change.chunks);
        let chunks: usize = chunks.map(|piece| piece.data.len() + ENTRY_BYTES).sum();
        let records = self.records.values().flatten();
        let records: usize = records.map(|raw| raw.len() + ENTRY_BYTES).sum();
        chunks + records
    }

    /// The new chunks, to be written after the cuts: each key, with the neighbours that are stored under it. A chunk that has a
    /// [place](Piece::place) in the log is stored by itself.
    pub(super) fn chunk_puts(&self) -> impl Iterator<Item = (Vec<u8>, &[Piece])> {
        self.journals.iter().flat_map(|(journal, change)| {
            let runs = change.runs();
            runs.map(|run| (chunk_key(*journal, run[0].at), run))
        })
    }

    /// The journals whose stored bytes are cut, and where.
    pub(super) fn cuts(&self) -> impl Iterator<Item = (JournalId, Offset)> {
        self.journals
            .iter()
            .filter_map(|(journal, change)| Some((*journal, change.cut?)))
    }

    /// The ranges whose stored chunks are removed.
    ///
    /// IMPORTANT: none overlaps another one or a cut. A chunk that was removed twice would let its segment seem emptier than it is.
    pub(super) fn releases(&self) -> impl Iterator<Item = StoredRange> {
        self.journals.values().flat_map(|change| {
            let cut = change.cut.unwrap_or(Offset(u64::MAX));
            let before_cut = change.released.ranges().filter(move |it| it.from < cut);
            before_cut.map(move |it| StoredRange {
                to: it.to.min(cut),
                ..it
            })
        })
    }
}

/// The longest chunk that an append to a journal makes.
fn chunk_bytes_max(state: &State, id: JournalId) -> usize {
    let whole = state.journal_by_id(id).and_then(|it| it.base_of);
    match state.journal_by_id(whole.unwrap_or(id)) {
        Some(journal) if state.is_volume(journal) => VOLUME_CHUNK_BYTES_MAX,
        _ => usize::MAX,
    }
}

impl JournalChange {
    /// Appends bytes as pieces of about equal size, so that no tiny one is left over.
    fn append_divided(&mut self, mut at: Offset, mut data: Bytes, bytes_max: usize) {
        for pieces_left in (1..=data.len().div_ceil(bytes_max)).rev() {
            let piece = Piece {
                at,
                data: data.split_to(data.len() / pieces_left),
                logged: Logged::Unknown,
            };
            at = piece.end();
            self.append(piece);
        }
    }

    fn append(&mut self, piece: Piece) {
        if let Some(last) = self.chunks.last() {
            let (at, end) = (piece.at, last.end());
            assert!(at >= end, "a chunk at {at} overlaps the one up to {end}");
        }
        if !piece.data.is_empty() {
            self.chunks.push(piece);
        }
    }

    fn cut(&mut self, at: Offset) {
        self.chunks.retain(|piece| piece.at < at);
        if let Some(piece) = self.chunks.last_mut() {
            // If the distance does not fit a usize, the cut lies behind the piece.
            let kept = usize::try_from(at.since(piece.at)).unwrap_or(usize::MAX);
            piece.data.truncate(kept);
        }
        self.cut = Some(self.cut.map_or(at, |earlier| earlier.min(at)));
    }

    fn release(&mut self, range: StoredRange) {
        self.released.add([range]);
        self.chunks
            .retain(|piece| piece.at < range.from || piece.end() > range.to);
    }

    /// Groups neighbouring chunks up to [`JOINED_BYTES_MAX`]; a chunk is never split. No group is empty.
    fn runs(&self) -> impl Iterator<Item = &[Piece]> {
        let mut rest = self.chunks.as_slice();
        std::iter::from_fn(move || {
            let (first, mut after) = rest.split_first()?;
            let (mut end, mut bytes) = (first.end(), first.data.len());
            while first.place().is_none()
                && let Some((next, later)) = after.split_first()
                && next.at == end
                && next.place().is_none()
                && bytes + next.data.len() <= JOINED_BYTES_MAX
            {
                end = next.end();
                bytes += next.data.len();
                after = later;
            }
            let run = &rest[..rest.len() - after.len()];
            rest = after;
            Some(run)
        })
    }
}

/// Builds the value of chunks that are stored as one, with their bytes.
pub(super) fn seal_chunks(run: &[Piece]) -> Vec<u8> {
    value::seal_parts(run.iter().map(|piece| &piece.data[..]))
}

/// The key of the chunk that begins at `at`.
pub(super) fn chunk_key(journal: JournalId, at: Offset) -> Vec<u8> {
    Key::Chunk(journal, at).encode(GROUP)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(at: u64, data: &'static str) -> StoreChange {
        StoreChange::Chunk {
            journal: JournalId(1),
            at: Offset(at),
            data: data.into(),
        }
    }

    fn cut(at: u64) -> StoreChange {
        StoreChange::Cut {
            journal: JournalId(1),
            at: Offset(at),
        }
    }

    fn change_of(changes: Vec<StoreChange>) -> (Option<Offset>, Vec<(u64, String)>) {
        let batch = StateBatch::of(&State::default(), changes, Bytes::from_static(b"mark"));
        let change = &batch.journals[&JournalId(1)];
        let joined = change.runs().map(|run| {
            let data: Vec<_> = run.iter().flat_map(|piece| piece.data.to_vec()).collect();
            (run[0].at.0, String::from_utf8(data).unwrap())
        });
        (change.cut, joined.collect())
    }

    #[test]
    fn neighbours_are_joined_and_others_are_not() {
        let (cut, chunks) = change_of(vec![chunk(5, "ab"), chunk(7, "cd"), chunk(20, "x")]);
        assert_eq!(cut, None);
        assert_eq!(chunks, [(5, "abcd".to_owned()), (20, "x".to_owned())]);
    }

    #[test]
    fn a_joined_chunk_stays_within_the_bound() {
        let data = Bytes::from(vec![7; JOINED_BYTES_MAX / 2 + 1]);
        let changes = (0..4)
            .map(|nth| StoreChange::Chunk {
                journal: JournalId(1),
                at: Offset(nth * data.len() as u64),
                data: data.clone(),
            })
            .collect();
        let batch = StateBatch::of(&State::default(), changes, Bytes::from_static(b"mark"));
        assert_eq!(batch.chunk_puts().count(), 4);
    }

    #[test]
    fn a_cut_takes_what_was_appended_before_it_and_not_what_comes_after() {
        let (at, chunks) = change_of(vec![chunk(10, "abcdef"), cut(12), chunk(12, "XY")]);
        assert_eq!(at, Some(Offset(12)));
        assert_eq!(chunks, [(10, "abXY".to_owned())]);
        let (at, chunks) = change_of(vec![
            chunk(10, "abcdef"),
            cut(4),
            chunk(4, "UVW"),
            cut(6),
            chunk(6, "Z"),
        ]);
        assert_eq!(at, Some(Offset(4)));
        assert_eq!(chunks, [(4, "UVZ".to_owned())]);
    }

    fn trim(to: u64) -> StoreChange {
        StoreChange::Trim {
            journal: JournalId(1),
            to: Offset(to),
        }
    }

    #[test]
    fn batches_that_are_joined_are_the_batch_of_all_their_changes() {
        joins_to_the_whole(&[
            chunk(10, "abcdef"),
            chunk(16, "g"),
            cut(12),
            chunk(12, "XY"),
            cut(5),
            chunk(5, "UVW"),
        ]);
        joins_to_the_whole(&[trim(8), chunk(10, "abc"), cut(11), trim(9), chunk(11, "d")]);
        joins_to_the_whole(&[chunk(10, "abc"), chunk(13, "def"), trim(14), cut(15)]);
        joins_to_the_whole(&[trim(14), cut(0), chunk(0, "abc"), chunk(3, "def"), trim(6)]);
    }

    fn joins_to_the_whole(changes: &[StoreChange]) {
        for split in 0..=changes.len() {
            let part = |changes: &[StoreChange], mark| {
                StateBatch::of(
                    &State::default(),
                    changes.to_vec(),
                    Bytes::from_static(mark),
                )
            };
            let mut joined = part(&changes[..split], b"early");
            joined.extend(part(&changes[split..], b"late"));
            let whole = part(changes, b"late");
            assert_eq!(joined.records, whole.records, "{split}");
            let puts = |batch: &StateBatch| -> Vec<Entry> {
                let puts = batch.chunk_puts();
                puts.map(|(key, run)| (key, seal_chunks(run))).collect()
            };
            assert_eq!(puts(&joined), puts(&whole), "{split}");
            let removed = |batch: &StateBatch| (batch.cuts().next(), batch.releases().next());
            assert_eq!(removed(&joined), removed(&whole), "{split}");
        }
    }

    #[test]
    #[should_panic(expected = "overlaps")]
    fn an_overlapping_chunk_is_a_bug() {
        change_of(vec![chunk(10, "abc"), chunk(12, "d")]);
    }
}
