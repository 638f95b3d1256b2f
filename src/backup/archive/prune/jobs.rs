//! Prunes the chain of a job. It keeps the job's states of `--keep-within`, and each has the
//! savepoints of its time.

use std::collections::{BTreeMap, BTreeSet};

use super::{Fate, PrunedChain, RemovedWorker, Run, names, with_advice};
use crate::{
    backup::{
        Error, Unreadable,
        archive::{
            chain::{DAMAGED, PRUNED},
            job::{
                JobChain, JobState,
                manifest::{ManifestName, Part},
            },
        },
        error::Flaw,
        s3::{Folder, Object},
    },
    env::time,
};

/// A chain's first upload is taken to be under way while it has a part of at most this age.
const UPLOAD_PAUSE_MS: u64 = 60_000;

impl Run {
    /// A state that cannot be read replaces no other. It is reported after the rest is pruned.
    pub(super) async fn prune_job(&mut self, chain: &JobChain) -> Result<(), Error> {
        let listed = chain.place().list(Folder::Manifests, "", |_| false).await?;
        let manifests: Vec<_> = listed
            .iter()
            .filter_map(|it| Some((ManifestName::parse(&it.name)?, it)))
            .collect();

        if manifests.is_empty() {
            return self.report_empty(chain).await;
        }

        let mut unreadable = None;
        for (nth, (name, _)) in manifests.iter().enumerate() {
            match Error::split(chain.state(*name).await)? {
                Ok(latest) => {
                    unreadable = unreadable.or(self.thin_job(&latest, &manifests[nth..]).await?);
                    break;
                }
                Err(object) => unreadable = unreadable.or(Some(object)),
            }
        }
        unreadable.map_or(Ok(()), |it| Err(with_advice(it)))
    }

    /// Reports a chain without a manifest. It fails unless the first one may be on its way.
    async fn report_empty(&mut self, chain: &JobChain) -> Result<(), Error> {
        let parts = chain.place().list(Folder::Parts, "", |_| false).await?;
        let was_whole = chain.pruned_ms() > 0;
        if parts.is_empty() && !was_whole || !chain.manifests(|_| true).await?.is_empty() {
            return Ok(());
        }

        let mut lost = chain.unreadable(Folder::Manifests, "*", Flaw::Missing);
        let is_recent = |it: &Object| it.written_ms() + UPLOAD_PAUSE_MS > self.now_ms;
        if was_whole || !parts.iter().any(is_recent) {
            lost.advice = Some(format!(
                "again when a running cluster has uploaded the job, or else delete the folder {}",
                chain.id
            ));
            return Err(Error::Unreadable(lost));
        }
        self.pruned.warnings.push(format!(
            "a job cannot be restored until its first upload is finished: {} is missing",
            lost.url
        ));
        Ok(())
    }

    /// The `manifests` begin with that of the `latest` state. Returns an object that is unreadable.
    async fn thin_job(
        &mut self,
        latest: &JobState,
        manifests: &[(ManifestName, &Object)],
    ) -> Result<Option<Unreadable>, Error> {
        let (chain, newest_object) = (&latest.chain, manifests[0].1);
        let worker = format!("{}/*", latest.manifest.job);

        // A clock that is ahead, here or at the store, removes nothing early.
        let within_ms = time::millis(self.rules.within);
        let own_ms = newest_object
            .written_ms()
            .min(self.now_ms)
            .saturating_sub(within_ms);
        let since_ms = self.since_ms.max(own_ms);
        let recent = manifests
            .iter()
            .rposition(|(_, it)| it.written_ms() > since_ms);
        let mut oldest_kept = recent.map_or(0, |nth| nth + 1);
        if latest.is_removed() && manifests.len() > 1 {
            let is_old = newest_object.written_ms() <= self.now_ms.saturating_sub(within_ms);
            let fate = match (is_old, self.rules.discards_removed) {
                (false, _) => Fate::Recent,
                (true, false) => Fate::Kept,
                (true, true) => Fate::Discarded,
            };
            // The manifest that notes the removal stays, and hides the chains of earlier clusters.
            oldest_kept = if fate == Fate::Discarded {
                0
            } else {
                oldest_kept.max(1)
            };
            let removed = RemovedWorker {
                worker: Some(worker.clone()),
                folder: chain.id.to_string(),
                fate,
            };
            self.pruned.removed_workers.push(removed);
        }

        let parts = chain.place().list(Folder::Parts, "", |_| false).await?;
        let mut unreadable = Error::split(require_parts(latest, &parts, |_| false).await)?.err();
        let expired = &manifests[oldest_kept.min(manifests.len() - 1)..];
        let Some(oldest) = newest_replacement(chain, expired, &parts, &mut unreadable).await?
        else {
            return Ok(unreadable);
        };

        let old = &manifests[manifests.partition_point(|it| it.0.number >= oldest.name.number)..];
        let needed: BTreeSet<_> = parts_of(&oldest)
            .chain(parts_of(latest))
            .map(Part::name)
            .collect();
        // A later number belongs to a kept manifest, or to one whose upload is under way.
        let used_from = oldest
            .manifest
            .pending_from
            .unwrap_or(oldest.name.number + 1);
        let is_unused = |it: &&Object| {
            Part::number_in(&it.name).is_some_and(|it| it < used_from) && !needed.contains(&it.name)
        };
        let unused: Vec<_> = parts.iter().filter(is_unused).collect();

        let old: Vec<_> = old.iter().rev().map(|it| it.1).collect();
        if !self.rules.dry_run {
            // The note proves that the chain had a manifest, should the last one be lost.
            if !old.is_empty() && oldest.unix_ms() > chain.pruned_ms() {
                let note = format!("{}.{PRUNED}", chain.id);
                chain.archive.renew_note(&note, oldest.unix_ms()).await?;
            }
            remove(chain, Folder::Manifests, &old).await?;
            remove(chain, Folder::Parts, &unused).await?;
        }
        let freed_bytes = old.iter().chain(&unused).map(|it| it.bytes).sum();
        self.pruned.freed_bytes += freed_bytes;
        if latest.has_workers() || !parts.is_empty() {
            self.pruned.chains.push(PrunedChain {
                worker,
                cluster_id: chain.id.cluster.to_string(),
                all_from_unix_ms: oldest.unix_ms(),
                kept_unix_ms: Vec::new(),
                removed_objects: (old.len() + unused.len()) as u64,
                freed_bytes,
            });
        }
        Ok(unreadable)
    }
}

/// The newest of some states that can replace the older ones, because its new parts are readable.
/// The parts of the oldest state replace nothing, so each part is read by one `prune` only.
async fn newest_replacement(
    chain: &JobChain,
    manifests: &[(ManifestName, &Object)],
    parts: &[Object],
    unreadable: &mut Option<Unreadable>,
) -> Result<Option<JobState>, Error> {
    let first = Error::split(chain.state(manifests[manifests.len() - 1].0).await)?.ok();
    let known: BTreeSet<_> = first.iter().flat_map(parts_of).map(Part::name).collect();

    let mut before = u64::MAX;
    for (name, _) in manifests {
        if name.number >= before {
            continue;
        }
        let read = async {
            let state = chain.state(*name).await?;
            require_parts(&state, parts, |it| !known.contains(it))
                .await
                .map(|()| state)
        };
        match Error::split(read.await)? {
            Ok(state) => return Ok(Some(state)),
            Err(object) => {
                // All states since the upload of an unreadable part need that part.
                if object.folder == Folder::Parts {
                    before = Part::number_in(&object.name).unwrap_or(0);
                }
                unreadable.get_or_insert(object);
            }
        }
    }
    Ok(None)
}

fn parts_of(state: &JobState) -> impl Iterator<Item = &Part> {
    state.manifest.parts().flatten()
}

/// Fails if a state lacks a part. A part is also read if it `is_new`, is
/// empty, or was reported as corrupt.
async fn require_parts(
    state: &JobState,
    listed: &[Object],
    is_new: impl Fn(&String) -> bool,
) -> Result<(), Error> {
    let chain = &state.chain;
    let listed: BTreeMap<_, _> = listed.iter().map(|it| (&it.name, it.bytes)).collect();
    for part in parts_of(state) {
        let name = part.name();
        let Some(&bytes) = listed.get(&name) else {
            return Err(chain.damage(Folder::Parts, &name, Flaw::Missing));
        };
        if is_new(&name) || bytes == 0 || chain.is_damaged(&name) {
            chain.part(part).await?;
        }
    }
    Ok(())
}

/// Removes objects, and then the notes about them.
async fn remove(chain: &JobChain, folder: Folder, objects: &[&Object]) -> Result<(), Error> {
    let names = names(objects.iter().copied());
    chain.place().remove(folder, &names).await?;

    let noted = names.iter().filter(|it| chain.is_damaged(it));
    let notes: Vec<_> = noted
        .map(|it| format!("{}.{DAMAGED}-{it}", chain.id))
        .collect();
    chain.archive.0.folder.remove(Folder::Notes, &notes).await
}
