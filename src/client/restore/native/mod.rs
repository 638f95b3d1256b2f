//! Restores a worker that has a directory for itself: its journals are replayed into files, and together they become the directory.

pub(super) mod current_files;
mod in_place;
mod job_files;
#[cfg(not(sim))]
mod job_parts;
mod old_attributes;
pub(super) mod replay;
pub(super) mod target;

use std::path::PathBuf;

use futures::future::OptionFuture;
use tokio::sync::watch;

use super::{
    folds::Folds,
    listed::Listed,
    options::{Restore, RestoreOptions, RestorePhase, Resume, watching},
    pipeline::Sources,
    report::{RefusalReason, RefusedPath, Replayed},
    segmented::Segmented,
    staging::Staging,
    volume::stream,
};
use crate::{
    client::{
        ClientError, WorkerIdentity,
        identity::{self, Provenance},
        local_journal::{Beginning, Segments},
    },
    domain::{JournalId, JournalKind, JournalName, Offset, TakenOver, journal::is_fold_copy},
    env::{fs, task},
};
pub(in crate::client) use in_place::old_content_of;
pub(super) use job_files::{has_no_paths, has_volume};
use target::{Modes, TargetDir};

/// Whether no file may have a journal's name.
fn claims_its_name((_, kind, tail): &(JournalId, JournalKind, Offset)) -> bool {
    *kind == JournalKind::Ops || *tail > Offset::ZERO
}

/// A worker with a directory for itself, which is to be restored.
#[derive(Debug)]
pub(crate) struct Native {
    pub(super) target: TargetDir,
    /// Journals whose files could not be in the directory. None of our workers makes such journals; they stay in the cluster.
    reserved: Vec<RefusedPath>,
    /// Where the local journal is to begin, if the history was folded.
    begin: Option<(JournalName, Beginning)>,
    /// Set for a copy, which gets no identity: the journals that it leaves out, because they only made its files.
    plain: Option<Segmented>,
    /// The paths that a copy is limited to, if any.
    pub(super) only: Vec<PathBuf>,
}

impl Native {
    pub(super) fn new(
        options: &RestoreOptions,
        listed: &Listed,
        plain: Option<Segmented>,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            target: TargetDir::new(options, listed)?,
            reserved: Vec::new(),
            begin: None,
            plain,
            only: Vec::new(),
        })
    }

    /// Removes journals from the takeover's list that cannot be restored.
    pub(super) fn retain_restorable(&mut self, taken: &mut TakenOver) {
        if !self.only.is_empty() {
            taken
                .journals
                .retain(|_, (_, kind, _)| *kind == JournalKind::Ops);
        }
        let is_reserved = |name: &JournalName| identity::is_own_name(name.as_str().as_bytes());
        self.refuse(taken, is_reserved, &RefusalReason::ReservedJournal);
    }

    /// Moves journals from the takeover's list to the report's refusals.
    pub(super) fn refuse(
        &mut self,
        taken: &mut TakenOver,
        is_refused: fn(&JournalName) -> bool,
        why: &RefusalReason,
    ) {
        taken
            .journals
            .retain(|name, _| !is_fold_copy(name.as_str().as_bytes()));
        let reserved = taken.journals.extract_if(.., |name, _| is_refused(name));
        self.reserved = reserved
            .map(|(journal, _)| RefusedPath {
                path: journal.to_string(),
                journal,
                offset: Offset::ZERO,
                why: why.clone(),
                records: 0,
            })
            .collect();
    }

    /// As [`Strategy::make`](super::strategy::Strategy::make), in the cheapest way that works.
    pub(super) async fn make(
        &mut self,
        restore: &Restore<'_>,
        sources: &Sources,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Option<Replayed>, ClientError> {
        let mut made = None;
        if restore.skips_history || !self.only.is_empty() {
            made = Box::pin(self.fetch_current_files(restore, sources, staging, taken)).await?;
        }
        if made.is_none() {
            let fetched = sources.fetch(restore, staging, taken).await?;
            let replayed = self.replay(restore, staging, taken, &sources.folds, None);
            made = replayed.await?.map(|it| Replayed { fetched, ..it });
        }

        if let Some(made) = &mut made {
            let (files, only) = (staging.files(), self.only.clone());
            let options = restore.options.clone();
            let counted = task::blocking(move || job_files::count(&files, &options, &only));
            made.files = counted.await?.unwrap_or(made.files);
        }
        Ok(made)
    }

    /// Replays the journals, and cuts torn ends off. Returns `None` after it has cut off a group without an end: the files have a part
    /// of that group then, and must be made again. The journals are in the staging directory, unless they come from a `source`.
    pub(super) async fn replay(
        &mut self,
        restore: &Restore<'_>,
        staging: &Staging,
        taken: &mut TakenOver,
        folds: &Folds,
        source: Option<stream::Source<'_>>,
    ) -> Result<Option<Replayed>, ClientError> {
        let total = taken.journals.values().map(|(_, _, tail)| tail.0).sum();
        let replay::Outcome {
            mut replayed,
            begin,
            open_groups,
        } = {
            let (map, staging) = (self.target.path_map(staging.files()), staging.clone());
            let folded = folds.iter().next();
            let folded = folded.map(|(name, padding)| (name.clone(), *padding));
            let journals = taken.journals.clone();
            let (done, watched) = watch::channel(0);
            let (arriving, feed) = source.as_ref().map(stream::Source::stream).unzip();
            let replaying = task::blocking(move || {
                replay::replay(map, &journals, folded, (&staging, arriving), &done)
            });
            let replayed_bytes = |done| restore.report(RestorePhase::Replaying, done, total);
            let (replayed, fed) = futures::join!(
                watching(replaying, watched, replayed_bytes),
                OptionFuture::from(feed.map(Box::pin))
            );
            let fetched = fed.transpose()?.unwrap_or_default();
            let mut outcome = replayed?;
            outcome.replayed.fetched = fetched;
            outcome
        };
        for (name, group) in open_groups {
            if restore.cut(taken, &name, group.from).await? {
                taken.cut.entry(name).or_insert(group.to);
                return Ok(None);
            }
        }
        if let Some((source, (_, begin))) = source.zip(begin.as_ref()) {
            Box::pin(source.fetch_end(staging, begin.at)).await?;
        }
        self.begin = begin;
        restore.report(RestorePhase::Replaying, total, total);
        for torn in &mut replayed.torn {
            torn.cut = restore.cut(taken, &torn.journal, torn.at).await?;
            if torn.cut {
                staging.cut_journal(&torn.journal, torn.at)?;
            }
        }
        replayed.refused.splice(0..0, self.reserved.drain(..));
        Ok(Some(replayed))
    }

    /// Makes the files what the directory is to be.
    pub(super) fn complete(
        &self,
        (options, resume): (&RestoreOptions, Option<Resume>),
        staging: &Staging,
        taken: &TakenOver,
        provenance: &Provenance,
    ) -> Result<(), ClientError> {
        let files = staging.files();
        let is_scanned = resume.is_some_and(|it| it.scans);
        let has_top = has_volume(&files);
        let names = job_files::unpack(&files, &self.only, is_scanned)?;

        // A rollback has emptied such a journal, or the worker had removed it. The file has its name now.
        let mut taken = taken.clone();
        taken.journals.retain(|name, journal| {
            claims_its_name(journal) || fs::symlink_metadata(files.join(name.as_str())).is_err()
        });
        let taken = &taken;

        if let Some(left_out) = &self.plain {
            job_files::remove_own(&files)?;
            for name in taken.journals.keys().filter(|it| !left_out.contains(*it)) {
                Segments::move_unsynced(name, &staging.journals(), &files)
                    .map_err(|e| ClientError::local("move", staging.journal(name), e))?;
            }
        } else {
            self.add_journals(options, staging, taken, provenance, None)?;
        }
        self.target.give(&files, Modes::Of { names, has_top })
    }

    /// Makes the files a directory that a worker can open. With `in_use`, they need no sync.
    pub(crate) fn add_journals(
        &self,
        options: &RestoreOptions,
        staging: &Staging,
        taken: &TakenOver,
        provenance: &Provenance,
        in_use: Option<String>,
    ) -> Result<(), ClientError> {
        let files = staging.files();
        for name in taken.journals.keys() {
            let moved = match &self.begin {
                Some((folded, begin)) if folded == name => {
                    begin.write_unsynced(&files, name)?;
                    begin.move_rest(name, &staging.journals(), &files)
                }
                _ => Segments::move_unsynced(name, &staging.journals(), &files),
            };
            moved.map_err(|e| ClientError::local("move", staging.journal(name), e))?;
        }
        let journals = taken.journals.iter();
        let identity = WorkerIdentity {
            worker: options.worker.clone(),
            epoch: taken.epoch,
            in_use,
            journals: journals
                .map(|(name, (_, kind, _))| (name.clone(), *kind))
                .collect(),
        };
        identity.write_unsynced(&files, provenance)
    }

    pub(super) fn put_in_place(
        self,
        staging: &Staging,
        taken: &TakenOver,
        is_volume: bool,
    ) -> Result<Vec<PathBuf>, ClientError> {
        self.target
            .put_in_place(&staging.files(), taken.epoch, is_volume)
    }
}
