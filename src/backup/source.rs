//! An existing backup, in a directory or in a bucket.

use std::path::{Path, PathBuf};

use super::{
    Survivors,
    s3::{self, Bucket, Condition, Stored},
    scratch::Scratch,
};
use crate::{
    console::{Context, Exit, Failure, Progress},
    domain::{ClusterId, NodeId, WorkerRef},
    env::task,
    node::backup::{self, BackupError, Manifest, OldCluster, Portion, Restoring},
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
                let (dir, count) = (dir.clone(), self.counter("checking", dir, &Portion::All));
                task::blocking(move || backup::verify(&dir, count)).await?;
                Ok(())
            }
            Self::Bucket(..) => {
                let scratch = Scratch::new(scratch, self.manifest().bytes())?;
                self.fetch(context, Portion::All, &scratch.dir).await?;
                self.verify_copy(context, &scratch.dir).await?;
                self.note(context, Condition::Verified).await;
                Ok(())
            }
        }
    }

    /// Writes a portion of the image into a directory, and compares it with the manifest's checksums as far as they cover it.
    pub(crate) async fn fetch(
        &self,
        context: &Context,
        portion: Portion,
        to: &Path,
    ) -> Result<(), Failure> {
        match self {
            Self::Directory(dir, manifest) => {
                let count = self.counter("reading", dir, &portion);
                Ok(backup::copy_image(dir, manifest, portion, to, count).await?)
            }
            Self::Bucket(bucket, stored) => {
                s3::download(context, bucket, stored, &portion, to).await
            }
        }
    }

    /// Adds what one worker's restore needs to an image that has its tables, in scratch space.
    pub(super) async fn fetch_worker(
        &self,
        context: &Context,
        worker: WorkerRef,
        (scratch, image): (&Scratch, &Path),
    ) -> Result<(), Failure> {
        let (at, wanted) = (image.to_owned(), worker.clone());
        let blocks = task::blocking(move || Portion::of_worker(&at, &wanted)).await?;
        scratch.check_space(blocks.bytes(self.manifest()))?;
        self.fetch(context, blocks, image).await?;

        // Each piece in a bucket has a hash, but a directory's manifest covers only whole files.
        if let Self::Directory(dir, _) = self {
            let (dir, image) = (dir.clone(), image.to_owned());
            task::blocking(move || backup::verify_worker(&dir, &image, &worker)).await?;
        }
        Ok(())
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
        (old, survivors): (OldCluster, Survivors),
        are_independent: bool,
    ) -> Result<(ClusterId, NodeId), Failure> {
        let manifest = self.manifest();
        let mut restoring =
            Restoring::begin(manifest.clone(), data_dir.to_owned(), manifest.bytes()).await?;
        restoring.abandons_later = survivors == Survivors::Refuse;
        self.fetch(context, Portion::All, &restoring.image).await?;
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
    fn counter(&self, verb: &str, dir: &Path, portion: &Portion) -> impl FnMut(u64) + Send + use<> {
        let total = portion.bytes(self.manifest());
        let progress = Progress::bytes(total, format!("{verb} {}", dir.display()));
        let mut done = 0;
        move |bytes| {
            done += bytes;
            progress.set(done);
        }
    }
}
