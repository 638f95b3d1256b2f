//! A running worker of a [`Job`](super::Job).

use std::collections::BTreeMap;

use tokio::sync::Mutex as AsyncMutex;

use super::{JobError, resume::Attempt};
use crate::{
    client::{AppendOptions, AppendStream, ClientError, Floor, JournaledDir},
    domain::{Addresses, CheckpointId, JournalKind, JournalName, Offset, Rejected, WorkerRef},
    env::sync::Mutex,
};

/// A worker's files, and its checkpoints. It needs no closing: the next
/// [resume](super::Job::resume) discards all changes after the recovery line.
#[derive(Debug)]
pub struct JobWorker {
    pub(super) attempt: Attempt,
    files: JournaledDir,
    last: Mutex<CheckpointId>,
    /// Locked during a checkpoint. Has how far the checkpoints cover the raw journals.
    covered: AsyncMutex<BTreeMap<JournalName, Offset>>,
}

impl JobWorker {
    pub(super) fn new(attempt: Attempt, files: JournaledDir, last: CheckpointId) -> Self {
        Self {
            attempt,
            files,
            last: Mutex::new(last),
            covered: AsyncMutex::default(),
        }
    }

    /// The worker's name.
    pub fn name(&self) -> &WorkerRef {
        &self.attempt.worker
    }

    /// The worker's files. Pass their errors to [`JobWorker::explain`].
    pub fn files(&self) -> &JournaledDir {
        &self.files
    }

    /// The checkpoint that was restored or made last. Its number is 0 at the job's beginning.
    pub fn last_checkpoint(&self) -> CheckpointId {
        *self.last.lock()
    }

    /// Makes all changes so far durable, as the checkpoint with the next number.
    ///
    /// # Errors
    /// `RolledBack`; or as [`JournaledDir::checkpoint`]. A call that has failed or was cancelled
    /// uses up no number. Repeat it before any further change, or resume the worker.
    pub async fn checkpoint(&self) -> Result<CheckpointId, JobError> {
        self.checkpoint_covering(BTreeMap::new()).await
    }

    /// The same, and covers raw journals of this worker up to these durable offsets from now on.
    ///
    /// # Errors
    /// As [`JobWorker::checkpoint`].
    pub async fn checkpoint_covering(
        &self,
        raw: BTreeMap<JournalName, Offset>,
    ) -> Result<CheckpointId, JobError> {
        let mut covered = self.covered.lock().await;
        for (journal, offset) in raw {
            let end = covered.entry(journal).or_default();
            *end = offset.max(*end);
        }

        let id = CheckpointId {
            rollback_epoch: self.attempt.rollback_epoch,
            number: self.last_checkpoint().number.saturating_add(1),
        };
        if let Err(error) = self.files.checkpoint_covering(id, covered.clone()).await {
            return Err(self.explain(error).await);
        }
        *self.last.lock() = id;
        Ok(id)
    }

    /// Opens a raw journal of this worker, which waits through any outage.
    ///
    /// # Errors
    /// `BadRequest` if a file has that name, because a restore makes the journal a file of the
    /// directory; or as [`AppendStream::open`].
    pub async fn open_journal(&self, name: JournalName) -> Result<AppendStream, JobError> {
        self.files.reserve_for_journal(&name)?;

        let (client, journal) = (&self.attempt.job.client, self.name().journal(name));
        let options = AppendOptions {
            give_up_after: None,
            ..AppendOptions::of(client)
        };
        match AppendStream::open(
            client,
            &journal,
            JournalKind::Raw,
            self.attempt.epoch,
            None,
            options,
        )
        .await
        {
            Ok(stream) => Ok(stream),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Publishes where the other workers reach this one.
    ///
    /// # Errors
    /// As [`JobWorker::check`]. A fenced process never replaces the addresses of its successor.
    pub async fn publish_addresses(&self, addresses: Addresses) -> Result<(), JobError> {
        let (client, name) = (&self.attempt.job.client, self.name());
        let listed = client
            .endpoints(None, Some(name), Floor::Linearizable)
            .await?;
        let generation = listed.endpoints.get(name).map_or(0, |it| it.generation);

        self.check().await?;
        client
            .set_endpoint(name, Some(generation), addresses, "the worker itself")
            .await?;
        Ok(())
    }

    /// Fails if this process may no longer act as the worker. Call it while waiting for a peer.
    ///
    /// # Errors
    /// `RolledBack`; `Rejected` with `EpochFenced`; or as any call.
    pub async fn check(&self) -> Result<(), JobError> {
        let client = &self.attempt.job.client;
        match client
            .open_worker(self.name(), Some(self.attempt.epoch))
            .await
        {
            Ok(_) => Ok(()),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Finds out whether a rollback has caused an error of this worker's files or journals.
    pub async fn explain(&self, error: ClientError) -> JobError {
        if !matches!(
            error.rejected(),
            Some(Rejected::EpochFenced { .. } | Rejected::WriterFenced { .. })
        ) {
            return error.into();
        }
        match Box::pin(self.attempt.was_rolled_back()).await {
            Ok(true) => JobError::RolledBack(self.name().job.clone()),
            Ok(false) => error.into(),
            Err(unanswered) => unanswered.into(),
        }
    }
}
