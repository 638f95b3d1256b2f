//! Asks the servers to fold a worker's history once it has outgrown the files.
//!
//! The servers read only their own bytes. The worker chooses the moment, because it knows which checkpoints are still on their way.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::OptionFuture;
use tokio::sync::watch;

use super::{Mode, file_records::bytes_of, trim::Trimmer};
use crate::{
    client::{
        Client, ClientError, Floor,
        local_journal::Local,
        mirror::{MirrorHandle, stat},
        replay::PathMap,
        retry::Backoff,
    },
    domain::{Epoch, JournalRef, Offset, journal::is_fold_copy, limits::FOLD_BYTES_MIN},
    env::{
        sync::Mutex,
        task::{self, JoinHandle},
        time::{self, Instant},
    },
    pb,
};

/// How often the length of the history is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long after a failure it is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// How long a fold waits for the changes so far to become durable, in order to cover them, too.
const DURABLE_WITHIN: Duration = Duration::from_secs(1);
/// How often the cluster is asked at first whether a fold is done, and at last.
const ASK_EVERY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// A checkpoint frees the local journal once that is so long.
const RELEASED_BYTES_MIN: u64 = 4 << 20;
/// A job that is short of space is compacted for so little.
const WASTED_BYTES_MIN: u64 = 32 << 10;
/// How often a worker with such waste asks whether its job is short of space, and from how much waste
/// on it does so even while nothing changes.
const ASK_FOR_SPACE_EVERY: Duration = Duration::from_secs(5);
const IDLE_ASKS_FROM_BYTES: u64 = 1 << 20;

/// When the history of a [`JournaledDir`](super::JournaledDir) is folded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct FoldOptions {
    /// When it is so many times as long as the files; 0: never.
    pub times: u64,
    /// But not before it has so many bytes.
    pub bytes_min: u64,
}

impl Default for FoldOptions {
    fn default() -> Self {
        Self {
            times: 2,
            bytes_min: FOLD_BYTES_MIN,
        }
    }
}

/// Checkpoints on their way, by the end of what they cover. The journal is not folded behind them: the cluster would refuse them.
#[derive(Debug, Clone)]
pub(super) struct Checkpoints(Arc<watch::Sender<BTreeMap<u64, Offset>>>);

/// One of them, until it is dropped.
#[derive(Debug)]
pub(super) struct OnItsWay {
    all: Checkpoints,
    number: u64,
}

impl Checkpoints {
    pub(super) fn new() -> Self {
        Self(Arc::new(watch::channel(BTreeMap::new()).0))
    }

    pub(super) fn enter(&self, end: Offset) -> OnItsWay {
        let mut number = 0;
        self.0.send_modify(|ends| {
            number = ends.last_key_value().map_or(0, |(last, _)| last + 1);
            ends.insert(number, end);
        });
        OnItsWay {
            all: self.clone(),
            number,
        }
    }

    /// Waits until none covers less than `from`.
    async fn all_from(&self, from: Offset) {
        let mut ends = self.0.subscribe();
        // The sender is here, so this ends in no other way.
        let _ = ends
            .wait_for(|ends| ends.values().all(|end| *end >= from))
            .await;
    }
}

impl Drop for OnItsWay {
    fn drop(&mut self) {
        self.all.0.send_modify(|ends| {
            ends.remove(&self.number);
        });
    }
}

/// The last checkpoint of a job's worker.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Saved {
    pub(super) end: Offset,
    pub(super) files_bytes: u64,
}

/// Folds in the background until it is dropped.
#[derive(Debug)]
pub(super) struct Compactor {
    task: JoinHandle<()>,
    options: watch::Sender<FoldOptions>,
    /// The local journal is not needed before this offset.
    needed_from: watch::Sender<Offset>,
    saved: watch::Sender<Option<Saved>>,
    is_closed: Arc<Mutex<bool>>,
}

impl Drop for Compactor {
    fn drop(&mut self) {
        self.task.abort();
        // A step that is being carried out ends first: after this the directory may be another process's.
        *self.is_closed.lock() = true;
    }
}

impl Compactor {
    pub(super) fn start(folding: Folding, trimmer: Trimmer) -> Self {
        let options = watch::channel(FoldOptions::default()).0;
        let needed_from = watch::channel(trimmer.begin).0;
        let is_closed = trimmer.is_closed.clone();

        // The servers decide when a volume is folded, and its writer trims its local journal.
        let is_volume = folding.mode == Mode::Volume;
        options.send_modify(|it| it.times = if is_volume { 0 } else { it.times });
        let trimming = (!is_volume).then(|| trimmer.run(needed_from.subscribe()));

        let saved = watch::channel((folding.mode == Mode::Job).then(Saved::default)).0;
        let folding = folding.run(options.subscribe(), saved.subscribe(), needed_from.clone());
        let task = task::spawn(async {
            futures::join!(folding, OptionFuture::from(trimming));
        });
        Self {
            task,
            options,
            needed_from,
            saved,
            is_closed,
        }
    }

    /// Follows a checkpoint of a job's worker, and frees the local journal up to there if that pays.
    pub(super) fn note_checkpoint(&self, saved: Saved) {
        self.saved.send_replace(Some(saved));
        raise(&self.needed_from, saved.end, RELEASED_BYTES_MIN);
    }

    pub(super) fn set(&self, options: FoldOptions) {
        self.options.send_replace(options);
    }
}

/// Moves an offset to `to`, if that is at least `step` later.
fn raise(offset: &watch::Sender<Offset>, to: Offset, step: u64) {
    offset.send_if_modified(|known| {
        let is_due = to.since(*known) >= step;
        if is_due {
            *known = to;
        }
        is_due
    });
}

/// What there is to fold.
#[derive(Debug)]
pub(super) struct Folding {
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    pub(super) mode: Mode,
    pub(super) epoch: Epoch,
    pub(super) map: PathMap,
    pub(super) local: Arc<Mutex<Local>>,
    pub(super) mirror: MirrorHandle,
    pub(super) checkpoints: Checkpoints,
    /// How much of the journal the cluster has replaced: the end of the base, and where the journal's own records go on.
    pub(super) folded: (Offset, Offset),
}

/// The last comparison of the history with the files.
#[derive(Debug, Default)]
struct Measured {
    /// The sum of the bytes that had been written and removed.
    changed_bytes: u64,
    end: Offset,
    history_bytes: u64,
    files_bytes: u64,
    /// The waste that the last fold has left.
    left_bytes: u64,
    asked_at: Option<Instant>,
}

impl Measured {
    fn wasted_bytes(&self) -> u64 {
        self.history_bytes.saturating_sub(self.files_bytes)
    }
}

impl Folding {
    async fn run(
        mut self,
        mut options: watch::Receiver<FoldOptions>,
        saved: watch::Receiver<Option<Saved>>,
        needed_from: watch::Sender<Offset>,
    ) {
        raise(&needed_from, self.folded.1, 1);

        let mut measured = Measured::default();
        loop {
            let (wanted, saved) = (*options.borrow_and_update(), *saved.borrow());
            let folded = self.fold_if_due(wanted, saved, &mut measured).await;
            raise(&needed_from, self.folded.1, 1);
            if let Err(error) = folded {
                if self.mirror.failure().is_some() {
                    return;
                }
                tracing::info!(journal = %self.journal, %error, "cannot compact the journal for now");
                time::sleep(RETRY_AFTER).await;
            }
            // Its sender goes together with this task.
            if time::timeout(LOOK_EVERY, options.changed()).await.is_ok() {
                measured = Measured::default();
            }
        }
    }

    async fn fold_if_due(
        &mut self,
        options: FoldOptions,
        saved: Option<Saved>,
        measured: &mut Measured,
    ) -> Result<(), ClientError> {
        if options.times == 0 {
            return Ok(());
        }
        let is_new = self.measure(options, saved, measured).await;
        let (history, files) = (measured.history_bytes, measured.files_bytes);

        // Else a history that is no longer than its files would be folded again and again.
        let has_grown = measured.end.since(self.folded.1) >= history / 4;
        let is_outgrown = is_new
            && history >= options.bytes_min
            && history / options.times >= files
            && (history / 2 >= files || has_grown);
        let frees_some = measured.wasted_bytes().saturating_sub(measured.left_bytes)
            >= WASTED_BYTES_MIN.max(files / 8);
        if !(is_outgrown || frees_some && self.is_short_of_space(measured, is_new).await) {
            return Ok(());
        }

        self.fold(measured.end).await?;
        measured.history_bytes = self.history_bytes(measured.end);
        measured.left_bytes = measured.wasted_bytes();
        Ok(())
    }

    fn history_bytes(&self, end: Offset) -> u64 {
        let (base_end, own_from) = self.folded;
        base_end.0 + end.since(own_from)
    }

    /// Measures the files if enough has changed, and returns whether it has.
    async fn measure(
        &self,
        options: FoldOptions,
        saved: Option<Saved>,
        last: &mut Measured,
    ) -> bool {
        // A change that hangs on the disk holds this lock, and must not block the runtime.
        let local = self.local.clone();
        let (length, removed_bytes) = task::blocking(move || {
            let local = local.lock();
            (local.journal.length(), local.removed_bytes)
        })
        .await;

        // A fold after a job's last checkpoint would wait for the next one, which a limit may stop.
        let end = saved.map_or(length, |it| it.end);
        let history_bytes = self.history_bytes(end);
        let changed_bytes = end.0.saturating_add(removed_bytes);
        let is_urgent = saved.is_some()
            || self.mirror.is_full()
            || (last.history_bytes + 1..=history_bytes).contains(&options.bytes_min);
        let least = if is_urgent { 0 } else { last.history_bytes / 4 };
        if end == last.end
            || changed_bytes.saturating_sub(last.changed_bytes) < least
            || history_bytes < WASTED_BYTES_MIN.min(options.bytes_min)
        {
            return false;
        }

        let (local, map) = (self.local.clone(), self.map.clone());
        let measure = move || {
            let made = local.lock().made.paths();
            bytes_of(&map, &made)
        };
        last.files_bytes = match saved {
            Some(saved) => saved.files_bytes,
            None => task::blocking(measure).await,
        };
        last.history_bytes = history_bytes;
        (last.changed_bytes, last.end) = (changed_bytes, end);
        true
    }

    /// Whether the cluster refuses this worker's changes, or its job is near its limit.
    async fn is_short_of_space(&self, measured: &mut Measured, is_new: bool) -> bool {
        if self.mirror.is_full() {
            return true;
        }
        let has_asked = measured
            .asked_at
            .is_some_and(|it| it.elapsed() < ASK_FOR_SPACE_EVERY);
        if has_asked || !is_new && measured.wasted_bytes() < IDLE_ASKS_FROM_BYTES {
            return false;
        }
        measured.asked_at = Some(Instant::now());
        let details = self.client.job_details(&self.journal.owner.job).await;
        details.is_ok_and(|it| it.is_near_limit)
    }

    /// Has the history folded up to `length`, or as far as it is durable.
    async fn fold(&mut self, length: Offset) -> Result<(), ClientError> {
        self.check_alone().await?;
        // A full cluster takes no more until it is folded.
        if let Ok(durable) = time::timeout(DURABLE_WITHIN, self.mirror.wait_durable(length)).await {
            durable?;
        }
        let at = length.min(self.mirror.status().progress.durable);
        if at > self.await_folded().await? {
            self.checkpoints.all_from(at).await;
            let begin = pb::BeginFold {
                journal: Some(crate::codec::wire::journal_to_pb(&self.journal)),
                epoch: Some(self.epoch.0),
                cuts: None,
                at: at.0,
                rewind: None,
            };
            self.client.begin_fold(&self.journal, begin).await?;
            self.await_folded().await?;
        }
        Ok(())
    }

    /// Checks that the files are this journal's alone.
    async fn check_alone(&self) -> Result<(), ClientError> {
        let owner = Some(&self.journal.owner);
        let listed = self.client.list_journals(None, owner, Floor::Linearizable);
        for stat in listed.await?.journals {
            let is_written = stat.kind() == pb::JournalKind::Ops && stat.tail > 0;
            let name = stat.journal.unwrap_or_default().journal;
            if is_written && name != self.journal.journal.as_str() && !is_fold_copy(name.as_bytes())
            {
                return Err(ClientError::BadRequest {
                    what: format!("compact journal {}", self.journal),
                    why: format!(
                        "compaction needs all of the worker's file operations in one \
                         journal, but journal {name} also has some"
                    ),
                });
            }
        }
        Ok(())
    }

    /// Waits until no fold is under way, which lasts as long as a checkpoint needs the old beginning. Returns where the journal's own
    /// bytes begin then.
    async fn await_folded(&mut self) -> Result<Offset, ClientError> {
        let mut backoff = Backoff::new(ASK_EVERY.0, ASK_EVERY.1);
        loop {
            match stat(&self.client, &self.journal).await {
                Ok(found) => {
                    let found = found.stat.unwrap_or_default();
                    // IMPORTANT: the folds of a later incarnation say nothing about the local journal.
                    if found.token.map(|token| Epoch(token.epoch)) != Some(self.epoch) {
                        return Err(ClientError::JournalCut {
                            journal: self.journal.clone(),
                        });
                    }
                    if found.folding.is_none() {
                        let folded = found.folded.unwrap_or_default();
                        self.folded = (Offset(folded.base_end), found.own_from());
                        return Ok(found.own_from());
                    }
                }
                Err(error) if error.kind().is_outage() => {}
                Err(error) => return Err(error),
            }
            time::sleep(backoff.pause()).await;
        }
    }
}
