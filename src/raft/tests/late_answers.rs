//! A read needs an answer to a request that was sent after the read began. The test plays the
//! follower, because it must choose the moment of each answer.

use std::time::Duration;

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use openraft::{
    RaftNetworkFactory, RaftNetworkV2, ReadPolicy,
    alias::SnapshotOf,
    errors::{ReplicationClosed, StreamingError},
    network::RPCOption,
    raft::{AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse},
};
use tokio::sync::{mpsc, oneshot};

use super::{
    snapshots::{memory, options},
    *,
};
use crate::{
    env::time,
    raft::{RaftHandle, group::config, network::Rpc, snapshot::SnapshotHandle, types::Proposal},
    rules::{Command, encode_command},
};

type Request = AppendEntriesRequest<TypeConfig>;
/// A request is accepted when its sender is dropped.
type Unanswered = (Request, oneshot::Sender<()>);

#[derive(Clone)]
struct Follower(mpsc::UnboundedSender<Unanswered>);

impl Follower {
    async fn answer(self, request: Request) -> Rpc<AppendResult<TypeConfig>> {
        let (last, (hold, released)) = (request.last_log_id(), oneshot::channel());
        self.0.send((request, hold)).ok();
        released.await.ok();
        Ok(Ok(last))
    }
}

impl RaftNetworkFactory<TypeConfig> for Follower {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &Peer) -> Self {
        self.clone()
    }
}

impl RaftNetworkV2<TypeConfig> for Follower {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        request: Request,
        _: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        self.clone().answer(request).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = Request> + Send + Unpin + 'static,
    {
        let answers = input.map(move |request| self.clone().answer(request));
        std::future::ready(Ok(answers.buffered(8).boxed())).boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: SnapshotOf<TypeConfig, SnapshotHandle>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        unreachable!("nothing is purged")
    }
}

/// Accepts all requests before the first one that is `wanted`.
async fn hold(
    requests: &mut mpsc::UnboundedReceiver<Unanswered>,
    wanted: impl Fn(&Request) -> bool,
) -> Unanswered {
    loop {
        let next = requests.recv().await.unwrap();
        if wanted(&next.0) {
            return next;
        }
    }
}

#[tokio::test]
async fn a_late_answer_to_entries_does_not_confirm_a_read() {
    let dir = TempDir::new().unwrap();
    let wal = open_wal(dir.path());
    let state = open_state_of(&wal, dir.path(), memory(dir.path()));
    let config = Arc::new(config(&options(dir.path(), 1 << 30)).unwrap());
    let (sender, mut requests) = mpsc::unbounded_channel();
    let raft = RaftHandle::new(1, config, Follower(sender), log_over(&wal), state);
    let raft = raft.await.unwrap();
    let members = BTreeMap::from([1, 2].map(|node| (node, Peer::default())));
    raft.initialize(members).await.unwrap();
    drop(hold(&mut requests, |it| !it.entries.is_empty()).await);
    raft.wait(None).applied_index(Some(1), "").await.unwrap();

    let mut early = Vec::new();
    for _ in 2..=3 {
        let command = Proposal(encode_command(Command::CloseWriters(Vec::new())).into());
        raft.client_write_ff(command, None).await.unwrap();
        early.push(hold(&mut requests, |it| !it.entries.is_empty()).await);
    }
    let reader = raft.clone();
    let mut read = tokio::spawn(async move { reader.get_read_log_id(ReadPolicy::ReadIndex).await });
    let heartbeat = hold(&mut requests, |it| it.last_log_id() == Some(log_id(1, 1))).await;

    // The commit of entry 2 goes out after the read began, in a request that also ends at entry 3.
    early.remove(0);
    let _commit = hold(&mut requests, |it| it.leader_commit == Some(log_id(1, 2))).await;
    early.clear();
    raft.wait(None).applied_index(Some(3), "").await.unwrap();
    let waited = time::timeout(Duration::from_millis(50), &mut read).await;
    assert!(waited.is_err(), "{waited:?}");

    drop(heartbeat);
    read.await.unwrap().unwrap();
    raft.try_shutdown().await.unwrap();
}
