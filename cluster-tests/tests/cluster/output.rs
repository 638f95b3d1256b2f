//! A job's output from a shell: only confirmed bytes, cursors, released bytes, and a stopped job.

use std::time::Duration;

use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};

use crate::{endpoint::Watcher, shell::pipeline};

/// `emit TEXT` appends to the output, and `commit ID` makes a checkpoint.
const WORKER: &str = r#"set -e; epoch=$("$dos" worker open job/w)
    emit() { printf %s "$1" | "$dos" journal append job/w/out --epoch "$epoch" >/dev/null; }
    commit() { "$dos" checkpoint commit job/w "$@" --epoch "$epoch" >/dev/null; }"#;

async fn sh(cluster: &TestCluster, script: &str) -> String {
    let script = format!("{WORKER}\n{script}");
    pipeline(cluster, &script).await.done().stdout
}

async fn refused(cluster: &TestCluster, script: &str, why: &[&str]) {
    let script = format!("{WORKER}\n{script}");
    let _ = pipeline(cluster, &script).await.exits_with(4, why);
}

async fn cursor(cluster: &TestCluster) -> String {
    let stat = cluster.cli(&["journal", "stat", "job/w/out", "-o", "json"]);
    stat.await.done().json()["confirmed"]
        .as_str()
        .unwrap()
        .into()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_gets_confirmed_bytes_through_rollbacks_and_learns_of_a_rewind() {
    let cluster = TestCluster::start(1).await;
    let read = "$dos journal read job/w/out";
    sh(
        &cluster,
        "emit ann,; commit 1; $dos job bookmark job good; emit bob,",
    )
    .await;
    assert_eq!(sh(&cluster, read).await, "ann,");
    assert_eq!(
        sh(&cluster, &format!("{read} --unconfirmed")).await,
        "ann,bob,"
    );
    refused(&cluster, &format!("{read} --to 8"), &["--unconfirmed"]).await;

    phase("a rollback to the line");
    let follow = ["journal", "read", "job/w/out", "--follow"];
    let mut follower = Watcher::run(&cluster, 0, "followed", &follow);
    let followed = follower.stdout.clone();
    follower.wrote(&followed, "ann,").await;
    sh(&cluster, "$dos job rollback job").await;
    sh(&cluster, "emit eve,; commit 1:2").await;
    follower.wrote(&followed, "ann,eve,").await;
    let stored = cursor(&cluster).await;

    phase("a rewind");
    sh(&cluster, "$dos job rewind job --at good --yes").await;
    let (code, said) = follower.ended().await;
    assert_eq!(code, Some(4), "{said}");
    assert!(said.contains("went back to offset 4"), "{said}");
    sh(&cluster, "emit carol,; commit 2:2").await;
    for from in [&stored, "8"] {
        refused(
            &cluster,
            &format!("{read} --from {from}"),
            &["went back to offset 4"],
        )
        .await;
    }
    let stored = cursor(&cluster).await;
    sh(&cluster, "emit dave,; commit 2:3").await;
    assert_eq!(
        sh(&cluster, &format!("{read} --from {stored}")).await,
        "dave,"
    );
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn released_bytes_are_freed_on_all_members_and_a_restore_keeps_the_offsets() {
    let mut cluster = TestCluster::start(3).await;
    sh(&cluster, "emit ann,bob,; commit 1").await;
    refused(&cluster, "commit 2 --release out=9", &["9"]).await;
    sh(
        &cluster,
        "$dos job set job --keep-checkpoints 0 --yes; commit 2 --release out=4",
    )
    .await;
    sh(&cluster, "emit eve,; commit 3").await;
    eventually("the bytes are freed", Duration::from_secs(60), async || {
        let first = sh(&cluster, "$dos journal stat job/w/out -o json | jq .first").await;
        check(first == "4\n", || first.clone())
    })
    .await;

    cluster.kill9_all();
    cluster.start_all();
    cluster.ready().await;
    refused(
        &cluster,
        "$dos journal read job/w/out",
        &["begins at offset 4"],
    )
    .await;
    assert_eq!(
        sh(&cluster, "$dos journal read job/w/out --from 4").await,
        "bob,eve,"
    );
    let to = cluster.dir().join("restored");
    let restore = [
        "restore",
        "job/w",
        "--at",
        "line",
        "--to",
        to.to_str().unwrap(),
    ];
    let said = cluster.cli(&restore).await.done().stderr;
    assert!(
        said.contains("released journal out up to offset 4"),
        "{said}"
    );
    assert_eq!(std::fs::read(to.join("out")).unwrap(), b"\0\0\0\0bob,eve,");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_job_takes_no_writes_and_loses_none() {
    let cluster = TestCluster::start(1).await;
    sh(&cluster, "emit ann,; commit 1; $dos job rollback job").await;
    sh(&cluster, "emit bob,; commit 1:2; emit eve,").await;
    refused(&cluster, "$dos job stop job; commit 1:3", &["job stop"]).await;
    for write in ["emit x", "commit 1:3", "$dos worker open job/new"] {
        refused(&cluster, write, &["was stopped by", "job start job"]).await;
    }
    let shown = sh(&cluster, "$dos job show job").await;
    assert!(shown.contains("stopped by"), "{shown}");

    // The stop does not let the worker join the rollback before it again.
    let late = format!(
        "$dos restore job/w --rollback 1 --to {}/w",
        cluster.dir().display()
    );
    refused(&cluster, &late, &["is over"]).await;

    let started = sh(&cluster, "$dos job start job -o json | jq .stopped").await;
    assert_eq!(started, "false\n");
    let read = sh(&cluster, "commit 1:3; $dos journal read job/w/out").await;
    assert_eq!(read, "ann,bob,eve,");
    cluster.finish().await;
}
