//! After the cluster was restored from a backup, the newest copy wins, and no newer one is overwritten.

mod survivors;

use dos_cluster_tests::{TestCluster, phase};
use rustix::process::Signal;

use super::site::{self, Host, two_hosts};

const READ: &str = "$RUN -- cat /srv/shop/f";
const ADOPT: &str = "touch /srv/shop/.dos/store/.dos-worker.adopt";

fn write(word: &str) -> String {
    format!("$RUN -- sh -c 'echo {word} >> /srv/shop/f'")
}

/// Syncs the directory too. Its times would otherwise be journaled later, which puts the holder ahead of a standby that had caught up.
async fn commit(holder: &Host, word: &str) {
    holder
        .sh(&format!(
            "echo {word} >> /srv/shop/f; sync /srv/shop/f /srv/shop"
        ))
        .await;
}

async fn go_back(cluster: &mut TestCluster, host: &Host) {
    cluster.allow("backup");
    cluster.kill9_all();
    cluster.nodes[0].wipe();
    host.sh("$BIN backup restore backup --data-dir node1").await;
    cluster.start_all();
    cluster.ready().await;
}

#[tokio::test]
async fn running_hosts_go_on_with_the_last_commit_by_themselves() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let mut holder = a.start("$RUN --standby --lease 1m -- sh -c 'echo holding; cat'");
    holder.says("holding").await;
    commit(&a, "saved").await;
    a.sh("$BIN backup create backup").await;
    // More than a local journal keeps, so the files are sent as a new beginning, and the standby has nothing to compare.
    a.sh(&format!(
        "{}; rm /srv/shop/large; sync /srv/shop",
        site::noise("large", 8, 4)
    ))
    .await;
    let mut standby = b.stand_by("--lease 2s").await;
    standby.signal(Signal::STOP);
    commit(&a, "last").await;
    go_back(&mut cluster, &a).await;
    standby.signal(Signal::CONT);
    holder.says("as a new beginning").await;
    holder.says_again("holding", 2).await;
    standby.says_again("has caught up", 2).await;
    holder.go_on();
    standby.says("./f:last\n./f:saved\nholding").await;
    cluster.finish().await;
}

#[tokio::test]
async fn of_two_standbys_the_one_that_is_further_wins_whichever_starts_first() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let c = Host::new(&cluster, 3);
    // The backup does not even have the worker.
    a.sh("$BIN backup create backup").await;
    let holder = a.hold("--lease 2s", "", "").await;
    for (host, word) in [(&b, "first"), (&c, "second")] {
        commit(&a, word).await;
        let standby = host.stand_by("").await;
        standby.signal(Signal::TERM);
        standby.exits_with(0, "").await;
    }
    drop(holder);
    go_back(&mut cluster, &b).await;
    let line = "$RUN --standby --lease 2s -- sh -c 'cat /srv/shop/f -'";
    let mut behind = b.start(line);
    behind.says("there was a cluster rollback").await;
    let mut further = c.start(line);
    behind.says("waiting for host3").await;
    further.says("first\nsecond\n").await;
    behind.says("has caught up").await;

    phase("the lost holder comes back, with nothing that is missing");
    let _follows = a.stand_by("").await;
    cluster.finish().await;
}

#[tokio::test]
async fn a_winner_that_is_killed_while_it_sends_still_lets_the_others_follow() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let holder = a.hold("--lease 2s", "echo saved > f; sync f", "").await;
    a.sh("$BIN backup create backup").await;
    a.sh(&site::noise("large", 64, 1)).await;
    commit(&a, "newer").await;
    let standby = b.stand_by("").await;
    standby.signal(Signal::TERM);
    standby.exits_with(0, "").await;
    drop(holder);
    go_back(&mut cluster, &a).await;
    let mut sender = a.start(READ);
    sender.says("as a new beginning").await;
    drop(sender);
    a.sh("test -e /srv/shop/.dos/store/.dos-worker.sending")
        .await;
    for host in [&a, &b] {
        assert_eq!(host.sh(READ).await, "saved\nnewer\n");
    }
    cluster.finish().await;
}

#[tokio::test]
async fn no_clock_decides_and_a_crashed_standby_follows_again() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    let holder = a.hold("--lease 2s", "echo saved > f; sync f", "").await;
    a.sh("$BIN backup create backup").await;
    drop(b.stand_by("").await);
    b.sh("sed -i 's/^in-use .*/in-use earlier/' /srv/shop/.dos/store/.dos-worker")
        .await;
    a.sh(&format!(
        "{}; rm /srv/shop/large",
        site::noise("large", 8, 4)
    ))
    .await;
    commit(&a, "newer").await;
    drop(holder);
    // As an earlier release writes it on a host whose clock is behind.
    a.sh("umount -l /srv/shop; sed -i 's/^#: current-at .*/#: current-at 1/' /srv/shop/.dos/store/.dos-worker").await;
    go_back(&mut cluster, &a).await;
    b.fails(READ, 4, &["may be newer", "start the other hosts first"])
        .await;
    for host in [&a, &b] {
        assert_eq!(host.sh(READ).await, "saved\nnewer\n");
    }
    cluster.finish().await;
}

#[tokio::test]
async fn a_newer_copy_is_kept_and_replaces_only_what_the_operator_was_told_of() {
    let Some((mut cluster, a, b)) = two_hosts().await else {
        return;
    };
    a.sh(&format!(
        "{}; $BIN backup create backup; {}",
        write("saved"),
        write("newer")
    ))
    .await;
    go_back(&mut cluster, &a).await;
    b.sh(&write("other")).await;
    for flags in ["", "--standby"] {
        a.fails(
            &format!("$RUN {flags} -- true"),
            4,
            &["newer than the cluster's", "export", ".dos-worker.adopt"],
        )
        .await;
    }

    phase("a consent that was refused and forgotten");
    let mut holder = b.hold("--lease 2s", "", "").await;
    a.fails(&format!("{ADOPT}; $RUN --standby -- true"), 4, &["host2"])
        .await;
    commit(&b, "weeks").await;
    holder.go_on();
    holder.exits_with(0, "").await;
    a.fails(
        "$RUN --standby -- true",
        4,
        &["was removed: it was not made for"],
    )
    .await;
    a.fails(READ, 4, &["newer than the cluster's"]).await;
    assert_eq!(b.sh(READ).await, "saved\nother\nweeks\n");

    phase("another cluster");
    let other = TestCluster::start(1).await;
    let wrong = format!("$RUN --endpoints {} -- true", other.endpoints());
    a.fails(&wrong, 4, &["was used with cluster"]).await;
    other.finish().await;
    a.fails(&format!("{ADOPT}; {READ}"), 4, &["was not made for"])
        .await;

    phase("a consent that is in time");
    let holder = b.hold("--lease 2s", "", "").await;
    a.sh(&format!("{ADOPT}; $RUN --take-over -- true")).await;
    holder.exits_with(4, "host1").await;
    assert_eq!(b.sh(READ).await, "saved\nnewer\n");
    cluster.finish().await;
}
