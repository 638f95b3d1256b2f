//! Reads the objects that replace older states, before `prune` removes those.
//!
//! The objects that every way to a removed state needs too are left out. So a run that removes no
//! state reads nothing, and files that never change are not read again.

use std::collections::{BTreeMap, HashSet};

use futures::{StreamExt, TryStreamExt, stream};

use super::plan::Plan;
use crate::{
    backup::{
        Error, Unreadable,
        archive::{
            READS_MAX,
            chain::Chain,
            extent::{Extent, Unit},
            format::{Base, Parts},
            index::Index,
            listing::Listing,
        },
    },
    domain::Offset,
};

/// Returns those that cannot be read. `read` has the names of the objects that this run has tried.
pub(super) async fn find_unreadable(
    chain: &Chain,
    listing: &Listing,
    plan: &Plan<'_>,
    read: &mut HashSet<String>,
) -> Result<Vec<Unreadable>, Error> {
    let mut unreadable = Vec::new();
    for (base, from) in replacing_bases(listing, plan) {
        let extents = match Error::split(chain.extents(base).await)? {
            Ok(extents) => extents,
            Err(object) => {
                unreadable.push(object);
                continue;
            }
        };
        let sources = extents
            .iter()
            .filter(|it| position(it) > from)
            .flat_map(Extent::sources);
        let sources: Vec<_> = sources.filter(|it| read.insert(it.name.clone())).collect();
        let reads = stream::iter(sources)
            .map(|it| async move { Error::split(chain.download(&it, &[]).await) });
        let mut reads = reads.buffered(READS_MAX).boxed();
        while let Some(result) = reads.try_next().await? {
            unreadable.extend(result.err());
        }
    }
    Ok(unreadable)
}

/// The kept base after each removed state, with the offset of the oldest base that it replaces.
fn replacing_bases(listing: &Listing, plan: &Plan<'_>) -> BTreeMap<Base, Offset> {
    let removed: HashSet<_> = plan
        .removals
        .iter()
        .flat_map(|it| &it.objects)
        .map(|it| &it.name)
        .collect();
    let before = listing.readable_index();
    let (mut segments, mut bases) = (before.segments.clone(), before.bases.clone());
    segments.retain(|it| !removed.contains(&listing.segments[it].name));
    bases.retain(|it| !removed.contains(&listing.bases[it].name));
    let after = Index::new(segments, bases);

    let mut replacing = BTreeMap::new();
    let states = before
        .segments
        .iter()
        .map(|it| it.to)
        .chain(before.bases.iter().map(|it| it.valid_from));
    for state in states.filter(|it| before.has(*it) && !after.has(*it)) {
        if let Some(next) = after.bases.iter().find(|it| it.valid_from > state) {
            let from = replacing.entry(*next).or_insert(Offset(u64::MAX));
            // Any base from which the records reach this state is a way around later objects.
            let start = before.start_of(state).map_or(state, |it| it.from);
            let mut bases = [Offset::ZERO]
                .into_iter()
                .chain(before.bases.iter().map(|it| it.at));
            *from = bases
                .find(|at| *at >= start)
                .unwrap_or(Offset::ZERO)
                .min(*from);
        }
    }
    replacing
}

/// The offset by which the journal had an extent's bytes.
fn position(extent: &Extent) -> Offset {
    match extent.unit {
        Unit::Parts(Parts::Base(Base { at, .. }) | Parts::Piece { at, .. }) => at,
        Unit::Parts(Parts::Records(..)) | Unit::Inline(_) => Offset(extent.range.end),
    }
}
