//! Restores a legacy worker: its journals, and the files that they make, into a directory that it shares with others. The restore is
//! prepared in `DIR/.P.restoring-EPOCH`, and installed file by file once the worker could start from it.

mod addresses;
mod advice;
mod check;
mod event_log;
mod family;
mod install;
mod lone_cut;
mod peers;
mod preflight;
mod recorded;
mod replay;
mod steps;
mod torn_tail;

use std::path::PathBuf;

use tokio::sync::watch;

use super::{
    listed::{Listed, ListedJournal},
    options::{Restore, RestoreOptions, RestorePhase, tell, watching},
    owner::Created,
    report::{CutTail, LegacyReport, Planned, Replayed},
    staging::{Numbered, Staging},
};
use crate::{
    client::{Client, ClientError},
    domain::{Addresses, JournalName, Offset, TakenOver},
    env::task,
};
use advice::Advice;
use family::Family;
use install::SharedDir;
pub(super) use lone_cut::refuse_lone_cut;
pub(super) use preflight::Others;

/// A legacy worker that is to be restored.
#[derive(Debug)]
pub(crate) struct Legacy {
    family: Family,
    target: SharedDir,
    /// The new addresses; `None` if the current ones stay.
    endpoint: Option<Addresses>,
    /// What the operator should know, as far as it is known before the takeover.
    warnings: Vec<String>,
    /// The worker's journals of other applications, or of none.
    others: Vec<JournalName>,
}

impl Legacy {
    /// Finds out whether the worker is a legacy one; returns `None` when it is not.
    ///
    /// # Errors
    /// `Refused` when the options do not fit the worker; or as any call.
    pub(super) async fn find(
        client: &Client,
        options: &RestoreOptions,
        listed: &Listed,
    ) -> Result<Option<Self>, ClientError> {
        let Some(family) = Family::find(listed, options)? else {
            return Ok(None);
        };
        let target = SharedDir::new(options, &family)?;
        let merged = addresses::merge(client, options, &family).await?;
        Ok(Some(Self {
            target,
            endpoint: merged.endpoint,
            warnings: merged.warnings,
            family,
            others: Vec::new(),
        }))
    }

    /// The addresses for the takeover, and for the worker's files.
    pub(super) fn endpoint(&self) -> Option<Addresses> {
        self.endpoint.clone()
    }

    /// The part of a plan that only a legacy worker has.
    pub(super) fn plan(&self) -> Planned {
        Planned {
            prefix: Some(self.family.prefix.clone()),
            endpoint: self.endpoint(),
            warnings: self.warnings.clone(),
        }
    }

    pub(super) fn has(&self, journal: &JournalName) -> bool {
        self.family.has(journal)
    }

    pub(super) fn look(&self) -> Result<Vec<PathBuf>, ClientError> {
        let path = |name| self.target.directory.join(name);
        Ok(self.target.look()?.into_iter().map(path).collect())
    }

    pub(super) fn check(&self) -> Result<Created, ClientError> {
        self.target.check()
    }

    pub(super) fn staging(&self) -> Numbered {
        self.target.staging()
    }

    /// Removes the journals of other applications from the takeover's list, and finds those of this one as they are since the
    /// takeover: another part of the event log may have been added before it.
    pub(super) fn name(
        &mut self,
        options: &RestoreOptions,
        taken: &mut TakenOver,
    ) -> Result<(), ClientError> {
        let journals = taken.journals.iter();
        let now = journals.map(|(name, (_, kind, tail))| {
            let listed = ListedJournal {
                kind: *kind,
                bytes: tail.0,
                epoch: taken.epoch,
                restart_cut: None,
                padding: None,
                released: Offset::ZERO,
            };
            (name.clone(), listed)
        });
        let prefix = &self.family.prefix;
        let only = RestoreOptions {
            prefix: Some(prefix.clone()),
            endpoint: None,
            ..options.clone()
        };
        let family = Family::find(&now.collect(), &only)?;
        self.family = family.ok_or_else(|| ClientError::NotStartable {
            worker: options.worker.clone(),
            why: format!("its journals with the prefix {prefix} were deleted during the restore"),
            next: "nothing is left to restore".into(),
        })?;
        self.target = SharedDir::new(options, &self.family)?;
        let others = taken
            .journals
            .extract_if(.., |name, _| !self.family.has(name));
        self.others = others.map(|(name, _)| name).collect();
        Ok(())
    }

    /// Cuts torn ends off the journals, replays them from nothing, and checks that the worker could start from the result.
    pub(super) async fn replay(
        &mut self,
        restore: &Restore<'_>,
        staging: &Staging,
        taken: &mut TakenOver,
    ) -> Result<Replayed, ClientError> {
        let (client, options) = (restore.client, &restore.options);
        let advice = Advice::look(client, &options.worker, &self.family, taken).await?;
        torn_tail::cut_torn(restore, &advice, taken, &staging.journals()).await?;

        let ops = taken.journals.get(&self.family.ops);
        let length = ops.map_or(0, |(_, _, tail)| tail.0);
        let (done, watched) = watch::channel(0);
        let replaying = {
            let (family, staging) = (self.family.clone(), staging.clone());
            let (target, endpoint) = (self.target.clone(), options.endpoint.clone());
            task::blocking(move || {
                let path = staging.journal(&family.ops);
                let passed = |at| tell(&done, at);
                let replayed = replay::replay(&family, &path, length, &staging.files(), passed)?;
                target.complete(&staging, endpoint.as_ref(), replayed.first_id)?;
                let startable = check::check(&family, &staging, &replayed, &advice)?;
                let files = install::staged(&staging)?.into_iter();
                let mut files: Vec<_> = files
                    .map(|(name, _)| name.to_string_lossy().into_owned())
                    .collect();
                files.sort();
                Ok::<_, ClientError>((replayed, startable, files))
            })
        };
        let replayed_bytes = |done| restore.report(RestorePhase::Replaying, done, length);
        let (replayed, startable, files) = watching(replaying, watched, replayed_bytes).await?;
        restore.report(RestorePhase::Replaying, length, length);
        let mut warnings = startable.warnings;
        warnings.append(&mut self.warnings);
        let counts = (replayed.records, replayed.unknown_records);
        Ok(Replayed {
            files: files.len().saturating_sub(taken.journals.len()) as u64,
            records: [(self.family.ops.clone(), counts)].into(),
            refused: replayed.refused,
            torn: Vec::new(),
            fetched: Default::default(),
            released: Default::default(),
            legacy: Some(LegacyReport {
                prefix: self.family.prefix.clone(),
                rolls_back_to: startable.checkpoint,
                files,
                skipped: replayed.skipped,
                others: std::mem::take(&mut self.others),
                cut: cut_tails(taken, &self.family),
                warnings,
            }),
        })
    }

    pub(super) fn complete(&self, staging: &Staging) -> Result<(), ClientError> {
        self.target.give(staging)
    }

    pub(super) fn put_in_place(self, staging: &Staging) -> Result<Vec<PathBuf>, ClientError> {
        self.target.install(staging)
    }
}

/// The cuts of the restored journals, as they turned out.
fn cut_tails(taken: &TakenOver, family: &Family) -> Vec<CutTail> {
    let cut = taken.cut.iter().filter(|(name, _)| family.has(name));
    let tail = |(name, before): (&JournalName, &Offset)| {
        let (_, _, at) = taken.journals.get(name)?;
        Some(CutTail {
            journal: name.clone(),
            at: *at,
            bytes: before.since(*at),
        })
    };
    cut.filter_map(tail).collect()
}
