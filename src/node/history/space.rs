//! How much free space the cluster has: as much as the majority of voters that has the most.

use super::Keeper;
use crate::{domain::ByteSize, node::members, pb::DiskRoom};

/// What a fold leaves free in any case.
const LAST_BYTES: u64 = 16 << 20;

/// The disk that decides whether the cluster takes new data.
#[derive(Debug, Clone, Copy)]
pub(super) struct Space(DiskRoom);

impl Keeper {
    /// `None` unless this member leads, and has heard of a majority's disks.
    pub(super) fn space(&self) -> Option<Space> {
        let (status, disks) = (self.group().status(), self.group().peers().disks());
        let me = self.active.router.me();
        let voters = status.members.iter().filter(|member| member.voter);
        let rooms = voters.clone().filter_map(|voter| match voter.member.node {
            node if node == me => disks.own(),
            node => disks.of(node).filter(|_| members::answers(voter)),
        });
        let mut rooms: Vec<_> = rooms.collect();
        rooms.sort_by_key(|room| {
            std::cmp::Reverse(room.free_bytes.saturating_sub(room.full_below_bytes))
        });
        let deciding = rooms.get(voters.count() / 2).copied();
        deciding.filter(|_| status.leader == Some(me)).map(Space)
    }
}

impl Space {
    /// How many bytes should be freed, if so many more are about to be written: they keep a margin above the refusal of appends.
    pub(super) fn lacks(self, coming_bytes: u64) -> u64 {
        let margin = self.0.full_below_bytes / 2;
        let wanted = self.0.full_below_bytes.saturating_add(margin);
        let wanted = wanted.saturating_add(coming_bytes);
        wanted.saturating_sub(self.0.free_bytes)
    }

    /// Refuses a fold that would write so many more bytes. A fold makes room in the end, so it may use half of what appends leave free,
    /// and a small one also the last of it.
    pub(super) fn check_fold(self, bytes: u64) -> Result<(), String> {
        let free = self.0.free_bytes;
        let usable = free.saturating_sub(self.0.full_below_bytes / 2);
        if bytes <= usable.max(free.saturating_sub(LAST_BYTES) / 2) {
            return Ok(());
        }
        // Rounded, so that the text does not change with every write.
        let needed = ByteSize(bytes.next_multiple_of(1 << bytes.ilog2().saturating_sub(2)));
        Err(format!(
            "a fold needs about {needed} of free space on each server: enlarge the disks, or remove more files"
        ))
    }
}
