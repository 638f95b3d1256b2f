//! Random histories with tiny pieces, through the replicated state and the real store. Whatever is kept must equal a plain replay.

use std::{cell::RefCell, collections::BTreeMap, sync::Arc};

use bytes::{Bytes, BytesMut};
use proptest::{
    prelude::*,
    sample::{Index, select},
    test_runner::{Config, TestRunner},
};

use super::source::Stored;
use crate::{
    codec::ops::{GroupMark, OpReader, OpenGroup},
    domain::{journal::VOLUME_JOURNAL, *},
    pb::{
        self, TrimCause, change_timeline::Change as Timeline, file_part::Content,
        tend_history as tend, tend_pieces,
    },
    rules::*,
    rules::{
        fold::{
            Bounds, Compactor, Count, Extract, Patch, Progress, Purpose, Rules, Source, Walk,
            tests::{any_bounds, any_op, encoded, replayed},
        },
        history::{History, StoredRange},
        lease::Runner,
    },
    storage::state::{self, StateBatch, StateStore},
};

#[derive(Debug, Clone)]
enum Step {
    Append(Bytes),
    /// Cuts off the last append.
    Cut,
    Bookmark,
    Fold(Method),
    Rewind(Index, Method),
    MakeState(Method),
    Trim(Index, TrimCause),
    /// Removes the oldest bookmark, and the whole states that no other needs.
    Forget,
    DropIndex(Index),
    /// Takes the files from one position to another by what differs.
    Repair([Index; 2], Method),
}

/// How a base is made.
#[derive(Debug, Clone, Copy)]
struct Method {
    /// `None`: as a whole copy, like an earlier release.
    purpose: Option<Purpose>,
    piece_bytes: u64,
    /// The pieces with these bits are given up too, which no rule would do.
    given_up: u64,
    bounds: Bounds,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let method = || {
        let purpose = prop::option::weighted(
            0.9,
            select(vec![
                Purpose::State,
                Purpose::Rewind,
                Purpose::Fold,
                Purpose::Shrink,
            ]),
        );
        (purpose, 1..1500_u64, any::<[u64; 2]>(), any_bounds()).prop_map(
            |(purpose, piece_bytes, bits, bounds)| Method {
                purpose,
                piece_bytes,
                given_up: bits[0] & bits[1],
                bounds,
            },
        )
    };
    let step = prop_oneof![
        16 => prop::collection::vec(any_op(), 1..6).prop_map(|ops| Step::Append(encoded(ops))),
        4 => select(vec![GroupMark::Begin, GroupMark::End, GroupMark::End, GroupMark::End]).prop_map(|it| Step::Append(it.encode())),
        4 => select(vec![Step::Cut, Step::Bookmark, Step::Bookmark, Step::Forget]),
        5 => method().prop_map(Step::Fold),
        1 => (any::<Index>(), method()).prop_map(|(at, method)| Step::Rewind(at, method)),
        3 => method().prop_map(Step::MakeState),
        3 => (any::<Index>(), select(vec![TrimCause::Bytes, TrimCause::Space])).prop_map(|(at, cause)| Step::Trim(at, cause)),
        1 => any::<Index>().prop_map(Step::DropIndex),
        3 => (any::<[Index; 2]>(), method()).prop_map(|(at, method)| Step::Repair(at, method)),
    ];
    prop::collection::vec(step, 20..70)
}

fn name() -> JournalRef {
    format!("j/a/{VOLUME_JOURNAL}").parse().unwrap()
}

/// What a restore takes of some records: all before a group that has no end.
fn settled(records: Bytes) -> Bytes {
    let mut reader = OpReader::new(0);
    let mut group = OpenGroup::default();
    reader.push(records.clone());
    while let Some(record) = reader.next_record().unwrap() {
        group.note(&record);
    }
    match group.0 {
        Some(at) => settled(records.slice(..usize::try_from(at.0).unwrap())),
        None => records,
    }
}

struct Run {
    state: State,
    store: Arc<dyn StateStore>,
    log_index: u64,
    /// The model: for each position, all records that lead there.
    plain: BTreeMap<Offset, Bytes>,
    chunks: Vec<StoredRange>,
    /// Bases that keep some pieces and have a patch, rewinds, whole states that were read, and chunks that were released.
    seen: [usize; 4],
}

impl Run {
    fn new(dir: &std::path::Path) -> Self {
        let mut run = Self {
            state: State::default(),
            store: state::open(dir, 8 << 20).unwrap(),
            log_index: 0,
            plain: [(Offset::ZERO, Bytes::new())].into(),
            chunks: Vec::new(),
            seen: [0; 4],
        };
        run.apply(Command::RaiseVersion(RaiseVersion {
            to: ClusterVersion::NEWEST,
            members: Vec::new(),
            skip_epochs: 0,
        }));
        run.apply(Command::ChangeLease(ChangeLease {
            worker: name().owner,
            runner: Runner::default(),
            action: pb::change_lease::Action::Acquire(0),
            epoch: None,
        }));
        run.append(&GroupMark::End.encode());
        run
    }

    fn journal(&self) -> &Journal {
        self.state.journal(&name()).unwrap()
    }

    fn history(&self) -> &History {
        self.state.history(self.journal().id).unwrap()
    }

    fn epoch(&self) -> Epoch {
        self.state.worker(&name().owner).unwrap().epoch
    }

    fn apply(&mut self, command: Command) {
        self.log_index += 1;
        let mut changes = Vec::new();
        let applied = self
            .state
            .execute(self.log_index, 0, &command, &mut changes);
        assert!(applied.is_ok(), "{command:?}: {applied:?}");
        for change in &changes {
            if let StoreChange::Chunk { journal, at, data } = change
                && !data.is_empty()
            {
                self.chunks.push(StoredRange::new(
                    *journal,
                    *at,
                    at.advance(data.len()).unwrap(),
                ));
            }
        }
        self.store
            .write(StateBatch::of(&self.state, changes, Bytes::new()))
            .unwrap();
    }

    fn tend(&mut self, step: tend::Step) {
        self.apply(Command::TendHistory(TendHistory {
            journal: self.journal().id,
            at_unix_ms: 0,
            step,
        }));
    }

    fn tend_pieces(&mut self, step: tend_pieces::Step) {
        self.apply(Command::TendPieces(TendPieces {
            journal: self.journal().id,
            step,
        }));
    }

    fn change(&mut self, change: Timeline) {
        self.apply(Command::ChangeTimeline(ChangeTimeline {
            worker: name().owner,
            at_unix_ms: 0,
            change,
        }));
    }

    fn begin(&mut self, at: Offset, rewind: Option<pb::Rewind>) {
        self.apply(Command::BeginFold(BeginFold {
            journal: name(),
            epoch: None,
            cuts: None,
            at,
            rewind,
        }));
    }

    fn append(&mut self, data: &Bytes) {
        self.apply(Command::OpenJournal(OpenJournal {
            journal: name(),
            kind: JournalKind::Ops,
            epoch: self.epoch(),
            expected: None,
            expected_writer: None,
            open_id: 0,
        }));
        let &Journal {
            id, token, tail, ..
        } = self.journal();
        let appends = vec![Append {
            journal: id,
            token,
            at: tail,
            data: data.clone(),
        }];
        self.apply(Command::Append(AppendBatch {
            appends,
            at_unix_ms: 0,
        }));
        self.plain.insert(
            self.journal().tail,
            [&self.plain[&tail][..], data].concat().into(),
        );
    }

    /// Each position that is kept, with the offset by which it is read.
    fn kept(&self) -> Vec<(Offset, Offset)> {
        let (journal, history) = (self.journal(), self.history());
        let read_by = |at: Offset| match at >= history.kept_from(journal) {
            true => Some(at),
            false => history.state_at(at.0).map(|it| Offset(it.own_from)),
        };
        self.plain
            .keys()
            .filter_map(|at| Some((*at, read_by(*at)?)))
            .collect()
    }

    fn step(&mut self, step: &Step) {
        let &Journal { tail, .. } = self.journal();
        let has_records = tail > self.journal().own_from();
        match step {
            Step::Append(data) => self.append(data),
            Step::Cut if has_records => {
                self.plain.pop_last();
                let at = *self.plain.last_key_value().unwrap().0;
                self.apply(Command::Truncate(Truncate {
                    journal: name(),
                    epoch: self.epoch(),
                    at,
                }));
            }
            Step::Fold(method) if has_records => {
                self.begin(tail, None);
                self.make(*method);
            }
            Step::Cut | Step::Fold(_) => {}
            Step::Bookmark => self.change(Timeline::AddBookmark(pb::Bookmark {
                name: format!("b{}", self.log_index),
                ..Default::default()
            })),
            Step::Rewind(at, method) => {
                let (position, offset) = *at.get(&self.kept());
                self.begin(
                    offset,
                    Some(pb::Rewind {
                        id: self.log_index,
                        ..Default::default()
                    }),
                );
                self.make(*method);
                self.plain
                    .insert(self.journal().tail, settled(self.plain[&position].clone()));
                self.seen[1] += 1;
            }
            Step::MakeState(method) => {
                let bookmark = self.history().baseless_bookmarks(self.journal()).next();
                if let Some(position) = bookmark.map(|it| it.position) {
                    self.change(Timeline::MakeState(pb::Moment {
                        position,
                        unix_ms: 0,
                    }));
                    self.make(*method);
                }
            }
            Step::Trim(at, cause) => self.tend(tend::Step::Trim(tend::Trim {
                keep_from: at.get(&self.kept()).0.0,
                now_unix_ms: 0,
                cause: (*cause).into(),
            })),
            Step::Forget => self.forget(),
            Step::Repair(at, method) => self.repair(*at, *method),
            Step::DropIndex(nth) => {
                let all = Vec::from_iter(
                    self.history()
                        .shared
                        .pieces
                        .values()
                        .map(|it| it.index.from)
                        .chain([0]),
                );
                self.tend_pieces(tend_pieces::Step::DropIndex(*nth.get(&all)));
            }
        }
    }

    fn forget(&mut self) {
        let timeline = self.history().timeline.clone();
        let bookmark = timeline
            .bookmarks
            .into_iter()
            .take(1)
            .map(Timeline::RemoveBookmark);
        for change in bookmark.chain(
            timeline
                .states
                .iter()
                .map(|it| Timeline::DropState(it.base)),
        ) {
            self.change(change);
        }
    }

    fn repair(&mut self, positions: [Index; 2], method: Method) {
        let kept_from = self.history().kept_from(self.journal());
        let kept = Vec::from_iter(self.plain.range(kept_from..).map(|(at, _)| *at));
        let [(old, mut files), (new, wanted)] = positions.map(|it| {
            let at = *it.get(&kept);
            let view = self.state.view(self.journal(), at).journal;
            let walk = self.walk(&view, at, method.piece_bytes);
            ((view, walk), replayed(settled(self.plain[&at].clone())).0)
        });
        let mut extract = Extract::new(&Default::default(), &new.1, Some(&old.1), method.bounds);
        let steps = std::iter::from_fn(|| extract.step(&mut self.stored(&new.0)).unwrap());
        let size = |bytes: u64| usize::try_from(bytes).unwrap();
        for part in steps.flatten() {
            let file = files.entry(part.path.clone()).or_default();
            let at = size(part.offset);
            match part.content.unwrap() {
                Content::Length(length) => file.resize(size(length), 0),
                Content::IsMissing(_) => drop(files.remove(&part.path)),
                Content::Data(data) => file[at..][..data.len()].copy_from_slice(&data),
                Content::Zeros(bytes) => file[at..][..size(bytes)].fill(0),
                Content::Hash(_) | Content::Record(_) | Content::Written(_) => {
                    panic!("that was not asked for")
                }
            }
        }
        assert!(files == wanted, "the repaired files differ");
    }

    fn stored(&self, view: &Journal) -> Stored {
        Stored::new(self.store.clone(), &self.state, view)
    }

    fn walk(&mut self, view: &Journal, to: Offset, piece_bytes: u64) -> Walk {
        let mut walk = Walk::new(self.state.layout(view), piece_bytes, Vec::new());
        while let Some(range) = walk.wanted(&self.history().shared, to).unwrap() {
            walk.push(self.stored(view).records(range).unwrap())
                .unwrap();
        }
        walk.close();
        for index in walk.new_indexes(&self.history().shared, view.end_cuts()) {
            self.tend_pieces(tend_pieces::Step::AddIndex(index));
        }
        assert_eq!(walk.new_indexes(&self.history().shared, 0), []);
        match walk.open_group() {
            Some(group) => self.walk(view, group, piece_bytes),
            None => walk,
        }
    }

    /// Chooses pieces, and returns the patch.
    fn patch(&mut self, view: &Journal, purpose: Purpose, method: Method) -> (Bytes, Offset) {
        let pending = self.history().pending.clone().unwrap();
        let walk = self.walk(view, pending.at, method.piece_bytes);
        let usage = Count::new(&walk.pieces())
            .step(&mut self.stored(view))
            .unwrap()
            .unwrap();
        let rules = Rules {
            purpose,
            piece_bytes: method.piece_bytes,
            copied_bytes_max: u64::MAX,
            added_bytes_max: u64::MAX,
            base_bytes_max: u64::MAX,
        };
        let chosen = usage.choose(&rules).kept;
        let pieces = walk.pieces().into_iter().map(|it| pb::Span {
            from: it.range.from.0,
            to: it.range.to.0,
        });
        let is_kept = |it: &pb::Span| {
            method.given_up >> (it.from % 64) & 1 == 0
                && chosen
                    .iter()
                    .any(|span| (span.from..span.to).contains(&it.from))
        };
        let choice = pb::BaseChoice {
            base: pending.base.0,
            source: view.fold.map_or(0, |it| it.base.0),
            position: walk.end().0,
            kept: pieces.filter(is_kept).collect(),
            ..Default::default()
        };
        self.tend_pieces(tend_pieces::Step::Choose(choice.clone()));
        // The next leader has lost all indexes, and makes pieces of another size.
        let stops = choice
            .kept
            .iter()
            .flat_map(|it| [it.from, it.to])
            .map(Offset);
        let mut other = Walk::new(self.state.layout(view), 700, stops.collect());
        while let Some(range) = other.wanted(&Default::default(), walk.end()).unwrap() {
            other
                .push(self.stored(view).records(range).unwrap())
                .unwrap();
        }
        let [made, again] = [walk, other].map(|walk| {
            let mut patch = Patch::new(&walk.pieces(), &choice, method.bounds);
            output(|| patch.step(&mut self.stored(view)).unwrap())
        });
        assert_eq!(made, again);
        self.seen[0] += usize::from(!made.0.is_empty() && !choice.kept.is_empty());
        made
    }

    fn make(&mut self, method: Method) {
        let Some(pending) = self.history().pending.clone() else {
            return;
        };
        let view = self.state.view(self.journal(), pending.at).journal;
        let (data, position) = match method.purpose {
            Some(purpose) => self.patch(&view, purpose, method),
            None => {
                let mut compactor = Compactor::new(view.padding(), pending.at, method.bounds);
                output(|| {
                    compactor
                        .step(&mut |range| self.stored(&view).records(range))
                        .unwrap()
                })
            }
        };
        let history = self.history();
        let base = pending.base.0;
        let base_end = data.len() as u64;
        let kept: u64 = history
            .shared
            .choice
            .iter()
            .flat_map(|it| &it.kept)
            .map(|it| it.to - it.from)
            .sum();
        let is_useless = pending.rewind.is_none()
            && history.timeline.making.is_none()
            && (position <= view.own_from()
                || position.0 < kept + base_end + limits::PADDING_BYTES_MIN);
        let crc32c_before = history.pending.as_ref().unwrap().crc32c;
        let crc32c = crc32c::crc32c_append(crc32c_before, &data);
        self.tend(tend::Step::Extend(tend::Extend {
            base,
            at: 0,
            data,
            crc32c_before,
            crc32c,
        }));
        assert_eq!(self.store.load().unwrap(), self.state);
        self.tend(match is_useless {
            true => tend::Step::Report(tend::Report {
                base,
                problem: String::new(),
            }),
            false => tend::Step::Finish(tend::Finish {
                base,
                base_end,
                crc32c,
                own_from: position.0,
            }),
        });
    }

    /// The base and the records that a restore reads.
    fn read(&self, at: Offset) -> Bytes {
        let view = self.state.view(self.journal(), at).journal;
        let mut records = BytesMut::new();
        for (mut from, to) in [(Offset::ZERO, view.padding().from), (view.own_from(), at)] {
            while from < to {
                for data in self
                    .stored(&view)
                    .records(OffsetRange { from, to })
                    .unwrap()
                {
                    from.0 += data.len() as u64;
                    records.extend_from_slice(&data);
                }
            }
        }
        records.freeze()
    }

    fn check(&mut self) {
        assert_eq!(self.store.load().unwrap(), self.state);
        let kept = self.kept();
        for bookmark in &self.history().timeline.bookmarks {
            assert!(
                kept.iter()
                    .any(|(position, _)| position.0 == bookmark.position)
            );
        }
        for (position, offset) in kept {
            let [found, plain] = [self.read(offset), self.plain[&position].clone()]
                .map(|it| replayed(settled(it)).0);
            assert!(found == plain, "the files at {position} differ");
            self.seen[2] += usize::from(position < self.history().kept_from(self.journal()));
        }
        let needed = self.state.needs(self.journal()).bytes;
        for chunk in self.chunks.extract_if(.., |it| !needed.overlaps(*it)) {
            assert!(
                self.store.read(chunk.holder, chunk.offsets(), 1).is_err(),
                "{chunk:?} is left"
            );
            self.seen[3] += 1;
        }
        let data = needed
            .ranges()
            .filter(|it| Some(it.holder) != self.history().shared.indexes);
        let worker = self.state.worker(&name().owner).unwrap();
        assert_eq!(
            self.state.kept_bytes(worker),
            data.map(StoredRange::bytes).sum::<u64>()
        );
    }
}

fn output(mut step: impl FnMut() -> Progress) -> (Bytes, Offset) {
    let mut made = BytesMut::new();
    loop {
        match step() {
            Progress::Scanned => {}
            Progress::Records(records) => made.extend_from_slice(&records),
            Progress::Done(at) => return (made.freeze(), at),
        }
    }
}

#[test]
fn every_kept_state_equals_a_plain_replay_and_nothing_else_is_stored() {
    let config = Config {
        cases: Config::default().cases / 4,
        failure_persistence: None,
        max_shrink_time: 20_000,
        ..Config::default()
    };
    let seen = RefCell::new([0; 4]);
    let outcome = TestRunner::new(config).run(&steps(), |steps| {
        let dir = tempfile::tempdir().unwrap();
        let mut run = Run::new(&dir.path().join("state"));
        for step in &steps {
            run.step(step);
            if !matches!(step, Step::Append(_)) {
                run.check();
            }
        }
        let verify = |run: &Run, image| {
            run.store.snapshot(&dir.path().join(image)).unwrap();
            run.store.verify(&dir.path().join(image)).unwrap();
        };
        verify(&run, "kept");
        run.apply(Command::deleting(name()));
        assert_eq!(run.state.journals().count(), 0);
        verify(&run, "deleted");
        seen.replace_with(|seen| std::array::from_fn(|at| seen[at] + run.seen[at]));
        Ok(())
    });
    outcome.unwrap_or_else(|failure| panic!("{failure}"));
    assert!(seen.borrow().iter().all(|times| *times > 20), "{seen:?}");
}
