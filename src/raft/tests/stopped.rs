//! A group that is left alone begins again with what one member's disk holds.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use openraft::{EntryPayload, Membership};
use tempfile::TempDir;

use super::{
    open_state_of, open_wal,
    snapshots::{apply, build, membership, memory, options, wait_until},
};
use crate::{
    domain::{Epoch, NodeId},
    env::fs,
    node::recover::StoppedNode,
    raft::{
        Group, Role, StoppedGroup, begin_restored,
        types::{Entry, Peer, Proposal, entry_to_wal},
    },
    rules::{Command, OpenWorker, encode_command},
    storage::{DataDir, Identity, crashsafe, identity::OldData, state, wal},
};

/// The data directory of n1, one of three members: its log names a worker in each of `entries` entries, and its state has the first
/// `applied`.
async fn survivor(dir: &Path, entries: u64, applied: usize) {
    let data = DataDir::open(dir).unwrap();
    let wal = open_wal(dir);
    let identity = Identity {
        cluster_id: 7,
        node_id: 1,
        incarnation: 1,
        recovery: None,
    };
    data.set_identity(identity, &wal).unwrap();
    let workers =
        (1..entries).map(|index| entry(index, open_worker(&format!("job/w{index}"), index)));
    let all: Vec<_> = std::iter::once(membership(3, 0)).chain(workers).collect();
    for part in all.chunks(100) {
        let (synced, durable) = tokio::sync::oneshot::channel();
        let on_durable = Box::new(|result| drop(synced.send(result)));
        let part = part.iter().cloned().map(entry_to_wal).collect();
        wal.append(part, on_durable).unwrap();
        durable.await.unwrap().unwrap();
    }
    let store = state::open(&data.state_dir(), 8 << 20).unwrap();
    let mut machine = open_state_of(&wal, dir, store.clone());
    apply(&mut machine, all[..applied].to_vec()).await;
    drop(build(&mut machine).await); // which makes it durable
    drop(machine);
    wait_until("nobody to use the store", || Arc::strong_count(&store) == 1).await;
    wal.close().await.unwrap();
}

/// The number of workers that a recovery of the directory would bring back.
async fn found(dir: &Path) -> usize {
    let node = StoppedNode::open(dir).await.unwrap();
    assert_eq!(node.damage(), None);
    node.state().workers().count()
}

/// Recovers the directory, and starts a group from it; returns the number of its workers.
async fn recovered(dir: &Path) -> usize {
    let node = StoppedNode::open(dir).await.unwrap();
    let _ = node.recover().await.unwrap();
    let store = state::open(&dir.join("state"), 8 << 20).unwrap();
    let group = Group::start(options(dir, 1 << 30), open_wal(dir), store).await;
    let group = group.unwrap();
    wait_until("to be alone", || group.view().read().members().count() == 1).await;
    let workers = group.view().read().workers().count();
    group.stop().await;
    workers
}

fn corrupt_an_early_entry(dir: &Path) {
    let first = dir.join("log/0000000000000001.log");
    let mut bytes = fs::read(&first).unwrap();
    bytes[9000] ^= 4;
    crashsafe::replace(&first, &bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_a_survivors_log_costs_nothing_where_its_state_has_the_entries() {
    let dir = TempDir::new().unwrap();
    survivor(dir.path(), 3000, 2500).await;
    corrupt_an_early_entry(dir.path());
    assert_eq!(found(dir.path()).await, 2999);
    assert_eq!(recovered(dir.path()).await, 2999);
}

/// The power went in the middle of it.
#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_that_has_cut_a_damaged_log_can_be_finished() {
    let dir = TempDir::new().unwrap();
    survivor(dir.path(), 10, 10).await;
    let log = dir.path().join("log");
    let first = log.join("0000000000000001.log");
    let mut bytes = fs::read(&first).unwrap();
    bytes[..4096].fill(0xaa);
    crashsafe::replace(&first, &bytes).unwrap();
    {
        let data = DataDir::open_to_recover(dir.path()).unwrap();
        data.begin_recovery(8).unwrap();
        wal::link_log(&log, &dir.path().join("log.damaged")).unwrap();
        assert!(wal::cut_at_damage(&log, Some(9)).unwrap().is_some());
    }
    assert_eq!(recovered(dir.path()).await, 9);
    let kept = fs::read(dir.path().join("log.damaged/0000000000000001.log"));
    assert!(kept.unwrap() == bytes, "the log as it was");
}

fn order_refill(dir: &Path) {
    let vote = wal::Vote {
        term: 3,
        node_id: 1,
        committed: true,
    };
    let data = DataDir::open(dir).unwrap();
    data.order_refill(Some(vote), OldData::SetAside).unwrap();
}

/// Sets the data aside and begins an empty log, as the next start does.
async fn begin_refill(dir: &Path) {
    let data = DataDir::open(dir).unwrap();
    let kept = data.empty_for_refill().unwrap().unwrap();
    let wal = open_wal(dir);
    wal.save_vote(kept).await.unwrap();
    wal.close().await.unwrap();
    data.refill_begun().unwrap();
}

/// Both survivors were to get their states anew, from each other. systemd has started them again since.
#[tokio::test(flavor = "multi_thread")]
async fn what_was_set_aside_for_a_refill_that_never_came_is_recovered() {
    let dir = TempDir::new().unwrap();
    survivor(dir.path(), 10, 5).await;
    order_refill(dir.path());
    assert_eq!(found(dir.path()).await, 9);

    begin_refill(dir.path()).await;
    assert_eq!(found(dir.path()).await, 9);
    assert_eq!(recovered(dir.path()).await, 9);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_during_a_refill_takes_the_newer_data_even_if_their_log_is_corrupt() {
    async fn store(dir: &Path, is_newer: bool) {
        if is_newer {
            survivor(dir, 3000, 2500).await;
            corrupt_an_early_entry(dir);
        } else {
            survivor(dir, 1000, 1000).await;
        }
    }

    for has_caught_up in [false, true] {
        let dir = TempDir::new().unwrap();
        store(dir.path(), !has_caught_up).await;
        order_refill(dir.path());
        begin_refill(dir.path()).await;
        store(dir.path(), has_caught_up).await;

        assert_eq!(found(dir.path()).await, 2999, "{has_caught_up}");
        assert_eq!(recovered(dir.path()).await, 2999, "{has_caught_up}");
    }
}

fn entry(index: u64, payload: EntryPayload<Proposal, Membership<u64, Peer>>) -> Entry {
    Entry {
        log_id: super::log_id(3, index),
        payload,
    }
}

fn open_worker(name: &str, at_unix_ms: u64) -> EntryPayload<Proposal, Membership<u64, Peer>> {
    let open = Command::OpenWorker(OpenWorker::new(name.parse().unwrap(), None, at_unix_ms));
    EntryPayload::Normal(Proposal(encode_command(open).into()))
}

#[tokio::test]
async fn the_only_member_left_keeps_its_whole_log_also_what_no_majority_is_known_to_have() {
    let dir = TempDir::new().unwrap();
    let peers = [1, 2, 3].map(|node| {
        let peer = Peer {
            incarnation: node,
            ..Peer::default()
        };
        (node, peer)
    });
    let three = Membership::new(vec![[1, 2, 3].into()], BTreeMap::from(peers)).unwrap();
    let entries = [
        entry(0, EntryPayload::Membership(three)),
        entry(1, open_worker("job/a", 70)),
        entry(2, open_worker("job/b", 80)),
    ];
    {
        let wal = open_wal(dir.path());
        let entries = entries.map(entry_to_wal).into();
        wal.append(entries, Box::new(|synced| synced.unwrap()))
            .unwrap();
        wal.close().await.unwrap();
    }

    let wal = open_wal(dir.path());
    let stopped = StoppedGroup::read(&wal, &memory(dir.path())).await.unwrap();
    let last = stopped.last.unwrap();
    assert_eq!((last.term, last.index), (3, 2));
    assert_eq!(stopped.written_at_unix_ms, 80);
    assert_eq!(stopped.state.workers().count(), 2);
    assert_eq!(stopped.state.members().count(), 3);

    let me = stopped.state.member(NodeId(1)).cloned().unwrap();
    begin_restored(&wal, last, me, 0, false).await.unwrap();
    drop(wal);
    let group = Group::start(
        options(dir.path(), 1 << 30),
        open_wal(dir.path()),
        memory(dir.path()),
    );
    let group = group.await.unwrap();
    wait_until("a leader", || group.status().role == Role::Leader).await;
    wait_until("the log to be applied", || {
        group.view().read().members().count() == 1
    })
    .await;
    wait_until("epochs to be skipped", || {
        group.view().read().counters().first_epoch > Epoch(1_000_000)
    })
    .await;
    assert_eq!(group.view().read().workers().count(), 2);
    assert!(group.status().term > 4, "{:?}", group.status());
    group.stop().await;
}
