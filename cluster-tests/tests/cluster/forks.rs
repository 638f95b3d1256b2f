//! Members with different histories, after a majority went back to earlier copies of their data directories. The loss cannot be
//! prevented; it is reported at once, nothing of the other history is served, and its data is kept.

use dos_cluster::pb::{self, read_floor::Floor};
use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, cluster::SETTLE_WITHIN, eventually, phase, raw,
    wait::check,
};

use crate::{
    append,
    going_back::{copy_dir, copy_of, put_back, take_a_copy},
    journal,
};

const LOG: &str = "job/w/log";
const FORK: &str = "differs from that of";

async fn start(options: ClusterOptions) -> TestCluster {
    let mut cluster = TestCluster::start_with(options).await;
    for words in [FORK, crate::going_back::LOST] {
        cluster.allow(words);
    }
    append(&cluster, LOG, b"common ").await;
    cluster
}

async fn read(cluster: &TestCluster) -> String {
    cluster.cli(&["journal", "read", LOG]).await.done().stdout
}

/// Starts the member with the other history in an idle cluster, and sees that it is reported and serves nothing.
async fn comes_back(cluster: &mut TestCluster, place: usize) {
    let before = read(cluster).await;
    cluster.nodes[place].start();
    cluster.nodes[place]
        .logs(&[FORK, "recover"], SETTLE_WITHIN)
        .await;
    let outside = format!("n{} takes no part", place + 1);
    let _ = cluster
        .cli(&["status"])
        .await
        .exits_with(5, &[FORK, &outside]);
    let node = &cluster.nodes[place];
    assert_eq!(node.get("/readyz").await.unwrap().0, 503);
    let receipt = pb::ReadFloor {
        floor: Some(Floor::LogIndex(1)),
    };
    for floor in [raw::linearizable(), receipt] {
        let refused = raw::read(node.address(), &journal(LOG), floor)
            .await
            .unwrap_err();
        assert!(format!("{refused:?}").contains(FORK), "{refused:?}");
    }

    phase("the others go on, and a restore has their history");
    append(cluster, LOG, b"!").await;
    let to = cluster.dir().join("restored");
    let restore = ["restore", "job/w", "--to", to.to_str().unwrap()];
    let _ = cluster.cli(&restore).await.done();
    assert_eq!(
        std::fs::read_to_string(to.join("log")).unwrap(),
        before + "!"
    );
}

/// Makes a new cluster of one member's data, and returns what it has.
async fn recovered(mut cluster: TestCluster, place: usize) -> String {
    cluster.kill9_all();
    let dir = cluster.nodes[place].data_dir.to_str().unwrap();
    let _ = cluster
        .cli(&["recover", "--data-dir", dir, "--yes"])
        .await
        .done();
    cluster.nodes[place].start();
    cluster.ready().await;
    let held = read(&cluster).await;
    cluster.finish().await;
    held
}

#[tokio::test(flavor = "multi_thread")]
async fn of_copies_of_three_moments_the_newest_does_not_pass_for_the_history_of_the_others() {
    let mut cluster = start(ClusterOptions::new(3)).await;
    for place in 0..3 {
        // A leader that stops may learn of an entry that its copy lacks; the others then rightly wait for the member that has it.
        let other = format!("n{}", (place + 1) % 3 + 1);
        let _ = cluster.cli(&["leader", "transfer", &other]).await.done();
        read(&cluster).await;
        cluster.converged().await;
        take_a_copy(&mut cluster, place).await;
        append(&cluster, LOG, format!("old{place} ").as_bytes()).await;
    }
    cluster.kill9_all();
    (0..3).for_each(|place| put_back(&cluster, place));
    (0..2).for_each(|place| cluster.nodes[place].start());
    cluster.ready().await;
    append(&cluster, LOG, b"new1 ").await;
    comes_back(&mut cluster, 2).await;

    phase("the operator gives its data up");
    let _ = cluster.cli(&["member", "remove", "n3"]).await.done();
    cluster.nodes[2].kill9();
    cluster.nodes[2].wipe();
    eventually("all is well", SETTLE_WITHIN, async || {
        let status = cluster.cli(&["status"]).await;
        check(status.code == 0, || status.stderr)
    })
    .await;
    cluster.finish().await;
}

/// n1 and n2 acknowledge an append; then n1 dies, and n2 goes on from an earlier copy with n3, which was down.
async fn lose_an_append(options: ClusterOptions) -> TestCluster {
    let mut cluster = start(options).await;
    take_a_copy(&mut cluster, 1).await;
    cluster.nodes[2].terminate().await;
    append(&cluster, LOG, b"lost").await;
    cluster.converged().await;
    cluster.kill9_all();
    put_back(&cluster, 1);
    (1..3).for_each(|place| cluster.nodes[place].start());
    cluster.ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_what_the_others_lost_is_reported_and_keeps_it() {
    let mut cluster = lose_an_append(ClusterOptions::new(3)).await;
    comes_back(&mut cluster, 0).await;
    assert_eq!(recovered(cluster, 0).await, "common lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_snapshot_replaces_what_the_others_lost_when_their_log_is_purged() {
    let mut cluster = lose_an_append(ClusterOptions::that_purges_soon(3)).await;
    let load = Load::start(&cluster.client(), "other/w/log", LoadOptions::default()).await;
    eventually("the fork is purged", SETTLE_WITHIN, async || {
        let purged = cluster
            .status(1)
            .await?
            .purged_index
            .min(cluster.status(2).await?.purged_index);
        check(purged > 30, || format!("up to {purged}"))
    })
    .await;
    load.stop().await;
    comes_back(&mut cluster, 0).await;
    assert_eq!(recovered(cluster, 0).await, "common lost");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_is_elected_twice_for_one_term_has_two_histories() {
    let mut cluster = start(ClusterOptions::new(3)).await;
    // Only n1 can win, for it has the longest log.
    let _ = cluster.cli(&["leader", "transfer", "n1"]).await.done();
    cluster.nodes[1].terminate().await;
    append(&cluster, LOG, b"more ").await;
    cluster.kill9_all();
    for place in 0..2 {
        copy_dir(&cluster.nodes[place].data_dir, &copy_of(&cluster, place));
        cluster.nodes[place].start();
    }
    cluster.ready().await;
    cluster.start_all();
    append(&cluster, LOG, b"one").await;
    cluster.converged().await;

    phase("the same election again, and as many entries");
    cluster.kill9_all();
    for place in 0..2 {
        put_back(&cluster, place);
        cluster.nodes[place].start();
    }
    cluster.ready().await;
    append(&cluster, LOG, b"two").await;
    comes_back(&mut cluster, 2).await;
    assert_eq!(recovered(cluster, 2).await, "common more one");
}
