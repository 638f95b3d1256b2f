//! The store reports corruption whoever meets it, goes on, and is whole after a repair.

use super::drain::Fixture;
use super::*;

fn flip(file: &Path, at: usize) {
    let byte = fs::read(file).unwrap()[at];
    fs::write_all_at(&fs::open_or_create(file).unwrap(), &[byte ^ 1], at as u64).unwrap();
}

/// Repairs the reported journals as a node does. Returns the number of parts.
fn repair_all(it: &Fixture) -> usize {
    let mut parts = 0;
    for journal in it.store.damaged() {
        let right = it.driver.bytes(journal);
        while let Err(StorageError::JournalDamaged { at, .. }) =
            read(&it.driver, journal, 0, right.len() as u64)
        {
            it.store
                .repair(journal, at, &right[usize::try_from(at.0).unwrap()..])
                .unwrap();
            parts += 1;
            assert!(parts < 100, "no progress at {at}");
        }
        it.store.repaired(journal);
    }
    it.driver.check();
    it.snapshot().unwrap();
    parts
}

#[test]
fn a_corrupt_blob_is_reported_by_the_drain_and_its_file_goes_after_the_repair() {
    let it = Fixture::with_blob_files(3);
    flip(&it.blob_files()[1].path, 40_000);
    it.snapshot().unwrap_err();
    assert_eq!(it.store.damaged(), [it.journals[1]]);
    assert_eq!(it.store.corruption().of_tables, None);

    assert_eq!(repair_all(&it), 1);
    assert_eq!(it.blob_files().len(), 0);
}

#[test]
fn a_short_file_is_noticed_without_a_read_and_replaced() {
    for is_blob in [true, false] {
        let mut it = Fixture::with_blob_files(1);
        let file = if is_blob {
            it.blob_files().remove(0).path
        } else {
            it.append_to_both(10, 40_000);
            it.snapshot().unwrap();
            it.segments().remove(0)
        };
        assert_eq!(it.store.check_lengths(walk::FIRST).unwrap(), None);
        assert_eq!(it.store.damaged(), []);

        fs::open_or_create(&file).unwrap().set_len(20_000).unwrap();
        it.store.check_lengths(walk::FIRST).unwrap();
        assert_eq!(it.store.damaged(), it.journals);
        assert_eq!(repair_all(&it), 2, "neighbours are repaired together");
        if is_blob {
            // RocksDB deletes no blob file without a footer. The next start does.
            assert_eq!(it.blob_files().len(), 0);
            drop((it.driver, it.store));
            let options = RocksOptions {
                memory_bytes: 128 << 20,
            };
            RocksStore::open(&it.dir.path().join("state"), options).unwrap();
        }
        assert!(!fs::exists(&file).unwrap());
    }
}

#[test]
fn a_corrupt_chunk_is_discarded_only_if_all_of_it_is_unneeded() {
    let it = Fixture::with_blob_files(1);
    let journal = it.journals[0];
    flip(&it.blob_files()[0].path, 4500); // in the chunk from 3000 to 6000
    let discard = |to| {
        let unneeded = OffsetRange {
            from: Offset::ZERO,
            to: Offset(to),
        };
        it.store.discard_corrupt(journal, unneeded).unwrap();
        let rest = it
            .store
            .current()
            .walk_staged((walk::FIRST, walk::LAST))
            .unwrap();
        (rest.corrupt.len(), rest.chunks.len())
    };
    assert_eq!(discard(5999), (1, 1));
    assert_eq!(discard(6000), (0, 19));
}

/// The journal was cut and written anew while the bytes for a repair were on their way.
#[test]
fn a_late_repair_replaces_no_readable_bytes() {
    let mut it = Fixture::new(128 << 20);
    it.append_to_both(2, 1000);
    it.store
        .repair(it.journals[0], Offset(1000), b"from before the cut")
        .unwrap();
    it.driver.check();
}

#[test]
fn a_failed_read_of_a_table_is_forgotten_when_the_disk_works_again() {
    let it = Fixture::with_blob_files(1);
    let state = it.dir.path().join("state");
    let failed = "IO error: While pread offset 0 len 9: db-1/000012.sst: Input/output error";
    assert!(errors::is_failed_read(failed) && errors::names_a_table(failed));
    assert!(!errors::is_failed_read(
        "IO error: While fsync: 000012.sst: Input/output error"
    ));

    layout::note_damage(&state, failed);
    assert!(noted_damage(&state).unwrap().is_none());
    layout::note_damage(&state, "Corruption: block checksum mismatch");
    assert!(noted_damage(&state).unwrap().is_some());
}

#[test]
fn corrupt_metadata_of_a_file_counts_as_corruption() {
    for step in [
        "While open a file for random read",
        "While opening a file for sequentially reading",
        "while stat a file for size",
        "while link file to image/000012.sst",
    ] {
        let failed =
            |why| errors::is_failed_read(&format!("IO error: {step}: db-1/000012.sst: {why}"));
        assert!(
            failed("Bad message") && failed("Structure needs cleaning"),
            "{step}"
        );
        assert!(!failed("Too many open files"), "{step}");
        // A link also writes, so there it depends on whether its source can be looked at.
        assert_eq!(failed("Input/output error"), !step.contains("link"));
    }
}

#[test]
fn a_chunk_that_is_cut_while_it_cannot_be_read_is_there_when_the_disk_works_again() {
    let mut it = Fixture::new(128 << 20);
    it.append_to_both(3, 4000);
    it.snapshot().unwrap();
    let file = it.segments().remove(0);

    flip(&file, 5000);
    for at in [9000, 7000] {
        it.driver.cut(it.journals[0], at);
        it.append_to_both(1, 100);
    }
    assert_eq!(it.store.damaged(), [it.journals[0]]);

    flip(&file, 5000);
    assert_eq!(repair_all(&it), 0);
    assert!(!fs::exists(&file).unwrap());
}

#[test]
fn a_read_within_a_corrupt_blob_names_the_beginning_of_its_chunk() {
    let it = Fixture::with_blob_files(1);
    flip(&it.blob_files()[0].path, 4500);
    let error = read(&it.driver, it.journals[0], 4000, 9000).unwrap_err();
    assert!(
        matches!(
            error,
            StorageError::JournalDamaged {
                at: Offset(3000),
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn a_missing_blob_file_asks_for_a_refill() {
    let it = Fixture::with_blob_files(1);
    fs::remove_file(&it.blob_files()[0].path).unwrap();
    it.store.snapshot(&it.dir.path().join("image")).unwrap_err();
    assert!(it.store.corruption().of_tables.is_some());
}

#[test]
fn a_table_that_keeps_an_image_from_opening_asks_for_a_refill() {
    let mut it = Fixture::new(128 << 20);
    it.append_to_both(1, 100);
    it.snapshot().unwrap();
    let image = it.dir.path().join("image");
    for file in fs::list_dir(&image)
        .unwrap()
        .iter()
        .map(|name| image.join(name))
    {
        if file.extension().is_some_and(|it| it == "sst") {
            flip(&file, fs::read(&file).unwrap().len() - 1);
        }
    }

    it.store.snapshot_applied(&image).unwrap_err();
    assert!(it.store.corruption().of_tables.is_some());
}

#[test]
fn the_store_tells_where_a_journal_has_failed() {
    let it = Fixture::with_blob_files(3);
    let journal = it.journals[0];
    flip(&it.blob_files()[1].path, 4500);
    read(&it.driver, journal, 0, 90_000).unwrap_err();
    let range = it.store.damaged_range(journal);
    assert_eq!((range.from, range.to), (Offset(33_000), Offset(33_000)));

    it.store.repaired(journal);
    it.store.found_damaged(journal);
    assert_eq!(it.store.damaged_range(journal).bytes(), u64::MAX);
}
