use bytes::Bytes;
use tempfile::TempDir;
use tonic::Code;

use super::*;
use crate::{
    env::fs,
    raft::{
        tests::slow_store::{SlowStore, Step},
        types::{LeaderId, LogId},
    },
    rules::State,
    storage::state::{StateBatch, open_in_memory},
};

fn receiver(dir: &Path) -> SnapshotReceiver {
    let (snapshots, _) = SnapshotDir::open(&dir.join("snapshots")).unwrap();
    SnapshotReceiver::new(snapshots, open_in_memory(&dir.join("state")))
}

fn file(name: &str, content: &[u8]) -> pb::SnapshotFile {
    pb::SnapshotFile {
        name: name.to_owned(),
        bytes: content.len() as u64,
        crc32c: crc32c::crc32c(content),
    }
}

fn manifest(id: u64, files: Vec<pb::SnapshotFile>) -> pb::SnapshotManifest {
    pb::SnapshotManifest {
        id,
        files,
        ..Default::default()
    }
}

fn put(path: &Path, content: &[u8]) {
    fs::write_all_at(&fs::open_or_create(path).unwrap(), content, 0).unwrap();
}

/// The one file of an image that ends at `index`, as a member would send it.
fn image(index: u64) -> (SnapshotMeta, String, Vec<u8>) {
    let dir = TempDir::new().unwrap();
    let store = open_in_memory(&dir.path().join("state"));
    let applied = AppliedMark {
        history: Default::default(),
        log_id: Some(LogId {
            leader_id: LeaderId {
                term: 1,
                node_id: 1,
            },
            index,
        }),
        ..AppliedMark::default()
    };
    let batch = StateBatch::of(&State::default(), Vec::new(), applied.encode());
    store.write(batch).unwrap();
    let image = dir.path().join("image");
    store.snapshot(&image).unwrap();
    let [name] = fs::list_dir(&image).unwrap().try_into().unwrap();
    let content = fs::read(image.join(&name)).unwrap();
    (applied.meta(), name.into_string().unwrap(), content)
}

async fn send(
    receiver: &SnapshotReceiver,
    id: u64,
    meta: &SnapshotMeta,
    (name, content): (&str, &[u8]),
) -> Result<Option<Received>, Status> {
    let manifest = manifest(id, vec![file(name, content)]);
    let is_wanted = !receiver.wanted(manifest.clone()).await?.is_empty();
    let chunk = pb::SnapshotChunk {
        manifest: None,
        file: name.to_owned(),
        at: 0,
        data: Bytes::copy_from_slice(content),
        crc32c: crc32c::crc32c(content),
    };
    let chunks = futures::stream::iter(is_wanted.then_some(Ok(chunk)));
    receiver.receive(&manifest, meta, chunks).await
}

#[test]
fn a_manifest_with_a_name_that_leads_elsewhere_is_refused() {
    for name in ["../x", "/x", "a/b", "", ".", "..", "a/"] {
        let status = check(&manifest(1, vec![file(name, b"")])).unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{name:?}");
    }
    check(&manifest(1, vec![file("000012.sst", b"")])).unwrap();
}

#[test]
fn a_manifest_of_too_many_files_is_refused() {
    let files = |count| manifest(1, vec![file("x", b""); count]);
    check(&files(FILES_MAX)).unwrap();
    let status = check(&files(FILES_MAX + 1)).unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}

#[test]
fn a_chunk_that_fits_no_offered_file_or_its_checksum_is_refused() {
    let chunk = |at| pb::SnapshotChunk {
        at,
        data: Bytes::from_static(b"abc"),
        crc32c: crc32c::crc32c(b"abc"),
        ..Default::default()
    };
    let code = |chunk, size| check_chunk(&chunk, size).map_err(|status| status.code());
    assert_eq!(code(chunk(4), Some(7)), Ok(()));
    assert_eq!(code(chunk(5), Some(7)), Err(Code::InvalidArgument));
    assert_eq!(code(chunk(u64::MAX), Some(7)), Err(Code::InvalidArgument));
    assert_eq!(code(chunk(4), None), Err(Code::InvalidArgument));
    let changed = pb::SnapshotChunk {
        data: Bytes::from_static(b"abd"),
        ..chunk(0)
    };
    assert_eq!(code(changed, Some(7)), Err(Code::DataLoss));
}

/// An image of which nothing has arrived.
fn incoming(snapshots: &SnapshotDir, id: u64) -> Incoming {
    Incoming::open(snapshots, OfferedImage { index: 0, id }).unwrap()
}

#[test]
fn a_resumed_file_that_was_another_one_casts_no_doubt_on_the_sender() {
    let dir = TempDir::new().unwrap();
    let (snapshots, _) = SnapshotDir::open(dir.path()).unwrap();
    let mut incoming = incoming(&snapshots, 1);
    let (path, files) = (incoming.dir().join("one"), [file("one", b"half and half")]);
    put(&path, b"HALF");
    for code in [Code::Unavailable, Code::DataLoss] {
        incoming.resume(&files).unwrap();
        put(&path, b"HALF and half");
        assert_eq!(incoming.check_files(&files).unwrap_err().code(), code);
    }
}

#[test]
fn files_with_a_wrong_checksum_go_and_short_ones_stay() {
    let dir = TempDir::new().unwrap();
    let (snapshots, _) = SnapshotDir::open(dir.path()).unwrap();
    let mut incoming = incoming(&snapshots, 1);
    let (one, two) = (incoming.dir().join("one"), incoming.dir().join("two"));
    let files = [file("one", b"half and half"), file("two", b"whole")];
    let mut code = || incoming.check_files(&files).map_err(|status| status.code());
    put(&one, b"half");
    put(&two, b"WHOLE");
    assert_eq!(code(), Err(Code::Unavailable));
    assert_eq!(fs::read(&one).unwrap(), b"half");
    put(&one, b"half and HALF");
    assert_eq!(code(), Err(Code::DataLoss));
    assert!(!fs::exists(&one).unwrap() && !fs::exists(&two).unwrap());
    put(&one, b"half and half");
    put(&two, b"whole");
    assert_eq!(code(), Ok(()));
}

#[test]
fn a_part_goes_behind_what_is_there_and_never_over_it() {
    let dir = TempDir::new().unwrap();
    let (snapshots, _) = SnapshotDir::open(dir.path()).unwrap();
    let incoming = incoming(&snapshots, 1);
    let write = |at, data: &'static [u8]| {
        let chunk = pb::SnapshotChunk {
            file: "x".to_owned(),
            at,
            data: Bytes::from_static(data),
            ..Default::default()
        };
        incoming.write(&chunk).map_err(|error| error.kind())
    };
    assert_eq!(write(0, b"half"), Ok(()));
    assert_eq!(write(0, b"HALF"), Err(io::ErrorKind::InvalidInput));
    assert_eq!(write(5, b"half"), Err(io::ErrorKind::InvalidInput));
    assert_eq!(write(4, b" and half"), Ok(()));
    assert_eq!(
        fs::read(incoming.dir().join("x")).unwrap(),
        b"half and half"
    );
}

async fn wanted(receiver: &SnapshotReceiver, offer: pb::SnapshotManifest) -> Vec<(String, u64)> {
    let wanted = receiver.wanted(offer).await.unwrap();
    wanted
        .into_iter()
        .map(|file| (file.name, file.from))
        .collect()
}

#[tokio::test]
async fn an_image_without_room_is_refused_and_leaves_nothing_behind() {
    let dir = TempDir::new().unwrap();
    let receiver = receiver(dir.path());
    let huge = pb::SnapshotFile {
        bytes: 1 << 60,
        ..file("1.sst", b"")
    };
    let offer = pb::SnapshotManifest {
        last_log_id: Some(pb::LogId {
            index: 9,
            ..Default::default()
        }),
        ..manifest(1, vec![huge])
    };
    let before = incoming(&receiver.snapshots, 1);
    put(&before.dir().join("1.sst"), b"what has arrived");
    let status = receiver.wanted(offer).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    let left = fs::list_dir(&dir.path().join("snapshots")).unwrap();
    assert_eq!(left.len(), 0, "{left:?}");

    let says = receiver.progress(8).unwrap();
    assert!(says.contains("no room") && says.contains("free"), "{says}");
    assert_eq!(receiver.progress(9), None, "it follows without");
}

#[tokio::test]
async fn an_offer_resumes_each_file_behind_what_is_there_also_after_a_restart() {
    let dir = TempDir::new().unwrap();
    let files = vec![
        file("part", b"half and half"),
        file("whole", b"whole"),
        file("long", b"long"),
        file("none", b"x"),
        file("empty", b""),
    ];
    {
        let receiver = receiver(dir.path());
        let incoming = incoming(&receiver.snapshots, 5);
        put(&incoming.dir().join("part"), b"half");
        put(&incoming.dir().join("whole"), b"whole");
        put(&incoming.dir().join("long"), b"longer than offered");
    }
    let receiver = receiver(dir.path());
    let missing = wanted(&receiver, manifest(5, files.clone())).await;
    let missing: Vec<_> = missing
        .iter()
        .map(|(name, from)| (&name[..], *from))
        .collect();
    assert_eq!(missing, [("part", 4), ("long", 0), ("none", 0)]);
    // Another image begins anew.
    let missing = wanted(&receiver, manifest(6, files)).await;
    assert_eq!(missing.len(), 4);
    assert!(missing.iter().all(|(_, from)| *from == 0));
    let left = fs::list_dir(&dir.path().join("snapshots")).unwrap();
    assert_eq!(left.len(), 1, "{left:?}");
}

/// The image of a restarted leader, or a newer one, has most of its files in common with the one that was being sent.
#[tokio::test]
async fn a_file_that_is_there_under_another_image_is_not_sent_again() {
    let dir = TempDir::new().unwrap();
    let receiver = receiver(dir.path());
    let own = dir
        .path()
        .join(format!("snapshots/{:020}-{:020}-{:020}", 3, 1, 1));
    fs::create_private_dir_all(&own).unwrap();
    put(&own.join("1.sst"), b"of an own image");
    put(&own.join("2.blob"), b"another");
    put(&own.join("MANIFEST"), b"RocksDB appends to it");
    let before = incoming(&receiver.snapshots, 1);
    put(&before.dir().join("3.blob"), b"received before");
    put(&before.dir().join("4.blob"), b"half");

    let files = vec![
        file("1.sst", b"of an own image"),
        file("2.blob", b"ANOTHER"),
        file("3.blob", b"received before"),
        file("4.blob", b"half and half"),
        file("MANIFEST", b"RocksDB appends to it"),
    ];
    let missing = wanted(&receiver, manifest(2, files)).await;
    let missing: Vec<_> = missing
        .iter()
        .map(|(name, from)| (&name[..], *from))
        .collect();
    assert_eq!(missing, [("2.blob", 0), ("4.blob", 4), ("MANIFEST", 0)]);
    assert_eq!(fs::read(own.join("1.sst")).unwrap(), b"of an own image");
    assert!(!fs::exists(before.dir()).unwrap());
}

/// Two leaders give the same name to different tables.
#[tokio::test]
async fn a_file_that_an_own_image_shares_is_never_continued() {
    let dir = TempDir::new().unwrap();
    let receiver = receiver(dir.path());
    let own = receiver
        .snapshots
        .path()
        .join(format!("{:020}-{:020}-{:020}", 3, 1, 1));
    fs::create_private_dir_all(&own).unwrap();
    put(&own.join("1.sst"), b"own");

    let same = manifest(1, vec![file("1.sst", b"own")]);
    assert!(wanted(&receiver, same).await.is_empty());
    let longer = manifest(2, vec![file("1.sst", b"another leader's")]);
    assert_eq!(wanted(&receiver, longer).await, [("1.sst".to_owned(), 0)]);
    assert_eq!(fs::read(own.join("1.sst")).unwrap(), b"own");
}

/// An offer must not remove a received image that Raft is about to install.
#[tokio::test]
async fn a_received_image_stays_until_nobody_uses_it() {
    let dir = TempDir::new().unwrap();
    let receiver = receiver(dir.path());
    let (meta, name, content) = image(9);
    let mut received = Vec::new();
    for _ in 0..2 {
        // The second time because the first answer was lost.
        let image = send(&receiver, 1, &meta, (&name, &content)).await.unwrap();
        received.push(image.unwrap().snapshot);
    }
    receiver.wanted(manifest(2, Vec::new())).await.unwrap();
    for image in received {
        assert!(image.is_verified());
        let image_dir = image.dir().to_owned();
        assert_eq!(fs::read(image_dir.join(&name)).unwrap(), content);
        drop(image);
        assert!(!fs::exists(&image_dir).unwrap());
    }
    let left = fs::list_dir(&dir.path().join("snapshots")).unwrap();
    assert_eq!(left.len(), 1, "{left:?}");
}

/// Sends an image to a member that is slow to verify it, and does something meanwhile.
async fn send_and_meanwhile(
    dir: &Path,
    meanwhile: impl AsyncFnOnce(&SnapshotReceiver),
) -> (SnapshotReceiver, Result<Option<Received>, Status>) {
    let (store, release) = SlowStore::open(dir, Step::Verify);
    let (snapshots, _) = SnapshotDir::open(&dir.join("snapshots")).unwrap();
    let receiver = SnapshotReceiver::new(snapshots, store.clone());
    let (meta, name, content) = image(9);
    let sending = receiver.clone();
    let sent = task::spawn(async move { send(&sending, 1, &meta, (&name, &content)).await });
    store.wait_until_it_waits().await;
    let (sent, ()) = tokio::join!(sent, async {
        meanwhile(&receiver).await;
        release.send(()).unwrap();
    });
    (receiver, sent.unwrap())
}

/// Otherwise the offer would remove files that are being read, which looks like corruption.
#[tokio::test]
async fn an_offer_waits_until_the_image_before_it_is_verified() {
    let dir = TempDir::new().unwrap();
    let mut offer = None;
    let (receiver, sent) = send_and_meanwhile(dir.path(), async |receiver| {
        let mut offers = receiver.offers.subscribe();
        let receiver = receiver.clone();
        let wanted = async move { receiver.wanted(manifest(2, vec![file("x", b"x")])).await };
        offer = Some(task::spawn(wanted));
        offers.changed().await.unwrap();
    })
    .await;
    assert_eq!(sent.unwrap_err().code(), Code::Unavailable);
    assert_eq!(offer.unwrap().await.unwrap().unwrap().len(), 1);
    let (meta, name, content) = image(9);
    let again = send(&receiver, 1, &meta, (&name, &content)).await.unwrap();
    assert!(again.is_some(), "nobody has called it damaged");
}

#[tokio::test]
async fn a_file_that_changes_on_this_disk_is_not_called_the_senders_damage() {
    let remove = |path: &Path| fs::remove_file(path).unwrap();
    let change = |path: &Path| put(path, b"changed");
    for meddle in [&remove as &dyn Fn(&Path), &change] {
        let dir = TempDir::new().unwrap();
        let (receiver, sent) = send_and_meanwhile(dir.path(), async |receiver| {
            let (_, incoming) = receiver.snapshots.incoming().unwrap().remove(0);
            let name = fs::list_dir(&incoming).unwrap().remove(0);
            meddle(&incoming.join(name));
        })
        .await;
        assert_ne!(sent.unwrap_err().code(), Code::FailedPrecondition);
        let (meta, name, content) = image(9);
        let again = send(&receiver, 1, &meta, (&name, &content)).await;
        assert!(again.unwrap().is_some());
    }
}

/// Its checksums are right: the leader's own disk has changed it.
#[tokio::test]
async fn a_leaders_damaged_image_is_refused_and_not_taken_again() {
    let dir = TempDir::new().unwrap();
    let receiver = receiver(dir.path());
    let (meta, name, content) = image(9);
    let mut bad = content.clone();
    *bad.last_mut().unwrap() ^= 1;
    let status = send(&receiver, 1, &meta, (&name, &bad)).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert_eq!(
        receiver.snapshots.incoming().unwrap().len(),
        1,
        "its files stay"
    );
    let again = receiver.wanted(manifest(1, Vec::new())).await;
    assert_eq!(again.unwrap_err().code(), Code::FailedPrecondition);
    // Whole, but not of the log id that is promised to Raft.
    let (other, ..) = image(8);
    let status = send(&receiver, 2, &other, (&name, &content)).await;
    assert_eq!(status.unwrap_err().code(), Code::FailedPrecondition);
    send(&receiver, 3, &meta, (&name, &content)).await.unwrap();
}
