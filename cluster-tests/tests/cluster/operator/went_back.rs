//! A worker whose cluster went back has the only current copy, and sends it. No other directory does.

use std::{path::Path, time::Duration};

use dos_cluster::{
    client::{ErrorKind, Floor, WorkerIdentity, restore::RestoreOptions},
    domain::{Offset, Rejected},
};
use dos_cluster_tests::{cluster::SETTLE_WITHIN, eventually, phase};

use super::site::{Site, copy, text};

fn adopt(directory: &Path) {
    std::fs::write(directory.join(".dos-worker.adopt"), "").unwrap();
}

async fn goes_on_and_is_restored(site: &mut Site) {
    site.open().await;
    site.work().await;
    site.moves().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_folded_since_the_backup_sends_its_files() {
    let mut site = Site::at_work(1).await;
    site.write("removed later", 10);
    site.write("written once", 10);
    site.keep_checkpoints(1000).await;

    phase("a backup in the middle of a fold, which kept checkpoints block");
    eventually("a fold has begun", SETTLE_WITHIN, async || {
        site.work().await;
        site.fold_soon();
        site.is_folding().await
    })
    .await;
    let (backup, number) = (site.backup().await, site.number);
    site.keep_checkpoints(1).await;
    site.open().await;
    site.remove("removed later");
    site.fold().await;

    phase(
        "the running worker gets nothing acknowledged, and nobody advises a restore over its files",
    );
    site.restore_backup(&backup).await;
    site.checkpoint().await.unwrap_err();
    let stopped = eventually("its stream stops", SETTLE_WITHIN, async || {
        site.dir().mirror().failure().ok_or("it runs".to_owned())
    })
    .await;
    assert!(
        stopped.to_string().contains("restart the worker"),
        "{stopped}"
    );
    site.dir.take().unwrap().close().await.unwrap_err();
    let identity = WorkerIdentity::read(&site.home).unwrap().unwrap();
    assert_eq!(identity.in_use, None, "it would be refused after a reboot");
    let over = [
        "restore",
        "--job",
        "job",
        "--worker",
        "w",
        "--to",
        text(&site.home),
    ];
    let _ = site
        .cluster
        .cli(&over)
        .await
        .exits_with(1, &["start the worker there"]);

    phase("a restore equals its directory, and the backup's checkpoints are still valid");
    goes_on_and_is_restored(&mut site).await;
    site.restored(&number.to_string(), &backup.files).await;

    phase("the same backup again; a later fold knows all files");
    site.restore_backup(&backup).await;
    site.open().await;
    site.open().await;
    site.keep_checkpoints(1).await;
    site.fold().await;
    site.moves().await;
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_the_cluster_has_lost_returns_and_a_removed_one_does_not() {
    let mut site = Site::start(1).await;
    let (backup, copies) = (site.backup().await, site.copy_servers().await);
    site.open().await;
    site.fold().await;
    site.put_back(&copies).await;
    goes_on_and_is_restored(&mut site).await;
    site.restore_backup(&backup).await;
    goes_on_and_is_restored(&mut site).await;

    phase("its start script registers it first");
    site.restore_backup(&backup).await;
    site.run(&["worker", "open", "job/w"]).await;
    goes_on_and_is_restored(&mut site).await;

    site.dir = None;
    site.run(&["worker", "rm", "job/w", "--now", "--yes"]).await;
    let refused = site.try_open(&site.home).await.unwrap_err();
    assert!(
        matches!(refused.rejected(), Some(Rejected::UnknownWorker { .. })),
        "{refused}"
    );
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_rollback_is_repeated_and_earlier_incarnations_stay_fenced() {
    let mut site = Site::at_work(1).await;
    let first = site.files.clone();
    site.write("pages", 1000);
    site.checkpoint().await.unwrap();
    let (copies, tail) = (site.copy_servers().await, site.stat().await.tail);
    let mut earlier = Vec::new();
    for _ in 0..3 {
        earlier.push(site.home.clone());
        site.home = site.restored("1", &first).await;
    }
    site.open().await;
    site.write("pages", 1000);
    site.dir.take().unwrap().close().await.unwrap();
    assert_eq!(site.stat().await.tail, tail, "the same length, other bytes");

    site.put_back(&copies).await;
    site.open().await;
    for home in &earlier {
        let fenced = site.try_open(home).await.unwrap_err();
        assert_eq!(fenced.kind(), ErrorKind::Rejected, "{fenced}");
    }
    site.checkpoint().await.unwrap();
    let listed = site
        .client
        .list_checkpoints(&site.journal.owner.job, None, Floor::Linearizable);
    let kept = listed.await.unwrap().checkpoints.into_iter();
    assert_eq!(Vec::from_iter(kept.map(|it| it.id.unwrap().number)), [1, 3]);
    site.restored("3", &site.files.clone()).await;

    phase("an epoch that is ahead does not win against a restore since");
    site.dir = None;
    site.put_back(&copies).await;
    site.restored("latest", &copies.files).await;
    let refused = site.try_open(&site.home).await.unwrap_err().to_string();
    assert!(refused.contains(".dos-worker.adopt"), "{refused}");
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_new_beginning_is_never_restored_and_is_sent_again() {
    let mut site = Site::at_work(1).await;
    site.fold().await;
    let (backup, tail) = (site.backup().await, site.stat().await.tail);
    site.fold().await;
    site.write("very long", 16 << 20);
    site.dir = None;
    site.restore_backup(&backup).await;

    phase("the worker is killed while it sends");
    let mut opening = Box::pin(site.try_open(&site.home));
    // It gets no further than its window between two polls.
    while site.stat().await.tail < tail + (2 << 20) {
        let polled = tokio::time::timeout(Duration::ZERO, &mut opening).await;
        assert!(polled.is_err(), "{polled:?}");
    }
    drop(opening);
    let half = site.backup().await;
    let options = RestoreOptions::new(site.journal.owner.clone(), site.new_path(), "test");
    let rehearsed = site.client.rehearse_restore(options).await.unwrap();
    assert_eq!(rehearsed.bytes, tail);
    goes_on_and_is_restored(&mut site).await;

    phase("a restore at that time yields the files of the backup");
    site.dir = None;
    site.restore_backup(&half).await;
    site.files = backup.files;
    site.moves().await;
    goes_on_and_is_restored(&mut site).await;
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_with_two_journals_goes_on_after_a_backup_that_ends_within_a_record() {
    let mut site = Site::at_work(1).await;
    site.write("torn", 1000);
    let epoch = site.dir().epoch();
    site.dir.take().unwrap().close().await.unwrap();
    let within = Offset(site.stat().await.tail - 500);
    site.client
        .truncate(&site.journal, epoch, within)
        .await
        .unwrap();
    let backup = site.backup().await;
    site.open().await;
    site.fold().await;
    site.restore_backup(&backup).await;
    goes_on_and_is_restored(&mut site).await;

    let backup = site.backup().await;
    site.write("of the first", 10);
    site.work().await;
    site.journal = crate::journal("job/w/x.journal");
    site.open().await;
    site.remove("torn");
    site.work().await;
    site.restore_backup(&backup).await;
    goes_on_and_is_restored(&mut site).await;
    site.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_gets_a_directory_only_when_the_operator_says_so() {
    let mut site = Site::at_work(1).await;
    let other = site.copy_servers().await;
    site.dir = None;
    site.cluster.kill9_all();
    site.cluster.nodes[0].wipe();
    site.cluster.start_all();
    site.cluster.answers(0).await;
    site.cluster.init().await;
    (site.client, site.home) = (site.cluster.client(), site.new_path());
    site.files.clear();
    site.open().await;
    site.fold().await;
    site.dir = None;
    let twin = site.new_path();
    copy(&site.home, &twin);

    site.put_back(&other).await;
    site.client = site.cluster.client();
    let before = site.stat().await;
    let refused = site.try_open(&site.home).await.unwrap_err().to_string();
    assert!(
        refused.contains("the endpoints lead to cluster"),
        "{refused}"
    );
    let after = site.stat().await;
    assert_eq!((after.token, after.tail), (before.token, before.tail));

    let adopted = site.home.clone();
    adopt(&adopted);
    goes_on_and_is_restored(&mut site).await;
    for fenced in [adopted, twin] {
        let fenced = site.try_open(&fenced).await.unwrap_err();
        assert_eq!(fenced.kind(), ErrorKind::Rejected, "{fenced}");
    }
    site.finish().await;
}
