//! `status --watch`.

use std::process::Stdio;

use dos_cluster_tests::{TestCluster, cli, phase};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, BufReader, Lines},
    time::timeout,
};

use super::WITHIN;

/// Reads documents, one a line, until one has this value.
async fn until(
    lines: &mut Lines<BufReader<impl AsyncRead + Unpin>>,
    pointer: &str,
    wanted: serde_json::Value,
) {
    let read = async {
        loop {
            let line = lines.next_line().await.unwrap().expect("it goes on");
            let document: serde_json::Value = serde_json::from_str(&line).unwrap();
            if document.pointer(pointer) == Some(&wanted) {
                return;
            }
        }
    };
    timeout(WITHIN, read).await.expect(pointer);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_goes_on_through_an_outage_until_nobody_reads_it() {
    let mut cluster = TestCluster::start(3).await;
    let _ = cluster
        .cli(&["status", "--watch", "0s"])
        .await
        .exits_with(2, &["100ms"]);
    let mut watch = tokio::process::Command::from(cli::command());
    watch.args([
        "status",
        "--watch",
        "200ms",
        "-o",
        "json",
        "--endpoints",
        &cluster.endpoints(),
    ]);
    let mut watch = watch
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut reports = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut errors = BufReader::new(watch.stderr.take().unwrap()).lines();
    until(&mut reports, "/healthy", true.into()).await;

    phase("nobody answers, then a majority");
    cluster.kill9_all();
    until(&mut errors, "/error/exit_code", 3.into()).await;
    cluster.nodes[0].start();
    cluster.nodes[1].start();
    until(
        &mut reports,
        "/findings/0/steps/1/command",
        "dos-cluster member remove n3".into(),
    )
    .await;
    drop(reports);
    assert!(
        timeout(WITHIN, watch.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
    cluster.finish().await;
}
