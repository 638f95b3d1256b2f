//! Small changes share a commit. The clock stands still, so only a waiter can end the sender's pause.

use bytes::Bytes;
use futures::FutureExt;
use tokio::{task::yield_now, time};

use super::super::{
    AppendOptions, AppendProgress, AppendStream, JournaledDir, JournaledDirOptions,
    testing::{FakeCluster, RAW, open_worker, worker},
};
use crate::domain::Offset;

/// Returns the log index at which `end` is durable. An idle runtime would advance the clock, so this keeps it busy.
async fn commit_of(end: Offset, progress: impl Fn() -> AppendProgress) -> u64 {
    while progress().durable < end {
        yield_now().await;
    }
    progress().log_index
}

#[tokio::test]
async fn appends_after_the_first_are_sent_together_once_somebody_waits() {
    let cluster = FakeCluster::start(1).await;
    let client = cluster.client(&[0]);
    let (epoch, journal) = open_worker(&client, "j").await;
    let options = AppendOptions::of(&client);
    let opened = AppendStream::open(&client, &journal, RAW, epoch, None, options);
    let mut stream = opened.await.unwrap();
    stream.gather_appends();
    let watch = stream.watch();

    time::pause();
    let end = stream.append(Bytes::from("first")).await.unwrap();
    let first = commit_of(end, || watch.progress()).await;
    for _ in 0..100 {
        stream.append(Bytes::from("more")).await.unwrap();
        yield_now().await;
    }
    assert!(stream.wait_durable(stream.end()).now_or_never().is_none());
    let last = commit_of(stream.end(), || watch.progress()).await;
    assert_eq!(last - first, 1);
}

#[tokio::test]
async fn writes_after_the_first_are_sent_together_once_somebody_waits() {
    let cluster = FakeCluster::start(1).await;
    let (client, temp) = (cluster.client(&[0]), tempfile::tempdir().unwrap());
    let options = JournaledDirOptions::default();
    let dir = JournaledDir::open(&client, &worker(), temp.path(), options)
        .await
        .unwrap();
    let (mirror, progress) = (dir.mirror(), || dir.status().progress);

    time::pause();
    dir.write_at("a", 0, b"first").unwrap();
    let first = commit_of(dir.status().local, progress).await;
    for at in 0..100 {
        dir.write_at("a", at, b"more").unwrap();
        yield_now().await;
    }
    let end = dir.status().local;
    assert!(mirror.wait_durable(end).now_or_never().is_none());
    assert_eq!(commit_of(end, progress).await - first, 1);
}
