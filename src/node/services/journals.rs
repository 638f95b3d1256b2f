//! `dos.v1.Journals`: append streams, reads, and the list of journals.

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    convert::journal_stat,
    deadline,
    lists::{List, Parts, Scope},
    propose::propose,
    reads::{self, ServedFrom},
};
use crate::{
    codec::{
        CodecError,
        ops::padding,
        wire::{journal_from_pb, kind_from_pb, outline_to_pb, token_to_pb},
    },
    domain::{
        Command, Epoch, FencingToken, JournalId, JournalRef, Offset, OffsetRange, OpenJournal,
        OpenedJournal, Outcome, Writer, journal::Part,
    },
    env::{task, time::Instant},
    node::{
        append,
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb::{self, append_request, append_response, read_response},
    storage::{StorageError, state::Chunk},
};

/// Bytes per message of a read.
const READ_BYTES: usize = 512 * 1024;
/// Small chunks are joined up to this many bytes: a message costs more than copying that much.
const JOINED_BYTES_MAX: usize = 64 * 1024;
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
    type ScanStream = Parts<pb::ListJournalsResponse>;

    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let until = Instant::now() + self.context.config.request_timeout;
        let mut input = request.into_inner();
        let active = self.context.active()?;
        let first = input.message().await?.and_then(|message| message.request);
        let Some(append_request::Request::Open(open)) = first else {
            let error = CodecError::field("request", "a stream begins by opening a journal");
            return Err(NodeError::from(error).into());
        };
        let group = active.router.group();
        let journal = journal_from_pb(open.journal.clone()).map_err(NodeError::from)?;
        let view = group.view().clone();
        let is_there = move |journal: &JournalRef| view.read().journal(journal).is_ok();
        let mut room = append::Room::new(group.peers().disks(), &journal, is_there);
        // Checked first: a client that tries again and again would fill the log with opens.
        room.check()?;
        let admission = self.context.admission.stream()?;
        let (opened, log_index) = open_journal(&active, open, until).await?;
        let (output, answers) = mpsc::channel(16);
        let context = self.context.clone();
        let writer = context.writers.enter(opened.journal, opened.token);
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
                admission,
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
        let request = request.into_inner();
        let active = self.context.active()?;
        let journal = journal_from_pb(request.journal).map_err(NodeError::from)?;
        let served = reads::reach(&active, request.floor, until).await?;
        let installs = active.router.group().view().installs();
        let (stat, range) = range_of(&active, &journal, request.from, request.to)?;
        reads::stored(&active, until).await?;
        let (output, answers) = mpsc::channel(READ_AHEAD);
        let header = pb::ReadHeader {
            stat: Some(stat.clone()),
            applied_index: served.applied_index,
            stale: served.stale,
        };
        let header = pb::ReadResponse {
            response: Some(read_response::Response::Header(header)),
        };
        let _ = output.send(Ok(header)).await;
        let context = self.context.clone();
        task::spawn(async move {
            if let Err(error) =
                send_range(&active, (&journal, &stat), installs, range, &output).await
            {
                if matches!(
                    error,
                    NodeError::Storage(_) | NodeError::DamagedJournal { .. }
                ) {
                    tracing::error!(%journal, %error, "a read met data that is damaged or cannot be read; nothing of it was served");
                    context.metrics.damaged();
                }
                let _ = output.send(Err(error.into())).await;
            }
        });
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
        let stat = journal_stat(&state, state.journal(&journal).map_err(NodeError::from)?);
        let (applied_index, stale) = (served.applied_index, served.stale);
        Ok(Response::new(pb::StatResponse {
            stat: Some(stat),
            applied_index,
            stale,
        }))
    }

    async fn outline(
        &self,
        request: Request<pb::OutlineRequest>,
    ) -> Result<Response<pb::OutlineResponse>, Status> {
        let (call, _, request) = request.into_parts();
        let journal = journal_from_pb(request.journal).map_err(NodeError::from)?;
        let (view, _) = reads::view(&self.context, &call, request.floor).await?;
        let (id, fold) = {
            let state = view.read();
            let record = state.journal(&journal).map_err(NodeError::from)?;
            (record.id, record.fold)
        };
        let writes = fold.map(|fold| view.outlines().writes(id, &fold));
        Ok(Response::new(outline_to_pb(&writes.unwrap_or_default())))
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

    async fn fold(
        &self,
        request: Request<pb::FoldJournal>,
    ) -> Result<Response<pb::JournalFolded>, Status> {
        propose!(&self.context, request, FoldJournal => JournalFolded)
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
        let list = List::new(&view, scope, move |state, worker, stats| {
            let cuts = with_cuts.then(|| state.restart_cuts(worker));
            let cuts = cuts.unwrap_or_default();
            let journals = worker.journals.values();
            stats.extend(journals.filter_map(|id| {
                Some(pb::JournalStat {
                    restart_cut: cuts.get(id).map(|at| at.0),
                    ..journal_stat(state, state.journal_by_id(*id)?)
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
    let proposed = active
        .router
        .propose(Command::OpenJournal(open), until)
        .await?;
    match proposed.answer? {
        Outcome::JournalOpened(opened) => Ok((opened, proposed.log_index)),
        other => Err(NodeError::LeaderLost {
            why: format!("an answer to another command: {other:?}"),
        }),
    }
}

fn range_of(
    active: &ActiveNode,
    journal: &JournalRef,
    from: u64,
    to: Option<u64>,
) -> Result<(pb::JournalStat, OffsetRange), NodeError> {
    let state = active.router.group().view().read();
    let record = state.journal(journal)?;
    let tail = record.tail.0;
    let to = to.unwrap_or(tail);
    if from > to || to > tail {
        return Err(NodeError::OutOfRange {
            journal: journal.to_string(),
            from,
            to,
            tail,
        });
    }
    Ok((
        journal_stat(&state, record),
        OffsetRange {
            from: Offset(from),
            to: Offset(to),
        },
    ))
}

/// Sends the range in parts. A slow reader delays only itself.
async fn send_range(
    active: &ActiveNode,
    (journal, stat): (&JournalRef, &pb::JournalStat),
    installs: u64,
    range: OffsetRange,
    output: &mpsc::Sender<Result<pb::ReadResponse, Status>>,
) -> Result<(), NodeError> {
    let view = active.router.group().view();
    let id = JournalId(stat.id);
    let mut from = range.from;
    while from < range.to {
        // Wait for room first, so that no bytes are kept in memory for a reader that is slow.
        let Ok(_) = output.reserve().await else {
            return Ok(());
        };
        let rest = OffsetRange { from, to: range.to };
        let cut = || NodeError::CutMeanwhile {
            journal: journal.to_string(),
        };
        let part = {
            let state = view.read();
            state.journal_by_id(id).ok_or_else(cut)?.part(rest)
        };
        let chunks = match part {
            Part::Stored(holder, part) => {
                let store = view.store().clone();
                task::blocking(move || store.read(holder, part, READ_BYTES)).await
            }
            Part::Padding(gap, part) => Ok(vec![pad(gap, part)]),
        };
        // These bytes belong to the journal as it was announced only if it was not cut or folded since, and no snapshot has replaced
        // the state.
        let is_the_same = {
            let state = view.read();
            let now = state.journal_by_id(id);
            now.is_some_and(|now| stat.goes_on(&journal_stat(&state, now), from.0))
        };
        if !is_the_same || view.installs() != installs || !installs.is_multiple_of(2) {
            return Err(cut());
        }
        let chunks = chunks.map_err(|source| match source {
            StorageError::JournalDamaged { journal: id, .. } => {
                view.store().found_damaged(id);
                NodeError::DamagedJournal {
                    journal: journal.to_string(),
                    source,
                }
            }
            other => other.into(),
        })?;
        for chunk in join_small(chunks) {
            let crc32c = crc32c::crc32c(&chunk.data);
            from = chunk.at.advance(chunk.data.len()).unwrap_or(range.to);
            let data = pb::ReadData {
                at: chunk.at.0,
                data: chunk.data,
                crc32c,
            };
            let message = pb::ReadResponse {
                response: Some(read_response::Response::Data(data)),
            };
            if output.send(Ok(message)).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// The first part of a range in the padding of a folded journal.
fn pad(gap: OffsetRange, mut part: OffsetRange) -> Chunk {
    part.to = part
        .to
        .min(part.from.advance(READ_BYTES).unwrap_or(part.to));
    Chunk {
        at: part.from,
        data: padding(gap, part),
    }
}

/// Joins small chunks; each chunk begins where the one before it ends.
fn join_small(chunks: Vec<Chunk>) -> impl Iterator<Item = Chunk> {
    let mut rest = chunks.into_iter().peekable();
    std::iter::from_fn(move || {
        let first = rest.next()?;
        let fits = |bytes: usize, next: &Chunk| bytes + next.data.len() <= JOINED_BYTES_MAX;
        if !rest.peek().is_some_and(|next| fits(first.data.len(), next)) {
            return Some(first);
        }
        let mut data = BytesMut::with_capacity(JOINED_BYTES_MAX);
        data.extend_from_slice(&first.data);
        while let Some(next) = rest.next_if(|next| fits(data.len(), next)) {
            data.extend_from_slice(&next.data);
        }
        let data = data.freeze();
        Some(Chunk { at: first.at, data })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_chunks_are_sent_together_and_large_ones_as_they_are() {
        let lengths = [10, 20, 65_000, 600, 70_000, 5, 65_531, 1];
        let (mut chunks, mut at) = (Vec::new(), Offset(7));
        for (nth, bytes) in lengths.into_iter().enumerate() {
            let data = vec![u8::try_from(nth).unwrap(); bytes].into();
            chunks.push(Chunk { at, data });
            at = at.advance(bytes).unwrap();
        }
        let whole: Vec<_> = chunks
            .iter()
            .flat_map(|chunk| chunk.data.to_vec())
            .collect();
        let joined: Vec<_> = join_small(chunks).collect();
        let found: Vec<_> = joined.iter().map(|chunk| chunk.data.len()).collect();
        assert_eq!(found, [65_030, 600, 70_000, 65_536, 1]);
        let mut next = Offset(7);
        for chunk in &joined {
            assert_eq!(chunk.at, next);
            next = next.advance(chunk.data.len()).unwrap();
        }
        let bytes: Vec<_> = joined
            .iter()
            .flat_map(|chunk| chunk.data.to_vec())
            .collect();
        assert!(bytes == whole);
    }
}
