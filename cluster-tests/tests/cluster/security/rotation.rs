//! Certificates come, change and go while a cluster works.

use std::{path::Path, time::Duration};

use dos_cluster::{
    client::{Client, ClientOptions, ErrorKind},
    internals::env::net::{self, ChannelOptions},
    pb::{self, workers_client::WorkersClient},
};
use dos_cluster_tests::{
    ClusterOptions, Load, LoadOptions, TestCluster, assert_pattern, cluster::SETTLE_WITHIN,
    eventually, phase, wait::check,
};
use tonic::Streaming;

use super::{admin, audited, run_as, secured};

const GENTLE: LoadOptions = LoadOptions {
    piece: 1024,
    every: Duration::from_millis(10),
    seed: 1,
};

fn client_as(cluster: &TestCluster, identity: &Path) -> Client {
    Client::with_identity(ClientOptions::new(cluster.endpoints().split(',')), identity).unwrap()
}

async fn load_as(cluster: &TestCluster, identity: &Path, journal: &str) -> Load {
    Load::start(&client_as(cluster, identity), journal, GENTLE).await
}

/// Checks that the journal `JOB/w/log` has exactly what a load wrote.
async fn assert_whole(cluster: &TestCluster, job: &str, written: u64) {
    let _ = admin(
        cluster,
        &format!("restore --job {job} --worker w --to {job}"),
    )
    .await
    .done();
    let bytes = std::fs::read(cluster.dir().join(job).join("log")).unwrap();
    assert_eq!(bytes.len() as u64, written);
    assert_pattern(GENTLE.seed, 0, &bytes);
}

/// A stream that nobody opens again when it is dropped.
async fn watch(address: &str, identity: &Path) -> Streaming<pb::WatchEndpointsResponse> {
    let channel = net::channel_with_identity(address, ChannelOptions::default(), identity).unwrap();
    let request = pb::WatchEndpointsRequest {
        job: "orders".into(),
    };
    let mut stream = WorkersClient::new(channel)
        .watch_endpoints(request)
        .await
        .unwrap()
        .into_inner();
    stream.message().await.unwrap().unwrap();
    stream
}

async fn broken(mut stream: Streaming<pb::WatchEndpointsResponse>) {
    while let Ok(Some(_)) = stream.message().await {}
}

/// Runs a command that renews all certificates, and waits until the first three nodes use them.
async fn renew(cluster: &TestCluster, line: &str) {
    let written = admin(cluster, &format!("{line} -o json"))
        .await
        .done()
        .json();
    for node in &cluster.nodes[..3] {
        let own = written["certificates"]
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["name"] == *node.name);
        node.logs(
            &[
                "using a new certificate",
                own.unwrap()["serial"].as_str().unwrap(),
            ],
            SETTLE_WITHIN,
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_are_renewed_and_the_ca_is_replaced_under_load() {
    let mut cluster = secured(3).await;
    cluster.allow("keeps the one in use"); // between the files of a folder
    let writer = cluster.certs().issue("orders", "writer --job orders");
    let load = load_as(&cluster, &writer, "orders/w/log").await;
    let mut stream = watch(cluster.nodes[0].address(), &writer).await;

    phase("a certificate that expires loses its streams, and is renewed all the same");
    let brief = cluster.certs().issue("brief", "viewer --valid-for 4s");
    let ending = watch(cluster.nodes[0].address(), &brief).await;
    tokio::time::timeout(SETTLE_WITHIN, broken(ending))
        .await
        .unwrap();
    let _ = run_as(&cluster, &brief, "status")
        .await
        .exits_with(2, &["expired at"]);
    let _ = run_as(&cluster, &brief, "certs renew certs/brief.pem")
        .await
        .done();
    let _ = run_as(&cluster, &brief, "status").await.done();

    phase("no stream is dropped");
    renew(&cluster, "certs renew").await;
    renew(&cluster, "certs replace-ca add").await;
    std::fs::copy(&writer, cluster.dir().join("old.pem")).unwrap();
    renew(&cluster, "certs replace-ca switch").await;
    let _ = run_as(&cluster, "old.pem", "endpoint set orders/w data=a:1")
        .await
        .done();
    while stream
        .message()
        .await
        .unwrap()
        .unwrap()
        .endpoints
        .is_empty()
    {}

    phase("the old CA counts no more, and the writer goes on with its new file");
    renew(&cluster, "certs replace-ca drop").await;
    tokio::time::timeout(SETTLE_WITHIN, broken(stream))
        .await
        .unwrap();
    let _ = run_as(&cluster, "old.pem", "job list")
        .await
        .exits_with(4, &["CA is not trusted"]);
    load.advance(50 << 10).await;
    assert_whole(&cluster, "orders", load.stop().await).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_streams_on_all_members_and_reaches_later_ones() {
    let mut cluster = TestCluster::start_with(ClusterOptions::that_purges_soon(3).secured()).await;
    [
        "audit",
        "is revoked",
        "no leader",
        "removed",
        "keeps the one in use",
    ]
    .into_iter()
    .for_each(|words| cluster.allow(words));
    let writer = cluster.certs().issue("orders", "writer --job orders");
    let load = load_as(&cluster, &writer, "orders/w/log").await;
    let mut endpoints = client_as(&cluster, &writer)
        .watch_endpoints(&"orders".parse().unwrap())
        .await
        .unwrap();
    endpoints.next().await.unwrap();
    let mut streams = Vec::new();
    for node in &cluster.nodes {
        streams.push(watch(node.address(), &writer).await);
    }
    let _ = admin(&cluster, "certs revoke --name orders").await.done();
    let until = tokio::time::Instant::now() + Duration::from_secs(1);
    for stream in streams {
        tokio::time::timeout_at(until, broken(stream))
            .await
            .unwrap();
    }
    for error in [load.fails().await, endpoints.next().await.unwrap_err()] {
        assert!(
            error.kind() == ErrorKind::Rejected && error.to_string().contains("revoked"),
            "{error}"
        );
    }
    let renewed = admin(&cluster, "certs renew").await.done().stdout;
    assert!(
        renewed.contains("admin.pem") && !renewed.contains("orders.pem"),
        "{renewed}"
    );

    phase("a fourth node gets it with a snapshot");
    let (load, leader) = (
        Load::start(&cluster.client(), "bulk/w/log", LoadOptions::default()).await,
        cluster.leader().await,
    );
    eventually("the log is purged", SETTLE_WITHIN * 2, async || {
        check(cluster.status(leader).await?.purged_index > 0, String::new)
    })
    .await;
    load.stop().await;
    let fourth = cluster.add_node();
    cluster.answers(fourth).await;
    let address = cluster.nodes[fourth].address().to_owned();
    let _ = admin(&cluster, &format!("join {address}")).await.done();
    audited(&cluster, &["Cluster/Join", "outcome=\"done\""]).await;
    let _ = run_as(
        &cluster,
        &writer,
        &format!("--endpoints {address} job list"),
    )
    .await
    .exits_with(4, &["revoked"]);

    phase("the removal of a dead member prints the command for its certificate");
    cluster.nodes[fourth].kill9();
    let said = admin(&cluster, "member remove n4").await.done().stderr;
    let _ = admin(
        &cluster,
        said.split_once("run: dos-cluster ").unwrap().1.trim(),
    )
    .await
    .done();
    cluster.kill9_all();
    cluster.nodes[..3].iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    cluster.converged().await;
    let _ = run_as(&cluster, "certs/node4", "job list")
        .await
        .exits_with(4, &["revoked"]);

    let _ = admin(&cluster, "certs renew orders.pem")
        .await
        .exits_with(0, &["was revoked"]);

    phase(
        "a leader whose certificate is revoked is replaced, though its connections have an earlier one",
    );
    renew(&cluster, "certs renew").await;
    let leader = cluster.leader().await;
    let other = (leader + 1) % 3;
    let _ = admin(
        &cluster,
        &format!("certs revoke certs/{}", cluster.nodes[leader].name),
    )
    .await
    .done();
    eventually("another leads", SETTLE_WITHIN, async || {
        let id = cluster.status(other).await?.leader_id;
        check(id != 0 && id != leader as u64 + 1, String::new)
    })
    .await;
    let _ = admin(&cluster, "journal append after/w/log").await.done();
    let status = admin(&cluster, "status").await;
    assert!((status.stdout + &status.stderr).contains("it is revoked"));
    cluster.kill9_all();
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_changes_over_to_tls_and_loses_no_append() {
    let mut cluster = TestCluster::start(3).await;
    cluster.allow("audit");
    let identity = cluster.certs().create();
    let _ = admin(&cluster, "job list")
        .await
        .exits_with(4, &["--certs"]);
    let roll = async |cluster: &mut TestCluster, mode: &str, load: &Load| {
        phase(mode);
        for place in 0..3 {
            let folder = cluster.certs().node(&cluster.nodes[place].name);
            cluster.nodes[place].terminate().await;
            cluster.nodes[place].start_after(&format!(
                "export DOS_CLUSTER_CERTS={folder:?} DOS_CLUSTER_TLS_MODE={mode}"
            ));
            cluster.ready().await;
            load.advance(4096).await;
        }
    };
    let plain = Load::start(&cluster.client(), "plain/w/log", GENTLE).await;
    roll(&mut cluster, "accept", &plain).await;
    let secure = load_as(&cluster, &identity, "secure/w/log").await;
    cluster.identity = Some(identity);
    roll(&mut cluster, "dial", &plain).await;

    let plaintext_clients = async || {
        let mut count = 0;
        for place in 0..3 {
            count += cluster
                .status(place)
                .await
                .unwrap()
                .tls
                .unwrap()
                .plaintext_clients;
        }
        count
    };
    assert!(plaintext_clients().await > 0);
    let shown = format!("{:?}", admin(&cluster, "status").await.done());
    assert!(shown.contains("plaintext"), "{shown}");
    let written = plain.stop().await;
    eventually("none is left", SETTLE_WITHIN, async || {
        check(plaintext_clients().await == 0, String::new)
    })
    .await;

    roll(&mut cluster, "require", &secure).await;
    let _ = run_as(&cluster, "", "job list")
        .await
        .exits_with(4, &["no TLS"]);
    assert_whole(&cluster, "plain", written).await;
    assert_whole(&cluster, "secure", secure.stop().await).await;
    cluster.finish().await;
}
