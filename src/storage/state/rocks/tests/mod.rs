mod corruption;
mod drain;

use std::path::Path;
use std::sync::Arc;

use rocksdb::properties;

use super::super::StateStore;
use super::super::contract::{self, Driver};
use super::database::{Database, chunk_keys};
use super::layout::POINTER_NAME;
use super::*;
use crate::domain::{JournalId, Offset, OffsetRange};
use crate::env::fs;
use crate::storage::{StorageError, crashsafe};

fn open(dir: &Path) -> Result<Box<dyn StateStore>, StorageError> {
    let small = RocksOptions {
        memory_bytes: 1 << 20,
    };
    Ok(Box::new(RocksStore::open(dir, small)?))
}

#[test]
fn the_rocksdb_store_keeps_the_contract() {
    contract::run_all(open);
}

/// Memtables that fill up are written out in the background, at a moment of RocksDB's choosing.
#[test]
fn a_crash_after_flushes_that_nobody_asked_for_leaves_a_moment_of_the_past() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let store = RocksStore::open(
        &state,
        RocksOptions {
            memory_bytes: 1 << 20,
        },
    )
    .unwrap();
    let database = store.current();
    let mut driver = Driver::new(Box::new(store));
    let journals = [driver.open_journal("a"), driver.open_journal("b")];
    let mut moments = Vec::new();
    for round in 0..60u8 {
        driver.append(journals[usize::from(round % 2)], &vec![round; 30_000]);
        driver.write();
        if round % 10 == 9 {
            wait_until_quiet(&database);
            let crashed = dir.path().join(format!("crashed-{round}"));
            contract::crash(&state, &crashed);
            let found = open(&crashed).unwrap();
            moments.push(contract::check_is_a_moment_of(&*found, &driver.history));
        }
    }
    assert!(
        moments.last() > Some(&30),
        "nothing was written out: {moments:?}"
    );
    assert!(moments.is_sorted());
    assert!(
        moments.last() < driver.history.keys().last(),
        "nothing was lost"
    );
}

fn wait_until_quiet(database: &Database) {
    let count = |name| {
        let families = [database.chunks().unwrap(), database.records().unwrap()];
        let values = families.map(|family| {
            let value = database.db.property_int_value_cf(family, name);
            value.unwrap().unwrap()
        });
        values.iter().sum::<u64>()
    };
    while count(properties::MEM_TABLE_FLUSH_PENDING)
        + count(properties::NUM_RUNNING_FLUSHES)
        + count(properties::COMPACTION_PENDING)
        + count(properties::NUM_RUNNING_COMPACTIONS)
        > 0
    {
        std::thread::yield_now();
    }
}

#[test]
fn a_crash_in_an_install_leaves_the_old_state() {
    let dir = tempfile::tempdir().unwrap();
    let (state, image) = (dir.path().join("state"), dir.path().join("image"));
    let mut driver = Driver::new(open(&state).unwrap());
    let journal = driver.open_journal("a");
    driver.append(journal, b"old");
    driver.write();
    driver.store.snapshot(&image).unwrap();
    // As far as an install gets before it moves the pointer.
    let crashed = dir.path().join("crashed");
    contract::crash(&state, &crashed);
    contract::crash(&image, &crashed.join("db-2"));
    let found = open(&crashed).unwrap();
    contract::check_is_a_moment_of(&*found, &driver.history);
    assert_eq!(fs::list_dir(&crashed).unwrap(), [POINTER_NAME, "db-1"]);
}

#[test]
fn readers_in_progress_end_on_the_old_state_which_then_goes() {
    let dir = tempfile::tempdir().unwrap();
    let (state, image) = (dir.path().join("state"), dir.path().join("image"));
    let store = RocksStore::open(&state, RocksOptions::default()).unwrap();
    store.snapshot(&image).unwrap();
    let reader = store.current();
    store.install(&image).unwrap();
    assert_eq!(reader.applied().unwrap(), None);
    assert_eq!(
        fs::list_dir(&state).unwrap(),
        [POINTER_NAME, "db-1", "db-2"]
    );
    drop(reader);
    assert_eq!(fs::list_dir(&state).unwrap(), [POINTER_NAME, "db-2"]);
}

#[test]
fn a_lost_pointer_is_not_taken_for_an_empty_store() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let mut driver = Driver::new(open(&state).unwrap());
    driver.open_journal("a");
    driver.write();
    driver.store.flush().unwrap();
    let crashed = dir.path().join("crashed");
    contract::crash(&state, &crashed);
    fs::remove_file(crashed.join(POINTER_NAME)).unwrap();
    let error = open(&crashed).unwrap_err().to_string();
    assert!(error.contains("is missing, although"), "{error}");
    // And the other way round.
    let crashed = dir.path().join("crashed-database");
    contract::crash(&state, &crashed);
    fs::remove_dir_all(crashed.join("db-1")).unwrap();
    let error = open(&crashed).unwrap_err().to_string();
    assert!(error.contains("db-1, which is missing"), "{error}");
}

#[test]
fn a_lost_file_of_the_database_is_damage() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let mut driver = Driver::new(open(&state).unwrap());
    driver.open_journal("a");
    driver.write();
    driver.store.flush().unwrap();
    for (nth, part) in ["CURRENT", "MANIFEST", ".sst"].into_iter().enumerate() {
        let crashed = dir.path().join(format!("crashed-{nth}"));
        contract::crash(&state, &crashed);
        let database = crashed.join("db-1");
        let names = fs::list_dir(&database).unwrap();
        let lost = names
            .iter()
            .find(|name| name.to_str().unwrap().contains(part));
        fs::remove_file(database.join(lost.unwrap())).unwrap();
        let error = open(&crashed).unwrap_err();
        assert!(
            matches!(error, StorageError::StateDamaged { .. }),
            "{error}"
        );
    }
}

#[test]
fn a_creation_that_a_crash_ended_is_begun_again() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    fs::create_dir_all(&state.join("db-1")).unwrap();
    crashsafe::replace(&state.join("db-1/CURRENT"), b"torn").unwrap();
    assert_eq!(open(&state).unwrap().applied().unwrap(), None);
}

#[test]
fn reading_an_images_mark_changes_nothing_in_it() {
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image");
    let mut driver = Driver::new(open(&dir.path().join("state")).unwrap());
    driver.open_journal("a");
    driver.write();
    driver.store.snapshot(&image).unwrap();
    let before = fs::list_dir(&image).unwrap();
    assert!(driver.store.snapshot_applied(&image).unwrap().is_some());
    assert_eq!(fs::list_dir(&image).unwrap(), before);
}

/// Their chunks are too many to be deleted one by one, and RocksDB sees nothing to do in a deleted range.
#[test]
fn what_a_removed_journal_had_in_small_appends_is_given_back_by_the_next_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let store = RocksStore::open(&dir.path().join("state"), RocksOptions::default()).unwrap();
    let mut driver = Driver::new(Box::new(store));
    driver.log.one_in = u64::MAX;
    let [kept, removed] = [driver.open_journal("kept"), driver.open_journal("removed")];
    for round in 0..2000u32 {
        driver.append(kept, &round.to_be_bytes());
        driver.append(removed, &[7; 500]);
        driver.write();
    }
    driver.store.flush().unwrap();
    let full = driver.store.bytes();
    assert!(full > 1_000_000, "{full}");
    driver.delete(removed);
    driver.write();
    assert!(driver.store.garbage_bytes().unwrap() > 1_000_000);
    driver.store.snapshot(&dir.path().join("image")).unwrap();
    let left = driver.store.bytes();
    assert!(left < 300_000, "{left} of {full}");
    driver.check();
}

/// A store with a journal whose last 400 bytes are in a table of which the disk has changed a bit. What is before them is in the log.
fn with_a_damaged_table(state: &Path, before: &[u8]) -> (Driver, JournalId, Arc<Database>) {
    let store = RocksStore::open(state, RocksOptions::default()).unwrap();
    let database = store.current();
    let mut driver = Driver::new(Box::new(store));
    let journal = driver.open_journal("a");
    if !before.is_empty() {
        driver.log.one_in = 1;
        driver.append(journal, before);
        driver.write();
    }
    driver.log.one_in = u64::MAX;
    driver.append(journal, &[7; 400]);
    driver.write();
    driver.store.flush().unwrap();
    // The first read makes RocksDB rewrite new tables. If that met the damage, no later write would be taken.
    driver.check();
    wait_until_quiet(&database);
    let mut damaged = 0;
    for name in fs::list_dir(&state.join("db-1")).unwrap() {
        let path = state.join("db-1").join(name);
        let table = fs::read(&path).unwrap();
        if table.windows(20).any(|part| part == [7; 20]) {
            let file = fs::open_or_create(&path).unwrap();
            fs::write_all_at(&file, &[table[100] ^ 4], 100).unwrap();
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);
    (driver, journal, database)
}

/// What the disk has changed in a table may show only when that is changed or rewritten.
#[test]
fn a_damaged_table_is_remembered_until_its_database_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let (mut driver, journal, database) = with_a_damaged_table(&state, &[]);
    assert!(noted_damage(&state).unwrap().is_none());
    driver.delete(journal);
    driver.write();
    let (first, last) = chunk_keys();
    engine::compact(&database.db, database.chunks().unwrap(), (&first, &last));
    let found = driver.try_write().unwrap_err();
    assert!(
        matches!(found, StorageError::StateDamaged { .. }),
        "{found}"
    );
    let noted = noted_damage(&state).unwrap().unwrap().to_string();
    assert!(noted.contains("checksum mismatch"), "{noted}");

    let whole = dir.path().join("whole");
    open(&dir.path().join("other"))
        .unwrap()
        .snapshot(&whole)
        .unwrap();
    driver.store.install(&whole).unwrap();
    assert!(noted_damage(&state).unwrap().is_none());
}

/// The chunk that has the first byte is damaged, and the next one is elsewhere: in the log.
#[test]
fn a_chunk_that_cannot_be_read_is_named_and_the_next_one_not_taken_for_it() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let (mut driver, journal, _) = with_a_damaged_table(&state, &[]);
    driver.log.one_in = 1;
    driver.append(journal, b"next");
    driver.write();
    let range = OffsetRange {
        from: Offset(200),
        to: Offset(404),
    };
    let error = driver.store.read(journal, range, 1000).unwrap_err();
    assert!(error.to_string().contains("checksum mismatch"), "{error}");
}

fn read(driver: &Driver, journal: JournalId, from: u64, to: u64) -> Result<Vec<u8>, StorageError> {
    let range = OffsetRange {
        from: Offset(from),
        to: Offset(to),
    };
    let chunks = driver.store.read(journal, range, 1 << 20)?;
    Ok(chunks
        .iter()
        .flat_map(|chunk| chunk.data.to_vec())
        .collect())
}

#[test]
fn damage_takes_nothing_along_that_is_whole_and_is_refilled_where_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let (mut driver, journal, _) = with_a_damaged_table(&dir.path().join("state"), &[1; 5000]);
    driver.log.one_in = 1;
    let mut whole = [vec![1; 5000], vec![7; 400]].concat();
    for _ in 0..2 {
        driver.append(journal, &[2; 5000]);
        driver.write();
        whole.extend([2; 5000]);
    }
    for (from, to) in [(0, 5000), (2500, 5000), (5400, 15_400), (11_000, 15_400)] {
        let range = usize::try_from(from).unwrap()..usize::try_from(to).unwrap();
        assert!(
            read(&driver, journal, from, to).unwrap() == whole[range],
            "{from} to {to}"
        );
    }
    let error = read(&driver, journal, 0, 15_400).unwrap_err();
    let StorageError::JournalDamaged { at, .. } = error else {
        panic!("{error}");
    };
    assert_eq!(at, Offset(5000));
    driver.store.repair(journal, at, &whole[5000..]).unwrap();
    assert!(read(&driver, journal, 0, 15_400).unwrap() == whole);
}

/// A takeover cuts the journal in a chunk that is whole, behind the damage; the new writer goes on there.
#[test]
fn what_was_cut_off_behind_damage_is_not_served_in_place_of_what_came_after() {
    let dir = tempfile::tempdir().unwrap();
    let (mut driver, journal, _) = with_a_damaged_table(&dir.path().join("state"), &[1; 5000]);
    driver.log.one_in = 1;
    driver.append(journal, &[2; 5000]);
    driver.write();
    driver.cut(journal, 7000);
    driver.append(journal, &[3; 5000]);
    driver.write();
    let right = [vec![2; 1600], vec![3; 5000]].concat();
    assert!(read(&driver, journal, 5400, 12_000).unwrap() == right);
}

/// Segments of the log have bytes of several journals, too.
#[test]
fn segments_go_with_what_removed_journals_had_and_what_is_left_in_them_is_moved() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let segments = |place: &Path| {
        let names = fs::list_dir(place).unwrap();
        let is_segment = |name: &&std::ffi::OsString| name.to_string_lossy().starts_with("log-");
        names.iter().filter(is_segment).count()
    };
    let mut driver = Driver::new(open(&state).unwrap());
    driver.log.one_in = 1;
    let names = ["small", "whole", "removed"];
    let [small, whole, removed] = names.map(|name| driver.open_journal(name));
    for round in 0..20u8 {
        // As long as a segment, so that it has some of its own.
        driver.append(whole, &vec![round; 70_000]);
        driver.append(small, &vec![round; 1_000]);
        // More than a removal looks at.
        for _ in 0..3 {
            driver.append(removed, &vec![round; 20_000]);
        }
        driver.write();
    }
    driver.store.flush().unwrap();
    let before = segments(&state.join("db-1"));
    assert!(before >= 40, "{before}");
    driver.delete(removed);
    driver.write();
    driver.check();
    // Not before the removal is durable, for a crash takes it back.
    assert_eq!(segments(&state.join("db-1")), before);
    let image = dir.path().join("image");
    driver.store.snapshot(&image).unwrap();
    driver.check();
    driver.store.verify(&image).unwrap();
    let crashed = tempfile::tempdir().unwrap();
    contract::crash(&state, crashed.path());
    let found = open(crashed.path()).unwrap();
    contract::check_is_a_moment_of(&*found, &driver.history);
    // The image does not keep them, either.
    for place in [state.join("db-1"), image] {
        let names = fs::list_dir(&place)
            .unwrap()
            .into_iter()
            .filter(|it| it.to_string_lossy().ends_with(".blob"));
        let bytes: u64 = names
            .map(|it| fs::metadata(place.join(it)).unwrap().len())
            .sum();
        assert!((20 * 71_000..22 * 71_000).contains(&bytes), "{bytes}");
    }
}

/// How many keys three snapshots examine, each of which frees a removed journal's space. Another
/// journal has so many chunks.
fn keys_examined_to_free_space(other_chunks: usize) -> [usize; 3] {
    let mut it = drain::Fixture::new(64 << 20);
    it.driver.log.one_in = 1;
    let [other, kept] = it.journals;
    for _ in 0..other_chunks / 50 {
        for _ in 0..50 {
            it.driver.append(other, &[1; 5000]);
        }
        it.driver.write();
    }

    ["first", "second", "third"].map(|name| {
        let removed = it.driver.open_journal(name);
        for _ in 0..50 {
            it.driver.append(kept, &[2; 5000]);
            it.driver.append(removed, &vec![3; 40_000]);
            it.driver.write();
        }
        it.driver.delete(removed);
        it.driver.write();

        walk::EXAMINED_KEYS.set(0);
        it.store.snapshot(&it.dir.path().join(name)).unwrap();
        walk::EXAMINED_KEYS.get()
    })
}

#[test]
fn freeing_space_examines_no_more_keys_in_a_state_of_ten_times_the_size() {
    let (small, large) = (
        keys_examined_to_free_space(200),
        keys_examined_to_free_space(2000),
    );
    // After a start, the first snapshot may examine all keys.
    assert!(
        small[2] > 0 && large[2] <= 2 * small[2],
        "{small:?} {large:?}"
    );
    assert!(large[2] < 200, "{large:?}");
}

/// As when the log is on another file system.
#[test]
fn large_chunks_that_cannot_stay_in_the_log_are_freed_like_those_that_can() {
    let dir = tempfile::tempdir().unwrap();
    let mut driver = Driver::new(open(&dir.path().join("state")).unwrap());
    driver.log.one_in = u64::MAX;
    let [kept, removed] = ["kept", "removed"].map(|name| driver.open_journal(name));
    for round in 0..3u8 {
        driver.append(kept, &vec![round; 900_000]);
        driver.append(removed, &vec![round; 300_000]);
        driver.write();
    }
    driver.store.snapshot(&dir.path().join("first")).unwrap();
    assert_eq!(driver.store.garbage_bytes().unwrap(), 0);
    driver.delete(removed);
    driver.write();
    assert_eq!(driver.store.garbage_bytes().unwrap() / 100_000, 9);
    let image = dir.path().join("second");
    driver.store.snapshot(&image).unwrap();
    assert!(fs::taken_by_all(&image).unwrap() < 2_900_000);
    driver.store.verify(&image).unwrap();
    driver.check();
}

/// Where a tool copied the directory, the log's segment and the one here are two files, and only the log's goes on.
#[test]
fn what_the_log_gets_after_a_copy_that_kept_no_links_is_there() {
    let dir = tempfile::tempdir().unwrap();
    let (state, copied) = (dir.path().join("state"), dir.path().join("copied"));
    let mut driver = Driver::new(open(&state).unwrap());
    driver.log.one_in = 1;
    let journal = driver.open_journal("a");
    driver.append(journal, b"before the copy");
    driver.write();
    driver.store.flush().unwrap();
    contract::crash(&state, &copied);
    driver.store = open(&copied).unwrap().into();
    driver.append(journal, b", and after it");
    driver.write();
    driver.check();
}
