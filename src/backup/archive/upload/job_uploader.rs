//! Keeps the chain of one job up to date. The manifest is written last, so a job's state is in the
//! archive as a whole or not at all.

use std::{collections::BTreeSet, sync::Arc};

use prost::Message;
use tokio::sync::watch;

use super::{
    ROUND_EVERY, Shared, explain,
    job_parts::UploadedParts,
    jobs::{JobProgress, JobStamp, Unchanged},
    transfer::Stop,
};
use crate::{
    backup::{
        archive::job::{
            JobChain, JobChainId,
            manifest::{MANIFEST_BYTES_MAX, Manifest, ManifestName, Previous},
        },
        s3::Folder,
    },
    console::Failure,
    env::{
        sync::Mutex,
        time::{self, Instant},
    },
};

pub(super) struct JobUploader {
    shared: Arc<Shared>,
    chain: JobChain,
    stamp: watch::Receiver<JobStamp>,
    progress: Arc<Mutex<JobProgress>>,
    parts: UploadedParts,
    /// The number of the newest manifest or part.
    number: u64,
    /// The newest manifest that can be read, and whether there is a newer one that cannot.
    last: Option<(ManifestName, Manifest)>,
    is_last_hidden: bool,
    /// The other clusters in the archive.
    saw: Vec<String>,
}

impl JobUploader {
    pub(super) fn new(
        shared: &Arc<Shared>,
        job: &str,
        stamp: watch::Receiver<JobStamp>,
        progress: &Arc<Mutex<JobProgress>>,
    ) -> Self {
        let id = JobChainId {
            job: job.into(),
            cluster: shared.volumes.cluster(),
        };
        Self {
            shared: shared.clone(),
            chain: JobChain::new(&shared.archive, id),
            stamp,
            progress: progress.clone(),
            parts: UploadedParts::default(),
            number: 0,
            last: None,
            is_last_hidden: false,
            saw: Vec::new(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            if let Err(Stop::Failed(failure) | Stop::Unreadable(failure)) =
                Box::pin(self.upload()).await
            {
                self.progress.lock().problem = Some(explain(&failure));
                self.parts.release();
                self.shared.doubt_bucket();
                time::sleep(self.shared.pace.upload).await;
            }
        }
    }

    /// Uploads changes until the chain must be checked again.
    async fn upload(&mut self) -> Result<(), Stop> {
        let mut listing = self.shared.chains.subscribe();
        listing.wait_for(Option::is_some).await.ok();
        self.follow_listing(Instant::now());
        Box::pin(self.resume()).await?;

        let check_due = Instant::now() + self.shared.pace.check;
        let mut written = None;
        loop {
            let began = Instant::now();
            let uploaded = match Box::pin(self.step()).await {
                Err(Stop::Changed) => {
                    time::sleep(ROUND_EVERY).await;
                    continue;
                }
                stepped => stepped?,
            };
            let written = *written.get_or_insert_with(Instant::now);
            let due = began + self.shared.pace.upload.saturating_sub(ROUND_EVERY);

            loop {
                let changed = async {
                    time::sleep_until(due).await;
                    tokio::select! {
                        _ = self.stamp.wait_for(|it| *it != uploaded) => {}
                        () = self.parts.base_ended.notified() => {}
                    }
                };
                tokio::select! {
                    biased;
                    () = time::sleep_until(check_due) => return Ok(()),
                    Ok(()) = listing.changed() => {}
                    () = changed => break,
                }
                if self.follow_listing(written) {
                    return Ok(());
                }
            }
        }
    }

    /// Takes the notes and the other clusters from the listing of all chains. Returns whether they
    /// differ, or whether the chain is gone although it was `written` before the listing.
    fn follow_listing(&mut self, written: Instant) -> bool {
        let listing = self.shared.chains.borrow();
        let Some(listed) = &*listing else {
            return false;
        };
        let own = listed.jobs.iter().find(|it| it.id == self.chain.id);
        let notes = own.map(|it| it.notes.clone()).unwrap_or_default();
        let of_jobs = listed.jobs.iter().map(|it| it.id.cluster);
        let mut clusters: BTreeSet<_> = listed
            .chains
            .iter()
            .map(|it| it.id.cluster)
            .chain(of_jobs)
            .collect();
        clusters.remove(&self.chain.id.cluster);
        let saw: Vec<_> = clusters.iter().map(ToString::to_string).collect();

        let differs = (&notes, &saw) != (&self.chain.notes, &self.saw);
        (self.chain.notes, self.saw) = (notes, saw);
        differs || own.is_none() && listed.began > written
    }

    /// Reads where the chain ends, and forgets the parts that the archive has lost.
    async fn resume(&mut self) -> Result<(), Stop> {
        let _turn = self.shared.limits.checks.acquire().await;
        let head = self.chain.clone().job_head().await?;
        head.iter().for_each(|it| self.publish(it.newest));
        let state = head.as_ref().and_then(|it| it.readable());
        self.number = self
            .number
            .max(head.as_ref().map_or(0, |it| it.newest.number));
        self.last = state.map(|it| (it.name, it.manifest.clone()));
        self.is_last_hidden = head.as_ref().is_some_and(|it| it.recent[0].is_err());

        // `prune` relies on each manifest sharing parts only with the one before it.
        if let Some(state) = state.filter(|_| self.parts.is_empty() && !self.is_last_hidden) {
            self.parts = UploadedParts::of(state);
        }
        if let Some(lost) = self.parts.forget_lost(&self.chain).await? {
            tracing::warn!("{lost} cannot be read, so its bytes are uploaded again");
            self.progress.lock().complete = None;
        }
        Ok(())
    }

    /// Uploads the job as it is now, and returns its stamp.
    async fn step(&mut self) -> Result<JobStamp, Stop> {
        let shared = self.shared.clone();
        let named = self.stamp.borrow().job.clone();
        let Some(job) = named.or_else(|| self.last.as_ref()?.1.job.parse().ok()) else {
            return Ok(self.finish(JobStamp::default(), 0));
        };

        // A leader that was replaced would upload an old state as the newest.
        shared.volumes.confirm().await.ok_or(Stop::Changed)?;
        self.number = (self.number + 1).max(shared.volumes.applied_index());
        let name = ManifestName {
            number: self.number,
            unix_ms: shared.volumes.now(),
        };
        let (stamp, mut export, volumes, exists) = shared.volumes.look(|state| {
            (
                shared.job_stamp(state, &job),
                state.export_job(&job),
                shared.volume_ends(state, &job),
                state.job_checkpoints(&job).is_ok(),
            )
        });

        self.parts
            .follow((&shared, &self.chain), &mut export, name.number)
            .await?;
        self.parts
            .upload_rest(&shared, &self.chain, name.number)
            .await?;

        let mut manifest = Manifest::of(&export, |journal| self.parts.of_journal(journal));
        manifest.since_ms = name.unix_ms;
        manifest.every_ms = time::millis(shared.pace.upload);
        // A limit can be set before its job exists, and stays after its removal.
        let has_existed = |it: &Manifest| it.is_removed || it.has_workers();
        manifest.is_removed = stamp.job.is_none()
            || !exists && self.last.as_ref().is_some_and(|it| has_existed(&it.1));
        manifest.saw.clone_from(&self.saw);
        manifest.volumes = volumes;
        manifest.pending_from = self.parts.pending_from();

        let newest = match self.link(&mut manifest, name.unix_ms) {
            Some(same) => same,
            None => {
                self.put(name, &manifest).await?;
                self.publish(name);
                (self.last, self.is_last_hidden) = (Some((name, manifest)), false);
                name
            }
        };
        self.progress.lock().gap = self.last.as_ref().and_then(|it| it.1.gaps.last().copied());
        self.progress.lock().unchanged = Some(Unchanged::begin(newest, &stamp, name.unix_ms));
        Ok(self.finish(stamp, name.unix_ms))
    }

    /// Makes a manifest of the time `unix_ms` follow the last one. Returns the name of the last one
    /// instead if that is still current.
    fn link(&self, manifest: &mut Manifest, unix_ms: u64) -> Option<ManifestName> {
        let (name, last) = self.last.as_ref()?;
        (manifest.since_ms, manifest.previous) = (last.since_ms, last.previous);
        manifest.gaps.clone_from(&last.gaps);

        // A leader that was replaced has not seen its successor's changes.
        let seen = self.progress.lock().unchanged;
        let seen = seen.filter(|it| it.manifest == *name && self.shared.volumes.leads());
        let has_changed = seen.is_some_and(|it| it.has_ended) || !manifest.has_same_job(last);
        let is_same = !has_changed && manifest == last || last.is_removed && manifest.is_removed;
        if is_same && !self.is_last_hidden {
            return Some(*name);
        }

        let previous = Previous {
            number: name.number,
            unix_ms: name.unix_ms,
            current_until_ms: match has_changed {
                true => seen.map_or(name.unix_ms, |it| it.until_ms),
                false => unix_ms,
            },
        };
        manifest.follow(previous, unix_ms);
        None
    }

    async fn put(&self, name: ManifestName, manifest: &Manifest) -> Result<(), Stop> {
        let bytes = manifest.encoded_len() as u64;
        if bytes > MANIFEST_BYTES_MAX {
            let failure = Failure::error(
                "the job has too many checkpoints to be archived: their list exceeds the size \
                 limit of a manifest",
            );
            return Err(failure
                .try_next("dos-cluster job set JOB --keep-checkpoints COUNT, with a lower count")
                .into());
        }
        let _memory = self.shared.limits.request(bytes).await;
        let name = name.to_string();
        let sealed = self
            .chain
            .seal(Folder::Manifests, &name, manifest.encode_to_vec())
            .await;
        Ok(self.chain.put(Folder::Manifests, &name, sealed).await?)
    }

    fn publish(&self, newest: ManifestName) {
        self.progress.lock().newest = format!("{}/manifests/{newest}", self.chain.id);
    }

    fn finish(&self, stamp: JobStamp, as_of_ms: u64) -> JobStamp {
        let mut progress = self.progress.lock();
        progress.complete = Some(stamp.clone());
        progress.behind_since_ms = stamp.job.as_ref().map(|_| as_of_ms);
        progress.problem = None;
        stamp
    }
}
