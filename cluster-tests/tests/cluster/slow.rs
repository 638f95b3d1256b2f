//! Slow is not dead: with default settings, slow disks and long round trips only make a cluster slower.

use std::time::Duration;

use dos_cluster_tests::{Load, LoadOptions, TestCluster, cli_with_stdin, phase};

use crate::append;

const LOG: &str = "job/w/log";

/// Writes, loses the leader and writes again. A client whose `timeout` is too short for a commit is told the `cause`.
async fn only_gets_slower(mut cluster: TestCluster, timeout: &str, cause: &str) {
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.unwrap().term;
    append(&cluster, LOG, b"one ").await;
    let _ = cluster.cli(&["status"]).await.done();

    phase("who cannot wait hears why, and which setting helps");
    let words = ["--timeout", timeout, "journal", "append", "job/hasty/log"];
    let hasty = cli_with_stdin(&cluster.endpoints(), &words, b"x").await;
    let hasty = hasty.exits_with(8, &[cause, "--timeout"]);
    assert!(!hasty.stderr.contains("recover"), "{}", hasty.stderr);
    assert_eq!(
        cluster.status(leader).await.unwrap().term,
        term,
        "the healthy leader was lost"
    );

    phase("the leader is killed");
    cluster.nodes[leader].kill9();
    cluster.leader().await;
    append(&cluster, LOG, b"two").await;
    let read = cluster.cli(&["journal", "read", LOG]).await.done();
    assert_eq!(read.stdout, "one two");
    cluster.kill9_all();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn syncs_of_one_and_a_half_seconds_only_make_it_slower() {
    let (cluster, _links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    for node in &cluster.nodes {
        node.slow_syncs(Duration::from_millis(1_500));
    }
    only_gets_slower(cluster, "1s", "disks are slow").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn round_trips_of_300_ms_only_make_it_slower() {
    let (cluster, links) = TestCluster::preloaded(3).await;
    links
        .iter()
        .for_each(|link| link.delay(Duration::from_millis(300)));
    cluster.init().await;
    only_gets_slower(cluster, "250ms", "the network is slow").await;
}

/// On a slow link, megabytes for each step of the search for the end of its log would stop all writes for many seconds.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_sends_a_member_nothing_that_it_has() {
    let (mut cluster, links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    let load = Load::start(&cluster.client(), "bulk/w/log", LoadOptions::default()).await;
    load.advance(12 << 20).await;
    load.stop().await;
    cluster.converged().await;
    let passed = || links.iter().map(|link| link.passed()).sum::<u64>();
    let (leader, before) = (cluster.leader().await, passed());
    cluster.nodes[leader].kill9();
    append(&cluster, LOG, b"one").await;
    assert!(passed() - before < 200_000, "{} bytes", passed() - before);
    cluster.kill9_all();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bulk_writer_goes_on_after_an_election_with_round_trips_of_300_ms() {
    let (mut cluster, links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    let load = Load::start(&cluster.client(), "bulk/w/log", LoadOptions::default()).await;
    load.advance(8 << 20).await;
    links
        .iter()
        .for_each(|link| link.delay(Duration::from_millis(300)));
    load.advance(2 << 20).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill9();
    cluster.leader().await;
    load.advance(1).await;
    load.advance(1).await;
    let gap = load.longest_gap();
    phase(&format!("nothing was acknowledged for {gap:?}"));
    assert!(gap < Duration::from_secs(15));
    links.iter().for_each(|link| link.delay(Duration::ZERO));
    load.stop().await;
    cluster.kill9_all();
    cluster.finish().await;
}
