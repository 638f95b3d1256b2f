//! Restores a copy of a worker's files: nobody is fenced, and nothing changes in the cluster.

use super::{
    OnProgress, RestoreOptions, RestoreReport,
    options::Restore,
    pipeline::Checked,
    rehearsal::while_cut,
    strategy::{Found, Goal},
};
use crate::client::{Client, ClientError};

impl Client {
    /// Restores the files at `options.point`. The copy has no identity, so it cannot be taken for the worker's directory.
    ///
    /// # Errors
    /// As [`Client::restore`] before its takeover.
    pub(super) async fn copy_files(
        &self,
        options: RestoreOptions,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, ClientError> {
        while_cut(|| {
            Box::pin(async {
                let found = Found::find(self, &options, Goal::Copy(&[])).await?;
                self.copy_found(options.clone(), found, on_progress).await
            })
        })
        .await
    }

    /// The same for the worker of a job, without fetching its history.
    pub(in crate::client) async fn copy_current_files(
        &self,
        options: RestoreOptions,
    ) -> Result<RestoreReport, ClientError> {
        while_cut(|| {
            Box::pin(async {
                let found = Found::find(self, &options, Goal::Copy(&[])).await?;
                let mut restore = Restore::new(self, options.clone(), &|_| {}).await?;
                restore.skips_history = true;
                self.copy(restore, found).await
            })
        })
        .await
    }

    pub(crate) async fn copy_found(
        &self,
        options: RestoreOptions,
        found: Found,
        on_progress: OnProgress<'_>,
    ) -> Result<RestoreReport, ClientError> {
        self.copy(Restore::new(self, options, on_progress).await?, found)
            .await
    }

    async fn copy(
        &self,
        mut restore: Restore<'_>,
        found: Found,
    ) -> Result<RestoreReport, ClientError> {
        let mut taken = restore.without_takeover(&found).await?;
        let checked = Checked::new(restore, found).await?;
        Checked::try_out(self, std::slice::from_ref(&checked)).await?;
        Box::pin(checked.finish_taken(&mut taken)).await
    }
}
