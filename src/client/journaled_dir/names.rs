//! Keeps files and raw journals from sharing a name, because a restore puts both into the directory.

use std::collections::BTreeSet;

use super::JournaledDir;
use crate::{
    client::{
        ClientError, WorkerIdentity, identity,
        volume::format::{JOB_VOLUME, OLD_ATTRIBUTES_FILE},
    },
    domain::{JournalKind, JournalName},
    env::fs,
};

pub(super) fn raw_journals(identity: &WorkerIdentity) -> BTreeSet<JournalName> {
    let journals = identity.journals.iter();
    let raw = journals.filter(|(_, kind)| **kind == JournalKind::Raw);
    raw.map(|(name, _)| name.clone()).collect()
}

/// Whether a restore would take a file of this name for the saved form of a job's directory.
pub(super) fn is_of_format(name: &[u8]) -> bool {
    [JOB_VOLUME, OLD_ATTRIBUTES_FILE]
        .map(str::as_bytes)
        .contains(&name)
}

impl JournaledDir {
    /// Keeps files away from the name of a raw journal.
    pub(in crate::client) fn reserve_for_journal(
        &self,
        name: &JournalName,
    ) -> Result<(), ClientError> {
        let (index, mut names) = (self.scanner.lock(), self.raw_journals.lock());
        if self.identity.journals.get(name) == Some(&JournalKind::Ops) || names.contains(name) {
            return Ok(());
        }

        let path = name.as_str();
        if identity::is_own_name(path.as_bytes())
            || is_of_format(path.as_bytes())
            || fs::symlink_metadata(self.directory.join(path)).is_ok()
            || index.as_ref().is_some_and(|it| it.has(path))
        {
            return Err(ClientError::BadRequest {
                what: format!("open journal {name}"),
                why: "a file or directory of the worker has that name, or had it at the last \
                      checkpoint; choose another name for the journal"
                    .into(),
            });
        }
        names.insert(name.clone());
        Ok(())
    }

    /// Leaves a raw journal out of further checkpoints, and removes the copy that the restore has
    /// made of it. Returns false if the directory knows no such journal.
    pub(in crate::client) fn give_up_journal(
        &self,
        name: &JournalName,
    ) -> Result<bool, ClientError> {
        if !self.raw_journals.lock().contains(name) {
            return Ok(false);
        }

        if self.identity.journals.contains_key(name) {
            let copy = self.directory.join(name.as_str());
            fs::unless_missing(fs::remove_unsynced(&copy))
                .map_err(|error| ClientError::local("remove", copy, error))?;
        }
        let end = self.others.lock().remove(name);
        self.note_freed(end.map_or(0, |it| it.0));
        Ok(true)
    }

    /// Frees the name of a raw journal that the cluster has deleted.
    pub(in crate::client) fn forget_journal(&self, name: &JournalName) {
        self.raw_journals.lock().remove(name);
    }
}
