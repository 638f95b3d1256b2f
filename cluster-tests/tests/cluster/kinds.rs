//! The servers know what each worker is, and whether it is alive.

use std::process::Stdio;

use dos_cluster::client::Job;
use dos_cluster_tests::{
    CliOutput, TestCluster, cli, cluster::SETTLE_WITHIN, eventually, phase, wait::check,
};
use rustix::process::{Pid, Signal, kill_process};

use crate::shell::pipeline;

async fn sh(cluster: &TestCluster, script: &str) -> CliOutput {
    let dir = cluster.dir().display();
    pipeline(cluster, &format!("set -e; cd '{dir}'; {script}")).await
}

/// Waits until the mirror has sent this line.
async fn mirrored(cluster: &TestCluster, line: &str) {
    let append = format!("echo {line} >> app/events.log");
    let _ = sh(cluster, &append).await.done();
    eventually("the line is mirrored", SETTLE_WITHIN, async || {
        let read = sh(cluster, "$dos journal read orders/logs/events.log").await;
        check(read.stdout.contains(line), || read.stderr.clone())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_goes_on_beside_other_kinds_and_no_restore_ends_a_live_writer_unasked() {
    let cluster = TestCluster::start(3).await;
    let name = || "w1".parse().unwrap();
    let job = Job::new(&cluster.client(), "orders".parse().unwrap(), [name()]);
    let directory = cluster.dir().join("w1");
    let worker = job.resume(name(), &directory).await.unwrap();

    phase("a mirror and a producer write to the job, which neither waits for them nor cuts them");
    let produce = "mkdir app; echo order | $dos journal append orders/web/events";
    let _ = sh(&cluster, produce).await.done();
    let mut mirror = tokio::process::Command::from(cli::command_of(cli::binary()));
    mirror.args(["mirror", "--journal", "*.log", "orders/logs"]);
    mirror.arg(cluster.dir().join("app"));
    mirror.args(["--endpoints", cluster.nodes[1].address()]);
    let mirror = mirror.stdin(Stdio::null()).kill_on_drop(true).spawn();
    let mirror = mirror.unwrap();
    mirrored(&cluster, "first").await;
    job.wait(worker.checkpoint().await.unwrap()).await.unwrap();
    drop(worker);
    let worker = job.resume(name(), &directory).await.unwrap();
    let shown =
        "$dos worker list -o json | jq -r '.workers[].kind'; $dos journal read orders/web/events";
    let shown = sh(&cluster, shown).await.done();
    assert_eq!(shown.stdout, "mirror\nmember\nwriter\norder\n");

    phase("a command for another kind names the right one");
    for (command, advice) in [
        ("journal append orders/w1/notes </dev/null", "open_journal"),
        ("worker rewind orders/w1 --at '1m ago'", "job rewind"),
        ("worker stop orders/logs", "job stop"),
        ("job rollback orders --worker web", "a plain writer"),
    ] {
        let refused = sh(&cluster, &format!("$dos {command}")).await;
        let _ = refused.exits_with(4, &[advice]);
    }

    phase("both writers are idle, and each server finds them alive");
    for (node, command) in cluster.nodes.iter().zip([
        "restore orders/logs --to out",
        "worker takeover orders/w1",
        "restore --job orders --all --to out",
    ]) {
        let command = format!("$dos {command} --endpoints {}", node.address());
        let _ = sh(&cluster, &command)
            .await
            .exits_with(4, &["is running", "--yes"]);
    }
    let append = sh(
        &cluster,
        "$dos journal append orders/logs/events.log </dev/null",
    )
    .await;
    let _ = append.exits_with(4, &["is running"]);
    mirrored(&cluster, "second").await;
    job.wait(worker.checkpoint().await.unwrap()).await.unwrap();

    phase("a writer whose machine is silent is replaced without consent");
    let pid = Pid::from_raw(mirror.id().unwrap().cast_signed()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    let restored = sh(
        &cluster,
        "$dos restore orders/logs --to out >&2; cat out/events.log",
    )
    .await;
    assert_eq!(restored.done().stdout, "first\nsecond\n");

    phase("consent replaces one that is alive");
    let _ = sh(&cluster, "$dos worker takeover orders/w1 --yes")
        .await
        .done();
    assert!(worker.checkpoint().await.is_err());
    drop(mirror);
    cluster.finish().await;
}
