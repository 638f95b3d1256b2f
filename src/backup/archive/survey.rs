//! Finds the workers of an archive and their chains, and refuses to guess between two histories.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt, stream};

use super::{
    Archive, Found, JobState, READS_MAX, Search,
    chain::{Chain, HEADS_MAX, REMOVED, SAW},
    choice::{self, ClusterFacts, Origin},
    job::{ArchivedJob, JobChain, JobHead, job_heads},
    reader::Reader,
};
use crate::{
    backup::{Error, command},
    console::Failure,
    domain::{ClusterId, WorkerRef, token::EPOCHS_SKIPPED},
    volume::history::exact_time,
};

/// The workers of one history.
pub(crate) struct Survey {
    /// In the order of their names.
    pub(crate) workers: Vec<Search>,
    pub(crate) jobs: Vec<ArchivedJob>,
    /// Whether the archive has other workers of `run` than the one that was asked for.
    pub(crate) has_others: bool,
    pub(crate) newest_cluster: Option<ClusterId>,
    pub(crate) newest_era: NewestEra,
    /// How many workers only other clusters than the chosen one have.
    pub(crate) elsewhere: u64,
}

/// The highest era of any cluster in the history.
#[derive(Clone, Copy)]
pub(crate) struct NewestEra(u64);

impl NewestEra {
    /// Notes the era in the states of a new cluster, which then [begins the next
    /// one](crate::rules::FencePast). The states may be from an earlier cluster than the newest.
    pub(crate) fn hand_to<'a>(
        self,
        volumes: impl Iterator<Item = &'a mut Found>,
        jobs: impl Iterator<Item = &'a mut JobState>,
    ) {
        let of_volumes = volumes.map(|it| &mut it.header.first_epoch);
        for first_epoch in of_volumes.chain(jobs.map(|it| &mut it.export.first_epoch.0)) {
            *first_epoch = self.0.saturating_mul(EPOCHS_SKIPPED).max(*first_epoch);
        }
    }
}

impl Archive {
    /// Finds all workers, or one. Without a `cluster`, all clusters must follow each other.
    pub(crate) async fn survey(
        &self,
        worker: Option<&WorkerRef>,
        cluster: Option<ClusterId>,
    ) -> Result<Survey, Error> {
        let wanted = worker.map(|it| self.id_of(it));
        let is_wanted = |chain: &Chain| wanted.as_ref().is_none_or(|it| *it == chain.id.worker);
        let (mut chains, mut jobs) = self.all_chains("").await?;
        let has_others = !chains.iter().all(is_wanted);
        let live: BTreeSet<_> = chains
            .iter()
            .filter(|it| !it.has_note(REMOVED) && cluster.is_some_and(|id| it.id.cluster != id))
            .map(|it| it.id.worker.clone())
            .collect();
        chains.retain(|it| cluster.is_none_or(|id| it.id.cluster == id));
        let other_jobs = jobs.extract_if(.., |it| cluster.is_some_and(|id| it.id.cluster != id));
        let mut other_jobs: Vec<_> = other_jobs.collect();
        other_jobs
            .retain(|other| worker.is_none() && jobs.iter().all(|it| it.id.job != other.id.job));

        // Any worker can show that two clusters went on.
        let is_wanted_job =
            |it: &JobChain| worker.is_none_or(|name| self.id_of(&name.job) == it.id.job);
        let of_jobs = jobs.iter().map(|it| it.id.cluster);
        if chains
            .iter()
            .map(|it| it.id.cluster)
            .chain(of_jobs)
            .is_sorted_by(|a, b| a == b)
        {
            chains.retain(is_wanted);
            jobs.retain(is_wanted_job);
        }
        let mut heads = job_heads(jobs).await?;
        let readers: Vec<_> = stream::iter(chains)
            .map(Reader::open)
            .buffered(READS_MAX)
            .try_collect()
            .await?;
        let mut readers: Vec<_> = readers.into_iter().flatten().collect();
        let (clusters, newest_era) = self.succession(&mut readers, &heads).await?;
        // A cluster may have archived nothing but settings.
        let newest_era = heads
            .iter()
            .filter_map(|it| Some(it.readable()?.export.first_epoch.era()))
            .fold(newest_era, u64::max);
        heads.retain(|it| is_wanted_job(&it.chain));

        let mut by_worker = BTreeMap::<_, Vec<_>>::new();
        for reader in readers.into_iter().filter(|it| is_wanted(&it.chain)) {
            by_worker
                .entry(reader.chain.id.worker.clone())
                .or_default()
                .push(reader);
        }
        let elsewhere = live
            .iter()
            .filter(|it| !by_worker.contains_key(*it))
            .count() as u64;
        let searches: Vec<_> = by_worker
            .into_values()
            .map(|readers| Search::new(readers, clusters.clone(), worker.cloned()).with_name())
            .collect();
        let mut workers: Vec<Search> = stream::iter(searches)
            .buffered(READS_MAX)
            .try_collect()
            .await?;
        workers.sort_by_cached_key(Search::name);
        Ok(Survey {
            workers,
            newest_cluster: clusters.last().copied(),
            newest_era: NewestEra(newest_era),
            elsewhere: elsewhere + workers_in(other_jobs).await?,
            has_others,
            jobs: by_job(heads, &clusters),
        })
    }

    /// The clusters of these chains, the oldest first. If there are several, also their highest era.
    async fn succession(
        &self,
        readers: &mut [Reader],
        jobs: &[JobHead],
    ) -> Result<(Vec<ClusterId>, u64), Error> {
        // The settings of a job are no history of their own.
        let is_history = |it: &&JobHead| {
            it.readable()
                .is_none_or(|it| it.has_workers() || it.is_removed())
        };
        let of_jobs = jobs.iter().filter(is_history).map(|it| it.chain.id.cluster);
        let all: BTreeSet<_> = readers
            .iter()
            .map(|it| it.chain.id.cluster)
            .chain(of_jobs)
            .collect();
        if all.len() < 2 {
            return Ok((Vec::from_iter(all), 0));
        }

        // The newest objects are the least likely to be cold.
        readers.sort_by_key(|it| (it.chain.id.cluster, std::cmp::Reverse(it.facts().last_ms)));
        let mut clusters = Vec::new();
        for own in readers.chunk_by_mut(|a, b| a.chain.id.cluster == b.chain.id.cluster) {
            let origin = origin(own).await?;
            let notes = own.iter().flat_map(|it| &it.chain.notes);
            clusters.push(ClusterFacts {
                id: own[0].chain.id.cluster,
                origin,
                last_ms: own[0].facts().last_ms,
                saw: notes
                    .filter_map(|it| it.strip_prefix(SAW)?.parse().ok())
                    .collect(),
            });
        }
        for head in jobs.iter().filter(is_history) {
            add_job(&mut clusters, head);
        }

        clusters.sort_by_key(|it| it.origin.map(|it| it.restored_ms));
        let era = choice::newest_era(&clusters);
        let order = choice::succession(&clusters);
        order.map(|it| (it, era)).ok_or_else(|| {
            let message = format!(
                "{self} was written by several clusters whose histories are separate or \
                 overlap in time: choose one with --cluster"
            );
            clusters
                .iter()
                .map(describe)
                .fold(Failure::refused(message), Failure::try_next)
                .into()
        })
    }

    pub(crate) fn lacks(&self, what: &str) -> Error {
        Error::Absent(
            Failure::refused(format!("{self} has no {what}")).try_next(command("list", self)),
        )
    }
}

/// Adds the facts that a job's chain shows about its cluster.
fn add_job(clusters: &mut Vec<ClusterFacts>, head: &JobHead) {
    let id = head.chain.id.cluster;
    let nth = clusters
        .iter()
        .position(|it| it.id == id)
        .unwrap_or(clusters.len());
    if nth == clusters.len() {
        clusters.push(ClusterFacts {
            id,
            origin: None,
            last_ms: 0,
            saw: Vec::new(),
        });
    }

    let facts = &mut clusters[nth];
    facts.last_ms = facts.last_ms.max(head.newest.unix_ms);
    if let Some(state) = head.readable() {
        let era = state.export.first_epoch.era();
        let restored_ms = if era > 0 { state.manifest.since_ms } else { 0 };
        let origin = facts.origin.get_or_insert(Origin { era, restored_ms });
        origin.restored_ms = origin.restored_ms.min(restored_ms);
        facts.saw.extend(
            state
                .manifest
                .saw
                .iter()
                .flat_map(|it| it.parse::<ClusterId>()),
        );
    }
}

/// Groups the chains of these clusters, which have the oldest first.
fn by_job(mut heads: Vec<JobHead>, clusters: &[ClusterId]) -> Vec<ArchivedJob> {
    heads.retain(|it| clusters.is_empty() || clusters.contains(&it.chain.id.cluster));
    heads.sort_by_key(|it| {
        clusters
            .iter()
            .rev()
            .position(|id| *id == it.chain.id.cluster)
    });
    let mut jobs = BTreeMap::<_, Vec<_>>::new();
    for head in heads {
        jobs.entry(head.chain.id.job.clone())
            .or_default()
            .push(head);
    }
    jobs.into_values()
        .map(|heads| ArchivedJob { heads })
        .collect()
}

async fn workers_in(jobs: Vec<JobChain>) -> Result<u64, Error> {
    let heads = job_heads(jobs).await?;
    let workers = heads
        .iter()
        .filter_map(JobHead::readable)
        .flat_map(|it| &it.export.workers);
    Ok(workers.map(|it| &it.name).collect::<BTreeSet<_>>().len() as u64)
}

fn describe(cluster: &ClusterFacts) -> String {
    let origin = match cluster.origin {
        None => "whose origin cannot be read".into(),
        Some(Origin { era: 0, .. }) => "which began empty".into(),
        Some(it) => format!("which was restored at {}", exact_time(it.restored_ms)),
    };
    format!(
        "--cluster {}, {origin}, with changes until {}",
        cluster.id,
        exact_time(cluster.last_ms)
    )
}

/// Reads headers of one cluster until they show how it began.
async fn origin(readers: &mut [Reader]) -> Result<Option<Origin>, Error> {
    let mut era = None;
    let mut failures = 0;
    let mut first_ms = u64::MAX;
    let mut since_by_worker = BTreeMap::new();
    for reader in readers {
        let head = match reader.head().await {
            Ok(Ok(head)) => head,
            Err(error @ Error::Slow(_)) => return Err(error),
            // A restore that needs this chain meets the failure again, and reports it.
            _ if failures == HEADS_MAX => break,
            _ => {
                failures += 1;
                continue;
            }
        };
        let noted = head
            .header
            .dating()
            .restorations
            .last()
            .map(|it| it.restored_unix_ms);
        if let Some(restored_ms) = noted.or((head.era() == 0).then_some(0)) {
            let era = head.era();
            return Ok(Some(Origin {
                era,
                restored_ms: reader.believed(restored_ms),
            }));
        }
        era = Some(head.era());
        first_ms = first_ms.min(head.header.span.unix_ms);
        let since_ms = since_by_worker
            .entry(head.worker.clone())
            .or_insert(u64::MAX);
        *since_ms = head.header.since_ms.min(*since_ms);
    }
    // Release 0.3.0 did not note its restores. They were over when each worker had its first chain.
    let restored_ms = since_by_worker.into_values().fold(first_ms, u64::max);
    Ok(era.map(|era| Origin { era, restored_ms }))
}
