//! Watches the disk of the local copy. A host whose disk hangs must not keep the lease, and one whose disk has lost a write must not
//! use its copy.

use std::{
    fmt::Display,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread::{self, Thread},
    time::Duration,
};

use rustix::fs::{major, minor};
use tokio::sync::watch;

use super::{directory::Directory, volume::now};
use crate::{
    client::{ClientError, sync_each},
    env::{
        fs::{self, File, FileSystem},
        sync::Mutex,
        task,
        time::uptime,
    },
    volume::{LocalVolume, VolumeCopy, WriteBack},
};

const PROBE_FILE: &str = "probe";
/// How many probes are made in one `--disk-timeout`.
const PROBES: u32 = 10;
/// After so many timeouts a probe hangs, even if the device completes other writes.
const TIMEOUTS_MAX: u32 = 10;
/// Only a sync of the file system tells that the kernel has dropped a page. By default it writes pages of this age anyway.
const SYNC_EVERY: Duration = Duration::from_secs(30);
/// The last part of that time is for writing those pages in small steps.
const WRITE_BACK_FOR: Duration = Duration::from_secs(10);

/// Cheap to clone. The threads end after the last clone.
#[derive(Debug, Clone)]
pub(super) struct Disk(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    /// As the user knows it.
    path: PathBuf,
    volume: PathBuf,
    timeout: Duration,
    /// A file without a name; `None` if the disk was too full for one.
    probed: Option<File>,
    /// Locked from a sync until its failure is noted, because each failure is reported only once. With the beginning of the last sync.
    file_system: Mutex<(FileSystem, Moment)>,
    /// The statistics of the block device in sysfs.
    statistics: PathBuf,
    waiting: Mutex<Option<Waiting>>,
    /// Whether what an earlier process has left was synced, or found damaged.
    is_settled: watch::Sender<bool>,
    failure: watch::Sender<Option<ClientError>>,
    /// How often the copy was changed, and how often before the beginning of the last sync that has ended.
    changes: AtomicU64,
    proven_changes: AtomicU64,
    /// The thread that syncs in the background.
    syncing: OnceLock<Thread>,
    /// Whether its next sync must begin at once.
    is_sync_urgent: AtomicBool,
    /// Whether a sync of this file system reports every write that has failed.
    reports_failures: AtomicBool,
    write_back: WriteBack,
}

/// While this lives, the copy is being written. It must be synced after that to be [proven](Disk::prove).
pub(super) struct Changing(Disk);

impl Drop for Changing {
    fn drop(&mut self) {
        self.0.0.changes.fetch_add(1, SeqCst);
    }
}

/// A moment by the clock that dates files, in seconds, and by the uptime.
#[derive(Debug, Clone, Copy)]
struct Moment(i64, Duration);

impl Moment {
    fn now() -> Self {
        Self(now().tv_sec, uptime())
    }

    /// The earliest time of a file that has changed since, also if the clock was put back meanwhile.
    fn earliest_change(self) -> i64 {
        const ROUNDING_S: i64 = 3;
        let passed = uptime().saturating_sub(self.1).as_secs().cast_signed();
        self.0.min(now().tv_sec - passed) - ROUNDING_S
    }
}

/// A probe that has not returned yet.
#[derive(Debug, Clone, Copy)]
struct Waiting {
    since: Duration,
    /// The writes that the device has completed, and the uptime at which that was first seen.
    writes: (Option<u64>, Duration),
    is_reported: bool,
}

impl Waiting {
    /// A slow disk goes on completing writes. One that is frozen may complete a few, too.
    fn hangs(&mut self, writes: Option<u64>, now: Duration, timeout: Duration) -> bool {
        if writes != self.writes.0 {
            self.writes = (writes, now);
        }
        let waited = now.saturating_sub(self.since);
        waited >= timeout && now.saturating_sub(self.writes.1) >= timeout / 3
            || waited >= timeout.saturating_mul(TIMEOUTS_MAX)
    }
}

impl Disk {
    pub(super) fn watch(directory: &Directory, timeout: Duration) -> io::Result<Self> {
        let (own, volume) = (directory.own(), directory.volume());
        let probed = match fs::open_or_create(&own.join(PROBE_FILE)) {
            Ok(file) => fs::remove_file(own.join(PROBE_FILE)).map(|()| Some(file))?,
            Err(error) if fs::is_full(&error) => None,
            Err(error) => return Err(error),
        };
        let device = fs::metadata(&own)?.dev();
        let shared = Arc::new(Shared {
            path: directory.path.clone(),
            is_settled: watch::Sender::new(!LocalVolume::is_in_use(&volume)),
            volume,
            timeout,
            probed,
            file_system: Mutex::new((FileSystem::of(&own)?, Moment::now())),
            statistics: format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)).into(),
            waiting: Mutex::default(),
            failure: watch::Sender::default(),
            changes: AtomicU64::default(),
            proven_changes: AtomicU64::default(),
            syncing: OnceLock::new(),
            is_sync_urgent: AtomicBool::default(),
            reports_failures: AtomicBool::default(),
            write_back: WriteBack::default(),
        });
        repeat(
            Arc::downgrade(&shared),
            timeout / PROBES,
            Shared::probe_in_time,
        )?;
        let mut is_first = true;
        let pause = SYNC_EVERY - WRITE_BACK_FOR;
        let syncing = repeat(Arc::downgrade(&shared), pause, move |it| {
            it.sync_in_background(std::mem::take(&mut is_first))
        })?;
        shared.syncing.get_or_init(|| syncing);
        Ok(Self(shared))
    }

    /// Whether the disk neither hangs nor has failed. Never waits for it.
    pub(super) fn works(&self) -> bool {
        let shared = &self.0;
        let mut waiting = shared.waiting.lock();
        let hanging = waiting.as_mut().and_then(|it| {
            it.hangs(shared.writes(), uptime(), shared.timeout)
                .then_some(it)
        });
        let Some(hanging) = hanging else {
            return shared.failure.borrow().is_none();
        };
        if !std::mem::replace(&mut hanging.is_reported, true) {
            tracing::error!(directory = %shared.path.display(), "the disk has not answered for {:?}; this host neither takes nor renews the lease until it does", shared.timeout);
        }
        false
    }

    pub(super) fn write_back(&self) -> WriteBack {
        self.0.write_back.clone()
    }

    pub(super) fn changing(&self) -> Changing {
        Changing(self.clone())
    }

    /// Counts a repair or restore of the copy as a change, which the next proof must sync.
    pub(super) fn note_rewrite(&self, copy: &mut VolumeCopy) {
        if copy.take_rewritten() {
            drop(self.changing());
        }
    }

    /// Waits until the disk has made a write durable, and [the copy is proven](Disk::prove_copy).
    pub(super) async fn prove(&self) -> Result<(), ClientError> {
        let shared = self.0.clone();
        task::blocking(move || shared.probe()).await;
        self.prove_copy().await
    }

    /// Waits until it is known that no write to the copy was dropped. That takes a sync, unless one has begun since its last change.
    pub(super) async fn prove_copy(&self) -> Result<(), ClientError> {
        self.settled().await;
        if !self.0.is_proven() {
            let shared = self.0.clone();
            task::blocking(move || {
                // The sync that is under way may be enough.
                drop(shared.file_system.lock());
                if !shared.is_proven() {
                    shared.sync(Shared::fail);
                }
            })
            .await;
        }
        self.check()
    }

    /// Begins to prove the copy, because it may soon be promoted.
    pub(super) fn prove_ahead(&self) {
        if let Some(syncing) = self.0.syncing.get().filter(|_| !self.0.is_proven()) {
            self.0.is_sync_urgent.store(true, SeqCst);
            syncing.unpark();
        }
    }

    /// Waits until it is known whether the pages that an earlier process has left could be written.
    async fn settled(&self) {
        self.0.is_settled.subscribe().wait_for(|is| *is).await.ok();
    }

    /// Syncs the file system; fails if any write to it has failed since this began.
    pub(super) async fn sync(&self) -> Result<(), ClientError> {
        let shared = self.0.clone();
        task::blocking(move || shared.sync(Shared::fail)).await;
        self.check()
    }

    /// Has a copy that is in use restored at the next start, because another sync of it has failed.
    pub(super) fn distrust(&self, cause: &dyn Display) {
        self.0.distrust(cause);
    }

    /// Fails if the directory was moved, so that it could not be mounted. Only for a host that has not mounted it.
    pub(super) fn check_place(&self) -> Result<(), ClientError> {
        fs::metadata(&self.0.path)
            .map(drop)
            .map_err(|e| ClientError::local("find", &self.0.path, e))
    }

    pub(super) fn check(&self) -> Result<(), ClientError> {
        self.0.failure.borrow().clone().map_or(Ok(()), Err)
    }

    /// Resolves when a write has failed.
    pub(super) async fn failed(&self) -> ClientError {
        let mut failure = self.0.failure.subscribe();
        let failure = failure.wait_for(Option::is_some).await;
        failure
            .ok()
            .and_then(|it| it.clone())
            .expect("the sender is here")
    }
}

impl Shared {
    fn is_proven(&self) -> bool {
        self.proven_changes.load(SeqCst) == self.changes.load(SeqCst)
    }

    /// A full disk has answered, and the program is told of it.
    fn probe(&self) {
        let written = match &self.probed {
            Some(file) => fs::write_all_at(file, &[0], 0).and_then(|()| file.sync_data()),
            None => fs::sync_dir(self.volume.parent().unwrap_or(Path::new(""))),
        };
        if let Some(error) = written.err().filter(|error| !fs::is_full(error)) {
            self.fail(&error);
        }
    }

    fn probe_in_time(&self) {
        let since = uptime();
        *self.waiting.lock() = Some(Waiting {
            since,
            writes: (self.writes(), since),
            is_reported: false,
        });
        self.probe();
        if self.waiting.lock().take().is_some_and(|it| it.is_reported) {
            tracing::warn!(directory = %self.path.display(), "the disk answers again");
        }
    }

    fn writes(&self) -> Option<u64> {
        let statistics = String::from_utf8(fs::read(&self.statistics).ok()?).ok()?;
        statistics.split_whitespace().nth(4)?.parse().ok()
    }

    /// The first sync may report a failure from long before this process, which concerns only a copy that was left in use.
    fn sync_in_background(&self, is_first: bool) {
        if !is_first {
            self.prepare_sync();
        }
        self.sync(if is_first { Self::distrust } else { Self::fail });
        self.is_settled.send_replace(true);
    }

    /// Leaves the next sync little to write. With nothing to do, this waits until that sync is due.
    fn prepare_sync(&self) {
        let until = uptime() + WRITE_BACK_FOR;
        let has_time = || !self.is_sync_urgent.load(SeqCst) && uptime() < until;
        // IMPORTANT: a file reports a failed write only once, so only the file system can report it after this.
        if self.reports_failures.load(SeqCst) && !self.write_back.is_empty() {
            self.write_back.pace(&self.volume, has_time);
        } else if has_time() {
            thread::park_timeout(WRITE_BACK_FOR);
        }
        self.is_sync_urgent.store(false, SeqCst);
    }

    fn sync(&self, failed: fn(&Self, &dyn Display)) {
        let (file_system, last) = &mut *self.file_system.lock();
        let since = std::mem::replace(last, Moment::now()).earliest_change();
        let is_settled = *self.is_settled.borrow();
        let changes = self.changes.load(SeqCst);
        match file_system.sync() {
            Ok(true) => self.reports_failures.store(true, SeqCst),
            // Only each file knows of its failed writes here, and the kernel may have forgotten those of an earlier process.
            Ok(false) if !is_settled => {
                self.distrust(&"the file system cannot confirm that earlier writes succeeded")
            }
            Ok(false) => {
                if let Err((_, error)) = sync_each(&self.volume, |file| file.ctime() >= since) {
                    failed(self, &error);
                }
            }
            Err(error) => failed(self, &error),
        }
        self.proven_changes.store(changes, SeqCst);
    }

    fn distrust(&self, cause: &dyn Display) {
        // A file system that refuses this must be mounted anew, which has the same effect.
        if let Err(error) = LocalVolume::distrust(&self.volume) {
            tracing::debug!(%cause, %error, "the local copy cannot be marked as corrupt");
        }
    }

    fn fail(&self, error: &dyn Display) {
        self.distrust(error);
        self.failure.send_replace(Some(ClientError::unusable(
            self.path.clone(),
            format!("a write to its disk has failed: {error}"),
            "repair the disk and start `run` again; the local copy is then restored from the \
             cluster",
        )));
    }
}

/// Starts a thread that does some work at once, and again after each pause.
fn repeat(
    shared: Weak<Shared>,
    pause: Duration,
    mut work: impl FnMut(&Shared) + Send + 'static,
) -> io::Result<Thread> {
    let repeating = move || {
        while let Some(shared) = shared.upgrade() {
            work(&shared);
            drop(shared);
            thread::park_timeout(pause);
        }
    };
    thread::Builder::new()
        .name("disk".into())
        .spawn(repeating)
        .map(|it| it.thread().clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first second at which a probe hangs, on a device that has completed so many writes by each second.
    fn hangs_at(writes: fn(u64) -> Option<u64>) -> Option<u64> {
        let mut waiting = Waiting {
            since: Duration::ZERO,
            writes: (writes(0), Duration::ZERO),
            is_reported: false,
        };
        (0..1000).find(|at| {
            waiting.hangs(
                writes(*at),
                Duration::from_secs(*at),
                Duration::from_secs(30),
            )
        })
    }

    #[test]
    fn a_disk_that_completes_writes_is_slow_and_does_not_hang() {
        assert_eq!(hangs_at(|_| Some(7)), Some(30));
        assert_eq!(hangs_at(|_| None), Some(30));
        assert_eq!(hangs_at(|at| Some(at.min(50))), Some(60));
        assert_eq!(hangs_at(|at| Some(at / 9)), Some(300));
    }
}
