//! Serves `Journals/ReadFiles` from this member's store.

use std::{pin::pin, sync::Arc};

use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

use super::{
    Keeper,
    fold::Fold,
    readers::Reading,
    source::{Stop, Stored},
};
use crate::{
    codec::wire::journal_from_pb,
    domain::{
        JournalKind, JournalRef, Offset, OffsetRange,
        limits::{RANGES_MAX, SCRUB_BYTES_PER_SECOND},
    },
    env::time::{self, Duration, Instant},
    node::{
        context::{ActiveNode, NodeContext},
        status::NodeError,
    },
    pb::{self, FilePart, FileParts, ReadFilesRequest, ReadFilesResponse, file_part::Content},
    rules::{
        Journal, State,
        fold::{Bounds, Excerpt, Extract, Sought, Source, Walk, Writes},
        history::Shared,
    },
    storage::StorageError,
};

/// A message ends with the part that makes it so long.
const MESSAGE_BYTES: usize = 256 << 10;
/// A host takes a server that is silent for long for dead.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// A host that takes no message for so long loses its turn.
const TAKEN_WITHIN: Duration = Duration::from_secs(120);
/// Most memory for the indexes that one read of all files makes. Only volumes are indexed in advance.
const INDEX_BYTES_MAX: u64 = 64 << 20;

type Output = mpsc::Sender<Result<ReadFilesResponse, Status>>;

/// Bounds the memory of all reads. Hashes and records may read a whole volume, so they have turns of their own, and no rewind waits for them.
/// So do the resumes of jobs.
#[derive(Debug)]
pub(in crate::node) struct ReadPermits {
    long: Semaphore,
    data: Semaphore,
    all: Semaphore,
    /// A scrub may take hours, so no other waits in line behind it.
    scrubs: Semaphore,
    /// These calls have a turn, or wait for one.
    calls: Arc<Semaphore>,
}

impl Default for ReadPermits {
    fn default() -> Self {
        Self {
            long: Semaphore::new(2),
            data: Semaphore::new(4),
            all: Semaphore::new(4),
            scrubs: Semaphore::new(2),
            calls: Semaphore::new(64).into(),
        }
    }
}

/// One call that was accepted.
#[derive(Debug)]
pub(in crate::node) struct FilesRead {
    keeper: Keeper,
    name: JournalRef,
    request: ReadFilesRequest,
    /// The journal with the bases that lead to `position` and to `since`.
    new: Journal,
    old: Option<Journal>,
    _readings: Vec<Reading>,
    _call: OwnedSemaphorePermit,
    output: Output,
    sent_at: Instant,
    left_bytes: u64,
}

enum Work {
    Parts(Box<Extract>),
    Records(Box<Excerpt>),
}

impl Work {
    fn step(&mut self, stored: &mut Stored) -> Result<Option<Vec<FilePart>>, Stop> {
        match self {
            Self::Parts(it) => it.step(stored),
            Self::Records(it) => it.step(stored),
        }
    }
}

fn data_bytes(part: &FilePart) -> u64 {
    match &part.content {
        Some(Content::Data(data)) => data.len() as u64,
        _ => 0,
    }
}

/// How long a scrub rests after it has read these parts.
fn scrub_rest(parts: &[FilePart]) -> Duration {
    let read_bytes = |part: &FilePart| match &part.content {
        Some(Content::Hash(hash)) => hash.length.into(),
        _ => data_bytes(part),
    };
    let bytes: u64 = parts.iter().map(read_bytes).sum();
    Duration::from_micros(bytes * 1_000_000 / SCRUB_BYTES_PER_SECOND)
}

/// Why a read ends early.
enum End {
    TooManyReaders,
    /// The host has gone, or does not read.
    Abandoned,
    Refused(&'static str),
    NoRewind(String),
    Stopped(Stop),
}

impl<T: Into<Stop>> From<T> for End {
    fn from(stop: T) -> Self {
        Self::Stopped(stop.into())
    }
}

impl FilesRead {
    /// This member must have applied all that the caller has seen.
    pub(in crate::node) fn accept(
        context: Arc<NodeContext>,
        active: Arc<ActiveNode>,
        mut request: ReadFilesRequest,
        output: Output,
    ) -> Result<Self, NodeError> {
        let keeper = Keeper::new(context, active);
        let name = journal_from_pb(request.journal.clone())?;
        if let Some(since) = request.ranges_since
            && request.since.replace(since).is_some()
        {
            return Err(refusal(
                &name,
                "the request must not set both `since` and `ranges_since`",
            ));
        }

        let (new, old) = views(&keeper.view().read(), &name, &request)?;
        let call = keeper.context.file_reads.calls.clone().try_acquire_owned();
        let views = old.iter().chain([&new]);
        Ok(Self {
            _call: call.map_err(|_| too_many_readers(&name))?,
            _readings: views.map(|it| keeper.context.readers.enter(it)).collect(),
            keeper,
            name,
            request,
            new,
            old,
            output,
            sent_at: Instant::now(),
            left_bytes: 0,
        })
    }

    pub(in crate::node) async fn run(mut self) {
        let sent = match self.request.checks_rewind {
            true => self.check_rewind().await,
            false => Box::pin(self.send_all()).await,
        };
        self.end(sent).await;
    }

    /// Sends no files, and only tells whether a rewind to them would be refused.
    async fn check_rewind(&mut self) -> Result<(), End> {
        let position = Offset(self.request.position);
        let (keeper, view) = (self.keeper.clone(), self.new.clone());
        let check = async move {
            let _turn = keeper.context.file_reads.long.acquire().await;
            Fold::dry_rewind(keeper.clone(), view, position).await
        };

        self.keep_alive(Box::pin(check))
            .await?
            .map_err(End::NoRewind)?;
        self.send(Vec::new(), Some(position)).await
    }

    /// Sends signs of life during some work.
    async fn keep_alive<T>(&mut self, work: impl Future<Output = T>) -> Result<T, End> {
        let mut work = pin!(work);
        loop {
            match time::timeout(SILENCE_MAX, &mut work).await {
                Ok(done) => return Ok(done),
                Err(_) => self.send(Vec::new(), None).await?,
            }
        }
    }

    async fn end(self, sent: Result<(), End>) {
        let journal = self.name.to_string();
        let error = match sent {
            Err(End::NoRewind(why)) => NodeError::Refused(why),
            Ok(()) | Err(End::Abandoned) => return,
            Err(End::TooManyReaders) => too_many_readers(&self.name),
            Err(End::Refused(why)) => refusal(&self.name, why),
            Err(End::Stopped(Stop::Changed)) => NodeError::CutMeanwhile { journal },
            Err(End::Stopped(Stop::Unfoldable(why))) => refusal(&self.name, &why.to_string()),
            Err(End::Stopped(Stop::Unreadable(source))) => {
                tracing::error!(%journal, error = %source, "a read found corrupt or unreadable data; none of it was served");
                match source {
                    StorageError::JournalDamaged { .. } => {
                        NodeError::DamagedJournal { journal, source }
                    }
                    other => other.into(),
                }
            }
        };
        // A host that has gone needs no reason.
        let _ = time::timeout(TAKEN_WITHIN, self.output.send(Err(error.into()))).await;
    }

    async fn send_all(&mut self) -> Result<(), End> {
        let context = self.keeper.context.clone();
        let permits = &context.file_reads;
        let turns = match &self.request {
            it if it.hashes || !it.records_of.is_empty() => &permits.long,
            it if it.all => &permits.all,
            _ => &permits.data,
        };
        let _turn = match self.request.is_scrub {
            true => permits.scrubs.try_acquire().ok(),
            false => self.keep_alive(turns.acquire()).await?.ok(),
        }
        .ok_or(End::TooManyReaders)?;

        let (mut work, position) = self.begin().await?;
        loop {
            let parts;
            (work, parts) = self
                .keeper
                .read_beside(&self.new, self.old.as_ref(), work, Work::step)
                .await;
            let Some(parts) = parts? else {
                return self.send(Vec::new(), Some(position)).await;
            };
            if self.request.is_scrub {
                time::sleep(scrub_rest(&parts)).await;
            }

            let later_bytes = match &work {
                Work::Parts(it) => it.left_bytes(),
                Work::Records(_) => 0,
            };
            self.left_bytes = later_bytes + parts.iter().map(data_bytes).sum::<u64>();
            let mut message = Vec::new();
            let mut bytes = 0;
            for part in parts {
                bytes += part.encoded_len();
                self.left_bytes -= data_bytes(&part);
                message.push(part);
                if bytes >= MESSAGE_BYTES {
                    self.send(std::mem::take(&mut message), None).await?;
                    bytes = 0;
                }
            }
            self.send(message, None).await?;
        }
    }

    /// Finds the pieces of both positions, and where the last whole record before the newer one ends.
    async fn begin(&mut self) -> Result<(Work, Offset), End> {
        self.keeper.view().stored().await?;
        let new = self.walk(self.new.clone(), self.request.position).await?;
        let old = match self.old.clone().zip(self.request.since) {
            Some((view, since)) => Some(self.walk(view, since).await?),
            None => None,
        };
        if old
            .as_ref()
            .is_some_and(|it| Some(it.end().0) != self.request.since)
        {
            return Err(End::Refused(
                "the requested offset `since` is not at the end of a record",
            ));
        }
        // The walks may have passed indexes that were added meanwhile.
        self.keeper.view().stored().await?;
        if !self.request.records_of.is_empty() {
            let excerpt = Excerpt::new(&new, self.request.records_of.clone(), self.writes());
            return Ok((Work::Records(excerpt.into()), new.end()));
        }
        if old.iter().chain([&new]).any(|it| it.open_group().is_some()) {
            return Err(End::Refused(
                "a host is replacing all of the worker's files",
            ));
        }
        let bounds = Bounds::of_extract(self.keeper.context.memory.file_read);
        let extract = Extract::new(&self.request, &new, old.as_deref(), bounds);
        Ok((Work::Parts(extract.into()), new.end()))
    }

    fn writes(&self) -> Option<Writes> {
        let sought = Sought::new(self.request.writes_of.as_ref()?.name.clone());
        let from = Offset(self.request.since.unwrap_or_default());
        let state = self.keeper.view().read();
        let marks = state.history(self.new.id).map(|it| it.marks.clone());
        Some(Writes::new(sought, from, marks.unwrap_or_default()))
    }

    /// Unlike the leader's walks, this one replicates no index, and does not yield to commits.
    async fn walk(&mut self, view: Journal, to: u64) -> Result<Box<Walk>, End> {
        let mut walk = self.keeper.begin_walk(&view, Vec::new());
        // The leader keeps only volumes indexed.
        let is_bounded = self.request.all || !self.keeper.view().read().is_volume(&view);
        while let Some(range) = self.wanted(&view, &mut walk, Offset(to))? {
            let pushed;
            (walk, pushed) = self
                .keeper
                .read(&view, walk, move |walk, stored| {
                    Ok(walk.push(stored.records(range)?)?)
                })
                .await;
            pushed?;
            if is_bounded && walk.memory_bytes() > INDEX_BYTES_MAX {
                return Err(End::Refused(
                    "too much of the journal has not been indexed yet",
                ));
            }
            self.send(Vec::new(), None).await?;
        }
        Ok(walk)
    }

    /// What a walk must read next. A journal that was never folded has no history.
    fn wanted(
        &self,
        view: &Journal,
        walk: &mut Walk,
        to: Offset,
    ) -> Result<Option<OffsetRange>, End> {
        let (state, nothing) = (self.keeper.view().read(), Shared::default());
        let shared = state.history(view.id).map_or(&nothing, |it| &it.shared);
        Ok(walk.wanted(shared, to)?)
    }

    /// Leaves out an empty message, unless the host needs a sign of life.
    async fn send(&mut self, parts: Vec<FilePart>, position: Option<Offset>) -> Result<(), End> {
        if parts.is_empty() && position.is_none() && self.sent_at.elapsed() < SILENCE_MAX {
            return Ok(());
        }
        let parts = FileParts {
            parts,
            left_bytes: self.left_bytes,
        }
        .encode_to_vec();
        let message = ReadFilesResponse {
            crc32c: crc32c::crc32c(&parts),
            parts: parts.into(),
            position: position.map(|it| it.0),
        };
        let sent = time::timeout(TAKEN_WITHIN, self.output.send(Ok(message))).await;
        self.sent_at = Instant::now();
        sent.ok().and_then(Result::ok).ok_or(End::Abandoned)
    }
}

/// The journal with the bases that lead to a request's `position` and to its `since`.
fn views(
    state: &State,
    name: &JournalRef,
    request: &ReadFilesRequest,
) -> Result<(Journal, Option<Journal>), NodeError> {
    let journal = state.journal(name)?;
    let history = state
        .history(journal.id)
        .filter(|_| state.is_volume(journal));
    let is_plain = (request.all || !request.ranges.is_empty())
        && request.since.or(request.ranges_since).is_none()
        && request.records_of.is_empty()
        && !request.checks_rewind;
    if history.is_none() && !(is_plain && journal.kind == JournalKind::Ops) {
        return Err(refusal(
            name,
            "the journal's worker does not use `dos-cluster run`",
        ));
    }
    if request.ranges.len() > RANGES_MAX {
        return Err(refusal(
            name,
            &format!("the request has more than the limit of {RANGES_MAX} ranges"),
        ));
    }
    if (journal.id.0, journal.end_cuts()) != (request.id, request.end_cuts) {
        return Err(refusal(
            name,
            "the journal was truncated or rewound after the read began",
        ));
    }
    let view = |base, at| {
        let view = state.view(journal, Offset(base)).journal;
        // A whole state is before all kept records.
        let is_kept = (view.own_from()..=view.tail).contains(&Offset(at));
        let gone = || {
            refusal(
                name,
                &format!("offset {at} is outside the history that the cluster keeps"),
            )
        };
        is_kept.then_some(view).ok_or_else(gone)
    };
    let position = request.position;
    match request.since {
        None => Ok((view(position, position)?, None)),
        Some(since) if history.is_some_and(|it| Offset(since) < it.kept_from(journal)) => {
            Err(refusal(
                name,
                &format!("the history at offset {since} is no longer kept"),
            ))
        }
        Some(since) if request.records_of.is_empty() => {
            Ok((view(position, position)?, Some(view(since, since)?)))
        }
        Some(since) => Ok((view(since, position)?, None)),
    }
}

fn too_many_readers(journal: &JournalRef) -> NodeError {
    let why = refusal(journal, "too many hosts are waiting").to_string();
    NodeError::RefusedFor(pb::RefusalCause::TooManyReaders, why)
}

fn refusal(journal: &JournalRef, why: &str) -> NodeError {
    NodeError::Refused(format!(
        "the files of journal {journal} cannot be read: {why}"
    ))
}
