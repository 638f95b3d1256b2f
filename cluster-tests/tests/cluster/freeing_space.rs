//! The space of removed data returns, and costs neither much free space nor a snapshot transfer.

use std::{path::Path, time::Duration};

use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, cluster::SETTLE_WITHIN, eventually, mounts,
    pattern, phase, wait::check,
};

use crate::{append, journal, verify_and_finish};

const MIB: u64 = 1 << 20;
const REMOVE: [&str; 5] = ["worker", "rm", "job/old", "--now", "--yes"];

fn free_bytes(dir: &Path) -> u64 {
    dos_cluster::internals::env::fs::available_bytes(dir).unwrap()
}

/// One server with 200 MiB, which is full when less than 20 MiB are free.
async fn on_a_small_disk() -> TestCluster {
    let flags = ["--disk-full-bytes", "20MiB", "--disk-reserve-bytes", "1MiB"];
    let options = ClusterOptions::that_purges_soon(1).with(&flags);
    let mut cluster = crate::disk_full::on_disks(options, [Some(200 * MIB), None, None]).await;
    cluster.allow("the disk is");
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fills_after_a_snapshot_of_the_last_entry_gets_its_log_back() {
    if !mounts::are_allowed() {
        return;
    }
    let cluster = on_a_small_disk().await;

    // The last of these bytes make a snapshot due.
    append(&cluster, "job/w/log", &vec![7; 4 << 20]).await;
    eventually("a snapshot is built", SETTLE_WITHIN, async || {
        let status = cluster.status(0).await?;
        check(status.snapshot_index > 0, || format!("{status:?}"))
    })
    .await;

    let node = &cluster.nodes[0];
    let ballast_bytes = free_bytes(&node.on_disk("state")) - 18 * MIB;
    dos_cluster::internals::env::fs::set_aside(&node.on_disk("ballast"), ballast_bytes).unwrap();
    eventually("the log is purged", SETTLE_WITHIN, async || {
        let status = cluster.status(0).await?;
        check(status.purged_index == status.last_log_index, || {
            format!("{status:?}")
        })
    })
    .await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_gets_back_a_quarter_of_its_small_commits() {
    if !mounts::are_allowed() {
        return;
    }
    let cluster = on_a_small_disk().await;

    let small = |piece| LoadOptions {
        piece,
        every: Duration::from_millis(1),
        seed: 3,
    };
    let kept = Load::start(&cluster.client(), "job/w/log", small(3000)).await;
    let old = Load::start(&cluster.client(), "job/old/log", small(1000)).await;
    for _ in 0..7 {
        kept.advance(3 * MIB).await;
    }
    let (total, removed) = (kept.stop().await, old.stop().await);

    phase("less is free than the remaining worker has");
    let (ballast, state) = (
        cluster.nodes[0].on_disk("ballast"),
        cluster.nodes[0].on_disk("state"),
    );
    let mut ballast_bytes = 0;
    eventually("the log is purged", SETTLE_WITHIN, async || {
        let status = cluster.status(0).await?;
        ballast_bytes += free_bytes(&state).saturating_sub(18 * MIB);
        dos_cluster::internals::env::fs::set_aside(&ballast, ballast_bytes).unwrap();
        let is_purged = status.purged_index == status.last_log_index;
        check(is_purged && status.log_bytes <= 4 * MIB, || {
            format!("{status:?}")
        })
    })
    .await;

    let _ = cluster.cli(&REMOVE).await.done();
    eventually("the space returns", SETTLE_WITHIN, async || {
        let free = free_bytes(&state);
        check(free > 18 * MIB + removed * 3 / 4, || {
            format!("{free} are free")
        })
    })
    .await;
    verify_and_finish(cluster, &journal("job/w/log"), 3, total).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_absence_costs_no_snapshot_and_an_idle_log_keeps_no_spares() {
    let mut cluster = TestCluster::start(3).await;
    append(&cluster, "job/old/log", &vec![1; 16 << 20]).await;
    append(&cluster, "job/w/log", &pattern(3, 0, 6 << 20)).await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    let (absent, next) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.nodes[absent].terminate().await;

    phase("the follower frees the space of a removal, and then leads");
    let _ = cluster.cli(&REMOVE).await.done();
    let status = eventually("its log is purged", SETTLE_WITHIN, async || {
        let status = cluster.status(next).await?;
        check(status.purged_index > 0, || format!("{status:?}")).map(|()| status)
    })
    .await;
    let _ = cluster
        .cli(&["leader", "transfer", &format!("n{}", status.node_id)])
        .await
        .done();
    cluster.nodes[absent].start();
    cluster.converged().await;
    assert_eq!(
        cluster.nodes[next].line_since(0, &["sending a snapshot"]),
        None
    );

    let log = cluster.nodes[next].data_dir.join("log");
    eventually("the spares are gone", 2 * SETTLE_WITHIN, async || {
        let names = format!(
            "{:?}",
            dos_cluster::internals::env::fs::list_dir(&log).unwrap()
        );
        check(!names.contains("spare"), || names)
    })
    .await;
    verify_and_finish(cluster, &journal("job/w/log"), 3, 6 * MIB).await;
}
