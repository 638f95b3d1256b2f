//! Removes the objects of an archive that no kept state needs.
//!
//! States are kept as ranges of offsets, and only what lies outside all ranges goes. The last range has no end, so whatever the leader
//! writes meanwhile stays, and no lock is needed. A listing that lacks an object only makes a range longer.

use std::{collections::BTreeSet, time::Duration};

use serde::Serialize;

use super::{
    Archive, Head,
    chain::{Chain, PRUNED},
    format::{Base, Parts, Segment},
    index::Index,
};
use crate::{
    backup::{
        Error, Flaw,
        s3::{Condition, Folder, Keep, Object},
    },
    console::Failure,
    env::time,
};

#[derive(Debug, Serialize)]
pub(crate) struct PrunedChain {
    pub(crate) worker: String,
    pub(crate) cluster_id: String,
    /// Every state from this time on stays.
    pub(crate) all_from_unix_ms: u64,
    /// The times of the earlier states that the rules keep.
    pub(crate) kept_unix_ms: Vec<u64>,
    pub(crate) removed_objects: u64,
    pub(crate) freed_bytes: u64,
}

/// Ranges with both their ends, each from a base to a state.
struct Kept(Vec<(u64, u64)>);

impl Kept {
    /// Keeps the states at some `offsets`, and all from the last one that is not after `recent`.
    fn new(index: &Index, offsets: impl Iterator<Item = u64>, recent: u64) -> Self {
        let last = index.last_state(recent);
        let all = (last.map_or(0, |it| index.base_for(it.to).at), u64::MAX);
        Self(
            offsets
                .map(|it| (index.base_for(it).at, it))
                .chain([all])
                .collect(),
        )
    }

    fn spare<T: Copy>(&self, objects: Vec<(T, Object)>, content: fn(T) -> Parts) -> Vec<Object> {
        objects
            .into_iter()
            .filter(|it| !self.needs(content(it.0)))
            .map(|it| it.1)
            .collect()
    }

    fn missing_part(&self, index: &Index, parts: &[(Parts, Object)]) -> Option<String> {
        let names: BTreeSet<_> = parts
            .iter()
            .filter(|it| !it.1.is_archived)
            .map(|it| &it.1.name)
            .collect();
        let all = index
            .bases
            .iter()
            .copied()
            .map(Parts::Base)
            .chain(index.segments.iter().filter_map(|it| it.parts()));
        all.filter(|it| self.needs(*it))
            .flat_map(Parts::each)
            .map(|it| it.0)
            .find(|it| !names.contains(it))
    }

    fn needs(&self, what: Parts) -> bool {
        let (from, to) = match what {
            Parts::Base(base) => (base.at, base.at),
            Parts::Records(from, to) => (from, to),
        };
        self.0
            .iter()
            .any(|&(first, last)| to >= first && (from < last || to <= last))
    }
}

impl Archive {
    /// Prunes each chain by itself, so that a new, empty cluster does not push out the states of a lost one.
    pub(crate) async fn prune(
        &self,
        keep: Keep,
        within: Duration,
        dry_run: bool,
    ) -> Result<Vec<Result<PrunedChain, Failure>>, Failure> {
        let (workers, mut results) = (self.workers(None, None).await?, Vec::new());
        // A clock that is ahead, here or at the store, removes nothing early.
        let now = workers
            .iter()
            .flatten()
            .flatten()
            .map(|it| it.written_ms)
            .max()
            .unwrap_or(0)
            .min(time::unix_millis());
        let since_ms = now.saturating_sub(time::millis(within));
        for heads in workers {
            let heads = heads
                .map_err(|error| results.push(Err(error.into())))
                .unwrap_or_default();
            for (nth, head) in heads.iter().enumerate() {
                let is_live = !head.is_removed() && nth + 1 == heads.len();
                results.push(prune_chain(head, (keep, since_ms), is_live, dry_run).await);
            }
        }
        Ok(results)
    }
}

async fn prune_chain(
    head: &Head,
    (keep, since_ms): (Keep, u64),
    is_live: bool,
    dry_run: bool,
) -> Result<PrunedChain, Failure> {
    let untouched = |error: Error| {
        Failure::from(error).after(&format!("this chain of {} was not pruned", head.worker))
    };
    head.require_whole().map_err(untouched)?;
    let chain = &head.chain;
    // IMPORTANT: parts are written first, so they are listed last.
    let segments = listed(chain, Folder::Segments, Segment::parse).await?;
    let bases = listed(chain, Folder::Bases, Base::parse).await?;
    let parts = listed(chain, Folder::Parts, Parts::of).await?;
    let index = Index::new(
        segments.iter().map(|it| it.0).collect(),
        bases.iter().map(|it| it.0).collect(),
    );

    let states = chosen(&index, keep);
    // No server ends the bookmarks of a chain that is not written any more.
    let bookmarks = head
        .header
        .bookmarks
        .iter()
        .filter(|it| is_live || !it.expires)
        .map(|it| it.mark.offset);
    let recent = segments
        .iter()
        .filter(|(it, object)| it.last_ms.max(object.written_ms()) > since_ms);
    let recent = recent
        .map(|(it, _)| it.from.saturating_sub(1).max(it.after.unwrap_or(0)))
        .fold(head.segment.to, u64::min);
    let kept = Kept::new(
        &index,
        states.iter().map(|it| it.to).chain(bookmarks),
        recent,
    );

    if let Some(name) = kept.missing_part(&index, &parts) {
        return Err(untouched(chain.damage(Folder::Parts, &name, Flaw::Missing)));
    }
    // IMPORTANT: parts go last, so that an interruption leaves nothing that lacks them.
    let records = |it: Segment| Parts::Records(it.from, it.to);
    let removals = [
        (Folder::Bases, kept.spare(bases, Parts::Base)),
        (Folder::Segments, kept.spare(segments, records)),
        (Folder::Parts, kept.spare(parts, |it| it)),
    ];
    let removed = || removals.iter().flat_map(|it| &it.1);
    if !dry_run && removed().next().is_some() {
        remove(head, since_ms, &removals).await?;
    }
    Ok(PrunedChain {
        worker: head.worker.to_string(),
        cluster_id: head.cluster().to_string(),
        all_from_unix_ms: since_ms,
        kept_unix_ms: states
            .iter()
            .rev()
            .map(|it| it.last_ms)
            .filter(|it| *it < since_ms)
            .collect(),
        removed_objects: removed().count() as u64,
        freed_bytes: removed().map(|it| it.bytes).sum(),
    })
}

/// The note comes first: without it, a restore takes the holes for damage.
async fn remove(
    Head { chain, .. }: &Head,
    since_ms: u64,
    removals: &[(Folder, Vec<Object>)],
) -> Result<(), Failure> {
    if since_ms > chain.pruned_ms() {
        chain.note(&format!("{PRUNED}{since_ms}")).await?;
        let old: Vec<_> = chain
            .notes
            .iter()
            .filter(|it| it.starts_with(PRUNED))
            .map(|it| format!("{}.{it}", chain.id))
            .collect();
        chain.archive.0.folder.remove(Folder::Notes, &old).await?;
    }
    for (folder, objects) in removals {
        chain
            .place()
            .remove(
                *folder,
                &objects.iter().map(|it| it.name.clone()).collect::<Vec<_>>(),
            )
            .await?;
    }
    Ok(())
}

/// Objects with other names are left alone.
async fn listed<T>(
    chain: &Chain,
    folder: Folder,
    parse: fn(&str) -> Option<T>,
) -> Result<Vec<(T, Object)>, Failure> {
    let objects = chain.place().list(folder, "", |_| false).await?.into_iter();
    Ok(objects
        .filter_map(|it| Some((parse(&it.name)?, it)))
        .collect())
}

/// The states that the rules keep, the newest first.
fn chosen(index: &Index, keep: Keep) -> Vec<&Segment> {
    let states: Vec<_> = index
        .segments
        .iter()
        .rev()
        .filter(|it| index.has(it.to))
        .collect();
    let reasons = keep.reasons(
        &states
            .iter()
            .map(|it| (it.last_ms, Condition::Complete))
            .collect::<Vec<_>>(),
    );
    states
        .into_iter()
        .zip(reasons)
        .filter(|(_, why)| !why.is_empty())
        .map(|it| it.0)
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::{super::index::tests::index, *};

    proptest! {
        #[test]
        fn kept_states_stay_even_if_a_listing_lacks_objects(
            ranges in vec((0..90u64, 0..20u64), 1..20), bases in vec(2..100u64, 0..8), offsets in vec(0..100u64, 0..4), recent in 0..110u64, unlisted in 0..3usize,
        ) {
            let segments: Vec<_> = ranges.iter().map(|&(from, bytes)| (Some(from), from, from + bytes)).collect();
            let listed = index(&segments[unlisted.min(segments.len())..], &bases[unlisted.min(bases.len())..]);
            let (kept, all) = (Kept::new(&listed, offsets.iter().copied(), recent), index(&segments, &bases));
            let segments = all.segments.iter().copied().filter(|it| kept.needs(Parts::Records(it.from, it.to)));
            let left = Index::new(segments.collect(), all.bases.iter().copied().filter(|it| kept.needs(Parts::Base(*it))).collect());
            for offset in offsets.into_iter().chain(recent..110).filter(|it| all.has(*it)) {
                prop_assert!(left.has(offset));
                prop_assert_eq!(left.records(offset).iter().map(|(_, it)| it.end - it.start).sum::<u64>(), offset - left.base_for(offset).at);
            }
        }
    }
}
