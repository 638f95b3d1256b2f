use std::{
    path::PathBuf,
    sync::{atomic::AtomicI64, mpsc},
};

mod damage;
mod model;
mod prepared;

use super::{
    memory::Plan,
    record::{Generation, decode},
    segment::{FIRST_RECORD, decode_header, list, segment_path},
    *,
};
use crate::{
    env::{fs, sync::Mutex},
    storage::crashsafe,
};

fn id(term: u64, index: u64) -> LogId {
    LogId {
        term,
        node_id: 1,
        index,
    }
}

fn entry(term: u64, index: u64, bytes: usize) -> LogEntry {
    let pattern = u8::try_from((term * 31 + index) % 251).unwrap();
    LogEntry {
        log_id: id(term, index),
        kind: 1,
        payload: vec![pattern; bytes].into(),
    }
}

fn vote(term: u64) -> Vote {
    Vote {
        term,
        node_id: 2,
        committed: term.is_multiple_of(2),
    }
}

fn small() -> WalOptions {
    WalOptions {
        segment_bytes: 8 << 10,
        batch_bytes_max: 4 << 10,
        cache_bytes_max: 300,
        ..WalOptions::default()
    }
}

fn try_open(dir: &Path) -> Result<(Wal, Recovered), StorageError> {
    Wal::open(dir, small(), WriteGate::new())
}

fn open(dir: &Path) -> (Wal, Recovered) {
    try_open(dir).unwrap()
}

fn wait<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap()
        .block_on(future)
}

fn entries(wal: &Wal, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogEntry>, StorageError> {
    wait(wal.entries(range, bytes_max))
}

/// A directory in memory where there is one: these tests sync thousands of times, and no power is cut.
fn scratch() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| tempfile::tempdir().unwrap())
}

/// Appends and waits for the sync.
fn append(wal: &Wal, entries: Vec<LogEntry>) {
    let (done, synced) = mpsc::channel();
    wal.append(entries, Box::new(move |result| done.send(result).unwrap()))
        .unwrap();
    synced.recv().unwrap().unwrap();
}

fn close(wal: Wal) {
    wait(wal.close()).unwrap();
}

fn all(wal: &Wal) -> Vec<LogEntry> {
    let Some(last) = wal.last_log_id() else {
        return Vec::new();
    };
    let Some(first) = wal.first_log_id() else {
        return Vec::new();
    };
    let mut next = first.index;
    let mut found = Vec::new();
    while next <= last.index {
        let some = entries(wal, next..last.index + 1, 1000).unwrap();
        assert!(!some.is_empty());
        next += some.len() as u64;
        found.extend(some);
    }
    found
}

#[test]
fn a_segment_that_was_deleted_can_still_be_purged() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    for index in 0..3 {
        append(&wal, vec![entry(1, index, 3000)]);
    }
    std::fs::remove_file(segment_path(dir.path(), 1)).unwrap();
    wal.purge(id(1, 1)).unwrap();
    append(&wal, vec![entry(1, 3, 10)]);
    close(wal);
    assert_eq!(
        all(&open(dir.path()).0),
        [entry(1, 2, 3000), entry(1, 3, 10)]
    );
}

/// The files of a directory, to make it again as it was.
#[derive(Clone, PartialEq)]
struct Image(Vec<(PathBuf, Vec<u8>)>);

impl Image {
    fn of(dir: &Path) -> Self {
        let mut names = fs::list_dir(dir).unwrap();
        names.sort_unstable();
        Self(
            names
                .into_iter()
                .map(|name| (name.clone().into(), fs::read(dir.join(name)).unwrap()))
                .collect(),
        )
    }

    fn restore(&self, dir: &Path) {
        fs::remove_dir_all(dir).unwrap();
        fs::create_dir_all(dir).unwrap();
        for (name, bytes) in &self.0 {
            put(&dir.join(name), bytes);
        }
    }

    fn file(&mut self, name: &Path) -> &mut Vec<u8> {
        let name = Path::new(name.file_name().unwrap());
        &mut self.0.iter_mut().find(|(file, _)| file == name).unwrap().1
    }
}

fn put(path: &Path, bytes: &[u8]) {
    let file = fs::open_or_create(path).unwrap();
    file.set_len(0).unwrap();
    fs::write_all_at(&file, bytes, 0).unwrap();
}

/// Offset and length of each record in a segment.
fn records(path: &Path) -> Vec<(usize, usize)> {
    let bytes = fs::read(path).unwrap();
    let sequence = u64::from_str_radix(path.file_stem().unwrap().to_str().unwrap(), 16).unwrap();
    let generation: Generation = decode_header(path, &bytes, sequence).unwrap().unwrap();
    let mut found = Vec::new();
    let mut offset = FIRST_RECORD as usize;
    while let Ok(frame) = decode(&bytes[offset..], generation) {
        found.push((offset, frame.bytes as usize));
        offset += frame.bytes as usize;
    }
    found
}

/// The log's numbers once they are as wanted: segments are released after the answer.
fn settled(wal: &Wal, wanted: impl Fn(&WalStats) -> bool) -> WalStats {
    for _ in 0..1000 {
        let stats = wal.stats();
        if wanted(&stats) {
            return stats;
        }
        wait(wal.save_vote(wal.vote().unwrap_or(vote(1)))).unwrap();
    }
    panic!("{:?}", wal.stats());
}

fn newest(dir: &Path) -> PathBuf {
    segment_path(dir, *list(dir).unwrap().segments.last().unwrap())
}

#[test]
fn entries_votes_and_marks_survive_reopening() {
    let dir = scratch();
    let (wal, recovered) = open(dir.path());
    assert_eq!(
        (
            recovered.vote,
            recovered.last_log_id,
            recovered.first_log_id
        ),
        (None, None, None)
    );
    append(&wal, (0..10).map(|index| entry(1, index, 50)).collect());
    wait(wal.save_vote(vote(4))).unwrap();
    wal.save_committed(Some(id(1, 7))).unwrap();
    wal.purge(id(1, 2)).unwrap();
    wal.truncate_after(Some(id(1, 8))).unwrap();
    let before = all(&wal);
    assert_eq!(before.len(), 6);
    close(wal);

    let (wal, recovered) = open(dir.path());
    assert_eq!(recovered.vote, Some(vote(4)));
    assert_eq!(recovered.committed, Some(id(1, 7)));
    assert_eq!(recovered.last_purged, Some(id(1, 2)));
    assert_eq!(recovered.first_log_id, Some(id(1, 3)));
    assert_eq!(recovered.last_log_id, Some(id(1, 8)));
    assert_eq!(recovered.report.cut, None);
    assert_eq!(all(&wal), before);
    assert_eq!(wal.log_id(8), Some(id(1, 8)));
    assert_eq!((wal.log_id(2), wal.log_id(9)), (None, None));
}

#[test]
fn purged_segments_are_used_again_and_few_are_kept() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    let mut next = 0;
    for round in 0..6 {
        append(
            &wal,
            (next..next + 100)
                .map(|index| entry(round, index, 500))
                .collect(),
        );
        next += 100;
        wal.purge(id(round, next - 2)).unwrap();
        wait(wal.save_vote(vote(round))).unwrap();
        let stats = settled(&wal, |stats| stats.segments <= 2 && stats.spares == 4);
        assert!(stats.bytes_on_disk <= 6 * 9000, "{stats:?}");
    }
    close(wal);
    let (wal, recovered) = open(dir.path());
    assert_eq!(recovered.vote, Some(vote(5)));
    assert_eq!(all(&wal), [entry(5, next - 1, 500)]);
}

#[test]
fn a_log_on_a_real_disk_says_what_was_put_there_while_segments_are_used_again_and_after_it_is_opened_again()
 {
    // `scratch` is in memory, where nothing has to begin at a block.
    let dir = tempfile::tempdir().unwrap();
    let made = |index| entry(1, index, usize::try_from(index * 37 % 1500).unwrap());
    let mut next = 0;
    for _ in 0..4 {
        let (wal, recovered) = open(dir.path());
        assert_eq!(recovered.report.cut, None);
        for _ in 0..60 {
            append(&wal, vec![made(next)]);
            next += 1;
            if next % 16 == 0 {
                wal.purge(id(1, next - 8)).unwrap();
            }
        }
        let first = next / 16 * 16 - 7;
        let held: Vec<_> = (first..next).map(made).collect();
        assert_eq!(all(&wal), held);
        close(wal);
        let (wal, recovered) = open(dir.path());
        assert_eq!(recovered.report.cut, None);
        assert_eq!(all(&wal), held);
        close(wal);
    }
    assert!(list(dir.path()).unwrap().spares.len() <= 4);
}

#[test]
fn a_segment_is_not_reused_while_a_reader_has_it() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    append(&wal, (0..40).map(|index| entry(1, index, 500)).collect());
    let plan = wal.shared.lock().plan(0..3, 10_000).unwrap();
    wal.purge(id(1, 39)).unwrap();
    append(&wal, (40..80).map(|index| entry(1, index, 500)).collect());
    let Plan::OnDisk(spans) = plan else {
        panic!("the entries are not cached any more")
    };
    assert_eq!(
        reader::read(&spans).unwrap(),
        (0..3).map(|index| entry(1, index, 500)).collect::<Vec<_>>()
    );
    drop(spans);
    wal.purge(id(1, 79)).unwrap();
    wait(wal.save_vote(vote(1))).unwrap();
    let first = segment_path(dir.path(), 1);
    close(wal);
    drop(open(dir.path()));
    assert!(!fs::exists(&first).unwrap());
}

fn bytes_at(place: &PayloadPlace, bytes: usize) -> Vec<u8> {
    let mut found = vec![0; bytes];
    let file = fs::open(place.path()).unwrap();
    fs::read_exact_at(&file, &mut found, u64::from(place.offset)).unwrap();
    found
}

#[test]
fn the_place_of_an_entry_is_where_its_payload_is_and_never_that_of_another() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    let old: Vec<_> = (1..=9).map(|index| entry(1, index, 700)).collect();
    append(&wal, old.clone());
    for entry in &old {
        let place = wal.place(entry.log_id).unwrap();
        assert!(bytes_at(&place, 700) == *entry.payload);
    }
    assert!(wal.place(id(1, 10)).is_none());
    // What replaces entries on disk is behind what replaces them in memory.
    wal.truncate_after(Some(id(1, 4))).unwrap();
    let new = entry(2, 5, 300);
    let (done, synced) = mpsc::channel();
    wal.append(
        vec![new.clone()],
        Box::new(move |result| done.send(result).unwrap()),
    )
    .unwrap();
    if let Some(place) = wal.place(new.log_id) {
        assert!(bytes_at(&place, 300) == *new.payload);
    }
    synced.recv().unwrap().unwrap();
    assert!(bytes_at(&wal.place(new.log_id).unwrap(), 300) == *new.payload);
    assert!(wal.place(id(1, 5)).is_none());
    wal.purge(id(1, 4)).unwrap();
    append(&wal, vec![entry(2, 6, 10)]);
    assert!(wal.place(id(1, 4)).is_none());
}

#[test]
fn a_spare_is_not_used_if_it_was_linked_again_or_had_the_same_number_in_another_log() {
    let dir = scratch();
    let [log, other, name] = ["log", "other", "name"].map(|name| dir.path().join(name));
    close(open(&other).0);
    let foreign = segment_path(&other, 1);
    assert!(!segment::is_reusable(&foreign, 1) && segment::is_reusable(&foreign, 2));

    let (wal, _) = open(&log);
    let before = fs::read(&foreign).unwrap();
    assert!(give_back(&log, &foreign, 70).unwrap());
    fs::hard_link(&list(&log).unwrap().spares[0], &name).unwrap();
    append(&wal, (0..30).map(|index| entry(1, index, 500)).collect());
    assert!(list(&log).unwrap().spares.is_empty());
    assert!(fs::read(&name).unwrap() == before);
}

#[test]
fn a_segment_that_the_state_store_gives_back_is_written_over() {
    let dir = scratch();
    let (log, file, name) = (
        dir.path().join("log"),
        dir.path().join("file"),
        dir.path().join("name"),
    );
    let (wal, _) = open(&log);
    crashsafe::replace(&file, &[0xaa; 20_000]).unwrap();
    fs::hard_link(&file, &name).unwrap();
    assert!(!give_back(&log, &file, 70).unwrap(), "it has another name");
    fs::remove_file(&name).unwrap();
    assert!(give_back(&log, &file, 70).unwrap());
    append(&wal, (0..30).map(|index| entry(1, index, 500)).collect());
    assert!(!fs::exists(&file).unwrap());
    assert!(list(&log).unwrap().spares.is_empty());
    let lengths = list(&log).unwrap().segments.into_iter();
    let mut lengths =
        lengths.map(|segment| fs::metadata(segment_path(&log, segment)).unwrap().len());
    assert!(
        lengths.any(|bytes| bytes == 20_000),
        "one is longer than the log makes them"
    );
    close(wal);
    let (wal, _) = open(&log);
    assert_eq!(
        all(&wal),
        (0..30)
            .map(|index| entry(1, index, 500))
            .collect::<Vec<_>>()
    );
}

#[test]
fn a_segment_that_has_another_name_is_not_reused_and_once_it_is_sealed_not_written_to() {
    let dir = scratch();
    let log = dir.path().join("log");
    let (wal, _) = open(&log);
    let mut index = 0;
    let mut more = |bytes| {
        index += 1;
        let entry = entry(1, index, bytes);
        append(&wal, vec![entry.clone()]);
        entry
    };
    // There are spares, so that segments have something behind their records.
    for _ in 0..200 {
        wal.purge(more(1000).log_id).unwrap();
    }
    settled(&wal, |stats| stats.spares > 0);
    let kept = more(1000);
    let place = wal.place(kept.log_id).unwrap();
    let name = dir.path().join("kept");
    fs::hard_link(place.path(), &name).unwrap();
    let offset = place.offset as usize;
    drop(place);
    wait(wal.seal_shared()).unwrap();
    let sealed = fs::read(&name).unwrap();
    let behind = sealed.len() - (offset + 1000);
    assert!(behind < 2 * fs::BLOCK_BYTES, "{behind} bytes behind it");
    wait(wal.seal_shared()).unwrap();
    let stats = wal.stats();
    for _ in 0..200 {
        wal.purge(more(1000).log_id).unwrap();
    }
    assert!(
        stats.segments <= 2,
        "sealed again without a reason: {stats:?}"
    );
    assert!(fs::read(&name).unwrap() == sealed);
    assert!(sealed[offset..offset + 1000] == *kept.payload);
    close(wal);
    drop(open(&log));
    assert!(fs::read(&name).unwrap() == sealed);
}

#[test]
fn a_failed_sync_closes_the_gate_and_everybody_is_told() {
    let dir = scratch();
    let gate = WriteGate::new();
    let left = Arc::new(AtomicI64::new(i64::MAX));
    let options = WalOptions {
        syncs_before_failure: Some(left.clone()),
        ..small()
    };
    let (wal, _) = Wal::open(dir.path(), options, gate.clone()).unwrap();
    append(&wal, vec![entry(1, 0, 10)]);
    left.store(0, std::sync::atomic::Ordering::Relaxed);
    let (done, synced) = mpsc::channel();
    wal.append(
        vec![entry(1, 1, 10)],
        Box::new(move |result| done.send(result).unwrap()),
    )
    .unwrap();
    let error = synced.recv().unwrap().unwrap_err().to_string();
    assert!(
        error.contains("injected failure") && error.contains(".log"),
        "{error}"
    );
    assert!(gate.check().is_err());
    // A disk that works again does not open it.
    left.store(i64::MAX, std::sync::atomic::Ordering::Relaxed);
    assert!(matches!(
        wait(wal.save_vote(vote(1))),
        Err(StorageError::GateClosed { .. })
    ));
    assert!(
        wal.append(vec![entry(1, 2, 10)], Box::new(|_| panic!("called")))
            .is_err()
    );
    assert!(wal.purge(id(1, 0)).is_err() && wal.truncate_after(None).is_err());
    assert_eq!(
        entries(&wal, 0..1, 100).unwrap(),
        [entry(1, 0, 10)],
        "reads go on"
    );
    assert_eq!(wal.queued_bytes(), 0);
}

#[test]
fn a_vote_is_durable_only_after_the_entries_before_it() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut tickets = Vec::new();
    for index in 0..50 {
        let order = order.clone();
        let on_durable = move |synced: io::Result<()>| {
            synced.unwrap();
            order.lock().push(index);
        };
        wal.append(vec![entry(1, index, 300)], Box::new(on_durable))
            .unwrap();
        if index % 10 == 9 {
            tickets.push((index, wal.save_vote(vote(index))));
        }
    }
    for (index, ticket) in tickets {
        wait(ticket).unwrap();
        assert!(order.lock().len() as u64 > index);
    }
    assert_eq!(*order.lock(), (0..50).collect::<Vec<_>>());
    assert_eq!(wal.queued_bytes(), 0);
    assert!(wal.stats().syncs > 0);
}

#[test]
fn a_saved_committed_mark_is_no_further_than_the_log() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    append(&wal, (0..4).map(|index| entry(1, index, 10)).collect());
    wal.save_committed(Some(id(1, 9))).unwrap();
    close(wal);
    let (wal, recovered) = open(dir.path());
    assert_eq!(
        (recovered.committed, wal.committed()),
        (Some(id(1, 3)), Some(id(1, 3)))
    );
}

#[test]
fn a_read_is_bounded_and_never_has_a_hole() {
    let dir = scratch();
    for cache_bytes_max in [0, 1 << 20] {
        let options = WalOptions {
            cache_bytes_max,
            segment_bytes: 8 << 10,
            ..small()
        };
        let log = dir.path().join(cache_bytes_max.to_string());
        let (wal, _) = Wal::open(&log, options, WriteGate::new()).unwrap();
        append(&wal, (5..40).map(|index| entry(1, index, 400)).collect());
        wal.purge(id(1, 9)).unwrap();
        assert_eq!(entries(&wal, 10..40, 0).unwrap(), [entry(1, 10, 400)]);
        assert_eq!(entries(&wal, 10..40, 1400).unwrap().len(), 3);
        assert_eq!(
            entries(&wal, 12..14, 1 << 20).unwrap(),
            [entry(1, 12, 400), entry(1, 13, 400)]
        );
        assert_eq!(entries(&wal, 40..40, 100).unwrap(), []);
        for range in [9..12, 39..41, 40..41, 0..1] {
            assert!(matches!(
                entries(&wal, range, 100),
                Err(StorageError::NotHeld { .. })
            ));
        }
    }
}

#[test]
fn a_damaged_record_is_named_and_never_served() {
    let dir = scratch();
    let (wal, _) = Wal::open(
        dir.path(),
        WalOptions {
            cache_bytes_max: 0,
            ..small()
        },
        WriteGate::new(),
    )
    .unwrap();
    append(&wal, (0..3).map(|index| entry(1, index, 100)).collect());
    let path = newest(dir.path());
    let (offset, _) = records(&path)[2]; // the state, entry 0, entry 1
    let file = fs::open_or_create(&path).unwrap();
    fs::write_all_at(&file, b"x", offset as u64 + 50).unwrap();
    assert_eq!(entries(&wal, 0..1, 1000).unwrap().len(), 1);
    match entries(&wal, 0..3, 1000).unwrap_err() {
        StorageError::Damaged {
            path: named,
            offset: at,
            ..
        } => assert_eq!((named, at), (path, offset as u64)),
        error => panic!("{error}"),
    }
}

#[test]
fn what_cannot_be_appended_is_refused_without_effect() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    append(&wal, vec![entry(1, 7, 10)]);
    let refused = |entries| {
        wal.append(entries, Box::new(|_| panic!("called")))
            .unwrap_err()
    };
    assert!(matches!(
        refused(vec![entry(1, 9, 1)]),
        StorageError::NotConsecutive {
            expected: 8,
            index: 9
        }
    ));
    assert!(matches!(
        refused(vec![entry(1, 8, 1), entry(1, 8, 1)]),
        StorageError::NotConsecutive { .. }
    ));
    assert!(matches!(
        refused(vec![entry(1, 8, ENTRY_BYTES_MAX + 1)]),
        StorageError::EntryTooLarge { .. }
    ));
    assert_eq!(wal.last_log_id(), Some(id(1, 7)));
    append(&wal, vec![entry(1, 8, ENTRY_BYTES_MAX)]);
    close(wal.clone());
    assert!(matches!(
        wal.append(vec![entry(1, 9, 1)], Box::new(|_| {})),
        Err(StorageError::Closed)
    ));
    assert_eq!(open(dir.path()).1.last_log_id, Some(id(1, 8)));
}

#[test]
fn syncs_are_watched() {
    let dir = scratch();
    let seen = Arc::new(Mutex::new(0));
    let on_sync: OnSync = {
        let seen = seen.clone();
        Arc::new(move |_, bytes| *seen.lock() += bytes as u64)
    };
    let (wal, _) = Wal::open(
        dir.path(),
        WalOptions {
            on_sync: Some(on_sync),
            ..small()
        },
        WriteGate::new(),
    )
    .unwrap();
    append(&wal, vec![entry(1, 0, 1000)]);
    assert!(*seen.lock() > 1000);
    assert_eq!(wal.stats().synced_bytes, *seen.lock());
}

#[test]
fn options_out_of_bounds_are_refused() {
    let dir = scratch();
    let options = WalOptions {
        segment_bytes: 1 << 30,
        ..WalOptions::default()
    };
    let error = Wal::open(dir.path(), options, WriteGate::new())
        .unwrap_err()
        .to_string();
    assert!(error.contains("segment_bytes is 1073741824"), "{error}");
    assert!(
        crashsafe::read(&dir.path().join("MARKER"))
            .unwrap()
            .is_none()
    );
}

/// A majority of others goes on while this disk hangs, so nothing but this bounds what waits for it.
#[test]
fn while_the_disk_hangs_callers_wait_once_enough_is_queued() {
    let dir = scratch();
    let (hang, hanging) = mpsc::channel::<()>();
    let hanging = Mutex::new(hanging);
    let options = WalOptions {
        on_sync: Some(Arc::new(move |_, _| {
            hanging.lock().recv().ok(); // until the test drops its end
        })),
        ..WalOptions::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    // The sync of the beginning hangs, too.
    hang.send(()).unwrap();
    let (wal, _) = Wal::open(dir.path(), options, WriteGate::new()).unwrap();
    runtime.block_on(wal.room());
    assert_eq!(wal.stalled_for(), Duration::ZERO);
    for index in 0..40 {
        let entries = vec![entry(1, index, 2 << 20)];
        wal.append(entries, Box::new(|done| done.unwrap())).unwrap();
        wal.save_committed(Some(id(1, index))).unwrap();
    }
    let waited = runtime
        .block_on(async { tokio::time::timeout(Duration::from_millis(50), wal.room()).await });
    assert!(waited.is_err(), "80 MiB are queued: there is no room");
    assert!(wal.stalled_for() >= Duration::from_millis(50));
    drop(hang);
    runtime.block_on(wal.room());
    close(wal.clone());
    assert_eq!(wal.stalled_for(), Duration::ZERO);
    drop(wal);
    let (_, recovered) = open(dir.path());
    assert_eq!(recovered.committed, Some(id(1, 39)));
}

#[test]
fn spares_that_were_deleted_are_not_missed() {
    let dir = scratch();
    let (wal, _) = open(dir.path());
    for index in 0..40 {
        append(&wal, vec![entry(1, index, 500)]);
    }
    wal.purge(id(1, 39)).unwrap();
    settled(&wal, |stats| stats.spares > 0);
    for spare in list(dir.path()).unwrap().spares {
        fs::remove_file(spare).unwrap();
    }

    for index in 40..80 {
        append(&wal, vec![entry(1, index, 500)]);
    }
    assert_eq!(all(&wal).len(), 40);
    close(wal);
}
