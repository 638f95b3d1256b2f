//! A cluster in this process, for the client's tests. It has the real rules of the domain behind real gRPC servers, and all
//! members share one state. It has no replication, but it has faults.

mod append;
mod checkpoints;
mod cluster;
mod faults;
mod fold;
mod lag;
mod ports;
mod workers;

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use tokio::{runtime::Runtime, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};

use faults::fires;
pub(super) use faults::{Faults, Fired};
use ports::free_address;

use super::{Client, ClientOptions};
use crate::{
    codec::{CodecError, wire},
    domain::{Epoch, FencingToken, JournalId, JournalKind, JournalRef, Rejected, WorkerRef},
    env::{
        net::{self, ChannelOptions},
        sync::Mutex,
    },
    pb::{self, read_response},
    rules::{Command, Journal, Outcome, State, StoreChange},
};

/// Bytes of one read answer: small, so that ranges take several.
const READ_BYTES: usize = 10_000;

/// How long a test waits for an expected event, however slow the machine.
const DEADLINE: Duration = Duration::from_secs(30);

type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[derive(Debug, Default)]
struct FakeState {
    state: State,
    log_index: u64,
    bytes: BTreeMap<JournalId, Vec<u8>>,
    leader: usize,
    addresses: Vec<String>,
    faults: Vec<Faults>,
    fired: Vec<Fired>,
    /// Opens to be carried out late.
    late: Vec<Command>,
    /// Number of commands carried out, by node.
    carried_out: Vec<u32>,
    append_opens: Vec<u32>,
    /// Connections that were made, by node.
    connections: Vec<u32>,
    /// Commands that wait for the disk.
    unsynced: u64,
    /// The older states of the nodes that lag.
    lagging: BTreeMap<usize, FakeState>,
}

impl FakeState {
    fn add_node(&mut self) {
        self.addresses.push(free_address());
        self.faults.push(Faults::default());
        self.fired.push(Fired::default());
        self.carried_out.push(0);
        self.append_opens.push(0);
        self.connections.push(0);
    }

    fn apply(&mut self, command: &Command) -> Result<Outcome, Rejected> {
        self.log_index += 1;
        let mut changes = Vec::new();
        let outcome = self.state.execute(self.log_index, 0, command, &mut changes);
        for change in changes {
            match change {
                StoreChange::Chunk { journal, data, .. } => {
                    self.bytes.entry(journal).or_default().extend(&data);
                }
                StoreChange::Cut { journal, at } => {
                    let at = usize::try_from(at.0).unwrap();
                    self.bytes.entry(journal).or_default().truncate(at);
                }
                // What is trimmed must not be read any more.
                StoreChange::Trim { journal, to } => {
                    let to = usize::try_from(to.0).unwrap();
                    self.bytes.entry(journal).or_default()[..to].fill(b'?');
                }
                _ => {}
            }
        }
        outcome
    }

    /// The faults of a node, and the counts of those that have occurred.
    fn faults(&mut self, node: usize) -> (&mut Faults, &mut Fired) {
        (&mut self.faults[node], &mut self.fired[node])
    }

    /// Refuses the call if the node's fault is to know no leader.
    fn led(&mut self, node: usize) -> Result<(), Status> {
        let (faults, fired) = self.faults(node);
        if !faults.no_leader {
            return Ok(());
        }
        fired.no_leader += 1;
        let code = Code::Unavailable;
        Err(failed(code, "no_leader", pb::Effect::None, None))
    }
}

fn one_part<T: Send + 'static>(list: T) -> Answers<T> {
    Box::pin(futures::stream::iter([Ok(list)]))
}

fn broken() -> Status {
    Status::unavailable("connection reset by the test")
}

/// A cluster of nodes that share one state.
pub(crate) struct FakeCluster {
    shared: Arc<Mutex<FakeState>>,
    disk: Arc<tokio::sync::Mutex<()>>,
    nodes: Vec<Option<Runtime>>,
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        for node in 0..self.nodes.len() {
            self.kill(node);
        }
    }
}

impl FakeCluster {
    pub(crate) async fn start(nodes: usize) -> Self {
        let mut cluster = Self {
            shared: Arc::default(),
            disk: Arc::default(),
            nodes: Vec::new(),
        };
        for node in 0..nodes {
            cluster.nodes.push(None);
            cluster.shared().add_node();
            cluster.restart(node).await;
        }
        cluster
    }

    fn shared(&self) -> MutexGuard<'_, FakeState> {
        self.shared.lock()
    }

    /// Ends a node at once: its connections break.
    pub(crate) fn kill(&mut self, node: usize) {
        if let Some(runtime) = self.nodes[node].take() {
            runtime.shutdown_background();
        }
    }

    /// Waits until the port of a killed node refuses connections; its tasks take a moment to end.
    pub(crate) async fn gone(&self, node: usize) {
        let address = self.address(node);
        let gone = tokio::time::timeout(DEADLINE, async {
            while net::connect(&address).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        assert!(gone.await.is_ok(), "{address} is still there");
    }

    /// Starts a node again, at its old address.
    pub(crate) async fn restart(&mut self, node: usize) {
        self.kill(node);
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let wanted = self.shared().addresses[node].clone();
        let (told, listens) = tokio::sync::oneshot::channel();
        let fake = Node {
            node,
            shared: self.shared.clone(),
            disk: self.disk.clone(),
        };
        runtime.spawn(async move {
            // The killed node may still be about to end.
            let listener = loop {
                match net::bind(&wanted).await {
                    Ok(listener) => break listener,
                    Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                }
            };
            told.send(()).unwrap();
            let counting = fake.clone();
            let incoming = net::incoming(listener).inspect(move |_| {
                counting.shared().connections[node] += 1;
            });
            net::server(ChannelOptions::default())
                .add_service(pb::journals_server::JournalsServer::new(fake.clone()))
                .add_service(pb::workers_server::WorkersServer::new(fake.clone()))
                .add_service(pb::checkpoints_server::CheckpointsServer::new(fake.clone()))
                .add_service(pb::cluster_server::ClusterServer::new(fake))
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        let listens = tokio::time::timeout(DEADLINE, listens).await;
        self.nodes[node] = Some(runtime);
        let address = self.address(node);
        assert!(matches!(listens, Ok(Ok(()))), "cannot listen on {address}");
    }

    pub(super) fn address(&self, node: usize) -> String {
        self.shared().addresses[node].clone()
    }

    /// A client with short timeouts that knows only these nodes at first.
    pub(crate) fn client(&self, nodes: &[usize]) -> Client {
        let mut options = ClientOptions::new(nodes.iter().map(|node| self.address(*node)));
        options.timeout = Duration::from_secs(3);
        options.attempt_timeout = Duration::from_secs(1);
        Client::new(options).unwrap()
    }

    pub(crate) fn lead(&self, node: usize) {
        self.shared().leader = node;
    }

    pub(crate) fn fault(&self, node: usize, change: impl FnOnce(&mut Faults)) {
        change(&mut self.shared().faults[node]);
    }

    /// How often the node's faults have occurred.
    pub(crate) fn fired(&self, node: usize) -> Fired {
        self.shared().fired[node].clone()
    }

    /// Waits until `condition` holds of the cluster.
    pub(crate) async fn until(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        let waited = tokio::time::timeout(DEADLINE, async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        });
        assert!(waited.await.is_ok(), "not within {DEADLINE:?}: {what}");
    }

    /// Carries out the opens that were held back, and closes the writers that no stream belongs to.
    pub(super) fn carry_out_late(&self) {
        let late = std::mem::take(&mut self.shared().late);
        assert!(!late.is_empty(), "no open was left for later");
        for open in late {
            let opened = self.apply(&open).unwrap();
            if let Outcome::JournalOpened(opened) = opened {
                let lost = vec![(opened.journal, opened.token)];
                self.apply(&Command::CloseWriters(lost)).unwrap();
            }
        }
    }

    /// The bytes of a journal, and the token of its writer.
    pub(crate) fn journal(&self, journal: &JournalRef) -> (Vec<u8>, FencingToken) {
        let shared = self.shared();
        let found = shared.state.journal(journal).unwrap();
        let bytes = found.whole(&shared.bytes);
        (bytes, found.token)
    }

    /// Whether the newest writer of a journal counts as open.
    pub(super) fn is_being_written(&self, journal: &JournalRef) -> bool {
        self.shared().state.journal(journal).unwrap().writer_open
    }

    pub(super) fn epoch(&self, worker: &WorkerRef) -> Epoch {
        self.shared().state.worker(worker).unwrap().epoch
    }

    pub(crate) fn apply(&self, command: &Command) -> Result<Outcome, Rejected> {
        self.shared().apply(command)
    }

    /// Forgets everything, like a newly formed cluster.
    pub(super) fn forget(&self) {
        self.shared().state = State::default();
    }

    /// Number of commands that were sent to a node and carried out.
    pub(super) fn carried_out(&self, node: usize) -> u32 {
        self.shared().carried_out[node]
    }

    /// Number of commands that wait for the disk.
    pub(super) fn unsynced(&self) -> u64 {
        self.shared().unsynced
    }

    /// Number of connections that were made to a node.
    pub(super) fn connections(&self, node: usize) -> u32 {
        self.shared().connections[node]
    }

    /// Number of append streams opened at a node.
    pub(crate) fn append_opens(&self, node: usize) -> u32 {
        self.shared().append_opens[node]
    }
}

/// Makes a status like those that nodes send.
fn failed(code: Code, name: &str, effect: pb::Effect, rejected: Option<&Rejected>) -> Status {
    let detail = pb::ErrorDetail {
        effect: effect.into(),
        code: name.into(),
        rejected: rejected.map(Into::into),
        leader_address: String::new(),
        cause: 0,
    };
    let message = rejected.map_or_else(|| name.to_owned(), ToString::to_string);
    let mut status = Status::new(code, message);
    wire::attach_detail(&mut status, &detail);
    status
}

fn rejected(rejected: Rejected) -> Status {
    let code = Code::FailedPrecondition;
    failed(code, "rejected", pb::Effect::None, Some(&rejected))
}

fn bad_request(_: CodecError) -> Status {
    failed(Code::InvalidArgument, "bad_request", pb::Effect::None, None)
}

#[derive(Clone)]
struct Node {
    node: usize,
    shared: Arc<Mutex<FakeState>>,
    disk: Arc<tokio::sync::Mutex<()>>,
}

impl Node {
    fn shared(&self) -> MutexGuard<'_, FakeState> {
        self.shared.lock()
    }

    /// Waits for that many syncs, behind those that others wait for.
    async fn sync(&self, syncs: u32) {
        let takes = self.shared().faults[self.node].sync * syncs;
        if !takes.is_zero() {
            self.shared().unsynced += 1;
            let disk = self.disk.lock().await;
            tokio::time::sleep(takes).await;
            drop(disk);
            self.shared().unsynced -= 1;
        }
    }

    async fn command<C: TryInto<T, Error = CodecError>, T>(
        &self,
        message: C,
        wrap: impl FnOnce(T) -> Command,
    ) -> Result<Outcome, Status> {
        let command = wrap(message.try_into().map_err(bad_request)?);
        self.sync(1).await;
        let mut shared = self.shared();
        shared.led(self.node)?;
        let (faults, fired) = shared.faults(self.node);
        if fires(&mut faults.bad_requests, &mut fired.bad_requests) {
            return Err(bad_request(CodecError::field("request", "by the test")));
        }
        let outcome = shared.apply(&command);
        shared.carried_out[self.node] += 1;
        let (faults, fired) = shared.faults(self.node);
        if fires(&mut faults.lost_answers, &mut fired.lost_answers) {
            return Err(broken());
        }
        outcome.map_err(rejected)
    }

    fn stat(&self, shared: &FakeState, journal: &Journal) -> pb::JournalStat {
        let name = shared.state.journal_ref(journal).unwrap();
        pb::JournalStat {
            first: 0,
            released: 0,
            confirmed: None,
            journal: Some(wire::journal_to_pb(&name)),
            kind: wire::kind_to_pb(journal.kind).into(),
            id: journal.id.0,
            tail: journal.tail.0,
            token: Some(wire::token_to_pb(journal.token)),
            cuts: journal.cuts,
            appending: journal.writer_open,
            restart_cut: shared
                .state
                .worker(&name.owner)
                .ok()
                .and_then(|worker| shared.state.restart_cuts(worker).get(&journal.id).copied())
                .map(|at| at.0),
            folded: journal.fold.map(Into::into),
            folding: shared.state.history(journal.id).and_then(|history| {
                let at = history.pending.as_ref()?.at.0;
                Some(pb::Folding {
                    at,
                    ..pb::Folding::default()
                })
            }),
            rewound: false,
        }
    }
}

#[tonic::async_trait]
impl pb::journals_server::Journals for Node {
    type AppendStream = Answers<pb::AppendResponse>;
    type ReadStream = Answers<pb::ReadResponse>;
    type ReadFilesStream = Answers<pb::ReadFilesResponse>;
    type ScanStream = Answers<pb::ListJournalsResponse>;

    async fn scan(
        &self,
        request: Request<pb::ListJournalsRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        Ok(self.list(request).await?.map(one_part))
    }

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (answers, stream) = mpsc::channel(16);
        let node = self.clone();
        tokio::spawn(async move {
            if let Err(status) = node.run_append(request.into_inner(), &answers).await {
                let _ = answers.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let request = request.into_inner();
        let journal = wire::journal_from_pb(request.journal).map_err(bad_request)?;
        let mut shared = self.shared();
        let faults = shared.faults[self.node].clone();
        let mut fired = shared.fired[self.node].clone();
        let applied = shared.applied_by(self.node, request.floor);
        let found = applied.state.journal(&journal).map_err(rejected)?;
        let stat = self.stat(applied, found);
        let bytes = found.whole(&applied.bytes);
        let to = request.to.unwrap_or(stat.tail);
        if to > stat.tail || request.from > to {
            return Err(failed(
                Code::InvalidArgument,
                "bad_request",
                pb::Effect::None,
                None,
            ));
        }
        let mut answers = vec![Ok(read_response::Response::Header(pb::ReadHeader {
            stat: Some(stat),
            applied_index: applied.log_index,
            stale: false,
        }))];
        let range = usize::try_from(request.from).unwrap()..usize::try_from(to).unwrap();
        let mut at = request.from;
        for (index, piece) in bytes[range].chunks(READ_BYTES).enumerate() {
            if faults.break_reads_after == Some(u32::try_from(index).unwrap()) {
                fired.broken_reads += 1;
                answers.push(Err(broken()));
                break;
            }
            fired.corrupt_reads += u32::from(faults.corrupt_reads);
            answers.push(Ok(read_response::Response::Data(pb::ReadData {
                at,
                data: Bytes::copy_from_slice(piece),
                crc32c: crc32c::crc32c(piece) ^ u32::from(faults.corrupt_reads),
            })));
            at += piece.len() as u64;
        }
        shared.fired[self.node] = fired;
        let answers = answers.into_iter().map(|answer| {
            answer.map(|response| pb::ReadResponse {
                response: Some(response),
            })
        });
        let answers = answers.collect::<Vec<_>>();
        Ok(Response::new(Box::pin(futures::stream::iter(answers))))
    }

    async fn stat(
        &self,
        request: Request<pb::StatRequest>,
    ) -> Result<Response<pb::StatResponse>, Status> {
        let keeps_base = request.metadata().contains_key(wire::metadata::BEGINNING);
        let journal = wire::journal_from_pb(request.into_inner().journal).map_err(bad_request)?;
        let mut shared = self.shared();
        if !keeps_base {
            shared.fold(&journal);
        }
        let found = shared.state.journal(&journal).map_err(rejected)?;
        Ok(Response::new(pb::StatResponse {
            stat: Some(self.stat(&shared, found)),
            applied_index: shared.log_index,
            stale: false,
        }))
    }

    async fn read_files(
        &self,
        _: Request<pb::ReadFilesRequest>,
    ) -> Result<Response<Self::ReadFilesStream>, Status> {
        Err(Status::unimplemented("only hosts of `run` call this"))
    }

    async fn list(
        &self,
        request: Request<pb::ListJournalsRequest>,
    ) -> Result<Response<pb::ListJournalsResponse>, Status> {
        let chooses_base = request.metadata().contains_key(wire::metadata::BEGINNING);
        let pb::ListJournalsRequest { job, worker, floor } = request.into_inner();
        let mut newest = self.shared();
        let shared = newest.applied_by(self.node, floor);
        let owner = if worker.is_empty() {
            None
        } else {
            let owner = WorkerRef {
                job: job.parse().unwrap(),
                worker: worker.parse().unwrap(),
            };
            Some(shared.state.worker(&owner).map_err(rejected)?.id)
        };
        let listing = pb::ListJournalsResponse {
            journals: shared
                .state
                .journals()
                .filter(|journal| journal.base_of.is_none())
                .filter(|journal| owner.is_none_or(|owner| journal.owner == owner))
                .map(|j| self.stat(shared, j))
                .collect(),
            applied_index: shared.log_index,
            stale: false,
        };

        if chooses_base && std::mem::take(&mut newest.faults[self.node].folds_after_listing) {
            newest.fired[self.node].folds_after_listing += 1;
            newest.fold_all();
        }
        Ok(Response::new(listing))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteJournal>,
    ) -> Result<Response<pb::JournalDeleted>, Status> {
        match self
            .command(request.into_inner(), Command::DeleteJournal)
            .await?
        {
            Outcome::JournalDeleted => Ok(Response::new(pb::JournalDeleted {})),
            other => panic!("{other:?}"),
        }
    }

    async fn begin_fold(
        &self,
        request: Request<pb::BeginFold>,
    ) -> Result<Response<pb::JournalFolded>, Status> {
        self.command(request.into_inner(), Command::BeginFold)
            .await?;
        Ok(Response::new(pb::JournalFolded::default()))
    }

    async fn prune(
        &self,
        request: Request<pb::PruneJournal>,
    ) -> Result<Response<pb::JournalPruned>, Status> {
        let pruned = self.command(request.into_inner(), Command::PruneJournal);
        match pruned.await? {
            Outcome::JournalPruned { needed_by } => Ok(Response::new(pb::JournalPruned {
                needed_by: needed_by.map(wire::checkpoint_id_to_pb),
            })),
            other => panic!("{other:?}"),
        }
    }

    async fn truncate(
        &self,
        request: Request<pb::Truncate>,
    ) -> Result<Response<pb::Truncated>, Status> {
        match self
            .command(request.into_inner(), Command::Truncate)
            .await?
        {
            Outcome::Truncated { tail } => Ok(Response::new(pb::Truncated { tail: tail.0 })),
            other => panic!("{other:?}"),
        }
    }
}

/// A worker for tests.
pub(crate) fn worker() -> WorkerRef {
    "job/worker".parse().unwrap()
}

/// Opens the test's worker; returns its epoch and the journal of that name.
pub(super) async fn open_worker(client: &Client, journal: &str) -> (Epoch, JournalRef) {
    let (epoch, _) = client.open_worker(&worker(), None).await.unwrap();
    (epoch, worker().journal(journal.parse().unwrap()))
}

/// The kind that most tests use.
pub(super) const RAW: JournalKind = JournalKind::Raw;
