//! A worker's history is folded while it works, crashes and is restored.

use std::{os::unix::fs::MetadataExt, path::Path, time::Duration};

use super::super::{
    Client, ClientError, FoldOptions, JournaledDir, JournaledDirOptions,
    restore::RestoreOptions,
    testing::{FakeCluster, Faults, Fired, worker},
};
use super::{checkpoint, journal, one_node, pattern};
use crate::{
    domain::{ClusterVersion, Offset},
    env::time::{self, Instant},
    pb,
    rules::{BeginFold, Command, RaiseVersion, SetRetention},
};

const WITHIN: Duration = Duration::from_secs(30);

async fn open(client: &Client, path: &Path) -> Result<JournaledDir, ClientError> {
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(client, &worker(), path, options).await?;
    dir.fold_when(FoldOptions {
        bytes_min: 2 << 20,
        ..FoldOptions::default()
    });
    Ok(dir)
}

/// Overwrites a file until there are 3 MiB more of history.
fn overwrite(dir: &JournaledDir) {
    let page = pattern(64 << 10);
    for nth in 0..48 {
        dir.write_at("pages", nth % 4 * page.len() as u64, &page)
            .unwrap();
    }
}

async fn folded(client: &Client, count: u64) -> pb::Folded {
    let began = Instant::now();
    loop {
        let stat = client
            .stat(&journal(), super::super::Floor::Linearizable)
            .await;
        let folded = stat.unwrap().stat.unwrap().folded;
        if let Some(folded) = folded.filter(|folded| folded.count >= count) {
            return folded;
        }
        assert!(began.elapsed() < WITHIN, "folded {folded:?}");
        time::sleep(Duration::from_millis(20)).await;
    }
}

fn content(dir: &Path) -> Vec<Vec<u8>> {
    let files = ["pages", "deep/er", "sparse"].iter();
    files
        .map(|name| std::fs::read(dir.join(name)).unwrap())
        .collect()
}

#[tokio::test]
async fn a_history_that_has_outgrown_its_files_is_folded_and_the_worker_goes_on() {
    let cluster = FakeCluster::start(3).await;
    let client = cluster.client(&[0]);
    let temp = tempfile::tempdir().unwrap();
    let [here, there] = ["here", "there"].map(|name| temp.path().join(name));
    // Only the recovery line is kept, and what is newer.
    let retention = [
        Command::RaiseVersion(RaiseVersion {
            to: ClusterVersion::NEWEST,
            members: vec![],
            skip_epochs: 0,
        }),
        Command::SetRetention(SetRetention {
            job: None,
            checkpoints: Some(0),
            time_ms: None,
        }),
    ];
    retention
        .iter()
        .for_each(|command| drop(cluster.apply(command).unwrap()));
    let dir = open(&client, &here).await.unwrap();
    dir.write_at("deep/er", 3, b"old").unwrap();
    dir.write_at("gone", 0, b"x").unwrap();
    dir.remove("gone").unwrap();
    dir.set_len("sparse", 5_000_000).unwrap();
    dir.write_at("sparse", 4_000_000, b"x").unwrap();
    overwrite(&dir);
    let first = folded(&client, 1).await;
    assert!(first.base_end < 300_000, "{first:?}");
    assert!(first.own_from > 3_000_000, "{first:?}");

    // The local journal is as long as before, and takes less room.
    let until = Instant::now() + WITHIN;
    let local = here.join("worker.journal");
    while std::fs::metadata(&local).unwrap().blocks() * 512 > 500_000 {
        assert!(Instant::now() < until, "the local journal keeps its room");
        time::sleep(Duration::from_millis(20)).await;
    }

    // After a crash the directory is found as it was left, and is folded again.
    dir.write_at("deep/er", 0, b"new").unwrap();
    dir.checkpoint(checkpoint(1)).await.unwrap();
    drop(dir);
    let dir = open(&client, &here).await.unwrap();
    overwrite(&dir);
    dir.checkpoint(checkpoint(2)).await.unwrap();
    folded(&client, 2).await;
    dir.write_at("deep/er", 9, b"!").unwrap();
    dir.close().await.unwrap();

    let options = RestoreOptions::new(worker(), &there, "test");
    let report = client.restore(options, &|_| {}).await.unwrap();
    assert_eq!(content(&there), content(&here));
    assert_eq!((report.files, report.refused.len()), (3, 0));
    let dir = open(&client, &there).await.unwrap();
    overwrite(&dir);
    dir.checkpoint(checkpoint(3)).await.unwrap();
    folded(&client, 3).await;
    dir.close().await.unwrap();
}

/// Restores from node 1 while a fold is pending. The fault of `node` decides when the fold ends.
async fn restore_across_a_fold(node: usize, fault: fn(&mut Faults)) -> Fired {
    let cluster = FakeCluster::start(2).await;
    let client = cluster.client(&[0]);
    let temp = tempfile::tempdir().unwrap();
    let [here, there] = ["here", "there"].map(|name| temp.path().join(name));
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(&client, &worker(), &here, options)
        .await
        .unwrap();
    overwrite(&dir);
    dir.close().await.unwrap();

    let fold = BeginFold {
        journal: journal(),
        epoch: None,
        cuts: None,
        at: Offset(cluster.journal(&journal()).0.len() as u64),
        rewind: None,
    };
    cluster.apply(&Command::BeginFold(fold)).unwrap();
    cluster.fault(node, fault);

    let mut options = RestoreOptions::new(worker(), &there, "test");
    options.from = Some(cluster.address(1));
    client.restore(options, &|_| {}).await.unwrap();
    let pages = |dir: &Path| std::fs::read(dir.join("pages")).unwrap();
    assert!(pages(&there) == pages(&here));
    cluster.fired(node)
}

#[tokio::test]
async fn a_restore_waits_until_its_source_has_the_newest_fold() {
    let fired = restore_across_a_fold(1, |it| it.lags_after_takeover = true).await;
    assert_eq!(fired.lags, 1);
}

#[tokio::test]
async fn a_restore_does_not_choose_a_base_that_only_a_lagging_member_has() {
    let fired = restore_across_a_fold(0, |it| it.lags_after_takeover = true).await;
    assert_eq!(fired.lags, 1);
}

#[tokio::test]
async fn a_restore_chooses_again_if_a_fold_drops_the_base_that_it_has_listed() {
    let fired = restore_across_a_fold(0, |it| it.folds_after_listing = true).await;
    assert_eq!(fired.folds_after_listing, 1);
}

#[tokio::test]
async fn room_that_a_crash_has_left_taken_is_given_back_when_the_directory_is_opened() {
    let (_cluster, client, temp) = one_node().await;
    let dir = open(&client, temp.path()).await.unwrap();
    dir.fold_when(FoldOptions {
        bytes_min: 8 << 20,
        ..FoldOptions::default()
    });
    (0..3).for_each(|_| overwrite(&dir));
    let folded = folded(&client, 1).await;
    let local = temp.path().join("worker.journal");
    let gives_room = async || {
        let until = Instant::now() + WITHIN;
        while std::fs::metadata(&local).unwrap().blocks() * 512 > 4 << 20 {
            assert!(Instant::now() < until, "the local journal keeps its room");
            time::sleep(Duration::from_millis(20)).await;
        }
    };
    gives_room().await;
    dir.close().await.unwrap();
    let content = std::fs::read(&local).unwrap();
    std::fs::write(&local, &content).unwrap();
    assert!(folded.own_from > 8 << 20);
    let dir = open(&client, temp.path()).await.unwrap();
    gives_room().await;
    dir.close().await.unwrap();
}

#[tokio::test]
async fn a_copy_that_a_crash_has_left_is_made_anew() {
    let (_cluster, client, temp) = one_node().await;
    let dir = open(&client, temp.path()).await.unwrap();
    let left = worker().journal(".dos-fold.worker.journal".parse().unwrap());
    let stream = super::super::AppendStream::open(
        &client,
        &left,
        crate::domain::JournalKind::Ops,
        dir.epoch(),
        None,
        super::super::AppendOptions::of(&client),
    );
    let mut stream = stream.await.unwrap();
    stream.append(vec![0, 0, 0].into()).await.unwrap();
    stream.close().await.unwrap();
    overwrite(&dir);
    folded(&client, 1).await;
    dir.close().await.unwrap();
}
