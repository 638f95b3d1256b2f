//! Frees the beginning of the local journal, once a fold or a checkpoint has made it needless.

use std::{path::PathBuf, sync::Arc};

use tokio::sync::watch;

use crate::{
    client::{
        Client, ClientError, WorkerIdentity,
        identity::Provenance,
        local_journal::{Beginning, Local, MadeFiles, Segments},
    },
    domain::{JournalRef, Offset},
    env::{sync::Mutex, task},
};

#[derive(Debug)]
pub(super) struct Trimmer {
    pub(super) client: Client,
    pub(super) journal: JournalRef,
    pub(super) identity: WorkerIdentity,
    pub(super) provenance: Provenance,
    pub(super) directory: PathBuf,
    pub(super) local: Arc<Mutex<Local>>,
    /// Where the local journal began when the directory was opened.
    pub(super) begin: Offset,
    pub(super) is_closed: Arc<Mutex<bool>>,
}

impl Trimmer {
    /// Follows the offset from which the journal is needed. A trim makes up for any that has failed.
    pub(super) async fn run(mut self, mut needed_from: watch::Receiver<Offset>) {
        let mut trimmed = self.release_left().await;
        loop {
            if let Err(error) = trimmed {
                tracing::warn!(journal = %self.journal, %error, "cannot free the disk space of the local journal's old records for now");
            }
            if needed_from.changed().await.is_err() {
                return;
            }
            let at = *needed_from.borrow_and_update();
            trimmed = self.trim(at).await;
        }
    }

    async fn trim(&mut self, at: Offset) -> Result<(), ClientError> {
        // A change that hangs on the disk holds this lock, and must not block the runtime.
        let local = self.local.clone();
        let made = task::blocking(move || local.lock().made.clone()).await;
        let beginning = Beginning { at, made };
        if !beginning.is_long() {
            return Ok(());
        }

        self.provenance.confirm(&self.client).await;
        let (directory, journal) = (self.directory.clone(), self.journal.journal.clone());
        let (identity, provenance) = (self.identity.clone(), self.provenance.clone());
        self.while_open(move |file| {
            // A cluster that goes back to before this offset must be recognised as older.
            identity.write_with(&directory, &provenance)?;
            // IMPORTANT: what is released must not be needed to know the files.
            beginning.write(&directory, &journal)?;
            beginning.release(file)
        })
        .await
    }

    /// Finishes a trim that a crash has interrupted.
    async fn release_left(&self) -> Result<(), ClientError> {
        let beginning = Beginning {
            at: self.begin,
            made: MadeFiles::default(),
        };
        if !beginning.is_long() {
            return Ok(());
        }
        self.while_open(move |file| beginning.release(file)).await
    }

    /// Changes the local journal's file, unless the directory is closed: then it may be another process's.
    async fn while_open(
        &self,
        change: impl FnOnce(&Segments) -> Result<(), ClientError> + Send + 'static,
    ) -> Result<(), ClientError> {
        let (local, is_closed) = (self.local.clone(), self.is_closed.clone());
        let changing = move || {
            let file = local.lock().journal.file();
            let is_closed = is_closed.lock();
            match *is_closed {
                true => Ok(()),
                false => change(&file),
            }
        };
        task::blocking(changing).await
    }
}
