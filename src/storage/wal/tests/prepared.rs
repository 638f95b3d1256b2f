//! Spare segments that are filled with zeros in advance.

use super::*;

const SEGMENT_BYTES: usize = 4 * STEP_BYTES as usize;

/// A log with one small entry, on a file system where zeros gain something.
fn with_filler() -> Option<(tempfile::TempDir, Wal, ZeroFill)> {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let options = WalOptions {
        segment_bytes: SEGMENT_BYTES,
        ..WalOptions::default()
    };
    let (wal, _) = Wal::open(dir.path(), options, WriteGate::new()).unwrap();
    append(&wal, vec![entry(1, 0, 100)]);
    let fill = ZeroFill::start(wal.clone()).unwrap();
    if fill.is_none() {
        eprintln!("not tried: /var/tmp is neither ext4 nor XFS");
    }
    Some((dir, wal, fill?))
}

fn lengths(dir: &Path) -> Vec<u64> {
    let segments = list(dir).unwrap().segments.into_iter();
    let length = |sequence| fs::metadata(segment_path(dir, sequence)).unwrap().len();
    segments.map(length).collect()
}

#[test]
fn commits_make_no_file_longer_while_spares_are_prepared() {
    let Some((dir, wal, mut fill)) = with_filler() else {
        return;
    };
    let first = lengths(dir.path())[0];
    let written: Vec<_> = (1..100).map(|index| entry(1, index, 32 << 10)).collect();
    for entry in &written {
        while fill.step().unwrap() {}
        append(&wal, vec![entry.clone()]);
        let lengths = lengths(dir.path());
        let is_prepared = |bytes: &u64| *bytes == SEGMENT_BYTES as u64;
        assert!(
            lengths[0] == first && lengths[1..].iter().all(is_prepared),
            "{lengths:?}"
        );
    }

    assert_eq!(lengths(dir.path()).len(), 5);
    close(wal);
    assert_eq!(all(&open(dir.path()).0)[1..], written);
}

#[test]
fn a_power_cut_at_any_step_of_a_preparation_loses_nothing() {
    let Some((dir, wal, mut fill)) = with_filler() else {
        return;
    };
    close(wal);
    let is_prepared = |name: &str| name.starts_with("zeros-") || name.starts_with("spare-");
    // Blocks that were allocated but not written may hold anything, even an earlier segment.
    let old_segment = std::fs::read(segment_path(dir.path(), 1)).unwrap();

    let mut steps = 0;
    while fill.step().unwrap() {
        steps += 1;
        for content in [None, Some(&[][..]), Some(&[0; 100]), Some(&old_segment)] {
            let cut = scratch();
            for name in fs::list_dir(dir.path()).unwrap() {
                let whole = std::fs::read(dir.path().join(&name)).unwrap();
                let left = content.filter(|_| is_prepared(name.to_str().unwrap()));
                crashsafe::replace(&cut.path().join(name), left.unwrap_or(&whole)).unwrap();
            }

            let (wal, _) = open(cut.path());
            let written = vec![entry(1, 0, 100), entry(1, 1, 6000), entry(1, 2, 6000)];
            append(&wal, written[1..].to_vec());
            ZeroFill::start(wal.clone()).unwrap();
            close(wal);
            assert_eq!(all(&open(cut.path()).0), written, "after step {steps}");
            let names = fs::list_dir(cut.path()).unwrap();
            assert!(!names.iter().any(|it| is_prepared(it.to_str().unwrap())));
        }
    }
    assert_eq!(steps, 4);
}

#[test]
fn a_batch_of_short_commits_asks_for_no_spare() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    append(&wal, (0..3).map(|index| entry(1, index, 1024)).collect());
    assert_eq!(wal.small_bytes(), 0);

    append(&wal, vec![entry(1, 3, 2048)]);
    assert!(wal.small_bytes() >= 2048);
    close(wal);
}
