//! A node whose disk went back keeps the promises that it made before.

use openraft::raft::VoteRequest;
use tokio::sync::Mutex;

use super::{
    snapshots::{apply, membership},
    *,
};
use crate::{
    env::task,
    pb,
    raft::{
        greetings,
        peers::{PeerBook, PeerIdentity},
        promises::Promise,
    },
};

const ME: NodeId = NodeId(1);

fn state_and_peers(dir: &Path, wal: &Wal) -> (StateMachine, PeerBook) {
    let identity = PeerIdentity {
        cluster: crate::domain::ClusterId(7),
        node: ME,
        incarnation: 1,
        recovered_from: None,
    };
    let store = open_in_memory(&dir.join("state"));
    let (snapshots, newest) = SnapshotDir::open(&dir.join("snapshots")).unwrap();
    let (state, view) = StateMachine::open(store, snapshots, newest, wal).unwrap();
    (state, PeerBook::new(identity, view))
}

fn leader(term: u64, node_id: u64) -> LeaderId {
    LeaderId { term, node_id }
}

fn candidacy(term: u64, node_id: u64, last: LogId) -> VoteRequest<TypeConfig> {
    VoteRequest::new(Vote::new(term, node_id), Some(last))
}

/// Appends entries of term 1, durably.
async fn append(log: &mut LogStore, indexes: std::ops::Range<u64>) {
    let (flushed, durable) = TypeConfig::oneshot();
    let entries = indexes.map(|index| blank(1, index));
    log.append(entries, IOFlushed::signal(flushed))
        .await
        .unwrap();
    durable.await.unwrap().unwrap();
}

/// A log with entries 0 to `last` of term 1, which follows the leader n2 of that term.
async fn log_up_to(dir: &Path, last: u64) -> (Wal, Promises) {
    let wal = open_wal(dir);
    let mut log = log_over(&wal);
    log.save_vote(&Vote::new_committed(1, 2)).await.unwrap();
    append(&mut log, 0..last + 1).await;
    let promises = Promises::open(dir.join("PROMISES"), ME, wal.clone());
    (wal, promises)
}

/// What another member tells of this node.
fn told(promise: Promise) -> Vec<pb::Promise> {
    vec![promise.to_pb(ME.0)]
}

#[tokio::test]
async fn entries_that_are_on_their_way_to_the_disk_are_not_there_again() {
    let dir = TempDir::new().unwrap();
    let disk = Arc::new(Mutex::new(()));
    let syncs = disk.clone();
    let options = WalOptions {
        on_sync: Some(Arc::new(move |_, _| drop(syncs.blocking_lock()))),
        ..WalOptions::default()
    };
    let path = dir.path().join("log");
    let opened = task::blocking(move || Wal::open(&path, options, WriteGate::new())).await;
    let (wal, _) = opened.unwrap();
    let mut log = log_over(&wal);
    log.save_vote(&Vote::new_committed(1, 2)).await.unwrap();
    append(&mut log, 0..6).await;
    let promises = Promises::open(dir.path().join("PROMISES"), ME, wal.clone());
    promises.hear(told(Promise::of_log(leader(1, 2), log_id(1, 9))));

    let hangs = disk.lock().await;
    let (flushed, durable) = TypeConfig::oneshot();
    let rest = (6..10).map(|index| blank(1, index));
    log.append(rest, IOFlushed::signal(flushed)).await.unwrap();
    assert!(promises.lost().is_some(), "a crash would take them");
    drop(hangs);
    durable.await.unwrap().unwrap();
    assert_eq!(promises.lost(), None);
}

#[tokio::test]
async fn a_node_that_lost_entries_votes_only_for_who_has_them_until_it_has_them_too() {
    let dir = TempDir::new().unwrap();
    let (wal, promises) = log_up_to(dir.path(), 5).await;
    promises.hear(told(Promise::of_log(leader(1, 2), log_id(1, 5))));
    assert_eq!(promises.lost(), None, "it has what it promised");

    promises.hear(told(Promise::of_log(leader(1, 2), log_id(1, 9))));
    let lost = promises.lost().unwrap();
    assert!(lost.lacks_entries());
    assert!(
        lost.to_string()
            .contains("up to entry 9, but has only the entries up to 5"),
        "{lost}"
    );
    let refusal = promises.refuse(&candidacy(2, 3, log_id(1, 8))).unwrap();
    assert!(!refusal.vote_granted);
    assert_eq!(refusal.last_log_id, Some(log_id(1, 9)));
    assert!(promises.refuse(&candidacy(2, 3, log_id(1, 9))).is_none());

    append(&mut log_over(&wal), 6..10).await;
    assert_eq!(promises.lost(), None);
    assert!(
        promises.refuse(&candidacy(2, 3, log_id(1, 8))).is_none(),
        "Raft itself decides again"
    );
}

#[tokio::test]
async fn a_node_that_lost_a_vote_does_not_vote_again_in_that_term() {
    let dir = TempDir::new().unwrap();
    let (wal, promises) = log_up_to(dir.path(), 5).await;
    promises.hear(told(Promise::of_vote(leader(7, 3))));
    assert!(!promises.lost().unwrap().lacks_entries());
    let refusal = promises.refuse(&candidacy(7, 2, log_id(1, 5))).unwrap();
    assert_eq!(
        refusal.vote,
        Vote::new(7, 3),
        "the candidate learns of the newer term"
    );
    assert!(
        promises.refuse(&candidacy(7, 3, log_id(1, 5))).is_none(),
        "the same vote again"
    );
    log_over(&wal).save_vote(&Vote::new(7, 3)).await.unwrap();
    assert_eq!(promises.lost(), None);
}

#[tokio::test]
async fn what_a_newer_leader_has_replaced_is_no_longer_promised() {
    let dir = TempDir::new().unwrap();
    let (wal, promises) = log_up_to(dir.path(), 5).await;
    let mut log = LogStore::new(wal, promises.clone(), watch::channel(3).1);
    log.save_vote(&Vote::new_committed(4, 3)).await.unwrap();
    let refused = log.truncate_after(Some(log_id(1, 2))).await.unwrap_err();
    assert!(
        refused.to_string().contains("has applied up to 3"),
        "{refused}"
    );
    log.truncate_after(Some(log_id(1, 3))).await.unwrap();
    promises.hear(told(Promise::of_log(leader(1, 2), log_id(1, 5))));
    assert_eq!(promises.lost(), None);
    promises.hear(told(Promise::of_log(leader(4, 3), log_id(4, 6))));
    assert!(promises.lost().is_some());
}

#[tokio::test]
async fn promises_are_remembered_across_a_restart_and_a_damaged_file_is_none() {
    let dir = TempDir::new().unwrap();
    let (wal, promises) = log_up_to(dir.path(), 5).await;
    let (mut state, peers) = state_and_peers(dir.path(), &wal);
    apply(&mut state, vec![blank(1, 0), membership(1, 1)]).await;
    promises.note(NodeId(2), Promise::of_log(leader(1, 2), log_id(1, 9)));
    promises.note(NodeId(9), Promise::of_vote(leader(1, 2)));
    promises.save(&peers).await.unwrap();

    let path = dir.path().join("PROMISES");
    let again = || Promises::open(path.clone(), ME, wal.clone()).to_tell();
    assert_eq!(
        again(),
        [Promise::of_log(leader(1, 2), log_id(1, 9)).to_pb(2)],
        "n9 is no member"
    );
    crate::storage::crashsafe::replace(&path, b"damaged").unwrap();
    assert_eq!(again(), []);
}

/// All servers start again. n2 was away when this one joined, and is heard before this one has read its own log.
#[tokio::test]
async fn who_is_a_member_by_its_own_log_was_not_removed_though_one_said_so_that_was_behind() {
    let dir = TempDir::new().unwrap();
    let (wal, promises) = log_up_to(dir.path(), 5).await;
    let (mut state, peers) = state_and_peers(dir.path(), &wal);
    let others = [2, 3, 4].map(|node_id| pb::Member {
        node_id,
        incarnation: node_id,
        ..pb::Member::default()
    });
    let greeting = pb::Greeting {
        log_index: 0,
        members: others.into(),
        ..pb::Greeting::default()
    };
    greetings::hear(&peers, &promises, NodeId(2), greeting);
    assert!(peers.outcast().unwrap().contains("removed"));
    apply(&mut state, vec![blank(1, 0), membership(1, 1)]).await;
    assert_eq!(peers.outcast(), None);
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_starting_is_heard_before_this_node_stands_but_not_waited_for_long() {
    let dir = TempDir::new().unwrap();
    let (_, promises) = log_up_to(dir.path(), 5).await;
    assert!(!promises.awaits_greetings());
    promises.await_greeting(NodeId(2));
    promises.await_greeting(NodeId(3));
    promises.was_greeted(NodeId(2));
    assert!(promises.awaits_greetings());
    promises.was_greeted(NodeId(3));
    assert!(!promises.awaits_greetings());
    promises.await_greeting(NodeId(3));
    crate::env::time::sleep(std::time::Duration::from_secs(10)).await;
    assert!(!promises.awaits_greetings());
}
