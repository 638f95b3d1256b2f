//! Receives a snapshot: keeps what arrives, verifies all of it, syncs it, and only then hands it to Raft.
//!
//! Two things are verified: that the files are those the leader sent (checksums), and that they form an image of a state
//! (everything in it is read). The second catches a leader whose disk has changed what it wrote: its checksums match, but an
//! install would replace a good state by its damaged one. It must come before the install, because Raft stops for good when an
//! install fails.
//!
//! One image is received at a time, by the newest offer. What was received has one user at a time, too: an offer that comes while
//! an earlier image is still being verified waits for that, and then takes over what it can use.

mod incoming;
mod progress;

use std::{
    collections::BTreeMap,
    io,
    path::{Component, Path},
    sync::Arc,
};

use futures::{Stream, StreamExt};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};
use tonic::Status;

use self::{
    incoming::Incoming,
    progress::{Progress, Step},
};
use super::{
    snapshot::{OfferedImage, SnapshotDir, SnapshotHandle, remove_dir_all},
    types::{AppliedMark, SnapshotMeta, log_id_from_pb},
};
use crate::{
    domain::NodeId,
    env::{task, time::Instant},
    pb,
    storage::{StorageError, state::StateStore},
};

/// The metadata that marks the refusal of a damaged image.
pub(super) const DAMAGED: &str = "dos-damaged-snapshot";
/// Most files of one snapshot.
const FILES_MAX: usize = 100_000;
/// Free space that a snapshot leaves to the log and the state, in bytes.
const ROOM_LEFT_BYTES: u64 = 64 << 20;

fn refused(why: impl ToString) -> Status {
    Status::invalid_argument(why.to_string())
}

fn io_failed(error: io::Error) -> Status {
    let mut status = Status::internal(format!("cannot store the received snapshot: {error}"));
    status.set_source(Arc::new(error));
    status
}

/// Accepts a file name only if it is plain, so that nothing in a message leads out of the snapshot's directory.
fn plain(name: &str) -> bool {
    let mut parts = Path::new(name).components();
    matches!(parts.next(), Some(Component::Normal(part)) if part == name) && parts.next().is_none()
}

fn check(manifest: &pb::SnapshotManifest) -> Result<(), Status> {
    if manifest.files.len() > FILES_MAX {
        return Err(refused(format!(
            "the snapshot has {} files, but at most {FILES_MAX} are allowed",
            manifest.files.len()
        )));
    }
    match manifest.files.iter().find(|file| !plain(&file.name)) {
        Some(file) => Err(refused(format!(
            "the snapshot has a file with the invalid name {:?}",
            file.name
        ))),
        None => Ok(()),
    }
}

fn sender(manifest: &pb::SnapshotManifest) -> NodeId {
    NodeId(manifest.header.as_ref().map_or(0, |header| header.from))
}

fn offered(manifest: &pb::SnapshotManifest) -> OfferedImage {
    OfferedImage {
        index: manifest.last_log_id.map_or(0, |id| id.index),
        id: manifest.id,
    }
}

/// A verified snapshot, to be installed.
#[derive(Debug)]
pub(super) struct Received {
    snapshot: SnapshotHandle,
    lock: OwnedMutexGuard<Option<Incoming>>,
}

impl Received {
    /// The snapshot, and a lock to hold until it is installed: before that, the same snapshot would be received again.
    pub(super) fn into_parts(self) -> (SnapshotHandle, impl Send + use<>) {
        (self.snapshot, self.lock)
    }
}

/// Receives the snapshots that leaders send. Clones share their state.
#[derive(Debug, Clone)]
pub(super) struct SnapshotReceiver {
    snapshots: SnapshotDir,
    store: Arc<dyn StateStore>,
    /// IMPORTANT: whoever reads or writes what was received holds this, until the last blocking work on it has ended.
    incoming: Arc<Mutex<Option<Incoming>>>,
    /// Counts the offers. A transfer ends when the next offer comes: its sender has given up, or is no longer the leader.
    offers: watch::Sender<u64>,
    /// The last image found damaged, and why: it is not accepted a second time.
    damaged: Arc<crate::env::sync::Mutex<Option<(OfferedImage, String)>>>,
    progress: Arc<crate::env::sync::Mutex<Option<Progress>>>,
}

impl SnapshotReceiver {
    pub(super) fn new(snapshots: SnapshotDir, store: Arc<dyn StateStore>) -> Self {
        Self {
            snapshots,
            store,
            incoming: Arc::default(),
            offers: watch::Sender::default(),
            damaged: Arc::default(),
            progress: Arc::default(),
        }
    }

    /// What this node does, or needs, to get the snapshot without which it cannot follow. `None` if it needs none: it has applied
    /// the log up to `applied`.
    pub(super) fn progress(&self, applied: u64) -> Option<String> {
        let progress = self.progress.lock();
        let progress = progress
            .as_ref()
            .filter(|known| applied < known.image.index)?;
        Some(progress.to_string())
    }

    /// Whether this node has no room for the snapshot without which it cannot follow.
    pub(super) fn lacks_room(&self, applied: u64) -> bool {
        let progress = self.progress.lock();
        progress.as_ref().is_some_and(|known| {
            applied < known.image.index && matches!(known.step, Step::NoRoom(_))
        })
    }

    fn note(&self, manifest: &pb::SnapshotManifest, step: Step) {
        *self.progress.lock() = Some(Progress {
            image: offered(manifest),
            from: sender(manifest),
            bytes: manifest.files.iter().map(|file| file.bytes).sum(),
            step,
            at: Instant::now(),
        });
    }

    /// Returns the files, and parts of files, that are still missing of an offered snapshot.
    ///
    /// # Errors
    /// When the offer is malformed, or of an image that was found damaged; when the disk has no room for it, or fails.
    pub(super) async fn wanted(
        &self,
        manifest: pb::SnapshotManifest,
    ) -> Result<Vec<pb::WantedFile>, Status> {
        check(&manifest)?;
        let image = offered(&manifest);
        self.check_not_damaged(image)?;
        self.offers.send_modify(|offers| *offers += 1);
        let mut current = self.incoming.clone().lock_owned().await;
        let receiver = self.clone();
        task::blocking(move || {
            if receiver.has(&manifest).map_err(io_failed)? {
                return Ok(Vec::new());
            }
            let wanted = receiver.prepare(&mut current, &manifest);
            let wanted = wanted.map_err(io_failed)?;
            let missing = Incoming::missing_bytes(&manifest.files, &wanted);
            receiver.check_room(&mut current, &manifest, missing)?;
            Ok(wanted)
        })
        .await
    }

    /// Continues or begins to receive an image, and returns what is missing of it.
    fn prepare(
        &self,
        current: &mut Option<Incoming>,
        manifest: &pb::SnapshotManifest,
    ) -> io::Result<Vec<pb::WantedFile>> {
        let image = offered(manifest);
        let mut incoming = match current.take() {
            Some(known) if known.image == image => known,
            _ => Incoming::open(&self.snapshots, image)?,
        };
        incoming.reuse(&manifest.files, &self.snapshots)?;
        let wanted = incoming.resume(&manifest.files);
        *current = Some(incoming);
        wanted
    }

    /// Refuses an image if the disk has no room for what is `missing` of it. Then what has arrived is removed, too: it takes the
    /// room that the log needs.
    fn check_room(
        &self,
        current: &mut Option<Incoming>,
        manifest: &pb::SnapshotManifest,
        missing: u64,
    ) -> Result<(), Status> {
        let available = self.snapshots.available_bytes().map_err(io_failed)?;
        let needed = missing.saturating_add(ROOM_LEFT_BYTES);
        let all: u64 = manifest.files.iter().map(|file| file.bytes).sum();
        if missing == 0 || needed <= available {
            self.note(manifest, Step::Receiving(all - missing));
            return Ok(());
        }
        if let Some(incoming) = current.take() {
            remove_dir_all(incoming.dir());
        }
        let before = self.progress.lock().as_ref().map(|known| known.step);
        self.note(manifest, Step::NoRoom(needed - available));
        let why = self.progress(0).unwrap_or_default();
        // Once: the leader goes on to offer it.
        if !matches!(before, Some(Step::NoRoom(_))) {
            tracing::error!(dir = %self.snapshots.path().display(), "cannot take a snapshot: {why}");
        }
        Err(Status::failed_precondition(why))
    }

    /// Receives the files of one snapshot and verifies it. What arrived stays for the next attempt when this one fails. Returns
    /// `None` if this node has applied everything in it, as after an install whose answer was lost.
    ///
    /// # Errors
    /// When the stream breaks off, a checksum does not match, the image is damaged or not of `meta`, or the disk fails.
    pub(super) async fn receive(
        &self,
        manifest: &pb::SnapshotManifest,
        meta: &SnapshotMeta,
        chunks: impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Unpin,
    ) -> Result<Option<Received>, Status> {
        check(manifest)?;
        let image = offered(manifest);
        self.check_not_damaged(image)?;
        let mut offers = self.offers.subscribe();
        let current = self.incoming.clone().lock_owned().await;
        let current = tokio::select! {
            biased;
            _ = offers.changed() => return Err(superseded()),
            current = self.write_chunks(current, manifest, chunks) => current?,
        };
        self.note(manifest, Step::Verifying);
        let (receiver, manifest, meta) = (self.clone(), manifest.clone(), meta.clone());
        // The lock moves along, so that nobody touches the files while they are read, even if the sender has gone meanwhile.
        let verified = task::blocking(move || {
            let mut current = current;
            if receiver.has(&manifest).map_err(io_failed)? {
                return Ok(None);
            }
            receiver.verify(&mut current, &manifest, &meta)?;
            Ok::<_, Status>(Some(current))
        });
        let Some(mut current) = verified.await? else {
            return Ok(None);
        };
        if offers.has_changed().unwrap_or(false) {
            return Err(superseded()); // it stays, verified, for whoever has offered it since
        }
        let snapshots = self.snapshots.clone();
        let handed_out = task::blocking(move || {
            let snapshot = snapshots.received(image)?;
            *current = None;
            io::Result::Ok(Received {
                snapshot,
                lock: current,
            })
        });
        let received = handed_out.await.map_err(io_failed)?;
        *self.progress.lock() = None;
        Ok(Some(received))
    }

    /// Whether this node has applied, durably, everything that an offered snapshot contains.
    fn has(&self, manifest: &pb::SnapshotManifest) -> io::Result<bool> {
        let applied = AppliedMark::decode(self.store.applied()?).map_err(io::Error::other)?;
        let has =
            applied.log_id.is_some() && applied.log_id >= manifest.last_log_id.map(log_id_from_pb);
        if has {
            self.store.flush()?;
        }
        Ok(has)
    }

    /// Removes what was received of images that this node no longer needs, because it has applied everything up to `index`.
    pub(super) async fn sweep(&self, index: u64) {
        let Ok(mut current) = self.incoming.clone().try_lock_owned() else {
            return; // it is being received
        };
        let snapshots = self.snapshots.clone();
        let swept = task::blocking(move || {
            let incoming = snapshots.incoming()?.into_iter();
            for (_, dir) in incoming.filter(|(image, _)| image.index <= index) {
                remove_dir_all(&dir);
            }
            current.take_if(|known| known.image.index <= index);
            io::Result::Ok(())
        });
        if let Err(error) = swept.await {
            tracing::warn!(%error, "cannot look for old snapshots; their space is not freed");
        }
    }

    /// Writes what arrives, until the stream ends. Gives back the lock on what was received.
    async fn write_chunks(
        &self,
        mut current: OwnedMutexGuard<Option<Incoming>>,
        manifest: &pb::SnapshotManifest,
        mut chunks: impl Stream<Item = Result<pb::SnapshotChunk, Status>> + Unpin,
    ) -> Result<OwnedMutexGuard<Option<Incoming>>, Status> {
        let sizes: BTreeMap<&str, u64> = manifest
            .files
            .iter()
            .map(|file| (file.name.as_str(), file.bytes))
            .collect();
        let image = offered(manifest);
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            check_chunk(&chunk, sizes.get(chunk.file.as_str()).copied())?;
            let bytes = chunk.data.len() as u64;
            let written = task::blocking(move || {
                let incoming = current.as_ref().filter(|known| known.image == image);
                let written = incoming.ok_or_else(superseded)?.write(&chunk);
                Ok::<_, Status>((current, written))
            });
            let written = written.await?;
            current = written.0;
            match written.1 {
                Ok(()) => self.arrived(bytes),
                // The disk was filled meanwhile, by whatever.
                Err(error) if crate::env::fs::is_full(&error) => {
                    let (receiver, manifest) = (self.clone(), manifest.clone());
                    return Err(task::blocking(move || {
                        let refused = receiver.check_room(&mut current, &manifest, bytes);
                        refused.err().unwrap_or_else(|| io_failed(error))
                    })
                    .await);
                }
                Err(error) => return Err(io_failed(error)),
            }
        }
        Ok(current)
    }

    fn arrived(&self, bytes: u64) {
        if let Some(progress) = self.progress.lock().as_mut()
            && let Step::Receiving(received) = &mut progress.step
        {
            *received += bytes;
            progress.at = Instant::now();
        }
    }

    fn verify(
        &self,
        current: &mut Option<Incoming>,
        manifest: &pb::SnapshotManifest,
        meta: &SnapshotMeta,
    ) -> Result<(), Status> {
        let incoming = current.as_mut();
        let incoming = incoming.filter(|known| known.image == offered(manifest));
        let incoming = incoming.ok_or_else(superseded)?;
        incoming.check_files(&manifest.files)?;
        if incoming.is_verified {
            return Ok(());
        }
        match self.verify_image(incoming.dir(), meta) {
            Ok(()) => {
                incoming.is_verified = true;
                Ok(())
            }
            Err(Unfit::Here(error)) => {
                incoming.check_files_again(&manifest.files)?;
                // Not `io_failed`, because a failed read must not stop this node.
                Err(Status::internal(format!(
                    "cannot read the received Raft snapshot: {error}"
                )))
            }
            Err(Unfit::Damaged(why)) => {
                // IMPORTANT: only files that are still as they were sent say anything about the sender.
                incoming.check_files_again(&manifest.files)?;
                // The files stay. The sender's next image has most of them, too.
                *current = None;
                let from = sender(manifest);
                tracing::error!(
                    %from, %why,
                    "the snapshot that was received is corrupt, and this node keeps the state it \
                     has. If {from} does not send a good one soon, the state of {from} is corrupt \
                     and it must not lead: first transfer leadership, then remove it with \
                     `dos-cluster member remove {from}` and join it again with an empty data \
                     directory"
                );
                self.note(manifest, Step::Damaged);
                Err(self.note_damaged(offered(manifest), why))
            }
        }
    }

    fn verify_image(&self, dir: &Path, meta: &SnapshotMeta) -> Result<(), Unfit> {
        let mark = self.store.verify(dir).map_err(|error| match error {
            StorageError::StateDamaged { what, .. } => Unfit::Damaged(what),
            StorageError::JournalDamaged {
                journal, at, why, ..
            } => Unfit::Damaged(format!("journal {journal} at offset {at}: {why}")),
            other => Unfit::Here(other),
        })?;
        let found = AppliedMark::decode(mark).map_err(|error| Unfit::Damaged(error.to_string()))?;
        if found.meta() == *meta {
            Ok(())
        } else {
            let found = found.meta();
            Err(Unfit::Damaged(format!(
                "the received files belong to snapshot {found}, but the sender announced snapshot \
                 {meta}"
            )))
        }
    }

    fn check_not_damaged(&self, image: OfferedImage) -> Result<(), Status> {
        let damaged = self.damaged.lock();
        match &*damaged {
            Some((known, why)) if *known == image => Err(damaged_image(why)),
            _ => Ok(()),
        }
    }

    fn note_damaged(&self, image: OfferedImage, why: String) -> Status {
        let status = damaged_image(&why);
        *self.damaged.lock() = Some((image, why));
        status
    }
}

/// The answer to a sender whose image is no longer the one that is received.
fn superseded() -> Status {
    Status::unavailable("the transfer of another Raft snapshot has replaced this transfer")
}

/// Why a received image is not handed to Raft.
enum Unfit {
    /// The image is damaged: no store made it.
    Damaged(String),
    /// The image could not be read on this node.
    Here(StorageError),
}

/// Reports a damaged image as a failed precondition: the leader then waits before it offers the image again, and does not send
/// it.
fn damaged_image(why: &str) -> Status {
    let mut status = Status::failed_precondition(format!("this snapshot is damaged: {why}"));
    status.metadata_mut().insert(DAMAGED, 1.into());
    status
}

/// Checks that a chunk lies within a file of `size`, and matches its checksum.
fn check_chunk(chunk: &pb::SnapshotChunk, size: Option<u64>) -> Result<(), Status> {
    let size = size.ok_or_else(|| {
        refused(format!(
            "received a chunk of {:?}, which is not a file of the offered snapshot",
            chunk.file
        ))
    })?;
    let end = chunk.at.checked_add(chunk.data.len() as u64);
    if end.is_none_or(|end| end > size) {
        return Err(refused(format!(
            "a chunk goes beyond the end of snapshot file {:?}",
            chunk.file
        )));
    }
    if crc32c::crc32c(&chunk.data) != chunk.crc32c {
        return Err(Status::data_loss(format!(
            "snapshot file {:?} was corrupted in transit, at offset {}",
            chunk.file, chunk.at
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
