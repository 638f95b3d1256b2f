//! A worker's directory of ordinary files; every change of them is streamed to the cluster.
//!
//! A change is written to the local journal file first, then applied to the file, then streamed. So after a crash of the process
//! the journal is never behind the files: at most its last record is not applied yet, and that is done at the next open. While
//! the worker runs nothing is synced on this disk, because durability comes from the cluster. Therefore the directory is not
//! trusted after the machine itself went down, and the worker must be restored. Closing the directory syncs it: the files that
//! this process changed, or all of them if the previous process did not close it.
//!
//! ```text
//! open    lock the directory -> compare journal and cluster -> settle -> open the stream, which fences -> mark it in use
//! change  journal -> file -> mirror        a change that the files refuse is cut off the journal, and never mirrored
//! close   everything durable in the cluster -> sync here -> mark it closed -> unlock
//! ```
//!
//! If the directory is refused, that happens before any writer is fenced. So opening the wrong directory does no harm to the
//! worker that runs. A cluster that went back behind the local journal first gets the files as a [`new_beginning`].
//!
//! The worker of a job may also let other code change the files. Its journal has them in another form, which [`scan`] describes.

mod file_records;
mod fold;
mod names;
pub(crate) mod new_beginning;
pub(crate) mod open;
pub(super) mod scan;
mod trim;
pub(crate) mod went_back;

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    future::Future,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::{Arc, MutexGuard},
};

use bytes::Bytes;

use super::{
    Client, ClientError,
    files::sync_tree,
    identity::{self, DirectoryLock, Provenance, WorkerIdentity},
    local_journal::{Local, replay_error},
    mirror::{JournalMirror, MirrorHandle, MirrorStatus},
    replay::{FILE_BYTES_MAX, PathMap, ReplayError, Replayer},
    waiting::through_outages,
};
use crate::{
    codec::ops::{Op, OpRecord},
    domain::{CheckpointId, Epoch, JournalName, Offset, WorkerRef},
    env::{fs, observe, sync::Mutex, task},
};
use fold::{Checkpoints, Compactor, Saved};
use scan::{Index, Scanner};

pub use fold::FoldOptions;

/// Most bytes of one record: longer writes are split.
const WRITE_BYTES_MAX: usize = 4 << 20;
/// So many bytes of other changes may reach a full cluster together with any removal.
const WITH_REMOVAL_BYTES: u64 = 1 << 10;

/// Options of a [`JournaledDir`].
#[derive(Debug, Clone, Default)]
pub struct JournaledDirOptions {
    /// The journal's name, which is also the name of its file in the directory; `None`: `WORKER.journal`. One journal is written
    /// at a time. A worker that changes to a new journal must give it a name that sorts after the old one's, because a restore
    /// replays them in the order of their names.
    pub journal: Option<JournalName>,
    /// Most bytes that are sent and not durable yet; `None`: 8 MiB. Memory use stays close to this, whatever the backlog.
    pub window_bytes: Option<usize>,
}

/// Who changes the files of a [`JournaledDir`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A worker, through the directory's methods.
    Plain,
    /// The worker of a job, also with other code. It is restored at each start.
    Job,
    /// `run`, through a [volume](super::volume). The servers decide when it is folded, and its writer trims the local journal.
    Volume,
}

/// The locks that a change holds. They are taken in this order, with that of the raw journals between them.
struct Changing<'a> {
    index: MutexGuard<'a, Option<Index>>,
    local: MutexGuard<'a, Local>,
}

/// What a checkpoint does when the cluster does not answer its commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnOutage {
    Fail,
    /// Wait however long it takes, and log that.
    Wait,
}

/// A durable checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Receipt {
    /// Its id.
    pub id: CheckpointId,
    /// Any member that has applied this log index can serve the checkpoint.
    pub log_index: u64,
    /// The end, in each journal, of the bytes that it covers.
    pub offsets: BTreeMap<JournalName, Offset>,
}

/// A worker's directory whose changes are mirrored to the cluster. Read its files like any others, but change them only through
/// this type. It may be shared between tasks: changes are applied, and mirrored, in the order of the calls.
#[derive(Debug)]
pub struct JournaledDir {
    client: Client,
    identity: WorkerIdentity,
    pub(crate) directory: PathBuf,
    journal: JournalName,
    /// How far the worker's other journals were durable when this was opened.
    others: Mutex<BTreeMap<JournalName, Offset>>,
    /// Those that the directory was opened with, and those that the worker has begun since.
    raw_journals: Arc<Mutex<BTreeSet<JournalName>>>,
    scanner: Scanner,
    map: PathMap,
    pub(crate) local: Arc<Mutex<Local>>,
    pub(crate) mirror: JournalMirror,
    pub(crate) handle: MirrorHandle,
    checkpoints: Checkpoints,
    folder: Compactor,
    pub(crate) makes_room: super::append::MakesRoom,
    /// Whether the previous process did not close the directory: files that this one never touches may then be unsynced.
    pub(crate) unclean: bool,
    lock: Arc<DirectoryLock>,
}

impl JournaledDir {
    /// Opens a worker's directory: a new one, one that its process left in a crash, or a restored one. Attaches to the worker
    /// (and registers a new one), fences every other writer of its journal, and streams what the cluster does not have yet, in
    /// the background. The directory is locked until it is closed or dropped.
    ///
    /// If the cluster went back (to a backup, for instance) and has lost more than the local journal still holds, this call takes the
    /// worker over and sends all files before it returns. The epoch and the journal's offsets are new ones then.
    ///
    /// # Errors
    /// `Rejected` with `EpochFenced` when the worker was taken over since. `LocalState` when another process has the directory
    /// open, or when it belongs to another worker, is behind the cluster, or was in use when the machine went down: then the
    /// worker must be restored. Or as any call. Unless the effect is unknown, no writer was fenced.
    pub async fn open(
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
        options: JournaledDirOptions,
    ) -> Result<Self, ClientError> {
        open::open(client, worker, directory, options, Mode::Plain, None).await
    }

    /// Overwrites the file at `path` from `offset` on; creates it if it does not exist. A hole before `offset` reads as zeros.
    /// `path` is relative to the directory.
    ///
    /// # Errors
    /// `BadRequest` for a path that leaves the directory, is reserved, or does not lead to a regular file (but through a link, or
    /// through a file), and for a range that no file can have; nothing is changed then. The error that stopped the mirror for
    /// good; nothing is changed then either. `Local` when a file operation failed: then only a new open or a restore helps.
    pub fn write_at(&self, path: &str, offset: u64, data: &[u8]) -> Result<(), ClientError> {
        self.write(&mut self.ready(path)?, path, offset, data)
    }

    /// Replaces the content of the file at `path`, or creates the file. No checkpoint has only a
    /// part of this change.
    ///
    /// # Errors
    /// As [`JournaledDir::write_at`].
    pub fn replace(&self, path: &str, data: &[u8]) -> Result<(), ClientError> {
        // In this order, the scan knows the file's last block, and does not send it again.
        let mut changing = self.ready(path)?;
        let resize = Op::SetLength {
            path: Bytes::copy_from_slice(path.as_bytes()),
            length: data.len() as u64,
        };
        self.change(&mut changing, resize)?;
        self.write(&mut changing, path, 0, data)
    }

    /// Reads the file at `path`; `None` if there is none. Unlike an ordinary read, this does not
    /// release the `fcntl` locks that the process has on the file, as SQLite does.
    ///
    /// # Errors
    /// `BadRequest` for a path that leaves the directory; or `Local`.
    pub fn read(&self, path: &str) -> Result<Option<Vec<u8>>, ClientError> {
        if let Err(refusal) = self.map.resolve(path.as_bytes()) {
            let (what, why) = (
                format!("read {path:?} in {}", self.directory.display()),
                refusal.to_string(),
            );
            return Err(ClientError::BadRequest { what, why });
        }

        let path = self.directory.join(path);
        match observe::read(&path) {
            Err(error)
                if error.kind() == ErrorKind::NotFound && fs::metadata(&self.directory).is_ok() =>
            {
                Ok(None)
            }
            read => read
                .map(Some)
                .map_err(|error| ClientError::local("read", path, error)),
        }
    }

    fn write(
        &self,
        changing: &mut Changing<'_>,
        path: &str,
        offset: u64,
        data: &[u8],
    ) -> Result<(), ClientError> {
        let end = offset.checked_add(data.len() as u64);
        if end.is_none_or(|end| end > FILE_BYTES_MAX) {
            let why = no_file_holds(offset, data.len() as u64);
            return Err(self.bad_change(path.as_bytes(), why));
        }
        let mut at = offset;
        let mut rest = data;
        loop {
            let (part, behind) = rest.split_at(rest.len().min(WRITE_BYTES_MAX));
            let op = Op::WriteV {
                offset: at,
                path: Bytes::copy_from_slice(path.as_bytes()),
                data: Bytes::copy_from_slice(part),
            };
            // Only the first part can be refused; after it the file is open.
            self.change(changing, op)?;
            at = at.saturating_add(part.len() as u64);
            rest = behind;
            if rest.is_empty() {
                return Ok(());
            }
        }
    }

    /// Cuts the file at `path`, or extends it with zeros, to `length` bytes; creates it if it does not exist.
    ///
    /// # Errors
    /// As [`JournaledDir::write_at`].
    pub fn set_len(&self, path: &str, length: u64) -> Result<(), ClientError> {
        let mut changing = self.ready(path)?;
        let path = Bytes::copy_from_slice(path.as_bytes());
        self.shrink(&mut changing, Op::SetLength { path, length })
    }

    /// Removes the file at `path`; it is no error if it does not exist.
    ///
    /// # Errors
    /// As [`JournaledDir::write_at`].
    pub fn remove(&self, path: &str) -> Result<(), ClientError> {
        let removed = Bytes::copy_from_slice(path.as_bytes());
        self.shrink(&mut self.ready(path)?, Op::Remove { path: removed })
    }

    /// Makes a change that may free space. A job's worker asks for room at its checkpoint instead.
    fn shrink(&self, changing: &mut Changing<'_>, op: Op) -> Result<(), ClientError> {
        self.change(changing, op)?;
        if changing.index.is_none() {
            self.ask_for_room(&mut changing.local);
        }
        Ok(())
    }

    /// Counts the bytes of a raw journal that the worker has removed or released.
    pub(super) fn note_freed(&self, bytes: u64) {
        self.local().note_freed(bytes);
    }

    /// Asks a full cluster to take the changes so far, if they free far more than they add.
    pub(super) fn ask_for_room(&self, local: &mut Local) {
        let end = local.journal.length();
        let waiting_bytes = end.since(self.handle.durable().max(self.makes_room.until()));
        if local.freed_bytes > 0 && waiting_bytes <= local.freed_bytes / 2 + WITH_REMOVAL_BYTES {
            local.freed_bytes = 0;
            self.makes_room.extend(end);
        }
    }

    /// Makes a checkpoint of everything changed before this call. The returned future may be awaited elsewhere while changes
    /// continue. It resolves once the cluster has acknowledged the checkpoint, and waits through any outage of the stream.
    ///
    /// # Errors
    /// The error that interrupted an earlier change, or stopped the mirror for good; or as [`Client::commit_checkpoint`], which
    /// is safe to repeat with this id.
    pub fn checkpoint(
        &self,
        id: CheckpointId,
    ) -> impl Future<Output = Result<Receipt, ClientError>> + Send + 'static {
        self.checkpoint_covering(id, BTreeMap::new())
    }

    /// Makes a checkpoint like [`JournaledDir::checkpoint`] that also covers more of the worker's other journals than they had
    /// when the directory was opened: each up to the given offset, which must be durable.
    pub fn checkpoint_covering(
        &self,
        id: CheckpointId,
        others: BTreeMap<JournalName, Offset>,
    ) -> impl Future<Output = Result<Receipt, ClientError>> + Send + 'static {
        self.checkpoint_with(id, others, BTreeMap::new(), OnOutage::Fail)
    }

    pub(super) fn checkpoint_with(
        &self,
        id: CheckpointId,
        others: BTreeMap<JournalName, Offset>,
        released: BTreeMap<JournalName, Offset>,
        on_outage: OnOutage,
    ) -> impl Future<Output = Result<Receipt, ClientError>> + Send + 'static {
        let (end, broken, on_its_way) = {
            let local = self.local();
            let end = local.journal.length();
            (end, local.broken.clone(), self.checkpoints.enter(end))
        };
        // Include the other journals, because a restore at this checkpoint cuts whatever it does not cover.
        let mut offsets = self.others.lock().clone();
        offsets.extend(others);
        offsets.insert(self.journal.clone(), end);
        let (client, handle) = (self.client.clone(), self.handle.clone());
        let (worker, epoch) = (self.identity.worker.clone(), self.identity.epoch);
        async move {
            // The checkpoint would cover changes that will never be mirrored.
            if let Some(broken) = broken {
                return Err(broken);
            }
            let commit = || client.commit_releasing(&worker, epoch, id, (&offsets, &released));
            let log_index = match on_outage {
                OnOutage::Fail => {
                    handle.wait_durable(end).await?;
                    commit().await?
                }
                OnOutage::Wait => {
                    handle.reporting_stalls(handle.wait_durable(end)).await?;
                    through_outages(commit).await?
                }
            };
            drop(on_its_way);
            Ok(Receipt {
                id,
                log_index,
                offsets,
            })
        }
    }

    /// Sets when the worker's history is folded: replaced, in the cluster and here, by the shortest journal that makes the same
    /// files. Changes, checkpoints and restores go on meanwhile. Without this call the defaults of [`FoldOptions`] count.
    pub fn fold_when(&self, options: FoldOptions) {
        self.folder.set(options);
    }

    /// Everything before this offset of the journal is durable in the cluster.
    #[must_use]
    pub fn durable(&self) -> Offset {
        self.handle.status().progress.durable
    }

    /// Bytes of changes that are not durable in the cluster yet.
    #[must_use]
    pub fn lag_bytes(&self) -> u64 {
        self.handle.status().lag_bytes()
    }

    /// The mirror's progress, and what it is doing.
    #[must_use]
    pub fn status(&self) -> MirrorStatus {
        self.handle.status()
    }

    /// A handle to watch the mirror from elsewhere.
    #[must_use]
    pub fn mirror(&self) -> MirrorHandle {
        self.handle.clone()
    }

    /// The worker's epoch, under which the directory is written.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.identity.epoch
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.directory
    }

    /// Waits until every change is durable in the cluster, syncs the files here, and marks the directory as closed. Whoever opens
    /// it next can trust it, even after the machine went down.
    ///
    /// # Errors
    /// The error that stopped the mirror for good: the directory is synced and closed all the same, for it may be the only copy. Or
    /// `Local` when a file operation failed.
    pub async fn close(self) -> Result<(), ClientError> {
        drop(self.folder);
        let mirrored = self.mirror.close().await;
        let (directory, mut identity) = (self.directory, self.identity);
        let (lock, unclean, map) = (self.lock, self.unclean, self.map);
        let local = self.local;
        let closing = task::blocking(move || {
            let mut local = local.lock();
            if let Some(broken) = &local.broken {
                return Err(broken.clone());
            }
            let files = std::mem::replace(&mut local.files, Replayer::new(map));
            let synced = files.finish();
            synced.map_err(|error| replay_error(&directory, error))?;
            local.journal.sync()?;
            if unclean {
                // IMPORTANT: a process that crashed has synced nothing of what it wrote.
                sync_tree(&directory).map_err(|(path, e)| ClientError::local("sync", path, e))?;
            }
            fs::sync_dir(&directory).map_err(|e| ClientError::local("sync", &directory, e))?;
            identity.in_use = None;
            identity.write_with(&directory, &Provenance::read(&directory)?)?;
            drop(lock); // the last: from here on another process may open it
            Ok(())
        });
        mirrored.and(closing.await)
    }

    pub(crate) fn local(&self) -> MutexGuard<'_, Local> {
        self.local.lock()
    }

    /// Follows a checkpoint of a job's worker. That is restored at each start, so the local journal
    /// is freed up to there, in the background.
    pub(super) fn note_checkpoint(&self, checkpoint: &Receipt) {
        if let Some(end) = checkpoint.offsets.get(&self.journal) {
            self.note_saved(*end);
        }
    }

    fn note_saved(&self, end: Offset) {
        let mut local = self.local();
        local.freed_bytes = 0;
        let files_bytes = local.files_bytes.unwrap_or(0);
        self.folder.note_checkpoint(Saved { end, files_bytes });
    }

    /// Locks the local state, if `path` may be changed now.
    fn ready(&self, path: &str) -> Result<Changing<'_>, ClientError> {
        let bad = |why| self.bad_change(path.as_bytes(), why);
        let resolved = self.map.resolve(path.as_bytes());
        if names::is_of_format(&resolved.map_err(|refusal| bad(refusal.to_string()))?[0]) {
            return Err(bad("dos-cluster reserves that name for its own use".into()));
        }
        let (index, names) = (self.scanner.lock(), self.raw_journals.lock());
        let journals = self.identity.journals.keys().chain(&*names);
        if identity::is_reserved(&self.map, path.as_bytes(), journals) {
            return Err(bad(
                "that name belongs to a journal or to an internal file of dos-cluster".into(),
            ));
        }
        if let Some(failure) = self.handle.failure() {
            return Err(failure);
        }
        let local = self.local();
        match &local.broken {
            Some(broken) => Err(broken.clone()),
            None => Ok(Changing { index, local }),
        }
    }

    /// The error for a change that is refused and changed nothing.
    fn bad_change(&self, path: &[u8], why: String) -> ClientError {
        ClientError::BadRequest {
            what: format!(
                "change \"{}\" in {}",
                path.escape_ascii(),
                self.directory.display()
            ),
            why,
        }
    }

    /// Makes a change. The worker of a job changes the file first, and then its volume.
    fn change(&self, changing: &mut Changing<'_>, op: Op) -> Result<(), ClientError> {
        let Changing { index, local } = changing;
        let Some(index) = &mut **index else {
            return self.apply(local, op);
        };

        let record = OpRecord { tag: 0, op };
        let at = local.journal.length();
        let applied = local.files.apply(at.0, &record);
        local.files.close_files();
        match applied.map_err(refusal) {
            Ok(_) => {}
            Err(Ok(why)) => return Err(self.bad_change(record.op.path(), why)),
            Err(Err(error)) => {
                let error = replay_error(&self.directory, error);
                return Err(local.broken.insert(error).clone());
            }
        }

        // `ready` has refused a path that does not resolve.
        let names = self.map.resolve(record.op.path()).unwrap_or_default();
        let local = RefCell::new(&mut **local);
        let append = |op| local.borrow_mut().append_applied(op).map(drop);
        let noted = index.note(&names, record.op, &append);
        self.mirror.grown(local.borrow().journal.length());
        noted
    }

    /// Writes the journal first, then the file, then the mirror.
    fn apply(&self, local: &mut Local, op: Op) -> Result<(), ClientError> {
        let record = local.record_of(op);
        let at = match local.journal.append(&record) {
            Ok(at) => at,
            Err(error @ ClientError::BadRequest { .. }) => return Err(error),
            Err(error) => {
                local.broken = Some(error.clone());
                return Err(error);
            }
        };
        let Err(error) = local.files.apply(at.0, &record) else {
            local.note_applied(&record);
            self.mirror.grown(local.journal.length());
            return Ok(());
        };
        let error = match refusal(error) {
            // Nothing was reported about this record yet, so it may be removed again.
            Ok(why) => match local.journal.cut(at) {
                Ok(()) => return Err(self.bad_change(record.op.path(), why)),
                Err(error) => error,
            },
            Err(error) => replay_error(&self.directory, error),
        };
        local.broken = Some(error.clone());
        Err(error)
    }
}

/// The reason, if a change was refused with nothing changed; otherwise the error.
fn refusal(error: ReplayError) -> Result<String, ReplayError> {
    match error {
        ReplayError::RefusedPath { rule, .. } => Ok(rule.to_string()),
        ReplayError::RefusedRange { at, bytes, .. } => Ok(no_file_holds(at, bytes)),
        other => Err(other),
    }
}

fn no_file_holds(at: u64, bytes: u64) -> String {
    format!("{bytes} bytes at offset {at} would exceed the maximum file size")
}
