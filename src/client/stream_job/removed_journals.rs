//! Deletes the raw journals that a worker has removed, once no rollback can need them.
//!
//! Until then, a file of the worker has their names, one on each line. So a checkpoint that leaves
//! a journal out also records that it is to be deleted, and a rollback undoes both.

use std::{collections::BTreeSet, io::ErrorKind};

use super::resume::Attempt;
use crate::{
    client::{ClientError, JournaledDir},
    domain::{JournalName, Rejected},
    env::{fs, sync::Mutex},
};

pub(super) const FILE: &str = ".dos-removed-journals";

#[derive(Debug)]
pub(super) struct RemovedJournals(Mutex<BTreeSet<JournalName>>);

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
        Ok(Self(Mutex::new(names)))
    }

    pub(super) fn names(&self) -> BTreeSet<JournalName> {
        self.0.lock().clone()
    }

    pub(super) fn add(&self, files: &JournaledDir, name: JournalName) -> Result<(), ClientError> {
        let mut names = self.0.lock();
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
        for name in names {
            let journal = attempt.worker.journal(name.clone());
            match attempt
                .job
                .client
                .prune_journal(&journal, attempt.epoch)
                .await
            {
                Ok(Some(_needed_by)) => continue,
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

            let mut names = self.0.lock();
            names.remove(&name);
            files.forget_journal(&name);
            write(files, &names)?;
        }
        Ok(())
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
