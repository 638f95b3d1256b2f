//! Compaction of the Raft log: when a snapshot is built and the log behind it purged.
//!
//! A snapshot is built after every `snapshot_log_bytes` of synced log, for the sake of the disk, and after every
//! `snapshot_log_entries`, for a restart replays small entries not much faster than large ones. While the state is small, less log is
//! enough: a small snapshot is built and sent quickly, and the log should not take more room than what it leads to. Then the log is
//! purged up to the snapshot *before* it. So a member that was away for less than that catches up from the log, and the log holds at
//! most about two such stretches. More is kept for members that are behind, as [`retention`](super::retention) says.
//!
//! Snapshots and log also keep what was removed from the state since. So while there is little room on a disk, snapshots are built every
//! few seconds, and the log is purged up to the newest. The node [asks](super::Group::reclaim) for the same when that frees much.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{async_runtime::WatchReceiver, metrics::RaftMetrics};
use tokio::sync::Notify;

use super::{
    RaftHandle,
    build_snapshot::SnapshotBuilder,
    disks::Disks,
    promises::Promises,
    receive_snapshot::SnapshotReceiver,
    retention::{Marks, Retention, Sizes},
    snapshot::SnapshotDir,
    spares,
    transfers::Transfers,
    types::TypeConfig,
};
use crate::{
    domain::NodeId,
    env::{
        task,
        time::{self, Instant},
    },
    storage::wal::Wal,
};

/// How often the log's size is looked at.
const PERIOD: Duration = Duration::from_millis(200);
/// How often a member looks at what the others need of the log.
const MEMBERS_PERIOD: Duration = Duration::from_secs(1);

/// How often a snapshot is asked for until it is built, and for how long.
const TRIGGER_EVERY: Duration = Duration::from_secs(1);
const BUILT_WITHIN: Duration = Duration::from_mins(5);

/// A snapshot is built after a quarter of its size in log, but not after less than this.
const STRETCH_BYTES_MIN: u64 = 32 << 20;

/// How often a snapshot is built while there is little room.
const SHORT_PERIOD: Duration = Duration::from_secs(5);

/// Where compaction starts from, and how often it runs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Start {
    /// Last log index in the newest snapshot; `None` without one.
    pub(super) snapshot: Option<u64>,
    /// How much log is written between two snapshots at most.
    pub(super) log_bytes: u64,
    /// The same in entries.
    pub(super) log_entries: u64,
}

/// What is compacted, and for whom something is kept.
#[derive(Debug)]
pub(super) struct Compaction {
    pub(super) disks: Disks,
    pub(super) promises: Promises,
    pub(super) raft: RaftHandle,
    pub(super) wal: Wal,
    pub(super) snapshots: SnapshotDir,
    pub(super) transfers: Transfers,
    pub(super) receiver: SnapshotReceiver,
    pub(super) builder: SnapshotBuilder,
    /// Set until a snapshot is built that the node has asked for.
    pub(super) reclaims: Arc<AtomicBool>,
}

/// Raft has stopped.
struct Stopped;

impl Compaction {
    /// Compacts the log, and looks after its spare segments, until Raft stops or `stop` is notified.
    pub(super) fn start(self, start: Start, stop: Arc<Notify>) {
        task::spawn(async move {
            tokio::select! {
                () = stop.notified() => {}
                _ = self.run(start) => {}
                () = spares::keep(&self.wal, &self.disks) => {}
            }
        });
    }

    async fn run(&self, start: Start) -> Result<(), Stopped> {
        // Log written by earlier runs counts too, so that a node that is restarted often still builds snapshots.
        let mut found = self.wal.bytes_after(start.snapshot);
        let mut synced_at_snapshot = self.wal.stats().synced_bytes;
        let mut built_at = Instant::now();
        let mut purge = Purge {
            marks: Marks {
                purged: 0,
                allowed: 0,
                newest: start.snapshot.unwrap_or(0),
            },
            image_bytes: self.image_bytes().await,
            retention: Retention::default(),
            looked_at: Instant::now(),
        };
        loop {
            time::sleep(PERIOD).await;
            if let Some(image) = self.transfers.take_doubted()
                && let Err(error) = self.builder.replace_if_damaged(image).await
            {
                tracing::error!(%error, "cannot replace a corrupt snapshot");
            }
            let synced = self.wal.stats().synced_bytes;
            let stretch = (purge.image_bytes / 4).max(STRETCH_BYTES_MIN);
            let stretch = stretch.min(start.log_bytes);
            let written = found.saturating_add(synced - synced_at_snapshot);
            let is_due = written >= stretch || self.entries_since_snapshot() >= start.log_entries;
            let is_short = self.disks.are_short();
            let reclaims = self.reclaims.load(Ordering::Relaxed)
                || purge.marks.newest < self.wal.renewed_through();
            let is_wanted = reclaims || is_short && built_at.elapsed() >= SHORT_PERIOD;
            let is_due = is_due
                || is_wanted && self.disks.fit_a_snapshot() && self.entries_since_snapshot() > 0;
            if is_due && self.build().await? {
                tracing::debug!(index = self.snapshot_index(), is_short, "built a snapshot");
                (found, synced_at_snapshot) = (0, synced);
                built_at = Instant::now();
                purge.marks.allowed = purge.marks.newest;
                purge.marks.newest = self.snapshot_index();
                if self.reclaims.swap(false, Ordering::Relaxed) {
                    purge.marks.allowed = purge.marks.newest;
                }
                purge.image_bytes = self.image_bytes().await;
                self.receiver.sweep(purge.marks.newest).await;
            } else if purge.looked_at.elapsed() < MEMBERS_PERIOD {
                continue;
            }

            // Do not wait for a later snapshot: none may fit, and a full cluster takes no appends.
            if is_short {
                purge.marks.allowed = purge.marks.newest;
            }
            self.purge(&mut purge, start.log_bytes).await?;
        }
    }

    /// Builds a snapshot. False if it is not built in time: then it is tried again. While nothing new is applied there is nothing
    /// newer to build.
    async fn build(&self) -> Result<bool, Stopped> {
        let before = self.snapshot_index();
        let (wait, until) = (self.raft.wait(None), time::deadline(BUILT_WITHIN));
        let newer = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.snapshot.is_some_and(|id| id.index > before)
        };
        // openraft drops a trigger during a build, and a build may find nothing new.
        while Instant::now() < until {
            let triggered = self.raft.trigger().snapshot().await;
            triggered.map_err(|_| Stopped)?;
            let built = wait.metrics(newer, "a newer snapshot");
            if time::timeout(TRIGGER_EVERY, built).await.is_ok() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Purges what no member needs, or what is too much to keep for one.
    async fn purge(&self, purge: &mut Purge, log_bytes: u64) -> Result<(), Stopped> {
        purge.looked_at = Instant::now();
        let purged = self.wal.last_purged().map_or(0, |id| id.index);
        purge.marks.purged = purged.max(purge.marks.purged);
        let renewed = self.wal.renewed_through().min(purge.marks.newest);
        purge.marks.allowed = purge.marks.allowed.max(renewed);

        // A follower, and a new leader, know from the earlier leaders what a silent member has.
        let mut has = self.promises.acknowledged();
        let replication = self.raft.metrics().borrow_watched().replication.clone();
        if let Some(replication) = replication {
            let matched = replication.iter();
            let matched = matched.map(|(node, id)| (NodeId(*node), id.map(|id| id.index)));
            let mut matched: BTreeMap<_, _> = matched.collect();
            self.transfers.settle(&matched);
            for (node, index) in &mut matched {
                if self.transfers.image_of(*node).is_none() {
                    *index = index.or(has.remove(node).flatten());
                }
            }
            has = matched;
        } else {
            self.transfers.clear();
            purge.retention = Retention::default();
        }

        let sizes = Sizes {
            image: purge.image_bytes,
            stretch: log_bytes,
            available: self.disks.spare_bytes(),
            entries_max: self.wal.indexed_entries_max(),
        };
        let bytes_after = |index| self.wal.bytes_after(Some(index));
        let unneeded =
            purge
                .retention
                .purge_through(purge.marks, &has, &self.transfers, sizes, bytes_after);
        let through = unneeded.max(self.wal.unreadable_through().min(purge.marks.newest));
        if through > purge.marks.purged {
            let triggered = self.raft.trigger().purge_log(through).await;
            triggered.map_err(|_| Stopped)?;
            self.transfers.purge(through);
            purge.marks.purged = through;
        }
        Ok(())
    }

    /// How many entries were applied since the newest snapshot.
    fn entries_since_snapshot(&self) -> u64 {
        let metrics = self.raft.metrics();
        let applied = metrics.borrow_watched().last_applied;
        let applied = applied.map_or(0, |id| id.index);
        applied.saturating_sub(self.snapshot_index())
    }

    fn snapshot_index(&self) -> u64 {
        let metrics = self.raft.metrics();
        metrics.borrow_watched().snapshot.map_or(0, |id| id.index)
    }

    /// Size of the newest image; 0 without one.
    async fn image_bytes(&self) -> u64 {
        let snapshots = self.snapshots.clone();
        let bytes = task::blocking(move || snapshots.newest_bytes()).await;
        bytes.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot inspect the newest snapshot");
            0
        })
    }
}

/// How far the log is purged.
struct Purge {
    /// Nothing is purged after the snapshot before the newest.
    marks: Marks,
    image_bytes: u64,
    retention: Retention,
    looked_at: Instant,
}
