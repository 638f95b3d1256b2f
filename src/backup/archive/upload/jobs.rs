//! Finds the jobs that have changed, and keeps a [`JobUploader`] for each job that needs a chain.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use prost::Message;
use tokio::sync::watch;

use super::{DAY_MS, Gap, JoinSet, NAMED_MAX, Shared, add_gap, job_uploader::JobUploader};
use crate::{
    backup::archive::job::manifest::{Manifest, ManifestName, VolumeEnd},
    domain::{Epoch, JobName, Writer},
    env::{sync::Mutex, task, time::Instant},
    pb,
    rules::State,
};

/// So many jobs are looked at before other tasks get a turn.
const JOBS_AT_ONCE: usize = 256;

/// Differs whenever a job has something new for the archive. The default is that of a deleted job.
#[derive(Clone, Default, PartialEq)]
pub(super) struct JobStamp {
    pub(super) job: Option<JobName>,
    /// Of its settings, and its workers that do not use `run`.
    digest: u64,
    /// Of the ends of its journals of `run`.
    volumes_digest: u64,
    /// Without those of `run`.
    workers: u64,
    /// Why those workers are not archived.
    left_out: Option<&'static str>,
    /// A job with one worker of `run` and no settings needs no chain.
    needs_chain: bool,
}

#[derive(Default)]
pub(super) struct JobProgress {
    /// The job as its newest manifest has it.
    pub(super) complete: Option<JobStamp>,
    pub(super) behind_since_ms: Option<u64>,
    pub(super) problem: Option<String>,
    /// The name of the newest manifest, which the followers look for.
    pub(super) newest: String,
    pub(super) unchanged: Option<Unchanged>,
    /// The last one. It is noticed at its end.
    pub(super) gap: Option<Gap>,
}

/// For how long a job has stayed as a manifest has it. The next manifest records that, so that a
/// restore can tell an idle job from a gap.
#[derive(Clone, Copy)]
pub(super) struct Unchanged {
    pub(super) manifest: ManifestName,
    digest: u64,
    /// Stamps from before this moment may be older than the manifest.
    since: Instant,
    pub(super) until_ms: u64,
    pub(super) has_ended: bool,
}

impl Unchanged {
    /// The manifest had the job with this stamp at the time `as_of_ms`.
    pub(super) fn begin(manifest: ManifestName, stamp: &JobStamp, as_of_ms: u64) -> Self {
        Self {
            manifest,
            digest: stamp.digest,
            since: Instant::now(),
            until_ms: as_of_ms,
            has_ended: false,
        }
    }
}

struct JobUpload {
    stamp: watch::Sender<JobStamp>,
    progress: Arc<Mutex<JobProgress>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
pub(super) struct JobUploads {
    /// Both by the hash of the job's name.
    stamps: BTreeMap<String, JobStamp>,
    uploads: BTreeMap<String, JobUpload>,
}

impl Shared {
    /// Where the journals of a job's workers of `run` end, if it has several.
    pub(super) fn volume_ends(&self, state: &State, job: &JobName) -> Vec<VolumeEnd> {
        let unsettled = self.unsettled.lock();
        let ends = state.job(job).into_iter().flatten().filter_map(|worker| {
            let (journal, _) = state.volume_of(worker)?;
            let torn = unsettled
                .get(&journal.id)
                .filter(|it| it.end == journal.tail.0);
            Some(VolumeEnd {
                worker: worker.name.to_string(),
                journal: journal.id.0,
                offset: torn.map_or(journal.tail.0, |it| it.start),
            })
        });
        Some(ends.collect::<Vec<_>>())
            .filter(|it| it.len() > 1)
            .unwrap_or_default()
    }

    pub(super) fn job_stamp(&self, state: &State, job: &JobName) -> JobStamp {
        let mut settings = state.export_settings(job);
        if state.job_checkpoints(job).is_err() && settings.max_bytes.is_none() {
            return JobStamp::default();
        }
        let left_out = settings
            .recovery
            .archives_run_only
            .then_some("it has --archive run-only");

        // A removal in another job is no change of this one.
        (settings.first_epoch, settings.last_deleted_writer) = (Epoch(0), Writer(0));
        let mut digest = DefaultHasher::new();
        Manifest::of(&settings, |_| Vec::new())
            .encode_to_vec()
            .hash(&mut digest);
        let volumes = self.volume_ends(state, job);
        let mut volumes_digest = DefaultHasher::new();
        volumes.hash(&mut volumes_digest);
        for it in state.journaled_workers(job).filter(|_| left_out.is_none()) {
            let checkpoints = (
                it.checkpoints.len(),
                it.newest_checkpoint().map(|it| it.log_index),
            );
            (
                it.id.0,
                it.epoch.0,
                it.is_in_roster(),
                it.endpoint_generation(),
                checkpoints,
            )
                .hash(&mut digest);
            for journal in it
                .journals
                .values()
                .filter_map(|id| state.journal_by_id(*id))
            {
                (journal.id.0, journal.tail.0, journal.cuts).hash(&mut digest);
                for view in state.saved_views(journal) {
                    (view.own_from().0, view.tail.0).hash(&mut digest);
                }
            }
        }

        let workers = state.journaled_workers(job).count() as u64;
        let has_settings = settings.retention.or(settings.defaults).is_some()
            || settings.max_bytes.or(settings.default_max_bytes).is_some()
            || left_out.is_some();
        JobStamp {
            job: Some(job.clone()),
            digest: digest.finish(),
            volumes_digest: volumes_digest.finish(),
            workers,
            left_out,
            needs_chain: workers > 0 || !volumes.is_empty() || has_settings,
        }
    }
}

impl JobUploads {
    /// Looks at all jobs.
    pub(super) async fn stamp_all(&mut self, shared: &Shared) {
        self.stamps.clear();
        let mut last = None::<JobName>;
        while let Some(job) = shared.volumes.look(|state| state.job_after(last.as_ref())) {
            let stamp = shared.volumes.look(|state| shared.job_stamp(state, &job));
            self.stamps.insert(shared.archive.id_of(&job), stamp);
            last = Some(job);
            if self.stamps.len().is_multiple_of(JOBS_AT_ONCE) {
                task::yield_now().await;
            }
        }
    }

    /// Starts the uploaders that are missing, and tells each one its job's stamp.
    pub(super) fn update(&mut self, shared: &Arc<Shared>) {
        if !shared.volumes.look(State::has_job_recovery) {
            return;
        }
        // A job that has a chain keeps it up to date, so that no old manifest counts as its latest.
        let listed = shared.chains.borrow();
        let chains = listed.iter().flat_map(|it| &it.jobs).map(|it| &it.id);
        let chains = chains.filter(|it| {
            it.cluster == shared.volumes.cluster() || self.stamps.contains_key(&it.job)
        });
        let needing = self
            .stamps
            .iter()
            .filter(|(_, it)| it.needs_chain)
            .map(|(id, _)| id);
        let wanted: BTreeSet<_> = chains.map(|it| &it.job).chain(needing).collect();

        let stamp_of = |id: &String| self.stamps.get(id).cloned().unwrap_or_default();
        for id in &wanted {
            self.uploads.entry((*id).clone()).or_insert_with(|| {
                let (stamp, progress) = (watch::Sender::new(stamp_of(id)), Arc::default());
                let mut task = JoinSet::new();
                task.spawn(JobUploader::new(shared, id, stamp.subscribe(), &progress).run());
                JobUpload {
                    stamp,
                    progress,
                    _task: task,
                }
            });
        }
        self.uploads.retain(|id, upload| {
            let stamp = stamp_of(id);
            upload
                .stamp
                .send_if_modified(|known| std::mem::replace(known, stamp.clone()) != stamp);
            wanted.contains(id)
                || stamp.job.is_some()
                || upload.progress.lock().complete != Some(stamp)
        });
    }

    /// Notes which jobs are still as their newest manifests have them. No stamp is older than the
    /// round that `began` at this moment and time.
    pub(super) fn note_unchanged(&self, (began, unix_ms): (Instant, u64)) {
        for upload in self.uploads.values() {
            let digest = upload.stamp.borrow().digest;
            let mut progress = upload.progress.lock();
            if let Some(it) = progress.unchanged.as_mut().filter(|it| it.since < began) {
                it.has_ended |= it.digest != digest;
                if !it.has_ended {
                    it.until_ms = unix_ms;
                }
            }
        }
    }

    /// Adds the jobs to the status of the workers of `run`.
    pub(super) fn add_to(&self, stat: &mut pb::ArchiveUploadStat, now: u64) {
        let name = |it: &JobStamp| {
            it.job
                .as_ref()
                .map_or("a deleted job".into(), |it| format!("job {it}"))
        };
        for stamp in self.stamps.values().filter(|it| it.workers > 0) {
            let Some(why) = stamp.left_out else {
                stat.workers += stamp.workers;
                continue;
            };
            stat.left_out_workers += stamp.workers;
            if stat.left_out_jobs.len() < NAMED_MAX {
                stat.left_out_jobs.push(format!("{} ({why})", name(stamp)));
            }
        }

        for upload in self.uploads.values() {
            let (stamp, mut progress) = (upload.stamp.borrow(), upload.progress.lock());
            if let Some(gap) = progress.gap.filter(|it| now.abs_diff(it.to_ms) < DAY_MS)
                && stamp.workers > 0
            {
                add_gap(stat, (&name(&stamp), stamp.workers), gap);
            }
            if let Some(problem) = progress
                .problem
                .as_ref()
                .filter(|_| stat.problem.is_empty())
            {
                stat.problem = format!("{}: {problem}", name(&stamp));
            }
            if stat.newest_object.is_empty() {
                stat.newest_object.clone_from(&progress.newest);
            }
            if progress.complete.as_ref() == Some(&stamp) {
                progress.behind_since_ms = None;
                continue;
            }
            let workers = stamp.left_out.map_or(stamp.workers, |_| 0);
            stat.behind_workers = (stat.behind_workers + workers).max(1);
            let lag_ms = now.saturating_sub(*progress.behind_since_ms.get_or_insert(now));
            if lag_ms > stat.lag_ms && (workers > 0 || stat.lagging_worker.is_empty()) {
                (stat.lag_ms, stat.lagging_worker) = (lag_ms, name(&stamp));
            }
        }
    }
}
