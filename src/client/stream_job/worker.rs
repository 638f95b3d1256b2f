//! A running worker of a [`Job`](super::Job).

use tokio::sync::Mutex as AsyncMutex;

use super::{
    JobError, open_files::OldMappings, raw_journals::RawJournals,
    removed_journals::RemovedJournals, resume::Attempt,
};
use crate::{
    client::{
        AppendOptions, AppendStream, ClientError, Floor, JournaledDir,
        journaled_dir::{OnOutage, scan::ScanError},
        waiting::through_outages,
    },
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
    raw: RawJournals,
    removed: RemovedJournals,
    /// Locked during a checkpoint.
    progress: AsyncMutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// Whether the last commit may have arrived without an answer. Its repetition must be the same.
    is_unanswered: bool,
    old_mappings: OldMappings,
}

impl JobWorker {
    pub(super) fn new(
        attempt: Attempt,
        files: JournaledDir,
        last: CheckpointId,
        old_mappings: OldMappings,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            attempt,
            raw: RawJournals::default(),
            removed: RemovedJournals::read(&files)?,
            files,
            last: Mutex::new(last),
            progress: AsyncMutex::new(Progress {
                old_mappings,
                ..Progress::default()
            }),
        })
    }

    /// The worker's name.
    pub fn name(&self) -> &WorkerRef {
        &self.attempt.worker
    }

    /// The worker's files. Pass their errors to [`JobWorker::explain`]. Other code may change the
    /// files too, unless the [scan](super::ResumeOptions::scan) is off.
    pub fn files(&self) -> &JournaledDir {
        &self.files
    }

    /// The checkpoint that was restored or made last. Its number is 0 at the job's beginning.
    pub fn last_checkpoint(&self) -> CheckpointId {
        *self.last.lock()
    }

    /// Makes the directory's files and all appends to its [raw journals](JobWorker::open_journal)
    /// durable, as the checkpoint with the next number. Waits through
    /// any outage, and logs a long wait. A change during the call may or may not be included. While
    /// files keep changing, the call looks again for ten seconds.
    ///
    /// # Errors
    /// `RolledBack`; `FileChanged`; `Refused` for a file that cannot be saved; or as
    /// [`JournaledDir::checkpoint`]. A call that has failed or was cancelled uses up no number. If
    /// its effect is unknown, repeat it before any further change, or resume the worker.
    pub async fn checkpoint(&self) -> Result<CheckpointId, JobError> {
        let mut progress = self.progress.lock().await;
        let id = CheckpointId {
            rollback_epoch: self.attempt.rollback_epoch,
            number: self.last_checkpoint().number.saturating_add(1),
        };
        match Box::pin(self.commit(id, &mut progress)).await {
            Ok(()) => {}
            Err(ScanError::Changed(path)) => return Err(JobError::FileChanged(path)),
            Err(ScanError::Client(error)) => return Err(self.explain(error).await),
        }
        *self.last.lock() = id;
        Ok(id)
    }

    async fn commit(&self, id: CheckpointId, progress: &mut Progress) -> Result<(), ScanError> {
        progress.old_mappings.check().await?;
        let (covered, released) = self.raw.sync(None).await?;
        if !progress.is_unanswered {
            self.removed
                .prune(self.removed.names(), &self.files, &self.attempt)
                .await?;
        }
        self.files.scan().await?;
        self.files.ask_for_room(&mut self.files.local());

        progress.is_unanswered = true;
        let commit = self
            .files
            .checkpoint_with(id, covered, released, OnOutage::Wait);
        self.files.note_checkpoint(&commit.await?);
        progress.is_unanswered = false;
        Ok(())
    }

    /// Leaves a raw journal out of all further checkpoints. Once the recovery line has reached the
    /// first of those, a later checkpoint deletes the journal. Its stream ends. A journal
    /// that the worker does not have is no error.
    ///
    /// # Errors
    /// As [`JournaledDir::write_at`].
    pub fn remove_journal(&self, name: JournalName) -> Result<(), ClientError> {
        let end = self.raw.remove(&name);
        self.files.note_freed(end.unwrap_or_default().0);
        self.removed.add(&self.files, name)
    }

    /// Gives up the bytes of an open raw journal before an offset, from the next checkpoint on. The
    /// offsets of the others stay. The cluster frees them once no checkpoint that it keeps needs them.
    ///
    /// # Errors
    /// `BadRequest` if the worker has not opened the journal, or it ends before that offset.
    pub fn release(&self, journal: &JournalName, before: Offset) -> Result<(), ClientError> {
        self.files.note_freed(self.raw.release(journal, before)?);
        Ok(())
    }

    /// Opens a raw journal of this worker, which waits through any outage. Each checkpoint covers
    /// all appends that have returned, even if the stream was dropped. Ends an earlier stream of
    /// the journal, once its bytes are durable. Waits for a checkpoint that is running.
    ///
    /// # Errors
    /// `BadRequest` if a file has that name, because a restore makes the journal a file of the
    /// directory; or as [`AppendStream::open`].
    pub async fn open_journal(&self, name: JournalName) -> Result<AppendStream, JobError> {
        if self.removed.names().contains(&name) {
            let what = format!("open journal {name}");
            let why = "a journal of that name was removed, and is not deleted from the cluster \
                yet; choose another name"
                .into();
            return Err(ClientError::BadRequest { what, why }.into());
        }
        self.files.reserve_for_journal(&name)?;
        // A running checkpoint would leave the journal out, and so take its bytes for older ones.
        let _no_checkpoint = self.progress.lock().await;

        let (client, journal) = (&self.attempt.job.client, self.name().journal(name));
        let options = AppendOptions {
            give_up_after: None,
            ..AppendOptions::of(client)
        };
        let opened = async {
            self.raw.sync(Some(&journal.journal)).await?;
            let epoch = self.attempt.epoch;
            AppendStream::open(client, &journal, JournalKind::Raw, epoch, None, options).await
        };
        match opened.await {
            Ok(mut stream) => {
                self.raw.add(&mut stream);
                Ok(stream)
            }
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

    /// Tells the cluster that this worker ends on purpose. Otherwise `dos-cluster status` warns once
    /// all workers of the job are gone. It makes no checkpoint, and the job can be resumed as ever.
    ///
    /// The future does nothing until it is awaited, and may outlive the worker.
    ///
    /// # Errors
    /// As any call.
    pub fn finish(&self) -> impl Future<Output = Result<(), ClientError>> + Send + use<> {
        let Attempt {
            job, worker, epoch, ..
        } = self.attempt.clone();
        async move { job.client.note_finished(&worker, epoch).await }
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

    /// Finds out whether a rollback or a stop has caused an error of this worker's files or
    /// journals, or of its read of a peer's journal.
    pub async fn explain(&self, error: ClientError) -> JobError {
        let is_fenced = matches!(
            error.rejected(),
            Some(Rejected::EpochFenced { .. } | Rejected::WriterFenced { .. })
        );
        // A read of a peer's journal fails in other ways, if the job has gone on without this process.
        let is_stale = matches!(error.rejected(), Some(Rejected::Released { .. }))
            || matches!(
                error,
                ClientError::JournalCut { .. } | ClientError::Rewound { .. }
            );
        if !is_fenced && !is_stale {
            return error.into();
        }
        match through_outages(|| self.attempt.was_rolled_back()).await {
            Ok(true) => JobError::RolledBack(self.name().job.clone()),
            Ok(false) => error.into(),
            Err(unanswered) => unanswered.into(),
        }
    }
}
