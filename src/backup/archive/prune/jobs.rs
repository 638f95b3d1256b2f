//! Prunes the chain of a job. It keeps the job's states of `--keep-within`, and each has the
//! savepoints of its time.

use std::collections::BTreeSet;

use super::{Fate, PrunedChain, RemovedWorker, Run, names};
use crate::{
    backup::{
        Error,
        archive::{
            chain::DAMAGED,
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

impl Run {
    pub(super) async fn prune_job(&mut self, chain: &JobChain) -> Result<(), Error> {
        let listed = chain.place().list(Folder::Manifests, "", |_| false).await?;
        let manifests: Vec<_> = listed
            .iter()
            .filter_map(|it| Some((ManifestName::parse(&it.name)?, it)))
            .collect();
        let Some(&(newest, newest_object)) = manifests.first() else {
            return Ok(());
        };
        let latest = chain.state(newest).await?;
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

        let oldest =
            oldest_readable(&latest, &manifests[oldest_kept.min(manifests.len() - 1)..]).await?;
        let old = &manifests[manifests.partition_point(|it| it.0.number >= oldest.name.number)..];
        let parts = chain.place().list(Folder::Parts, "", |_| false).await?;
        let needed: BTreeSet<_> = parts_of(&oldest)
            .chain(parts_of(&latest))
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
        if let Some((first, _)) = old.last() {
            let first = Error::split(chain.state(*first).await)?.ok();
            let known: BTreeSet<_> = first.iter().flat_map(parts_of).map(Part::name).collect();
            let new = parts_of(&oldest)
                .map(Part::name)
                .filter(|it| !known.contains(it));
            require_readable(&latest, &parts, new.collect()).await?;
        }

        let old: Vec<_> = old.iter().rev().map(|it| it.1).collect();
        if !self.rules.dry_run {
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
        Ok(())
    }
}

/// The state of the first manifest. If that cannot be read, an older one stands in for it, which
/// keeps more parts.
async fn oldest_readable(
    latest: &JobState,
    manifests: &[(ManifestName, &Object)],
) -> Result<JobState, Error> {
    let mut state = Ok(latest.clone());
    for (name, _) in manifests.iter().take_while(|it| it.0 != latest.name) {
        state = latest.chain.state(*name).await;
        if !state.as_ref().is_err_and(Error::is_unreadable) {
            break;
        }
    }
    state
}

fn parts_of(state: &JobState) -> impl Iterator<Item = &Part> {
    state.manifest.parts().flatten()
}

/// Fails if the latest state lacks a part. The `new` ones are also read, because
/// the last manifests that do without them are about to be removed.
async fn require_readable(
    latest: &JobState,
    listed: &[Object],
    new: BTreeSet<String>,
) -> Result<(), Error> {
    let chain = &latest.chain;
    let listed: BTreeSet<_> = listed.iter().map(|it| &it.name).collect();
    for part in parts_of(latest) {
        let name = part.name();
        if !listed.contains(&name) {
            return Err(chain.damage(Folder::Parts, &name, Flaw::Missing));
        }
        if new.contains(&name) || chain.is_damaged(&name) {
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
