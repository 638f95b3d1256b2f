use super::{plan::Facts, *};
use crate::domain::{FencingToken, JournalKind, WorkerId, limits::MARKS_MAX};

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

/// A history whose generations have so many MiB of files and of own bytes. The last is the current one.
fn folded(generations: &[(u64, u64)]) -> (Journal, History) {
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
            base: JournalId(2 + history.earlier.len() as u64),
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
    history.count_costs(&journal);
    (journal, history)
}

/// Where such a history stays within `keep` MiB.
fn kept_from(generations: &[(u64, u64)], keep: Option<u64>) -> u64 {
    let (journal, history) = folded(generations);
    history
        .within_bytes_from(
            &journal,
            history.old_bytes_max(&journal, keep.map(|keep| keep * MIB)),
        )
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
    assert_eq!(kept_from(&[(1, 1); 30], Some(4)), 27);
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

#[test]
fn a_writer_is_slowed_between_the_steps_of_a_fold_and_more_the_further_it_is_ahead() {
    let name = ("w1.journal".parse().unwrap(), JournalKind::Ops);
    let mut journal = Journal::empty(JournalId(1), WorkerId(1), name, FencingToken::default());
    let mut history = History::default();
    history.shared.indexes = Some(JournalId(2));
    history.size.at = 1;
    history.size.peak_bytes = 9600 * MIB;
    let own_from = Offset(1 << 40);
    for (base_mib, stored_mib, slowdown) in [
        (14_000, 14_656, None),
        (14_000, 14_657, Some(0)),
        (14_000, 15_300, Some(2)),
        (12_800, 15_300, None),
    ] {
        journal.fold = Some(Fold {
            count: 1,
            base: JournalId(3),
            base_end: Offset(base_mib * MIB),
            own_from,
            cut_min: own_from,
        });
        journal.tail = Offset(own_from.0 + (stored_mib - base_mib) * MIB);
        assert_eq!(
            history.slowdown(&journal),
            slowdown,
            "{base_mib}, {stored_mib}"
        );
    }
}

/// The plan at hour 100 for 10 MiB of files that get 100 MiB of changes an hour, each folded. Records begin at hour 90. Positions are
/// given as their hours.
fn planned(states: &[u64], bookmarks: &[(f64, bool)], change: fn(&mut Facts)) -> String {
    let (journal, mut history) = folded(&[(10, 100); 100]);
    history.earlier.drain(..90);
    for hour in 90..=100 {
        history.marks.add(hour * HOUR_MS, Offset(hour * 100 * MIB));
    }
    for hour in states {
        let position = hour * 100 * MIB;
        history.add_state(pb::WholeState {
            position,
            own_from: position,
            unix_ms: hour * HOUR_MS,
            bytes: 10 * MIB,
            base: 1000 + hour,
            ..Default::default()
        });
    }
    for &(hour, is_undo) in bookmarks {
        let tenths = std::time::Duration::from_secs_f64(hour * 10.0).as_secs();
        history.timeline.bookmarks.push(pb::Bookmark {
            position: tenths * 10 * MIB,
            unix_ms: tenths * HOUR_MS / 10,
            is_undo,
            ..Default::default()
        });
    }
    history.count_costs(&journal);
    let mut facts = Facts {
        now: 100 * HOUR_MS,
        keep_for_ms: 48 * HOUR_MS,
        keep_bytes: Some(2000 * MIB),
        is_volume: true,
        makes_states: true,
        read_from: Offset(u64::MAX),
        by_space: Offset::ZERO,
        by_limit: Offset::ZERO,
    };
    change(&mut facts);
    let (plan, hour) = (history.plan(&journal, &facts), |position: u64| {
        position as f64 / (100 * MIB) as f64
    });
    let mut steps = Vec::from_iter(
        plan.trim
            .map(|(to, cause)| format!("trim {} {cause:?}", hour(to.0))),
    );
    steps.extend(plan.make.map(|it| format!("make {}", hour(it.position))));
    steps.extend(
        plan.drop
            .iter()
            .map(|it| format!("drop {}", hour(it.position))),
    );
    steps.extend(
        plan.expired
            .iter()
            .map(|it| format!("expire {}", hour(it.position))),
    );
    steps.extend(plan.waits_for_readers.then(|| "readers".into()));
    steps.join(", ")
}

#[test]
fn what_is_deleted() {
    type Row = (
        &'static str,
        &'static [u64],
        &'static [(f64, bool)],
        fn(&mut Facts),
        &'static str,
    );
    #[rustfmt::skip]
    let rows: &[Row] = &[
        ("within all limits", &[60, 80], &[(92.5, false)], |_| {}, ""),
        ("old records", &[], &[], |it| it.keep_for_ms = 5 * HOUR_MS, "trim 95 Age"),
        ("no confirmed time", &[10], &[(10.0, true)], |it| (it.now, it.keep_for_ms) = (0, 1), ""),
        ("over the limit", &[], &[], |it| it.keep_bytes = Some(440 * MIB), "trim 95 Bytes"),
        ("states count", &[80], &[], |it| it.keep_bytes = Some(440 * MIB), "trim 96 Bytes"),
        ("bookmarks do not", &[80], &[(80.0, false)], |it| it.keep_bytes = Some(440 * MIB), "trim 95 Bytes"),
        ("distances grow", &[55, 60, 70, 80, 81], &[], |it| it.keep_bytes = Some(140 * MIB), "trim 98 Bytes, drop 60, drop 80"),
        ("the oldest goes last", &[55, 80], &[], |it| it.keep_bytes = Some(120 * MIB), "trim 98 Bytes, drop 80"),
        ("the newest records come first", &[55], &[], |it| it.keep_bytes = Some(110 * MIB), "trim 98 Bytes, drop 55"),
        ("one state before the retention stays", &[40, 50, 60], &[], |_| {}, "drop 40"),
        ("unless it is twice as old", &[3], &[], |_| {}, "drop 3"),
        ("a bookmark gets its state first", &[], &[(92.5, false)], |it| it.keep_for_ms = HOUR_MS, "trim 92 Age, make 92.5"),
        ("a bookmark at a base has one", &[], &[(92.0, false)], |it| it.keep_for_ms = HOUR_MS, "trim 99 Age"),
        ("only undos expire", &[1, 2, 60], &[(1.0, false), (2.0, true), (60.0, true)], |_| {}, "expire 2"),
        ("readers", &[], &[], |it| (it.keep_bytes, it.read_from) = (Some(0), Offset(9100 * MIB)), "trim 91 Bytes, readers"),
        ("a state is being read", &[40, 50], &[], |it| it.read_from = Offset(4000 * MIB), ""),
        ("space overrides readers", &[80], &[], |it| (it.by_space, it.read_from) = (Offset(9300 * MIB), Offset::ZERO), "trim 93 Space, drop 80"),
        ("the job's limit takes the same", &[80], &[], |it| it.by_limit = Offset(9300 * MIB), "trim 93 Bytes, drop 80"),
        ("but no bookmark", &[80], &[(80.0, true), (90.5, true)], |it| it.by_space = Offset(9300 * MIB), "make 90.5"),
    ];
    for (what, states, bookmarks, change, expected) in rows {
        assert_eq!(planned(states, bookmarks, *change), *expected, "{what}");
    }
}

#[test]
fn a_burst_after_a_quiet_day_leaves_states_of_that_day() {
    let (journal, mut history) = folded(&[(10, 100); 20]);
    for hour in 1..=16 {
        history.marks.add(hour * HOUR_MS, Offset(hour * MIB));
    }
    history.marks.add(17 * HOUR_MS, journal.tail);
    let facts = Facts {
        now: 17 * HOUR_MS,
        keep_for_ms: 24 * HOUR_MS,
        keep_bytes: None,
        is_volume: true,
        makes_states: true,
        read_from: journal.tail,
        by_space: Offset::ZERO,
        by_limit: Offset::ZERO,
    };
    while let Some(pb::Moment { position, unix_ms }) = history.plan(&journal, &facts).make {
        assert_eq!(history.plan(&journal, &facts).trim, None);
        history.add_state(pb::WholeState {
            position,
            own_from: position,
            unix_ms,
            ..Default::default()
        });
    }
    assert_eq!(
        Vec::from_iter(history.loose_states().map(|it| it.unix_ms / HOUR_MS)),
        [1, 9, 13, 15, 16]
    );
    assert!(history.plan(&journal, &facts).trim.is_some());
}

#[test]
fn a_lack_of_space_takes_the_oldest_parts_of_the_job_with_the_most_history() {
    let part = |journal, replaced_at| plan::SparePart {
        replaced_at,
        next: Offset(replaced_at),
        journal: JournalId(journal),
        bytes: 10,
    };
    // The quiet job has the oldest part. The busy one has two workers.
    let jobs = [vec![part(1, 1)], vec![part(2, 2), part(2, 4), part(3, 3)]];
    for (bytes, expected_bytes, from) in [
        (0, 0, vec![]),
        (10, 10, vec![(2, 2)]),
        (20, 20, vec![(2, 2), (3, 3)]),
        (0, 99, vec![(2, 2), (3, 3)]),
        (99, 99, vec![(1, 1), (2, 4), (3, 3)]),
    ] {
        let lack = plan::Lack {
            bytes,
            expected_bytes,
            small_bytes: 10,
        };
        let found = plan::free(jobs.clone(), lack).into_iter();
        assert_eq!(Vec::from_iter(found.map(|(id, at)| (id.0, at.0))), from);
    }
}
