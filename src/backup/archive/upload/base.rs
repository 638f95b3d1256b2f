//! Uploads a base as a list, with only the records that the chain lacks.
//!
//! IMPORTANT: it shares only what the chain's newest base lists, and the records after that base. `prune` keeps those without a lock.

use std::{collections::BTreeMap, ops::Range};

use super::{Shared, transfer::Stop};
use crate::{
    backup::{
        archive::{
            chain::Chain,
            extent::{self, Extent, OWN, REQUEST_WORTH_BYTES, Unit},
            format::{Base, Parts},
            listing::Listing,
            map::Mapper,
        },
        s3::Folder,
    },
    codec::ops::OpenGroup,
    domain::Offset,
    rules::{Journal, State, history::StoredRange},
};

/// Whole records, by the place where the servers store them.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stored {
    /// Both as in an [`Extent`].
    holder: u64,
    holder_bytes: u64,
    range: Range<u64>,
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    Share(Extent),
    Upload(Stored),
}

impl Shared {
    pub(super) async fn put_base(
        &self,
        chain: &Chain,
        view: &Journal,
        base: Base,
    ) -> Result<Base, Stop> {
        let newest = self.newest_base(chain).await?;
        if newest == base {
            return Ok(base);
        }
        let content = extent::encode(&Box::pin(self.put_extents(chain, view, base, newest)).await?);
        self.archive.note_lists().await?;
        // A late request of an earlier leader may have added a base, after which `prune` keeps less.
        if self.newest_base(chain).await? != newest {
            return Err(Stop::Changed);
        }
        self.put(
            chain,
            (Folder::Bases, &base.to_string()),
            content,
            view,
            0..0,
        )
        .await?;
        Ok(base)
    }

    async fn newest_base(&self, chain: &Chain) -> Result<Base, Stop> {
        let _turn = self.limits.request(0).await;
        Ok(chain.bases().await?.into_iter().max().unwrap_or_default())
    }

    async fn put_extents(
        &self,
        chain: &Chain,
        view: &Journal,
        base: Base,
        newest: Base,
    ) -> Result<Vec<Extent>, Stop> {
        // If the base is gone by now, this is wrong, but then the upload of the list fails too.
        let stored = self
            .volumes
            .with(view.id, |state, _, _| stored(state, view))
            .flatten()
            .ok_or(Stop::Changed)?;
        let mut archived = Vec::new();
        if newest.at < base.at {
            let _turn = self.limits.checks.acquire().await;
            let (listing, listed) = Listing::from_base(chain, newest).await?;
            archived = shareable(&listing, newest, listed);
        }
        let mut extents = Vec::new();
        let mut at = 0;
        for step in plan(&stored, archived) {
            match step {
                Step::Share(extent) => {
                    at += extent.bytes();
                    extents.push(extent);
                }
                Step::Upload(mut rest) => {
                    while !rest.range.is_empty() {
                        let piece = self.put_piece(chain, view, at, &rest).await?;
                        at += piece.bytes();
                        rest.range.start = piece.range.end;
                        extents.push(piece);
                    }
                }
            }
        }
        Ok(extents)
    }

    /// Uploads the first of some records, which the base has `at` an offset.
    async fn put_piece(
        &self,
        chain: &Chain,
        view: &Journal,
        at: u64,
        records: &Stored,
    ) -> Result<Extent, Stop> {
        let Range { start: from, end } = records.range;
        let piece = |to| Parts::Piece {
            at: view.own_from(),
            holder: records.holder,
            from: Offset(from),
            to,
        };
        let mapper = Mapper::new(from, OpenGroup::default());
        let scanned = self
            .scan(chain, view, at..at + (end - from), mapper, piece)
            .await?;
        let parts = piece(if scanned.has_more {
            scanned.settled
        } else {
            Offset(end)
        });
        self.put_parts(chain, view, parts, at).await?;
        Ok(Extent {
            unit: Unit::Parts(parts),
            range: parts.range(),
            holder_bytes: records.holder_bytes,
        })
    }
}

/// The base of a view.
fn stored(state: &State, view: &Journal) -> Option<Vec<Stored>> {
    let stored = |it: StoredRange| {
        let is_own = it.holder == view.id;
        Some(Stored {
            holder: if is_own { OWN } else { it.holder.0 },
            holder_bytes: if is_own {
                0
            } else {
                state.journal_by_id(it.holder)?.tail.0
            },
            range: it.from.0..it.to.0,
        })
    };
    state.layout(view).base.ranges().map(stored).collect()
}

/// What the newest base has `listed`, and the long segments after it, unless they are cold or missing.
fn shareable(listing: &Listing, newest: Base, mut listed: Vec<Extent>) -> Vec<Extent> {
    let later = listing.segments.keys().filter(|it| it.to > newest.at);
    let records = later.map(|it| Extent::of_records(*it, it.from.max(newest.at)..it.to));
    listed.extend(records.filter(|it| it.bytes() >= REQUEST_WORTH_BYTES));
    listed.retain(|it| listing.lack_in_extent(it).is_none());
    listed
}

/// Divides a base into what is `archived`, and the rest.
fn plan(base: &[Stored], archived: Vec<Extent>) -> Vec<Step> {
    let by_end: BTreeMap<_, _> = archived
        .into_iter()
        .map(|it| ((it.unit.holder(), it.holder_bytes, it.range.end), it))
        .collect();
    let mut steps = Vec::new();
    for stored in base {
        let key = |end| (stored.holder, stored.holder_bytes, end);
        let Range { mut start, end } = stored.range;
        while start < end {
            let next = by_end
                .range(key(start + 1)..=key(u64::MAX))
                .next()
                .map(|it| it.1);
            let shared = next.filter(|it| it.range.start <= start);
            let to = shared
                .map(|it| it.range.end)
                .or(next.map(|it| it.range.start));
            let range = start..to.unwrap_or(end).min(end);
            start = range.end;
            steps.push(match shared {
                Some(extent) => Step::Share(Extent { range, ..*extent }),
                None => Step::Upload(Stored { range, ..*stored }),
            });
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::archive::listing::tests::{base, listing, segment};

    #[test]
    fn only_the_same_bytes_of_the_same_holder_are_shared() {
        let stored = |holder, holder_bytes, range| Stored {
            holder,
            holder_bytes,
            range,
        };
        let unit = Unit::Parts(Parts::Piece {
            at: Offset(9),
            holder: 7,
            from: Offset(0),
            to: Offset(50),
        });
        let piece = |range| Extent {
            unit,
            range,
            holder_bytes: 50,
        };
        let records = |to, Range { start, end }| {
            Extent::of_records(segment(10, to), Offset(start)..Offset(end))
        };
        let base = [
            stored(OWN, 0, 0..40),
            stored(7, 50, 25..45),
            stored(7, 51, 20..30),
            stored(8, 50, 20..30),
        ];
        assert_eq!(
            plan(
                &base,
                vec![piece(20..30), records(20, 10..20), records(30, 10..30)]
            ),
            [
                Step::Upload(stored(OWN, 0, 0..10)),
                Step::Share(records(20, 10..20)),
                Step::Share(records(30, 20..30)),
                Step::Upload(stored(OWN, 0, 30..40)),
                Step::Share(piece(25..30)),
                Step::Upload(stored(7, 50, 30..45)),
                Step::Upload(base[2].clone()),
                Step::Upload(base[3].clone()),
            ]
        );
    }

    #[test]
    fn no_segment_is_shared_that_is_short_or_cold_or_may_be_pruned() {
        const M: u64 = 1 << 20;
        let [old, around, cold, short] = [
            segment(0, M),
            segment(M, 3 * M),
            segment(3 * M, 4 * M),
            segment(4 * M, 4 * M + 9),
        ];
        let mut listing = listing(&[old, around, cold, short], &[]);
        listing.segments.get_mut(&cold).unwrap().is_archived = true;
        assert_eq!(
            shareable(&listing, base(2 * M), Vec::new()),
            [Extent::of_records(around, Offset(2 * M)..Offset(3 * M))]
        );
    }
}
