//! Planted situations. In each the page says what is wrong and what to type, `status` says the same, and the cure ends it.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use dos_cluster::{
    client::{AppendOptions, AppendStream},
    domain::{Epoch, JournalKind},
    pb::{self, backups_client::BackupsClient},
};
use dos_cluster_tests::{
    CliOutput, ClusterOptions, Load, LoadOptions, TestCluster, cli, eventually, phase, raw,
    wait::check,
};

use super::{WITHIN, browser::Browser, checkpoint};
use crate::journal;

/// Waits for a finding with these words on the page, and for the same title and commands in `status`.
async fn finds(browser: &mut Browser, cluster: &TestCluster, name: &str, words: &[&str]) -> String {
    let card = eventually("the page and `status` agree", WITHIN, async || {
        let card = browser.shows(&format!("#{name}"), words).await;
        let status = cluster.cli(&["status", "-o", "json"]).await.json();
        let mut findings = status["findings"].as_array().unwrap().iter();
        let found = findings
            .find(|found| found["check"] == name)
            .ok_or(status.to_string())?;
        let commands = found["steps"]
            .as_array()
            .unwrap()
            .iter()
            .map(|step| &step["command"]);
        let mut texts = commands
            .chain([&found["title"]])
            .filter_map(|text| text.as_str());
        check(texts.all(|text| card.contains(text)), || {
            format!("{found}\n{card}")
        })?;
        Ok(card)
    })
    .await;
    browser.look(name).await;
    card
}

/// Types the command of a finding that begins with these words into a shell.
async fn types(cluster: &TestCluster, card: &str, begins: &str) -> CliOutput {
    let line = card
        .lines()
        .find(|line| line.starts_with(&format!("dos-cluster {begins}")));
    let programs = cli::binary().parent().unwrap().display();
    let mut shell = std::process::Command::new("sh");
    shell
        .args(["-c", line.expect(card)])
        .current_dir(cluster.dir());
    shell
        .env("PATH", format!("{programs}:/bin"))
        .env("DOS_CLUSTER_ENDPOINTS", cluster.endpoints());
    cli::run(shell, &[]).await
}

async fn ends(browser: &mut Browser, name: &str) {
    browser
        .holds(&format!("!document.querySelector('#{name}')"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_a_member_behind_a_full_disk_and_a_lost_majority() {
    let (mut cluster, links) = TestCluster::preloaded(3).await;
    let Some(mut browser) = Browser::start().await else {
        return;
    };
    cluster.init().await;
    browser.open(&cluster.nodes[0]).await;
    let slowly = LoadOptions {
        every: Duration::from_millis(50),
        ..LoadOptions::default()
    };
    let load = Load::start(&cluster.client(), "orders/w1/log", slowly).await;

    phase("the leader's disk is slow");
    let leader = cluster.leader().await;
    cluster.nodes[leader].slow_syncs(Duration::from_millis(200));
    let words = [
        cluster.nodes[leader].address(),
        "a sync of its log takes",
        "leader transfer",
    ];
    let card = finds(&mut browser, &cluster, "disk_slow", &words).await;
    let _ = types(&cluster, &card, "leader transfer").await.done();
    cluster.nodes[leader].slow_syncs(Duration::ZERO);

    phase("a member is behind a slow link, then cut off");
    let follower = cluster.follower().await;
    links[follower].limit(30_000);
    let words = [
        cluster.nodes[follower].address(),
        "behind the leader",
        "status --watch",
    ];
    finds(&mut browser, &cluster, "member_behind", &words).await;
    links[follower].cut();
    finds(
        &mut browser,
        &cluster,
        "member_cut_off",
        &[links[follower].address()],
    )
    .await;
    links[follower].limit(1 << 40);
    links[follower].mend();
    for name in ["disk_slow", "member_cut_off", "member_behind"] {
        ends(&mut browser, name).await;
    }
    load.stop().await;

    phase("a member is down, then a majority");
    cluster.nodes[2].kill9();
    finds(
        &mut browser,
        &cluster,
        "member_down",
        &["systemctl restart", "member remove n3"],
    )
    .await;
    cluster.nodes[1].kill9();
    let words = [
        "lost its majority",
        "n2 (",
        "n3 (",
        "systemctl restart",
        "dos-cluster recover --dry-run",
    ];
    finds(&mut browser, &cluster, "cluster", &words).await;
    let page = browser
        .shows("main", &["orders/w1", "may be out of date"])
        .await;
    assert!(
        !page.contains("member remove"),
        "that needs a majority: {page}"
    );

    phase("both come back with full disks");
    for node in &mut cluster.nodes[1..] {
        node.add_flags(&["--disk-full-bytes", "300TiB"]);
        node.start();
    }
    browser
        .shows("#cluster", &["The cluster is full", "n2 and n3"])
        .await;
    let card = finds(
        &mut browser,
        &cluster,
        "disk_space",
        &["its disk is full", "job orders holds"],
    )
    .await;
    assert!(
        types(&cluster, &card, "job list")
            .await
            .done()
            .stdout
            .contains("orders")
    );
    for expected in ["is full", "is not followed", "lost for good"] {
        cluster.allow(expected);
    }
    drop(browser);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_restore_a_late_worker_and_an_old_backup() {
    let (mut cluster, _links) = TestCluster::preloaded(1).await;
    let Some(mut browser) = Browser::start().await else {
        return;
    };
    cluster.nodes[0].kill9();
    cluster.nodes[0].add_flags(&["--rehearse-every", "1s"]);
    cluster.nodes[0].start_preloaded();
    cluster.answers(0).await;
    cluster.init().await;
    let client = cluster.client();
    for (worker, number) in [
        ("-it's $x/slow", 1),
        ("-it's $x/fast", 1),
        ("-it's $x/fast", 2),
    ] {
        checkpoint(&client, worker, number).await;
    }
    browser.open(&cluster.nodes[0]).await;
    browser
        .holds("!document.querySelector('#worker_late')")
        .await;

    phase("the newest backup is three days old");
    let taken_unix_ms = (UNIX_EPOCH.elapsed().unwrap().as_secs() - 3 * 86_400) * 1000;
    let mut backups = BackupsClient::new(raw::channel(cluster.nodes[0].address()));
    backups
        .record(pb::RecordBackup {
            taken_unix_ms,
            restored: false,
            ..Default::default()
        })
        .await
        .unwrap();
    let card = finds(&mut browser, &cluster, "backup_old", &["3 days old"]).await;
    let _ = types(
        &cluster,
        &card.replace("s3://BUCKET/PREFIX", "backup"),
        "backup create",
    )
    .await
    .done();
    ends(&mut browser, "backup_old").await;

    phase("a journal has a malformed record");
    let (files, options) = (journal("orders/w1/files"), AppendOptions::of(&client));
    checkpoint(&client, "orders/w1", 1).await;
    let stream = AppendStream::open(&client, &files, JournalKind::Ops, Epoch(1), None, options);
    let mut stream = stream.await.unwrap();
    stream
        .append(Bytes::from_static(b"\0\0\0\x08no record"))
        .await
        .unwrap();
    stream.close().await.unwrap();
    let card = finds(
        &mut browser,
        &cluster,
        "restore_failed",
        &["orders/w1", "files"],
    )
    .await;
    let _ = types(&cluster, &card.replace("JOURNAL", "files"), "journal read")
        .await
        .exits_with(6, &[]);
    let _ = types(&cluster, &card, "checkpoint list").await.done();
    let _ = types(
        &cluster,
        &card.replace("CHECKPOINT --to DIR", "1 --to w1"),
        "restore",
    )
    .await
    .done();

    phase("three days later, one worker still lacks the second checkpoint");
    cluster.nodes[0].shift_clock(3 * 86_400);
    let card = finds(
        &mut browser,
        &cluster,
        "worker_late",
        &["3 days", "worker slow"],
    )
    .await;
    assert!(
        types(&cluster, &card, "checkpoint line")
            .await
            .done()
            .stdout
            .contains("slow")
    );
    let _ = types(&cluster, &card, "restore").await.done();
    let _ = types(&cluster, &card.replace(" rm ", " rm --yes "), "worker rm")
        .await
        .done();

    browser
        .holds("!document.querySelector('#worker_late, #restore_failed')")
        .await;
    cluster.allow("cannot be restored");
    cluster.allow("clock");
    drop(browser);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiring_certificate_and_a_plaintext_client() {
    let flags = ["--tls-mode", "dial", "--worker-late-after", "1s"];
    let mut cluster = TestCluster::start_with(ClusterOptions::new(3).secured().with(&flags)).await;
    let Some(mut browser) = Browser::start().await else {
        return;
    };
    browser.open(&cluster.nodes[0]).await;
    cluster.allow("keeps the one in use"); // between the files of a folder
    let certs = cluster.certs();
    // n3's is new, though it lasts only 20 days. n2's is old: certificates are dated back.
    for (node, valid_for) in [("node2", "10m"), ("node3", "20d")] {
        certs.run(&[
            "renew",
            "--valid-for",
            valid_for,
            certs.node(node).to_str().unwrap(),
        ]);
    }
    let card = finds(
        &mut browser,
        &cluster,
        "certificate_expiry",
        &["n2 (", "expires in 9 min"],
    )
    .await;
    assert!(!card.contains("n3 ("), "{card}");
    let _ = types(&cluster, &card, "certs renew").await.done();
    ends(&mut browser, "certificate_expiry").await;

    phase("a client's certificate is renewed while it is connected");
    let old = certs.issue("old", "viewer --name nightly --valid-for 10m");
    let options = dos_cluster::client::ClientOptions::new([cluster.nodes[0].address()]);
    let viewer = dos_cluster::client::Client::with_identity(options, &old).unwrap();
    let asking = tokio::spawn(async move {
        while viewer.status().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    finds(
        &mut browser,
        &cluster,
        "client_certificate_expiry",
        &["nightly", "expires in 9 min"],
    )
    .await;
    certs.run(&["renew", old.to_str().unwrap()]);
    ends(&mut browser, "client_certificate_expiry").await;
    asking.abort();

    phase("a client without a certificate comes and goes");
    let mut plain =
        pb::cluster_client::ClusterClient::new(raw::channel(cluster.nodes[2].address()));
    plain.status(pb::StatusRequest {}).await.unwrap();
    finds(
        &mut browser,
        &cluster,
        "plaintext_clients",
        &["n3 (", "1 plaintext client left"],
    )
    .await;
    drop(plain);
    ends(&mut browser, "plaintext_clients").await;

    phase("a writer learns of its own job's late worker only");
    let client = cluster.client();
    for (worker, number) in [("own/a", 1), ("own/b", 2), ("secret/a", 1), ("secret/b", 2)] {
        checkpoint(&client, worker, number).await;
    }
    browser
        .shows("#worker_late", &["job own", "job secret"])
        .await;
    cluster.identity = Some(certs.issue("own", "writer --job own"));
    let said = cluster.cli(&["status", "-o", "json"]).await.done().stdout;
    assert!(
        said.contains("job own") && !said.contains("secret"),
        "{said}"
    );
    drop(browser);
    cluster.finish().await;
}
