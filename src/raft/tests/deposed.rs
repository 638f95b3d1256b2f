//! Requests that a leader of release 0.4.0 or older can send just after it was deposed.

use super::{
    snapshots::{memory, options, wait_until},
    *,
};
use crate::{
    domain::NodeId,
    pb::{self, raft_server::Raft as _},
    raft::{Group, network::append_to_pb},
};

#[tokio::test]
async fn a_commit_of_a_later_leader_than_the_sender_applies_nothing() {
    let dir = TempDir::new().unwrap();
    let group = Group::start(
        options(dir.path(), 1 << 30),
        open_wal(dir.path()),
        memory(dir.path()),
    );
    let group = group.await.unwrap();
    let send = async |vote, previous: Option<LogId>, entries, commit| {
        let request = openraft::raft::AppendEntriesRequest {
            vote,
            prev_log_id: previous,
            entries,
            leader_commit: Some(commit),
        };
        let header = Some(pb::PeerHeader {
            from: 2,
            ..group.peers().header(NodeId(1))
        });
        let request = pb::RaftAppendRequest {
            header,
            ..append_to_pb(request).0
        };
        let answer = group
            .service()
            .heartbeat(tonic::Request::new(request))
            .await
            .unwrap()
            .into_inner();
        assert!(
            matches!(
                answer.result,
                Some(pb::raft_append_response::Result::Matching(_))
            ),
            "{answer:?}"
        );
    };
    let id = |term, index| LogId::new(leader(term).leader_id, index);
    let entries = |term, indexes: std::ops::Range<u64>| {
        indexes
            .map(|index| Entry {
                log_id: id(term, index),
                ..blank(term, index)
            })
            .collect()
    };
    send(leader(5), None, entries(5, 0..5), id(5, 1)).await;
    // The leader of term 6 has committed other entries from index 2 on.
    send(leader(5), Some(id(5, 4)), Vec::new(), id(6, 4)).await;
    let committed = group
        .raft
        .with_raft_state(|state| state.local_committed().copied())
        .await
        .unwrap();
    assert_eq!(committed, Some(id(5, 1)));
    send(leader(6), Some(id(5, 1)), entries(6, 2..5), id(6, 4)).await;
    wait_until("the entries of term 6", || {
        *group.view().watch_applied().borrow() == 4
    })
    .await;
    group.stop().await;
}

fn leader(term: u64) -> Vote {
    Vote::new_committed(term, 2)
}
