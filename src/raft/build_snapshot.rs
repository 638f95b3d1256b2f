//! Builds and installs this node's images, one at a time, and knows the newest.

use std::{collections::BTreeMap, io, path::Path, sync::Arc, time::Duration};

use openraft::{RaftSnapshotBuilder, alias::SnapshotOf};

use super::{
    snapshot::{SnapshotDir, SnapshotHandle, SnapshotLock, checksum},
    transfers::Image,
    types::{AppliedMark, SnapshotMeta, TypeConfig},
};
use crate::{
    domain::{JournalId, Offset, OffsetRange},
    env::{fs, sync::RwLock, task, time},
    rules::State,
    storage::{
        StorageError, is_corrupt_read,
        state::{StateStore, StateWriter},
        wal::Wal,
    },
};

/// The newest snapshot. Replaced only while holding the [`SnapshotLock`].
pub type Current = Arc<RwLock<Option<Image>>>;

/// How long a builder that found no room for a snapshot waits.
const ROOM_AGAIN: Duration = Duration::from_secs(1);
/// How long a damaged image waits for the repair of the state that it shares the damage with.
const REPAIRED_WITHIN: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

fn other(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

/// Whether the state itself lacks the byte at `at`. If so, it is refilled from another member.
fn is_damaged(store: &Arc<dyn StateStore>, journal: JournalId, at: Offset) -> bool {
    let range = OffsetRange {
        from: at,
        to: Offset(at.0.saturating_add(1)),
    };
    let is_damaged = store.read(journal, range, 1).is_err();
    if is_damaged {
        store.found_damaged(journal);
    }
    is_damaged
}

/// Reads an image until it meets damage. Returns that, and the journal if the state has the same damage.
fn find_damage(
    store: &Arc<dyn StateStore>,
    image: &SnapshotHandle,
    promised: Option<&SnapshotMeta>,
) -> Option<(io::Error, Option<JournalId>)> {
    match store.verify(image.dir()) {
        Err(error @ StorageError::JournalDamaged { journal, at, .. })
            if is_damaged(store, journal, at) =>
        {
            Some((error.into(), Some(journal)))
        }
        verified => {
            // RocksDB takes a shortened manifest for an interrupted write, and opens an earlier state.
            let is_whole = verified.map_err(io::Error::from).and_then(|mark| {
                let applied = AppliedMark::decode(mark).map_err(other)?;
                promised.map_or(Ok(()), |it| check_end(&applied, it))
            });
            let checked = check_files(&**store, image).and(is_whole);
            checked.err().map(|error| (error, None))
        }
    }
}

fn check_end(applied: &AppliedMark, promised: &SnapshotMeta) -> io::Result<()> {
    if applied.log_id == promised.last_log_id {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the Raft snapshot to install ends at log entry {:?}, but was expected to end at {:?}",
        applied.log_id, promised.last_log_id
    )))
}

/// Reads all files of an image as a transfer does, including the parts that no chunk is in. Reports
/// the corrupt ones to the store, and returns one of them.
fn check_files(store: &dyn StateStore, image: &SnapshotHandle) -> io::Result<()> {
    // The list is unknown if a file cannot be read, which the loop finds too.
    let offered = image.files().unwrap_or_default().into_iter();
    let offered: BTreeMap<_, _> = offered.map(|it| (it.name, (it.bytes, it.crc32c))).collect();

    let mut result = Ok(());
    for name in fs::list_dir(image.dir())? {
        let path = image.dir().join(&name);
        let why = match (checksum(&path), offered.get(&*name.to_string_lossy())) {
            (Ok(found), Some(offered)) if found != *offered => {
                "its checksum has changed".to_owned()
            }
            (Ok(_), _) => continue,
            (Err(error), _) if is_corrupt_read(&error) => error.to_string(),
            (Err(error), _) => return Err(error),
        };
        store.found_corrupt_file(&path, &why);
        result = Err(io::Error::other(format!("{}: {why}", path.display())));
    }
    result
}

/// Builds snapshots while entries are being applied; reads from the image itself what it contains.
#[derive(Debug, Clone)]
pub struct SnapshotBuilder {
    pub(super) store: Arc<dyn StateStore>,
    pub(super) writer: StateWriter,
    /// Index after the last entry applied when this was made: the image contains at least everything before it.
    pub(super) end: u64,
    pub(super) snapshots: SnapshotDir,
    pub(super) current: Current,
    pub(super) wal: Wal,
}

impl SnapshotBuilder {
    /// Reads a whole image that another member has refused as damaged, or that could not be sent. If it is damaged, replaces it by
    /// another one of the state.
    ///
    /// # Errors
    /// When no other one can be built.
    pub(super) async fn replace_if_damaged(&self, image: SnapshotHandle) -> io::Result<()> {
        // Members go on refusing an image while it is being replaced.
        if image.is_discarded() {
            return Ok(());
        }
        let (store, doubted) = (self.store.clone(), image.clone());
        let current = self.current.read().clone();
        let promised = current
            .filter(|(_, it)| it.dir() == image.dir())
            .map(|it| it.0);
        let found = task::blocking(move || find_damage(&store, &doubted, promised.as_ref()));
        let Some((why, journal)) = found.await else {
            // Members of release 0.5.0 and older also refuse a file that they have resumed wrongly.
            tracing::info!(dir = %image.dir().display(), "a member refused a snapshot, but this node's copy of it is intact");
            image.refused_in_error();
            return Ok(());
        };
        tracing::warn!(%why, "a snapshot is corrupt and is removed; another is built from the state");

        // Before the repair, the next image would have the same corrupt bytes.
        let until = time::deadline(REPAIRED_WITHIN);
        let awaits_repair = || journal.is_some_and(|it| self.store.damaged().contains(&it));
        while awaits_repair() && time::Instant::now() < until {
            time::sleep(LOOK_AGAIN).await;
        }

        // IMPORTANT: it stays the newest until the other one is there, for Raft stops on a leader that has none. Its files go
        // now, and not when the last handle is dropped: the other image may have the same name.
        let lock = self.snapshots.lock().await;
        let discarded = task::blocking(move || {
            image.discard();
            lock
        });
        let (_, image) = self.build_new(discarded.await).await?;
        if journal.is_some() {
            return Ok(());
        }

        let store = self.store.clone();
        task::blocking(move || match store.verify(image.dir()) {
            Ok(_) => {}
            // The next refusal then has an image built that is whole.
            Err(StorageError::JournalDamaged { journal, at, .. }) if is_damaged(&store, journal, at) => {}
            // The state has the same corrupt table, so this node is refilled.
            Err(StorageError::StateDamaged { .. }) if store.corruption().of_tables.is_some() => {}
            Err(error) => tracing::error!(
                %error,
                "this node's state is corrupt, so it cannot bring other members up to date: transfer leadership with `dos-cluster \
                 leader transfer`, remove this member and join it again with an empty data directory"
            ),
        })
        .await;
        Ok(())
    }

    pub(super) async fn build(&self) -> io::Result<Image> {
        let lock = self.snapshots.lock().await;
        self.build_in(lock).await
    }

    /// Returns the newest image: the existing one if nothing was applied since, else a new one.
    pub(super) async fn build_in(&self, lock: SnapshotLock) -> io::Result<Image> {
        self.writer.reach(self.end).await?;
        let builder = self.clone();
        let newest = task::blocking(move || {
            let applied = AppliedMark::decode(builder.store.applied()?).map_err(other)?;
            let current = builder.current.write().clone();
            io::Result::Ok(current.filter(|(meta, _)| meta.last_log_id >= applied.log_id))
        });
        match newest.await? {
            Some(newest) => Ok(newest),
            None => self.build_new(lock).await,
        }
    }

    /// Builds an image. The lock moves along with the work, so a build whose caller has gone leaves only files that the next build
    /// removes.
    async fn build_new(&self, lock: SnapshotLock) -> io::Result<Image> {
        let mut lock = lock;
        let building = loop {
            let builder = self.clone();
            let built = task::blocking(move || {
                let building = builder.snapshots.building(&lock);
                let built = builder.store.snapshot(&building);
                (lock, built.map(|()| building))
            });
            let (held, built) = built.await;
            lock = held;
            match built {
                // IMPORTANT: Raft stops when no snapshot can be built. Without one the log is kept, and that is all.
                Err(error) if error.is_full() => {
                    tracing::debug!(%error, "no room for a snapshot; trying again");
                    time::sleep(ROOM_AGAIN).await;
                }
                built => break built?,
            }
        };
        // IMPORTANT: the store may have left bytes in the segment that the log writes to. An image must not change any more.
        self.wal.seal_shared().await?;
        let builder = self.clone();
        task::blocking(move || builder.complete(&lock, &building)).await
    }

    /// Makes a built image the newest.
    fn complete(&self, lock: &SnapshotLock, building: &Path) -> io::Result<Image> {
        // The image may contain more than the applied mark read above, when something was applied meanwhile.
        let mark = self.store.snapshot_applied(building)?;
        let meta = AppliedMark::decode(mark).map_err(other)?.meta();
        let handle = self.snapshots.complete(lock, building, &meta)?;
        let older = self.current.write().replace((meta.clone(), handle.clone()));
        if let Some((_, older)) = older.filter(|(_, older)| older.dir() != handle.dir()) {
            handle.inherit(&older);
            // The log must not get a file with a bad sector: a start reads all of each segment.
            match self.store.corruption().reads {
                0 => older.recycle_into(self.wal.dir()),
                _ => older.replaced(),
            }
        }
        Ok((meta, handle))
    }

    /// Replaces the state by an image, after checking that it ends where `promised` says.
    pub(super) fn install(
        &self,
        promised: &SnapshotMeta,
        image: &SnapshotHandle,
    ) -> io::Result<(AppliedMark, State)> {
        let mark = if image.is_verified() {
            self.store.snapshot_applied(image.dir())?
        } else {
            self.store.verify(image.dir())?
        };
        let applied = AppliedMark::decode(mark).map_err(other)?;
        check_end(&applied, promised)?;
        let state = self.store.install(image.dir())?;
        // When the store falls back to the current snapshot, installing consumes that snapshot's files.
        self.current
            .write()
            .take_if(|(_, current)| current.dir() == image.dir());
        Ok((applied, state))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotHandle>> {
        let (meta, snapshot) = self.build().await?;
        Ok(SnapshotOf::<TypeConfig, SnapshotHandle> { meta, snapshot })
    }
}
