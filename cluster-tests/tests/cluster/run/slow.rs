//! The lease on a slow cluster.

use std::time::Duration;

use dos_cluster_tests::{TestCluster, phase};

use super::site::{self, Host};

#[tokio::test(flavor = "multi_thread")]
async fn with_syncs_of_one_and_a_half_seconds_a_guarded_program_works() {
    if !site::is_possible() {
        return;
    }
    let (mut cluster, _links) = TestCluster::preloaded(1).await;
    cluster.init().await;
    let host = Host::new(&cluster, 1);
    let mut strict = host.start(
        "$BIN run --job shop --worker strict --dir /srv/strict --standby --lease 2s -- sh -c 'echo started; cat'",
    );
    strict.says("started").await;
    cluster.nodes[0].slow_syncs(Duration::from_millis(1_500));
    let syncs = "for _ in 1 2 3; do echo more >> f; sync f; done";
    let run = host.hold("--standby", syncs, "").await;
    assert!(!run.said().contains("ran out"), "{}", run.said());

    phase("a lease that was given stays, and is named as the cure");
    strict.says("its lease ran out").await;
    strict.says("raise --lease").await;
    drop((run, strict));
    cluster.kill9_all();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn with_round_trips_of_300_ms_a_live_holder_is_taken_over() {
    if !site::is_possible() {
        return;
    }
    let (mut cluster, links) = TestCluster::preloaded(3).await;
    cluster.init().await;
    let (a, b) = (Host::new(&cluster, 1), Host::new(&cluster, 2));
    let holder = a.hold("", "echo kept > f; sync f", "").await;
    for link in &links {
        link.delay(Duration::from_millis(300));
    }
    assert_eq!(b.sh("$RUN --take-over -- cat /srv/shop/f").await, "kept\n");
    holder.exits_with(4, "host2").await;
    cluster.kill9_all();
    cluster.finish().await;
}
