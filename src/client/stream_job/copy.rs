//! Copies a worker's files out of a job, for example to give them to a job with other workers.

use std::path::Path;

use super::{Job, JobError};
use crate::{
    client::{ClientError, jobs::find_savepoint, restore::RestoreOptions},
    codec::wire::checkpoint_id_from_pb,
    domain::{CheckpointId, Rejected, RestorePoint, WorkerName},
};

/// The line of a running job may expire between two calls.
const ATTEMPTS_MAX: u32 = 5;

/// The state that [`Job::copy`] copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum CopyPoint {
    /// The recovery line.
    #[default]
    Line,
    /// The savepoint of this name.
    Savepoint(String),
    /// A checkpoint that the worker still has.
    Checkpoint(CheckpointId),
}

impl Job {
    /// Copies a worker's files and raw journals into a directory that is missing or empty, and
    /// returns their checkpoint. Nobody is fenced, and the job may be running.
    ///
    /// # Errors
    /// `LocalState` if the directory has files; `Rejected` or `Refused` if there is no such state;
    /// or as any call.
    pub async fn copy(
        &self,
        worker: WorkerName,
        directory: &Path,
        point: CopyPoint,
    ) -> Result<CheckpointId, JobError> {
        let worker = self.member(worker);
        let what = format!("copy worker {worker}");
        let point = match point {
            CopyPoint::Line => RestorePoint::Line,
            CopyPoint::Checkpoint(id) => RestorePoint::Checkpoint(id),
            CopyPoint::Savepoint(name) => RestorePoint::Checkpoint(self.saved(&name, &what).await?),
        };
        let options = RestoreOptions {
            point,
            native: true,
            ..RestoreOptions::new(worker, directory, "")
        };

        let mut attempt = 1;
        let report = loop {
            match Box::pin(self.client.copy_current_files(options.clone())).await {
                Err(error)
                    if point == RestorePoint::Line
                        && attempt < ATTEMPTS_MAX
                        && matches!(error.rejected(), Some(Rejected::UnknownCheckpoint { .. })) =>
                {
                    attempt += 1;
                }
                copied => break copied?,
            }
        };
        if let Some(refused) = report.refused.first() {
            let why = format!("{} is missing from the copy: {}", refused.path, refused.why);
            return Err(ClientError::Refused { what, why }.into());
        }
        Ok(report.checkpoint.unwrap_or_default())
    }

    /// The checkpoint of a savepoint.
    async fn saved(&self, name: &str, what: &str) -> Result<CheckpointId, ClientError> {
        let found = find_savepoint(self.client.job_details(&self.name).await?, name, what)?;
        let id = checkpoint_id_from_pb(found.checkpoint).ok();
        id.filter(|_| !found.is_lost)
            .ok_or_else(|| ClientError::Refused {
                what: what.into(),
                why: format!(
                    "savepoint {name} has no usable checkpoint: either a worker's part of it is \
                     lost, or it was made for workers of `dos-cluster run`"
                ),
            })
    }
}
