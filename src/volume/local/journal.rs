//! A [`JournaledDir`] that holds a [volume](crate::client::volume::format). It differs from others in three ways: a change that the disk refuses
//! is undone, changes are sent only when the caller asks, and the local journal is freed as soon as it is durable.

use std::{
    io,
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use super::{
    Affiliation, WriteBack, checksums,
    repair::UndoLog,
    saved::{Saved, Schedule},
    trim::{Marks, trim},
};
use crate::{
    client::{
        Client, ClientError, MirrorHandle,
        identity::Provenance,
        journaled_dir::{FoldOptions, JournaledDir, JournaledDirOptions, Mode, open::open},
        local_journal::Beginning,
        mirror,
        volume::{
            format::{TableChecksums, Tree, Xattrs, journal_name},
            resync::draft::Draft,
        },
    },
    codec::ops::{Op, OpRecord},
    domain::{Offset, OffsetRange, WorkerRef},
    env::{fs, sync::Mutex, task},
};

/// The upper half of a record's tag is the epoch that wrote it.
pub(crate) const EPOCH_SHIFT: u32 = 32;
/// Unsent changes are sent at this size in any case.
const GATHERED_BYTES_MAX: u64 = 256 << 10;
const LARGE_REMOVAL_BYTES: u64 = 4 << 20;
/// What follows a removal, and an `fsync` waits for: the slots of the file, and the times of its directory.
const AFTER_REMOVAL_BYTES: u64 = 64 << 10;

/// More sets of attributes would delay a failover. The others are checked at their first use.
const SETS_AT_START_MAX: usize = 256;

/// The journal of a volume, open for writing.
#[derive(Debug)]
pub(crate) struct VolumeJournal {
    dir: JournaledDir,
    affiliation: Arc<Affiliation>,
    /// The offset after the last change that was applied. Reading it never waits for a change that hangs on the disk.
    end: AtomicU64,
    marks: Mutex<Marks>,
    /// The bytes that removals have freed since the cluster was last asked to take them, and where the journal ended then.
    freed: Mutex<(u64, Offset)>,
    tracked: Mutex<Weak<Mutex<UndoLog>>>,
    /// `None` if the servers do not serve them.
    pub(super) checksums: Mutex<Option<Box<TableChecksums>>>,
    saving: Mutex<Schedule>,
    pub(in crate::volume) write_back: WriteBack,
}

impl VolumeJournal {
    /// As [`JournaledDir::open`].
    pub(in crate::volume) async fn open(
        client: &Client,
        worker: &WorkerRef,
        directory: &Path,
        known: Option<Beginning>,
    ) -> Result<Self, ClientError> {
        let options = JournaledDirOptions {
            journal: Some(journal_name()),
            window_bytes: None,
        };
        let mut dir = Box::pin(open(
            client,
            worker,
            directory,
            options,
            Mode::Volume,
            known,
        ))
        .await?;
        // The caller writes the files, so closing must sync all of them.
        dir.unclean = true;
        // Records of two epochs always differ, so the end of a journal tells whose it is.
        dir.local().next_tag = dir.epoch().0 << EPOCH_SHIFT | 1;
        let end = dir.local().journal.length().0.into();
        let affiliation = Arc::new(Affiliation {
            client: client.clone(),
            journal: worker.journal(journal_name()),
            epoch: dir.epoch(),
            mirror: dir.handle.clone(),
            directory: Mutex::new(Some(directory.to_owned())),
            cluster: Mutex::new(Provenance::read(directory)?.cluster),
        });
        Ok(Self {
            affiliation,
            dir,
            end,
            marks: Mutex::default(),
            freed: Mutex::default(),
            tracked: Mutex::default(),
            checksums: Mutex::default(),
            saving: Mutex::default(),
            write_back: WriteBack::default(),
        })
    }

    /// Sets the checksums that the tables must have now. Fetches them unless they are `known`.
    pub(in crate::volume) async fn expect_tables(
        &self,
        mut known: Option<Box<TableChecksums>>,
    ) -> Result<(), ClientError> {
        let Affiliation {
            client, journal, ..
        } = &*self.affiliation;
        if known.is_none() {
            let stat = mirror::stat(client, journal)
                .await?
                .stat
                .unwrap_or_default();
            let local = (self.directory(), self.dir.local().journal.file());
            known = checksums::get(client, (journal, &stat), local, self.end())
                .await?
                .map(Box::new);
        }
        if known.is_none() {
            tracing::warn!(
                "the servers cannot verify the local tables, so the space of deleted files that \
                 were still open is not freed"
            );
        }
        *self.checksums.lock() = known;
        Ok(())
    }

    /// Completes the `known` tables. Also returns whether they are verified to be the cluster's.
    pub(crate) fn load_tables(&self, known: Tree) -> Result<(Tree, bool), ClientError> {
        let checksums = self.checksums.lock();
        let expected = checksums.as_deref();
        let tree = known.refresh_verified(self.directory(), expected)?;
        Ok((
            tree.check_sets(self.directory(), expected, SETS_AT_START_MAX)?,
            expected.is_some(),
        ))
    }

    /// As [`TableChecksums::check_set`].
    pub(crate) fn check_set(&self, inode: usize, set: &Xattrs) -> io::Result<()> {
        self.checksums
            .lock()
            .as_ref()
            .map_or(Ok(()), |it| it.check_set(inode, set))
    }

    /// As [`JournaledDir::fold_when`].
    pub(crate) fn fold_when(&self, options: FoldOptions) {
        self.dir.fold_when(options);
    }

    pub(crate) fn affiliation(&self) -> &Arc<Affiliation> {
        &self.affiliation
    }

    pub(crate) fn mirror(&self) -> &MirrorHandle {
        &self.dir.handle
    }

    /// The error after which nothing can be recorded any more.
    pub(crate) fn failure(&self) -> Option<ClientError> {
        self.dir
            .handle
            .failure()
            .or_else(|| self.dir.local().broken.clone())
    }

    /// The same, as far as that is known without waiting for the disk.
    pub(crate) fn known_failure(&self) -> Option<ClientError> {
        self.dir
            .handle
            .failure()
            .or_else(|| self.dir.local.try_lock()?.broken.clone())
    }

    /// Journals a change, and has `apply` make it by one system call, which returns the bytes written. The journal keeps exactly what
    /// was applied: nothing after an error, and a part after a short write.
    pub(crate) fn record(
        &self,
        op: Op,
        apply: &dyn Fn() -> io::Result<usize>,
    ) -> io::Result<usize> {
        if let Some(failure) = self.failure() {
            return Err(io::Error::other(failure));
        }
        let local = &mut *self.dir.local();
        let (at, mut record) = (
            local.journal.length(),
            OpRecord {
                tag: local.next_tag,
                op,
            },
        );
        let tracked = self.tracked.lock().upgrade();
        let undo = tracked.and_then(|it| {
            it.lock().undo_of(
                self.dir.path(),
                &local.made,
                self.checksums.lock().as_deref(),
                &record.op,
            )
        });
        let applied = local
            .journal
            .append(&record)
            .map_err(os_error)
            .and_then(|_| apply());
        let corrected = match (&applied, &mut record.op) {
            (Err(_), _) => local.journal.cut(at),
            (Ok(written), Op::WriteV { data, .. }) if *written < data.len() => {
                data.truncate(*written);
                local
                    .journal
                    .cut(at)
                    .and_then(|()| local.journal.append(&record).map(drop))
            }
            _ => Ok(()),
        };
        if let Err(error) = corrected {
            local.broken = Some(error.clone());
            return Err(io::Error::other(error));
        }
        let written = applied?;
        local.made.note(&record.op);
        self.write_back.note(&record.op);
        self.checksums
            .lock()
            .iter_mut()
            .for_each(|it| it.note(&record.op));
        self.end.store(local.journal.length().0, Ordering::Release);
        // IMPORTANT: after the end is stored, so that `track` misses no change.
        if let Some(undo_log) = self.tracked.lock().upgrade() {
            let place = OffsetRange {
                from: at,
                to: self.end(),
            };
            undo_log.lock().add(&record.op, place, undo);
        }
        self.marks.lock().note(at);
        if self.end().since(self.dir.handle.announced()) >= GATHERED_BYTES_MAX {
            self.send();
        }
        Ok(written)
    }

    /// Notes that the last change has freed so many bytes. A full cluster must take all that comes before it, so it is asked to once
    /// removals outweigh that, or are large.
    pub(crate) fn freed(&self, bytes: u64) {
        let end = self.end();
        let (freed, asked_to) = &mut *self.freed.lock();
        *freed += bytes;
        if *freed
            >= end
                .since(self.dir.durable().max(*asked_to))
                .min(LARGE_REMOVAL_BYTES)
        {
            (*freed, *asked_to) = (0, end);
            self.dir
                .makes_room
                .extend(Offset(end.0 + AFTER_REMOVAL_BYTES));
        }
    }

    /// Asks a full cluster to take the changes up to `end`, because no file can be removed before they are durable.
    pub(crate) fn insist(&self, end: Offset) {
        self.dir.makes_room.extend(end);
    }

    /// The length that its changes have given a file, unless that is empty or not known.
    pub(crate) fn length(&self, path: &str) -> Option<u64> {
        self.dir
            .local()
            .made
            .least_length(path.as_bytes())
            .filter(|it| *it > 0)
    }

    /// Fails for good if a file has another length than its changes gave it: the program would append at the wrong offset.
    pub(crate) fn check_length(&self, path: &str, length: Option<u64>) -> io::Result<()> {
        let damage = crate::client::volume::resync::lengths::damage(
            &self.dir.local().made,
            path.as_bytes(),
            length,
        );
        damage.map_or(Ok(()), |it| Err(self.give_up(&it)))
    }

    /// The same if the read of a file has met corruption. Returns the error for the program.
    pub(crate) fn read_failed(&self, path: &str, error: io::Error) -> io::Error {
        match fs::is_bad_sector(&error) || error.kind() == io::ErrorKind::InvalidData {
            true => self.give_up(&format!("its file {path} cannot be read: {error}")),
            false => error,
        }
    }

    /// Records nothing more, and has the next start repair the copy.
    fn give_up(&self, damage: &str) -> io::Error {
        let error = super::trust::withdraw(self.dir.path())
            .err()
            .unwrap_or_else(|| {
                ClientError::unusable(
                    self.dir.path().to_owned(),
                    format!("the local copy is corrupt: {damage}"),
                    "start `dos-cluster run` again, which restores the copy from the cluster",
                )
            });
        self.dir.local().broken = Some(error.clone());
        io::Error::other(error)
    }

    /// Notes in `undo_log` all changes after the offset that it returns, as long as that is kept.
    pub(super) fn track(&self, undo_log: &Arc<Mutex<UndoLog>>) -> Offset {
        *self.tracked.lock() = Arc::downgrade(undo_log);
        self.send()
    }

    /// Writes the list of the files as it is then into a nameless file. That blocks, so it is left to the caller.
    pub(super) fn drafter(&self) -> impl FnOnce() -> io::Result<Draft> + use<> {
        let (local, directory) = (Arc::downgrade(&self.dir.local), self.directory().to_owned());
        move || {
            let local = local.upgrade().ok_or(io::ErrorKind::Interrupted)?;
            let encoded = local.lock().made.encode(&journal_name(), Offset::ZERO);
            Draft::write(&directory, &encoded.map_err(io::Error::other)?)
        }
    }

    pub(super) fn directory(&self) -> &Path {
        self.dir.path()
    }

    /// Closes it without a sync, and returns its end, unless journal and files differ.
    pub(super) fn leave(self) -> Option<Beginning> {
        let local = self.dir.local.clone();
        drop(self);
        let mut local = local.lock();
        local.broken.is_none().then(|| local.take_end())
    }

    /// The offset after the last change.
    pub(crate) fn end(&self) -> Offset {
        Offset(self.end.load(Ordering::Acquire))
    }

    /// Starts to send all changes so far; returns their end.
    pub(crate) fn send(&self) -> Offset {
        let end = self.end();
        if end > self.dir.handle.announced() {
            self.dir.mirror.grown(end);
        }
        end
    }

    /// Frees what is durable of the local journal. Blocks.
    pub(crate) fn trim(&self) -> Result<(), ClientError> {
        trim(
            &self.dir.directory,
            &self.dir.local,
            &self.marks,
            self.dir.durable(),
        )
    }

    /// Saves the checksums of the tables for the next start, if that is due. Blocks.
    pub(crate) fn save_checksums(&self) {
        if self.saving.lock().is_due(self.end())
            && let Some(save) = self.saver()
        {
            save();
        }
    }

    /// Copies the checksums as they are now. Writing them blocks, so it is left to the caller.
    fn saver(&self) -> Option<impl FnOnce() + use<>> {
        let local = self.dir.local();
        let checksums = self.checksums.lock();
        let checksums = checksums.as_deref().filter(|_| local.broken.is_none())?;
        let saved = Saved::new(local.journal.length(), checksums);
        self.saving.lock().note(&saved);

        let (directory, journal) = (self.directory().to_owned(), local.journal.file());
        Some(move || saved.write(&directory, &journal))
    }

    /// As [`JournaledDir::close`]. Only when all is durable: a closed volume that differs from the cluster is never replaced.
    pub(crate) async fn close(self) -> Result<(), ClientError> {
        *self.affiliation.directory.lock() = None;
        if let Some(save) = self.saver() {
            task::blocking(save).await;
        }
        self.dir.close().await
    }
}

fn os_error(error: ClientError) -> io::Error {
    let code = match &error {
        ClientError::Local { source, .. } => source.raw_os_error(),
        _ => None,
    };
    code.map_or_else(|| io::Error::other(error), io::Error::from_raw_os_error)
}
