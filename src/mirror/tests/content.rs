//! What was sent of a file is known by its content: a file whose sent bytes change is refused, whatever its length.

use std::{fs::OpenOptions, os::unix::fs::FileExt, path::Path, time::Duration};

use super::dir::{append, fault, is_durable, journal, mirrored, once, options, refused, until};
use crate::client::tests::pattern;
use crate::{
    client::testing::{FakeCluster, worker},
    mirror::{DirMirror, MirrorFault, forget},
};

/// Overwrites bytes of a file, and then puts its time of modification back.
fn overwrite(path: &Path, at: u64, bytes: &[u8]) {
    let file = OpenOptions::new().write(true).open(path).unwrap();
    let before = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(bytes, at).unwrap();
    file.set_modified(before).unwrap();
}

#[tokio::test]
async fn a_file_changed_in_place_since_it_was_mirrored_is_refused() {
    let cluster = FakeCluster::start(1).await;
    let bytes = pattern(300_000);
    let (dir, path) = mirrored(&cluster, &bytes).await;
    overwrite(&path, 20, &[!bytes[20]]);
    for more in [&b""[..], b"more"] {
        append(&path, more);
        let fault = refused(&cluster, dir.path()).await;
        assert!(matches!(fault, MirrorFault::Different { .. }), "{fault}");
        let text = fault.to_string();
        assert!(text.contains("byte 20"), "{text}");
        assert!(text.contains("JournaledDir"), "it names a way: {text}");
    }
    // As it was, it goes on.
    overwrite(&path, 20, &bytes[20..21]);
    let mut mirror = DirMirror::start(&cluster.client(&[0]), once(dir.path()));
    mirror.ended().await.unwrap();
    let whole = [&bytes[..], b"more"].concat();
    assert_eq!(cluster.journal(&journal("a.journal")).0, whole);
}

#[tokio::test]
async fn once_opens_one_of_many_unchanged_journals_and_still_notices_each_change() {
    let cluster = FakeCluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = |n: u32| dir.path().join(format!("{n}.journal"));
    (0..9).for_each(|n| append(&path(n), b"same"));
    let mirror = async |directory: &Path| {
        let before = cluster.append_opens(0);
        let mut mirror = DirMirror::start(&cluster.client(&[0]), once(directory));
        mirror.ended().await.unwrap();
        (cluster.append_opens(0) - before, mirror.view().snapshot())
    };
    assert_eq!(mirror(dir.path()).await.0, 9);
    let (opens, snapshot) = mirror(dir.path()).await;
    assert_eq!((opens, snapshot.durable_bytes()), (1, 36));
    let mut phases = snapshot.files.values().map(|file| file.phase.as_str());
    assert!(phases.all(|phase| phase == "durable"));

    // One grows, one is changed in place, and one gets another writer, which must be fenced.
    append(&path(3), b"more");
    overwrite(&path(4), 0, b"t");
    let elsewhere = tempfile::tempdir().unwrap();
    append(&elsewhere.path().join("5.journal"), b"same");
    mirror(elsewhere.path()).await;
    let other = cluster.journal(&journal("5.journal")).1;
    let (opens, snapshot) = mirror(dir.path()).await;
    assert_eq!((opens, snapshot.durable_bytes()), (3, 40));
    let fault = fault(&snapshot, "4.journal").unwrap();
    assert!(matches!(fault, MirrorFault::Different { .. }), "{fault}");
    assert!(cluster.journal(&journal("5.journal")).1.writer > other.writer);
}

#[tokio::test]
async fn a_file_changed_in_place_while_it_is_mirrored_stops_and_one_that_is_only_touched_does_not()
{
    let cluster = FakeCluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let bytes = pattern(300_000);
    let path = |name: &str| dir.path().join(name);
    for name in ["changed.journal", "grown.journal", "touched.journal"] {
        append(&path(name), &bytes);
    }
    let mirror = DirMirror::start(&cluster.client(&[0]), options(dir.path()));
    until(&mirror, "all", |s| s.durable_bytes() == 900_000).await;
    overwrite(&path("changed.journal"), 20, &[!bytes[20]]);
    overwrite(&path("grown.journal"), 20, &[!bytes[20]]);
    append(&path("grown.journal"), b"more");
    overwrite(&path("touched.journal"), 20, &bytes[20..21]);
    for name in ["changed.journal", "grown.journal"] {
        until(&mirror, name, |s| fault(s, name).is_some()).await;
        let fault = fault(&mirror.view().snapshot(), name).unwrap();
        assert!(matches!(fault, MirrorFault::Replaced { .. }), "{fault}");
        assert!(fault.to_string().contains("in place"), "{fault}");
    }
    append(&path("touched.journal"), b"more");
    until(&mirror, "the touched one goes on", |s| {
        is_durable(s, "touched.journal", 300_004)
    })
    .await;
}

#[tokio::test]
async fn a_file_that_changed_in_place_just_before_the_mirror_is_stopped_is_not_told_to_be_there() {
    let cluster = FakeCluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.journal");
    append(&path, &pattern(1000));
    let mut mirror = DirMirror::start(&cluster.client(&[0]), options(dir.path()));
    until(&mirror, "begun", |s| is_durable(s, "a.journal", 1000)).await;
    overwrite(&path, 20, b"other");
    append(&path, b"more");
    mirror.stop();
    mirror.ended().await.unwrap();
    let fault = fault(&mirror.view().snapshot(), "a.journal").unwrap();
    assert!(matches!(fault, MirrorFault::Replaced { .. }), "{fault}");
}

/// The mirror is held up by the cluster while the file begins anew and grows past its old length.
#[tokio::test]
async fn a_file_rewritten_during_an_outage_does_not_get_an_old_beginning_and_a_new_end() {
    let mut cluster = FakeCluster::start(1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.journal");
    let old = pattern(4_000_000);
    append(&path, &old[..100_000]);
    let mirror = DirMirror::start(&cluster.client(&[0]), options(dir.path()));
    until(&mirror, "begun", |s| is_durable(s, "a.journal", 100_000)).await;
    cluster.kill(0);
    cluster.gone(0).await;
    append(&path, &old[100_000..]);
    until(&mirror, "the rest is seen", |s| s.lag_bytes() > 3_000_000).await;
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(0).unwrap();
    append(&path, &pattern(5_000_001)[1..]);
    cluster.restart(0).await;
    until(&mirror, "it stops", |s| fault(s, "a.journal").is_some()).await;
    let there = cluster.journal(&journal("a.journal")).0;
    assert!(there.len() >= 100_000 && there == old[..there.len()]);
}

#[tokio::test]
async fn a_file_that_is_cut_while_it_is_copied_once_is_refused_and_not_waited_for() {
    let mut cluster = FakeCluster::start(1).await;
    let (dir, path) = mirrored(&cluster, &pattern(100_000)).await;
    append(&path, &pattern(8_000_000));
    cluster.fault(0, |faults| faults.swallow_appends = true);
    let mut mirror = DirMirror::start(&cluster.client(&[0]), once(dir.path()));
    cluster
        .until("the window is full", |cluster| {
            cluster.fired(0).swallowed_appends > 0
        })
        .await;
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(4_000_000).unwrap();
    cluster.fault(0, |faults| faults.swallow_appends = false);
    cluster.restart(0).await;
    let ended = tokio::time::timeout(Duration::from_secs(30), mirror.ended());
    ended.await.unwrap().unwrap();
    let fault = fault(&mirror.view().snapshot(), "a.journal").unwrap();
    assert!(matches!(fault, MirrorFault::Cut { .. }), "{fault}");
}

#[tokio::test]
async fn a_comparison_goes_on_when_a_node_fails() {
    let cluster = FakeCluster::start(2).await;
    let bytes = pattern(200_000);
    let (dir, path) = mirrored(&cluster, &bytes).await;
    append(&path, b"more");
    forget(dir.path(), &worker()).unwrap();
    cluster.fault(0, |faults| faults.break_reads_after = Some(3));
    let mut mirror = DirMirror::start(&cluster.client(&[0, 1]), once(dir.path()));
    mirror.ended().await.unwrap();
    assert!(cluster.fired(0).broken_reads > 0);
    let whole = [&bytes[..], b"more"].concat();
    assert_eq!(cluster.journal(&journal("a.journal")).0, whole);
}

#[tokio::test]
async fn what_an_earlier_mirror_has_sent_is_compared_without_its_journal() {
    let cluster = FakeCluster::start(1).await;
    let (dir, path) = mirrored(&cluster, &pattern(200_000)).await;
    cluster.fault(0, |faults| faults.corrupt_reads = true);
    for round in 1..=2 {
        append(&path, b"more");
        let mut mirror = DirMirror::start(&cluster.client(&[0]), once(dir.path()));
        mirror.ended().await.unwrap();
        let snapshot = mirror.view().snapshot();
        let length = 200_000 + 4 * round;
        assert!(is_durable(&snapshot, "a.journal", length), "{snapshot:?}");
    }
    assert_eq!(cluster.fired(0).corrupt_reads, 0);
    // What someone else has added to the journal is compared with it.
    let mut bytes = std::fs::read(&path).unwrap();
    bytes.extend(b"and more");
    std::fs::write(&path, &bytes).unwrap();
    let copy = tempfile::tempdir().unwrap();
    std::fs::write(copy.path().join("a.journal"), &bytes).unwrap();
    cluster.fault(0, |faults| faults.corrupt_reads = false);
    let mut other = DirMirror::start(&cluster.client(&[0]), once(copy.path()));
    other.ended().await.unwrap();
    cluster.fault(0, |faults| faults.corrupt_reads = true);
    let mut mirror = DirMirror::start(&cluster.client(&[0]), once(dir.path()));
    mirror.ended().await.unwrap();
    assert!(cluster.fired(0).corrupt_reads > 0);
}
