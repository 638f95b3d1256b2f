//! Strategies for every domain type that is stored or travels.

use bytes::Bytes;
use proptest::{
    collection::{btree_map, vec},
    option,
    prelude::*,
    sample::select,
};

use crate::{
    domain::{
        Addresses, CheckpointId, ClusterVersion, Endpoint, Epoch, FencingToken, JobName, JournalId,
        JournalKind, JournalName, JournalRef, NodeId, Offset, OffsetRange, Rejected, RestorePoint,
        Retention, TakenOver, TakeoverInfo, WorkerId, WorkerName, WorkerRef, Writer,
        rejected::what,
    },
    rules::{
        Append, AppendBatch, Appended, Command, CommitCheckpoint, Expire, FoldJournal, Member,
        OpenJournal, OpenWorker, OpenedJournal, Outcome, PruneJournal, RaiseVersion, RemoveWorker,
        SetEndpoint, SetRetention, Takeover, Truncate,
    },
};

/// Any number, and often one at an edge.
pub(in crate::rules) fn number() -> impl Strategy<Value = u64> + Clone {
    prop_oneof![0..3u64, Just(u64::MAX), any::<u64>()]
}

fn name<T: std::fmt::Debug>(
    parse: impl Fn(&str) -> Option<T> + Clone,
) -> impl Strategy<Value = T> + Clone {
    let text = prop_oneof![
        4 => "[a-z0-9 ._:ä€-]{1,12}",
        1 => Just("n".repeat(255)),
    ];
    text.prop_filter_map("no name", move |text| parse(&text))
}

pub(in crate::rules) fn job() -> impl Strategy<Value = JobName> + Clone {
    name(|text| text.parse().ok())
}

fn worker_name() -> impl Strategy<Value = WorkerName> + Clone {
    name(|text| text.parse().ok())
}

pub(in crate::rules) fn journal_name() -> impl Strategy<Value = JournalName> + Clone {
    name(|text| text.parse().ok())
}

pub(in crate::rules) fn worker() -> impl Strategy<Value = WorkerRef> + Clone {
    (job(), worker_name()).prop_map(|(job, worker)| WorkerRef { job, worker })
}

fn journal() -> impl Strategy<Value = JournalRef> + Clone {
    (worker(), journal_name()).prop_map(|(owner, name)| owner.journal(name))
}

pub(in crate::rules) fn kind() -> impl Strategy<Value = JournalKind> + Clone {
    select(&[JournalKind::Ops, JournalKind::Raw])
}

fn epoch() -> impl Strategy<Value = Epoch> + Clone {
    number().prop_map(Epoch)
}

pub(in crate::rules) fn offset() -> impl Strategy<Value = Offset> + Clone {
    number().prop_map(Offset)
}

pub(in crate::rules) fn journal_id() -> impl Strategy<Value = JournalId> + Clone {
    number().prop_map(JournalId)
}

pub(in crate::rules) fn token() -> impl Strategy<Value = FencingToken> + Clone {
    (epoch(), number().prop_map(Writer)).prop_map(|(epoch, writer)| FencingToken { epoch, writer })
}

pub(in crate::rules) fn checkpoint_id() -> impl Strategy<Value = CheckpointId> + Clone {
    (number(), number()).prop_map(|(rollback_epoch, number)| CheckpointId {
        rollback_epoch,
        number,
    })
}

pub(in crate::rules) fn succession() -> impl Strategy<Value = TakeoverInfo> + Clone {
    (any::<String>(), number(), number()).prop_map(|(by, at_unix_ms, log_index)| TakeoverInfo {
        by,
        at_unix_ms,
        log_index,
    })
}

pub(in crate::rules) fn member() -> impl Strategy<Value = Member> + Clone {
    let address = "[a-z0-9.:-]{0,20}";
    (number(), number(), address, address, address).prop_map(
        |(node, incarnation, client_address, peer_address, http_address)| Member {
            node: NodeId(node),
            incarnation,
            client_address,
            peer_address,
            http_address,
        },
    )
}

fn append() -> impl Strategy<Value = Append> {
    let data = vec(any::<u8>(), 0..40).prop_map(Bytes::from);
    (journal_id(), token(), offset(), data).prop_map(|(journal, token, at, data)| Append {
        journal,
        token,
        at,
        data,
    })
}

fn takeover() -> impl Strategy<Value = Takeover> {
    let point = prop_oneof![
        Just(RestorePoint::Latest),
        Just(RestorePoint::Line),
        checkpoint_id().prop_map(RestorePoint::Checkpoint),
    ];
    let parts = (
        worker(),
        option::of(epoch()),
        point,
        any::<String>(),
        number(),
        option::of(addresses()),
        option::of(any::<[bool; 3]>()),
    );
    parts.prop_map(
        |(worker, expected_epoch, point, by, at_unix_ms, endpoint, consent)| Takeover {
            consent: consent.map(|[discard, alone, fence_primary]| crate::domain::Consent {
                discard,
                alone,
                fence_primary,
            }),
            worker,
            expected_epoch,
            point,
            by,
            at_unix_ms,
            endpoint,
        },
    )
}

fn addresses() -> impl Strategy<Value = Addresses> + Clone {
    let address = ("[a-z0-9.-]{1,20}", any::<u16>())
        .prop_map(|(host, port)| format!("{host}:{}", port.max(1)));
    btree_map("[a-z0-9_-]{1,8}", address, 1..5)
        .prop_filter_map("no addresses", |addresses| Addresses::new(addresses).ok())
}

pub(in crate::rules) fn endpoint() -> impl Strategy<Value = Endpoint> + Clone {
    (number(), addresses(), any::<String>(), number()).prop_map(
        |(generation, addresses, by, at_unix_ms)| Endpoint {
            generation,
            addresses,
            by,
            at_unix_ms,
        },
    )
}

fn set_endpoint() -> impl Strategy<Value = SetEndpoint> {
    let parts = (
        worker(),
        option::of(number()),
        addresses(),
        any::<String>(),
        number(),
    );
    parts.prop_map(
        |(worker, expected_generation, addresses, by, at_unix_ms)| SetEndpoint {
            worker,
            expected_generation,
            addresses,
            by,
            at_unix_ms,
        },
    )
}

fn commit() -> impl Strategy<Value = CommitCheckpoint> {
    let offsets = btree_map(journal_name(), offset(), 0..4);
    let parts = (
        worker(),
        epoch(),
        checkpoint_id(),
        offsets,
        number(),
        any::<bool>(),
    );
    parts.prop_map(
        |(worker, epoch, id, offsets, at_unix_ms, is_complete)| CommitCheckpoint {
            released: std::collections::BTreeMap::new(),
            is_complete,
            worker,
            epoch,
            id,
            offsets,
            at_unix_ms,
        },
    )
}

/// Any command.
#[expect(clippy::too_many_lines, reason = "one arm per command")]
pub(in crate::rules) fn command() -> impl Strategy<Value = Command> {
    let open_worker = (worker(), option::of(epoch()), number())
        .prop_map(|(worker, epoch, at_unix_ms)| OpenWorker::new(worker, epoch, at_unix_ms));
    let expected_writer = option::of(number().prop_map(Writer));
    let writer = (expected_writer, number());
    let open_journal = (journal(), kind(), epoch(), option::of(offset()), writer).prop_map(
        |(journal, kind, epoch, expected, (expected_writer, open_id))| OpenJournal {
            journal,
            kind,
            epoch,
            expected,
            expected_writer,
            open_id,
        },
    );
    let truncate = (journal(), epoch(), offset()).prop_map(|(journal, epoch, at)| Truncate {
        journal,
        epoch,
        at,
    });
    prop_oneof![
        (vec(append(), 0..4), number()).prop_map(|(appends, at_unix_ms)| {
            Command::Append(AppendBatch {
                appends,
                at_unix_ms,
            })
        }),
        open_worker.prop_map(Command::OpenWorker),
        open_journal.prop_map(Command::OpenJournal),
        vec((journal_id(), token()), 0..4).prop_map(Command::CloseWriters),
        commit().prop_map(Command::CommitCheckpoint),
        takeover().prop_map(Command::Takeover),
        truncate.prop_map(Command::Truncate),
        journal().prop_map(Command::deleting),
        Just(Command::AllocateNode),
        member().prop_map(Command::AnnounceMember),
        set_endpoint().prop_map(Command::SetEndpoint),
        (
            1..=ClusterVersion::NEWEST.0,
            vec(number().prop_map(NodeId), 0..4),
            number()
        )
            .prop_map(|(to, members, skip_epochs)| {
                Command::RaiseVersion(RaiseVersion {
                    to: ClusterVersion(to),
                    members,
                    skip_epochs,
                })
            }),
        remove_worker(),
        fold_journal(),
        job().prop_map(Command::ResetRetention),
        (journal(), epoch(), option::of(offset())).prop_map(|(journal, epoch, expected_tail)| {
            Command::PruneJournal(PruneJournal {
                journal,
                epoch,
                expected_tail,
            })
        }),
        (
            option::of(job()),
            option::of(any::<u32>()),
            option::of(number())
        )
            .prop_map(|(job, checkpoints, time_ms)| {
                Command::SetRetention(SetRetention {
                    job,
                    checkpoints,
                    time_ms,
                })
            }),
        (vec(number().prop_map(WorkerId), 0..4), number()).prop_map(|(workers, at_unix_ms)| {
            Command::Expire(Expire {
                for_compaction: true,
                workers,
                at_unix_ms,
            })
        }),
    ]
}

fn fold_journal() -> impl Strategy<Value = Command> {
    let offsets = (offset(), offset(), offset());
    let parts = (journal(), epoch(), journal_name(), offsets);
    parts.prop_map(|(journal, epoch, base, (base_end, own_from, cut_min))| {
        Command::FoldJournal(FoldJournal {
            journal,
            epoch,
            base,
            base_end,
            own_from,
            cut_min,
        })
    })
}

fn remove_worker() -> impl Strategy<Value = Command> {
    let parts = (
        worker(),
        option::of(epoch()),
        any::<bool>(),
        any::<String>(),
        number(),
    );
    parts.prop_map(|(worker, expected_epoch, at_once, by, at_unix_ms)| {
        Command::RemoveWorker(RemoveWorker {
            worker,
            expected_epoch,
            at_once,
            by,
            at_unix_ms,
        })
    })
}

pub(in crate::rules) fn retention() -> impl Strategy<Value = Retention> {
    (any::<u32>(), number()).prop_map(|(checkpoints, time_ms)| Retention {
        checkpoints,
        time_ms,
    })
}

fn rejected_by_name() -> impl Strategy<Value = Rejected> {
    let wrong_kind =
        (journal(), kind(), kind()).prop_map(|(journal, has, wanted)| Rejected::WrongKind {
            journal,
            has,
            wanted,
        });
    let fenced = (worker(), epoch(), epoch(), succession()).prop_map(
        |(worker, held, current, succession)| Rejected::EpochFenced {
            worker,
            held,
            current,
            succession,
        },
    );
    let opened = (journal(), number(), number()).prop_map(|(journal, over, newest)| {
        Rejected::OpenedMeanwhile {
            journal,
            over: Writer(over),
            newest: Writer(newest),
        }
    });
    let no_line = (job(), vec(worker_name(), 0..4))
        .prop_map(|(job, late)| Rejected::NoRecoveryLine { job, late });
    let stale = (worker(), number(), number()).prop_map(|(worker, expected, current)| {
        Rejected::StaleEndpoint {
            worker,
            expected,
            current,
        }
    });
    prop_oneof![
        job().prop_map(|job| Rejected::UnknownJob { job }),
        worker().prop_map(|worker| Rejected::UnknownWorker { worker }),
        journal().prop_map(|journal| Rejected::UnknownJournal { journal }),
        wrong_kind,
        fenced,
        opened,
        no_line,
        stale,
    ]
}

fn rejected_by_number() -> impl Strategy<Value = Rejected> {
    let fenced = (journal_id(), token(), token()).prop_map(|(journal, held, newest)| {
        Rejected::WriterFenced {
            journal,
            held,
            newest,
        }
    });
    let wrong_offset = (journal_id(), offset(), offset())
        .prop_map(|(journal, at, tail)| Rejected::WrongOffset { journal, at, tail });
    let too_large =
        (select(&what::ALL), number(), number()).prop_map(|(what, bytes, bytes_max)| {
            Rejected::TooLarge {
                what,
                bytes,
                bytes_max,
            }
        });
    let too_many = (select(&what::ALL), number())
        .prop_map(|(what, count_max)| Rejected::TooMany { what, count_max });
    prop_oneof![
        journal_id().prop_map(|journal| Rejected::UnknownJournalId { journal }),
        journal_id().prop_map(|journal| Rejected::EmptyAppend { journal }),
        number().prop_map(|node| Rejected::ForeignIncarnation { node: NodeId(node) }),
        number().prop_map(|node| Rejected::UnknownMember { node: NodeId(node) }),
        fenced,
        wrong_offset,
        too_large,
        too_many,
    ]
}

fn rejected_by_checkpoint() -> impl Strategy<Value = Rejected> {
    let beyond =
        (checkpoint_id(), journal(), offset(), offset()).prop_map(|(id, journal, offset, tail)| {
            Rejected::CheckpointBeyondTail {
                id,
                journal,
                offset,
                tail,
            }
        });
    let not_newer = (worker(), checkpoint_id(), checkpoint_id())
        .prop_map(|(worker, id, last)| Rejected::CheckpointNotNewer { worker, id, last });
    let unknown = (worker(), checkpoint_id())
        .prop_map(|(worker, id)| Rejected::UnknownCheckpoint { worker, id });
    let cut =
        (journal(), offset(), checkpoint_id(), offset()).prop_map(|(journal, at, id, covered)| {
            Rejected::CutBelowCheckpoint {
                journal,
                at,
                id,
                covered,
            }
        });
    prop_oneof![beyond, not_newer, unknown, cut]
}

fn rejected_by_job() -> impl Strategy<Value = Rejected> {
    let ids = (
        checkpoint_id(),
        checkpoint_id(),
        option::of(checkpoint_id()),
    );
    (worker(), ids, number(), number()).prop_flat_map(|(it, (id, other, known), one, two)| {
        let (worker, job) = (|| it.clone(), || it.job.clone());
        select(vec![
            Rejected::DiscardsCheckpoints {
                job: job(),
                after: known,
                newest: id,
            },
            Rejected::RolledBackAlone {
                worker: worker(),
                id,
            },
            Rejected::LacksDeletedWorkers {
                job: job(),
                id,
                deleted: one,
            },
            Rejected::ProgramRuns {
                worker: worker(),
                host: "h".into(),
                revision: one,
                remaining_ms: two,
            },
            Rejected::WriterIsAlive {
                worker: worker(),
                kind: crate::domain::WorkerKind::Mirror,
            },
            Rejected::WrongWorkerKind {
                worker: worker(),
                kind: crate::domain::WorkerKind::Wallaroo,
                advice: "a".into(),
            },
            Rejected::WorkerRemoved { worker: worker() },
            Rejected::NotInLine { worker: worker() },
            Rejected::Abandoned { worker: worker() },
            Rejected::OfRemovedJob { worker: worker() },
            Rejected::CheckpointBeforeLine {
                worker: worker(),
                id,
                line: other,
            },
            Rejected::CheckpointDiscarded {
                worker: worker(),
                id,
                next: other,
            },
            Rejected::MayLackWrites {
                worker: worker(),
                id,
                known,
            },
        ])
    })
}

/// Any rejection.
pub(in crate::rules) fn rejected() -> impl Strategy<Value = Rejected> {
    prop_oneof![
        7 => rejected_by_name(),
        8 => rejected_by_number(),
        4 => rejected_by_checkpoint(),
        9 => rejected_by_job(),
    ]
}

fn taken_over() -> impl Strategy<Value = TakenOver> {
    let journals = btree_map(journal_name(), (journal_id(), kind(), offset()), 0..4);
    let cut = vec(option::of(offset()), 4);
    let parts = (
        epoch(),
        option::of(checkpoint_id()),
        (journals, cut),
        number(),
        option::of(endpoint()),
    );
    parts.prop_map(
        |(epoch, checkpoint, (journals, cut), log_index, endpoint)| TakenOver {
            epoch,
            checkpoint,
            cut: journals
                .keys()
                .cloned()
                .zip(cut)
                .filter_map(|(name, before)| Some((name, before?)))
                .collect(),
            journals,
            log_index,
            endpoint,
        },
    )
}

/// Any outcome that is not a rejection.
pub(in crate::rules) fn outcome() -> impl Strategy<Value = Outcome> {
    let appended = (offset(), offset(), offset()).prop_map(|(from, to, tail)| Appended {
        range: OffsetRange { from, to },
        tail,
    });
    let answer = prop_oneof![appended.prop_map(Ok), rejected().prop_map(Err)];
    let opened =
        (journal_id(), token(), offset()).prop_map(|(journal, token, tail)| OpenedJournal {
            journal,
            token,
            tail,
        });
    prop_oneof![
        vec(answer, 0..4).prop_map(Outcome::Appended),
        (epoch(), any::<bool>())
            .prop_map(|(epoch, created)| Outcome::WorkerOpened { epoch, created }),
        opened.prop_map(Outcome::JournalOpened),
        number().prop_map(|log_index| Outcome::CheckpointCommitted { log_index }),
        taken_over().prop_map(Outcome::TakenOver),
        offset().prop_map(|tail| Outcome::Truncated { tail }),
        number().prop_map(|node| Outcome::NodeAllocated(NodeId(node))),
        Just(Outcome::WritersClosed),
        Just(Outcome::JournalDeleted),
        Just(Outcome::MemberAnnounced),
        number().prop_map(|generation| Outcome::EndpointSet { generation }),
        any::<u32>().prop_map(|version| Outcome::VersionInForce(ClusterVersion(version))),
        option::of(number()).prop_map(|kept_until| Outcome::WorkerRemoved { kept_until }),
        retention().prop_map(Outcome::RetentionSet),
        Just(Outcome::Expired),
        option::of(checkpoint_id()).prop_map(|needed_by| Outcome::JournalFolded { needed_by }),
    ]
}
