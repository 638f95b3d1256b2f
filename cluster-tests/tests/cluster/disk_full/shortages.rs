//! Every way of having no room is a full disk, and is named. Background work does not lead there.

use dos_cluster::pb::DiskBand;
use dos_cluster_tests::{
    CliOutput, ClusterOptions, TestCluster, cli_with_stdin, eventually, mounts, phase, wait::check,
};

use super::{MIB, WITHIN, allow_full_disks, room};
use crate::bad_data_dirs::mounted::on_host;

async fn append(cluster: &TestCluster, journal: &str, bytes: usize, timeout: &str) -> CliOutput {
    let words = ["--timeout", timeout, "journal", "append", journal];
    cli_with_stdin(&cluster.endpoints(), &words, &vec![7; bytes]).await
}

async fn status_says(cluster: &TestCluster, words: &[&str]) {
    eventually(&format!("status says {words:?}"), WITHIN, async || {
        let status = cluster.cli(&["status"]).await;
        let said = status.stdout + &status.stderr;
        check(words.iter().all(|word| said.contains(word)), || said)
    })
    .await;
}

async fn goes_on(cluster: &TestCluster) {
    eventually("the disk has room", WITHIN, async || {
        let room = room(cluster, 0).await?;
        check(room.band() < DiskBand::Full, || format!("{room:?}"))
    })
    .await;
    let _ = append(cluster, "job/w/log", 5 << 20, "30s").await.done();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_inodes_says_so_starts_and_goes_on_when_there_are_some() {
    if !mounts::are_allowed() {
        return;
    }
    const FILL: &str = "seq -f node1/filler/$$-%g 2000 | xargs touch 2>/dev/null || true";
    let (mut cluster, host) = on_host(
        ClusterOptions::new(1),
        "disk node1 -N 1500; mkdir node1/filler",
    )
    .await;
    allow_full_disks(&mut cluster);
    let _ = append(&cluster, "job/old/log", 100, "30s").await.done();
    host.sh(FILL).await;
    status_says(
        &cluster,
        &["takes no new data", "out of inodes", "inodes are free"],
    )
    .await;

    phase("it starts with none left, and removes");
    cluster.nodes[0].kill9();
    host.sh(FILL).await;
    cluster.nodes[0].start();
    status_says(&cluster, &["out of inodes"]).await;
    let _ = cluster
        .cli(&["worker", "rm", "job/old", "--now", "--yes"])
        .await
        .done();
    host.sh("rm -r node1/filler").await;
    goes_on(&cluster).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_under_the_log_alone_is_named() {
    if !mounts::are_allowed() {
        return;
    }
    let (mut cluster, host) = on_host(
        ClusterOptions::new(1),
        "install -d -o 1234 node1; disk node1/log",
    )
    .await;
    allow_full_disks(&mut cluster);
    host.sh("fallocate -l 180M node1/log/filler").await;
    status_says(&cluster, &["takes no new data", "node1/log"]).await;
    host.sh("rm node1/log/filler").await;
    goes_on(&cluster).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_size_limit_and_a_quota_are_full_disks_until_they_are_raised() {
    let mut cluster = TestCluster::start(1).await;
    allow_full_disks(&mut cluster);
    let library = mounts::share_library(cluster.dir()).await;
    let dir = cluster.nodes[0].data_dir.clone();
    cluster.nodes[0].terminate().await;
    let (library, share) = (library.display(), dir.display());
    cluster.nodes[0].start_after(&format!(
        "ulimit -S -f 2048; export LD_PRELOAD={library} SHARE={share}/"
    ));
    status_says(&cluster, &["takes no new data", "ulimit -f"]).await;
    cluster.nodes[0].limit_file_size(1024 * MIB);
    goes_on(&cluster).await;

    phase("a write of the log exceeds the quota, and waits");
    let flag = dir.join(".over-quota");
    std::fs::write(&flag, "").unwrap();
    let raised = async {
        status_says(&cluster, &["the disk quota is exceeded"]).await;
        assert!(!dir.join("RESERVE").exists());
        std::fs::remove_file(&flag).unwrap();
    };
    let (appended, ()) = tokio::join!(append(&cluster, "job/w/log", 100, "30s"), raised);
    let _ = appended.done();
    goes_on(&cluster).await;
    cluster.finish().await;
}

/// On ZFS and Btrfs, even a call that makes no file longer needs room.
#[tokio::test(flavor = "multi_thread")]
async fn a_server_goes_on_whichever_step_of_its_log_exceeds_a_quota() {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(1)).await;
    let library = mounts::share_library(cluster.dir()).await;
    let dir = cluster.nodes[0].data_dir.clone();
    cluster.nodes[0].terminate().await;
    let (library, share) = (library.display(), dir.display());
    cluster.nodes[0].start_after(&format!("export LD_PRELOAD={library} SHARE={share}/"));
    cluster.ready().await;

    let flag = dir.join(".refuse-once");
    let mut appended = 0;
    // The server reuses only those segments whose data was removed.
    for (call, removes_data) in [
        ("write */log/MARKER", false),
        ("remove */log/*.log", false),
        ("rename */snapshots/building", false),
        ("rename */log/*.log", true),
        ("rename */log/spare-*", true),
        ("rename */log-*.blob", true),
        ("truncate */log/*.log", true),
    ] {
        phase(call);
        std::fs::write(&flag, call).unwrap();
        eventually("the server has made that call", WITHIN, async || {
            let _ = append(&cluster, "job/big/log", 3 << 20, "30s").await.done();
            if removes_data {
                let remove = ["worker", "rm", "job/big", "--now", "--yes"];
                let _ = cluster.cli(&remove).await.done();
            }
            let _ = append(&cluster, "job/small/log", 100, "30s").await.done();
            appended += 100;
            check(!flag.exists(), || call.to_owned())
        })
        .await;
    }

    phase("the log is intact after a crash");
    cluster.nodes[0].kill9();
    cluster.nodes[0].start();
    cluster.ready().await;
    let read = cluster.cli(&["journal", "read", "job/small/log"]).await;
    assert_eq!(read.done().stdout.as_bytes(), vec![7; appended]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rehearsal_that_would_fill_the_disk_is_skipped_and_reported() {
    if !mounts::are_allowed() {
        return;
    }
    let flags = [
        "--rehearse-every",
        "1s",
        "--disk-full-bytes",
        "32MiB",
        "--disk-warn-bytes",
        "33MiB",
    ];
    let setup = "disk node1; fallocate -l 120M node1/filler";
    let (mut cluster, host) = on_host(ClusterOptions::new(1).with(&flags), setup).await;
    cluster.allow("the restore test is skipped");
    let _ = append(&cluster, "job/small/log", 100, "30s").await.done();
    let _ = append(&cluster, "job/big/log", 24 << 20, "30s")
        .await
        .done();
    status_says(
        &cluster,
        &[
            "restore test skipped: job/big",
            "kept for appends",
            "restores verified",
        ],
    )
    .await;
    cluster.nodes[0]
        .logs(&["WARN", "is skipped", "job/big"], WITHIN)
        .await;
    let has_metric = async |metric: &str| {
        let (_, metrics) = cluster.nodes[0].get("/metrics").await?;
        check(metrics.contains(metric), || metrics)
    };
    has_metric("dos_restore_skipped_workers 1").await.unwrap();

    phase("with room it is made up for");
    host.sh("rm node1/filler").await;
    eventually("none is skipped", WITHIN, async || {
        has_metric("dos_restore_skipped_workers 0").await
    })
    .await;
    status_says(&cluster, &["restores verified: 2 workers"]).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_gives_up_removed_data_when_appends_need_the_room() {
    if !mounts::are_allowed() {
        return;
    }
    let (mut cluster, host) = on_host(ClusterOptions::new(1), "disk node1").await;
    allow_full_disks(&mut cluster);
    cluster.allow("a backup is interrupted");
    let _ = append(&cluster, "job/big/log", 32 << 20, "30s")
        .await
        .done();
    host.sh("fallocate -l 135M node1/filler").await;
    status_says(&cluster, &["takes no new data"]).await;
    let source = cluster.client().begin_backup(None).await.unwrap();
    assert!(!source.image.files.is_empty());
    let _ = cluster
        .cli(&["worker", "rm", "job/big", "--now", "--yes"])
        .await
        .done();
    cluster.nodes[0]
        .logs(&["a backup is interrupted"], WITHIN)
        .await;
    goes_on(&cluster).await;
    cluster.finish().await;
}
