//! How much free space the cluster has: as much as the majority of voters that has the most.

use crate::{
    codec::ops::fold::Purpose,
    domain::ByteSize,
    node::{context::ActiveNode, members},
    pb::DiskRoom,
};

/// What a fold leaves free in any case.
const LAST_BYTES: u64 = 16 << 20;

/// The disk that decides whether the cluster takes new data.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space(DiskRoom);

impl Space {
    /// `None` unless this member leads, and has heard of a majority's disks.
    pub(super) fn of(active: &ActiveNode) -> Option<Self> {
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

    /// How many bytes should be freed, if so many more are about to be written: they keep a margin above the refusal of appends.
    pub(super) fn lacks(self, coming_bytes: u64) -> u64 {
        let margin = self.0.full_below_bytes / 2;
        let wanted = self.0.full_below_bytes.saturating_add(margin);
        let wanted = wanted.saturating_add(coming_bytes);
        wanted.saturating_sub(self.0.free_bytes)
    }

    /// How thorough the folds of volumes are.
    pub(super) fn purpose(self) -> Purpose {
        if self.lacks(0) > 0 {
            Purpose::Shrink
        } else {
            Purpose::Fold
        }
    }

    /// A fold frees space in the end, so it may use half of what appends leave free, and a small one also the last of it.
    fn usable_bytes(self) -> u64 {
        let free = self.0.free_bytes;
        free.saturating_sub(self.0.full_below_bytes / 2)
            .max(free.saturating_sub(LAST_BYTES) / 2)
    }

    /// How much a fold may plan to copy. Appends go on meanwhile.
    pub(super) fn copied_bytes_max(self) -> u64 {
        self.usable_bytes() / 2
    }

    /// Refuses a fold that would write so many more bytes.
    pub(super) fn check_fold(self, bytes: u64) -> Result<(), String> {
        if bytes <= self.usable_bytes() {
            return Ok(());
        }
        // Rounded, so that the text does not change with every write.
        let needed = ByteSize(bytes.next_multiple_of(1 << bytes.ilog2().saturating_sub(2)));
        Err(format!(
            "a fold needs about {needed} of free space on each server: enlarge the disks, or remove more files"
        ))
    }
}

pub(in crate::node) fn check_not_full(active: &ActiveNode) -> Result<(), String> {
    let full = active
        .router
        .group()
        .peers()
        .disks()
        .watch()
        .borrow()
        .clone();
    full.map_or(Ok(()), |it| Err(it.why.to_string()))
}
