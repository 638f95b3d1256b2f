//! Mutual TLS and roles, as their users meet them.

mod defaults;
mod every_call;
mod files;
mod ports;
mod rotation;
mod stored;

use std::path::Path;

use dos_cluster::{
    client::{AppendOptions, AppendStream},
    domain::JournalKind,
};
use dos_cluster_tests::{
    CliOutput, ClusterOptions, TestCluster, cli,
    cluster::SETTLE_WITHIN,
    eventually,
    legacy::{GatewayProcess, LegacyClient},
    phase,
    wait::check,
};

async fn secured(nodes: usize) -> TestCluster {
    let mut cluster = TestCluster::start_with(ClusterOptions::new(nodes).secured()).await;
    cluster.allow("audit");
    cluster
}

/// Runs a command line in the cluster's directory, with `hello` on its stdin. An empty identity is none.
async fn run_as(cluster: &TestCluster, identity: impl AsRef<Path>, line: &str) -> CliOutput {
    let mut command = cluster.command(&line.split(' ').collect::<Vec<_>>());
    command
        .env("DOS_CLUSTER_IDENTITY", identity.as_ref())
        .current_dir(cluster.dir());
    cli::run(command, b"hello").await
}

async fn admin(cluster: &TestCluster, line: &str) -> CliOutput {
    run_as(cluster, "certs/admin.pem", line).await
}

/// Waits for a line of the audit log, which only one node has, and only once.
async fn audited(cluster: &TestCluster, words: &[&str]) {
    eventually(
        &format!("one line has {words:?}"),
        SETTLE_WITHIN,
        async || {
            let log: String = cluster.nodes.iter().map(|node| node.log()).collect();
            let is_it = |line: &&str| {
                words
                    .iter()
                    .chain(&["from=\"127.0.0.1:"])
                    .all(|word| line.contains(word))
            };
            let count = log.lines().filter(is_it).count();
            check(count == 1, || format!("{count} have"))
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_sees_only_the_events_of_its_job() {
    let cluster = secured(1).await;
    let writer = cluster.certs().issue("w", "writer --job orders");
    for job in ["orders", "payroll"] {
        for line in [format!("worker open {job}/w"), format!("job stop {job}")] {
            let _ = admin(&cluster, &line).await.done();
        }
    }
    let listed = run_as(&cluster, &writer, "events -o json")
        .await
        .done()
        .json();
    assert_eq!(listed["events"].as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed["events"][0]["job"], "orders");
    let _ = run_as(&cluster, &writer, "events payroll")
        .await
        .exits_with(4, &["permission denied"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_cannot_raise_its_limit() {
    let cluster = secured(1).await;
    let writer = cluster.certs().issue("w", "writer --job orders");
    let without_unit = admin(&cluster, "job set orders --max-bytes 5").await;
    let _ = without_unit.exits_with(2, &["add a unit"]);
    let _ = admin(&cluster, "job set orders --max-bytes 5B")
        .await
        .done();
    let append = "--timeout 1s journal append orders/w/log";
    let _ = run_as(&cluster, &writer, append).await.done();

    for line in [
        "job set orders --max-bytes none",
        "job set orders --use-defaults",
        "job rm orders --now --yes",
    ] {
        let _ = run_as(&cluster, &writer, line)
            .await
            .exits_with(4, &["admin"]);
    }
    let refused = run_as(&cluster, &writer, append).await;
    let _ = refused.exits_with(4, &["has reached its limit"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_does_its_work_and_is_told_which_role_the_rest_needs() {
    let cluster = secured(3).await;
    let certs = cluster.certs();
    let w1 = certs.issue("w1", "writer --job orders --worker w1");
    let _ = admin(&cluster, "journal append payroll/w1/log")
        .await
        .done();
    let jobs = run_as(&cluster, &w1, "job list -o json")
        .await
        .done()
        .json();
    assert_eq!(
        jobs["jobs"],
        serde_json::json!([]),
        "its own job does not exist yet"
    );

    phase("a writer appends, is restored, and sees its job alone");
    let _ = admin(&cluster, "journal append orders/w2/log").await.done();
    let _ = run_as(&cluster, &w1, "journal append orders/w1/log")
        .await
        .done();
    let _ = run_as(&cluster, &w1, "restore --job orders --worker w1 --to w1")
        .await
        .done();
    assert_eq!(
        std::fs::read(cluster.dir().join("w1/log")).unwrap(),
        b"hello"
    );
    audited(
        &cluster,
        &[
            "who=\"dos-cluster://default/writer/orders/w1\"",
            "Takeover orders/w1",
            "outcome=\"done\"",
        ],
    )
    .await;
    for line in ["job list", "worker list", "journal list"] {
        let shown = run_as(&cluster, &w1, line).await.done().stdout;
        assert!(
            shown.contains("orders") && !shown.contains("payroll"),
            "{shown}"
        );
    }

    phase("a refusal is final, and says the same of a job that exists and one that does not");
    for journal in ["orders/w2/log", "payroll/w1/log", "nothing/w1/log"] {
        let needed = format!("writer of {} or admin", journal.trim_end_matches("/log"));
        let _ = run_as(&cluster, &w1, &format!("journal read {journal}"))
            .await
            .exits_with(4, &[&needed]);
        audited(&cluster, &[journal, "outcome=\"refused\""]).await;
    }
    let all = run_as(&cluster, &w1, "restore --job orders --all --to all")
        .await
        .exits_with(4, &["the role `writer` for all of orders"]);
    assert!(!all.stderr.contains("taken over"), "{}", all.stderr);
    for line in ["status", "job list", "journal append orders/w1/log"] {
        let _ = run_as(&cluster, "", line)
            .await
            .exits_with(4, &["--identity"]);
    }

    phase("a viewer and a backup");
    let (viewer, backup) = (
        certs.issue("viewer", "viewer"),
        certs.issue("backup", "backup"),
    );
    let _ = run_as(&cluster, &viewer, "status").await.done();
    let _ = run_as(&cluster, &viewer, "backup create refused")
        .await
        .exits_with(4, &["role backup"]);
    let _ = run_as(&cluster, &backup, "backup create made").await.done();

    phase("legacy workers, at a gateway with their job's certificate and at a node's own port");
    let _ = run_as(&cluster, &w1, "gateway --listen 127.0.0.1:0")
        .await
        .exits_with(4, &["writer of wallaroo"]);
    let job = certs.issue("wallaroo", "writer --job wallaroo");
    let gateway =
        GatewayProcess::start_with(&cluster.endpoints(), &["--identity", job.to_str().unwrap()])
            .await;
    for (at, address) in [
        (0, &*gateway.address),
        (2, cluster.nodes[0].legacy_address()),
    ] {
        let mut stream = LegacyClient::in_dir(address, "w")
            .await
            .append("a.journal", at)
            .await
            .unwrap();
        stream.send(b"ab").await;
        stream.finish(SETTLE_WITHIN).await;
    }
    drop(gateway);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_full_disk_nor_a_failed_rehearsal_tells_a_writer_of_another_job() {
    let mut cluster = TestCluster::start_with(
        ClusterOptions::new(1)
            .secured()
            .with(&["--rehearse-every", "1s"]),
    )
    .await;
    ["disk", "restore", "no new data"]
        .into_iter()
        .for_each(|words| cluster.allow(words));
    let writer = cluster.certs().issue("orders", "writer --job orders");
    let (client, journal) = (cluster.client(), crate::journal("payroll/w/log"));
    let (epoch, _) = client.open_worker(&journal.owner, None).await.unwrap();
    let opened = AppendStream::open(
        &client,
        &journal,
        JournalKind::Ops,
        epoch,
        None,
        AppendOptions::of(&client),
    );
    let mut no_records = opened.await.unwrap();
    no_records.append(vec![0xff; 4096].into()).await.unwrap();
    no_records.close().await.unwrap();
    let only_the_admin_sees_it = async |cluster: &TestCluster| {
        eventually("status names the job", SETTLE_WITHIN, async || {
            let shown = format!("{:?}", admin(cluster, "status").await);
            check(shown.contains("payroll"), || shown.clone())
        })
        .await;
        for line in [
            "status",
            "status -o json",
            "--timeout 1s journal append orders/w/log",
        ] {
            let shown = format!("{:?}", run_as(cluster, &writer, line).await);
            assert!(!shown.contains("payroll"), "{shown}");
        }
    };
    only_the_admin_sees_it(&cluster).await;
    cluster.nodes[0].terminate().await;
    cluster.nodes[0].add_flags(&["--disk-full-bytes", "1000TiB"]);
    cluster.nodes[0].start();
    only_the_admin_sees_it(&cluster).await;
    cluster.finish().await;
}
