//! Append streams: one writer of one journal, which survives the loss of nodes.
//!
//! Bytes are kept until they are durable, within a bounded window. When the session is lost, the stream is opened again, at the
//! leader if it can be found, and all bytes after the tail that the cluster answers are sent again. That tail is exact, so
//! nothing is lost or duplicated. The stream ends for good if the tail cannot be this writer's own, or somebody else has opened
//! the journal.

mod driver;
mod session;
mod window;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{Semaphore, mpsc, watch};

use super::{Client, ClientError, gathering::Gathering, retry::Backoff};
use crate::{
    domain::{Epoch, JournalKind, JournalRef, Offset, Writer},
    env::{
        rng,
        task::{self, AbortHandle},
    },
};
use driver::Driver;

/// Longest message that a stream sends: a server may have to hold one for each of its streams.
const PIECE_BYTES_MAX: usize = 128 << 10;

/// Options of an [`AppendStream`].
#[derive(Debug, Clone)]
pub struct AppendOptions {
    /// Most bytes that are kept until they are durable; when the window is full, [`AppendStream::append`] waits. Values below 64
    /// KiB or above 1 GiB are adjusted.
    pub window_bytes: usize,
    /// How long the stream may go without progress before it fails; `None`: any time. The first open always has the client's
    /// timeout.
    pub give_up_after: Option<Duration>,
    /// Replace only this writer: the newest one that the caller has seen, or 0 for a journal that does not exist yet. Refused
    /// with `OpenedMeanwhile` if another writer was opened since. Applies to the first open only.
    pub over: Option<Writer>,
}

impl AppendOptions {
    /// The defaults: a window of 8 MiB, and the client's timeout to give up.
    #[must_use]
    pub fn of(client: &Client) -> Self {
        Self {
            window_bytes: 8 << 20,
            give_up_after: Some(client.options().timeout),
            over: None,
        }
    }

    fn window(&self) -> usize {
        self.window_bytes.clamp(64 << 10, 1 << 30)
    }
}

/// Progress of an append stream. Offsets are those of the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AppendProgress {
    /// The leader has received everything before this offset. This is a hint; only `durable` is a promise. It grows as long as
    /// the stream stays open at one node. When that node is lost it falls back to `durable`, because bytes that only the lost
    /// leader had are sent again. Always between `durable` and the end of the bytes sent.
    pub written: Offset,
    /// Everything before this offset is fsynced by a majority.
    pub durable: Offset,
    /// Any member that has applied this log index serves everything before `durable`.
    pub log_index: u64,
}

/// What an append stream is doing.
#[derive(Debug, Clone)]
pub enum AppendPhase {
    /// It is being opened for the first time.
    Opening,
    /// It is open at a node.
    Streaming {
        /// The node's client address.
        address: String,
    },
    /// Its session was lost, and it is being opened again.
    Reconnecting {
        /// Attempts since the session was lost.
        attempts: u64,
        /// Why the last one failed.
        reason: String,
    },
    /// It was closed in order: everything is durable.
    Closed,
    /// It has failed for good.
    Failed(ClientError),
}

/// The offsets up to which a stream's bytes free space in the end. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct MakesRoom(Arc<[AtomicU64; 2]>);

impl MakesRoom {
    pub(in crate::client) fn until(&self) -> Offset {
        Offset(self.0[0].load(Ordering::Relaxed))
    }

    /// The bytes up to here lead to the removal of files, so a full cluster takes them.
    pub(crate) fn extend(&self, until: Offset) {
        self.0[0].fetch_max(until.0, Ordering::Relaxed);
    }

    pub(super) fn replaces_until(&self) -> Offset {
        Offset(self.0[1].load(Ordering::Relaxed))
    }

    /// The bytes up to here replace all of the worker's files, so the job's limit lets them pass.
    pub(in crate::client) fn replace_files(&self, until: Offset) {
        self.0[1].fetch_max(until.0, Ordering::Relaxed);
    }
}

/// The stream's state, as its task publishes it.
#[derive(Debug, Clone)]
struct StreamState {
    progress: AppendProgress,
    phase: AppendPhase,
    /// The tail at which the first successful session began.
    opened: Option<Offset>,
    /// The writer of the last open that was answered.
    writer: Option<Writer>,
    /// Whether the cluster takes no new data, as far as the stream knows.
    is_full: bool,
    /// Whether that is why the stream has no session at the moment.
    is_refused: bool,
}

/// A writer of one journal. If it is dropped without [`AppendStream::close`], the bytes that are not durable yet may or may not
/// arrive.
#[derive(Debug)]
pub struct AppendStream {
    journal: JournalRef,
    queue: Option<mpsc::UnboundedSender<Bytes>>,
    permits: Arc<Semaphore>,
    watch: AppendWatch,
    piece_bytes: usize,
    opened_at: Offset,
    end: Offset,
    /// `None` if a [`KeptStream`] has it.
    task: Option<Sending>,
    /// The end of the last append that has returned.
    appended: Arc<AtomicU64>,
}

/// The task that sends a stream's bytes. It ends when this is dropped.
#[derive(Debug)]
struct Sending(AbortHandle);

impl Drop for Sending {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Keeps a stream sending its last bytes after its writer has dropped it.
#[derive(Debug)]
pub(super) struct KeptStream {
    _task: Option<Sending>,
    appended: Arc<AtomicU64>,
    pub(super) watch: AppendWatch,
}

impl KeptStream {
    pub(super) fn of(stream: &mut AppendStream) -> Self {
        Self {
            _task: stream.task.take(),
            appended: stream.appended.clone(),
            watch: stream.watch(),
        }
    }

    /// The end of the last append that has returned.
    pub(super) fn end(&self) -> Offset {
        Offset(self.appended.load(Ordering::SeqCst))
    }
}

impl AppendStream {
    /// Opens a journal for writing, and creates it if it does not exist. Fences every earlier writer of it. `epoch` is the
    /// worker's, from [`Client::open_worker`] or a takeover. With `expected`, the open is refused unless that is the journal's
    /// tail.
    ///
    /// # Errors
    /// `Rejected`: fenced, unknown worker, wrong kind, or another tail; or as any call, within the client's timeout.
    pub async fn open(
        client: &Client,
        journal: &JournalRef,
        kind: JournalKind,
        epoch: Epoch,
        expected: Option<Offset>,
        options: AppendOptions,
    ) -> Result<Self, ClientError> {
        let options = (options, MakesRoom::default());
        Self::open_making_room(client, journal, kind, epoch, expected, options).await
    }

    /// The same for a stream that a full cluster takes, as far as it leads to the removal of files.
    pub(super) async fn open_making_room(
        client: &Client,
        journal: &JournalRef,
        kind: JournalKind,
        epoch: Epoch,
        expected: Option<Offset>,
        (options, makes_room): (AppendOptions, MakesRoom),
    ) -> Result<Self, ClientError> {
        let (queue, queued) = mpsc::unbounded_channel();
        let permits = Arc::new(Semaphore::new(options.window()));
        let state = Arc::new(
            watch::channel(StreamState {
                progress: AppendProgress::default(),
                phase: AppendPhase::Opening,
                opened: None,
                writer: None,
                is_full: false,
                is_refused: false,
            })
            .0,
        );
        let mut watch = AppendWatch {
            journal: journal.clone(),
            receiver: state.subscribe(),
            gathering: Arc::default(),
        };
        let piece_bytes = (options.window() / 2).min(PIECE_BYTES_MAX);
        let driver = Driver {
            client: client.clone(),
            journal: journal.clone(),
            kind,
            epoch,
            expected,
            options,
            open_id: rng::u64().max(1),
            queue: queued,
            gathering: watch.gathering.clone(),
            permits: permits.clone(),
            state,
            unanswered: false,
            explained: None,
            makes_room,
            backoff: Backoff::of_streams(),
        };
        let task = Some(Sending(task::spawn(driver.run()).abort_handle()));
        let mut stream = Self {
            journal: journal.clone(),
            queue: Some(queue),
            permits,
            watch: watch.clone(),
            piece_bytes,
            opened_at: Offset::ZERO,
            end: Offset::ZERO,
            task,
            appended: Arc::default(),
        };
        stream.opened_at = watch.opened().await?;
        stream.end = stream.opened_at;
        stream.appended.store(stream.end.0, Ordering::SeqCst);
        Ok(stream)
    }

    /// From now on, an append that closely follows another waits about a millisecond for more, or until
    /// [`AppendWatch::wait_durable`] is called. That makes many small appends cheaper.
    pub fn gather_appends(&self) {
        self.watch.gathering.turn_on();
    }

    /// The tail at which the stream was opened, where its first append went.
    #[must_use]
    pub fn opened_at(&self) -> Offset {
        self.opened_at
    }

    /// The offset after the last byte appended.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.end
    }

    /// Appends bytes, and returns the offset after them. Waits while the window is full. The bytes are durable only when
    /// [`AppendStream::durable`] has reached that offset. If the call is cancelled, some of them may be queued:
    /// [`AppendStream::end`] shows how many.
    ///
    /// # Errors
    /// The error that ended the stream for good.
    pub async fn append(&mut self, mut data: Bytes) -> Result<Offset, ClientError> {
        while !data.is_empty() {
            let bytes = data.len().min(self.piece_bytes);
            let cost = u32::try_from(window::cost(bytes)).unwrap_or(u32::MAX);
            let Ok(permit) = self.permits.acquire_many(cost).await else {
                return Err(self.watch.failure());
            };
            permit.forget(); // given back by the driver, when the piece is durable
            let sent = self
                .queue
                .as_ref()
                .map(|queue| queue.send(data.split_to(bytes)));
            if !matches!(sent, Some(Ok(()))) {
                return Err(self.watch.failure());
            }
            self.end = Offset(self.end.0.saturating_add(bytes as u64));
        }
        self.appended.store(self.end.0, Ordering::SeqCst);
        Ok(self.end)
    }

    /// Everything before this offset is fsynced by a majority.
    #[must_use]
    pub fn durable(&self) -> Offset {
        self.watch.progress().durable
    }

    /// A handle to watch the stream's progress from elsewhere.
    #[must_use]
    pub fn watch(&self) -> AppendWatch {
        self.watch.clone()
    }

    /// Waits until everything before `offset` is durable.
    ///
    /// # Errors
    /// The error that ended the stream for good.
    pub async fn wait_durable(&self, offset: Offset) -> Result<AppendProgress, ClientError> {
        self.watch.clone().wait_durable(offset).await
    }

    /// Waits until everything appended is durable, and closes the stream.
    ///
    /// # Errors
    /// The error that ended the stream for good before that; it says whether bytes may still arrive.
    pub async fn close(mut self) -> Result<AppendProgress, ClientError> {
        self.queue = None;
        let mut watch = self.watch.clone();
        loop {
            match watch.phase() {
                AppendPhase::Closed => return Ok(watch.progress()),
                AppendPhase::Failed(error) => return Err(error),
                _ => {}
            }
            if !watch.changed().await {
                return Err(self.watch.failure());
            }
        }
    }

    /// The journal that is being written.
    #[must_use]
    pub fn journal(&self) -> &JournalRef {
        &self.journal
    }
}

/// Watches the progress and the phase of an append stream. Cheap to clone; outlives the stream.
#[derive(Debug, Clone)]
pub struct AppendWatch {
    journal: JournalRef,
    receiver: watch::Receiver<StreamState>,
    gathering: Arc<Gathering>,
}

impl AppendWatch {
    /// The journal that the stream writes.
    #[must_use]
    pub fn journal(&self) -> &JournalRef {
        &self.journal
    }

    /// The stream's progress.
    #[must_use]
    pub fn progress(&self) -> AppendProgress {
        self.receiver.borrow().progress
    }

    /// What the stream is doing.
    #[must_use]
    pub fn phase(&self) -> AppendPhase {
        self.receiver.borrow().phase.clone()
    }

    /// The stream's writer number, which changes with each session.
    #[must_use]
    pub fn writer(&self) -> Option<Writer> {
        self.receiver.borrow().writer
    }

    /// Whether the cluster takes no new data, as far as the stream knows.
    pub(super) fn is_full(&self) -> bool {
        self.receiver.borrow().is_full
    }

    /// Whether a full cluster refuses the stream's next bytes at the moment.
    pub(super) fn is_refused(&self) -> bool {
        self.receiver.borrow().is_refused
    }

    /// Waits for a change; false when the stream is gone and there will be none.
    pub async fn changed(&mut self) -> bool {
        self.receiver.changed().await.is_ok()
    }

    /// Waits until everything before `offset` is durable.
    ///
    /// # Errors
    /// The error that ended the stream for good; `Closed` when the stream is gone.
    pub async fn wait_durable(&mut self, offset: Offset) -> Result<AppendProgress, ClientError> {
        self.gathering.end_pause();
        loop {
            let (progress, phase) = {
                let state = self.receiver.borrow_and_update();
                (state.progress, state.phase.clone())
            };
            match phase {
                AppendPhase::Opening => {}
                _ if progress.durable >= offset => return Ok(progress),
                AppendPhase::Failed(error) => return Err(error),
                AppendPhase::Closed => return Err(self.closed()),
                _ => {}
            }
            if !self.changed().await {
                return Err(self.failure());
            }
        }
    }

    /// Waits for the first open; returns its tail.
    async fn opened(&mut self) -> Result<Offset, ClientError> {
        loop {
            let (opened, phase) = {
                let state = self.receiver.borrow_and_update();
                (state.opened, state.phase.clone())
            };
            match (phase, opened) {
                (AppendPhase::Failed(error), _) => return Err(error),
                (AppendPhase::Closed, _) => return Err(self.closed()),
                // The session may be lost again by now; the stream reopens it by itself.
                (_, Some(tail)) => return Ok(tail),
                (_, None) => {}
            }
            if !self.changed().await {
                return Err(self.failure());
            }
        }
    }

    /// The error that ended the stream.
    fn failure(&self) -> ClientError {
        match self.phase() {
            AppendPhase::Failed(error) => error,
            _ => self.closed(),
        }
    }

    fn closed(&self) -> ClientError {
        ClientError::Closed {
            journal: self.journal.clone(),
        }
    }
}
