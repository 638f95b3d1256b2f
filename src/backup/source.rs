//! An existing backup, in a directory or in a bucket.

use std::path::{Path, PathBuf};

use super::{
    s3::{self, Bucket, Condition, Stored},
    scratch::Scratch,
};
use crate::{
    console::{Context, Exit, Failure, Progress},
    domain::{ClusterId, NodeId},
    env::task,
    node::backup::{self, BackupError, Manifest, OldCluster, Restoring},
    rules::State,
};

pub(crate) enum Source {
    Directory(PathBuf, Manifest),
    Bucket(Box<Bucket>, Stored),
}

impl Source {
    pub(crate) fn manifest(&self) -> &Manifest {
        match self {
            Self::Directory(_, manifest) | Self::Bucket(_, Stored { manifest, .. }) => manifest,
        }
    }

    /// Reads every byte, and all records and journals.
    pub(crate) async fn verify(&self, context: &Context, scratch: &Path) -> Result<(), Failure> {
        match self {
            Self::Directory(dir, _) => {
                let (dir, count) = (dir.clone(), self.counter("checking", dir));
                task::blocking(move || backup::verify(&dir, count)).await?;
                Ok(())
            }
            Self::Bucket(..) => {
                let scratch = Scratch::new(scratch, self.manifest().bytes())?;
                self.fetch(context, &scratch.dir).await?;
                self.verify_copy(context, &scratch.dir).await?;
                self.note(context, Condition::Verified).await;
                Ok(())
            }
        }
    }

    /// Writes the files of the image into an empty directory, and compares them with their checksums.
    pub(crate) async fn fetch(&self, context: &Context, to: &Path) -> Result<(), Failure> {
        match self {
            Self::Directory(dir, manifest) => {
                let count = self.counter("reading", dir);
                Ok(backup::copy_image(dir, manifest, to, count).await?)
            }
            Self::Bucket(bucket, stored) => s3::download(context, bucket, stored, to).await,
        }
    }

    /// Reads all records and journals of a fetched image, which finds what was damaged on the member already.
    pub(crate) async fn verify_copy(&self, context: &Context, image: &Path) -> Result<(), Failure> {
        let shown = match self {
            Self::Directory(dir, _) => dir.clone(),
            Self::Bucket(_, stored) => stored.name.clone().into(),
        };
        let _checking = Progress::spinner(format!("checking {}", shown.display()));
        let (image, last) = (image.to_owned(), self.manifest().last);
        let checked = task::blocking(move || backup::verify_content(&shown, &image, last)).await;
        if let Err(BackupError::Damaged { .. }) = checked {
            self.note(context, Condition::Damaged).await;
        }
        Ok(checked?)
    }

    /// Makes the data directory of a new cluster's first node. A job's workers may be at different moments only if they
    /// `are_independent`.
    pub(crate) async fn restore(
        &self,
        context: &Context,
        data_dir: &Path,
        old: OldCluster,
        are_independent: bool,
    ) -> Result<(ClusterId, NodeId), Failure> {
        let restoring = Restoring::begin(self.manifest().clone(), data_dir.to_owned()).await?;
        self.fetch(context, &restoring.image).await?;
        // The image in a directory was read when it was made.
        if let Self::Bucket(..) = self {
            self.verify_copy(context, &restoring.image).await?;
        }

        let check_rewinds = |state: &State| {
            for job in state.partly_rewound_jobs() {
                let fault = BackupError::PartlyRewound(job.clone());
                if !are_independent {
                    return Err(fault);
                }
                let warning = format!("warning: {fault}; repeat that command in the new cluster");
                context.output.warn(&warning);
            }
            Ok(())
        };
        Ok(restoring.finish_with(old, check_rewinds).await?)
    }

    /// Stores the result of a check, for `list` and `prune`.
    pub(crate) async fn note(&self, context: &Context, found: Condition) {
        if let Self::Bucket(bucket, stored) = self {
            s3::note(context, bucket, &stored.name, found).await;
        }
    }

    /// Tells the cluster that this backup of it was made, or restored. The backup is good without that.
    pub(crate) async fn record(&self, context: &Context, restored: bool) {
        let manifest = self.manifest();
        let recorded = async {
            let client = context.client()?;
            let cluster = client.status().await?.cluster_id;
            // A node that waits to join has none.
            if !cluster.is_empty() && cluster != manifest.cluster.to_string() {
                let message = format!("the endpoints lead to another cluster, {cluster}");
                return Err(Failure::new(Exit::Refused, message));
            }
            let at_unix_ms = manifest.made_at_unix_ms;
            Ok(client.record_backup(at_unix_ms, restored).await?)
        };
        if let Err(Failure { message, .. }) = recorded.await {
            let note = format!(
                "note: `status` and the metrics will not show this backup or restore: {message}"
            );
            context.output.talk(&note);
        }
    }

    /// A progress bar, to be called with the bytes of each step.
    fn counter(&self, verb: &str, dir: &Path) -> impl FnMut(u64) + Send + use<> {
        let total = self.manifest().bytes();
        let progress = Progress::bytes(total, format!("{verb} {}", dir.display()));
        let mut done = 0;
        move |bytes| {
            done += bytes;
            progress.set(done);
        }
    }
}
