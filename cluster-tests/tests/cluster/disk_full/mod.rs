//! Full disks: no new data while a majority has no room, and everything else goes on; what one member has no room for, the others take.

mod jobs;
mod reserve;
mod shortages;

use std::{fs::File, time::Duration};

use dos_cluster::{
    client::{FoldOptions, JournaledDir, JournaledDirOptions},
    domain::{CheckpointId, WorkerRef},
    pb::{DiskBand, DiskRoom},
};
use dos_cluster_tests::{
    ClusterOptions, TestCluster, cli_with_stdin, eventually,
    load::{Load, LoadOptions},
    mounts, pattern, phase,
    wait::check,
};
use tokio::time::timeout;

use crate::folding::Worker;

const MIB: u64 = 1 << 20;
const WITHIN: Duration = Duration::from_secs(60);
/// For a server's start: its disk is full, but has space for removals.
pub(crate) const FULL: &str = "export DOS_CLUSTER_DISK_RESERVE_BYTES=0 \
    DOS_CLUSTER_DISK_FULL_BYTES=$(($(df -B1 --output=avail ${TMPDIR:-/tmp} | tail -n1) * 3 / 2))";
/// The same, with less than half of the space that it needs.
pub(crate) const SPENT: &str =
    "export DOS_CLUSTER_DISK_RESERVE_BYTES=0 DOS_CLUSTER_DISK_FULL_BYTES=1024TiB";
/// As fast as it gets.
const FAST: LoadOptions = LoadOptions {
    piece: 64 << 10,
    every: Duration::from_micros(100),
    seed: 1,
};

/// Three nodes, some of them with a disk of so many bytes for themselves.
async fn with_disks(bytes: [Option<u64>; 3]) -> TestCluster {
    on_disks(ClusterOptions::that_purges_soon(3), bytes).await
}

pub(crate) async fn on_disks(options: ClusterOptions, bytes: [Option<u64>; 3]) -> TestCluster {
    let mut cluster = TestCluster::waiting(options).await;
    for (place, bytes) in bytes.into_iter().enumerate() {
        let Some(bytes) = bytes else {
            continue;
        };
        let image = cluster.dir().join(format!("disk{place}"));
        mounts::make_disk(&image, bytes);
        let node = &mut cluster.nodes[place];
        node.kill9();
        node.wipe();
        node.start_with_disk(&image);
    }
    for place in 0..cluster.nodes.len() {
        cluster.answers(place).await;
    }
    cluster.init().await;
    cluster
}

/// What nodes without room log.
pub(crate) fn allow_full_disks(cluster: &mut TestCluster) {
    for words in [
        "the disk is nearly full",
        "the disk is full",
        "the disk of this node is full",
        "the leader's log is not followed",
        "cannot take a snapshot",
        "a snapshot was refused",
        "this node stops itself",
        "cannot save what the other members have acknowledged",
        // It begins anew.
        "its disk lost synced data",
        "raft stopped",
    ] {
        cluster.allow(words);
    }
}

async fn room(cluster: &TestCluster, place: usize) -> Result<DiskRoom, String> {
    let status = cluster.status(place).await?;
    status.disk.ok_or_else(|| "it has not looked yet".into())
}

/// Somebody else takes all of each disk but so many bytes.
pub(crate) fn leave_free(cluster: &TestCluster, left: u64) {
    for node in &cluster.nodes {
        let filler = File::options()
            .create(true)
            .append(true)
            .open(node.on_disk("FILLER"));
        let filler = filler.unwrap();
        let free = rustix::fs::statvfs(node.on_disk("")).unwrap();
        let more = free.f_bavail * free.f_frsize - left;
        let (flags, has) = (
            rustix::fs::FallocateFlags::empty(),
            filler.metadata().unwrap().len(),
        );
        rustix::fs::fallocate(&filler, flags, has, more).unwrap();
    }
}

/// The same, and waits until the cluster takes no new data for that.
pub(crate) async fn fill_up_to(cluster: &TestCluster, left: u64) {
    leave_free(cluster, left);
    let status = async |place| cluster.status(place).await.map(|status| status.no_new_data);
    eventually("no node takes new data", WITHIN, async || {
        // The leader decides, and the others hear of it with the next heartbeat.
        for place in 0..3 {
            check(!status(place).await?.is_empty(), || format!("{place} does"))?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn while_a_majority_of_the_disks_is_full_no_new_data_is_taken_and_making_room_works() {
    let mut cluster = TestCluster::start(3).await;
    allow_full_disks(&mut cluster);
    let append = async |cluster: &TestCluster, journal: &str| {
        let words = ["--timeout", "3s", "journal", "append", journal];
        cli_with_stdin(&cluster.endpoints(), &words, &[7; 100_000]).await
    };
    crate::append(&cluster, "bids/w/log", &[7; 100_000]).await;
    crate::append(&cluster, "bids/v/log", &[7; 100_000]).await;
    let client = cluster.client();
    let load = Load::start(&client, "clicks/w/log", LoadOptions::default()).await;
    load.advance(1).await;

    phase("one full disk is no matter, and its node does not lead");
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill9();
    cluster.nodes[leader].start_after(SPENT);
    let successor = eventually("another node leads", WITHIN, async || {
        let now = cluster.leader().await;
        check(now != leader, String::new).map(|()| now)
    })
    .await;
    // The full node refuses large entries, so it falls behind, and is not expected to be ready.
    crate::append(&cluster, "bids/w/log", &[7; 100_000]).await;
    let refusal = ["WARN", "it accepts only small entries"];
    cluster.nodes[leader].logs(&refusal, WITHIN).await;
    load.advance(MIB).await;

    phase("with two of them a writer waits, and is told why");
    let second = 3 - leader - successor;
    cluster.nodes[second].kill9();
    cluster.nodes[second].start_after(SPENT);
    eventually("no new data is taken", WITHIN, async || {
        let refused = append(&cluster, "bids/w/log").await;
        check(refused.code == 4, || format!("{refused:?}"))
    })
    .await;
    let (one, two) = (leader.min(second) + 1, leader.max(second) + 1);
    let names = format!("the disks of n{one} and n{two} are full");
    let refused = append(&cluster, "bids/w/log").await;
    let _ = refused.exits_with(4, &[&names, " of data"]);
    let _ = cluster.cli(&["status"]).await.exits_with(5, &[&names]);

    phase("what makes room works");
    let _ = cluster
        .cli(&["worker", "rm", "bids/v", "--now", "--yes"])
        .await
        .done();
    let _ = cluster
        .cli(&["job", "set", "bids", "--keep-checkpoints", "1", "--yes"])
        .await
        .done();

    phase("with room again it goes on by itself");
    let durable = load.durable();
    cluster.nodes[second].kill9();
    cluster.nodes[second].start();
    load.advance(MIB).await;
    assert!(load.durable() > durable);
    crate::append(&cluster, "bids/w/log", &[7; 100_000]).await;
    let written = load.stop().await;
    let read = ["journal", "stat", "clicks/w/log", "-o", "json"];
    let read = cluster.cli(&read).await.done().json();
    assert_eq!(read["tail"], written, "{read}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_starts_on_a_full_disk_refuses_its_first_append() {
    let mut cluster = TestCluster::start(1).await;
    allow_full_disks(&mut cluster);
    crate::append(&cluster, "bids/w/log", b"old").await;

    for disk in [FULL, SPENT] {
        cluster.nodes[0].kill9();
        cluster.nodes[0].start_after(disk);
        cluster.answers(0).await;
        let words = ["--timeout", "3s", "journal", "append", "bids/w/log"];
        let refused = cli_with_stdin(&cluster.endpoints(), &words, b"new").await;
        let _ = refused.exits_with(4, &["the disk of n1 is full"]);
    }

    let stat = ["journal", "stat", "bids/w/log", "-o", "json"];
    assert_eq!(cluster.cli(&stat).await.done().json()["tail"], 3);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_is_full_of_what_the_others_have_removed_begins_anew() {
    if !mounts::are_allowed() {
        return;
    }
    let mut cluster = with_disks([None, None, Some(300 * MIB)]).await;
    allow_full_disks(&mut cluster);
    let client = cluster.client();

    phase("the others take more than it has room for");
    let load = Load::start(&client, "big/w/log", FAST).await;
    // In steps, each of which has its own deadline.
    for _ in 0..4 {
        load.advance(100 * MIB).await;
    }
    load.stop().await;
    eventually("it follows no more for want of room", WITHIN, async || {
        let room = room(&cluster, 2).await?;
        // On a slow machine the log that it lacks is purged before its disk is full of it.
        let lacks_room = room.band() == DiskBand::Spent || room.lacks_room_for_snapshot;
        check(lacks_room, || format!("{room:?}"))
    })
    .await;

    phase("once they have removed it, it is up to date again");
    let _ = cluster
        .cli(&["worker", "rm", "big/w", "--now", "--yes"])
        .await
        .done();
    let _ = cli_with_stdin(
        &cluster.endpoints(),
        &["journal", "append", "small/w/log"],
        b"here",
    )
    .await
    .done();
    eventually("it has room, and all there is", WITHIN, async || {
        let found = room(&cluster, 2).await?.band();
        check(found <= DiskBand::Low, || format!("{found:?}"))
    })
    .await;
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_get_room_again_from_a_history_that_is_folded() {
    if !mounts::are_allowed() {
        return;
    }
    const PAGE: usize = 256 << 10;
    // Full with less than 200 MiB, and spent with less than half of that.
    let disk = Some(800 * MIB);
    let mut cluster = with_disks([disk, disk, disk]).await;
    allow_full_disks(&mut cluster);
    let client = cluster.client_within(WITHIN);

    phase("a worker overwrites its files, and its history stays");
    let (name, place): (WorkerRef, _) = ("job/w".parse().unwrap(), cluster.dir().join("w"));
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(&client, &name, &place, options)
        .await
        .unwrap();
    let mut fold = FoldOptions::default();
    fold.times = 0;
    dir.fold_when(fold);
    client
        .set_retention(Some(&name.job), Some(0), None)
        .await
        .unwrap();
    let write = async |number: u64| {
        for page in 0..32 {
            let bytes: Vec<u8> = pattern(number * 32 + page, 0, PAGE);
            dir.write_at("pages", page * PAGE as u64, &bytes).unwrap();
        }
        let id = CheckpointId {
            rollback_epoch: 0,
            number,
        };
        dir.checkpoint(id).await.map(|_| ())
    };
    for number in 1..=12 {
        write(number).await.unwrap();
    }

    phase("somebody else takes the room");
    fill_up_to(&cluster, 180 * MIB).await;

    phase("the worker's next checkpoint waits for the fold alone");
    let waits = timeout(Duration::from_secs(3), write(13)).await;
    assert!(waits.is_err(), "{waits:?}");
    (fold.times, fold.bytes_min) = (2, MIB);
    dir.fold_when(fold);
    for number in 14..=16 {
        let written = timeout(WITHIN, write(number)).await;
        written.expect("the fold lets it through").unwrap();
    }
    eventually("new data is taken", WITHIN, async || {
        let status = cluster.status(0).await?;
        check(status.no_new_data.is_empty(), || status.no_new_data)
    })
    .await;
    dir.close().await.unwrap();
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fold_that_has_begun_ends_on_disks_that_fill_meanwhile() {
    if !mounts::are_allowed() {
        return;
    }
    let disk = Some(800 * MIB);
    let mut cluster = with_disks([disk, disk, disk]).await;
    allow_full_disks(&mut cluster);
    let place = cluster.dir().join("w");
    let mut worker = Worker::start(cluster.client_within(WITHIN), &place).await;
    worker.works_until_folds(1).await;
    worker.is_in_a_fold().await;

    // The worker makes no further checkpoint, so the kept ones must yield.
    let before = worker.folds().await;
    fill_up_to(&cluster, 180 * MIB).await;
    eventually("the fold ends", WITHIN, async || {
        check(worker.folds().await > before, || "it waits".into())
    })
    .await;
    worker
        .is_restored(None, &cluster.dir().join("restored"))
        .await;
    cluster.converged().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_that_are_full_to_the_last_byte_leave_a_cluster_that_can_make_room() {
    if !mounts::are_allowed() {
        return;
    }
    let small = Some(400 * MIB);
    let mut cluster = with_disks([small, small, small]).await;
    allow_full_disks(&mut cluster);
    let client = cluster.client();

    phase("somebody else fills the disks");
    let load = Load::start(&client, "big/w/log", FAST).await;
    load.advance(50 * MIB).await;
    let retired = Load::start(&client, "old/w/log", FAST).await;
    retired.advance(MIB).await;
    retired.stop().await;
    let fill = |place: usize| {
        // The server may release its reserve during this loop. The open file keeps those blocks
        // allocated until the loop ends, so that the filler cannot take them too.
        let _reserve = File::open(cluster.nodes[place].on_disk("RESERVE")).unwrap();
        let path = cluster.nodes[place].on_disk("FILLER");
        let mut bytes = 400 * MIB;
        while bytes > 4096 {
            let file = File::options()
                .create(true)
                .append(true)
                .open(&path)
                .unwrap();
            let length = file.metadata().unwrap().len();
            if rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), length, bytes)
                .is_err()
            {
                bytes /= 2;
            }
        }
        path
    };
    let fillers = [fill(0), fill(1), fill(2)];
    eventually("no new data is taken", WITHIN, async || {
        let status = cluster.status(0).await?;
        check(!status.no_new_data.is_empty(), || {
            format!("{:?}", status.disk)
        })
    })
    .await;

    phase("a removal goes through, and a setting");
    let _ = cluster
        .cli(&["worker", "rm", "old/w", "--now", "--yes"])
        .await
        .done();
    let _ = cluster
        .cli(&["job", "set", "big", "--keep-checkpoints", "1", "--yes"])
        .await
        .done();

    phase("with room again the writer goes on");
    for filler in fillers {
        std::fs::remove_file(filler).unwrap();
    }
    load.advance(MIB).await;
    load.stop().await;
    cluster.converged().await;
    cluster.finish().await;
}
