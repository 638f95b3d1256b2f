#![allow(clippy::indexing_slicing, reason = "a test may panic")]

use std::collections::BTreeMap;

use bytes::BytesMut;
use proptest::prelude::*;

use super::*;
use crate::{
    codec::ops::{GroupMark, Op, OpReader, OpRecord, Record, encode, padding},
    domain::{FencingToken, JournalId, JournalKind, WorkerId, Writer},
    rules::{Journal, State, journal::Fold},
};

/// Folds a journal that reads as `whole`, in reads of `read_bytes`. Returns the base, and how far it reaches.
pub(crate) fn fold_whole(
    journal: &Journal,
    whole: &Bytes,
    to: Offset,
    bounds: Bounds,
    read_bytes: usize,
) -> Result<(Bytes, Offset), Unfoldable> {
    let (mut folder, mut made) = (
        Compactor::new(journal.padding(), to, bounds),
        BytesMut::new(),
    );
    loop {
        match folder.step(&mut reader(whole, read_bytes))? {
            Progress::Scanned => {}
            Progress::Records(records) => made.extend_from_slice(&records),
            Progress::Done(at) => return Ok((made.freeze(), at)),
        }
    }
}

fn reader(whole: &Bytes, most: usize) -> impl FnMut(OffsetRange) -> Result<Vec<Bytes>, Unfoldable> {
    move |range| {
        let [from, to] = [range.from, range.to].map(|at| usize::try_from(at.0).unwrap());
        assert!(from < to, "nothing is asked for");
        Ok(vec![whole.slice(from..to.min(from.saturating_add(most)))])
    }
}

type Files = BTreeMap<Bytes, Vec<u8>>;

fn journal(fold: Option<Fold>) -> Journal {
    Journal {
        first: Offset::ZERO,
        once_covered: Offset::ZERO,
        confirmed_cuts: crate::pb::ConfirmedCuts::default(),
        id: JournalId(1),
        owner: WorkerId(1),
        name: "worker.journal".parse().unwrap(),
        kind: JournalKind::Ops,
        token: FencingToken::default(),
        writer_from: Offset::ZERO,
        writer_open: false,
        open_id: 0,
        opened_after: Writer(0),
        tail: Offset::ZERO,
        cuts: 0,
        scan: None,
        fold,
        base_of: None,
    }
}

pub(crate) fn encoded(ops: impl IntoIterator<Item = Op>) -> Bytes {
    let mut records = BytesMut::new();
    for op in ops {
        encode(&OpRecord { tag: 0, op }, &mut records).unwrap();
    }
    records.freeze()
}

fn write(path: &'static str, offset: u64, data: impl Into<Bytes>) -> Op {
    let (path, data) = (path.into(), data.into());
    Op::WriteV { offset, path, data }
}

fn end(records: &[u8]) -> Offset {
    Offset(records.len() as u64)
}

/// The files that the whole records of a journal make, and where those end.
pub(crate) fn replayed(records: Bytes) -> (Files, Offset) {
    let (mut files, mut reader) = (Files::new(), OpReader::new(0));
    let place = |offset: u64| usize::try_from(offset).unwrap();
    reader.push(records);
    while let Some(raw) = reader.next_raw().unwrap() {
        let Record::Op { record, .. } = raw.interpret().unwrap() else {
            continue;
        };
        let file = files.entry(record.op.path().clone()).or_default();
        match record.op {
            Op::SetLength { length, .. } => file.resize(place(length), 0),
            Op::WriteV { data, .. } if data.is_empty() => {}
            Op::WriteV { offset, data, .. } => {
                let range = place(offset)..place(offset) + data.len();
                file.resize(file.len().max(range.end), 0);
                file[range].copy_from_slice(&data);
            }
            Op::Remove { path } => drop(files.remove(&path)),
        }
    }
    (files, Offset(reader.offset()))
}

fn folded(whole: &Bytes) -> Result<(Bytes, Offset), Unfoldable> {
    fold_whole(&journal(None), whole, end(whole), Bounds::DEFAULT, 100)
}

pub(crate) fn any_op() -> impl Strategy<Value = Op> {
    let path = || prop::sample::select(vec!["a", "a.b", "b/c", "d"]);
    let data = (any::<bool>(), prop::collection::vec(any::<u8>(), 0..300));
    let data = data.prop_map(|(is_zero, data)| {
        if is_zero {
            vec![0; 20 * data.len()]
        } else {
            data
        }
    });
    prop_oneof![
        8 => (path(), 0..3000_u64, data).prop_map(|(path, offset, data)| write(path, offset, data)),
        2 => (path(), 0..4000_u64).prop_map(|(path, length)| Op::SetLength { path: path.into(), length }),
        1 => path().prop_map(|path| Op::Remove { path: path.into() }),
    ]
}

fn any_journal() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any_op(), 0..60).prop_map(encoded)
}

/// Small ones make a fold take many passes and windows.
pub(crate) fn any_bounds() -> impl Strategy<Value = Bounds> {
    (1..60_usize, 1..3000_usize).prop_map(|(ranges, window_bytes)| Bounds {
        ranges,
        window_bytes,
    })
}

proptest! {
    #[test]
    fn a_fold_makes_the_files_of_the_last_whole_record_however_it_is_read(
        whole in any_journal(),
        to in any::<prop::sample::Index>(),
        bounds in any_bounds(),
        read_bytes in 16..2000_usize,
    ) {
        let part = whole.slice(..to.index(whole.len() + 1));
        let fold = |most| fold_whole(&journal(None), &whole, end(&part), bounds, most).unwrap();
        let (base, at) = fold(read_bytes);
        prop_assert_eq!(fold(usize::MAX), (base.clone(), at));
        prop_assert_eq!((replayed(base).0, at), replayed(part));
    }

    #[test]
    fn a_folded_journal_is_folded_again(
        first in any_journal(),
        second in any_journal(),
        bounds in any_bounds(),
    ) {
        let (base, _) = folded(&first).unwrap();
        let gap = OffsetRange { from: end(&base), to: Offset(end(&base).0 + 5000) };
        let journal = journal(Some(Fold {
            count: 1,
            base: JournalId(2),
            base_end: gap.from,
            own_from: gap.to,
            cut_min: gap.to,
        }));
        let whole = Bytes::from([base, padding(gap, gap), second.clone()].concat());
        let (again, at) = fold_whole(&journal, &whole, end(&whole), bounds, 500).unwrap();
        prop_assert_eq!(at, end(&whole));
        prop_assert_eq!(replayed(again).0, replayed([first, second].concat().into()).0);
    }
}

#[test]
fn what_is_overwritten_removed_or_zero_takes_no_room() {
    let pages = (0..100).map(|nth| write("pages", nth % 4 * 4096, vec![7; 4096]));
    let others = [
        write("gone", 0, vec![1; 50_000]),
        Op::Remove {
            path: "gone".into(),
        },
        write("zeros", 1 << 40, vec![0; 50_000]),
    ];
    let (base, _) = folded(&encoded(pages.chain(others))).unwrap();
    assert!(base.len() < 4 * 4096 + 200, "{}", base.len());
}

#[test]
fn a_group_counts_only_when_it_has_ended() {
    let (before, within) = (
        encoded([write("a", 0, "old")]),
        encoded([write("a", 0, "new")]),
    );
    let open = [before.clone(), GroupMark::Begin.encode(), within.clone()].concat();
    let (base, at) = folded(&open.clone().into()).unwrap();
    assert_eq!((replayed(base).0, at), replayed(before));
    let whole = Bytes::from([open.into(), GroupMark::End.encode()].concat());
    let (base, at) = folded(&whole).unwrap();
    assert_eq!((replayed(base).0, at), (replayed(within).0, end(&whole)));
}

#[test]
fn the_spellings_of_a_path_are_one_file() {
    let whole = encoded([write("a/b", 0, "xxx"), write("./a//b", 1, "y")]);
    let files = replayed(folded(&whole).unwrap().0).0;
    assert_eq!(files, [("a/b".into(), b"xyx".to_vec())].into());
}

#[test]
fn a_record_that_is_not_understood_stops_the_fold() {
    let good = encoded([write("a", 0, "x")]);
    let after_good = |more: &[u8]| folded(&[&good, more].concat().into()).unwrap_err();
    for path in ["/etc/a", "a/../b", "a/", "", "a\0"] {
        let outside = after_good(&encoded([write(path, 0, "x")]));
        assert_eq!(outside, Unfoldable::Outside(end(&good).0), "{path}");
    }
    let mut newer = good.to_vec();
    newer[5] = 9; // its operation
    assert_eq!(after_good(&newer), Unfoldable::Unknown(end(&good).0));
    assert!(matches!(after_good(&[0; 20]), Unfoldable::Malformed(_)));
}

/// A journal whose indexes are all in memory.
struct Whole(Bytes);

impl Source for Whole {
    type Error = Unfoldable;

    fn records(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Unfoldable> {
        reader(&self.0, usize::MAX)(range)
    }

    fn indexes(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Unfoldable> {
        panic!("no index is stored at {range:?}")
    }
}

/// All that a server would send of the files at a journal's end. Pieces have a few records each.
pub(crate) fn extracted(
    whole: &Bytes,
    request: &crate::pb::ReadFilesRequest,
    bounds: Bounds,
) -> Vec<crate::pb::FilePart> {
    let walk_to = |to: u64| {
        let mut walk = Walk::new(State::default().layout(&journal(None)), 700, Vec::new());
        walk.push(vec![whole.slice(..usize::try_from(to).unwrap())])
            .unwrap();
        walk
    };
    let old = request.since.or(request.ranges_since).map(walk_to);
    let mut extract = Extract::new(request, &walk_to(end(whole).0), old.as_ref(), bounds);
    let steps = std::iter::from_fn(|| extract.step(&mut Whole(whole.clone())).unwrap());
    steps.flatten().collect()
}

/// A journal that counts the bytes that are read of it.
struct Metered(Whole, u64);

impl Source for Metered {
    type Error = Unfoldable;

    fn records(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Unfoldable> {
        self.1 += range.bytes();
        self.0.records(range)
    }

    fn indexes(&mut self, range: OffsetRange) -> Result<Vec<Bytes>, Unfoldable> {
        self.0.indexes(range)
    }
}

#[test]
fn hashes_read_a_journal_once_however_few_of_its_ranges_fit_into_memory() {
    for pages in [1000_u64, 4000] {
        // The pages are written in a scattered order.
        let whole = encoded(Vec::from_iter((0..pages).map(|nth| Op::WriteV {
            path: "table".into(),
            offset: nth * 37 % pages * 512,
            data: vec![1; 512].into(),
        })));
        let layout = State::default().layout(&journal(None));
        let mut walk = Walk::new(layout, 16 << 10, Vec::new());
        walk.push(vec![whole.clone()]).unwrap();

        let request = crate::pb::ReadFilesRequest {
            hashes: true,
            ..Default::default()
        };
        let bounds = Bounds {
            ranges: 128,
            ..Bounds::PATCH
        };
        let mut extract = Extract::new(&request, &walk, None, bounds);
        let mut source = Metered(Whole(whole.clone()), 0);
        let parts = std::iter::from_fn(|| extract.step(&mut source).unwrap()).flatten();
        let hashed_bytes = parts.map(|part| match part.content {
            Some(crate::pb::file_part::Content::Hash(hash)) => u64::from(hash.length),
            _ => 0,
        });

        assert_eq!(hashed_bytes.sum::<u64>(), pages * 512);
        assert!(source.1 <= whole.len() as u64, "{pages}: {}", source.1);
    }
}

/// A slot in a volume's table of names.
fn name_slot(parent: u64, inode: u64, name: &str) -> Vec<u8> {
    let numbers = [parent, inode, 1].map(u64::to_be_bytes);
    let body = [numbers.as_flattened(), name.as_bytes()].concat();
    let length = u16::try_from(body.len()).unwrap().to_be_bytes();
    [&crc32c::crc32c(&body).to_be_bytes()[..], &length, &body].concat()
}

#[test]
fn a_name_selects_its_files_or_else_all() {
    let included = |writes: &[(u64, &[u8])]| {
        let mut sought = Sought::new("f".into());
        for (offset, data) in writes {
            sought.note(&write("names", *offset, data.to_vec()));
        }
        ["data/2", "data/3", "inodes"].map(|it| sought.includes(it.as_bytes()))
    };
    let (named, other, below) = (
        name_slot(1, 2, "f"),
        name_slot(1, 3, "g"),
        name_slot(2, 3, "g"),
    );
    let both = [&other[..], &vec![0; 512 - other.len()], &named].concat();
    let (one, all) = ([true, false, false], [true, true, false]);

    assert_eq!(included(&[(0, &other), (512, &[0; 6])]), [false; 3]);
    assert_eq!(included(&[(0, &both)]), one);
    assert_eq!(included(&[(10, &both[10..])]), one);
    assert_eq!(included(&[(0, &named), (512, &below)]), all);
    assert_eq!(included(&[(0, &below), (512, &named)]), all);
    assert_eq!(included(&[(0, &named[..20]), (20, &named[20..])]), all);

    // A host leaves out the first and the last bytes that the slot has already.
    let mut earlier = (0..).map(|nth| name_slot(1, 2, &format!("{nth}")));
    let earlier = earlier.find(|it| it[0] == named[0]).unwrap();
    assert_eq!(included(&[(0, &earlier), (1, &named[1..])]), one);
    assert_eq!(included(&[(1, &named[1..])]), all);
    let moved = name_slot(1, 3, "f");
    assert_eq!(included(&[(0, &moved), (0, &named[..22])]), all);
}

#[test]
fn of_a_long_write_only_the_pieces_are_read_in_which_a_second_or_a_version_begins() {
    use crate::{
        pb::file_part::Content,
        rules::history::{Mark, Marks},
    };

    let pages = || (0..300).map(|nth| write("data/2", nth % 7 * 1000, vec![1; 1000]));
    let emptied = Op::SetLength {
        path: "data/2".into(),
        length: 0,
    };
    let named = write("names", 0, name_slot(1, 2, "f"));
    let ops = [named]
        .into_iter()
        .chain(pages())
        .chain([emptied])
        .chain(pages());
    let whole = encoded(ops.chain([write("data/3", 0, "other")]));
    let mut marks = Marks::default();
    for (number, offset) in [(1, 100_000), (2, 400_000), (3, end(&whole).0)] {
        marks.push(Mark {
            number,
            unix_ms: number * 1000,
            offset: Offset(offset),
        });
    }

    // The beginning, the end and the time of the writes of each second and version; and the bytes that were read.
    let told = |piece_bytes| {
        let mut walk = Walk::new(
            State::default().layout(&journal(None)),
            piece_bytes,
            Vec::new(),
        );
        walk.push(vec![whole.clone()]).unwrap();
        let writes = Writes::new(Sought::new("f".into()), Offset::ZERO, marks.clone());
        let mut excerpt = Excerpt::new(&walk, "names".into(), Some(writes));
        let (mut source, mut told) = (Metered(Whole(whole.clone()), 0), Vec::new());
        for part in std::iter::from_fn(|| excerpt.step(&mut source).unwrap()).flatten() {
            let Some(Content::Written(it)) = part.content else {
                continue;
            };
            match told.last_mut() {
                Some((_, end, unix_ms)) if *unix_ms == it.unix_ms && !it.is_emptied => {
                    *end = it.end
                }
                _ => told.push((part.offset, it.end, it.unix_ms)),
            }
        }
        (told, source.1)
    };
    let ((by_records, _), (by_indexes, read_bytes)) = (told(u64::MAX), told(10_000));
    assert_eq!(by_records.len(), 4);
    assert_eq!(by_indexes, by_records);
    assert!(read_bytes < 50_000, "{read_bytes}");
}

/// Counts a journal with one piece for each list of changes, unless its index is too long for that.
fn counted(pieces: impl IntoIterator<Item = Vec<Op>>) -> Usage {
    let mut walk = Walk::new(
        State::default().layout(&journal(None)),
        u64::MAX,
        Vec::new(),
    );
    for ops in pieces {
        walk.push(vec![encoded(ops)]).unwrap();
        walk.close();
    }
    let mut count = Count::new(&walk.pieces());
    std::iter::repeat_with(|| count.step(&mut Whole(Bytes::new())).unwrap())
        .flatten()
        .next()
        .unwrap()
}

/// An index with each kind of entry.
pub(crate) fn sample_index() -> Bytes {
    let mut walk = Walk::new(
        State::default().layout(&journal(None)),
        u64::MAX,
        Vec::new(),
    );
    let cut = Op::SetLength {
        path: "b".into(),
        length: 3,
    };
    walk.push(vec![encoded([
        write("a", 300, "xy"),
        write("a", 1, "z"),
        cut,
        Op::Remove { path: "c".into() },
    ])])
    .unwrap();
    walk.close();
    walk.new_indexes(&Default::default(), 0).remove(0).index
}

/// The numbers of the pieces that a base keeps.
fn kept(usage: &Usage, purpose: Purpose) -> Vec<usize> {
    let rules = Rules {
        purpose,
        piece_bytes: 100_000,
        copied_bytes_max: u64::MAX,
        added_bytes_max: u64::MAX,
        base_bytes_max: u64::MAX,
    };
    let kept = usage.choose(&rules).kept;
    let is_kept = |nth: &usize| {
        kept.iter()
            .any(|it| (it.from..it.to).contains(&usage.pieces[*nth].range.from.0))
    };
    (0..usage.pieces.len()).filter(is_kept).collect()
}

#[test]
fn a_base_copies_only_to_free_the_space_around() {
    let filled = |path, kb: usize| write(path, 0, vec![1; kb * 1000]);
    let usage = counted([
        vec![filled("cold", 1000)],
        vec![filled("all overwritten", 100)],
        vec![filled("mostly overwritten", 100)],
        vec![filled("half overwritten", 300)],
        vec![filled("stays", 70), filled("removed", 30)],
        vec![
            filled("all overwritten", 100),
            filled("mostly overwritten", 75),
            filled("half overwritten", 150),
            Op::Remove {
                path: "removed".into(),
            },
            write("sparse", 1 << 40, vec![1; 1000]),
        ],
    ]);
    assert_eq!(usage.files_bytes / 1000, 1571);
    assert_eq!(kept(&usage, Purpose::State), [0, 2, 3, 4, 5]);
    assert_eq!(kept(&usage, Purpose::Rewind), [0, 2, 3, 5]);
    assert_eq!(kept(&usage, Purpose::Fold), [0, 3, 5]);
    assert_eq!(kept(&usage, Purpose::Shrink), [0, 5]);
}

#[test]
fn pinned_pieces_are_copied_only_within_their_budget() {
    let filled = |path, kb: usize| write(path, 0, vec![1; kb * 1000]);
    let first = ["a", "b", "c", "d", "e"].map(|path| vec![filled(path, 100)]);
    let again = [("a", 100), ("b", 80), ("c", 70), ("d", 70), ("e", 5)];
    let again = again.map(|(path, kb)| filled(path, kb)).to_vec();
    let mut usage = counted(first.into_iter().chain([again]));
    for piece in &mut usage.pieces[..3] {
        piece.pinned_bytes = piece.range.bytes();
    }

    // The waste that must stay in b and c is no reason to copy the nearly full e.
    for (added_bytes_max, copied_kb, added_kb) in [(0, 30, 0), (25_000, 50, 20), (u64::MAX, 80, 50)]
    {
        let choice = usage.choose(&Rules {
            purpose: Purpose::Shrink,
            piece_bytes: 100_000,
            copied_bytes_max: u64::MAX,
            added_bytes_max,
            base_bytes_max: u64::MAX,
        });
        assert_eq!(choice.copied_bytes / 1000, copied_kb);
        assert_eq!(choice.added_bytes / 1000, added_kb);
    }
}

#[test]
fn one_step_copies_a_sixteenth_of_the_files() {
    let halves =
        |nth: u64| [nth * 2000, nth * 2000 + 1000].map(|at| write("db", at, vec![1; 1000]));
    let whole = (0..400).map(|nth| halves(nth).to_vec());
    let usage = counted(whole.chain((0..400).map(|nth| halves(nth)[..1].to_vec())));
    let rules = Rules {
        purpose: Purpose::Fold,
        piece_bytes: 2000,
        copied_bytes_max: u64::MAX,
        added_bytes_max: u64::MAX,
        base_bytes_max: u64::MAX,
    };
    let step_bytes = usage.files_bytes / 16;
    assert!(usage.choose(&rules).copied_bytes > 2 * step_bytes);
    let step = usage.choose(&rules.for_one_step(usage.files_bytes));
    assert!((step_bytes - 2000..=step_bytes).contains(&step.copied_bytes));
}

#[test]
fn no_base_has_a_path_as_a_file_and_as_a_directory() {
    for (gone, stays) in [("a", "a/b"), ("a/b", "a")] {
        let usage = counted([
            vec![write(gone, 0, "x"), write("a.cold", 0, vec![1; 9000])],
            vec![Op::Remove { path: gone.into() }],
            vec![write(stays, 0, "x")],
        ]);
        assert_eq!(kept(&usage, Purpose::State), [2]);
    }
}

fn counts_files(thousands: u64) {
    let file = |number| Op::WriteV {
        offset: 0,
        path: format!("data/{number:08}").into(),
        data: "1234".into(),
    };
    let usage =
        counted((0..thousands / 4).map(|nth| (nth * 4000..(nth + 1) * 4000).map(file).collect()));
    assert_eq!(usage.files_bytes, thousands * 1000 * (2 * 53 + 4));
}

#[test]
fn a_count_forgets_no_file() {
    counts_files(800);
}

#[test]
#[ignore = "it takes minutes; make disk-bench runs it"]
fn the_most_files_of_a_volume_are_counted() {
    counts_files(16_780);
}
