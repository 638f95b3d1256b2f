//! A volume in use: sends its changes to the cluster, and delays the answers that must wait for them.

mod bulk;
mod full;
mod wait;

use std::{
    collections::HashSet,
    fmt::Display,
    io,
    sync::{
        Arc, OnceLock,
        mpsc::{self, Receiver, RecvTimeoutError, SyncSender},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use rustix::io::Errno;
use tokio::{runtime::Handle, sync::watch};

use super::commits::Commits;
use super::{intake::Intake, volume};
use crate::{
    client::{ClientError, MirrorHandle},
    domain::Offset,
    env::sync::Mutex,
    volume::{Affiliation, VolumeJournal},
};
pub(super) use bulk::Access;
use bulk::BulkWriters;
use full::Allowance;
pub(super) use wait::{Wait, Waited};

pub(super) type Volume = volume::Volume<VolumeJournal>;

/// Changes wait while more than this is not durable. Twice as much, which only waits that were given up can add, is refused.
pub(super) const BACKLOG_BYTES_MAX: u64 = 128 << 20;
/// The same while the cluster is full. It must take this backlog before any removal, so that stays short.
const BACKLOG_BYTES_IF_FULL: u64 = 1 << 20;
/// The same for removals, which must not wait for the data that they remove.
const BACKLOG_BYTES_FOR_REMOVALS: u64 = BACKLOG_BYTES_MAX * 3 / 2;
/// How long a change waits for an `fsync`, to be sent in one append with the others before it.
const GATHER_FOR: Duration = Duration::from_millis(2);
/// The same while changes keep coming. Each append costs every server a sync.
const GATHER_WHILE_BUSY_FOR: Duration = Duration::from_millis(10);
/// How often times are journaled and the local journal is trimmed.
const TIDY_EVERY: Duration = Duration::from_millis(500);

const CAUSES_MAX: usize = 64;
/// Answers that any file system gives in its normal work.
const ORDINARY: [Errno; 10] = [
    Errno::NODATA,
    Errno::OPNOTSUPP,
    Errno::NOENT,
    Errno::EXIST,
    Errno::NOTEMPTY,
    Errno::NAMETOOLONG,
    Errno::NXIO,
    Errno::MLINK,
    Errno::FBIG,
    Errno::STALE,
];

/// What the threads of a mount share.
#[derive(Debug)]
pub(super) struct LiveVolume {
    /// `None` once it is stopped.
    open: Mutex<Option<Open>>,
    is_stopped: watch::Sender<bool>,
    mirror: MirrorHandle,
    pub(super) affiliation: Arc<Affiliation>,
    pub(super) intake: Arc<Intake>,
    runtime: Handle,
    sync_timeout: Option<Duration>,
    waits: Commits,
    causes: Causes,
    allowance: Mutex<Allowance>,
    bulk_writers: Mutex<BulkWriters>,
    /// Why a change could not be taken back. The kernel's cache is wrong then, so no request is served any more.
    disagreement: OnceLock<Errno>,
}

/// Logs why requests fail, each cause once.
#[derive(Debug, Default)]
struct Causes(Mutex<HashSet<String>>);

impl Causes {
    fn log(&self, cause: &impl Display) {
        let mut logged = self.0.lock();
        if logged.len() < CAUSES_MAX && logged.insert(cause.to_string()) {
            tracing::error!("a request to the mount has failed: {cause}");
        }
    }
}

#[derive(Debug)]
struct Open {
    volume: Volume,
    /// Each thread ends when its sender is dropped.
    changed: SyncSender<()>,
    tidying: SyncSender<()>,
    threads: [JoinHandle<()>; 2],
}

impl LiveVolume {
    pub(super) fn start(
        volume: Volume,
        sync_timeout: Option<Duration>,
        waits: Commits,
    ) -> io::Result<Arc<Self>> {
        let journal = volume.journal().clone();
        let live = Arc::new(Self {
            open: Mutex::new(None),
            is_stopped: watch::channel(false).0,
            mirror: journal.mirror().clone(),
            affiliation: journal.affiliation().clone(),
            intake: Arc::default(),
            runtime: Handle::current(),
            causes: Causes::default(),
            allowance: Mutex::default(),
            bulk_writers: Mutex::default(),
            disagreement: OnceLock::new(),
            waits,
            sync_timeout,
        });
        let ((changed, changes), (tidying, stop)) = (mpsc::sync_channel(1), mpsc::sync_channel(0));
        let tidied = live.clone();
        let threads = [
            thread::Builder::new().spawn(move || send_unsynced(&journal, &changes))?,
            thread::Builder::new().spawn(move || tidied.tidy_until(&stop))?,
        ];
        *live.open.lock() = Some(Open {
            volume,
            changed,
            tidying,
            threads,
        });
        Ok(live)
    }

    /// Makes all requests fail with EIO, also those that wait. Blocks.
    pub(super) fn stop(&self) -> Option<Volume> {
        self.is_stopped.send_replace(true);
        let open = self.open.lock().take()?;
        drop((open.changed, open.tidying));
        for thread in open.threads {
            thread.thread().unpark();
            thread.join().ok();
        }
        Some(open.volume)
    }

    pub(super) fn check_running(&self) -> io::Result<()> {
        match *self.is_stopped.borrow() {
            true => Err(Errno::IO.into()),
            false => Ok(()),
        }
    }

    /// Starts work that waits for the disk on a thread of the runtime's bounded pool.
    pub(super) fn in_background(self: &Arc<Self>, work: impl FnOnce(&Self) + Send + 'static) {
        let live = self.clone();
        self.runtime.spawn_blocking(move || work(&live));
    }

    pub(super) fn mirror(&self) -> &MirrorHandle {
        &self.mirror
    }

    /// The error after which nothing becomes durable any more. Does not wait for a busy volume.
    pub(super) fn failure(&self) -> Option<ClientError> {
        self.mirror.failure().or_else(|| {
            let open = self.open.try_lock()?;
            open.as_ref()?.volume.journal().known_failure()
        })
    }

    /// Why a change could not be taken back, after which the turn must end.
    pub(super) fn disagreement(&self) -> Option<io::Error> {
        self.disagreement.get().map(|errno| (*errno).into())
    }

    /// Does the work of a request.
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Volume) -> io::Result<T>) -> io::Result<T> {
        self.intake.take();
        self.lock(|open| work(&mut open.volume).inspect_err(|error| self.log(error)))
    }

    fn lock<T>(&self, work: impl FnOnce(&mut Open) -> io::Result<T>) -> io::Result<T> {
        let mut open = self.open.lock();
        let open = open.as_mut().filter(|_| self.disagreement.get().is_none());
        work(open.ok_or(Errno::IO)?)
    }

    /// Logs why a request has failed, unless that is ordinary or was logged before.
    pub(super) fn log(&self, error: &io::Error) {
        if !Errno::from_io_error(error).is_some_and(|errno| ORDINARY.contains(&errno)) {
            self.causes.log(error);
        }
    }

    /// Makes a change; also returns what must be durable before the backlog has room for the next one.
    pub(super) fn change<T>(
        &self,
        work: impl FnOnce(&mut Volume) -> io::Result<T>,
    ) -> io::Result<(T, Offset)> {
        self.intake.take();
        self.lock(|open| {
            let end = open.volume.journal().end();
            if end.since(self.mirror.durable()) > 2 * BACKLOG_BYTES_MAX {
                self.causes
                    .log(&"too many changes are waiting for the cluster");
                return Err(Errno::IO.into());
            }
            let done = work(&mut open.volume).inspect_err(|error| self.log(error));
            open.changed.try_send(()).ok();
            let backlog = match open.volume.take_has_removed() {
                true => BACKLOG_BYTES_FOR_REMOVALS,
                false if self.mirror.is_full() => BACKLOG_BYTES_IF_FULL,
                false => BACKLOG_BYTES_MAX,
            };
            Ok((done?, Offset(end.0.saturating_sub(backlog))))
        })
    }

    /// What fails here, on a full disk, is repeated the next time.
    fn tidy_until(&self, stop: &Receiver<()>) {
        while stop.recv_timeout(TIDY_EVERY) == Err(RecvTimeoutError::Timeout) {
            self.change(Volume::tidy).ok();
            if let Ok(journal) = self.with(|volume| Ok(volume.journal().clone())) {
                journal
                    .trim()
                    .inspect_err(|error| self.causes.log(error))
                    .ok();
                journal.save_checksums();
            }
        }
    }
}

/// Sends the changes that no `fsync` has sent in time.
fn send_unsynced(journal: &VolumeJournal, changes: &Receiver<()>) {
    loop {
        let pause = match changes.try_recv() {
            Ok(()) => GATHER_WHILE_BUSY_FOR,
            Err(_) if changes.recv().is_ok() => GATHER_FOR,
            Err(_) => return,
        };

        let end = journal.end();
        thread::park_timeout(pause);
        if journal.mirror().announced() < end {
            journal.send();
        }
    }
}
