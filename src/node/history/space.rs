//! How much free space the cluster has: as much as the majority of voters that has the most.

use std::collections::BTreeSet;

use crate::{
    domain::{ByteSize, Journal, JournalId, Offset, WorkerRef, history::History},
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

    /// Refuses a fold that would write so many more bytes. A fold frees space in the end, so it may use half of what appends leave free,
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

/// Refuses a bookmark whose copy of the files would not fit.
pub(in crate::node) fn check_bookmark(
    active: &ActiveNode,
    worker: &WorkerRef,
) -> Result<(), String> {
    let files = {
        let state = active.router.group().view().read();
        let volume = state.worker(worker).ok().and_then(|it| state.volume_of(it));
        volume.map_or(0, |(journal, history)| {
            files_bytes(journal, history, journal.tail)
        })
    };
    check_lasting(active, files)
}

/// Refuses so many bytes that are not dropped when space runs short. Old history counts as free, but for the copies that bookmarks
/// will need in its place.
pub(super) fn check_lasting(active: &ActiveNode, bytes: u64) -> Result<(), String> {
    check_not_full(active)?;
    let group = active.router.group();
    let Some(space) = Space::of(active).or(group.peers().disks().own().map(Space)) else {
        return Ok(());
    };
    let (mut owed, mut spare) = (0, 0);
    for (journal, history) in group.view().read().histories_from(JournalId(0)) {
        let positions: BTreeSet<_> = history
            .baseless_bookmarks(journal)
            .map(|it| it.position)
            .collect();
        owed += positions
            .into_iter()
            .map(|at| files_bytes(journal, history, Offset(at)))
            .sum::<u64>();
        spare += history
            .spare_parts(journal)
            .iter()
            .map(|(_, bytes, _)| bytes)
            .sum::<u64>();
    }
    match space.lacks(bytes + owed).saturating_sub(spare) {
        0 => Ok(()),
        lacking => Err(format!(
            "each server needs {} more free space: remove bookmarks (`worker bookmark --list`), or enlarge the disks",
            ByteSize(lacking.next_multiple_of(1 << 20))
        )),
    }
}

/// About how large the files at an offset are at most.
pub(super) fn files_bytes(journal: &Journal, history: &History, at: Offset) -> u64 {
    let bases = history
        .old_bases()
        .chain(journal.fold)
        .filter(|it| it.own_from <= at);
    let written = bases
        .map(|it| it.base_end.0 + at.since(it.own_from))
        .fold(at.0, u64::min);
    let unmeasured = at.since(Offset(history.size.at).max(journal.own_from()));
    written.min(match history.earlier.iter().find(|it| at <= it.end) {
        _ if at < history.kept_from(journal) => written,
        Some(generation) => generation.peak_bytes,
        None if at == journal.tail => history.size.bytes + unmeasured,
        None => history.size.peak_bytes + unmeasured,
    })
}
