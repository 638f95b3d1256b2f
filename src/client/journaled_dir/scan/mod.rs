//! Finds the changes that other code has made in a worker's directory, and appends them to its
//! journal. Here the files change first, so such a directory is restored at each start.
//!
//! | file | job |
//! | --- | --- |
//! | `tree.rs` | lists the directory, and refuses what cannot be saved |
//! | `index.rs` | chooses the files to read, and detects a file that changes meanwhile |
//! | `blocks.rs` | finds the changed blocks of one file |
//! | `attributes.rs` | saves directories and permissions |

mod attributes;
mod blocks;
mod index;
mod tree;

use std::{
    path::PathBuf,
    sync::{
        Arc, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

pub(in crate::client) use self::{
    attributes::{FILE as ATTRIBUTES_FILE, apply as apply_attributes},
    tree::{Excludes, refuse_foreign},
};
use super::JournaledDir;
use crate::{
    client::ClientError,
    codec::ops::{Op, SCANNED_TAG},
    domain::JournalKind,
    env::{sync::Mutex, task},
};
use index::Context;
pub(super) use index::Index;

#[derive(Debug, thiserror::Error)]
pub(in crate::client) enum ScanError {
    #[error("{0:?} has changed while it was being read")]
    Changed(PathBuf),
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Has no index while the scan is off. A scan holds the lock, so the directory's methods wait for it.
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
    /// Turns the scan on. The directory must be as a restore has left it, after
    /// [`apply_attributes`] has returned these `attributes`.
    pub(in crate::client) async fn begin_scans(
        &self,
        excludes: Excludes,
        attributes: Vec<u8>,
    ) -> Result<(), ClientError> {
        self.local().next_tag = SCANNED_TAG;
        let ops = self
            .identity
            .journals
            .iter()
            .filter(|(_, kind)| **kind == JournalKind::Ops);
        let place = (
            self.directory.clone(),
            ops.map(|(name, _)| name.clone()).collect(),
        );
        let begun = self.with_index(move |index, context| {
            // The journal has these files already.
            let context = Context {
                append: &|_| Ok(()),
                ..*context
            };
            *index = Some(Index::of_restored(
                place,
                (excludes, &attributes),
                &context,
            )?);
            Ok(())
        });
        begun.await.map_err(|error| match error {
            ScanError::Client(error) => error,
            changed => ClientError::unusable(
                &self.directory,
                changed.to_string(),
                "stop the process that writes that file, and then resume again",
            ),
        })
    }

    /// Appends all changes that were made without this type's methods, unless the scan is off.
    ///
    /// # Errors
    /// A path cannot be saved, or has changed during the call. The journal may then end with a torn
    /// copy, so no checkpoint may follow before a call succeeds.
    pub(in crate::client) async fn scan(&self) -> Result<(), ScanError> {
        if let Some(failure) = self.handle.failure() {
            return Err(failure.into());
        }
        self.with_index(|index, context| index.as_mut().map_or(Ok(()), |it| it.save(context)))
            .await
    }

    async fn with_index(
        &self,
        work: impl FnOnce(&mut Option<Index>, &Context<'_>) -> Result<(), ScanError> + Send + 'static,
    ) -> Result<(), ScanError> {
        let (index, local) = (self.scanner.0.clone(), self.local.clone());
        let (names, announce) = (self.names.clone(), self.mirror.announcer());
        let cancel = CancelOnDrop::default();
        let flag = cancel.0.clone();

        task::blocking(move || {
            let (mut index, is_cancelled) = (index.lock(), || flag.load(Ordering::Relaxed));
            if is_cancelled() {
                return Ok(());
            }

            let append = |op: Op| {
                if let Op::Remove { path } = &op {
                    names.lock().note_removed(path);
                }
                local.lock().append_applied(op).map(&announce)
            };
            let journals = names.lock().raw_journals.clone();
            let context = Context {
                journals: &journals,
                is_cancelled: &is_cancelled,
                append: &append,
            };
            work(&mut index, &context)
        })
        .await
    }
}
