//! What the members know of each other's disks. Followers tell the leader how much room they have, with heartbeats; the leader tells
//! them whether the cluster takes new data. The rules are in `node/tasks/disk_space.rs`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{
    domain::NodeId,
    env::{sync::Mutex, time::Instant},
    pb,
};

/// A member whose disk is [spent](pb::DiskBand::Spent) still takes entries of up to so many bytes: a removal, a vote, a change of the
/// membership.
const SMALL_BYTES: usize = 16 << 10;
/// With less free space than this it takes nothing at all.
const LAST_BYTES: u64 = 8 << 20;
/// How long a member that refused an entry is left alone. It would be sent the same one again, and megabytes behind it.
const CLOSED_FOR: Duration = Duration::from_secs(5);

/// The cluster takes no new data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoNewData {
    /// The reason, and what to do.
    pub why: Arc<str>,
    /// Whether not even journals are folded, which in the end gives back more room than it takes.
    pub no_folding: bool,
}

/// The members' disks. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Disks {
    known: Arc<Mutex<Known>>,
    no_new_data: watch::Sender<Option<NoNewData>>,
}

#[derive(Debug, Default)]
struct Known {
    own: Option<pb::DiskRoom>,
    others: BTreeMap<NodeId, pb::DiskRoom>,
    /// The member that is to drop what it has, and to get it anew.
    begins_anew: Option<NodeId>,
    told_to_begin_anew: bool,
    refused_at: Option<Instant>,
}

impl Disks {
    /// Notes how much room this node has.
    pub fn set_own(&self, room: pb::DiskRoom) {
        self.known.lock().own = Some(room);
    }

    /// How much room this node has, once it has looked.
    #[must_use]
    pub fn own(&self) -> Option<pb::DiskRoom> {
        self.known.lock().own
    }

    /// How much room another member has, as it last told this node when that led.
    #[must_use]
    pub fn of(&self, member: NodeId) -> Option<pb::DiskRoom> {
        self.known.lock().others.get(&member).copied()
    }

    /// Decides, as the leader, whether the cluster takes new data.
    pub fn decide(&self, no_new_data: Option<NoNewData>) {
        self.no_new_data.send_if_modified(|known| {
            let is_new = *known != no_new_data;
            *known = no_new_data;
            is_new
        });
    }

    /// Whether the cluster takes new data; follows every change.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Option<NoNewData>> {
        self.no_new_data.subscribe()
    }

    /// Decides, as the leader, which member is to drop what it has.
    pub fn begin_anew(&self, member: Option<NodeId>) {
        self.known.lock().begins_anew = member;
    }

    /// Whether this node is to drop what it has, as its leader says.
    #[must_use]
    pub fn is_to_begin_anew(&self) -> bool {
        self.known.lock().told_to_begin_anew
    }

    /// What the leader tells a member.
    pub(super) fn to_tell(&self, member: NodeId) -> pb::DiskVerdict {
        let decided = self.no_new_data.borrow().clone();
        pb::DiskVerdict {
            no_folding: decided.as_ref().is_some_and(|decided| decided.no_folding),
            no_new_data: decided.map_or_else(String::new, |decided| decided.why.to_string()),
            begin_anew: self.known.lock().begins_anew == Some(member),
        }
    }

    /// Takes in what the leader told; one of an older version tells nothing.
    pub(super) fn told(&self, verdict: Option<pb::DiskVerdict>) {
        let verdict = verdict.unwrap_or_default();
        let decided = (!verdict.no_new_data.is_empty()).then(|| NoNewData {
            why: verdict.no_new_data.into(),
            no_folding: verdict.no_folding,
        });
        self.decide(decided);
        self.known.lock().told_to_begin_anew = verdict.begin_anew;
    }

    /// Takes in what a follower told; one of an older version tells nothing.
    pub(super) fn hear(&self, from: NodeId, room: Option<pb::DiskRoom>) {
        let mut known = self.known.lock();
        match room {
            Some(room) => known.others.insert(from, room),
            None => known.others.remove(&from),
        };
    }

    /// Why not even those appends are logged that were under way when the disks got full.
    pub(super) fn takes_no_appends(&self) -> Option<Arc<str>> {
        let decided = self.no_new_data.borrow();
        let decided = decided.as_ref().filter(|decided| decided.no_folding);
        let own = || {
            self.is_spent()
                .then(|| "the disk of the leader is full".into())
        };
        decided.map(|decided| decided.why.clone()).or_else(own)
    }

    /// Whether the appends of `run` are logged all the same: the streams let only those through that lead to the removal of files.
    pub(super) fn takes_removals(&self) -> bool {
        let own = self.known.lock().own;
        own.is_some_and(|room| room.free_bytes > 4 * LAST_BYTES)
    }

    fn is_spent(&self) -> bool {
        let own = self.known.lock().own;
        own.is_some_and(|room| room.band() == pb::DiskBand::Spent)
    }

    /// Whether there is little room, here or at a member that needs a snapshot. Then what was removed is to be given back soon, and not
    /// kept by older snapshots.
    pub(super) fn are_short(&self) -> bool {
        let known = self.known.lock();
        known
            .own
            .is_some_and(|room| room.band() >= pb::DiskBand::Low)
            || known
                .others
                .values()
                .any(|room| room.lacks_room_for_snapshot)
    }

    /// The free space of this node that appends do not need.
    pub(super) fn spare_bytes(&self) -> u64 {
        let spare = |room: pb::DiskRoom| room.free_bytes.saturating_sub(room.full_below_bytes);
        self.own().map_or(u64::MAX, spare)
    }

    /// Whether a snapshot is worth trying in order to free space. The state store does not get over a flush that exceeds a quota or
    /// the file size limit.
    pub(super) fn fit_a_snapshot(&self) -> bool {
        self.own().is_none_or(|room| match room.shortage() {
            pb::DiskShortage::FileSize => false,
            pb::DiskShortage::Quota => room.free_bytes > 0,
            pb::DiskShortage::Unspecified | pb::DiskShortage::Inodes => true,
        })
    }

    /// Whether this node takes log entries of so many bytes from its leader.
    pub(super) fn take(&self, bytes: usize) -> bool {
        // Then hardly any are left that are large, and the small ones behind them make room.
        let is_last_data = self.no_new_data.borrow().is_some();
        let mut known = self.known.lock();
        let takes = known.own.is_none_or(|room| {
            let left = room.free_bytes.saturating_sub(bytes as u64);
            let is_spent = room.band() == pb::DiskBand::Spent;
            !is_spent || (left > LAST_BYTES && (is_last_data || bytes <= SMALL_BYTES))
        });
        if !takes {
            known.refused_at = Some(Instant::now());
        }
        takes
    }

    /// Whether this node has just refused an entry: for a while it takes none.
    pub(super) fn is_closed(&self) -> bool {
        let refused_at = self.known.lock().refused_at;
        let is_last_data = self.no_new_data.borrow().is_some();
        self.is_spent() && !is_last_data && refused_at.is_some_and(|at| at.elapsed() < CLOSED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn room(band: pb::DiskBand, free_bytes: u64) -> pb::DiskRoom {
        pb::DiskRoom {
            band: band.into(),
            free_bytes,
            ..pb::DiskRoom::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_spent_disk_takes_what_is_small_and_its_leader_is_not_to_ask_all_the_time() {
        let disks = Disks::default();
        assert!(disks.take(1 << 20), "nobody has looked yet");
        disks.set_own(room(pb::DiskBand::Full, 100 << 20));
        assert!(disks.take(1 << 20), "a full member follows");
        disks.set_own(room(pb::DiskBand::Spent, 50 << 20));
        assert!(disks.take(1 << 10) && !disks.is_closed());
        assert!(!disks.take(1 << 20) && disks.is_closed());
        crate::env::time::sleep(CLOSED_FOR).await;
        assert!(!disks.is_closed());
        disks.set_own(room(pb::DiskBand::Spent, 1 << 20));
        assert!(!disks.take(1 << 10), "nearly nothing is left");
        disks.set_own(room(pb::DiskBand::Roomy, 1 << 30));
        assert!(!disks.is_closed(), "there is room again");
    }

    #[test]
    fn followers_know_from_their_leader_that_there_is_no_new_data() {
        let (leader, follower) = (Disks::default(), Disks::default());
        let full = NoNewData {
            why: "n1 is full".into(),
            no_folding: true,
        };
        leader.decide(Some(full.clone()));
        leader.begin_anew(Some(NodeId(2)));
        follower.told(Some(leader.to_tell(NodeId(2))));
        assert_eq!(*follower.watch().borrow(), Some(full));
        assert!(follower.is_to_begin_anew());
        leader.decide(None);
        follower.told(Some(leader.to_tell(NodeId(3))));
        assert_eq!(*follower.watch().borrow(), None);
        assert!(!follower.is_to_begin_anew());
        follower.told(None);
    }
}
