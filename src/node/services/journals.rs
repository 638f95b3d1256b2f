//! `dos.v1.Journals`: append streams, reads, and the list of journals.

use std::{sync::Arc, time::Duration};

use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    convert::view_stat,
    deadline,
    journal_reads::{Wanted, send_range},
    lists::{List, Parts, Scope},
    propose::{propose, refuse_harm},
    reads::{self, ServedFrom},
};
use crate::{
    codec::{
        CodecError,
        wire::{journal_from_pb, kind_from_pb, metadata, token_to_pb},
    },
    domain::{Epoch, FencingToken, JournalId, JournalRef, Offset, Writer},
    env::{task, time::Instant, tls::Peer},
    node::{
        append,
        context::{ActiveNode, NodeContext},
        history::files::FilesRead,
        status::NodeError,
    },
    pb::{self, append_request, append_response, read_response},
    raft::Group,
    rules::{Command, OpenJournal, OpenedJournal, Outcome, State},
};

/// How long a stream that ends waits until its end is recorded.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// Messages of a read that wait for a slow reader.
const READ_AHEAD: usize = 4;

type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// The service.
#[derive(Debug)]
pub(super) struct Journals {
    context: Arc<NodeContext>,
}

impl Journals {
    pub(super) fn new(context: Arc<NodeContext>) -> Self {
        Self { context }
    }
}

#[tonic::async_trait]
impl pb::journals_server::Journals for Journals {
    type AppendStream = Stream<pb::AppendResponse>;
    type ReadStream = Stream<pb::ReadResponse>;
    type ReadFilesStream = Stream<pb::ReadFilesResponse>;
    type ScanStream = Parts<pb::ListJournalsResponse>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let until = Instant::now() + self.context.config.request_timeout;
        let offset = |key| metadata::get(request.metadata(), key).map_err(NodeError::from);
        let makes_room = (
            offset(metadata::MAKES_ROOM)?,
            offset(metadata::REPLACES_FILES)?,
        );
        let peer = request.extensions().get::<Arc<Peer>>();
        let traffic = peer.map(|it| it.traffic.clone()).unwrap_or_default();
        let peer = peer.filter(|_| request.metadata().contains_key(metadata::FOLLOWS_LEADER));
        let host = peer.and_then(|it| Some(it.address?.ip()));
        let mut input = request.into_inner();
        let active = self.context.active()?;
        let first = input.message().await?.and_then(|message| message.request);
        let Some(append_request::Request::Open(open)) = first else {
            let error = CodecError::field(
                "request",
                "the first message of an append stream must open a journal",
            );
            return Err(NodeError::from(error).into());
        };
        let journal = journal_from_pb(open.journal.clone()).map_err(NodeError::from)?;
        // Checked first: a client that tries again and again would fill the log with opens.
        let room = check_room(&active, journal, makes_room)?;
        let admission = self.context.admission.stream()?;
        let (opened, log_index) = open_journal(&active, open, until).await?;
        let (output, answers) = mpsc::channel(16);
        let context = self.context.clone();
        let writer = context.writers.enter(opened.journal, opened.token, traffic);
        let _ = output
            .send(Ok(self.opened(&active, &opened, log_index)))
            .await;
        task::spawn(async move {
            context.metrics.streams(1);
            let stopping = context.stopping.subscribe();
            let ended = (opened.journal, opened.token);
            let in_order = append::serve(
                (opened, log_index, writer),
                room,
                active.queue.clone(),
                (admission, context.origins.of(host)),
                input,
                &output,
                stopping,
            )
            .await;
            if in_order {
                close(&active, ended).await;
            }
            context.metrics.streams(-1);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn read(
        &self,
        request: Request<pb::ReadRequest>,
    ) -> Result<Response<Self::ReadStream>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let (call, _, request) = request.into_parts();
        let active = self.context.active()?;
        let journal = journal_from_pb(request.journal).map_err(NodeError::from)?;
        let wanted = Wanted::of(&call, request.floor)?;
        let served = reads::reach(&active, request.floor, until).await?;
        let installs = active.router.group().view().installs();
        let now = self.context.now();
        let (view, stat, range, applied_index, yields) = {
            let state = active.router.group().view().read();
            let (view, range) = wanted.range(&state, &journal, (request.from, request.to))?;
            let stat = view_stat(&state, &view);
            // Taken under the lock: a reader expects this base of any member with this index.
            let applied_index = active.router.group().view().applied_index();
            let yields = wanted.yields(&state, &view.journal, range, now);
            (view.journal, stat, range, applied_index, yields)
        };
        let reading = self.context.readers.enter(&view);
        // Restores read the disk, so that a restore test finds corruption.
        let is_tailing =
            request.to.is_none() && wanted.is_of_standby() && range.from >= view.own_from();
        let recent = active.router.group().view().recent();
        let is_cached =
            is_tailing && (range.from == range.to || !recent.read(view.id, range, 1).is_empty());
        if !is_cached {
            reads::stored(&active, until).await?;
        }

        let (output, answers) = mpsc::channel(READ_AHEAD);
        let header = pb::ReadHeader {
            stat: Some(stat.clone()),
            applied_index,
            stale: served.stale,
        };
        let header = pb::ReadResponse {
            response: Some(read_response::Response::Header(header)),
        };
        let _ = output.send(Ok(header)).await;
        task::spawn(async move {
            let sent = send_range(
                &active,
                (&journal, &stat),
                (&view, installs),
                (range, is_cached, yields),
                &output,
            )
            .await;
            drop(reading);
            if let Err(error) = sent {
                if matches!(
                    error,
                    NodeError::Storage(_) | NodeError::DamagedJournal { .. }
                ) {
                    tracing::error!(%journal, %error, "a read found corrupt or unreadable data; none of it was served");
                }
                let _ = output.send(Err(error.into())).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn read_files(
        &self,
        request: Request<pb::ReadFilesRequest>,
    ) -> Result<Response<Self::ReadFilesStream>, Status> {
        let until = deadline(request.metadata(), self.context.config.request_timeout);
        let active = self.context.active()?;
        reads::reach(&active, None, until).await?;
        let (output, answers) = mpsc::channel(READ_AHEAD);
        let read = FilesRead::accept(self.context.clone(), active, request.into_inner(), output)?;
        task::spawn(read.run());
        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }

    async fn stat(
        &self,
        request: Request<pb::StatRequest>,
    ) -> Result<Response<pb::StatResponse>, Status> {
        let (call, _, request) = request.into_parts();
        let journal = journal_from_pb(request.journal).map_err(NodeError::from)?;
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let state = view.read();
        let (applied_index, stale) = (view.applied_index(), served.stale);
        let wanted = Wanted::of(&call, request.floor)?;
        let view = wanted.view(&state, state.journal(&journal).map_err(NodeError::from)?);
        if wanted.named.is_some() {
            drop(self.context.readers.enter(&view.journal));
        }
        let stat = view_stat(&state, &view);
        Ok(Response::new(pb::StatResponse {
            stat: Some(stat),
            applied_index,
            stale,
        }))
    }

    async fn list(
        &self,
        request: Request<pb::ListJournalsRequest>,
    ) -> Result<Response<pb::ListJournalsResponse>, Status> {
        let (list, served) = self.listed(request).await?;
        Ok(Response::new(list_answer(list.whole().await?, served)))
    }

    async fn scan(
        &self,
        request: Request<pb::ListJournalsRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let (list, served) = self.listed(request).await?;
        let parts = list.parts(move |part| list_answer(part, served));
        Ok(Response::new(parts))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteJournal>,
    ) -> Result<Response<pb::JournalDeleted>, Status> {
        propose!(&self.context, request, DeleteJournal => JournalDeleted)
    }

    async fn begin_fold(
        &self,
        request: Request<pb::BeginFold>,
    ) -> Result<Response<pb::JournalFolded>, Status> {
        propose!(&self.context, request, BeginFold => JournalFolded)
    }

    async fn prune(
        &self,
        request: Request<pb::PruneJournal>,
    ) -> Result<Response<pb::JournalPruned>, Status> {
        propose!(&self.context, request, PruneJournal => JournalPruned)
    }

    async fn truncate(
        &self,
        request: Request<pb::Truncate>,
    ) -> Result<Response<pb::Truncated>, Status> {
        propose!(&self.context, request, Truncate => Truncated)
    }
}

fn list_answer(journals: Vec<pb::JournalStat>, served: ServedFrom) -> pb::ListJournalsResponse {
    pb::ListJournalsResponse {
        journals,
        applied_index: served.applied_index,
        stale: served.stale,
    }
}

impl Journals {
    /// The list that a request asks for, and where it is served from.
    async fn listed(
        &self,
        request: Request<pb::ListJournalsRequest>,
    ) -> Result<(List<pb::JournalStat>, ServedFrom), Status> {
        let (call, caller, request) = request.into_parts();
        let (view, served) = reads::view(&self.context, &call, request.floor).await?;
        let scope = Scope::of(&caller, &view.read(), &request.job, &request.worker)?;
        let with_cuts = scope.is_one_worker();
        let wanted = Wanted::of(&call, request.floor)?;
        let list = List::new(&view, scope, move |state, worker, stats| {
            let cuts = with_cuts.then(|| state.restart_cuts(worker));
            let cuts = cuts.unwrap_or_default();
            let journals = worker.journals.values();
            stats.extend(journals.filter_map(|id| {
                Some(pb::JournalStat {
                    restart_cut: cuts.get(id).map(|at| at.0),
                    ..view_stat(state, &wanted.view(state, state.journal_by_id(*id)?))
                })
            }));
            true
        });
        Ok((list, served))
    }

    fn opened(
        &self,
        active: &ActiveNode,
        opened: &OpenedJournal,
        log_index: u64,
    ) -> pb::AppendResponse {
        let leader = active
            .router
            .leader()
            .filter(|leader| *leader != active.router.me());
        let address =
            leader.and_then(|leader| active.router.group().peers().client_address(leader));
        let opened = pb::AppendOpened {
            journal: opened.journal.0,
            token: Some(token_to_pb(opened.token)),
            tail: opened.tail.0,
            leader_address: address.unwrap_or_default(),
            log_index,
        };
        pb::AppendResponse {
            response: Some(append_response::Response::Opened(opened)),
        }
    }
}

/// Asks the present state about a journal at each call.
fn asking<T>(
    group: &Group,
    name: &JournalRef,
    question: fn(&State, &JournalRef) -> T,
) -> impl Fn() -> T + use<T> {
    let view = group.view().clone();
    let name = name.clone();
    move || question(&view.read(), &name)
}

/// Refuses a stream whose appends the disks or its job have no room for.
fn check_room(
    active: &ActiveNode,
    name: JournalRef,
    (makes_room_until, replaces_files_until): (Option<Offset>, Option<Offset>),
) -> Result<append::Room, NodeError> {
    let group = active.router.group();
    let (tail, is_of_run) = {
        let state = group.view().read();
        active.budgets.include(&state, &name.owner.job);
        let worker = state.worker(&name.owner);
        (
            state.journal(&name).map_or(Offset::ZERO, |it| it.tail),
            worker.is_ok_and(crate::rules::Worker::is_program),
        )
    };
    let mut room = append::Room::new(
        group.peers().disks(),
        asking(group, &name, append::bytes_awaiting),
    );
    if is_of_run {
        room.slow_down_by(asking(group, &name, append::slowdown));
    }
    if let Some(until) = makes_room_until {
        room.makes_room(tail, until);
    }
    room.replaces_files_until = replaces_files_until.unwrap_or_default();
    room.charge_to(active.budgets.clone(), name.owner.job);
    room.check(tail)?;
    room.charge(tail, 0)?;
    Ok(room)
}

/// Records that a writer has ended, before its client learns of the stream's end: whoever looks then finds the journal free.
async fn close(active: &ActiveNode, writer: (JournalId, FencingToken)) {
    let close = Command::CloseWriters(vec![writer]);
    let until = Instant::now() + CLOSE_WITHIN;
    if let Err(error) = active.router.propose(close, until).await {
        tracing::debug!(%error, "a writer that ended is closed later, as a lost one");
    }
}

/// Opens a journal; also returns the log index at which it was opened.
async fn open_journal(
    active: &ActiveNode,
    open: pb::OpenAppend,
    until: Instant,
) -> Result<(OpenedJournal, u64), NodeError> {
    let open = OpenJournal {
        journal: journal_from_pb(open.journal)?,
        kind: kind_from_pb(open.kind)?,
        epoch: Epoch(open.epoch),
        expected: open.expected_offset.map(Offset),
        expected_writer: open.over.map(Writer),
        open_id: open.opener,
    };
    let command = Command::OpenJournal(open);
    refuse_harm(active, &command)?;
    let proposed = active.router.propose(command, until).await?;
    match proposed.answer? {
        Outcome::JournalOpened(opened) => Ok((opened, proposed.log_index)),
        other => Err(NodeError::LeaderLost {
            why: format!("the leader's response does not match the request: {other:?}"),
        }),
    }
}
