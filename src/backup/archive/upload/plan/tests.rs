use super::{
    Start::{AfterGap, AfterRewind, AtEnd, First},
    *,
};
use crate::backup::archive::format::UnixMs;

const MIB: u64 = 1 << 20;

fn mark(second: u64, offset: u64) -> Mark {
    Mark {
        unix_ms: second * 1000,
        offset,
    }
}

fn base(at: u64, bytes: u64) -> Base {
    Base {
        valid_from: Offset(at),
        at: Offset(at),
        bytes,
        id: 1,
        is_list: false,
    }
}

/// A chain whose span has a base, and runs from offset 100 at second 10 to offset 200 at second 20.
fn end() -> End {
    End {
        segment: Some(Segment {
            to: Offset(200),
            number: 5,
            from: Offset(150),
            after: Some(Offset(150)),
            first_date: UnixMs(15_000),
            last_date: UnixMs(20_000),
        }),
        header: Header {
            span: mark(10, 100),
            based_since: Some(1),
            ..Header::default()
        },
        base: Some(base(100, 1)),
        is_base_new: false,
    }
}

/// The same chain if no header knows a base yet, with the base that was just finished.
fn unbased(finished: Option<u64>) -> End {
    let mut end = end();
    end.header.based_since = None;
    end.base = finished.map(|at| base(at, 1));
    end.is_base_new = true;
    end
}

#[test]
fn a_segment_begins_at_the_end_if_the_servers_still_have_that() {
    for (end, has_next_records, rewound_to, start) in [
        (End::default(), true, None, First(Offset(50))),
        (end(), true, None, AtEnd(Offset(200))),
        (end(), false, Some(Offset(700)), AfterRewind(Offset(700))),
        (end(), false, None, AfterGap(Offset(900))),
    ] {
        let stored = Stored {
            first_base: Offset(50),
            newest_base: Offset(900),
            has_next_records,
            rewound_to,
        };
        assert_eq!(end.next(&stored), start);
    }
}

#[test]
fn lost_records_times_and_bases_are_gaps() {
    let at_end = AtEnd(Offset(200));
    let rewind = AfterRewind(Offset(700));
    let kept = mark(20, 200);
    let mut after_a_gap = end();
    after_a_gap.header.gap = Some(Gap {
        from_ms: 3000,
        to_ms: 20_000,
    });
    // The new segment is of second 90, and a new base of second 17.
    #[rustfmt::skip]
    let table = [
        // case, chain, start, new end, the servers' oldest mark; then `after`, the gap's seconds, and `based_since`
        ("a new worker",          End::default(),     First(Offset(0)),      300, mark(90, 300), None,      None,         Some(0)),
        ("a folded worker",       End::default(),     First(Offset(50)),     300, mark(90, 300), None,      None,         None),
        ("after a rest",          end(),              at_end,                300, kept,          Some(200), None,         Some(1)),
        ("the last mark moved",   end(),              at_end,                300, mark(21, 250), Some(200), None,         Some(1)),
        ("marks expired",         end(),              at_end,                300, mark(90, 300), None,      Some(20..90), Some(1)),
        ("marks expired again",   after_a_gap,        at_end,                300, mark(90, 300), None,      Some(3..90),  Some(1)),
        ("only a new header",     end(),              at_end,                200, mark(90, 300), Some(200), None,         Some(1)),
        ("records dropped",       end(),              AfterGap(Offset(700)), 800, mark(90, 800), None,      Some(20..90), None),
        ("a rewind",              end(),              rewind,                800, kept,          Some(200), None,         None),
        ("an undated rewind",     end(),              rewind,                800, mark(90, 800), None,      Some(20..90), None),
        ("a span without a base", unbased(None),      rewind,                800, kept,          Some(200), Some(10..90), None),
        ("the span's own base",   unbased(Some(100)), at_end,                300, kept,          Some(200), None,         Some(6)),
        ("only a later base",     unbased(Some(170)), at_end,                300, kept,          Some(200), Some(10..17), Some(6)),
    ];
    for (case, mut end, start, to, oldest, after, gap, based_since) in table {
        let segment = end.next_segment(start, &[mark(90, to)], oldest).unwrap();
        let header = end.next_header(start, segment, 17_000);
        assert_eq!(segment.after, after.map(Offset), "{case}");
        assert_eq!(
            header.gap.map(|it| it.from_ms / 1000..it.to_ms / 1000),
            gap,
            "{case}"
        );
        assert_eq!(header.based_since, based_since, "{case}");
        end.advance(start, segment, header);
        assert_eq!(
            end.base_wanted_at(),
            based_since.map_or(start.offset(), |_| Offset(to)),
            "{case}"
        );
    }
}

#[test]
fn a_base_is_due_if_there_is_none_or_a_restore_would_read_too_much() {
    // Offsets and sizes are in MiB.
    #[rustfmt::skip]
    let table = [
        // case, the old base, the new one, their size, the chain's end, segments since the old base, whether it is due
        ("the first",              None,      100, 10,   100, 0,      true),
        ("ahead of the records",   None,      101, 10,   100, 0,      false),
        ("few bytes",              Some(100), 200, 10,   215, 8639,   false),
        ("many bytes",             Some(100), 200, 10,   216, 0,      true),
        ("the same base",          Some(100), 100, 10,   900, 9000,   false),
        ("many segments",          Some(100), 101, 10,   101, 8640,   true),
        ("large files",            Some(100), 101, 4096, 101, 8640,   true),
    ];
    for (case, old, new, size, to, segments, is_due) in table {
        let mut end = end();
        end.base = old.map(|at: u64| base(at * MIB, size * MIB));
        end.segment = end.segment.map(|it| Segment {
            to: Offset(to * MIB),
            number: 1 + segments,
            ..it
        });
        assert_eq!(
            end.is_base_due(base(new * MIB, size * MIB)),
            is_due,
            "{case}"
        );
    }
}
