//! Keeps files and raw journals from sharing a name, because a restore puts both into the directory.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::JournaledDir;
use crate::{
    client::{ClientError, WorkerIdentity, identity},
    domain::{JournalKind, JournalName},
    env::fs,
};

const REMOVED_FILES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Names {
    /// Those that the directory was opened with, and those that the worker has begun since.
    pub(super) raw_journals: BTreeSet<JournalName>,
    /// The last files that were removed. A rollback may bring them back.
    removed_files: VecDeque<Bytes>,
}

impl Names {
    pub(super) fn of(identity: &WorkerIdentity) -> Self {
        let raw = identity
            .journals
            .iter()
            .filter(|(_, kind)| **kind == JournalKind::Raw);
        Self {
            raw_journals: raw.map(|(name, _)| name.clone()).collect(),
            removed_files: VecDeque::new(),
        }
    }

    pub(super) fn note_removed(&mut self, path: &Bytes) {
        self.removed_files.push_front(path.clone());
        self.removed_files.truncate(REMOVED_FILES_MAX);
    }
}

impl JournaledDir {
    /// Keeps files away from the name of a raw journal.
    pub(in crate::client) fn reserve_for_journal(
        &self,
        name: &JournalName,
    ) -> Result<(), ClientError> {
        let mut names = self.names.lock();
        if self.identity.journals.get(name) == Some(&JournalKind::Ops)
            || names.raw_journals.contains(name)
        {
            return Ok(());
        }

        let (local, path) = (self.local(), name.as_str());
        let is_in_the_way = |file: &[u8]| {
            let rest = file
                .strip_prefix(b"./")
                .unwrap_or(file)
                .strip_prefix(path.as_bytes());
            matches!(rest, Some([] | [b'/', ..]))
        };
        if identity::is_own_name(path.as_bytes())
            || path == super::scan::ATTRIBUTES_FILE
            || fs::symlink_metadata(self.directory.join(path)).is_ok()
            || local.made.any(is_in_the_way)
            || names.removed_files.iter().any(|it| is_in_the_way(it))
        {
            return Err(ClientError::BadRequest {
                what: format!("open journal {name}"),
                why: "a file or directory of the worker has or had that name; choose another name \
                     for the journal"
                    .into(),
            });
        }
        names.raw_journals.insert(name.clone());
        Ok(())
    }

    /// Leaves a raw journal out of further checkpoints, and removes the copy that the restore has
    /// made of it. Returns false if the directory knows no such journal.
    pub(in crate::client) fn give_up_journal(
        &self,
        name: &JournalName,
    ) -> Result<bool, ClientError> {
        if !self.names.lock().raw_journals.contains(name) {
            return Ok(false);
        }

        if self.identity.journals.contains_key(name) {
            let copy = self.directory.join(name.as_str());
            fs::unless_missing(fs::remove_unsynced(&copy))
                .map_err(|error| ClientError::local("remove", copy, error))?;
        }
        self.others.lock().remove(name);
        Ok(true)
    }

    /// Frees the name of a raw journal that the cluster has deleted.
    pub(in crate::client) fn forget_journal(&self, name: &JournalName) {
        self.names.lock().raw_journals.remove(name);
    }
}
