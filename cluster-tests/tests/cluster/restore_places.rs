//! Restores into places that are not just a directory of one's own: volumes, small disks, directories of a service. Whatever cannot
//! work is refused while the old incarnation runs on.

use std::{
    collections::BTreeMap,
    os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink},
    path::Path,
};

use dos_cluster::{
    client::{Floor, FoldOptions, JournaledDir, JournaledDirOptions},
    domain::{CheckpointId, WorkerRef},
};
use dos_cluster_tests::{Need, TestCluster, mounts::with_mounts, phase, skip};

use crate::restore::{append, epoch, write};

/// Restores the worker `$1` into `$2`, with the flags `$3`.
const RESTORE: &str = r#""$BIN" restore --job job --worker "$1" --to "$2" $3"#;

/// All files below a directory, with their lengths.
pub(crate) fn files(root: &Path) -> BTreeMap<String, u64> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(root).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if entry.file_type().unwrap().is_dir() {
            let inside = files(&entry.path()).into_iter();
            found.extend(inside.map(|(below, length)| (format!("{name}/{below}"), length)));
        } else {
            found.insert(name, entry.metadata().unwrap().len());
        }
    }
    found
}

fn names(root: &Path) -> Vec<String> {
    files(root).into_keys().collect()
}

fn with_mode(path: &Path, mode: u32) {
    std::fs::create_dir_all(path).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volume_stays_and_gets_its_content_in_place() {
    let cluster = TestCluster::start(1).await;
    let journal = [write("state/data", 0, b"data"), write("f", 0, b"f")].concat();
    append(&cluster, "job/w/w.journal", &journal).await;
    let (volume, at) = (cluster.dir().join("volume"), cluster.dir().join("mounted"));
    for directory in [&volume, &at] {
        with_mode(directory, 0o750);
    }
    with_mode(&volume.join("lost+found"), 0o700);
    std::fs::write(volume.join("lost+found/1234"), "kept").unwrap();
    chown(&volume, Some(1234), Some(1234)).ok(); // root's only where this is not allowed
    let owner = std::fs::metadata(&volume).unwrap().uid();
    let script = format!("mount --bind \"$4\" \"$2\"; {RESTORE}");
    let restore = async |flags: &str| {
        let arguments = ["w", at.to_str().unwrap(), flags, volume.to_str().unwrap()];
        with_mounts(&cluster.endpoints(), &script, &arguments).await
    };

    phase("an empty volume: what the file system keeps there is no content");
    let Some(restored) = restore("").await else {
        return;
    };
    let _ = restored.done();
    let expected = [
        ".dos-worker",
        ".dos-worker.lock",
        "f",
        "lost+found/1234",
        "state/data",
        "w.journal",
    ];
    assert_eq!(names(&volume), expected);
    assert_eq!(std::fs::metadata(&volume).unwrap().mode() & 0o7777, 0o750);
    for entry in std::fs::read_dir(&volume).unwrap().map(Result::unwrap) {
        let is_the_file_systems = entry.file_name() == "lost+found";
        let found = entry.metadata().unwrap().uid();
        assert!(
            is_the_file_systems || found == owner,
            "{entry:?} has owner {found}"
        );
    }

    phase("one with content is replaced only with --force");
    std::fs::write(volume.join("mine"), "mine").unwrap();
    let refused = restore("").await.unwrap();
    let _ = refused.exits_with(1, &["it is not empty", "--force"]);
    assert_eq!(epoch(&cluster, "w").await, 2);
    let _ = restore("--force").await.unwrap().done();
    assert_eq!(names(&volume), expected);
    assert_eq!(epoch(&cluster, "w").await, 3);

    phase("what is mounted inside a directory is not removed with it");
    let script = format!("mkdir -p \"$2/state\"; mount --bind \"$4\" \"$2/state\"; {RESTORE}");
    let arguments = [
        "w",
        at.to_str().unwrap(),
        "--force",
        volume.to_str().unwrap(),
    ];
    let refused = with_mounts(&cluster.endpoints(), &script, &arguments).await;
    let _ = refused
        .unwrap()
        .exits_with(1, &["something is mounted inside it"]);
    assert_eq!(names(&volume), expected);
    assert_eq!(epoch(&cluster, "w").await, 3);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_cannot_take_it_is_refused_and_the_worker_runs_on() {
    let cluster = TestCluster::start(1).await;
    let data = vec![7; 1 << 20];
    let large: Vec<u8> = (0..3)
        .flat_map(|part| write("f", part << 20, &data))
        .collect();
    let overwritten: Vec<u8> = (0..3).flat_map(|_| write("f", 0, &data)).collect();
    let small: Vec<u8> = (0..2000)
        .flat_map(|file| write(&format!("f{file}"), 0, b"x"))
        .collect();
    for (worker, journal) in [
        ("large", large),
        ("overwritten", overwritten),
        ("small", small),
    ] {
        append(&cluster, &format!("job/{worker}/w.journal"), &journal).await;
    }
    // Shows what is left there, whatever the restore says.
    let on_disk = |options: &str| {
        format!(
            "mount -t tmpfs -o {options} none /mnt; code=0; {RESTORE} || code=$?; ls -A /mnt; exit $code"
        )
    };
    let restore = async |worker: &str, script: &str, to: &str| {
        with_mounts(&cluster.endpoints(), script, &[worker, to, ""]).await
    };

    phase("the journal does not fit, or only the journal does");
    for (worker, size) in [
        ("large", "size=2m"),
        ("large", "size=5m"),
        ("small", "size=4m"),
    ] {
        let Some(refused) = restore(worker, &on_disk(size), "/mnt/deep/dir").await else {
            return;
        };
        let refused = refused.exits_with(1, &["there is room for", "larger disk"]);
        assert_eq!(refused.stdout, "", "{worker} has left something");
        assert_eq!(epoch(&cluster, worker).await, 1, "{worker} was fenced");
    }

    phase("what was overwritten needs no room");
    let fits = restore("overwritten", &on_disk("size=5m"), "/mnt/deep/dir").await;
    let _ = fits.unwrap().done();

    phase("a disk that can only be read");
    for to in ["/mnt/dir", "/mnt"] {
        let refused = restore("large", &on_disk("ro"), to).await.unwrap();
        let refused = refused.exits_with(1, &["Read-only file system"]);
        assert_eq!(refused.stdout, "");
    }
    assert_eq!(epoch(&cluster, "large").await, 1);
    cluster.finish().await;
}

/// It used to need room for all that was ever written.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_history_that_was_folded_fits_a_small_disk() {
    const HISTORY_BYTES: u64 = 64 << 20;
    let cluster = TestCluster::start(1).await;
    let (client, home) = (cluster.client(), tempfile::tempdir().unwrap());
    let worker: WorkerRef = "job/folded".parse().unwrap();
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(&client, &worker, home.path(), options);
    let dir = dir.await.unwrap();
    let mut soon = FoldOptions::default();
    soon.bytes_min = 1 << 20;
    dir.fold_when(soon);
    let job = Some(&worker.job);
    client.set_retention(job, Some(1), None).await.unwrap();
    let journal = worker.journal("folded.journal".parse().unwrap());
    let mut left_out = 0;
    for number in 1.. {
        assert!(number < 1000, "only {left_out} bytes are folded");
        dir.write_at("f", 0, &vec![7; 1 << 20]).unwrap();
        let id = CheckpointId {
            rollback_epoch: 0,
            number,
        };
        dir.checkpoint(id).await.unwrap();
        let stat = client.stat(&journal, Floor::Linearizable).await.unwrap();
        let folded = stat.stat.and_then(|stat| stat.folded);
        left_out = folded.map_or(0, |folded| folded.own_from - folded.base_end);
        if left_out >= HISTORY_BYTES {
            break;
        }
    }
    let script = format!("mount -t tmpfs -o size=16m none /mnt; {RESTORE}");
    let restored = with_mounts(
        &cluster.endpoints(),
        &script,
        &["folded", "/mnt/w", "--yes"],
    )
    .await;
    if let Some(restored) = restored {
        let _ = restored.done();
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_restores_into_its_own_directory_and_root_leaves_it_to_the_service() {
    const SERVICE: u32 = 1234;
    let cluster = TestCluster::start_with(dos_cluster_tests::ClusterOptions::for_all_users()).await;
    append(&cluster, "job/w/w.journal", &write("f", 0, b"f")).await;
    let place = tempfile::tempdir().unwrap();
    with_mode(place.path(), 0o755); // root's, so the service may make nothing beside its directory
    let (own, link) = (place.path().join("own"), place.path().join("link"));
    with_mode(&own, 0o750);
    if chown(&own, Some(SERVICE), Some(SERVICE)).is_err() {
        skip(Need::Root, "only root can give a directory to a service");
        return;
    }
    symlink("own", &link).unwrap();
    // The program may be in a directory that only root may enter.
    let as_service = r#"
        exec 9<"$BIN"
        cd "$2"
        HOME=$2 setpriv --reuid 1234 --regid 1234 --clear-groups /proc/self/fd/9 restore --job job --worker "$1" --to "$2" $3"#;
    let restore = async |script: &str, to: &Path, flags: &str| {
        with_mounts(
            &cluster.endpoints(),
            script,
            &["w", to.to_str().unwrap(), flags],
        )
        .await
    };
    let assert_is_the_services = || {
        let found = std::fs::metadata(&own).unwrap();
        assert_eq!((found.uid(), found.mode() & 0o7777), (SERVICE, 0o750));
        for name in names(&own) {
            let found = std::fs::metadata(own.join(&name)).unwrap();
            assert_eq!(found.uid(), SERVICE, "{name}");
        }
        assert_eq!(
            names(place.path()).len(),
            names(&own).len() + 1,
            "nothing is beside it"
        );
    };

    phase("as the service: its home, in which its shell is");
    let Some(restored) = restore(as_service, &own, "").await else {
        return;
    };
    let _ = restored.done();
    assert_is_the_services();

    phase("again, over its own content");
    let _ = restore(as_service, &own, "--force").await.unwrap().done();
    assert_is_the_services();

    phase("as root, through a link, which stays");
    let _ = restore(RESTORE, &link, "--force").await.unwrap().done();
    assert_is_the_services();
    assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(epoch(&cluster, "w").await, 4);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_file_is_synced_once_however_often_the_writes_take_turns() {
    const FILES: u64 = 65; // one more than are open at a time
    let cluster = TestCluster::start(1).await;
    let turns = (0..20_000).flat_map(|turn| write(&format!("f{}", turn % FILES), turn, b"x"));
    append(&cluster, "job/turns/w.journal", &turns.collect::<Vec<_>>()).await;
    let many = (0..5_000).flat_map(|file| write(&format!("{}/{file}", file % 10), 0, b"x"));
    append(&cluster, "job/many/w.journal", &many.collect::<Vec<_>>()).await;
    // A disk of its own, whose flushes nobody else causes.
    let script = format!(
        r#"
        truncate -s 200M "$4"
        mkfs.ext4 -q -F "$4"
        mount -o loop "$4" /mnt
        disk=$(findmnt -n -o SOURCE /mnt)
        flushes() {{ awk '{{ print $16 }}' "/sys/block/${{disk#/dev/}}/stat"; }}
        before=$(flushes)
        {RESTORE} >/dev/null
        echo $(($(flushes) - before))"#
    );
    for (worker, most) in [("turns", 3 * FILES), ("many", 100)] {
        let image = cluster.dir().join("image");
        let arguments = [worker, "/mnt/dir", "", image.to_str().unwrap()];
        let Some(restored) = with_mounts(&cluster.endpoints(), &script, &arguments).await else {
            return;
        };
        let flushes: u64 = restored.done().stdout.trim().parse().unwrap();
        println!("{flushes} flushes for {worker}");
        assert!(
            (1..=most).contains(&flushes),
            "{flushes} flushes for {worker}"
        );
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_works_and_restores_on_a_fresh_file_system() {
    let cluster = TestCluster::start_with(dos_cluster_tests::ClusterOptions::for_all_users()).await;
    let script = r#"
        exec 9<"$BIN"
        service() { setpriv --reuid 1234 --regid 1234 --clear-groups /proc/self/fd/9 "$@"; }
        work() { service demo-worker --worker w --checkpoint-lines 2 --share 0 --of 1 --lines-per-second 0 --input text --dir "$1"; }
        mount -t tmpfs none /mnt
        cd /mnt
        seq 10 >text
        for disk in first second all; do
            truncate -s 16M $disk.image
            mkfs.ext4 -q -F $disk.image
            mkdir $disk
            mount -o loop $disk.image $disk
        done
        cp -a first copied
        chown 1234:1234 first second all copied
        work first
        # After a crash the next close syncs all that is in the directory.
        echo "in-use $(cat /proc/sys/kernel/random/boot_id)" >>first/.dos-worker
        work first
        for to in second copied; do
            service restore --job wordcount --worker w --to $to
            work $to
            service restore --job wordcount --worker w --to $to --force
            cmp first/counts $to/counts
            test -d $to/lost+found
        done
        service restore --job wordcount --all --to all
        cmp first/counts all/w/counts"#;
    if let Some(output) = with_mounts(&cluster.endpoints(), script, &[""]).await {
        let _ = output.done();
    }
    cluster.finish().await;
}
