//! A job whose workers make checkpoints together, and resume together after a failure.
//!
//! A worker that has run before rolls the whole job back when it starts. That fences the other
//! workers, which resume too. They join that rollback instead of making another one, because the
//! cluster records who has not resumed yet. So workers never roll each other back for ever.

mod copy;
mod open_files;
mod raw_journals;
mod removed_journals;
mod resume;
mod worker;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use super::{
    Client, ClientError,
    waiting::{Reminder, through_outages},
};
use crate::{
    codec::wire::checkpoint_id_from_pb,
    domain::{CheckpointId, Epoch, JobName, WorkerName},
    env::sync::Mutex,
    pb,
};
pub use copy::CopyPoint;
pub(super) use removed_journals::FILE as REMOVED_JOURNALS_FILE;
pub use resume::ResumeOptions;
pub(super) use resume::resumed_by;
pub use worker::JobWorker;

/// How often a wait looks for a rollback that came before it.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Why a call of a [`Job`] or a [`JobWorker`] has failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum JobError {
    /// The job was rolled back or stopped. Drop the worker, and [resume](Job::resume) it.
    #[error(
        "job {0} was rolled back or stopped; resume the worker, and do not publish results of checkpoints \
        that the recovery line had not reached"
    )]
    RolledBack(JobName),
    /// A file has kept changing while a checkpoint was saving it. The call has made no checkpoint.
    #[error(
        "cannot save {0:?} in a checkpoint: the file changed while it was being saved; pause \
         whatever writes to it, and repeat the call"
    )]
    FileChanged(PathBuf),
    /// Any other failure. After `EpochFenced`, another process is this worker: do not resume it.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// A job with a fixed set of workers. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Job {
    client: Client,
    name: JobName,
    workers: BTreeSet<WorkerName>,
    /// The epoch and the rollback epoch of each worker that this process has resumed.
    resumed: Arc<Mutex<BTreeMap<WorkerName, (Epoch, u64)>>>,
}

impl Job {
    /// Every worker must name the same `workers`. This makes no call.
    pub fn new(
        client: &Client,
        name: JobName,
        workers: impl IntoIterator<Item = WorkerName>,
    ) -> Self {
        Self {
            client: client.clone(),
            name,
            workers: workers.into_iter().collect(),
            resumed: Arc::default(),
        }
    }

    /// The client, for savepoints and the workers' addresses.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The job's name.
    #[must_use]
    pub fn name(&self) -> &JobName {
        &self.name
    }

    /// Waits until every worker has made a checkpoint of [`JobWorker::checkpoint`], however long
    /// they or an outage take. Its results may be published then. A long wait is logged.
    ///
    /// # Errors
    /// `RolledBack` if a rollback has discarded the checkpoint; `EpochFenced` instead if another
    /// process has replaced a worker that was resumed here; or as any call.
    pub async fn wait(&self, id: CheckpointId) -> Result<(), JobError> {
        // Number 0 is the job's empty beginning.
        if id.number == 0 {
            return Ok(());
        }

        let mut reminder = Reminder::new();
        loop {
            let answer = match through_outages(|| {
                self.client.await_line(&self.name, id, LOOK_EVERY)
            })
            .await
            {
                Ok(answer) if answer.reached => return Ok(()),
                Ok(answer) => answer,
                Err(ClientError::CheckpointDiscarded { .. }) => break,
                Err(error) => return Err(error.into()),
            };

            // The servers allow for an id that is made again, but these workers never reuse one.
            let details = through_outages(|| self.client.job_details(&self.name)).await?;
            // A stop has fenced this process's workers, so they have to resume.
            if details.stop.is_some() && !self.resumed.lock().is_empty() {
                let answer = || self.client.await_line(&self.name, id, Duration::ZERO);
                match through_outages(answer).await.is_ok_and(|it| it.reached) {
                    true => return Ok(()),
                    false => break,
                }
            }
            if let Some(rollback) = details.rollback
                && rollback.rollback_epoch > id.rollback_epoch
                && checkpoint_id_from_pb(rollback.checkpoint).ok() < Some(id)
            {
                break;
            }

            reminder.remind(|| {
                let late = Vec::from_iter(answer.late.iter().map(describe)).join(", ");
                format!("checkpoint {id} of job {}; late workers: {late}", self.name)
            });
        }

        through_outages(|| self.refuse_replaced()).await?;
        Err(JobError::RolledBack(self.name.clone()))
    }
}

fn describe(late: &pb::WorkerCheckpoint) -> String {
    match checkpoint_id_from_pb(late.newest) {
        Ok(newest) => format!("{} (at {newest})", late.worker),
        Err(_) => format!("{} (no checkpoint yet)", late.worker),
    }
}
