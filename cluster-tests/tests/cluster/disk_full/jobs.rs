//! The job that takes the space pays for it: by its limit, or by being held back.

use std::time::Duration;

use dos_cluster_tests::{
    CliOutput, ClusterOptions, TestCluster, cli_with_stdin, eventually,
    legacy::LegacyClient,
    load::{Load, LoadOptions},
    phase,
    wait::check,
};

use super::{MIB, WITHIN, allow_full_disks, leave_free, on_disks};
use crate::run::site::finds;

const AT_LIMIT: &str = "has reached its limit";

async fn append(endpoints: &str, journal: &str, kib: usize) -> CliOutput {
    let words = ["journal", "append", journal];
    cli_with_stdin(endpoints, &words, &vec![7; kib << 10]).await
}

async fn cli(cluster: &TestCluster, line: &str) -> CliOutput {
    cluster.cli(&Vec::from_iter(line.split(' '))).await.done()
}

async fn bytes_of(cluster: &TestCluster, job: &str) -> u64 {
    let shown = cli(cluster, &format!("job show {job} -o json")).await;
    shown.json()["bytes"].as_u64().unwrap()
}

/// Waits until a page of the first server has these words.
async fn serves(cluster: &TestCluster, path: &str, words: &str) {
    eventually(words, WITHIN, async || {
        let (_, text) = cluster.nodes[0].get(path).await?;
        check(text.contains(words), || text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_warns_and_then_stops_only_its_job_at_every_server() {
    let mut cluster = TestCluster::start(3).await;
    let all = cluster.endpoints();
    let _ = cli(&cluster, "job set bids --max-bytes 1MiB").await;

    phase("a warning names the job");
    let _ = append(&all, "bids/w/log", 900).await.done();
    finds(&cluster, "job_limit", true).await;
    serves(&cluster, "/", "job bids takes 87 % of its limit").await;
    let metric = r#"dos_job_limit_used_percent{job_name="bids"} 87"#;
    serves(&cluster, "/metrics", metric).await;

    phase("at the limit");
    let refused = append(&all, "bids/w/log", 20_000).await;
    let _ = refused.exits_with(4, &["job bids", AT_LIMIT]);
    let stored = bytes_of(&cluster, "bids").await;
    assert!((MIB..4 * MIB).contains(&stored), "{stored}");
    serves(
        &cluster,
        "/metrics",
        r#"dos_job_no_new_data{job_name="bids"} 1"#,
    )
    .await;
    let _ = append(&all, "other/w/log", 2000).await.done();

    phase("after a restart, through each server");
    cluster.kill9_all();
    cluster.start_all();
    cluster.ready().await;
    for node in &cluster.nodes {
        let refused = append(node.address(), "bids/new/log", 1).await;
        let _ = refused.exits_with(4, &[AT_LIMIT]);
    }
    let read = cli(&cluster, "journal read bids/w/log").await;
    assert_eq!(read.stdout.len() as u64, stored);

    phase("a removal makes room, and the limit outlives the job");
    let _ = cli(&cluster, "job rm bids --now --yes").await;
    let _ = append(&all, "bids/w/log", 1).await.done();
    let shown = cli(&cluster, "job show bids -o json").await;
    assert_eq!(shown.json()["max_bytes"], MIB);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_of_wallaroo_waits_at_the_default_limit_until_that_is_lifted() {
    let cluster = TestCluster::start(1).await;
    let _ = cli(&cluster, "job set --defaults --max-bytes 64KiB").await;
    let worker = LegacyClient::in_dir(cluster.nodes[0].legacy_address(), "w").await;
    let mut stream = worker.append("log", 0).await.unwrap();
    stream.send(&vec![7; 64 << 10]).await;
    stream.synced(WITHIN).await;
    serves(&cluster, "/", AT_LIMIT).await;
    // The page can be ahead of the server's last weighing of the job. An empty append tells when
    // the server has caught up, and does not change the job's size.
    eventually("the server stops the job", WITHIN, async || {
        let output = append(&cluster.endpoints(), "wallaroo/w/empty", 0).await;
        check(output.code == 4, || format!("{output:?}"))
    })
    .await;

    stream.send(b"more").await;
    let synced = tokio::time::timeout(Duration::from_secs(1), stream.synced(WITHIN));
    synced.await.unwrap_err();
    let jobs = cli(&cluster, "job list -o json").await.json();
    assert_eq!(jobs["jobs"][0]["bytes"], 64 << 10);

    let _ = cli(&cluster, "job set --defaults --max-bytes none").await;
    stream.synced(WITHIN).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_that_fills_the_disk_is_held_back_and_a_larger_one_goes_on() {
    if !crate::run::site::is_possible() {
        return;
    }
    let options = ClusterOptions::that_purges_soon(1).with(&["--disk-full-bytes", "40MiB"]);
    let mut cluster = on_disks(options, [Some(400 * MIB), None, None]).await;
    allow_full_disks(&mut cluster);
    let all = cluster.endpoints();
    crate::append(&cluster, "large/w/log", &vec![7; 48 << 20]).await;
    leave_free(&cluster, 84 * MIB);

    let steady = LoadOptions {
        piece: 64 << 10,
        every: Duration::from_millis(8),
        seed: 1,
    };
    let runaway = Load::start(&cluster.client(), "runaway/w/log", steady).await;
    finds(&cluster, "job_held_back", true).await;
    // The leader counts a job's next second of writes in advance. When those writes fail to come,
    // the job may resume until it has really taken its share.
    let refused = eventually("the job stays held back", WITHIN, async || {
        let output = append(&all, "runaway/v/log", 1).await;
        check(output.code != 0, || format!("{output:?}")).map(|()| output)
    })
    .await;
    let _ = refused.exits_with(4, &["job runaway", "was filling"]);
    let _ = append(&all, "large/w/log", 1000).await.done();

    phase("it goes on once there is room");
    std::fs::remove_file(cluster.nodes[0].on_disk("FILLER")).unwrap();
    finds(&cluster, "job_held_back", false).await;
    runaway.advance(MIB).await;
    drop(runaway);
    cluster.finish().await;
}
