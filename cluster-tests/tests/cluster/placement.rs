//! Streams follow the leader, and the leader follows the commits.

use std::time::{Duration, Instant};

use dos_cluster::{
    client::{AppendOptions, AppendPhase, AppendStream, Client},
    domain::{Epoch, JournalKind},
};
use dos_cluster_tests::{
    ClusterOptions, TestCluster, TestNode, eventually, link::Link, phase, wait::check,
};

const WITHIN: Duration = Duration::from_secs(90);

/// Three distant nodes. Clients connect from 127.0.0.1, which only the last one has as its address.
async fn distant(flags: &[&str]) -> (TestCluster, Vec<Link>) {
    let (mut cluster, mut links) = (
        TestCluster::waiting(ClusterOptions::new(0)).await,
        Vec::new(),
    );
    for (place, host) in ["127.0.0.3", "127.0.0.2", "127.0.0.1"]
        .into_iter()
        .enumerate()
    {
        let mut node = TestNode::new(cluster.dir(), host, &[]);
        node.addresses.client = node.addresses.client.replace("127.0.0.1", host);
        let link = Link::open(&node.addresses.peer, 1 << 40).await;
        link.delay(Duration::from_millis(40));
        node.add_flags(&[
            "--advertise-peer",
            link.address(),
            "--election-timeout",
            "3s",
        ]);
        node.add_flags(flags);
        node.start_preloaded();
        cluster.nodes.push(node);
        cluster.answers(place).await;
        links.push(link);
    }
    cluster.init().await;
    assert_eq!(cluster.leader().await, 0);
    (cluster, links)
}

async fn open(client: &Client) -> AppendStream {
    let journal = crate::journal("job/w/log");
    client.open_worker(&journal.owner, None).await.unwrap();
    let options = AppendOptions::of(client);
    AppendStream::open(client, &journal, JournalKind::Raw, Epoch(1), None, options)
        .await
        .unwrap()
}

/// Returns the address through which the byte has gone.
async fn commit(stream: &mut AppendStream) -> String {
    stream.append("x".into()).await.unwrap();
    stream.wait_durable(stream.end()).await.unwrap();
    match stream.watch().phase() {
        AppendPhase::Streaming { address } => address,
        other => format!("{other:?}"),
    }
}

async fn moves_to(stream: &mut AppendStream, wanted: &str) {
    eventually("the stream moves", WITHIN, async || {
        let address = commit(stream).await;
        check(address == wanted, || address)
    })
    .await;
}

/// Commits for as long as a move would have taken.
async fn stays_at(stream: &mut AppendStream, address: &str, seconds: u64) {
    let began = Instant::now();
    while began.elapsed().as_secs() < seconds {
        assert_eq!(commit(stream).await, address);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_follows_the_commits_but_yields_to_the_operator() {
    let (cluster, _links) = distant(&[]).await;
    let mut stream = open(&cluster.client()).await;
    moves_to(&mut stream, cluster.nodes[2].address()).await;
    assert_eq!(cluster.leader().await, 2);

    phase("the operator's choice holds");
    let _ = cluster.cli(&["leader", "transfer", "n2"]).await.done();
    moves_to(&mut stream, cluster.nodes[1].address()).await;
    tokio::select! {
        _ = cluster.nodes[1].logs(&["host of n3, but the leader stays for 60 min"], WITHIN) => {}
        () = stays_at(&mut stream, cluster.nodes[1].address(), u64::MAX) => {}
    }
    stream.close().await.unwrap();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_stays_if_it_is_told_to_or_the_other_disk_is_slow() {
    let stays = async |flags: &[&str], slower_ms| {
        let (cluster, _links) = distant(flags).await;
        cluster.nodes[2].slow_syncs(Duration::from_millis(slower_ms));
        let mut stream = open(&cluster.client()).await;
        stays_at(&mut stream, cluster.nodes[0].address(), 25).await;
        assert_eq!(cluster.leader().await, 0);
        stream.close().await.unwrap();
        cluster.finish().await;
    };
    tokio::join!(stays(&["--leader-follows", "off"], 0), stays(&[], 200));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_stays_while_it_cannot_reach_the_leader() {
    let mut cluster = TestCluster::start_with(ClusterOptions {
        flags: vec!["--election-timeout=3s".into()],
        ..ClusterOptions::new(3)
    })
    .await;
    let link = Link::open(cluster.nodes[2].address(), 1 << 40).await;
    cluster.nodes[2].terminate().await;
    cluster.nodes[2].add_flags(&["--advertise", link.address()]);
    cluster.nodes[2].start();
    eventually("the new address is known", WITHIN, async || {
        let members = format!("{:?}", cluster.status(0).await?.members);
        check(members.contains(link.address()), || members)
    })
    .await;
    cluster.converged().await;
    link.cut();
    let mut stream = open(&cluster.client_at(0)).await;
    let first = commit(&mut stream).await;
    let _ = cluster.cli(&["leader", "transfer", "n3"]).await.done();
    stays_at(&mut stream, &first, 11).await;
    link.mend();
    moves_to(&mut stream, link.address()).await;
    stream.close().await.unwrap();
    cluster.finish().await;
}
