//! What the disk has changed is not served, does not stop the store, and can be put back.

use super::*;

/// Bytes that do not compress, and that no other file holds.
fn noise(length: usize) -> Vec<u8> {
    let mut word = 7_u64;
    let bytes = std::iter::repeat_with(|| {
        word = word.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        word.to_be_bytes()[0]
    });
    bytes.take(length).collect()
}

/// The log has the cut, so a store that failed here failed again at each start.
pub(super) fn a_cut_in_a_damaged_chunk_goes_on_and_the_chunk_is_put_back(
    open: &impl Fn(&Path) -> Opened,
) {
    for (length, one_in) in [(700, 1), (5000, u64::MAX), (5000, 1)] {
        let (dir, mut driver) = fresh(open);
        driver.log.one_in = one_in;
        let journal = driver.open_journal("a");
        let noise = noise(length);
        for chunk in [&[1; 5000][..], &noise, &[2; 5000]] {
            driver.append(journal, chunk);
            driver.write();
            // Moves the chunk out of the tables, whose corruption takes a refill.
            let images = tempfile::tempdir_in(dir.path()).unwrap();
            driver.store.snapshot(&images.path().join("image")).unwrap();
        }
        driver.store.flush().unwrap();
        let crashed = dir.path().join("crashed");
        crash(&dir.path().join("state"), &crashed);
        assert!(flip_a_bit_of(&noise[..32], &crashed) > 0);
        let Ok(store) = open(&crashed) else {
            return; // it has one checksum for everything
        };
        driver.store = store.into();

        let cut = 5000 + length / 2;
        driver.cut(journal, cut as u64);
        driver.append(journal, &[3; 5000]);
        driver.write();
        let read = |from, to| read_all(&*driver.store, journal, range(from, to), 1 << 20);
        assert_eq!(driver.store.damaged(), [journal]);
        assert_eq!(read(0, 5000).unwrap(), [1; 5000]);
        assert_eq!(read(cut, cut + 5000).unwrap(), [3; 5000]);
        let error = read(0, cut).unwrap_err();
        let StorageError::JournalDamaged { at, .. } = error else {
            panic!("{error}");
        };
        // As another member has it, up to the tail.
        let right = &driver.bytes(journal)[usize::try_from(at.0).unwrap()..];
        driver.store.repair(journal, at, right).unwrap();
        driver.check();
        driver.store.repaired(journal);
        assert_eq!(driver.store.damaged(), []);
        driver.store.flush().unwrap();
        let image = dir.path().join("image");
        driver.store.snapshot(&image).unwrap();
        driver.store.verify(&image).unwrap();
    }
}

pub(super) fn a_flipped_bit_is_never_served(open: &impl Fn(&Path) -> Opened) {
    let pattern = b"bytes that no other file holds";
    let (dir, mut driver) = fresh(open);
    let journal = driver.open_journal("a");
    driver.append(journal, &[1; 5000]);
    driver.append(journal, pattern);
    driver.write();
    driver.store.flush().unwrap();
    let crashed = dir.path().join("crashed");
    crash(&dir.path().join("state"), &crashed);
    assert_eq!(flip_a_bit_of(pattern, &crashed), 1);
    let everything = range(0, 5000 + pattern.len());
    match open(&crashed) {
        Err(error) => assert!(damaged(&error), "{error}"),
        Ok(store) => {
            let error = read_all(&*store, journal, everything, 1 << 20).unwrap_err();
            assert!(damaged(&error), "{error}");
            let error = error.to_string();
            assert!(error.contains(&journal.to_string()), "{error}");
        }
    }
    // A record: the worker's name is in it.
    let crashed = dir.path().join("crashed-record");
    crash(&dir.path().join("state"), &crashed);
    assert_eq!(flip_a_bit_of(b"\x12\x03job\x1a\x02w1", &crashed), 1);
    let opened = open(&crashed).and_then(|store| store.load());
    assert!(damaged(&opened.unwrap_err()));
}
