//! The chain of a job: its settings, its workers with checkpoints, and the cuts across its workers
//! of `run`.
//!
//! ```text
//! manifest   the job at one log position       locate    the manifest that a time means
//! cut        one moment for all programs       salvage   does without unreadable parts
//! ```

mod cut;
mod locate;
pub(super) mod manifest;
mod salvage;

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use prost::Message;

use super::{
    READS_MAX,
    chain::{Chain, DAMAGED, PRUNED_MEANWHILE},
};
use crate::{
    backup::{Error, Unreadable, error::Flaw, s3::Folder, workers::WorkerRow},
    domain::{CheckpointId, ClusterId, JobName, JournalId, Offset, WorkerRef},
    rules::{Journal, State, job::JobExport},
};
pub(crate) use cut::{Cuts, second_before};
use manifest::{MANIFEST_BYTES_MAX, Manifest, ManifestName, Part};
use salvage::Checked;
pub(crate) use salvage::FoundJob;

/// So many of the newest manifests are read, for a cut that all workers' chains have reached.
const RECENT: usize = 3;

/// The name of a job's folder. Releases before 0.5.0 ignore it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JobChainId {
    /// A hash of the job's name.
    pub(super) job: String,
    pub(super) cluster: ClusterId,
}

impl fmt::Display for JobChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "job-{}-{}", self.job, self.cluster)
    }
}

impl JobChainId {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (job, cluster) = name.strip_prefix("job-")?.split_once('-')?;
        let id = Self {
            job: job.into(),
            cluster: cluster.parse().ok()?,
        };
        (job.len() == 32 && id.to_string() == name).then_some(id)
    }
}

pub(super) type JobChain = Chain<JobChainId>;

impl JobChain {
    /// The names of the manifests, from the newest back to the one that `is_last`.
    pub(super) async fn manifests(
        &self,
        mut is_last: impl FnMut(ManifestName) -> bool + Send,
    ) -> Result<Vec<ManifestName>, Error> {
        let is_last = |name: &str| ManifestName::parse(name).is_some_and(&mut is_last);
        let objects = self.place().list(Folder::Manifests, "", is_last).await?;
        Ok(objects
            .iter()
            .filter_map(|it| ManifestName::parse(&it.name))
            .collect())
    }

    pub(super) async fn state(&self, name: ManifestName) -> Result<JobState, Error> {
        let object = name.to_string();
        let content = self
            .read(Folder::Manifests, &object, MANIFEST_BYTES_MAX)
            .await?;
        let decoded = Manifest::decode(content)
            .ok()
            .and_then(|it| Some((it.export()?, it)));
        let (export, manifest) =
            decoded.ok_or_else(|| self.damage(Folder::Manifests, &object, Flaw::Malformed))?;
        let parts = export.stored().zip(manifest.parts());
        Ok(JobState {
            chain: self.clone(),
            name,
            parts: parts
                .map(|(it, parts)| (it.view_id(), parts.to_vec()))
                .collect(),
            manifest,
            export,
        })
    }

    /// `None` if the chain has no manifest yet.
    pub(super) async fn job_head(self) -> Result<Option<JobHead>, Error> {
        let mut seen = 0;
        let names = self.manifests(|_| {
            seen += 1;
            seen == RECENT
        });
        let names = names.await?;

        // `prune` never removes the last manifest.
        if names.is_empty() && self.pruned_ms() > 0 {
            return Ok(Some(JobHead {
                newest: ManifestName {
                    number: 0,
                    unix_ms: self.pruned_ms(),
                },
                recent: vec![Err(self.unreadable(Folder::Manifests, "*", Flaw::Missing))],
                chain: self,
            }));
        }

        let mut recent = Vec::new();
        for name in names.iter().take(RECENT) {
            let state = Error::split(self.state(*name).await)?;
            let is_enough = state
                .as_ref()
                .is_ok_and(|it| it.manifest.volumes.is_empty());
            recent.push(state);
            if is_enough {
                break;
            }
        }
        Ok(names.first().map(|newest| JobHead {
            chain: self,
            newest: *newest,
            recent,
        }))
    }

    pub(super) async fn part(&self, part: &Part) -> Result<Bytes, Error> {
        let data = self.read(Folder::Parts, &part.name(), part.bytes).await?;
        if data.len() as u64 != part.bytes {
            return Err(self.damage(Folder::Parts, &part.name(), Flaw::Malformed));
        }
        Ok(data)
    }

    /// The same for a part of a manifest, which `prune` may remove meanwhile.
    async fn part_of(&self, manifest: ManifestName, part: &Part) -> Result<Bytes, Error> {
        match self.part(part).await {
            Err(error)
                if error.is_unreadable()
                    && !self
                        .manifests(|it| it.number <= manifest.number)
                        .await?
                        .contains(&manifest) =>
            {
                Err(self.archive.lacks(PRUNED_MEANWHILE))
            }
            read => read,
        }
    }

    /// Whether a check has found this object unreadable.
    pub(super) fn is_damaged(&self, object: &str) -> bool {
        self.has_note(&format!("{DAMAGED}-{object}"))
    }
}

/// A job's chain with its newest manifests.
pub(super) struct JobHead {
    pub(super) chain: JobChain,
    pub(super) newest: ManifestName,
    /// At least one, the newest first.
    pub(super) recent: Vec<Result<JobState, Unreadable>>,
}

impl JobHead {
    pub(super) fn readable(&self) -> Option<&JobState> {
        self.recent.iter().flatten().next()
    }

    /// The times from the `oldest` manifest to the newest, without the gaps.
    fn periods(&self, oldest: ManifestName) -> Vec<(u64, u64)> {
        let (mut periods, mut from_ms) = (Vec::new(), oldest.unix_ms);
        let gaps = self.readable().into_iter().flat_map(|it| &it.manifest.gaps);
        for gap in gaps.filter(|it| it.to_ms > oldest.unix_ms) {
            if gap.from_ms >= from_ms {
                periods.push((from_ms, gap.from_ms));
            }
            from_ms = gap.to_ms;
        }
        periods.push((from_ms, self.newest.unix_ms));
        periods
    }
}

/// A [`Journal::view_id`], an offset in that view, and the bytes there.
type Downloaded = ((JournalId, Offset), Offset, Bytes);

/// A job as one manifest has it.
#[derive(Clone)]
pub(crate) struct JobState {
    pub(super) chain: JobChain,
    pub(super) name: ManifestName,
    pub(super) manifest: Manifest,
    /// The manifest's records, unless a restore has [taken workers out](salvage).
    pub(super) export: JobExport,
    /// By [`Journal::view_id`].
    parts: BTreeMap<(JournalId, Offset), Vec<Part>>,
}

impl JobState {
    pub(crate) fn unix_ms(&self) -> u64 {
        self.name.unix_ms
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.chain.id.cluster
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.manifest.is_removed
    }

    pub(crate) fn has_workers(&self) -> bool {
        !self.export.workers.is_empty()
    }

    pub(crate) fn has(&self, worker: &WorkerRef) -> bool {
        self.export.workers.iter().any(|it| it.name == *worker)
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.all_parts().map(|(_, it)| it.bytes).sum()
    }

    fn all_parts(&self) -> impl Iterator<Item = (&Journal, &Part)> {
        let journals = self.export.stored();
        journals.flat_map(|journal| {
            self.parts[&journal.view_id()]
                .iter()
                .map(move |it| (journal, it))
        })
    }

    fn line(&self) -> Option<CheckpointId> {
        self.imported().line_id(&self.export.job)
    }

    /// The job as a new cluster would have it.
    fn imported(&self) -> State {
        let mut state = State::default();
        state.import_job(self.export.clone(), &mut Vec::new());
        state
    }

    pub(crate) fn has_savepoint(&self, name: &str) -> bool {
        self.imported()
            .savepoints(&self.export.job)
            .any(|it| it.name == name)
    }

    /// A row for each worker, with the job's recovery line.
    fn rows(&self) -> Vec<WorkerRow> {
        let state = self.imported();
        let line = state.line_id(&self.export.job);
        let rows = state.workers().map(|worker| WorkerRow {
            worker: worker.name.to_string(),
            checkpoint: line
                .filter(|it| worker.checkpoints.contains_key(it))
                .map(|it| it.to_string()),
            at_unix_ms: Some(self.unix_ms()),
            bytes: state.kept_bytes(worker),
            ..WorkerRow::default()
        });
        rows.collect()
    }

    /// The bytes of all journals and saved states, each in order.
    pub(super) fn download(&self) -> BoxStream<'static, Result<Downloaded, Error>> {
        let parts = self
            .all_parts()
            .map(|(journal, it)| (journal.view_id(), journal.tail, it.clone()));
        let (chain, name) = (self.chain.clone(), self.name);
        let downloads =
            stream::iter(parts.collect::<Vec<_>>()).map(move |(journal, tail, part)| {
                let chain = chain.clone();
                async move {
                    match Error::split(chain.part_of(name, &part).await)? {
                        Ok(mut data) => {
                            // A saved state may end within its last part.
                            let at = Offset(part.from);
                            data.truncate(usize::try_from(tail.since(at)).unwrap_or(usize::MAX));
                            Ok((journal, at, data))
                        }
                        Err(object) => Err(Error::Unreadable(object.with_nearest())),
                    }
                }
            });
        downloads.buffered(READS_MAX).boxed()
    }
}

/// The chains of one job.
pub(crate) struct ArchivedJob {
    /// At least one, that of the newest cluster first.
    pub(super) heads: Vec<JobHead>,
}

/// A job's chain, for `backup list`.
pub(crate) struct JobListing {
    pub(crate) job: String,
    pub(crate) cluster: ClusterId,
    pub(crate) folder: String,
    pub(crate) condition: &'static str,
    /// The times between the chain's gaps.
    pub(crate) periods: Vec<(u64, u64)>,
    pub(crate) savepoints: Vec<String>,
}

impl ArchivedJob {
    /// `None` if no recent manifest can be read.
    pub(crate) fn job(&self) -> Option<&JobName> {
        self.heads
            .iter()
            .find_map(|it| Some(&it.readable()?.export.job))
    }

    /// Stands for the job's workers in a table.
    pub(crate) fn name(&self) -> String {
        self.job().map_or_else(
            || self.heads[0].chain.id.to_string(),
            |it| format!("{it}/*"),
        )
    }

    pub(crate) fn latest(&self) -> Result<JobState, Error> {
        self.heads[0].recent[0].clone().map_err(Error::Unreadable)
    }

    pub(crate) fn owns(&self, object: &Unreadable) -> bool {
        self.heads.iter().any(|it| it.chain.owns(object))
    }

    /// Reads every byte of the latest state, and returns it without the workers that have an
    /// unreadable object. Each such object is noted in the archive, so that the leader uploads its
    /// bytes again.
    pub(crate) async fn verify(&self) -> Result<FoundJob, Error> {
        let JobHead { chain, recent, .. } = &self.heads[0];
        let mut checked = Checked::new();
        let (mut damaged, unreadable) = match &recent[0] {
            Ok(state) => {
                let damaged = state.damaged_workers(&mut checked).await?;
                (damaged, checked.into_values().flatten().collect())
            }
            Err(manifest) => (Vec::new(), vec![manifest.clone()]),
        };

        let mut advice =
            "again in an hour: a running cluster will upload those bytes again".to_owned();
        for object in &unreadable {
            if let Err(error) = chain.note(&format!("{DAMAGED}-{}", object.name)).await {
                advice = format!(
                    "again with write access to the archive, so that a running cluster learns of \
                     the corruption ({error})"
                );
                break;
            }
        }

        let state = recent[0].clone().map_err(|object| {
            Error::Unreadable(Unreadable {
                advice: Some(advice.clone()),
                ..object
            })
        })?;
        for (_, object) in &mut damaged {
            object.advice = Some(advice.clone());
        }
        let mut found = FoundJob::new(state, None);
        found.lose(damaged);
        Ok(found)
    }
}

impl super::Archive {
    /// The chains of the jobs that have more than workers of `run`.
    pub(crate) async fn list_jobs(&self) -> Result<Vec<JobListing>, Error> {
        let mut listed = Vec::new();
        for head in job_heads(self.all_chains("job-").await?.1).await? {
            let (chain, state) = (&head.chain, head.readable().map(JobState::imported));
            let condition = match &head.recent[0] {
                Err(object) if object.is_cold() => "cold",
                Err(_) => "damaged",
                Ok(it) if it.is_removed() => "removed",
                Ok(it) if !it.has_workers() => continue,
                Ok(it)
                    if it
                        .manifest
                        .parts()
                        .flatten()
                        .any(|it| chain.is_damaged(&it.name())) =>
                {
                    "damaged"
                }
                Ok(_) => "complete",
            };
            let oldest = chain.manifests(|_| false).await?.pop();
            let savepoints = state
                .iter()
                .zip(head.readable())
                .flat_map(|(state, it)| state.savepoints(&it.export.job));
            listed.push(JobListing {
                cluster: chain.id.cluster,
                folder: chain.id.to_string(),
                condition,
                periods: oldest.map(|it| head.periods(it)).unwrap_or_default(),
                savepoints: savepoints.map(|it| it.name.clone()).collect(),
                job: ArchivedJob { heads: vec![head] }.name(),
            });
        }
        Ok(listed)
    }

    /// Verifies the `nth` job of a cluster, counted in a circle. Returns whether it has workers.
    pub(crate) async fn verify_any_job(&self, cluster: &str, nth: usize) -> Result<bool, Error> {
        let mut chains = self.all_chains("job-").await?.1;
        chains.retain(|it| it.id.cluster.to_string() == cluster);
        let chosen = nth
            .checked_rem(chains.len())
            .map(|nth| chains.swap_remove(nth));
        let heads = job_heads(Vec::from_iter(chosen)).await?;
        if heads.is_empty() {
            return Ok(false);
        }

        let mut found = ArchivedJob { heads }.verify().await?;
        match found.lost.pop() {
            Some((_, object)) => Err(Error::Unreadable(object)),
            None => Ok(found.state.has_workers()),
        }
    }
}

pub(super) async fn job_heads(chains: Vec<JobChain>) -> Result<Vec<JobHead>, Error> {
    let heads = stream::iter(chains)
        .map(JobChain::job_head)
        .buffered(READS_MAX);
    Ok(heads
        .try_collect::<Vec<_>>()
        .await?
        .into_iter()
        .flatten()
        .collect())
}
