//! Random changes of a volume, on a disk that refuses some writes, beside the same changes of a plain directory.

#![expect(clippy::disallowed_methods, reason = "the model is a real directory")]

use std::{collections::BTreeMap, ffi::OsStr, fs, os::unix::fs::MetadataExt, path::PathBuf};

use bytes::Bytes;
use proptest::prelude::*;
use rustix::fs::{CWD, RenameFlags, XattrFlags, renameat_with, setxattr};

use super::*;
use crate::{
    client::volume::format::ROOT,
    client::{
        replay::{PathMap, Replayer},
        volume::format::{Content, Xattrs, export},
    },
    codec::ops::{Op, OpRecord},
    env::sync::Mutex,
};

#[derive(Default)]
struct Recorded {
    ops: Mutex<Vec<Op>>,
    /// How many more writes the disk takes.
    room: Mutex<usize>,
}

impl Journal for Recorded {
    fn record(&self, op: Op, apply: &dyn Fn() -> io::Result<usize>) -> io::Result<usize> {
        let mut room = self.room.lock();
        *room = room.checked_sub(1).ok_or(Errno::NOSPC)?;
        self.ops.lock().push(op);
        apply()
    }
}

/// Each path; of a file, with its number of links, its content and its attribute.
type Picture = BTreeMap<PathBuf, Option<(u64, Vec<u8>, [u8; 3])>>;

const ATTRIBUTE: &str = "user.a";

fn picture(top: &Path) -> Picture {
    let (mut found, mut left) = (Picture::new(), vec![top.to_owned()]);
    while let Some(path) = left.pop() {
        left.extend(
            fs::read_dir(&path)
                .into_iter()
                .flatten()
                .map(|entry| entry.unwrap().path()),
        );
        let mut value = [0; 3];
        rustix::fs::getxattr(&path, ATTRIBUTE, &mut value).ok();
        let file = fs::read(&path)
            .ok()
            .map(|content| (path.metadata().unwrap().nlink(), content, value));
        found.insert(path.strip_prefix(top).unwrap().to_owned(), file);
    }
    found
}

fn exported(volume: &Path) -> Picture {
    let to = tempfile::tempdir().unwrap();
    export(volume, to.path(), Content::Copy, &[]).unwrap();
    picture(to.path())
}

fn inode(mode: u32) -> Inode {
    Inode::new(mode, now())
}

fn xattrs(value: &str) -> Xattrs {
    let mut xattrs = Xattrs::default();
    xattrs
        .set(ATTRIBUTE.as_bytes(), value.as_bytes(), &mut 0)
        .unwrap();
    xattrs
}

fn entry<'a>(volume: &mut Volume<Recorded>, path: &'a str) -> io::Result<(usize, &'a OsStr)> {
    Ok(match path.split_once('/') {
        Some((directory, name)) => (volume.lookup(ROOT, directory.as_ref())?, name.as_ref()),
        None => (ROOT, path.as_ref()),
    })
}

/// Changes the volume, and if it agrees the model.
fn change(
    volume: &mut Volume<Recorded>,
    model: &Path,
    kind: u8,
    one: usize,
    other: usize,
) -> io::Result<()> {
    let paths: &[_] = if matches!(kind, 0..3 | 10) {
        &["d", "e"]
    } else {
        &["a", "b", "d/a", "e/a"]
    };
    let (one, other) = (paths[one % paths.len()], paths[other % paths.len()]);
    let ((parent, name), path) = (entry(volume, one)?, model.join(one));
    let done = match (kind, volume.lookup(parent, name)) {
        (0..3 | 10, Err(_)) => volume
            .create(parent, name, inode(0o40_755), &[])
            .map(|_| fs::create_dir(path)),
        (_, Err(_)) => volume
            .create(parent, name, inode(0o100_644), &[])
            .map(|_| fs::write(path, "")),
        (0, _) => volume.unlink(parent, name).map(|()| fs::remove_dir(path)),
        (1..5, _) => {
            let to = entry(volume, other)?;
            volume
                .rename((parent, name), to, true)
                .map(|()| fs::rename(path, model.join(other)))
        }
        (5, _) => volume.unlink(parent, name).map(|()| fs::remove_file(path)),
        (6, Ok(number)) => {
            let (parent, name) = entry(volume, other)?;
            volume
                .link(number, parent, name)
                .map(|()| fs::hard_link(path, model.join(other)))
        }
        (7, Ok(number)) => volume.set_len(number, 0).map(|()| fs::write(path, "")),
        (10..13, _) => {
            let to = entry(volume, other)?;
            volume.exchange((parent, name), to)?;
            Ok(
                renameat_with(CWD, path, CWD, model.join(other), RenameFlags::EXCHANGE)
                    .map_err(Into::into),
            )
        }
        (13.., Ok(number)) => {
            volume.set_inode_with(number, volume.inode(number)?, xattrs(other))?;
            Ok(
                setxattr(path, ATTRIBUTE, other.as_bytes(), XattrFlags::empty())
                    .map_err(Into::into),
            )
        }
        (_, Ok(number)) => {
            let old = fs::read_to_string(&path).unwrap();
            volume
                .write(number, old.len() as u64, other.as_bytes())
                .map(|_| fs::write(path, old + other))
        }
    };
    done.map(Result::unwrap)
}

/// Refreshes a tree, which must then equal one that is read as a whole.
fn refreshed(tree: Tree, directory: &Path) -> Tree {
    let tree = tree.refresh(directory).unwrap();
    let whole = Tree::load(directory).unwrap();
    assert_eq!((&tree.inodes, &tree.names), (&whole.inodes, &whole.names));
    assert!(tree.entries().eq(whole.entries()));
    let derived = |it: &Tree| {
        let links = (0..it.inodes.len()).map(|number| it.links(number));
        let links: Vec<_> = links.map(|it| (it.names, it.subdirectories)).collect();
        let sets = [&it.replaced, &it.free_inodes, &it.free_names].map(Clone::clone);
        (links, sets, Vec::from_iter(it.nameless()))
    };
    assert_eq!(derived(&tree), derived(&whole));
    tree
}

/// An empty volume on a disk that takes so many more writes.
fn created(directory: &Path, room: usize) -> (Volume<Recorded>, Arc<Recorded>) {
    let journal = Arc::new(Recorded {
        room: Mutex::new(2 + room),
        ..Recorded::default()
    });
    let mut volume = Volume::load(directory, journal.clone(), Tree::default()).unwrap();
    volume.set_inode(ROOT, inode(0o40_755)).unwrap();
    volume.finish_creation("").unwrap();
    (volume, journal)
}

#[test]
fn a_tree_in_memory_shows_that_the_disk_has_lost_a_slot() {
    let live = tempfile::tempdir().unwrap();
    let (_, tree) = created(live.path(), 0).0.unload();
    tree.checker(live.path().into(), None)().unwrap();
    fs::write(live.path().join(Inode::FILE), [0; 2 * Inode::BYTES]).unwrap();
    assert!(tree.checker(live.path().into(), None)().is_err());
}

#[test]
fn files_share_a_set_of_attributes_which_goes_with_the_last_of_them() {
    let live = tempfile::tempdir().unwrap();
    let (mut volume, _) = created(live.path(), 99);
    let format = || fs::read_to_string(live.path().join(FORMAT_FILE)).unwrap();
    let sets = || fs::read_dir(live.path().join("data")).unwrap().count();
    assert_eq!(format(), "dos-cluster store 1\n");
    for name in ["a", "b"] {
        volume
            .create_with(ROOT, name.as_ref(), inode(0o100_644), &[], xattrs("x"))
            .unwrap();
    }
    assert_eq!(format(), "dos-cluster store 2\n");
    for name in ["a", "b"] {
        assert_eq!(sets(), 1);
        volume.unlink(ROOT, name.as_ref()).unwrap();
    }
    assert_eq!(sets(), 0);
    assert_eq!(
        Tree::load(live.path())
            .unwrap()
            .inodes
            .iter()
            .flatten()
            .count(),
        1
    );

    let forged = Inode {
        xattrs: 1,
        ..inode(0o100_644)
    };
    volume.create(ROOT, "c".as_ref(), forged, &[]).unwrap();
    assert!(Tree::load(live.path()).is_err(), "a directory is no set");
}

#[test]
fn at_the_limit_attributes_shrink_only_if_that_frees_their_old_set() {
    let live = tempfile::tempdir().unwrap();
    let (mut volume, _) = created(live.path(), 99);
    let file = inode(0o100_644);
    let [a, _] = ["a", "b"].map(|it| {
        volume
            .create_with(ROOT, it.as_ref(), file, &[], xattrs("long"))
            .unwrap()
    });
    volume.limit(Arc::new(SizeLimit::new(4096))).unwrap();
    assert!(volume.set_inode_with(a, file, xattrs("x")).is_err());
    volume.unlink(ROOT, "b".as_ref()).unwrap();
    volume.set_inode_with(a, file, xattrs("x")).unwrap();
}

#[test]
fn the_journal_gets_neither_zeros_that_extend_a_file_nor_what_a_page_had_before() {
    let live = tempfile::tempdir().unwrap();
    let (mut volume, journal) = created(live.path(), 9);
    let number = volume
        .create(ROOT, "log".as_ref(), inode(0o100_644), &[])
        .unwrap();
    let path = Bytes::from(data_path(number));
    let mut recorded = |at, data: &[u8]| {
        assert_eq!(volume.write(number, at, data).unwrap(), data.len());
        journal.ops.lock().pop().unwrap()
    };
    let write = |offset, data: &[u8]| Op::WriteV {
        offset,
        path: path.clone(),
        data: Bytes::copy_from_slice(data),
    };
    let mut page = [0; 8192];
    assert_eq!(
        recorded(8192, &page),
        Op::SetLength {
            path: path.clone(),
            length: 16384
        }
    );
    page[..3].copy_from_slice(b"one");
    assert_eq!(recorded(8192, &page), write(8192, &page));
    page[3..6].copy_from_slice(b"two");
    assert_eq!(recorded(8192, &page), write(8195, b"two"));
    assert_eq!(
        recorded(8196, &[0; 8192]),
        write(8196, &[0; 8192]),
        "zeros over data"
    );
    assert_eq!(recorded(20_000, &page), write(20_000, &page));
    assert!(volume.stat(number).unwrap().blocks >= 2 * 8192 / 512);
}

#[test]
fn a_removed_file_counts_against_the_limit_until_it_is_closed_and_not_until_it_is_forgotten() {
    for is_open in [false, true] {
        let live = tempfile::tempdir().unwrap();
        let (mut volume, _) = created(live.path(), 99);
        volume.limit(Arc::new(SizeLimit::new(64 << 10))).unwrap();
        let create =
            |volume: &mut Volume<_>| volume.create(ROOT, "f".as_ref(), inode(0o100_644), &[]);
        let number = create(&mut volume).unwrap();
        volume.hold(number).unwrap();
        assert!(volume.write(number, 0, &vec![1; 64 << 10]).unwrap() < 64 << 10);
        if is_open {
            volume.open(number);
        }
        volume.unlink(ROOT, "f".as_ref()).unwrap();
        if is_open {
            assert_eq!(
                create(&mut volume).unwrap_err().kind(),
                io::ErrorKind::StorageFull
            );
            volume.close(number);
        }
        assert_ne!(create(&mut volume).unwrap(), number);
    }
}

#[test]
fn a_removed_file_that_the_kernel_has_not_forgotten_is_freed_at_the_end() {
    let live = tempfile::tempdir().unwrap();
    let (mut volume, _) = created(live.path(), 99);
    let [kept, removed] = ["kept", "removed"].map(|name| {
        let number = volume
            .create(ROOT, name.as_ref(), inode(0o100_644), &[])
            .unwrap();
        volume.hold(number).unwrap();
        volume.write(number, 0, b"data").unwrap();
        live.path().join(data_path(number))
    });
    volume.unlink(ROOT, "removed".as_ref()).unwrap();
    volume.tidy().unwrap();
    assert!(removed.exists());

    volume.forget_removed();

    assert!(kept.exists() && !removed.exists());
}

#[test]
fn a_change_of_names_is_taken_back_by_one_write_whatever_came_in_between() {
    let at = |name: &str| (ROOT, name.into());
    let rename = |to: &str, replaced| Undo::Rename {
        inode: 2,
        from: at("a"),
        to: at(to),
        replaced,
    };
    let (inode_of_a, entry) = (2, at("a"));
    let undos = [
        rename("b", Some(3)),
        rename("c", None),
        rename("exchanged", Some(4)),
        Undo::Unlink {
            inode: inode_of_a,
            entry,
        },
        Undo::Link {
            inode: inode_of_a,
            entry: at("c"),
        },
    ];
    for (undo, is_tidied) in undos.iter().flat_map(|it| [(it, false), (it, true)]) {
        let [live, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (mut volume, journal) = created(live.path(), 99);
        for name in ["a", "b", "exchanged"] {
            let number = volume.create(ROOT, name.as_ref(), inode(0o100_644), &[]);
            let number = volume.hold(number.unwrap()).unwrap().number;
            volume.write(number, 0, name.as_bytes()).unwrap();
        }
        let before = exported(live.path());
        match undo {
            Undo::Rename { from, to, .. } if to.1 == "exchanged" => {
                volume.exchange((ROOT, &from.1), (ROOT, &to.1))
            }
            Undo::Rename { from, to, .. } => volume.rename((ROOT, &from.1), (ROOT, &to.1), true),
            Undo::Unlink { entry, .. } => volume.unlink(ROOT, &entry.1),
            Undo::Link { inode, entry } => volume
                .hold(*inode)
                .and_then(|_| volume.link(*inode, ROOT, &entry.1)),
            Undo::Write { .. } => unreachable!(),
        }
        .unwrap();
        if is_tidied {
            volume.tidy().unwrap();
        }
        let (changed, first) = (exported(live.path()), journal.ops.lock().len());
        assert_ne!(changed, before);
        volume.undo(undo).unwrap();
        volume.tidy().unwrap();
        let mut replayer = Replayer::new(PathMap::new(copy.path().to_owned()));
        let mut states = Vec::new();
        for (nth, op) in journal.ops.lock().drain(..).enumerate() {
            replayer.apply(0, &OpRecord { tag: 0, op }).unwrap();
            states.extend((nth + 1 >= first).then(|| exported(copy.path())));
        }
        states.dedup();
        assert_eq!(states, [changed, before], "{undo:?}");
        for (name, number) in [("a", 2), ("b", 3)] {
            assert_eq!(volume.lookup(ROOT, name.as_ref()).unwrap(), number);
            assert_eq!(volume.stat(number).unwrap().links, 1);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Two letters and few offsets make most writes resemble the one before.
    #[test]
    fn similar_writes_leave_the_file_and_the_journal_as_they_would_a_plain_file(
        steps in prop::collection::vec((0..10_u8, 0..4_usize, "[ab]{1,5}"), 200),
    ) {
        let [live, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let (mut volume, journal) = created(live.path(), 2);
        let create = |volume: &mut Volume<_>| volume.create(ROOT, "f".as_ref(), inode(0o100_644), &[]).unwrap();
        let (mut number, mut model) = (create(&mut volume), Vec::new());
        let mut replayer = Replayer::new(PathMap::new(copy.path().to_owned()));
        for (kind, at, data) in steps {
            *journal.room.lock() = if kind == 0 { 0 } else { 9 };
            match kind {
                0 => prop_assert!(volume.write(number, at as u64, data.as_bytes()).is_err()),
                1 => {
                    volume.set_len(number, at as u64).unwrap();
                    model.resize(at, 0);
                }
                2 => {
                    volume.unlink(ROOT, "f".as_ref()).unwrap();
                    (number, model) = (create(&mut volume), Vec::new());
                }
                _ => {
                    prop_assert_eq!(volume.write(number, at as u64, data.as_bytes()).unwrap(), data.len());
                    model.resize(model.len().max(at + data.len()), 0);
                    model[at..at + data.len()].copy_from_slice(data.as_bytes());
                }
            }
            for op in journal.ops.lock().drain(..) {
                replayer.apply(0, &OpRecord { tag: 0, op }).unwrap();
            }
            for directory in [&live, &copy] {
                let content = fs::read(directory.path().join(data_path(number))).unwrap_or_default();
                prop_assert_eq!(&content, &model);
            }
        }
    }

    #[test]
    fn every_prefix_of_the_journal_is_a_state_that_the_directory_had(
        steps in prop::collection::vec((0..16_u8, 0..4_usize, 0..4_usize, 0..8_usize, prop::bool::weighted(0.1)), 120),
    ) {
        let [live, copy, model] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (mut volume, journal) = created(live.path(), 0);
        let mut replayer = Replayer::new(PathMap::new(copy.path().to_owned()));
        let mut following = Tree::default();
        for (kind, one, other, room, restarts) in steps {
            *journal.room.lock() = room;
            let mut state = picture(model.path());
            change(&mut volume, model.path(), kind, one, other).ok();
            let after = picture(model.path());
            for op in journal.ops.lock().drain(..) {
                following.forget(op.path(), &op.changed_range());
                replayer.apply(0, &OpRecord { tag: 0, op }).unwrap();
                following = refreshed(following, copy.path());
                let before = std::mem::replace(&mut state, exported(copy.path()));
                prop_assert!(state == before || state == after, "{state:?}");
            }
            prop_assert_eq!(state, after);
            if restarts {
                let known = refreshed(volume.unload().1, live.path());
                volume = Volume::load(live.path(), journal.clone(), known).unwrap();
            }
        }
    }
}
