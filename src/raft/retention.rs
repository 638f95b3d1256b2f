//! How much of the log a member keeps for others that are behind. Followers keep it too, because
//! one of them may be the leader when an absent member returns.
//!
//! | a member that | has the log kept for it up to |
//! | --- | --- |
//! | follows from the log, or is down | a quarter of an image's size: past that, sending an image takes less |
//! | gets an image, or has got one and catches up | an image's size and the most log of two stretches between snapshots. If its link takes more than is written, no more than that is written while an image is sent |
//!
//! Never more than the disk has free, except for a small margin. The log's index is in memory, and a
//! start reads all of the log, so its entries and bytes also have bounds that no size of the state
//! raises. A member that needs more gets an image.

use std::collections::BTreeMap;

use super::transfers::Transfers;
use crate::domain::NodeId;

/// This much may be kept on a full disk too. The member's disk is probably as full, and has no room
/// for an image.
const MARGIN_BYTES: u64 = 16 << 20;

/// Most log that is kept for a member. A start reads it in seconds.
const KEPT_BYTES_MAX: u64 = 2 << 30;
/// The leader keeps so many times more for a member that gets an image, which may take hours.
const CATCHING_UP_FACTOR: u64 = 4;

/// Places in the log, in this order.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marks {
    /// It is purged up to here.
    pub(super) purged: u64,
    /// It may be purged up to here, if no member needs it.
    pub(super) allowed: u64,
    /// The newest snapshot is of this index.
    pub(super) newest: u64,
}

/// What the limits depend on, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    /// The newest image.
    pub(super) image: u64,
    /// The most log between two snapshots.
    pub(super) stretch: u64,
    /// Free space on the disk.
    pub(super) available: u64,
    /// How many entries may be kept for a member; not in bytes.
    pub(super) entries_max: u64,
}

/// What is kept for the members that were sent an image, in bytes, until they follow from the log. It does not grow with the state,
/// for one of them may be gone for good.
#[derive(Debug, Default)]
pub(super) struct Retention {
    catching_up: BTreeMap<NodeId, u64>,
}

impl Retention {
    /// Returns up to where the log may be purged. `matched` says what each member has, and `bytes_after` how much log there is
    /// after an index.
    pub(super) fn purge_through(
        &mut self,
        marks: Marks,
        matched: &BTreeMap<NodeId, Option<u64>>,
        transfers: &Transfers,
        sizes: Sizes,
        bytes_after: impl Fn(u64) -> u64,
    ) -> u64 {
        let mut through = marks.allowed;
        self.catching_up
            .retain(|member, _| matched.contains_key(member));
        for (member, matched) in matched {
            let image = transfers.image_of(*member);
            if image.is_some() {
                let limit = sizes.stretch.saturating_mul(2).saturating_add(sizes.image);
                self.catching_up.entry(*member).or_insert(limit);
            } else if *matched >= Some(marks.newest) {
                self.catching_up.remove(member);
            }
            let has = image.max(*matched).unwrap_or(0);
            let limit = self.catching_up.get(member).copied();
            let factor = limit.map_or(1, |_| CATCHING_UP_FACTOR);
            let limit = limit
                .unwrap_or(sizes.image / 4)
                .min(factor * KEPT_BYTES_MAX)
                .min(sizes.available.max(MARGIN_BYTES));
            if (marks.purged..marks.allowed).contains(&has) {
                if bytes_after(has) > limit
                    || marks.newest.saturating_sub(has) > factor * sizes.entries_max
                {
                    self.catching_up.remove(member); // the next image has a limit of its own
                    continue;
                }
                through = through.min(has);
            }
        }
        through
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{
        snapshot::SnapshotHandle,
        types::{LeaderId, LogId, SnapshotMeta},
    };

    const SIZES: Sizes = Sizes {
        image: 400 << 20,
        stretch: 50 << 20,
        available: 10_000 << 20,
        entries_max: 1 << 20,
    };

    /// A log of one MiB an entry, up to index 1000.
    fn purge_through(
        retention: &mut Retention,
        transfers: &Transfers,
        matched: Option<u64>,
        sizes: Sizes,
    ) -> u64 {
        let matched = [(NodeId(2), matched)].into();
        let bytes_after = |index: u64| (1000 - index) << 20;
        let marks = Marks {
            purged: 100,
            allowed: 990,
            newest: 995,
        };
        retention.purge_through(marks, &matched, transfers, sizes, bytes_after)
    }

    fn image(index: u64) -> (SnapshotMeta, SnapshotHandle) {
        let leader_id = LeaderId {
            term: 1,
            node_id: 1,
        };
        let meta = SnapshotMeta {
            last_log_id: Some(LogId { leader_id, index }),
            ..SnapshotMeta::default()
        };
        (meta, SnapshotHandle::new("no such image".into()))
    }

    #[test]
    fn a_follower_keeps_a_quarter_of_an_image() {
        let (mut retention, none) = (Retention::default(), Transfers::default());
        let mut purge = |matched| purge_through(&mut retention, &none, Some(matched), SIZES);
        assert_eq!(purge(995), 990, "it follows");
        assert_eq!(purge(950), 950);
        assert_eq!(purge(900), 900);
        assert_eq!(purge(899), 990, "an image takes less");
    }

    #[test]
    fn a_member_that_catches_up_keeps_an_image_and_two_stretches_until_it_follows() {
        let (mut retention, transfers) = (Retention::default(), Transfers::default());
        transfers.begin(NodeId(2), image(500));
        let mut purge = |matched| purge_through(&mut retention, &transfers, matched, SIZES);
        assert_eq!(purge(None), 500, "the image is on its way");
        transfers.settle(&[(NodeId(2), Some(500))].into());
        assert_eq!(transfers.image_of(NodeId(2)), None);
        assert_eq!(purge(Some(500)), 500, "it is there");
        assert_eq!(purge(Some(700)), 700);
        assert_eq!(purge(Some(995)), 990, "it follows");
        assert_eq!(purge(Some(700)), 990, "from now on as all followers do");
    }

    #[test]
    fn an_image_whose_log_was_purged_before_its_transfer_began_is_not_sent_again() {
        let transfers = Transfers::default();
        transfers.purge(600);
        transfers.begin(NodeId(2), image(500));
        assert!(transfers.current().is_none());
        transfers.begin(NodeId(2), image(600));
        assert_eq!(transfers.image_of(NodeId(2)), Some(600));
    }

    #[test]
    fn a_large_state_does_not_raise_the_bounds_of_the_log() {
        let large = Sizes {
            image: 1 << 50,
            available: 1 << 50,
            ..SIZES
        };
        let marks = Marks {
            purged: 0,
            allowed: 5_000_000,
            newest: 5_000_000,
        };
        let is_kept = |entries: u64, bytes: u64| {
            let has = marks.newest - entries;
            let matched = [(NodeId(2), Some(has))].into();
            let none = Transfers::default();
            Retention::default().purge_through(marks, &matched, &none, large, |_| bytes) == has
        };
        assert!(is_kept(large.entries_max, KEPT_BYTES_MAX));
        assert!(!is_kept(large.entries_max + 1, 1));
        assert!(!is_kept(1, KEPT_BYTES_MAX + 1));
    }

    #[test]
    fn nothing_is_kept_that_does_not_help_or_does_not_fit() {
        let (mut retention, none) = (Retention::default(), Transfers::default());
        let mut purge = |matched, sizes| purge_through(&mut retention, &none, matched, sizes);
        assert_eq!(purge(Some(99), SIZES), 990, "what it needs is gone");
        assert_eq!(purge(None, SIZES), 990, "it never answered");
        let full = Sizes {
            available: 30 << 20,
            ..SIZES
        };
        assert_eq!(purge(Some(960), full), 990);
        assert_eq!(purge(Some(970), full), 970);
        let spent = Sizes {
            available: 0,
            ..SIZES
        };
        assert_eq!(purge(Some(985), spent), 985, "it is only a little behind");
    }
}
