//! The lease on a slow cluster, and on a slow line.

use std::time::Duration;

use dos_cluster_tests::{TestCluster, TestNode, phase};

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
    assert!(!run.said().contains("frozen"), "{}", run.said());

    phase("a lease that was given stays, and is named as the cure");
    strict.says("the program is frozen").await;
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

#[tokio::test]
async fn transfers_on_a_slow_line_finish_and_starve_no_lease() {
    let Some((cluster, [a, b, _])) = super::clients::three_hosts().await else {
        return;
    };
    let sum = b
        .sh(&format!(
            "$RUN -- sh -c '{}; md5sum < /srv/shop/f'",
            site::noise("f", 2, 1)
        ))
        .await;
    // Cubic fills the buffer, which holds half a minute.
    let slow = "root tbf rate 1mbit burst 16kb limit 4mb";
    let cubic = format!("route replace {}.0/24 congctl cubic dev", site::SUBNET);
    site::network("tc", &format!("qdisc add dev host1 {slow}"));
    site::network("ip", &format!("{cubic} switch"));
    a.sh(&format!("tc qdisc add dev eth0 {slow}; ip {cubic} eth0"))
        .await;
    let mut beside = a.start("$BIN run --job shop --worker beside --dir /srv/beside --standby --lease 3.5s -- sh -c 'echo started; cat'");
    beside.says("started").await;
    let both_ways = format!(
        "$RUN --timeout 5s -- sh -c 'md5sum < /srv/shop/f; {}'",
        site::noise("g", 2, 1)
    );
    assert_eq!(a.sh(&both_ways).await, sum);
    assert!(!beside.said().contains("frozen"));
    let sent: u64 = a
        .sh("ip -s -j link show eth0 | jq .[0].stats64.tx.bytes")
        .await
        .trim()
        .parse()
        .unwrap();
    assert!(sent < 3 << 20, "nothing is sent twice");
    drop(beside);
    cluster.finish().await;
}

#[tokio::test]
async fn servers_that_do_not_answer_get_few_new_connections() {
    let Some((cluster, [a, ..])) = super::clients::three_hosts().await else {
        return;
    };
    let holder = a.hold("--standby", "", "").await;
    let opened = async || {
        a.sh("awk '/^Tcp: [0-9]/ { print $6 }' /proc/net/snmp")
            .await
            .trim()
            .parse::<u64>()
            .unwrap()
    };
    let before = opened().await;
    cluster.nodes.iter().for_each(TestNode::pause);
    tokio::time::sleep(Duration::from_secs(15)).await;
    let more = opened().await - before;
    phase(&format!("{more} connections in 15 s"));
    assert!(more <= 30);
    cluster.nodes.iter().for_each(TestNode::resume);
    drop(holder);
    cluster.finish().await;
}

#[tokio::test]
async fn between_slow_servers_neither_an_append_nor_a_fold_starves_a_lease() {
    let Some((mut cluster, [a, b, _])) = super::clients::three_hosts().await else {
        return;
    };
    cluster.allow("slow");
    b.sh(&format!("$RUN -- sh -c '{}'", site::noise("f", 1, 1)))
        .await;
    let mut beside = a.start("$BIN run --job shop --worker beside --dir /srv/beside --standby --lease 5s -- sh -c 'echo started; cat'");
    beside.says("started").await;
    // The members share this line, so each follower gets 1 Mbit/s.
    site::network("ip", "link set lo mtu 1500");
    site::network(
        "tc",
        "qdisc add dev lo root tbf rate 2mbit burst 16kb limit 4mb",
    );
    b.sh("head -c 1M /dev/urandom | $BIN journal append logs/w/log; $BIN worker rewind shop/db --at now --yes").await;
    assert!(!beside.said().contains("frozen"));
    site::network("tc", "qdisc del dev lo root");
    drop(beside);
    cluster.finish().await;
}
