use proptest::{
    collection::{btree_map, vec},
    prelude::*,
    sample::Index,
};

use super::*;
use crate::{
    domain::legacy::CheckpointIds,
    rules::{
        journal::Fold,
        legacy::scan::{CheckpointIdsScan, EventLogScan, Finding, JournalScan, Scan},
        samples,
    },
};

fn journals() -> impl Strategy<Value = Journal> {
    let numbers = (samples::number(), samples::number(), samples::number());
    let offsets = (samples::offset(), samples::offset());
    let named = (samples::journal_name(), samples::kind());
    let scan = proptest::option::of(scans());
    let opened = (samples::number(), samples::number().prop_map(Writer));
    let writer = (samples::token(), any::<bool>(), opened);
    let ends = (samples::offset(), samples::offset(), samples::offset());
    let fold = (samples::number(), samples::journal_id(), ends);
    let fold = fold.prop_map(|(count, base, (base_end, own_from, cut_min))| Fold {
        count,
        base,
        base_end,
        own_from,
        cut_min,
    });
    let base_of = (1..u64::MAX).prop_map(JournalId);
    let folds = (proptest::option::of(fold), proptest::option::of(base_of));
    (numbers, named, writer, offsets, (scan, folds)).prop_map(
        |(
            (id, owner, cuts),
            (name, kind),
            (token, writer_open, (open_id, opened_after)),
            (writer_from, tail),
            (scan, (fold, base_of)),
        )| {
            Journal {
                first: Offset::ZERO,
                once_covered: Offset::ZERO,
                confirmed_cuts: pb::ConfirmedCuts::default(),
                id: JournalId(id),
                owner: WorkerId(owner),
                name,
                kind,
                token,
                writer_from,
                writer_open,
                open_id,
                opened_after,
                tail,
                cuts,
                scan,
                fold,
                base_of,
            }
        },
    )
}

fn scans() -> impl Strategy<Value = JournalScan> {
    let bytes = || vec(any::<u8>(), 0..30);
    let numbers = || (samples::number(), samples::number(), samples::number());
    let log = (samples::offset(), bytes(), samples::number(), any::<bool>()).prop_map(
        |(entry, head, skip, lost)| {
            Scan::EventLog(EventLogScan {
                entry,
                head,
                skip,
                lost,
            })
        },
    );
    let strings = (bytes(), bytes(), bytes());
    let ids = (samples::offset(), strings, samples::number(), any::<bool>()).prop_map(
        |(record, (head, path_end, data_end), passed, lost)| {
            Scan::CheckpointIds(CheckpointIdsScan {
                record,
                head,
                passed,
                path_end,
                data_end,
                lost,
            })
        },
    );
    let found = prop_oneof![
        (samples::number(), samples::offset()).prop_map(|(id, end)| Finding::Written { id, end }),
        samples::offset().prop_map(|end| Finding::Ended { end }),
        (numbers(), samples::offset(), samples::offset()).prop_map(
            |((current, complete, rollback), at, end)| Finding::Ids {
                ids: CheckpointIds {
                    current,
                    complete,
                    rollback,
                },
                at,
                end,
            }
        ),
    ];
    let passed = proptest::option::of(samples::number());
    let runs = (
        vec(samples::number(), 0..4),
        samples::number(),
        samples::offset(),
    );
    (prop_oneof![log, ids], vec(found, 0..4), passed, runs).prop_map(
        |(scan, waiting, passed, (reused, ended_runs, run_from))| JournalScan {
            scan,
            waiting,
            passed,
            reused,
            ended_runs,
            run_from,
        },
    )
}

fn workers() -> impl Strategy<Value = Worker> {
    let retired = proptest::option::of(samples::number());
    let numbers = (samples::number(), samples::number(), retired);
    let endpoint = proptest::option::of(samples::endpoint());
    (numbers, samples::worker(), samples::succession(), endpoint).prop_map(
        |((id, epoch, retired_at_unix_ms), name, succession, endpoint)| Worker {
            endpoint,
            retired_at_unix_ms,
            stops: retired_at_unix_ms.map(|from_epoch| pb::Stops {
                from_epoch,
                is_first_epoch: true,
            }),
            is_abandoned: retired_at_unix_ms.is_none(),
            ..Worker::new(WorkerId(id), name, Epoch(epoch), succession)
        },
    )
}

fn checkpoints() -> impl Strategy<Value = Checkpoint> {
    let offsets = btree_map(
        samples::number().prop_map(JournalId),
        samples::offset(),
        0..5,
    );
    let numbers = (samples::number(), samples::number());
    (samples::checkpoint_id(), offsets, numbers, any::<bool>()).prop_map(
        |(id, offsets, (log_index, at_unix_ms), found)| Checkpoint {
            released: BTreeMap::new(),
            left_out: BTreeMap::new(),
            id,
            offsets,
            log_index,
            at_unix_ms,
            found,
        },
    )
}

/// A record's bytes with one bit turned and its end cut off, or one of the two.
fn damage(mut raw: Vec<u8>, bit: Index, keep: Index) -> Bytes {
    let bit = bit.index(raw.len() * 8);
    let keep = keep.index(2 * raw.len());
    if let Some(byte) = raw.get_mut(bit / 8) {
        *byte ^= 1 << (bit % 8);
    }
    raw.truncate(keep);
    raw.into()
}

fn is_damage<T: std::fmt::Debug>(found: Result<T, CodecError>, object: &str) -> bool {
    matches!(found, Err(CodecError::Damaged { what, .. }) if what == object)
}

proptest! {
    #[test]
    fn a_flipped_bit_is_found(body in vec(any::<u8>(), 0..200), bit in any::<Index>()) {
        let mut raw = seal(&body);
        prop_assert_eq!(open("x", raw.clone().into()), Ok(Bytes::from(body)));
        let bit = bit.index(raw.len() * 8);
        *raw.get_mut(bit / 8).unwrap() ^= 1 << (bit % 8);
        prop_assert!(is_damage(open("x", raw.into()), "x"));
    }

    #[test]
    fn a_cut_frame_is_found(body in vec(any::<u8>(), 1..200), keep in any::<Index>()) {
        let mut raw = seal(&body);
        raw.truncate(keep.index(raw.len()));
        prop_assert!(is_damage(open("x", raw.into()), "x"));
    }

    #[test]
    fn journals_come_back_or_are_damaged(
        journal in journals(), bit in any::<Index>(), keep in any::<Index>(),
    ) {
        let raw = encode_journal(&journal);
        prop_assert_eq!(decode_journal(raw.clone().into()), Ok(journal));
        prop_assert!(is_damage(decode_journal(damage(raw, bit, keep)), JOURNAL));
    }

    #[test]
    fn workers_come_back_or_are_damaged(
        worker in workers(), bit in any::<Index>(), keep in any::<Index>(),
    ) {
        let raw = encode_worker(&worker);
        prop_assert_eq!(decode_worker(raw.clone().into()), Ok(worker));
        prop_assert!(is_damage(decode_worker(damage(raw, bit, keep)), WORKER));
    }

    #[test]
    fn checkpoints_come_back_or_are_damaged(
        checkpoint in checkpoints(), bit in any::<Index>(), keep in any::<Index>(),
    ) {
        let raw = encode_checkpoint(&checkpoint);
        prop_assert_eq!(decode_checkpoint(raw.clone().into()), Ok(checkpoint));
        prop_assert!(is_damage(decode_checkpoint(damage(raw, bit, keep)), CHECKPOINT));
    }

    #[test]
    fn members_come_back_or_are_damaged(
        member in samples::member(), bit in any::<Index>(), keep in any::<Index>(),
    ) {
        let raw = encode_member(&member);
        prop_assert_eq!(decode_member(raw.clone().into()), Ok(member));
        prop_assert!(is_damage(decode_member(damage(raw, bit, keep)), MEMBER));
    }

    #[test]
    fn jobs_come_back_or_are_damaged(
        id in any::<u64>(), job in proptest::option::of(samples::job()), retention in samples::retention(),
        bit in any::<Index>(), keep in any::<Index>(),
    ) {
        let record = JobRecord { id: JobId(id), job, retention };
        let raw = encode_bounded_job(&record, None);
        prop_assert_eq!(decode_job(raw.clone().into()), Ok(record));
        prop_assert!(is_damage(decode_job(damage(raw, bit, keep)), JOB));
    }

    #[test]
    fn counters_come_back_or_are_damaged(
        numbers in any::<[u64; 7]>(), version in 1..=ClusterVersion::NEWEST.0, bit in any::<Index>(), keep in any::<Index>(),
    ) {
        let version = ClusterVersion(version);
        let [next_worker, next_journal, next_node, writer, hash, epoch, removed_generations] = numbers;
        let first_epoch = Epoch(epoch.max(1));
        let last_deleted_writer = Writer(writer);
        let counters = Counters { next_worker, next_journal, next_node, last_deleted_writer, hash, version, first_epoch, abandoned_below: Epoch(epoch / 2), removed_generations };
        let raw = encode_counters(counters);
        prop_assert_eq!(decode_counters(raw.clone().into()), Ok(counters));
        prop_assert!(is_damage(decode_counters(damage(raw, bit, keep)), COUNTERS));
    }

    /// A checksum that matches does not make a record of any bytes.
    #[test]
    fn a_sealed_body_is_a_record_or_damage(body in vec(any::<u8>(), 0..60)) {
        let raw = Bytes::from(seal(&body));
        if let Err(error) = decode_journal(raw.clone()) {
            prop_assert!(is_damage::<()>(Err(error), JOURNAL));
        }
        if let Err(error) = decode_worker(raw.clone()) {
            prop_assert!(is_damage::<()>(Err(error), WORKER));
        }
        if let Err(error) = decode_checkpoint(raw) {
            prop_assert!(is_damage::<()>(Err(error), CHECKPOINT));
        }
    }
}

#[test]
fn zeros_are_not_a_frame() {
    assert!(open("x", Bytes::from_static(&[0; 64])).is_err());
}

#[test]
fn a_frame_of_another_format_is_refused() {
    let body = [FORMAT + 1, 7];
    let mut raw = crc32c::crc32c(&body).to_le_bytes().to_vec();
    raw.extend_from_slice(&body);
    let refused = open("x", raw.into()).unwrap_err();
    assert_eq!(
        refused.to_string(),
        "x has format 2, but this release reads only formats up to 1: use a newer dos-cluster"
    );
}

#[test]
fn a_record_that_lacks_a_part_is_damaged() {
    let sealed = |body: Vec<u8>| Bytes::from(seal(&body));
    let nameless = sealed(pb::StoredJournal::default().encode_to_vec());
    assert!(is_damage(decode_journal(nameless), JOURNAL));
    let kindless = pb::StoredJournal {
        name: "a".to_owned(),
        ..Default::default()
    };
    let kindless = sealed(kindless.encode_to_vec());
    assert!(is_damage(decode_journal(kindless), JOURNAL));
    let first = pb::StoredWorker {
        job: "j".to_owned(),
        worker: "w".to_owned(),
        ..Default::default()
    };
    let first = sealed(first.encode_to_vec());
    assert!(is_damage(decode_worker(first), WORKER));
    let of = |journals: &[u64], offsets: &[u64]| pb::StoredCheckpoint {
        id: Some(Default::default()),
        journals: journals.to_vec(),
        offsets: offsets.to_vec(),
        ..Default::default()
    };
    for bad in [
        pb::StoredCheckpoint::default(),
        of(&[1, 2], &[3]),
        of(&[1], &[3, 4]),
        of(&[1, 1], &[3, 4]),
    ] {
        let bad = sealed(bad.encode_to_vec());
        assert!(is_damage(decode_checkpoint(bad), CHECKPOINT));
    }
    let good = sealed(of(&[1, 2], &[3, 4]).encode_to_vec());
    assert!(decode_checkpoint(good).is_ok());
}
