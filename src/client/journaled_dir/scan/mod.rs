//! Saves the directory of a job's worker as a [volume](crate::client::volume::format) in its journal.
//!
//! The directory has plain files, which other code may change. A scan finds those changes. Here the
//! files change before the journal does, so such a directory is restored at each start.
//!
//! | file | job |
//! | --- | --- |
//! | `listing.rs` | lists the directory, and refuses what cannot be saved |
//! | `excludes.rs` | the paths that are left out |
//! | `pass.rs` | compares the directory with the index, and detects a file that changes meanwhile |
//! | `index.rs` | knows what the journal has, and follows the directory's methods |
//! | `tables.rs` | the records for names and attributes |
//! | `blocks.rs` | finds the changed blocks of one file |

mod blocks;
mod excludes;
mod index;
mod listing;
mod pass;
mod tables;

use std::{
    path::PathBuf,
    sync::{
        Arc, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

pub(in crate::client) use self::{
    excludes::Excludes,
    listing::{refuse_foreign, refuse_read_only},
};
use super::JournaledDir;
use crate::{
    client::{
        ClientError,
        retry::Backoff,
        volume::format::{JOB_VOLUME, OLD_ATTRIBUTES_FILE},
    },
    codec::ops::{Op, SCANNED_TAG},
    domain::JournalKind,
    env::{
        sync::Mutex,
        task,
        time::{self, Instant},
    },
};
pub(super) use index::Index;
use pass::Context;

/// A scan looks again while files change: at least so often, and for so long.
const ATTEMPTS_MIN: u32 = 3;
const LOOK_AGAIN_FOR: Duration = Duration::from_secs(10);
/// The pauses grow, because each attempt sends what has changed.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

#[derive(Debug, thiserror::Error)]
pub(in crate::client) enum ScanError {
    #[error("{0:?} has changed while it was being read")]
    Changed(PathBuf),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Has an index if the worker is a job's. A scan holds the lock, so the directory's methods wait for it.
#[derive(Debug, Default)]
pub(super) struct Scanner(Arc<Mutex<Option<Index>>>);

impl Scanner {
    pub(super) fn lock(&self) -> MutexGuard<'_, Option<Index>> {
        self.0.lock()
    }
}

impl Drop for Scanner {
    /// Waits for a cancelled scan to end, before the directory becomes another process's.
    fn drop(&mut self) {
        self.lock().take();
    }
}

/// Cancels a scan when its caller has stopped waiting.
#[derive(Default)]
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl JournaledDir {
    /// Reads a directory that a restore has just made. Without `excludes`, the scan stays off.
    ///
    /// If the journal has the files under their own names, as before release 0.7.0, they are moved
    /// into a volume.
    pub(in crate::client) async fn begin_volume(
        &self,
        excludes: Option<Excludes>,
    ) -> Result<(), ClientError> {
        let (restored_end, old_files) = {
            let mut local = self.local();
            if excludes.is_some() {
                local.next_tag = SCANNED_TAG;
            }
            (local.journal.length(), local.forget_files().paths())
        };
        let journals = self.identity.journals.iter();
        let ops = journals.filter(|(_, kind)| **kind == JournalKind::Ops);
        let place = (
            self.directory.clone(),
            ops.map(|(name, _)| name.clone()).collect(),
        );

        let (local, makes_room) = (self.local.clone(), self.makes_room.clone());
        let begun = self.with_index(move |index, context| {
            let index = index.insert(Index::open(place, excludes)?);
            index.read_restored(context)?;
            if index.tables.is_complete() {
                return Ok(());
            }

            index.tables.complete(context.append)?;
            let mut removals = old_files.into_iter().map(|path| Op::Remove { path });
            removals.try_for_each(context.append)?;
            // Release 0.6.0 would resume without any of the files. It refuses this list instead.
            (context.append)(Op::WriteV {
                offset: 0,
                path: OLD_ATTRIBUTES_FILE.into(),
                data: JOB_VOLUME.into(),
            })?;
            makes_room.replace_files(local.lock().journal.length());
            Ok(())
        });
        begun.await.map_err(|error| match error {
            ScanError::Client(error) => error,
            changed => ClientError::unusable(
                &self.directory,
                changed.to_string(),
                "stop the process that writes that file, and then resume again",
            ),
        })?;
        self.note_saved(restored_end);
        Ok(())
    }

    /// Appends all changes that the journal lacks. Waits for a while for files that keep changing.
    ///
    /// # Errors
    /// A path cannot be saved, or is still changing. The journal may then end with a torn copy, so no
    /// checkpoint may follow before a call succeeds.
    pub(in crate::client) async fn scan(&self) -> Result<(), ScanError> {
        let (began, mut backoff) = (Instant::now(), Backoff::new(PAUSES.0, PAUSES.1));
        for attempt in 1.. {
            if let Some(failure) = self.handle.failure() {
                return Err(failure.into());
            }
            let saved = self.with_index(|index, context| match index {
                Some(index) => index.save(context),
                None => Ok(()),
            });
            match saved.await {
                Err(ScanError::Changed(_))
                    if attempt < ATTEMPTS_MIN || began.elapsed() < LOOK_AGAIN_FOR =>
                {
                    time::sleep(backoff.pause()).await;
                }
                Err(error) => return Err(error),
                Ok(()) => break,
            }
        }
        Ok(())
    }

    async fn with_index(
        &self,
        work: impl FnOnce(&mut Option<Index>, &Context<'_>) -> Result<(), ScanError> + Send + 'static,
    ) -> Result<(), ScanError> {
        let (index, local) = (self.scanner.0.clone(), self.local.clone());
        let (names, announce) = (self.raw_journals.clone(), self.mirror.announcer());
        let cancel = CancelOnDrop::default();
        let flag = cancel.0.clone();

        task::blocking(move || {
            let (mut index, is_cancelled) = (index.lock(), || flag.load(Ordering::Relaxed));
            if is_cancelled() {
                return Ok(());
            }

            let journals = names.lock().clone();
            let context = Context {
                journals: &journals,
                is_cancelled: &is_cancelled,
                append: &|op| local.lock().append_applied(op).map(&announce),
            };
            let done = work(&mut index, &context);
            if let Some(sizes) = index.as_mut().map(Index::take_sizes) {
                let mut local = local.lock();
                local.files_bytes = Some(sizes.bytes);
                local.note_freed(sizes.freed_bytes);
            }
            done
        })
        .await
    }
}
