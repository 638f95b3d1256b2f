//! The standing rehearsal: servers restore workers for a trial, and tell whether that works.

use std::time::Duration;

use dos_cluster::{
    client::{AppendOptions, AppendStream},
    domain::{Epoch, JournalKind},
};
use dos_cluster_tests::{
    TestCluster, eventually,
    load::{Load, LoadOptions},
    phase,
    wait::check,
};

/// On a busy machine a trial can take over ten seconds, and the server then rests nine times as long.
const WITHIN: Duration = Duration::from_mins(3);

/// What the status says of restores.
async fn restores(cluster: &TestCluster) -> serde_json::Value {
    let status = cluster.cli(&["status", "-o", "json"]).await.done().json();
    status["restores"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_restores_every_worker_for_a_trial_and_harms_none() {
    let options = crate::steady_leader().with(&["--rehearse-every", "1s"]);
    let mut cluster = TestCluster::start_with(options).await;
    let client = cluster.client();
    // A server rests nine times as long as a trial took, so the journal must stay short on a busy machine too.
    let gentle = LoadOptions {
        every: Duration::from_millis(100),
        ..LoadOptions::default()
    };
    let load = Load::start(&client, "job/a/log", gentle).await;
    let other = Load::start(&client, "job/b/log", LoadOptions::default()).await;
    other.advance(1).await;
    other.stop().await;
    eventually("both workers are verified", WITHIN, async || {
        let found = restores(&cluster).await;
        check(found["verified_workers"] == 2, || found.to_string())
    })
    .await;

    phase("the follower that does it says so in its metrics, and the writer goes on");
    let leader = cluster.leader().await;
    let mut verified = Vec::new();
    for node in &cluster.nodes {
        let (_, metrics) = node.get("/metrics").await.unwrap();
        verified.push(metrics.contains("dos_restore_verified_workers 2"));
    }
    assert_eq!(
        verified.iter().filter(|has| **has).count(),
        1,
        "{verified:?}"
    );
    assert!(!verified[leader]);
    let first = verified.iter().position(|has| *has).unwrap();
    let (_, metrics) = cluster.nodes[first].get("/metrics").await.unwrap();
    let value = |name: &str| -> f64 {
        let mut lines = metrics.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.expect(name).parse().unwrap()
    };
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let ago = now.unwrap().as_secs_f64() - value("dos_restore_verified_timestamp_seconds");
    assert!((0.0..60.0).contains(&ago), "{ago} s ago");
    let took = value("dos_restore_duration_seconds");
    assert!(took > 0.0 && took < 60.0, "it took {took} s");
    load.advance(64 << 10).await;
    let workers = cluster.cli(&["worker", "list", "job", "-o", "json"]).await;
    let workers = workers.done().json();
    assert_eq!(workers["workers"][0]["epoch"], 1, "{workers}");

    phase("when it dies, another one begins");
    cluster.nodes[first].kill9();
    eventually("both workers are verified again", WITHIN, async || {
        let found = restores(&cluster).await;
        check(found["verified_workers"] == 2, || found.to_string())
    })
    .await;
    cluster.nodes[first].start();
    load.stop().await;
    cluster.ready().await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_outlives_a_restart_and_what_is_unknown_is_no_metric() {
    let mut cluster = TestCluster::start(1).await;
    cluster.allow("cannot be restored");
    let metrics = async |cluster: &TestCluster| cluster.nodes[0].get("/metrics").await.unwrap().1;
    assert!(!metrics(&cluster).await.contains("dos_restore_"));
    let client = cluster.client();
    crate::append(&cluster, "job/a/log", b"one").await;
    let files = "job/a/files".parse().unwrap();
    let stream = AppendStream::open(
        &client,
        &files,
        JournalKind::Ops,
        Epoch(1),
        None,
        AppendOptions::of(&client),
    );
    let mut stream = stream.await.unwrap();
    stream
        .append(b"\0\0\0\x08no record"[..].into())
        .await
        .unwrap();
    stream.close().await.unwrap();
    cluster.nodes[0].kill9();
    cluster.nodes[0].start_after("export DOS_CLUSTER_REHEARSE_EVERY=1s");
    let saved = cluster.nodes[0].data_dir.join("rehearsal-failures");
    eventually("the failure is saved", WITHIN, async || {
        check(saved.exists(), String::new)
    })
    .await;
    cluster.nodes[0].kill9();
    cluster.nodes[0].start();
    cluster.ready().await;
    let after = metrics(&cluster).await;
    assert!(
        after.contains("dos_restore_failed_workers 1") && !after.contains("dos_restore_duration"),
        "{after}"
    );
    cluster.finish().await;
}
