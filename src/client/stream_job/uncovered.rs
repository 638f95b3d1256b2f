//! Keeps a raw journal that no checkpoint would cover out of a worker that resumes from checkpoints.

use crate::{
    client::{Client, ClientError, Floor},
    domain::{JournalName, JournalRef},
    pb,
};

impl Client {
    /// Refuses a journal of a worker that has a directory. Checkpoints of such a worker cover only the journals that it
    /// [opens itself](super::JobWorker::open_journal), and its next resume empties any other.
    ///
    /// # Errors
    /// `Refused`; or as any call.
    pub async fn refuse_uncovered(&self, journal: &JournalRef) -> Result<(), ClientError> {
        let worker = &journal.owner;
        let Ok(of_files) = JournalName::new(&format!("{}.journal", worker.worker)) else {
            return Ok(());
        };
        let of_files = worker.journal(of_files);
        let stat = match self.stat(&of_files, Floor::Linearizable).await {
            Err(error) if error.is_unknown_name() => None,
            found => found?.stat,
        };
        if stat.is_none_or(|it| it.kind() != pb::JournalKind::Ops) {
            return Ok(());
        }
        Err(ClientError::Refused {
            what: format!("open journal {journal}"),
            why: format!(
                "no checkpoint of worker {worker} would cover it, so a resume would discard its \
                 bytes; open it with the worker's `open_journal`, or in another job"
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::client::{
        JournaledDir, JournaledDirOptions,
        testing::{FakeCluster, worker},
    };

    #[tokio::test]
    async fn only_a_journal_of_a_worker_with_a_directory_is_refused() {
        let cluster = FakeCluster::start(1).await;
        let (client, dir) = (cluster.client(&[0]), tempfile::tempdir().unwrap());
        let journal = worker().journal("out".parse().unwrap());
        client.refuse_uncovered(&journal).await.unwrap();
        let options = JournaledDirOptions::default();
        let files = JournaledDir::open(&client, &journal.owner, dir.path(), options).await;
        files.unwrap().close().await.unwrap();
        let refused = client.refuse_uncovered(&journal).await.unwrap_err();
        assert!(refused.to_string().contains("discard"), "{refused}");
    }
}
