//! Mirrors a file that this process writes, and whose writer says how long it is. Memory use is bounded, however far behind the
//! cluster is.

use std::sync::{Arc, OnceLock};

use tokio::sync::watch;

use super::{
    content::Sent,
    feed::{Feed, FeedError},
};
use crate::{
    client::{
        AppendPhase, AppendProgress, AppendStream, AppendWatch, ClientError,
        gathering::Gathering,
        local_journal::{RESTORE, Segments},
    },
    domain::Offset,
    env::task::{self, JoinHandle},
};

/// Progress of a mirror.
#[derive(Debug, Clone)]
pub struct MirrorStatus {
    /// The length of the local journal.
    pub local: Offset,
    /// The progress of its append stream.
    pub progress: AppendProgress,
    /// The phase of the stream; `Failed` once the mirror has stopped for good.
    pub phase: AppendPhase,
}

impl MirrorStatus {
    /// Bytes that are local and not durable in the cluster yet.
    #[must_use]
    pub fn lag_bytes(&self) -> u64 {
        self.local.since(self.progress.durable)
    }
}

/// Streams a file that only grows. Stops for good when its append stream does: fenced, or with a tail that does not fit.
#[derive(Debug)]
pub struct JournalMirror {
    local: watch::Sender<Offset>,
    handle: MirrorHandle,
    task: Option<JoinHandle<Result<AppendProgress, ClientError>>>,
}

impl Drop for JournalMirror {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// Watches a mirror. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MirrorHandle {
    local: watch::Receiver<Offset>,
    stream: AppendWatch,
    failure: Arc<OnceLock<ClientError>>,
    gathering: Arc<Gathering>,
}

impl JournalMirror {
    /// Mirrors `file`, which has `local` bytes so far, over a stream whose tail is within them. The writer of a volume gathers
    /// its changes itself, and has a runtime in which the [`Feed`] may read inline.
    pub(in crate::client) fn start(
        stream: AppendStream,
        file: Arc<Segments>,
        local: Offset,
        is_volume: bool,
    ) -> Self {
        let (sender, receiver) = watch::channel(local);
        let handle = MirrorHandle {
            local: receiver.clone(),
            stream: stream.watch(),
            failure: Arc::default(),
            gathering: Arc::default(),
        };
        let failure = handle.failure.clone();
        let sent = Sent::up_to(stream.end());
        let path = file.path().to_owned();
        let mut feed = Feed::new(stream, file, path.clone(), sent);
        feed.reads_inline = is_volume;
        let gathering = handle.gathering.clone();
        if !is_volume {
            gathering.turn_on();
        }
        let task = task::spawn(async move {
            let sent = run(feed, receiver, &gathering).await;
            let result = sent.map_err(|error| match error {
                FeedError::Client(error) => error,
                FeedError::Changed => ClientError::unusable(
                    path,
                    "another program has changed a part of this file that was already sent to the \
                     cluster",
                    RESTORE,
                ),
            });
            if let Err(error) = &result {
                let _ = failure.set(error.clone()); // the first reason stands
            }
            result
        });
        Self {
            local: sender,
            handle,
            task: Some(task),
        }
    }

    /// Tells the mirror that the file has at least `length` bytes now. Never waits.
    pub(crate) fn grown(&self, length: Offset) {
        self.local.send_modify(|known| *known = length.max(*known));
    }

    /// Does what [`Self::grown`] does, from another thread. The mirror cannot close while it exists.
    pub(in crate::client) fn announcer(&self) -> impl Fn(Offset) + Send + use<> {
        let local = self.local.clone();
        move |length| local.send_modify(|known| *known = length.max(*known))
    }

    /// A handle to watch the mirror from elsewhere.
    #[must_use]
    pub fn handle(&self) -> MirrorHandle {
        self.handle.clone()
    }

    /// Waits until everything local is durable, and closes the stream. Waits through any outage.
    ///
    /// # Errors
    /// The error that stopped the mirror for good.
    pub async fn close(mut self) -> Result<AppendProgress, ClientError> {
        let (sender, _) = watch::channel(Offset::ZERO);
        drop(std::mem::replace(&mut self.local, sender)); // no more will come: the task ends when it is through
        let Some(task) = &mut self.task else {
            return Err(self.handle.gone());
        };
        let result = task.await;
        self.task = None;
        result.unwrap_or_else(|_| Err(self.handle.gone()))
    }
}

impl MirrorHandle {
    /// The mirror's progress.
    #[must_use]
    pub fn status(&self) -> MirrorStatus {
        MirrorStatus {
            local: *self.local.borrow(),
            progress: self.stream.progress(),
            phase: self
                .failure()
                .map_or_else(|| self.stream.phase(), AppendPhase::Failed),
        }
    }

    /// The length that the mirror was last told.
    pub(crate) fn announced(&self) -> Offset {
        *self.local.borrow()
    }

    /// Everything before this offset is durable.
    pub(crate) fn durable(&self) -> Offset {
        self.stream.progress().durable
    }

    /// Whether the cluster takes no new data, as far as is known.
    pub(crate) fn is_full(&self) -> bool {
        self.stream.is_full()
    }

    /// Whether a full cluster refuses the next bytes at the moment.
    pub(crate) fn is_refused(&self) -> bool {
        self.stream.is_refused()
    }

    /// The error that stopped the mirror for good, if any.
    #[must_use]
    pub fn failure(&self) -> Option<ClientError> {
        if let Some(failure) = self.failure.get() {
            return Some(failure.clone());
        }
        match self.stream.phase() {
            AppendPhase::Failed(error) => Some(error),
            _ => None,
        }
    }

    /// Waits until everything before `offset` is durable in the cluster, through any outage.
    ///
    /// # Errors
    /// The error that stopped the mirror for good.
    pub async fn wait_durable(&self, offset: Offset) -> Result<AppendProgress, ClientError> {
        self.gathering.end_pause();
        let waited = self.stream.clone().wait_durable(offset).await;
        waited.map_err(|error| self.failure().unwrap_or(error))
    }

    /// See [`AppendWatch::reporting_stalls`].
    pub(in crate::client) async fn reporting_stalls<T>(&self, wait: impl Future<Output = T>) -> T {
        self.stream.reporting_stalls(wait).await
    }

    fn gone(&self) -> ClientError {
        self.failure().unwrap_or_else(|| ClientError::Closed {
            journal: self.stream.journal().clone(),
        })
    }
}

/// Sends the file's bytes, from the stream's tail on, until the file is closed.
async fn run(
    mut feed: Feed<Segments>,
    mut local: watch::Receiver<Offset>,
    gathering: &Gathering,
) -> Result<AppendProgress, FeedError> {
    loop {
        let end = *local.borrow_and_update();
        if feed.end() < end {
            while feed.end() < end {
                feed.send(end).await?;
            }
            gathering.pause(gathering.begin_pause()).await;
        }
        // The stream may fail while this waits for more bytes; it reports that itself to everybody who waits.
        if local.changed().await.is_err() {
            break;
        }
    }
    let (progress, _) = feed.close().await?;
    Ok(progress)
}
