//! What a follower does with its leader's entries and snapshots.

use std::time::Duration;

use futures::{FutureExt, TryStreamExt};
use openraft::{EntryPayload, raft::AppendEntriesRequest, storage::Snapshot};

use super::{
    snapshots::{apply, memory, options, snapshot_of},
    *,
};
use crate::{
    raft::{Group, PeerIdentity, types::Proposal},
    rules::{Command, encode_command},
};

/// Node 2. The entries of these tests come from node 1.
async fn follower(dir: &Path) -> Group {
    let mut options = options(dir, 1 << 30);
    options.identity = PeerIdentity {
        node: NodeId(2),
        ..options.identity
    };
    let group = Group::start(options, open_wal(dir), memory(dir));
    group.await.unwrap()
}

/// Sends the entries up to `last`, and waits until those up to `commit` are applied.
async fn replicate(group: &Group, previous: Option<u64>, last: u64, commit: u64) {
    let first = previous.map_or(0, |index| index + 1);
    let request = AppendEntriesRequest {
        vote: Vote::new_committed(1, 1),
        prev_log_id: previous.map(|index| log_id(1, index)),
        entries: (first..=last).map(|index| blank(1, index)).collect(),
        leader_commit: Some(log_id(1, commit)),
    };
    group.raft.append_entries(request).await.unwrap().unwrap();
    assert!(group.wait_applied(commit, Duration::from_secs(30)).await);
}

#[tokio::test]
async fn entries_are_applied_after_a_snapshot_that_ends_inside_the_log() {
    let dir = TempDir::new().unwrap();
    let group = follower(dir.path()).await;
    replicate(&group, None, 9, 1).await;

    let blanks = (0..=5).map(|index| blank(1, index)).collect();
    let (meta, snapshot) = snapshot_of(blanks, dir.path()).await;
    let installed = group
        .raft
        .install_full_snapshot(Vote::new_committed(1, 1), Snapshot { meta, snapshot });
    installed.await.unwrap();
    assert_eq!(group.view().applied_index(), 5);

    replicate(&group, Some(9), 9, 9).await;
    group.stop().await;
}

#[tokio::test]
async fn an_append_is_no_change_of_the_status() {
    let dir = TempDir::new().unwrap();
    let group = follower(dir.path()).await;
    let mut changes = group.watch_status();
    replicate(&group, None, 1, 1).await;
    assert!(changes.changed().await, "there is a new leader");

    replicate(&group, Some(1), 2, 2).await;
    assert_eq!(changes.changed().now_or_never(), None);
    group.stop().await;
}

#[tokio::test]
async fn a_backlog_is_applied_whole_although_few_of_its_commands_are_read_ahead() {
    let command = Proposal(encode_command(Command::CloseWriters(Vec::new())).into());
    let entry = |index| Entry {
        log_id: log_id(1, index),
        payload: EntryPayload::Normal(command.clone()),
    };
    let dir = TempDir::new().unwrap();
    let wal = open_wal(dir.path());
    let mut log = log_over(&wal);
    let appended = log.append((1..=200).map(entry), IOFlushed::noop());
    appended.await.unwrap();

    let ahead: Vec<_> = log
        .entries_stream(1..201)
        .await
        .try_collect()
        .await
        .unwrap();
    let loaded = ahead.iter().filter(|it| **it == entry(it.log_id.index));
    assert_eq!((ahead.len(), loaded.count()), (200, 32));

    // An empty command cannot be decoded, so this fails if a placeholder is left.
    let mut state = open_state_of(&wal, dir.path(), memory(dir.path()));
    apply(&mut state, ahead).await;
}
