//! A watch as a service: beside a command that hangs, as a container's first process, and in a hosts file that it shares.

use std::process::Command;

use dos_cluster_tests::{
    TestCluster, cli,
    cluster::SETTLE_WITHIN,
    eventually,
    mounts::{are_allowed, with_mounts},
    phase,
    processes::processes_in,
    wait::check,
};

use super::{Watcher, block, place, remove};

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_hangs_delays_no_write_and_is_killed_with_its_children() {
    let cluster = TestCluster::start(1).await;
    let [out, ran] = ["env", "ran"].map(|name| cluster.dir().join(name));
    let exec = format!(
        "echo $DOS_ADDRESS_CONTROL | tee -a '{0}'; tail -n 0 -f '{0}' >/dev/null & wait",
        ran.display()
    );
    let flags = [
        "--format",
        "env",
        "--out",
        out.to_str().unwrap(),
        "--exec",
        &exec,
    ];
    let line = |address: &str| format!("DOS_ENDPOINT_W_CONTROL='{address}'\n");
    place(&cluster, "job/w", "a:1").await;
    let mut watcher = Watcher::start(
        &cluster,
        0,
        "stdout",
        &[&flags[..], &["--exec-timeout=1h"]].concat(),
    );
    watcher.wrote(&ran, "a:1\n").await;
    place(&cluster, "job/w", "b:2").await;
    watcher.wrote(&out, &line("b:2")).await;
    assert_eq!(watcher.stop().await, "a:1\n");

    phase("after its time it gives way to the next change");
    let more = ["--exec-timeout=100ms", "--log-format=json"];
    let mut watcher = Watcher::start(&cluster, 0, "stdout", &[&flags[..], &more].concat());
    watcher.wrote(&ran, "a:1\nb:2\n").await;
    place(&cluster, "job/w", "c:3").await;
    watcher
        .talked(&[
            "generation 2 was killed",
            r#""level":"WARN""#,
            r#""message":"c:3""#,
        ])
        .await;
    assert_eq!(watcher.stop().await, "");
    eventually(
        "nothing of the commands is left",
        SETTLE_WITHIN,
        async || {
            let left = processes_in(&ran);
            check(left.is_empty(), || format!("{left:?}"))
        },
    )
    .await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_is_a_containers_first_process_reaps_orphans() {
    if !are_allowed() {
        return;
    }
    let cluster = TestCluster::start(1).await;
    place(&cluster, "job/w", "a:1").await;
    // A zombie still takes signals.
    let exec =
        "orphan=$(sleep 0.1 & echo $!); while kill -0 $orphan; do sleep 0.05; done; kill $PPID";
    let mut command = Command::new("unshare");
    command
        .args(["--pid", "--fork", "--kill-child"])
        .arg(cli::binary())
        .args(["endpoint", "watch", "--job", "job", "--exec", exec])
        .args(["--endpoints", &cluster.endpoints()]);
    let _ = cli::run(command, &[]).await.done();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hosts_file_keeps_the_lines_of_the_system_and_of_other_jobs() {
    let cluster = TestCluster::start(1).await;
    let hosts = cluster.dir().join("hosts");
    let system = "127.0.0.1\tlocalhost\n\n# by hand\n10.0.0.99 db.job\n";
    std::fs::write(&hosts, system).unwrap();
    let whole =
        |job: &str, other: &str| format!("{system}{}{}", block("job", job), block("other", other));
    for name in ["job/w1", "job/w2", "other/w"] {
        place(&cluster, name, "10.0.0.1:1").await;
    }
    let flags = ["--format", "hosts", "--out", hosts.to_str().unwrap()];
    let mut one = Watcher::start(&cluster, 0, "one", &flags);
    one.talked(&["wrote"]).await;
    let other = Watcher::run(
        &cluster,
        0,
        "other",
        &[&["endpoint", "watch", "--job", "other"], &flags[..]].concat(),
    );
    one.wrote(
        &hosts,
        &whole("10.0.0.1 w1.job\n10.0.0.1 w2.job\n", "10.0.0.1 w.other\n"),
    )
    .await;
    tokio::join!(
        remove(&cluster, "job/w2"),
        place(&cluster, "other/w", "10.0.0.2:1")
    );
    one.wrote(&hosts, &whole("10.0.0.1 w1.job\n", "10.0.0.2 w.other\n"))
        .await;
    one.stop().await;
    other.stop().await;

    phase("as a mount point");
    place(&cluster, "job/w1", "[::3]:1").await;
    let script =
        r#"mount --bind "$1" "$1"; "$BIN" endpoint render --job job --format hosts --out "$1""#;
    if let Some(rendered) = with_mounts(&cluster.endpoints(), script, &[&hosts]).await {
        let _ = rendered.done();
        assert_eq!(
            std::fs::read_to_string(&hosts).unwrap(),
            whole("::3 w1.job\n", "10.0.0.2 w.other\n")
        );
    }
    cluster.finish().await;
}
