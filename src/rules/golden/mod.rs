//! The bytes of every command and stored value, as released: a later program must write them alike, and read them for ever. A line
//! of `golden.txt` never changes; a new command or value adds one.

#![expect(clippy::too_many_lines, reason = "one of each command and record")]

mod commands;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    decode_command, encode_command,
    key::{Key, MetaItem},
    value::{self, Place},
};
use crate::{
    domain::{
        Addresses, CheckpointId, ClusterVersion, Endpoint, Epoch, FencingToken, GroupId, JobId,
        JournalId, JournalKind, JournalRef, NodeId, Offset, RestorePoint, Retention, TakeoverInfo,
        WorkerId, WorkerRef, Writer,
    },
    pb::{
        self,
        tend_history::{Extend, Finish, Report, Step, Trim},
    },
    rules::{
        Append, AppendBatch, BeginFold, ChangeLease, ChangeLeases, ChangeTimeline, Checkpoint,
        Command, CommitCheckpoint, ControlProgram, Expire, FoldJournal, JobRecord, Journal, Member,
        NoteRestore, OpenJournal, OpenWorker, PruneJournal, RaiseVersion, RecordBackup,
        RemoveWorker, ReportCopy, RevokeCertificate, SetEndpoint, SetKeepBytes, SetRetention,
        State, Takeover, TendHistory, Truncate, Worker,
        history::{self, Generation, History, Mark, Marks, Pending},
        journal::Fold,
        lease::Runner,
        state::Counters,
    },
};

const EXPECTED: &str = include_str!("golden.txt");

fn worker() -> WorkerRef {
    "job/w1".parse().unwrap()
}

fn journal() -> JournalRef {
    "job/w1/log".parse().unwrap()
}

fn token() -> FencingToken {
    FencingToken {
        epoch: Epoch(3),
        writer: Writer(4),
    }
}

fn addresses() -> Addresses {
    let one = ("data".to_owned(), "10.0.0.1:9000".to_owned());
    Addresses::new(BTreeMap::from([one])).unwrap()
}

fn member() -> Member {
    Member {
        node: NodeId(2),
        incarnation: 77,
        client_address: "n2:7420".to_owned(),
        peer_address: "n2:7421".to_owned(),
        http_address: "n2:7422".to_owned(),
    }
}

fn takeover(point: RestorePoint) -> Command {
    Command::Takeover(Takeover {
        worker: worker(),
        expected_epoch: Some(Epoch(2)),
        point,
        by: "somebody".to_owned(),
        at_unix_ms: 1_700_000_000_000,
        endpoint: Some(addresses()),
        consent: None,
    })
}

const CHECKPOINT: CheckpointId = CheckpointId {
    rollback_epoch: 1,
    number: 9,
};

const SIZE: pb::FilesSize = pb::FilesSize {
    at: 1,
    bytes: 2,
    peak_bytes: 3,
};

fn rewind() -> pb::Rewind {
    pb::Rewind {
        id: 1,
        by: "somebody".into(),
        to_unix_ms: 2,
    }
}

fn tend(step: Step) -> Command {
    Command::TendHistory(TendHistory {
        journal: JournalId(5),
        at_unix_ms: 6,
        step,
    })
}

fn bookmark() -> pb::Bookmark {
    pb::Bookmark {
        name: "b".into(),
        id: 2,
        position: 3,
        unix_ms: 4,
        is_undo: true,
        expires: false,
    }
}

fn with_timeline(history: History) -> History {
    let timeline = pb::Timeline {
        bookmarks: vec![bookmark()],
        states: vec![pb::WholeState {
            position: 1,
            unix_ms: 2,
            base: 3,
            bytes: 4,
            own_from: 5,
            folds: 6,
        }],
        making: Some(pb::Moment {
            position: 1,
            unix_ms: 2,
        }),
        doubts: vec![pb::Span { from: 1, to: 2 }],
        first_unix_ms: 5,
        hosts: vec![pb::HostSpace {
            host: "h".into(),
            free_bytes: 2,
        }],
        refused_rewind: 7,
        refusal: "r".into(),
    };
    History {
        timeline,
        ..history
    }
}

fn with_saved(fold: Option<Fold>) -> History {
    History {
        saved: history(fold).earlier,
        ..History::default()
    }
}

fn with_dating() -> History {
    let dating = pb::Dating {
        restorations: vec![pb::Restoration {
            from_unix_ms: 1,
            to_unix_ms: 2,
            restored_unix_ms: 3,
        }],
        setbacks: vec![pb::Setback {
            peak_unix_ms: 1,
            dated_to: 2,
            position: 3,
        }],
    };
    History {
        dating,
        ..History::default()
    }
}

fn history(fold: Option<Fold>) -> History {
    let mut marks = Marks::default();
    marks.push(Mark {
        number: 1,
        unix_ms: 2,
        offset: Offset(3),
    });
    History {
        earlier: vec![Generation {
            fold,
            end: Offset(700),
            peak_bytes: 8,
            replaced_at: 9,
        }],
        pending: Some(Pending {
            base: JournalId(7),
            at: Offset(800),
            crc32c: 9,
            rewind: Some(rewind()),
            own_from: Some(Offset(790)),
            files_bytes: 10,
        }),
        size: SIZE,
        problem: "why".to_owned().into(),
        shortened: Some(pb::Shortened {
            cause: pb::TrimCause::Bytes.into(),
            at_unix_ms: 4,
        }),
        rewound: Some(pb::Rewound {
            id: 1,
            epoch: 2,
            to_unix_ms: 3,
            undo_unix_ms: 4,
        }),
        dropped_at: 5,
        marks,
        ..History::default()
    }
}

/// The record of a legacy worker's journal, whose bytes are scanned for checkpoints.
fn scanned_journal() -> Journal {
    let mut state = State::default();
    let worker: WorkerRef = "job/worker1".parse().unwrap();
    let opens = [
        Command::OpenWorker(OpenWorker::new(worker.clone(), None, 1)),
        Command::OpenJournal(OpenJournal {
            journal: worker.journal("app-worker1.evlog.journal".parse().unwrap()),
            kind: JournalKind::Raw,
            epoch: Epoch(1),
            expected: None,
            expected_writer: None,
            open_id: 0,
        }),
    ];
    for (index, open) in (1..).zip(opens) {
        state.execute(index, 7, &open, &mut Vec::new()).unwrap();
    }
    state.journals().next().unwrap().clone()
}

fn records() -> Vec<(&'static str, Vec<u8>)> {
    let journal = Journal {
        first: Offset::ZERO,
        once_covered: Offset::ZERO,
        confirmed_cuts: pb::ConfirmedCuts::default(),
        id: JournalId(5),
        owner: WorkerId(1),
        name: "log".parse().unwrap(),
        kind: JournalKind::Raw,
        token: token(),
        writer_from: Offset(10),
        writer_open: true,
        open_id: 99,
        opened_after: Writer(3),
        tail: Offset(1005),
        cuts: 2,
        scan: None,
        fold: None,
        base_of: None,
    };
    let folded = Journal {
        fold: Some(Fold {
            count: 2,
            base: JournalId(6),
            base_end: Offset(100),
            own_from: Offset(500),
            cut_min: Offset(600),
        }),
        ..journal.clone()
    };
    let base = Journal {
        base_of: Some(JournalId(5)),
        ..journal.clone()
    };
    let worker = Worker {
        id: WorkerId(1),
        name: worker(),
        epoch: Epoch(3),
        succession: TakeoverInfo {
            by: "somebody".to_owned(),
            at_unix_ms: 1_700_000_000_000,
            log_index: 17,
        },
        endpoint: Some(Endpoint {
            generation: 1,
            addresses: addresses(),
            by: "somebody".to_owned(),
            at_unix_ms: 1_700_000_000_000,
        }),
        journals: BTreeMap::new(),
        checkpoints: BTreeMap::new(),
        retired_at_unix_ms: None,
        is_removed_by_operator: false,
        kind: crate::domain::WorkerKind::Member,
        kind_source: pb::KindSource::Unspecified,
        stops: None,
        is_abandoned: false,
    };
    let retired = Worker {
        retired_at_unix_ms: Some(1_700_000_000_000),
        ..worker.clone()
    };
    let job = JobRecord {
        id: JobId(1),
        job: Some("job".parse().unwrap()),
        retention: Retention::default(),
    };
    let checkpoint = Checkpoint {
        released: BTreeMap::new(),
        left_out: BTreeMap::new(),
        id: CHECKPOINT,
        offsets: BTreeMap::from([(JournalId(5), Offset(7))]),
        log_index: 20,
        at_unix_ms: 1_700_000_000_000,
        found: true,
    };
    let with_kind = Worker {
        is_removed_by_operator: true,
        kind: crate::domain::WorkerKind::Wallaroo,
        kind_source: pb::KindSource::Change,
        ..retired.clone()
    };
    let with_left_out = Checkpoint {
        left_out: BTreeMap::from([(JournalId(6), Offset(9))]),
        ..checkpoint.clone()
    };
    let counters = Counters {
        next_worker: 2,
        next_journal: 6,
        next_node: 4,
        last_deleted_writer: Writer(8),
        hash: 0x0123_4567_89ab_cdef,
        version: ClusterVersion::FIRST,
        first_epoch: Epoch(1),
        abandoned_below: Epoch(0),
        removed_generations: 0,
    };
    let place = Place {
        segment: 0xfeed,
        offset: 4096,
        bytes: 5000,
        crc32c: 0xdead_beef,
    };
    let key = |key: Key| key.encode(GroupId(0));
    let of_history =
        |number| value::history::encode(journal.id, &history(folded.fold), number).unwrap();
    let (mark_worker, mark_id) = history::Item::History(journal.id, 1).key();
    vec![
        ("journal", value::encode_journal(&journal)),
        ("journal-scanned", value::encode_journal(&scanned_journal())),
        ("worker", value::encode_worker(&worker)),
        ("worker-with-kind", value::encode_worker(&with_kind)),
        (
            "checkpoint-with-left-out",
            value::encode_checkpoint(&with_left_out),
        ),
        ("checkpoint", value::encode_checkpoint(&checkpoint)),
        ("member", value::encode_member(&member())),
        ("counters", value::encode_counters(counters)),
        (
            "counters-2",
            value::encode_counters(Counters {
                version: ClusterVersion(2),
                ..counters
            }),
        ),
        (
            "counters-recovered",
            value::encode_counters(Counters {
                version: ClusterVersion(2),
                first_epoch: Epoch(1_000_007),
                ..counters
            }),
        ),
        (
            "counters-removed",
            value::encode_counters(Counters {
                version: ClusterVersion(3),
                removed_generations: 3,
                ..counters
            }),
        ),
        ("worker-retired", value::encode_worker(&retired)),
        ("journal-folded", value::encode_journal(&folded)),
        ("journal-base", value::encode_journal(&base)),
        ("job", value::encode_bounded_job(&job, None)),
        ("place", place.encode()),
        ("chunk", value::seal(b"bytes")),
        ("key-journal", key(Key::Journal(JournalId(5)))),
        ("key-chunk", key(Key::Chunk(JournalId(5), Offset(9)))),
        ("key-worker", key(Key::Worker(WorkerId(1)))),
        (
            "key-checkpoint",
            key(Key::Checkpoint(WorkerId(1), CHECKPOINT)),
        ),
        ("key-member", key(Key::Member(NodeId(2)))),
        ("key-job", key(Key::Job(JobId(1)))),
        ("key-counters", key(Key::Meta(MetaItem::Counters))),
        ("key-applied", key(Key::Meta(MetaItem::Applied))),
        ("key-recount", key(Key::Meta(MetaItem::Recount))),
        ("key-segment", key(Key::Segment(0xfeed))),
        ("job-bounded", value::encode_bounded_job(&job, Some(1000))),
        ("history", of_history(0)),
        (
            "history-timeline",
            value::history::encode(journal.id, &with_timeline(history(folded.fold)), 0).unwrap(),
        ),
        (
            "history-dating",
            value::history::encode(journal.id, &with_dating(), 0).unwrap(),
        ),
        (
            "history-saved",
            value::history::encode(journal.id, &with_saved(folded.fold), 0).unwrap(),
        ),
        ("history-mark", of_history(1)),
        (
            "key-history-mark",
            key(Key::Checkpoint(mark_worker, mark_id)),
        ),
    ]
}

/// The commands and records of version 12.
fn of_pieces() -> Vec<(&'static str, Vec<u8>)> {
    use history::{Item, Piece, Shared, StoredRange};
    use pb::tend_pieces::{AddIndex, Step};
    let journal = JournalId(1);
    let range = StoredRange::new(JournalId(2), Offset(3), Offset(4));
    let span = pb::Span { from: 5, to: 6 };
    let groups = pb::GroupEffect {
        begins: true,
        ends: true,
        open_at: Some(7),
    };
    let choice = pb::BaseChoice {
        base: 1,
        source: 2,
        position: 3,
        kept: vec![span],
        files_bytes: 4,
        copied_bytes: 5,
    };
    let shared = Shared {
        lists: [(journal, history::List::from_iter([range]).into())].into(),
        pieces: [(
            range,
            Piece {
                index: span,
                groups,
            },
        )]
        .into(),
        indexes: Some(JournalId(8)),
        choice: Some(choice.clone()),
    };
    let command = |step| {
        encode_command(Command::TendPieces(crate::rules::TendPieces {
            journal,
            step,
        }))
        .to_vec()
    };
    let entry = |item: Item| {
        let (worker, id) = item.key();
        [
            Key::Checkpoint(worker, id).encode(GroupId(0)),
            value::history::encode_shared(&shared, item).unwrap(),
        ]
        .concat()
    };
    let add = AddIndex {
        cuts: 9,
        range: Some(range.into()),
        groups: Some(groups),
        index: super::fold::tests::sample_index(),
    };
    vec![
        ("add-index", command(Step::AddIndex(add))),
        ("drop-index", command(Step::DropIndex(5))),
        ("choose", command(Step::Choose(choice))),
        ("history-sharing", entry(Item::Sharing(journal))),
        ("history-list", entry(Item::List(journal))),
        ("history-piece", entry(Item::Piece(range))),
    ]
}

/// The part of a job's record that has the times of its rewinds.
fn of_rewinds() -> Vec<(&'static str, Vec<u8>)> {
    let period = crate::rules::job::PartialRewind {
        from_unix_ms: 1,
        to_unix_ms: 2,
        is_open: true,
    };
    let recovery = pb::StoredRecovery {
        partial_rewinds: vec![period.into()],
        ..pb::StoredRecovery::default()
    };
    vec![(
        "job-partial-rewind",
        prost::Message::encode_to_vec(&recovery),
    )]
}

fn line(name: &str, bytes: &[u8]) -> String {
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{name} {hex}")
}

#[test]
fn every_command_and_stored_value_has_the_bytes_that_were_released() {
    let commands = commands::commands().into_iter().map(|(name, command)| {
        let encoded = encode_command(command.clone());
        assert_eq!(decode_command(encoded.clone()), Ok(command));
        line(name, &encoded)
    });
    let records = [records(), of_pieces(), of_rewinds()].concat();
    let records = records.iter().map(|(name, bytes)| line(name, bytes));
    let found: Vec<String> = commands.chain(records).collect();
    let expected: Vec<&str> = EXPECTED.lines().collect();
    assert_eq!(found, expected, "{}", found.join("\n"));
}
