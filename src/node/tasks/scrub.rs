//! Looks for corruption that no reader has met yet. Other tasks repair what is found.
//!
//! After each start, the lengths of the files are compared with the metadata. Every `scrub_every`,
//! all stored bytes and the log are read from the disk and compared with their checksums. The progress is kept
//! in a file, so a scrub goes on after a restart.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use serde::{Deserialize, Serialize};

use super::{
    journal_check::{self, Checked, Needed, PART_BYTES},
    log_check, reclaim,
};
use crate::{
    domain::{JournalId, Offset, OffsetRange},
    env::{
        sync::Mutex,
        task,
        time::{Duration, Instant},
    },
    node::context::{ActiveNode, NodeContext},
    raft::StateView,
    storage::{StorageError, crashsafe, disk_failed},
};

/// In the state's directory, so that a refill removes it too.
const FILE_NAME: &str = "SCRUB";
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A server that has never scrubbed begins this long after its start, at the latest.
const FIRST_AFTER: Duration = Duration::from_hours(1);
const SAVE_EVERY: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_mins(1);
/// After each read a scrub rests at least so many times as long, which spares a slow or busy disk.
const REST_FACTOR: u32 = 3;

/// What the rest of the node knows of the scrubs.
#[derive(Debug, Default)]
pub(in crate::node) struct Scrubs {
    finished_unix_ms: Mutex<Option<u64>>,
    is_requested: AtomicBool,
}

impl Scrubs {
    pub(in crate::node) fn finished_unix_ms(&self) -> Option<u64> {
        *self.finished_unix_ms.lock()
    }

    /// Starts a scrub now, because somebody has found corruption in a copy of this node's data.
    pub(in crate::node) fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }
}

/// The content of the file, as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    finished_unix_ms: Option<u64>,
    /// The journal and the offset at which an unfinished scrub goes on.
    position: Option<(u64, u64)>,
    /// The journals that are not repaired yet.
    damaged: Vec<u64>,
}

struct Scrubber {
    context: Arc<NodeContext>,
    active: Arc<ActiveNode>,
    path: PathBuf,
    progress: Progress,
    saved: Progress,
    saved_at: Instant,
}

/// Scrubs as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let started = Instant::now();
        let mut scrubber = Scrubber::load(context, active).await;
        if let Err(error) = scrubber.check_lengths().await {
            tracing::warn!(%error, "cannot check the lengths of the state's files");
        }

        let mut pause = LOOK_EVERY;
        while scrubber.rest(pause).await {
            pause = LOOK_EVERY;
            if scrubber.is_due(started)
                && let Err(error) = scrubber.scrub().await
            {
                tracing::warn!(%error, "the scrub has failed, and is tried again in a minute");
                pause = RETRY_AFTER;
            }
        }
    });
}

impl Scrubber {
    async fn load(context: Arc<NodeContext>, active: Arc<ActiveNode>) -> Self {
        let (path, read) = context
            .in_data_dir(|dir| {
                let path = dir.state_dir().join(FILE_NAME);
                (path.clone(), crashsafe::read(&path))
            })
            .await;
        let parsed = read.map_err(|error| error.to_string()).and_then(|raw| {
            serde_json::from_slice(raw.as_deref().unwrap_or(b"{}")).map_err(|it| it.to_string())
        });
        let progress: Progress = parsed.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "the time of the last scrub is unknown");
            Progress::default()
        });

        *context.scrubs.finished_unix_ms.lock() = progress.finished_unix_ms;
        for journal in &progress.damaged {
            active
                .router
                .group()
                .view()
                .store()
                .resume_repair(JournalId(*journal));
        }
        Self {
            context,
            active,
            path,
            saved: progress.clone(),
            progress,
            saved_at: Instant::now(),
        }
    }

    fn view(&self) -> &StateView {
        self.active.router.group().view()
    }

    async fn check_lengths(&self) -> Result<(), StorageError> {
        let mut next = Some((JournalId(0), Offset::ZERO));
        while let Some(from) = next.filter(|_| self.context.is_still_active(&self.active)) {
            let store = self.view().store().clone();
            next = task::blocking(move || store.check_lengths(from)).await?;
        }
        Ok(())
    }

    fn is_due(&mut self, started: Instant) -> bool {
        if self
            .context
            .scrubs
            .is_requested
            .swap(false, Ordering::Relaxed)
        {
            self.progress.position = None;
            return true;
        }
        self.context.config.scrub_every.is_some_and(|every| {
            self.progress.position.is_some()
                || match self.progress.finished_unix_ms {
                    // A time in the future was taken from a wrong clock.
                    Some(at) => Duration::from_millis(self.context.now().abs_diff(at)) >= every,
                    None => started.elapsed() >= every.min(FIRST_AFTER),
                }
        })
    }

    /// Reads all journals, with their bases, their history and their indexes.
    async fn scrub(&mut self) -> Result<(), StorageError> {
        let store = self.view().store().clone();
        task::blocking(move || store.begin_scrub()).await?;

        // Later bytes are left out. A scrub would never catch up with a fast writer.
        let tails: Vec<_> = self
            .view()
            .read()
            .journals()
            .map(|it| (it.id, it.tail))
            .collect();
        let (first, first_from) = *self.progress.position.get_or_insert_default();
        let mut bytes = 0;
        for (journal, tail) in tails.into_iter().filter(|(it, _)| it.0 >= first) {
            let mut from = Offset(if journal.0 == first { first_from } else { 0 });
            let mut known = Needed::default();
            while from < tail {
                let began = Instant::now();
                let checked = journal_check::next_part(self.view(), journal, from, &mut known);
                let range = match checked.await? {
                    Checked::Intact(range) => range,
                    // The repair reads what is skipped here.
                    Checked::Corrupt { needed, .. } => {
                        self.view().store().found_damaged(journal);
                        let from = from.max(needed.from);
                        let to = from.advance(PART_BYTES).unwrap_or(tail);
                        OffsetRange { from, to }
                    }
                    Checked::End => break,
                };
                (from, bytes) = (range.to, bytes + range.bytes());
                self.progress.position = Some((journal.0, from.0));

                if !self.rest(self.pause(range.bytes(), began.elapsed())).await {
                    return Ok(());
                }
            }
            journal_check::discard_unneeded(self.view(), journal).await?;
        }

        // A new snapshot is as good as a check. The old log may stay for a member that is away.
        reclaim::renew_log_and_snapshot(&self.active).await;
        let checked = log_check::run(&self.context, &self.active, |bytes, took| {
            self.pause(bytes, took)
        })
        .await;
        if !self.context.is_still_active(&self.active) {
            return Ok(());
        }
        checked?;

        self.progress.position = None;
        self.progress.finished_unix_ms = Some(self.context.now());
        self.save().await;
        *self.context.scrubs.finished_unix_ms.lock() = self.progress.finished_unix_ms;
        tracing::info!(bytes, "finished a scrub");
        Ok(())
    }

    /// How long to rest after a read.
    fn pause(&self, bytes: u64, took: Duration) -> Duration {
        let micros = bytes * 1_000_000 / self.context.config.scrub_rate;
        Duration::from_micros(micros).max(REST_FACTOR * took)
    }

    /// Saves the progress now and then, and waits. Returns false if the node has stopped.
    async fn rest(&mut self, pause: Duration) -> bool {
        self.progress.damaged = self
            .view()
            .store()
            .damaged()
            .iter()
            .map(|it| it.0)
            .collect();
        if self.progress.damaged != self.saved.damaged || self.saved_at.elapsed() >= SAVE_EVERY {
            self.save().await;
        }
        self.context.stays_active(&self.active, pause).await
    }

    async fn save(&mut self) {
        self.saved_at = Instant::now();
        if self.progress == self.saved {
            return;
        }

        let (path, text) = (
            self.path.clone(),
            serde_json::json!(self.progress).to_string(),
        );
        match task::blocking(move || crashsafe::replace(&path, text.as_bytes())).await {
            Ok(()) => self.saved = self.progress.clone(),
            Err(error) if disk_failed(&error) => self.context.gate.close(&error.to_string()),
            Err(error) => tracing::debug!(%error, "the scrub's progress is saved later"),
        }
    }
}
