//! How much free space the cluster has: as much as the majority of voters that has the most.

use crate::{
    domain::{ByteSize, JobName},
    env::time::{Duration, Instant},
    node::{context::ActiveNode, members},
    pb::{DiskBand, DiskRoom},
    rules::fold::{Purpose, Rules},
};

/// What a fold leaves free in any case.
const LAST_BYTES: u64 = 16 << 20;
/// How long it takes until dropped bytes are free space: two snapshots.
pub(super) const FREED_WITHIN: Duration = Duration::from_secs(12);
pub(super) const NO_ROOM: &str = "a compaction needs more free space on each server: enlarge the disks, or remove files or bookmarks";

/// The sizes of the patches that were planned lately. The reported free space may not show them
/// yet, and the pieces that they replace are still on the disk.
#[derive(Debug, Default)]
pub(super) struct RecentCopies(Vec<(Instant, u64)>);

impl RecentCopies {
    pub(super) fn add(&mut self, bytes: u64) {
        self.0.push((Instant::now(), bytes));
    }

    pub(super) fn bytes(&mut self) -> u64 {
        self.0.retain(|(at, _)| at.elapsed() < FREED_WITHIN);
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }
}

/// The disk that decides whether the cluster takes new data.
#[derive(Debug, Clone, Copy)]
pub(in crate::node) struct Space(DiskRoom);

impl Space {
    /// `None` unless this member leads, and has heard of a majority's disks.
    pub(in crate::node) fn of(active: &ActiveNode) -> Option<Self> {
        let group = active.router.group();
        let (status, disks) = (group.status(), group.peers().disks());
        let me = active.router.me();
        let voters = status.members.iter().filter(|member| member.voter);
        let spaces = voters.clone().filter_map(|voter| match voter.member.node {
            node if node == me => disks.own(),
            node => disks.of(node).filter(|_| members::answers(voter)),
        });
        let mut spaces: Vec<_> = spaces.collect();
        spaces
            .sort_by_key(|it| std::cmp::Reverse(it.free_bytes.saturating_sub(it.full_below_bytes)));
        let deciding = spaces.get(voters.count() / 2).copied();
        deciding.filter(|_| status.leader == Some(me)).map(Self)
    }

    pub(in crate::node) fn full_below_bytes(self) -> u64 {
        self.0.full_below_bytes
    }

    /// How many bytes can be written until the cluster is full.
    pub(in crate::node) fn spare_bytes(self) -> u64 {
        self.0.free_bytes.saturating_sub(self.0.full_below_bytes)
    }

    /// How many bytes should be freed, if so many more are about to be written: they keep a margin above the refusal of appends.
    pub(super) fn lacks(self, coming_bytes: u64) -> u64 {
        let wanted = self.short_below_bytes().saturating_add(coming_bytes);
        wanted.saturating_sub(self.0.free_bytes)
    }

    fn short_below_bytes(self) -> u64 {
        let margin = self.0.full_below_bytes / 2;
        self.0.full_below_bytes.saturating_add(margin)
    }

    pub(super) fn is_full(self) -> bool {
        self.0.band() >= DiskBand::Full
    }

    /// How thorough the folds of volumes are.
    pub(super) fn purpose(self) -> Purpose {
        if self.lacks(0) > 0 {
            Purpose::Shrink
        } else {
            Purpose::Fold
        }
    }

    /// Half of the space that appends leave free, or half of the last bytes.
    fn emergency_bytes(self) -> u64 {
        let free = self.0.free_bytes;
        free.saturating_sub(self.0.full_below_bytes / 2)
            .max(free.saturating_sub(LAST_BYTES) / 2)
    }

    /// A patch must not stop the appends. Once they have stopped, it may use the space they leave.
    fn usable_bytes(self) -> u64 {
        match self.is_full() {
            true => self.emergency_bytes(),
            false => self.spare_bytes(),
        }
    }

    /// Whether a patch may write so many more bytes.
    pub(super) fn fits(self, bytes: u64) -> bool {
        bytes <= self.usable_bytes()
    }

    /// Whether a patch that has begun may write its remaining bytes. One that frees all it copies
    /// may stop the appends for a moment: giving up would free nothing.
    pub(super) fn lets_finish(self, bytes: u64, copies_pinned: bool) -> bool {
        match copies_pinned {
            true => self.fits(bytes) && !self.is_full(),
            false => bytes <= self.emergency_bytes(),
        }
    }

    /// Limits a patch to the free space that [recent copies](RecentCopies) leave. On a short disk
    /// it copies nothing that is pinned.
    pub(super) fn limit(self, rules: Rules, recent_bytes: u64) -> Rules {
        // The rest is for a second fold, and for the appends meanwhile.
        let share = |bytes: u64| bytes.saturating_sub(recent_bytes) / 5 * 2;
        let spare_bytes = match self.is_full() {
            true => 0,
            false => self.0.free_bytes.saturating_sub(self.short_below_bytes()),
        };
        Rules {
            copied_bytes_max: rules.copied_bytes_max.min(share(self.usable_bytes())),
            added_bytes_max: rules.added_bytes_max.min(share(spare_bytes)),
            ..rules
        }
    }

    /// Refuses a [whole copy](super::whole_copy) that would write so many more bytes. Such a copy cannot
    /// be made in steps, so it may stop the appends for a while.
    pub(super) fn check_whole_copy(self, bytes: u64) -> Result<(), String> {
        if bytes <= self.emergency_bytes() {
            return Ok(());
        }
        // Rounded, so that the text does not change with every write.
        let needed = ByteSize(bytes.next_multiple_of(1 << bytes.ilog2().saturating_sub(2)));
        Err(format!(
            "a compaction needs about {needed} of free space on each server: enlarge the disks, or \
             remove some of the worker's files"
        ))
    }
}

/// Refuses work that needs new data of a job, while the cluster or that job is full.
pub(in crate::node) fn check_not_full(active: &ActiveNode, job: &JobName) -> Result<(), String> {
    // A job that only waits for its old history to be dropped goes on in a moment.
    let space = active.router.group().view().read().limited_job_space(job);
    let of_job = space.and_then(|it| it.without_history().refusal(job));
    let full = active
        .router
        .group()
        .peers()
        .disks()
        .watch()
        .borrow()
        .clone();
    let why = full.map(|it| it.why.to_string()).or(of_job);
    why.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// How many MiB a patch may copy, and how many of them may be pinned.
    fn limits(band: DiskBand, free_mib: u64, recent_mib: u64) -> (u64, u64) {
        let space = Space(DiskRoom {
            band: band.into(),
            free_bytes: free_mib * MIB,
            full_below_bytes: 200 * MIB,
            ..DiskRoom::default()
        });
        let unlimited = Rules {
            purpose: space.purpose(),
            piece_bytes: MIB,
            copied_bytes_max: u64::MAX,
            added_bytes_max: u64::MAX,
            base_bytes_max: u64::MAX,
        };
        let rules = space.limit(unlimited, recent_mib * MIB);
        (rules.copied_bytes_max / MIB, rules.added_bytes_max / MIB)
    }

    #[test]
    fn folds_together_stop_no_appends_and_a_full_disk_still_has_room_for_one() {
        let planned = (0..20).fold(0, |recent, _| recent + limits(DiskBand::Low, 250, recent).0);
        assert!((20..50).contains(&planned), "{planned}");

        assert_eq!(limits(DiskBand::Low, 400, 0), (80, 40));
        assert_eq!(limits(DiskBand::Low, 300, 0), (40, 0));
        assert_eq!(limits(DiskBand::Full, 190, 0), (36, 0));
    }
}
