//! One of each replicated command.

use super::*;

pub(super) fn commands() -> Vec<(&'static str, Command)> {
    let append = Append {
        journal: JournalId(5),
        token: token(),
        at: Offset(1000),
        data: Bytes::from_static(b"bytes"),
    };
    vec![
        (
            "append",
            Command::Append(AppendBatch {
                appends: vec![append],
                at_unix_ms: 1_700_000_000_000,
            }),
        ),
        (
            "open-worker-with-kind",
            Command::OpenWorker(OpenWorker {
                kind: Some(crate::domain::WorkerKind::Writer),
                journal: "notes".parse().ok(),
                revive: true,
                ..OpenWorker::new(worker(), None, 1_700_000_000_000)
            }),
        ),
        (
            "open-worker",
            Command::OpenWorker(OpenWorker::new(worker(), Some(Epoch(2)), 1_700_000_000_000)),
        ),
        (
            "open-journal",
            Command::OpenJournal(OpenJournal {
                journal: journal(),
                kind: JournalKind::Raw,
                epoch: Epoch(2),
                expected: Some(Offset(8)),
                expected_writer: Some(Writer(3)),
                open_id: 99,
            }),
        ),
        (
            "close-writers",
            Command::CloseWriters(vec![(JournalId(5), token())]),
        ),
        (
            "commit-checkpoint",
            Command::CommitCheckpoint(CommitCheckpoint {
                released: BTreeMap::new(),
                worker: worker(),
                epoch: Epoch(2),
                id: CHECKPOINT,
                offsets: BTreeMap::from([("log".parse().unwrap(), Offset(7))]),
                at_unix_ms: 1_700_000_000_000,
                is_complete: false,
            }),
        ),
        ("takeover-latest", takeover(RestorePoint::Latest)),
        ("takeover-line", takeover(RestorePoint::Line)),
        (
            "takeover-checkpoint",
            takeover(RestorePoint::Checkpoint(CHECKPOINT)),
        ),
        (
            "truncate",
            Command::Truncate(Truncate {
                journal: journal(),
                epoch: Epoch(2),
                at: Offset(6),
            }),
        ),
        (
            "delete-journal",
            Command::DeleteJournal(crate::rules::DeleteJournal {
                journal: journal(),
                consent: None,
            }),
        ),
        ("allocate-node", Command::AllocateNode),
        ("announce-member", Command::AnnounceMember(member())),
        (
            "set-endpoint",
            Command::SetEndpoint(SetEndpoint {
                worker: worker(),
                expected_generation: Some(0),
                addresses: addresses(),
                by: "somebody".to_owned(),
                at_unix_ms: 1_700_000_000_000,
            }),
        ),
        (
            "raise-version",
            Command::RaiseVersion(RaiseVersion {
                to: ClusterVersion(2),
                members: vec![NodeId(1), NodeId(2)],
                skip_epochs: 0,
            }),
        ),
        (
            "raise-version-recovered",
            Command::RaiseVersion(RaiseVersion {
                to: ClusterVersion(2),
                members: vec![NodeId(1)],
                skip_epochs: 1_000_000,
            }),
        ),
        (
            "remove-worker",
            Command::RemoveWorker(RemoveWorker {
                worker: worker(),
                expected_epoch: Some(Epoch(2)),
                at_once: true,
                by: "somebody".to_owned(),
                at_unix_ms: 1_700_000_000_000,
            }),
        ),
        (
            "set-retention",
            Command::SetRetention(SetRetention {
                job: Some("job".parse().unwrap()),
                checkpoints: Some(10),
                time_ms: Some(86_400_000),
            }),
        ),
        (
            "fold-journal",
            Command::FoldJournal(FoldJournal {
                journal: journal(),
                epoch: Epoch(2),
                base: "log.new".parse().unwrap(),
                base_end: Offset(100),
                own_from: Offset(500),
                cut_min: Offset(600),
            }),
        ),
        (
            "reset-retention",
            Command::ResetRetention(journal().owner.job),
        ),
        (
            "prune-journal",
            Command::PruneJournal(PruneJournal {
                journal: journal(),
                epoch: Epoch(2),
                expected_tail: None,
            }),
        ),
        (
            "expire",
            Command::Expire(Expire {
                for_compaction: false,
                workers: vec![WorkerId(1), WorkerId(2)],
                at_unix_ms: 1_700_000_000_000,
            }),
        ),
        (
            "change-lease",
            Command::ChangeLease(ChangeLease {
                worker: journal().owner,
                runner: Runner {
                    id: 1,
                    host: "h".into(),
                    lease_ms: 3,
                    guarded: true,
                    caught_up: true,
                    seen_unix_ms: 6,
                    until_ms: 7,
                    sends_consent: false,
                    halts: None,
                    state: None,
                },
                action: pb::change_lease::Action::Acquire(9),
                epoch: Some(Epoch(2)),
            }),
        ),
        (
            "revoke-certificate",
            Command::RevokeCertificate(RevokeCertificate {
                serial: "ab".into(),
            }),
        ),
        (
            "record-backup",
            Command::RecordBackup(RecordBackup {
                taken_unix_ms: 5,
                restored: true,
                at_unix_ms: 6,
            }),
        ),
        (
            "begin-fold",
            Command::BeginFold(BeginFold {
                journal: journal(),
                epoch: Some(Epoch(2)),
                cuts: Some(3),
                at: Offset(500),
                rewind: Some(rewind()),
            }),
        ),
        ("tend-measure", tend(Step::Measure(SIZE))),
        (
            "tend-extend",
            tend(Step::Extend(Extend {
                base: 6,
                at: 7,
                data: Bytes::from_static(b"bytes"),
                crc32c_before: 8,
                crc32c: 9,
            })),
        ),
        (
            "tend-finish",
            tend(Step::Finish(Finish {
                base: 6,
                base_end: 100,
                crc32c: 9,
                own_from: 500,
            })),
        ),
        (
            "tend-trim",
            tend(Step::Trim(Trim {
                keep_from: 500,
                now_unix_ms: 7,
                cause: pb::TrimCause::Space.into(),
            })),
        ),
        (
            "tend-report",
            tend(Step::Report(Report {
                problem: "why".into(),
                base: 6,
            })),
        ),
        (
            "set-keep-bytes",
            Command::SetKeepBytes(SetKeepBytes {
                job: Some(worker().job),
                bytes: Some(1000),
            }),
        ),
        (
            "change-timeline",
            Command::ChangeTimeline(ChangeTimeline {
                worker: worker(),
                at_unix_ms: 6,
                change: pb::change_timeline::Change::AddBookmark(bookmark()),
            }),
        ),
        (
            "control-program",
            Command::ControlProgram(ControlProgram {
                worker: worker(),
                stopped: true,
                restart_epoch: 3,
                by: "b".into(),
                at_unix_ms: 5,
            }),
        ),
        (
            "report-repair",
            Command::ReportRepair(crate::rules::ReportRepair {
                worker: worker(),
                repair: pb::RepairStat {
                    host: "h".into(),
                    left_bytes: Some(2),
                    rewind: Some(3),
                    at_unix_ms: 4,
                },
            }),
        ),
        (
            "report-usage",
            Command::ReportUsage(crate::rules::ReportUsage {
                worker: worker(),
                usage: pb::FileUsage {
                    epoch: 2,
                    is_used: true,
                },
            }),
        ),
        (
            "change-job",
            Command::ChangeJob(crate::rules::ChangeJob {
                job: "j".parse().unwrap(),
                by: "b".into(),
                at_unix_ms: 3,
                id: 0,
                step: pb::change_job::Step::AddSavepoint("s".into()),
            }),
        ),
        (
            "join-rollback",
            Command::JoinRollback(crate::rules::JoinRollback {
                worker: worker(),
                rollback_epoch: 2,
                expected_epoch: Some(Epoch(3)),
                by: "b".into(),
                at_unix_ms: 4,
                endpoint: None,
            }),
        ),
        (
            "note-deploy",
            Command::NoteDeploy(crate::rules::NoteDeploy {
                worker: worker(),
                runner: Some(1),
                deploy: Some(pb::Deploy {
                    serial: 2,
                    digest: 3,
                }),
            }),
        ),
        (
            "record-deploy",
            Command::RecordDeploy(crate::rules::RecordDeploy {
                worker: worker(),
                at_unix_ms: 4,
                step: pb::record_deploy::Step::Begin(pb::DeployStart {
                    deploy: Some(pb::Deploy {
                        serial: 2,
                        digest: 3,
                    }),
                    bookmark: "b".into(),
                }),
            }),
        ),
        (
            "set-max-bytes",
            Command::SetMaxBytes(crate::rules::SetMaxBytes {
                job: Some(worker().job),
                bytes: Some(1000),
            }),
        ),
        (
            "hold-back-job",
            Command::HoldBackJob(crate::rules::HoldBackJob {
                job: worker().job,
                from_bytes: Some(1000),
            }),
        ),
        (
            "note-restore",
            Command::NoteRestore(NoteRestore {
                complete_unix_ms: 1,
                at_unix_ms: 2,
            }),
        ),
        (
            "fence-past",
            Command::FencePast(crate::rules::FencePast::at(1)),
        ),
        (
            "fence-past-abandoning",
            Command::FencePast(crate::rules::FencePast {
                at_unix_ms: 1,
                abandons_later: true,
            }),
        ),
        (
            "free-released",
            Command::FreeReleased(crate::rules::FreeReleased(
                [(JournalId(1), Offset(2))].into(),
            )),
        ),
        (
            "record-event",
            Command::RecordEvent(crate::rules::RecordEvent {
                at_unix_ms: 1,
                news: pb::record_event::News::Members(true),
            }),
        ),
        (
            "report-copy",
            Command::ReportCopy(ReportCopy {
                worker: worker(),
                host: "h".into(),
                at_unix_ms: 3,
                report: pb::report_copy::Report::Offer(pb::CopyPosition {
                    epoch: 4,
                    end: 5,
                    is_complete: true,
                }),
            }),
        ),
        (
            "change-leases",
            Command::ChangeLeases(ChangeLeases {
                changes: vec![ChangeLease {
                    worker: worker(),
                    runner: Runner::default(),
                    action: pb::change_lease::Action::Renew(true),
                    epoch: None,
                }],
                at_unix_ms: 3,
            }),
        ),
    ]
}
