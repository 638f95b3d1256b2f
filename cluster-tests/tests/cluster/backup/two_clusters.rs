//! A backup is restored on the first machine, and the other members of the old cluster come back after all.

use std::time::Duration;

use dos_cluster::client::{Client, Effect};
use dos_cluster_tests::{
    CliOutput, TestCluster, cli_with_stdin, cluster::SETTLE_WITHIN, eventually, phase, wait::check,
};

use super::backup;

/// Replaces the data of the first node, which is left stopped, by a backup. Returns the ids of the old and the new cluster.
async fn restore_first(cluster: &mut TestCluster, flags: &[&str], told: &str) -> (String, String) {
    cluster.allow("refused a peer's message");
    let dir = cluster.dir().join("backup");
    let dir = dir.to_str().unwrap();
    let _ = backup(cluster, &["create", dir]).await.done();
    cluster.nodes[0].kill9();
    cluster.nodes[0].wipe();
    let data_dir = cluster.nodes[0].data_dir.to_str().unwrap();
    let restore = [
        &["restore", dir, "--data-dir", data_dir, "-o", "json"],
        flags,
    ]
    .concat();
    let done = backup(cluster, &restore)
        .await
        .exits_with(0, &[told])
        .json();
    let id = |id: &serde_json::Value| id.as_str().unwrap().to_owned();
    (
        id(&done["cluster_id"]),
        id(&done["restored"]["new_cluster_id"]),
    )
}

async fn append(endpoints: &str, timeout: &str) -> CliOutput {
    let words = ["--timeout", timeout, "journal", "append", "job/w/log"];
    cli_with_stdin(endpoints, &words, b"bytes").await
}

/// Waits until the client's answer, which is a cluster's id or an error, contains `words`.
async fn answers(client: &Client, words: &str) {
    eventually(words, SETTLE_WITHIN, async || match client.status().await {
        Ok(status) => check(status.cluster_id == words, || status.cluster_id),
        Err(error) => check(
            words.contains(' ') && error.to_string().contains(words),
            || error.to_string(),
        ),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_refuse_two_clusters_then_follow_the_new_one_and_never_go_back() {
    let mut cluster = TestCluster::start(3).await;
    let (old, new) = restore_first(&mut cluster, &[], "--retire-old-cluster").await;
    let client = cluster.client_within(Duration::from_secs(2));
    answers(&client, &old).await;

    phase("both answer");
    cluster.nodes[0].start();
    for node in &cluster.nodes[..2] {
        let _ = append(node.address(), "30s").await.done();
    }
    let _ = append(&cluster.endpoints(), "30s")
        .await
        .exits_with(5, &["two clusters", &old, &new]);
    answers(&client, "two clusters").await;

    phase("only the new one answers");
    cluster.nodes[1].kill9();
    cluster.nodes[2].kill9();
    answers(&client, &new).await;

    phase("only the old one answers");
    cluster.nodes[0].kill9();
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.ready().await;
    let refused = client
        .open_worker(&"job/v".parse().unwrap(), None)
        .await
        .unwrap_err();
    assert!(refused.to_string().contains("another cluster"), "{refused}");
    assert_eq!(refused.effect(), Effect::None);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retired_cluster_stops_although_it_has_a_leader_and_stays_so_without_its_successor() {
    let mut cluster = TestCluster::start(3).await;
    cluster.allow("was given up");
    let (_, new) = restore_first(&mut cluster, &["--retire-old-cluster"], "is retired").await;
    cluster.leader().await;
    cluster.nodes[0].start();
    for old in &cluster.nodes[1..] {
        old.logs(&["ERROR", "was given up", &new], SETTLE_WITHIN)
            .await;
        assert_eq!(old.get("/readyz").await.unwrap().0, 503);
    }
    let _ = append(&cluster.endpoints(), "30s").await.done();
    let _ = dos_cluster_tests::cli(
        cluster.nodes[0].address(),
        &["journal", "stat", "job/w/log"],
    )
    .await
    .done();

    phase("the old members start again while the new one is down");
    cluster.kill9_all();
    for old in &mut cluster.nodes[1..] {
        let from = old.log_end();
        old.start();
        old.logs_since(from, &["ERROR", "was given up"], SETTLE_WITHIN)
            .await;
    }
    let _ = append(&cluster.endpoints(), "2s")
        .await
        .exits_with(5, &["was given up"]);
    cluster.finish().await;
}
