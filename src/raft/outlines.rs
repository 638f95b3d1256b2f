//! The outlines of journals that workers fold, kept while their bytes are applied, so that a restore need not read what was overwritten.
//!
//! They are in memory only, and bounded: whatever no outline mentions is read. A journal is followed from its first byte on. Once that is
//! not possible, after a start of this node or a cut, its next fold tells where a record begins; the node reads its own bytes from
//! there on again, and holds back those that come meanwhile.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard},
};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::{
    codec::ops::{LongWrite, Outline},
    domain::{
        Change, Journal, JournalId, JournalKind, Offset, OffsetRange, State,
        history::{Layout, StoredRange},
        journal::Fold,
    },
    env::sync::Mutex,
};

/// Most entries of one journal, and of all. Each takes about a hundred bytes.
const ENTRIES_MAX: usize = 1 << 14;
const ALL_ENTRIES_MAX: usize = 1 << 16;
/// Most bytes that are held back while a journal is read.
const HELD_BYTES_MAX: usize = 8 << 20;

/// The outlines that this node has. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Outlines(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    known: Mutex<Known>,
    wanted: Notify,
}

#[derive(Debug, Default)]
struct Known {
    outlines: BTreeMap<JournalId, Outline>,
    /// Entries of all outlines.
    entries: usize,
    wanted: BTreeMap<JournalId, Wanted>,
}

/// A journal whose own bytes are to be read again.
#[derive(Debug)]
struct Wanted {
    /// Where they begin.
    from: Offset,
    held: Vec<(Offset, Bytes)>,
    /// How many bytes may still be held back; none before the journal is read, or once they were too many.
    room: Option<usize>,
}

impl Outlines {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.known.lock()
    }

    /// Follows what applied commands have changed; `state` is locked.
    pub(super) fn follow(&self, state: &State, changes: &[Change]) {
        let mut known = self.known();
        for change in changes {
            match change {
                Change::Chunk { journal, at, data } => known.append(state, *journal, *at, data),
                Change::Cut { journal, at } => {
                    known.change(*journal, |outline| outline.cut(*at));
                    known.wanted.remove(journal);
                }
                Change::Journal(id) => match state.journal_by_id(*id) {
                    None => known.remove(*id),
                    Some(base) => {
                        if known.follow_fold(state, base) {
                            self.0.wanted.notify_one();
                        }
                    }
                },
                _ => {}
            }
        }
    }

    /// Forgets everything, for another state has taken the place of the one that was followed.
    pub(super) fn clear(&self) {
        *self.known() = Known::default();
    }

    /// The long writes in a journal whose base is a whole copy, as far as they are known, in order.
    #[must_use]
    pub fn writes(&self, journal: JournalId, fold: &Fold) -> Vec<LongWrite> {
        let known = self.known();
        let of = |id| {
            known
                .outlines
                .get(&id)
                .into_iter()
                .flat_map(Outline::writes)
        };
        let own = of(journal).filter(|write| write.record.from >= fold.own_from);
        of(fold.base).chain(own).cloned().collect()
    }

    /// The same for a base that may share bytes.
    pub(crate) fn writes_in(&self, journal: JournalId, layout: &Layout) -> Vec<LongWrite> {
        let known = self.known();
        let own = StoredRange::new(journal, layout.own_from, Offset(u64::MAX));
        let mut writes = Vec::new();
        for (at, range) in layout.base.placed().chain([(own.from, own)]) {
            let moved = |stored: Offset| Offset(at.0 + stored.since(range.from));
            let within = known
                .outlines
                .get(&range.holder)
                .into_iter()
                .flat_map(|it| it.writes_in(range.offsets()));
            writes.extend(within.map(|it| LongWrite {
                record: OffsetRange {
                    from: moved(it.record.from),
                    to: moved(it.record.to),
                },
                data_at: moved(it.data_at),
                ..it.clone()
            }));
        }
        writes
    }

    /// Waits until a journal is to be read again; returns it, and where its own bytes begin.
    pub async fn wanted(&self) -> (JournalId, Offset) {
        loop {
            let first = {
                let known = self.known();
                let first = known.wanted.first_key_value();
                first.map(|(journal, wanted)| (*journal, wanted.from))
            };
            match first {
                Some(first) => return first,
                None => self.0.wanted.notified().await,
            }
        }
    }

    /// Whether a journal is still to be read from there; not once it was cut, folded again or removed.
    #[must_use]
    pub fn want(&self, journal: JournalId, from: Offset) -> bool {
        self.known().wanted_from(journal, from).is_some()
    }

    /// Holds back what comes from now on; `state` is locked, so that this is at the journal's tail. Returns false if the journal is not to
    /// be read from there any more.
    #[must_use]
    pub fn hold(&self, journal: JournalId, from: Offset) -> bool {
        let mut known = self.known();
        let Some(wanted) = known.wanted_from(journal, from) else {
            return false;
        };
        wanted.held.clear();
        wanted.room = Some(HELD_BYTES_MAX);
        true
    }

    /// Takes what was read up to where [`hold`](Self::hold) was called. Gives it back if more has come since than could be held.
    pub fn finish(
        &self,
        journal: JournalId,
        from: Offset,
        mut outline: Outline,
    ) -> Option<Outline> {
        let mut known = self.known();
        let wanted = known.wanted.remove(&journal)?;
        if wanted.from != from || wanted.room.is_none() {
            known.wanted.insert(journal, wanted);
            return Some(outline);
        }
        for (at, data) in wanted.held {
            outline.push(at, &data);
        }
        known.remove(journal);
        known.outlines.insert(journal, Outline::new(Offset::ZERO));
        known.change(journal, |empty| *empty = outline);
        None
    }

    /// Gives a journal up that cannot be read.
    pub fn give_up(&self, journal: JournalId) {
        self.known().wanted.remove(&journal);
    }
}

impl Known {
    fn wanted_from(&mut self, journal: JournalId, from: Offset) -> Option<&mut Wanted> {
        let wanted = self.wanted.get_mut(&journal);
        wanted.filter(|wanted| wanted.from == from)
    }

    fn append(&mut self, state: &State, journal: JournalId, at: Offset, data: &Bytes) {
        if let Some(wanted) = self.wanted.get_mut(&journal) {
            wanted.hold(at, data);
            return;
        }
        let is_ops = |journal: &Journal| journal.kind == JournalKind::Ops;
        if at == Offset::ZERO && state.journal_by_id(journal).is_some_and(is_ops) {
            let outline = self.outlines.entry(journal);
            outline.or_insert_with(|| Outline::new(at));
        }
        self.change(journal, |outline| outline.push(at, data));
    }

    /// If `base` has become the beginning of its journal, forgets what it replaces and returns true.
    fn follow_fold(&mut self, state: &State, base: &Journal) -> bool {
        let journal = base.base_of.and_then(|id| state.journal_by_id(id));
        let is_its_base = |journal: &&Journal| journal.fold.is_some_and(|it| it.base == base.id);
        let Some(journal) = journal.filter(is_its_base) else {
            return false;
        };
        let earlier = state.history(journal.id).into_iter();
        let list = state.layout(journal).base;
        let first_in = |holder| {
            list.ranges()
                .find(|it| it.holder == holder)
                .map(|it| it.from)
        };
        for replaced in earlier
            .flat_map(|it| it.old_bases())
            .filter(|it| first_in(it.base).is_none())
        {
            self.remove(replaced.base);
        }
        self.trim(journal.id, first_in(journal.id), journal.own_from());
        true
    }

    /// The journal was folded: a record begins at `to`. Its base may have records from `shared_from` on.
    fn trim(&mut self, journal: JournalId, shared_from: Option<Offset>, to: Offset) {
        let follows = |outline: &Outline| outline.follows();
        if self.outlines.get(&journal).is_some_and(follows) {
            self.change(journal, |outline| outline.trim(shared_from.unwrap_or(to)));
            return;
        }
        self.remove(journal);
        let wanted = Wanted {
            from: to,
            held: Vec::new(),
            room: None,
        };
        self.wanted.insert(journal, wanted);
    }

    fn remove(&mut self, journal: JournalId) {
        self.wanted.remove(&journal);
        let removed = self.outlines.remove(&journal);
        self.entries -= removed.map_or(0, |outline| outline.count());
    }

    /// Changes an outline, and forgets the older half of it if it has become too long.
    fn change(&mut self, journal: JournalId, change: impl FnOnce(&mut Outline)) {
        let Some(outline) = self.outlines.get_mut(&journal) else {
            return;
        };
        let others = self.entries - outline.count();
        change(outline);
        if outline.count() > ENTRIES_MAX || others + outline.count() > ALL_ENTRIES_MAX {
            outline.halve();
        }
        self.entries = others + outline.count();
    }
}

impl Wanted {
    fn hold(&mut self, at: Offset, data: &Bytes) {
        self.room = self.room.and_then(|room| room.checked_sub(data.len()));
        match self.room {
            Some(_) => self.held.push((at, data.clone())),
            None => self.held.clear(),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::{
        codec::ops::{self, Op, OpRecord},
        domain::{Command, Epoch, OpenJournal, OpenWorker},
    };

    const JOURNAL: JournalId = JournalId(1);
    const BASE: JournalId = JournalId(2);

    /// A worker with two `ops` journals.
    fn state() -> State {
        let mut state = State::default();
        let mut commands = vec![Command::OpenWorker(OpenWorker {
            worker: "j/w".parse().unwrap(),
            epoch: None,
            at_unix_ms: 0,
        })];
        commands.extend(["j/w/w.journal", "j/w/.dos-fold.w.journal"].map(|journal| {
            Command::OpenJournal(OpenJournal {
                journal: journal.parse().unwrap(),
                kind: JournalKind::Ops,
                epoch: Epoch(1),
                expected: None,
                expected_writer: None,
                open_id: 0,
            })
        }));
        for (index, command) in (1..).zip(&commands) {
            state.apply(index, 0, command, &mut Vec::new()).unwrap();
        }
        state
    }

    /// A record of 5000 bytes.
    fn record() -> Bytes {
        let op = Op::WriteV {
            offset: 0,
            path: "f".into(),
            data: vec![1; 4959].into(),
        };
        let mut record = BytesMut::new();
        ops::encode(&OpRecord { tag: 1, op }, &mut record).unwrap();
        record.freeze()
    }

    fn chunk(journal: JournalId, at: u64, data: Bytes) -> Change {
        let at = Offset(at);
        Change::Chunk { journal, at, data }
    }

    fn fold(own_from: u64) -> Fold {
        Fold {
            count: 1,
            base: BASE,
            base_end: Offset(5000),
            own_from: Offset(own_from),
            cut_min: Offset(own_from),
        }
    }

    /// Tells the outlines that the journal was folded.
    fn is_folded(outlines: &Outlines, own_from: u64) {
        let state = state();
        let mut journals: Vec<_> = state.journals().cloned().collect();
        (journals[0].fold, journals[1].base_of) = (Some(fold(own_from)), Some(JOURNAL));
        let workers = state.workers().cloned();
        let state = State::from_records(state.counters(), workers, journals, [], [], []);
        outlines.follow(&state, &[JOURNAL, BASE].map(Change::Journal));
    }

    /// Where the records begin that are known.
    fn known(outlines: &Outlines, own_from: u64) -> Vec<u64> {
        let writes = outlines.writes(JOURNAL, &fold(own_from)).into_iter();
        writes.map(|write| write.record.from.0).collect()
    }

    #[test]
    fn a_journal_is_followed_from_its_beginning_and_with_its_new_one() {
        let (outlines, state) = (Outlines::default(), state());
        let appended = (0..4).map(|nth| chunk(JOURNAL, nth * 5000, record()));
        outlines.follow(&state, &appended.collect::<Vec<_>>());
        outlines.follow(&state, &[chunk(BASE, 0, record())]);
        is_folded(&outlines, 10_000);
        assert_eq!(known(&outlines, 10_000), [0, 10_000, 15_000]);
        let cut = Change::Cut {
            journal: JOURNAL,
            at: Offset(15_000),
        };
        outlines.follow(&state, &[cut, chunk(JOURNAL, 15_000, record())]);
        assert_eq!(known(&outlines, 10_000), [0, 10_000, 15_000]);
        outlines.follow(&State::default(), &[Change::Journal(JOURNAL)]);
        assert_eq!(known(&outlines, 10_000), [0]);
        assert_eq!(outlines.known().entries, 1);
    }

    #[tokio::test]
    async fn what_comes_while_a_journal_is_read_again_is_not_forgotten() {
        let (outlines, state) = (Outlines::default(), state());
        outlines.follow(&state, &[chunk(JOURNAL, 5000, record())]);
        is_folded(&outlines, 5000);
        assert!(known(&outlines, 5000).is_empty(), "it was never seen");
        let from = Offset(5000);
        assert_eq!(outlines.wanted().await, (JOURNAL, from));
        assert!(!outlines.hold(JOURNAL, Offset::ZERO));
        assert!(outlines.hold(JOURNAL, from));
        let much = vec![1; HELD_BYTES_MAX + 1].into();
        outlines.follow(&state, &[chunk(JOURNAL, 10_000, much)]);
        let read = Outline::new(from);
        let mut read = outlines.finish(JOURNAL, from, read).expect("too much came");

        assert!(outlines.hold(JOURNAL, from));
        outlines.follow(&state, &[chunk(JOURNAL, 10_000, record())]);
        read.push(from, &record());
        assert!(outlines.finish(JOURNAL, from, read).is_none());
        outlines.follow(&state, &[chunk(JOURNAL, 15_000, record())]);
        assert_eq!(known(&outlines, 5000), [5000, 10_000, 15_000]);
        outlines.clear();
        assert!(known(&outlines, 5000).is_empty());
    }

    #[test]
    fn a_journal_that_was_cut_or_folded_while_it_was_read_is_not_wanted_from_there() {
        let (outlines, state) = (Outlines::default(), state());
        let wants = |from| outlines.want(JOURNAL, Offset(from));
        is_folded(&outlines, 5000);
        assert!(wants(5000));
        is_folded(&outlines, 9000);
        assert!(!wants(5000) && wants(9000));
        let (journal, at) = (JOURNAL, Offset(9500));
        outlines.follow(&state, &[Change::Cut { journal, at }]);
        assert!(!wants(9000));
    }

    #[test]
    fn the_older_half_of_a_long_outline_goes() {
        let (outlines, state) = (Outlines::default(), state());
        let (record, most) = (record(), ENTRIES_MAX as u64);
        for nth in 0..=most {
            outlines.follow(&state, &[chunk(JOURNAL, nth * 5000, record.clone())]);
        }
        let known = known(&outlines, 0);
        assert_eq!(known.len(), ENTRIES_MAX / 2);
        assert_eq!(known.last(), Some(&(most * 5000)));
        assert_eq!(outlines.known().entries, known.len());
    }
}
