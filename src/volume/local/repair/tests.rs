//! Repairs real files with the parts that a server would send.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::{prelude::*, sample::Index};

use super::*;
use crate::{
    client::local_journal::MadeFiles,
    client::volume::resync::draft::Draft,
    codec::ops::Op,
    domain::OffsetRange,
    rules::fold::{
        Bounds,
        tests::{any_bounds, any_op, encoded, extracted, replayed},
    },
};

type Contents = BTreeMap<Bytes, Vec<u8>>;

/// Changes of the files that a volume can have.
fn any_ops(count_max: usize) -> impl Strategy<Value = Vec<Op>> {
    let in_volume = |mut op: Op| {
        let (Op::SetLength { path, .. } | Op::WriteV { path, .. } | Op::Remove { path }) = &mut op;
        *path = match &path[..] {
            b"a" => "names",
            b"a.b" => "data/2",
            b"d" => "data/20",
            _ => "data/3",
        }
        .into();
        op
    };
    prop::collection::vec(any_op().prop_map(in_volume), 0..count_max)
}

fn contents_after(ops: &[Op]) -> Contents {
    replayed(encoded(ops.to_vec())).0
}

fn copy_with(ops: &[Op]) -> tempfile::TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join(DATA_DIR)).unwrap();
    for (path, content) in contents_after(ops) {
        let path = copy.path().join(str::from_utf8(&path).unwrap());
        small_file::write_unsynced(&path, &content).unwrap();
    }
    copy
}

fn contents_of(copy: &Path) -> Contents {
    let read = |path: &'static str| Some((path.into(), fs::read(copy.join(path)).ok()?));
    let paths = ["names", "data/2", "data/20", "data/3"];
    paths.into_iter().filter_map(read).collect()
}

fn made_by(ops: &[Op]) -> MadeFiles {
    let mut made = MadeFiles::default();
    for op in ops {
        made.note(op);
    }
    made
}

fn changed_by(ops: &[Op]) -> Vec<pb::FileRange> {
    let mut changed = Ranges::default();
    for op in ops {
        changed.add_change(op);
    }
    changed.into_list()
}

fn apply(files: &mut Files, journal: &[Op], request: &pb::ReadFilesRequest, bounds: Bounds) {
    for part in extracted(&encoded(journal.to_vec()), request, bounds) {
        files.apply(part).unwrap();
    }
}

proptest! {
    #[test]
    fn a_repair_from_any_position_equals_a_restore(
        journal in any_ops(40),
        fork in any::<Index>(),
        unsent in any_ops(6),
        bounds in any_bounds(),
    ) {
        let common = &journal[..fork.index(journal.len() + 1)];
        let local = [common, &unsent].concat();
        let copy = copy_with(&local);
        let request = pb::ReadFilesRequest {
            since: Some(encoded(common.to_vec()).len() as u64),
            ranges: changed_by(&unsent),
            ..Default::default()
        };
        let mut files = Files::new(copy.path(), Some(made_by(&local)));
        // The answer comes twice when a member fails.
        for _ in 0..2 {
            apply(&mut files, &journal, &request, bounds);
            prop_assert_eq!(contents_of(copy.path()), contents_after(&journal));
            prop_assert_eq!(&files.made, &made_by(&journal));
        }
    }

    #[test]
    fn a_prefetched_repair_equals_a_restore_whatever_the_program_does_meanwhile(
        journal in any_ops(40),
        since in any::<Index>(),
        undo_log in any_ops(8),
        bounds in any_bounds(),
    ) {
        let before = &journal[..since.index(journal.len() + 1)];
        let local = [before, &undo_log].concat();
        let copy = copy_with(&local);
        let mut files = Files::new(copy.path(), Some(made_by(&local)));
        let since = Some(encoded(before.to_vec()).len() as u64);
        apply(&mut files, &journal, &pb::ReadFilesRequest { since, ..Default::default() }, bounds);
        let ranges = changed_by(&undo_log);
        apply(&mut files, &journal, &pb::ReadFilesRequest { ranges, ..Default::default() }, bounds);
        prop_assert_eq!(contents_of(copy.path()), contents_after(&journal));
        prop_assert_eq!(&files.made, &made_by(&journal));
    }

    #[test]
    fn the_changes_within_ranges_update_those_files_and_no_others(
        journal in any_ops(40),
        since in any::<Index>(),
        wanted in any_ops(2),
        bounds in any_bounds(),
    ) {
        let before = &journal[..since.index(journal.len() + 1)];
        let whole_file = |op: &Op| pb::FileRange { path: op.path().clone(), from: 0, to: u64::MAX };
        let ranges: Vec<_> = wanted.iter().map(whole_file).collect();
        let [narrowed, whole] = [Some(encoded(before.to_vec()).len() as u64), None].map(|ranges_since| {
            let copy = copy_with(before);
            let mut files = Files::new(copy.path(), Some(made_by(before)));
            let request = pb::ReadFilesRequest { ranges: ranges.clone(), ranges_since, ..Default::default() };
            apply(&mut files, &journal, &request, bounds);
            contents_of(copy.path())
        });
        prop_assert_eq!(narrowed, whole);
    }

    #[test]
    fn taking_back_what_the_program_did_meanwhile_gives_the_earlier_files_and_their_list(
        before in any_ops(20),
        later in any_ops(8),
        drafted in any::<Index>(),
    ) {
        let mut ops = before.clone();
        let mut undo_log = UndoLog::default();
        let place = |from: usize, to: usize| OffsetRange { from: Offset(from as u64), to: Offset(to as u64) };
        for op in &later {
            let undo = undo_log.undo_of(copy_with(&ops).path(), &made_by(&ops), None, op);
            undo_log.add(op, place(ops.len(), ops.len() + 1), undo);
            ops.push(op.clone());
        }
        let copy = copy_with(&ops);
        let listed = made_by(&ops[..before.len() + drafted.index(later.len() + 1)]);
        let draft = Draft::write(copy.path(), &listed.encode(&journal_name(), Offset::ZERO).unwrap());
        let mut files = Files::new(copy.path(), Some(made_by(&ops)));
        files.draft = Some((draft.unwrap(), Vec::new()));
        for part in undo_log.take_undo(place(before.len(), ops.len())).unwrap() {
            files.apply(part).unwrap();
        }
        prop_assert_eq!(contents_of(copy.path()), contents_after(&before));
        let (draft, resized) = files.draft.unwrap();
        draft.install(copy.path(), Offset(7), resized).unwrap();
        let begin = Beginning { at: Offset(7), made: made_by(&before) };
        prop_assert_eq!(Beginning::read(copy.path(), &journal_name()).unwrap(), begin);
        prop_assert!(undo_log.take_undo(place(0, 1)).is_none(), "that change was not kept");
    }

    #[test]
    fn a_repair_from_any_damage_equals_a_restore(
        journal in any_ops(40),
        kept in any::<Index>(),
        damage in any_ops(6),
        bounds in any_bounds(),
    ) {
        let copy = copy_with(&[&journal[..kept.index(journal.len() + 1)], &damage].concat());
        let mut files = Files::new(copy.path(), None);
        let hashes = pb::ReadFilesRequest { hashes: true, ..Default::default() };
        apply(&mut files, &journal, &hashes, bounds);
        files.remove_others().unwrap();
        let ranges = std::mem::take(&mut files.differing).into_list();
        apply(&mut files, &journal, &pb::ReadFilesRequest { ranges, ..Default::default() }, bounds);
        prop_assert_eq!(contents_of(copy.path()), contents_after(&journal));
        prop_assert_eq!(&files.made, &made_by(&journal));
        apply(&mut files, &journal, &hashes, bounds);
        prop_assert_eq!(files.differing.into_list(), []);
    }
}

#[test]
fn a_part_of_another_file_and_a_file_that_has_lost_its_end_are_refused() {
    let length = |path: &'static str| pb::FilePart {
        path: path.into(),
        offset: 0,
        content: Some(Content::Length(9)),
    };
    let copy = copy_with(&[]);
    let lost = Op::SetLength {
        path: "data/2".into(),
        length: 5,
    };
    let mut files = Files::new(copy.path(), Some(made_by(&[lost])));
    for path in [
        "../x",
        "/x",
        IDENTITY_FILE,
        "data/../x",
        "data/+3",
        "data/2",
    ] {
        assert!(files.apply(length(path)).is_err(), "{path}");
    }
    files.apply(length("data/3")).unwrap();
}
