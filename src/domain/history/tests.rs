use super::*;
use crate::domain::{FencingToken, JournalKind, limits::MARKS_MAX};

const MIB: u64 = 1 << 20;
const HOUR_MS: u64 = 3_600_000;

/// Marks of appends at these times, one byte each.
fn marks(times: impl IntoIterator<Item = u64>) -> Marks {
    let mut marks = Marks::default();
    for (offset, unix_ms) in (1..).zip(times) {
        marks.note(unix_ms, Offset(offset)).for_each(drop);
    }
    marks
}

fn time_at(marks: &Marks, unix_ms: u64) -> Option<u64> {
    marks.at(unix_ms).map(|mark| mark.unix_ms)
}

#[test]
fn the_last_hour_has_every_second_and_the_day_before_it_every_minute() {
    let now = 30 * HOUR_MS;
    let mut marks = marks(
        (now - 25 * HOUR_MS..=now)
            .step_by(2000)
            .flat_map(|at| [at - 700, at - 300]),
    );
    marks.remove(&marks.expired(now, 24 * HOUR_MS, &[]));
    for asked in (now - HOUR_MS..=now).step_by(2000) {
        assert_eq!(time_at(&marks, asked), Some(asked - 300));
    }
    for asked in (now - 24 * HOUR_MS..now - HOUR_MS).step_by(60_000) {
        assert_eq!(time_at(&marks, asked), Some(asked - 300));
    }
    assert_eq!(
        time_at(&marks, now - 2 * HOUR_MS + 59_000),
        Some(now - 2 * HOUR_MS - 300)
    );
    assert_eq!(time_at(&marks, now - 24 * HOUR_MS - 1000), None);
}

#[test]
fn a_worker_that_rests_keeps_its_last_mark_and_a_busy_one_a_bounded_number() {
    assert_eq!(
        marks([1000, 2000]).expired(100 * HOUR_MS, HOUR_MS, &[]),
        [1]
    );
    let busy = marks((1..=MARKS_MAX as u64 + 10).map(|second| second * 1000));
    assert_eq!(busy.first().unwrap().unix_ms, 11_000);
}

#[test]
fn a_clock_that_was_ahead_leaves_no_mark_in_the_future() {
    let marks = marks([1000, HOUR_MS, 3000, 2900]);
    assert_eq!(
        marks.at(HOUR_MS).map(|it| (it.unix_ms, it.offset.0)),
        Some((3000, 4))
    );
}

#[test]
fn a_fold_is_due_at_twice_the_files_or_after_a_removal() {
    let is_due = |base: u64, own: u64, files: u64, peak: u64| {
        let size = pb::FilesSize {
            at: 1,
            bytes: files * MIB,
            peak_bytes: peak * MIB,
        };
        let due = Due {
            base_bytes: base * MIB,
            own_bytes: own * MIB,
            size,
        };
        [false, true].map(|is_short| due.is_due(is_short))
    };
    assert_eq!(is_due(0, 63, 1, 1), [false, true]);
    assert_eq!(is_due(0, 1000, 1000, 1000), [false, false]);
    assert_eq!(is_due(100, 99, 100, 100), [false, true]);
    assert_eq!(is_due(100, 100, 100, 100), [true, true]);
    assert_eq!(is_due(100, 1, 10, 100), [true, true]);
    assert_eq!(
        is_due(100, 1, 40, 40),
        [false, false],
        "a base that is longer than its files"
    );
}

/// Where the history stays within `keep` MiB, if each generation has so many MiB of files and of own bytes. The last is the current one.
fn kept_from(generations: &[(u64, u64)], keep: Option<u64>) -> u64 {
    let name = (VOLUME_JOURNAL.parse().unwrap(), JournalKind::Ops);
    let mut journal = Journal::empty(JournalId(1), WorkerId(1), name, FencingToken::default());
    let mut history = History::default();
    for (files, own) in generations
        .iter()
        .map(|(files, own)| (files * MIB, own * MIB))
    {
        let (base_end, own_from) = (Offset(files), journal.tail);
        journal.fold = Some(Fold {
            count: 1,
            base: JournalId(2),
            base_end,
            own_from,
            cut_min: own_from,
        });
        journal.tail.0 += own;
        history.size = pb::FilesSize {
            at: journal.tail.0,
            bytes: files,
            peak_bytes: files,
        };
        history.earlier.push(Generation {
            fold: journal.fold,
            end: journal.tail,
            peak_bytes: files,
            replaced_at: 0,
        });
    }
    history.earlier.pop();
    history
        .within_bytes_from(&journal, keep.map(|keep| keep * MIB))
        .0
        / MIB
}

#[test]
fn old_history_is_bounded_by_a_gib_or_by_twice_the_files_and_a_removal_drops_none() {
    assert_eq!(kept_from(&[(100, 100); 6], None), 0);
    assert_eq!(kept_from(&[(100, 100); 8], None), 200);
    assert_eq!(kept_from(&[(100, 100); 8], Some(200)), 600);
    assert_eq!(kept_from(&[(5000, 5100); 4], None), 10_200);
    assert_eq!(kept_from(&[(5000, 5000), (5000, 10), (0, 10)], None), 0);
    assert_eq!(kept_from(&[(5000, 10), (0, 10)], Some(1)), 0);
}

#[test]
fn a_journal_whose_files_are_not_measured_gets_ahead_of_its_folds_too() {
    let name = ("w1.journal".parse().unwrap(), JournalKind::Ops);
    let mut journal = Journal::empty(JournalId(1), WorkerId(1), name, FencingToken::default());
    let history = History::default();
    for (mib, is_ahead) in [(256, false), (257, true), (5000, true)] {
        journal.tail = Offset(mib * MIB);
        assert_eq!(history.is_ahead_of_folds(&journal), is_ahead, "{mib} MiB");
        assert!(!history.has_outgrown_folds(&journal), "{mib} MiB");
    }
}
