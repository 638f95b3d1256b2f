//! Counts the reads, cached pages and syncs that decide the speed of a database under `run`.

use dos_cluster_tests::{ClusterOptions, TestCluster, TestNode, eventually, phase, wait::check};
use rustix::process::Signal;

use super::{
    archive::{caught_up, start},
    corruption::{BUILD_PRELOAD, PRELOAD},
    site::{Host, WITHIN, is_possible, noise},
};

const TABLE: &str = "$(find /srv/below/.dos/store/data -size +8M)";

#[tokio::test(flavor = "multi_thread")]
async fn cold_reads_wait_for_the_disk_together_and_are_cached_once() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let host = Host::new(&cluster, 1);
    host.add_disk(400).await;
    host.sh(BUILD_PRELOAD).await;
    let mut holder = host.start(&format!("{PRELOAD} $RUN -- sh -c 'echo holding; cat'"));
    holder.says("holding").await;
    host.sh(&noise("table", 16, 1)).await;

    phase("a commit passes 16 reads that the disk holds");
    host.sh(&format!("cd /srv/faults; touch held_reads; stat -c %i {TABLE} > held_inode
        for n in $(seq 10 25); do dd if=/srv/shop/table of=part$n bs=64K skip=$n count=1 iflag=direct & done
        until [ $(stat -c %s held_reads) = 16 ]; do sleep 0.05; done
        echo order > /srv/shop/log; sync /srv/shop/log
        rm held_inode; wait; cat part* | cmp -n 1M - /srv/shop/table 0 640K")).await;

    phase("scattered pages");
    let cached = host.sh(&format!(r#"sync {TABLE}; for it in {TABLE} /srv/shop/table; do dd if=$it iflag=nocache count=0; done
        python3 -c 'import os; [os.pread(0, 8192, n * 37 % 512 * 32768) for n in range(1, 512)]' < /srv/shop/table
        fincore -bno RES {TABLE} /srv/shop/table"#)).await;
    let bytes: Vec<u64> = cached
        .split_whitespace()
        .map(|it| it.parse().unwrap())
        .collect();
    assert!(
        bytes[0] < bytes[1] / 2,
        "in the copy and in the mount: {bytes:?}"
    );
    drop(holder);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_renewal_takes_one_sync() {
    if !is_possible() {
        return;
    }
    let (cluster, _links) = TestCluster::preloaded(1).await;
    cluster.init().await;
    let host = Host::new(&cluster, 1);
    let holder = host.hold("--standby --lease 30s", "", "").await;
    let counts = async || {
        let status = eventually("it answers", WITHIN, async || cluster.status(0).await).await;
        (status.applied_index, cluster.nodes[0].counted_syncs())
    };

    let before = counts().await;
    let (entries, syncs) = eventually("20 renewals", WITHIN, async || {
        let (index, syncs) = counts().await;
        check(index >= before.0 + 20, String::new).map(|()| (index - before.0, syncs - before.1))
    })
    .await;
    // A few entries report the size of the files. Each of those takes four syncs.
    assert!(
        (entries / 2..2 * entries).contains(&syncs),
        "{syncs} syncs for {entries} entries"
    );
    drop(holder);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_writer_is_answered_slowly_while_a_commit_waits() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let host = Host::new(&cluster, 1);
    let holder = host.hold("--lease 30s", "", "").await;

    // Without a window, the paused server would let all 64 MiB queue ahead of the next commit. With
    // it, at most 4 MiB are answered in each second.
    let server = cluster.nodes[0].pid();
    let mib = host.sh(&format!(r#"cd /srv/shop; kill -STOP {server}; trap 'kill -CONT {server}' EXIT
        python3 -c 'import os, threading, time
log, bulk, data = os.open("log", os.O_CREAT | os.O_WRONLY), open("bulk", "wb", 0), os.urandom(1 << 20)
os.write(log, b"order")
commit = threading.Thread(target=os.fdatasync, args=[log], daemon=True)
commit.start()
while "request_wait" not in open(f"/proc/self/task/{{commit.native_id}}/wchan").read(): time.sleep(0.01)
until = time.monotonic() + 2
while time.monotonic() < until and bulk.tell() < 64 << 20: bulk.write(data)
print(bulk.tell() >> 20)
os.kill({server}, 18)
commit.join()'"#)).await;
    assert!(
        (1..=10).contains(&mib.trim().parse::<u32>().unwrap()),
        "{mib} MiB"
    );
    drop(holder);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_get_a_prepared_segment_and_bulk_writes_do_not() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let log = cluster.nodes[0].data_dir.join("log");
    if ![0xef53, 0x5846_5342].contains(&rustix::fs::statfs(&log).unwrap().f_type) {
        return eprintln!("not tried: {} is neither on ext4 nor on XFS", log.display());
    }
    let has = |prefix: &str| {
        let mut names = std::fs::read_dir(&log).unwrap();
        names.any(|it| {
            it.unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with(prefix)
        })
    };
    let host = Host::new(&cluster, 1);
    let holder = host.hold("--lease 30s", "", "").await;

    host.sh(&format!("{}; sync /srv/shop/table", noise("table", 16, 1)))
        .await;
    assert!(!has("zeros-"));
    host.sh("dd if=/dev/urandom of=/srv/shop/log bs=32k count=64 iflag=fullblock oflag=dsync")
        .await;
    eventually("a spare is begun", WITHIN, async || {
        check(has("zeros-") || has("spare-"), String::new)
    })
    .await;
    drop(holder);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_downloads_that_no_program_waits_for_yield() {
    if !is_possible() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    let hosts = [1, 2, 3, 4].map(|it| Host::new(&cluster, it));
    let mut counted = 0.0;
    let mut yielded = async || {
        let (_, text) = cluster.nodes[0].get("/metrics").await.unwrap();
        let count = dos_cluster_tests::http::samples(&text)["dos_background_reads_total"];
        count - std::mem::replace(&mut counted, count)
    };
    let fill = "$RUN -- sh -c 'head -c 4M /dev/urandom > /srv/shop/table'";
    hosts[0].sh(fill).await;

    phase("a standby while no host runs the program");
    let holder = hosts[1].hold("--standby --lease 30s", "", "").await;
    assert!(yielded().await < 1.0);

    phase("a standby beside the program, and a copy");
    let standby = hosts[2].stand_by("").await;
    assert!(yielded().await >= 7.0);
    hosts[0]
        .sh("$BIN restore shop/db --copy --to /srv/copy")
        .await;
    assert!(yielded().await >= 7.0);

    phase("a restore that takes the worker over");
    drop((standby, holder));
    hosts[3]
        .sh("$BIN restore shop/db --force --yes --to /srv/copy")
        .await;
    assert!(yielded().await < 1.0);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_download_of_a_standby_that_takes_over_does_not_yield() {
    if !is_possible() {
        return;
    }
    let mut cluster = TestCluster::start(1).await;
    let hosts = [1, 2].map(|it| Host::new(&cluster, it));
    let mut holder = hosts[0].hold("", &noise("first", 1, 1), "").await;
    let mut standby = hosts[1].stand_by("").await;
    standby.signal(Signal::STOP);
    hosts[0].sh(&noise("table", 8, 1)).await;
    holder.go_on();
    holder.exits().await;

    // The restart empties the server's cache, and resets the count.
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].start();
    cluster.ready().await;
    standby.signal(Signal::CONT);
    standby.says("holding").await;

    let (_, text) = cluster.nodes[0].get("/metrics").await.unwrap();
    assert!(dos_cluster_tests::http::samples(&text)["dos_background_reads_total"] < 1.0);
    cluster.finish().await;
}

/// The bytes that a server has read from files, with or without the page cache.
pub(super) fn read_bytes(node: &TestNode) -> u64 {
    let io = std::fs::read_to_string(format!("/proc/{}/io", node.pid())).unwrap();
    io.lines()
        .find_map(|it| it.strip_prefix("rchar: "))
        .unwrap()
        .parse()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_reads_no_new_bytes_back_for_the_standby_and_the_archive() {
    if !is_possible() {
        return;
    }
    let cluster = start(ClusterOptions::new(1), None).await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    let holder = a.hold("--standby --lease 30s", "", "").await;
    let standby = b.stand_by("").await;
    caught_up(&cluster).await;

    let before = read_bytes(&cluster.nodes[0]);
    a.sh(&format!(
        "{}; echo the-last-row >> /srv/shop/table; sync /srv/shop",
        noise("table", 1, 16)
    ))
    .await;
    b.sh("until grep -rq the-last-row /srv/shop/.dos/store/data; do sleep 0.05; done")
        .await;
    caught_up(&cluster).await;

    let read = read_bytes(&cluster.nodes[0]) - before;
    assert!(read < 4 << 20, "{read} bytes were read for 16 MiB");
    drop((standby, holder));
    cluster.finish().await;
}
