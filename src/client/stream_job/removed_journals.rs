//! Deletes the raw journals that a worker has removed, once no rollback can need them.
//!
//! Until then, a file of the worker has their names, one on each line. So a checkpoint that leaves
//! a journal out also records that it is to be deleted, and a rollback undoes both.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
};

use super::resume::Attempt;
use crate::{
    client::{ClientError, JournaledDir},
    codec::wire::checkpoint_id_from_pb,
    domain::{CheckpointId, JournalName, Rejected},
    env::{fs, sync::Mutex},
};

pub(in crate::client) const FILE: &str = ".dos-removed-journals";

#[derive(Debug)]
pub(super) struct RemovedJournals {
    names: Mutex<BTreeSet<JournalName>>,
    /// The checkpoint that needed a journal at the last attempt to delete it.
    needed_by: Mutex<BTreeMap<JournalName, CheckpointId>>,
}

impl RemovedJournals {
    /// Reads the list of a directory that was just restored.
    pub(super) fn read(files: &JournaledDir) -> Result<Self, ClientError> {
        let path = files.path().join(FILE);
        let content = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.map_err(|error| ClientError::local("read", &path, error))?,
        };

        let text = String::from_utf8_lossy(&content);
        let names: BTreeSet<JournalName> = text.lines().filter_map(|it| it.parse().ok()).collect();
        for name in &names {
            files.give_up_journal(name)?;
        }
        Ok(Self {
            names: Mutex::new(names),
            needed_by: Mutex::default(),
        })
    }

    pub(super) fn names(&self) -> BTreeSet<JournalName> {
        self.names.lock().clone()
    }

    pub(super) fn add(&self, files: &JournaledDir, name: JournalName) -> Result<(), ClientError> {
        let mut names = self.names.lock();
        if files.give_up_journal(&name)? && names.insert(name) {
            write(files, &names)?;
        }
        Ok(())
    }

    /// Deletes those of the journals that the cluster no longer needs. The others stay in the list.
    pub(super) async fn prune(
        &self,
        names: BTreeSet<JournalName>,
        files: &JournaledDir,
        attempt: &Attempt,
    ) -> Result<(), ClientError> {
        let saved = self.kept_by_savepoints(attempt).await;
        for name in names.difference(&saved).cloned() {
            self.needed_by.lock().remove(&name);
            let journal = attempt.worker.journal(name.clone());
            match attempt
                .job
                .client
                .prune_journal(&journal, attempt.epoch)
                .await
            {
                Ok(Some(id)) => {
                    self.needed_by.lock().insert(name, id);
                    continue;
                }
                Ok(None) => {}
                Err(error) => match error.rejected() {
                    Some(Rejected::UnknownJournal { .. }) => {}
                    Some(Rejected::EpochFenced { .. }) => return Err(error),
                    _ => {
                        tracing::warn!(
                            "journal {journal} keeps its space until a later checkpoint: {error}"
                        );
                        break;
                    }
                },
            }

            let mut names = self.names.lock();
            names.remove(&name);
            files.forget_journal(&name);
            write(files, &names)?;
        }
        Ok(())
    }

    /// The journals that a savepoint still needs. Each attempt to delete one would cost a log entry.
    async fn kept_by_savepoints(&self, attempt: &Attempt) -> BTreeSet<JournalName> {
        let mut needed_by = self.needed_by.lock().clone();
        if !needed_by.is_empty() {
            let details = attempt.job.client.job_details(&attempt.worker.job).await;
            let savepoints = details.unwrap_or_default().savepoints.into_iter();
            let saved =
                BTreeSet::from_iter(savepoints.flat_map(|it| checkpoint_id_from_pb(it.checkpoint)));
            needed_by.retain(|_, id| saved.contains(id));
        }
        needed_by.into_keys().collect()
    }
}

fn write(files: &JournaledDir, names: &BTreeSet<JournalName>) -> Result<(), ClientError> {
    if names.is_empty() {
        return files.remove(FILE);
    }
    let text = names
        .iter()
        .fold(String::new(), |text, name| text + name.as_str() + "\n");
    files.set_len(FILE, text.len() as u64)?;
    files.write_at(FILE, 0, text.as_bytes())
}
