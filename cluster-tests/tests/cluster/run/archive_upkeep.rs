//! What the servers find out about their archive, and what `prune` does about removed workers.

use dos_cluster_tests::{ClusterOptions, TestCluster, phase};

use super::{
    archive::{caught_up, restored, start, write},
    site::{Host, finds, is_possible},
};

fn hurried(nodes: usize) -> ClusterOptions {
    ClusterOptions::new(nodes).with(&["--archive-every", "250ms"])
}

async fn restart_after(cluster: &mut TestCluster, host: &Host, script: &str) {
    cluster.kill9_all();
    host.sh(script).await;
    cluster.start_all();
    cluster.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_reports_lost_objects_and_uploads_them_anew() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(hurried(1), None).await;
    cluster.allow("uploaded again");
    let host = Host::new(&cluster, 1);
    host.sh("$RUN -- sh -c 'printf kept >/srv/shop/f'; $BIN worker bookmark shop/db b; $BIN worker rewind shop/db --at b --yes").await;
    let mut gaps = caught_up(&cluster).await.gaps;
    assert!(gaps.is_empty());
    for loss in [
        "rm -r archive/*",
        "rm archive/*/*/parts/*",
        "rm archive/*/*/bases/*",
    ] {
        phase(loss);
        restart_after(&mut cluster, &host, loss).await;
        let before = std::mem::replace(&mut gaps, caught_up(&cluster).await.gaps);
        assert!(gaps.len() == 1 && gaps != before, "{gaps:?}");
        assert_eq!(restored(&host, "latest").await, "kept");
        host.sh("sh a prune --keep-last 1").await;
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn times_that_expire_during_an_outage_are_a_gap() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(hurried(1), None).await;
    cluster.allow("the archive has a gap");
    let host = Host::new(&cluster, 1);
    let run = host.hold("", "", "").await;
    write(&host, "friday").await;
    caught_up(&cluster).await;
    host.sh("mv archive away; $BIN job set shop --keep-for 1s --yes")
        .await;
    let saturday = write(&host, "saturday").await;
    write(&host, "sunday").await;
    write(&host, "monday").await;
    drop(run);
    // A new leader expires marks at once.
    restart_after(&mut cluster, &host, "true").await;
    host.sh(&format!("while $BIN restore shop/db --copy --at {saturday} --to /srv/x; do rm -r /srv/x; done; mv away archive")).await;
    assert_eq!(caught_up(&cluster).await.gap_workers, 1);
    let said = super::archive::nearest(&host, &saturday).await;
    assert!(
        said.contains("has a gap") && said.ends_with("friday"),
        "{said}"
    );
    assert_eq!(restored(&host, "latest").await, "monday");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_a_follower_does_not_share_is_found() {
    if !is_possible() {
        return;
    }
    let options = hurried(3).with(&["--archive", "archive", "--rehearse-every", "off"]);
    let mut cluster = TestCluster::waiting(options).await;
    cluster.allow("the archive cannot be written");
    cluster.kill9_all();
    for place in 0..3 {
        let own = cluster.dir().join(format!("machine{place}"));
        std::fs::create_dir_all(own.join("archive")).unwrap();
        cluster.nodes[place].start_after(&format!("cd {}", own.display()));
        cluster.answers(place).await;
    }
    cluster.init().await;
    let host = Host::new(&cluster, 1);
    for worker in ["$BIN worker open stream/w1", "$RUN -- true"] {
        host.sh(worker).await;
        caught_up(&cluster).await;
        finds(&cluster, "archive_unshared", true).await;
    }
    let shared = format!("machine{}/archive", cluster.leader().await);
    host.sh(&format!("for it in machine?/archive; do [ $it = {shared} ] || {{ rm -r $it; ln -s ../{shared} $it; }}; done")).await;
    finds(&cluster, "archive_unshared", false).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_prune_and_a_second_writer_are_found_and_a_removed_worker_is_discarded() {
    if !is_possible() {
        return;
    }
    let mut cluster = start(hurried(1), None).await;
    let host = Host::new(&cluster, 1);
    host.sh("$RUN -- sh -c 'printf live >/srv/shop/f'; $BIN run shop/gone --dir /srv/gone -- true")
        .await;
    caught_up(&cluster).await;
    host.sh("$BIN worker rm shop/gone --now --yes; until ls archive/*/notes/*.removed; do sleep 0.1; done").await;
    let said = host.sh("sh a prune --keep-last 1 --discard-removed").await;
    assert!(
        said.contains("shop/gone was removed, and is kept"),
        "{said}"
    );

    phase("twenty days pass without a prune");
    restart_after(
        &mut cluster,
        &host,
        "rm archive/*/notes/last-prune.*; find archive -type f -exec touch -d '-20 days' {} +",
    )
    .await;
    finds(&cluster, "archive_unpruned", true).await;
    for (flags, fate, left) in [
        ("--discard-removed --dry-run", "would be discarded", "2\n"),
        ("", "is kept: --discard-removed", "2\n"),
        ("--discard-removed", "is discarded", "1\n"),
    ] {
        let said = host.sh(&format!("sh a prune --keep-last 1 {flags}")).await;
        assert!(
            said.contains(&format!("shop/gone was removed, and {fate}")),
            "{said}"
        );
        assert_eq!(host.sh("ls -d archive/*/*-0 | wc -l").await, left);
    }
    finds(&cluster, "archive_unpruned", false).await;
    assert_eq!(restored(&host, "latest").await, "live");

    phase("a clone is started with the same archive");
    assert!(caught_up(&cluster).await.other_writers.is_empty());
    let mut clone = TestCluster::waiting(hurried(1)).await;
    clone.nodes[0]
        .variables
        .clone_from(&cluster.nodes[0].variables);
    let restore = format!(
        "sh a restore --data-dir {}",
        clone.nodes[0].data_dir.display()
    );
    restart_after(&mut clone, &host, &restore).await;
    finds(&cluster, "archive_second_writer", true).await;
    clone.finish().await;
    cluster.finish().await;
}
