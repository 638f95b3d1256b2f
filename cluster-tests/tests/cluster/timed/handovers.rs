//! A leader or a holder that leaves in order is replaced without waiting for a timeout.

use std::time::{Duration, Instant};

use dos_cluster_tests::{Load, LoadOptions, TestCluster, cluster::SETTLE_WITHIN, phase};

use crate::{run::site::two_hosts, stop_and_verify};

const MIB: u64 = 1 << 20;
/// Two election timeouts: what a writer waits for at most when leadership is handed over.
const GAP_MAX: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_hands_leadership_over_and_a_writer_sees_no_error() {
    let mut cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let load = Load::start(&client, "job/w/log", LoadOptions::default()).await;
    phase("leadership goes where it is told to");
    load.advance(MIB).await;
    let to = cluster.follower().await;
    let name = format!("n{}", to + 1);
    let _ = load.longest_gap(); // from here on
    let output = cluster.cli(&["leader", "transfer", &name]).await.done();
    assert!(output.stdout.contains(&name), "{output:?}");
    assert_eq!(cluster.leader().await, to);
    load.advance(MIB).await;
    let gap = load.longest_gap();
    assert!(
        gap < GAP_MAX,
        "the writer waited {gap:?}: that was an election"
    );

    for round in 1..=2 {
        phase(&format!("round {round}: SIGTERM to the leader"));
        load.advance(MIB).await;
        let leader = cluster.leader().await;
        let _ = load.longest_gap(); // from here on
        let before = cluster.nodes[leader].log_end();
        cluster.nodes[leader].terminate().await;
        load.advance(MIB).await;
        let gap = load.longest_gap();
        assert!(
            gap < GAP_MAX,
            "the writer waited {gap:?}: that was an election"
        );
        cluster.nodes[leader]
            .logs_since(before, &["handed over leadership"], SETTLE_WITHIN)
            .await;
        cluster.nodes[leader].start();
        cluster.ready().await;
    }
    stop_and_verify(&cluster, load).await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_shell_in_the_mount_does_not_delay_the_standby() {
    let Some((cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut holder = a.hold("--lease 1m", "", "").await;
    let mut standby = b.stand_by("").await;
    let mut shell = a.start("sh -c 'cd /srv/shop; echo inside; cat'");
    shell.says("inside").await;
    let began = Instant::now();
    holder.go_on();
    standby.says("holding").await;
    holder.exits_with(0, "").await;
    // Waiting for the mount to be free takes 5 s.
    assert!(
        began.elapsed() < Duration::from_millis(4_500),
        "{:?}",
        began.elapsed()
    );
    cluster.finish().await;
}
