//! A full cluster leaves the user a way on: directories can be read, files removed, and turns ended.

use dos_cluster_tests::{TestCluster, eventually, phase, wait::check};

use super::site::{Host, WITHIN, is_possible, noise, two_hosts};
use crate::disk_full::{FULL, SPENT, allow_full_disks};

const STOPPED: &str = "writes have stopped";

/// Starts all servers again with [`FULL`] or [`SPENT`], and waits until they take no new data.
pub(super) async fn fill(cluster: &mut TestCluster, setting: &str) {
    allow_full_disks(cluster);
    cluster.kill9_all();
    for node in &mut cluster.nodes {
        node.start_after(setting);
    }
    eventually("all servers know", WITHIN, async || {
        for place in 0..cluster.nodes.len() {
            let status = cluster.status(place).await?;
            check(!status.no_new_data.is_empty(), String::new)?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn no_request_that_waits_keeps_a_directory_locked() {
    let Some((mut cluster, a, _)) = two_hosts().await else {
        return;
    };
    // This uses up what a start may write.
    let mut run = a.hold("", &noise("old", 2, 1), "").await;
    let mut rotating = a.start("env -C /srv/shop python3 $PROGRAMS/commits.py publish log log.1");
    rotating.says("synced").await;
    fill(&mut cluster, FULL).await;

    phase("a commit by a name, and the sync of a directory");
    rotating.go_on();
    rotating.exits_with(0, "").await;
    a.sh("echo more >> /srv/shop/log.1; sync /srv/shop").await;

    phase("a file whose sync or write waits is removed");
    for work in ["echo x > busy; exec sync busy", "exec yes > busy"] {
        let told = run.said().matches(STOPPED).count();
        let mut waiting = a.start(&format!("sh -c 'cd /srv/shop; {work}'"));
        run.says_again(STOPPED, told + 1).await;
        waiting.assert_alive();
        assert_eq!(a.sh("cd /srv/shop; rm busy; ls").await, "log.1\nold\n");
    }

    phase("a new file waits for the backlog");
    a.sh("cd /srv/shop; timeout --foreground -s KILL 2 yes >> old || true; touch new; rm old; sync .")
        .await;
    run.go_on();
    run.exits_with(0, "").await;
    cluster.finish().await;
}

#[tokio::test]
async fn every_way_of_ending_a_turn_completes_or_is_refused_before_anything_stops() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut run = a.hold("--lease 30s --sync-timeout 1s", "", "").await;
    fill(&mut cluster, FULL).await;
    let backlog = "timeout --foreground -s KILL 2 cat /dev/urandom >> /srv/shop/log || true; md5sum < /srv/shop/log";
    for command in ["restart shop/db", "stop shop/db; $BIN worker start shop/db"] {
        phase(command);
        let before = a.sh(backlog).await;
        let after = format!("$BIN worker {command} >&2; md5sum < /srv/shop/log");
        assert!(a.sh(&after).await.ends_with(&before));
    }

    phase("without space even for removals");
    fill(&mut cluster, SPENT).await;
    a.fails("$BIN worker restart shop/db", 4, &["nothing was stopped"])
        .await;

    phase("the program exits by itself");
    let before = a.sh(backlog).await;
    run.go_on();
    run.exits_with(0, "").await;
    assert_eq!(b.sh("$RUN -- sh -c 'md5sum < /srv/shop/log'").await, before);
    cluster.finish().await;
}

#[tokio::test]
async fn with_one_disk_full_and_another_server_lost_all_say_that_writes_have_stopped() {
    if !is_possible() {
        return;
    }
    let mut cluster = TestCluster::start(3).await;
    allow_full_disks(&mut cluster);
    let host = Host::new(&cluster, 1);
    let mut run = host.hold("", &noise("old", 2, 1), "").await;
    cluster.nodes[1].kill9();
    cluster.nodes[1].start_after(FULL);
    cluster.ready().await;
    cluster.nodes[2].kill9();
    let _writer = host.start("sh -c 'while echo x >> /srv/shop/f && sync /srv/shop/f; do :; done'");
    run.says(STOPPED).await;
    let status = cluster.cli(&["status"]).await.stdout;
    assert!(status.contains("WRITES   have stopped"), "{status}");
    for words in ["the disk of n2 is full", "enlarge", "or start n3"] {
        assert!(
            status.contains(words) && run.said().contains(words),
            "{words}"
        );
    }
    cluster.start_all();
    run.says("takes changes again").await;
    cluster.finish().await;
}
