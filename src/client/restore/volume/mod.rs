//! Restores a worker of `run`. Its one journal is replayed like that of a [`Native`] worker, and makes a [volume](format).
//!
//! ```text
//! host     leaves it a volume, for `run`           stream       replays the journal while it arrives
//! fed      takes the journal from an archive       dry_replay   writes only the tables
//! ```

pub(super) mod dry_replay;
pub(super) mod fed;
pub(super) mod stream;

use std::{io::ErrorKind, path::PathBuf};

use super::{
    native::{Native, target::Modes},
    options::Restore,
    pipeline::Sources,
    report::{RefusalReason, Replayed},
    space,
    staging::Staging,
};
use crate::{
    client::{
        ClientError,
        volume::format::{self, Content, Tree},
    },
    domain::{TakenOver, WorkerRef},
    env::{fs, task},
};

#[derive(Debug)]
pub(crate) struct Volume {
    pub(crate) native: Native,
}

impl Volume {
    pub(super) fn retain_restorable(&mut self, taken: &mut TakenOver) {
        self.native.refuse(
            taken,
            |name| !format::is_volume(name),
            &RefusalReason::NotThisWorkers,
        );
    }

    /// As [`Strategy::make`](super::strategy::Strategy::make). Also checks the tables.
    pub(super) async fn make(
        &mut self,
        restore: &Restore<'_>,
        sources: &Sources,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Option<Replayed>, ClientError> {
        let Some(replayed) = self.replay(restore, sources, staging, taken).await? else {
            return Ok(None);
        };
        let volume = staging.files();
        let only = self.native.only.clone();
        let loaded = task::blocking(move || {
            Tree::load(&volume).map(|tree| tree.only(&only).map(|it| it.files()))
        });
        let files = loaded
            .await
            .map_err(|error| unusable(&restore.options.worker, &error))??;
        Ok(Some(Replayed { files, ..replayed }))
    }

    async fn replay(
        &mut self,
        restore: &Restore<'_>,
        sources: &Sources,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Option<Replayed>, ClientError> {
        let folds = &sources.folds;
        // Only a fetch can be bound to one member.
        let journal = taken
            .journals
            .first_key_value()
            .filter(|_| restore.from.is_none());
        let source = journal.map(|(name, (_, _, tail))| stream::Source {
            client: restore.client,
            journal: restore.options.worker.journal(name.clone()),
            padding: folds.get(name).copied().unwrap_or_default(),
            tail: *tail,
        });
        #[cfg(not(sim))]
        if let Some(source) = source.as_ref().filter(|_| !self.native.only.is_empty()) {
            staging.clear()?;
            let part = crate::client::volume::PartialCopy {
                client: restore.client,
                journal: &source.journal,
                position: source.tail,
                directory: staging.files(),
                prefix: String::new(),
                on_progress: restore.on_progress,
            };
            if let Some(members) = Box::pin(part.fetch(&self.native.only)).await? {
                return Ok(Some(Replayed {
                    fetched: [(format::journal_name(), members)].into(),
                    ..Replayed::default()
                }));
            }
            staging.clear()?;
        }
        if source.is_none() || space::fits_twice(staging, taken, folds) {
            let made = async {
                let fetched = sources.fetch(restore, staging, taken).await?;
                let replayed = self
                    .native
                    .replay(restore, staging, taken, folds, None)
                    .await?;
                Ok(replayed.map(|it| Replayed { fetched, ..it }))
            };
            match Box::pin(made).await {
                // Small files take more space than their records.
                Err(ClientError::Local { source: error, .. })
                    if source.is_some()
                        && matches!(
                            error.kind(),
                            ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                        ) => {}
                made => return made,
            }
        }
        staging.clear()?;
        staging.create_journals(taken, folds, &sources.in_segments)?;
        self.native
            .replay(restore, staging, taken, folds, source)
            .await
    }

    pub(super) fn complete(&self, staging: &Staging) -> Result<(), ClientError> {
        export(staging, &self.native.only)?;
        self.native.target.give(&staging.files(), Modes::OfVolume)
    }
}

/// Replaces a staged volume by its plain files, and returns their number.
fn export(staging: &Staging, only: &[PathBuf]) -> Result<u64, ClientError> {
    let files = staging.files();
    let volume = files.with_file_name("store");
    let moved = fs::rename(&files, &volume).and_then(|()| fs::create_private_dir_all(&files));
    moved.map_err(|e| ClientError::local("move", &files, e))?;
    let count = format::export(&volume, &files, Content::Move, only)?;
    // They would be synced with the files.
    fs::remove_dir_all(staging.journals().as_path()).ok();
    Ok(count)
}

/// The error for a volume whose records do not make a tree of files.
fn unusable(worker: &WorkerRef, why: &dyn ToString) -> ClientError {
    ClientError::NotStartable {
        worker: worker.clone(),
        why: why.to_string(),
        next:
            "run `dos-cluster export` on the worker's last primary, or restore the worker from a \
            backup"
                .into(),
    }
}
