//! Acts on full disks. Every member watches its own, and tells the leader, which decides:
//!
//! - While a majority of the voters has room, the cluster goes on; a leader without room hands over. Otherwise no new data is taken, but
//!   everything else is: what makes room, above all.
//! - A full member takes no log entries in the end. Then the others may remove as much as they like: the removals lie behind data that it
//!   has no room for. So once all the others hold everything it has, it drops that, and gets what is left.

use std::{collections::BTreeMap, fmt::Write, sync::Arc, time::Duration};

use super::all_workers;
use crate::{
    domain::{ByteSize, NodeId},
    env::{task, time::Instant},
    node::{
        context::{ActiveNode, NodeContext},
        members,
    },
    pb::{DiskBand, DiskRoom, DiskShortage},
    raft::{Disks, Group, GroupStatus, MemberProgress, NoNewData, Role, StateView},
    storage::identity::OldData,
};

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How often the jobs are weighed while there is little room.
const WEIGH_EVERY: Duration = Duration::from_secs(10);
/// The jobs are weighed, too, while a disk will be full within this.
const SOON_S: u64 = 24 * 60 * 60;
/// How long a leader without room waits between two attempts to hand over.
const HAND_OVER_EVERY: Duration = Duration::from_secs(10);
/// Within this a new leader has heard of every disk whose member lives.
const HEARD_WITHIN: Duration = Duration::from_secs(1);
/// How long a full member must have been stuck before it begins anew.
const STUCK_FOR: Duration = Duration::from_secs(10);

/// The job with the most bytes, and its part of all bytes, in percent.
pub(in crate::node) type LargestJob = (String, u32);

/// Watches the disk as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let mut watch = Watch::default();
        while context.stays_active(&active, LOOK_EVERY).await {
            let Some(room) = look(&context, active.router.group()).await else {
                continue;
            };
            if room.band() >= DiskBand::Low {
                let backups = context.backups.clone();
                task::blocking(move || backups.make_room(&room)).await;
            }
            if watch.round(&context, &active, room).await {
                return;
            }
        }
    });
}

/// Looks at the disk before the node serves its first call, so that a spent disk takes no data.
/// A single member that restarts also refuses data at once if its disk is merely full. After
/// `init`, `recover` or a restored backup, the first round decides that, within `LOOK_EVERY`.
pub(in crate::node) async fn look_at_start(context: &NodeContext, group: &Group, me: NodeId) {
    let Some(room) = look(context, group).await else {
        return;
    };

    // A single member leads at once. In a larger cluster, the leader must first hear of the others.
    // The members are taken from the state, because Raft may not have published its status yet.
    let is_alone = group.view().read().members().map(|it| it.node).eq([me]);
    if is_alone {
        let voter = Voter {
            node: me,
            is_silent: false,
            band: room.band(),
            shortage: room.shortage(),
        };
        let decided = no_new_data(&[voter], None, room.used_bytes);
        group.peers().disks().decide(decided);
    }
}

/// Looks how much room the disk has, and tells the group, which refuses data for a spent disk.
async fn look(context: &NodeContext, group: &Group) -> Option<DiskRoom> {
    let disk = context.disk.clone();
    let room = task::blocking(move || disk.look())
        .await
        .inspect_err(|error| tracing::debug!(%error, "cannot see how much room the disk has"))
        .ok()?;

    group.peers().disks().set_own(DiskRoom {
        lacks_room_for_snapshot: group.lacks_room_for_snapshot(),
        ..room
    });
    Some(room)
}

#[derive(Debug, Default)]
struct Watch {
    weighed_at: Option<Instant>,
    /// Since when this node leads.
    leads_since: Option<Instant>,
    /// Whether it was full when this node last decided, as the leader.
    was_full: bool,
    handed_over_at: Option<Instant>,
    /// The members that are stuck for want of room: up to where they have the log, and since when.
    stuck: BTreeMap<NodeId, (u64, Instant)>,
}

fn is_due(last: Option<Instant>, every: Duration) -> bool {
    last.is_none_or(|last| last.elapsed() >= every)
}

impl Watch {
    /// Returns true when this node begins anew.
    async fn round(&mut self, context: &NodeContext, active: &ActiveNode, room: DiskRoom) -> bool {
        let group = active.router.group();
        let disks = group.peers().disks();
        let is_low = room.band() >= DiskBand::Low
            || room.full_in_s.is_some_and(|seconds| seconds < SOON_S)
            || disks.watch().borrow().is_some();
        if is_low && is_due(self.weighed_at, WEIGH_EVERY) {
            context
                .disk
                .set_largest_job(largest_job(group.view()).await);
            self.weighed_at = Some(Instant::now());
        }
        let status = group.status();
        if status.role != Role::Leader {
            self.stuck.clear();
            (self.leads_since, self.was_full) = (None, false);
            // One that has nothing yet was told before it dropped all, unless it has only set its damaged data aside.
            if disks.is_to_begin_anew()
                && (group.view().applied_index() > 0 || context.has_data_set_aside().await)
            {
                let why = "the disk has no room for both this node's older data and the other \
                    members' current data";
                context.refill(active, why, OldData::Removed).await;
                return true;
            }
            return false;
        }
        let me = active.router.me();
        let leads_since = *self.leads_since.get_or_insert_with(Instant::now);
        let is_new = leads_since.elapsed() < HEARD_WITHIN;
        let voters = voters(&status, disks, me, is_new);
        // Every writer gets this text, and with certificates none may learn of another job.
        let largest = context
            .disk
            .largest_job()
            .filter(|_| context.config.certs.is_none());
        let decided = no_new_data(&voters, largest.as_ref(), room.used_bytes);
        // What the leader before has decided holds until everybody was heard.
        if decided.is_some() || !is_new {
            disks.decide(decided);
        }
        disks.begin_anew(self.begins_anew(context, &status, disks, me).await);
        let is_full = |node: NodeId| {
            voters
                .iter()
                .any(|voter| voter.node == node && voter.is_full())
        };
        // Not at once: the next leader must have been told what is decided.
        let was_full = std::mem::replace(&mut self.was_full, is_full(me));
        if was_full && is_full(me) && is_due(self.handed_over_at, HAND_OVER_EVERY) {
            let to = members::best_voter(&status, |node| node != me && !is_full(node));
            if let Some(to) = to {
                tracing::warn!(%to, "the disk of this node is full; handing leadership over");
                self.handed_over_at = Some(Instant::now());
                let _ = group.transfer_leader(to, "its disk is full").await; // fails only when Raft has stopped
            }
        }
        false
    }

    /// The member that is to drop what it has.
    async fn begins_anew(
        &mut self,
        context: &NodeContext,
        status: &GroupStatus,
        disks: &Disks,
        me: NodeId,
    ) -> Option<NodeId> {
        let members = status.members.iter();
        let stuck: Vec<_> = members
            .filter(|member| member.member.node != me && is_stuck(member, status, disks))
            .map(|member| (member.member.node, member.matched_index.unwrap_or_default()))
            .collect();
        self.stuck
            .retain(|node, _| stuck.iter().any(|(known, _)| known == node));
        for (node, has) in &stuck {
            let since = self.stuck.entry(*node).or_insert((*has, Instant::now()));
            if since.0 != *has {
                *since = (*has, Instant::now()); // it moves
            }
        }
        let mut stuck = self.stuck.iter_mut();
        let (node, since) = stuck.find(|(_, (_, since))| since.elapsed() >= STUCK_FOR)?;
        let disk = context.disk.clone();
        let needed = task::blocking(move || disk.measure()).await.ok()?;
        if has_room_if_emptied(&disks.of(*node)?, needed) {
            return Some(*node);
        }
        since.1 = Instant::now(); // the others may remove something
        None
    }
}

/// Whether a member follows no more for want of room, while all the others hold everything that it has.
fn is_stuck(member: &MemberProgress, status: &GroupStatus, disks: &Disks) -> bool {
    let node = member.member.node;
    let Some(room) = disks.of(node) else {
        return false;
    };
    let has = member.matched_index.unwrap_or_default();
    let lacks_room = room.band() == DiskBand::Spent || room.lacks_room_for_snapshot;
    if !lacks_room || has >= status.last_log_index || !members::answers(member) {
        return false;
    }
    status.members.iter().all(|other| {
        let other_node = other.member.node;
        let holds_it = || {
            let room = disks.of(other_node);
            let has_room = room.is_none_or(|room| room.band() < DiskBand::Spent);
            has_room && members::answers(other) && other.matched_index >= Some(has)
        };
        !other.voter || other_node == node || status.leader == Some(other_node) || holds_it()
    })
}

/// Whether a member has room for `needed` bytes if it drops what it has, and only then.
fn has_room_if_emptied(room: &DiskRoom, needed: u64) -> bool {
    let margin = room
        .full_below_bytes
        .saturating_add(room.full_below_bytes / 4);
    let needed = needed.saturating_add(margin);
    room.free_bytes < needed && needed < room.free_bytes.saturating_add(room.used_bytes)
}

/// A voter as its leader sees it.
#[derive(Debug, Clone, Copy)]
struct Voter {
    node: NodeId,
    is_silent: bool,
    band: DiskBand,
    shortage: DiskShortage,
}

impl Voter {
    fn is_full(&self) -> bool {
        self.band >= DiskBand::Full
    }
}

/// The voters, as a leader sees them that may be new.
fn voters(status: &GroupStatus, disks: &Disks, me: NodeId, is_new: bool) -> Vec<Voter> {
    let voters = status.members.iter().filter(|member| member.voter);
    voters
        .map(|member| {
            let node = member.member.node;
            let room = if node == me {
                disks.own()
            } else {
                disks.of(node)
            };
            Voter {
                node,
                is_silent: node != me
                    && match is_new {
                        true => room.is_none(),
                        false => !members::answers(member),
                    },
                band: room.map_or(DiskBand::Unspecified, |room| {
                    // Whatever space it has, it cannot follow the log.
                    match room.lacks_room_for_snapshot {
                        true => DiskBand::Spent,
                        false => room.band(),
                    }
                }),
                shortage: room.unwrap_or_default().shortage(),
            }
        })
        .collect()
}

fn names(voters: impl Iterator<Item = NodeId>) -> String {
    let names: Vec<_> = voters.map(|node| node.to_string()).collect();
    names.join(" and ")
}

/// Why the cluster takes no new data; `None` while a majority has room.
fn no_new_data(
    voters: &[Voter],
    largest: Option<&LargestJob>,
    used_bytes: u64,
) -> Option<NoNewData> {
    let are_enough =
        |fit: &dyn Fn(&&Voter) -> bool| voters.iter().filter(fit).count() * 2 > voters.len();
    let full = voters.iter().filter(|voter| voter.is_full());
    if full.clone().next().is_none() || are_enough(&|voter| !voter.is_silent && !voter.is_full()) {
        return None;
    }
    let several = if full.clone().count() > 1 { "s" } else { "" };
    let is_full = if several.is_empty() { "is" } else { "are" };
    let mut why = format!(
        "the cluster takes no new data, because the disk{several} of {} {is_full} full",
        names(full.clone().map(|voter| voter.node))
    );
    for (shortage, name) in [
        (DiskShortage::Inodes, "out of inodes"),
        (DiskShortage::Quota, "disk quota exceeded"),
        (DiskShortage::FileSize, "file size limit too low"),
    ] {
        let short = full.clone().filter(|voter| voter.shortage == shortage);
        let short = names(short.map(|voter| voter.node));
        if !short.is_empty() {
            let _ = write!(why, " ({short}: {name})");
        }
    }
    let silent = voters
        .iter()
        .filter(|voter| voter.is_silent && !voter.is_full());
    let silent = names(silent.map(|voter| voter.node));
    if !silent.is_empty() {
        let _ = write!(why, ", and no answer comes from {silent}");
    }
    if let Some((job, percent)) = largest {
        let data = ByteSize(used_bytes);
        let _ = write!(why, "; job {job} holds {percent} % of the {data} of data");
    }
    why.push_str(
        "; the cluster resumes by itself once there is room: enlarge the disks, or \
        remove what is not needed (`dos-cluster job list`)",
    );
    if !silent.is_empty() && are_enough(&|voter| !voter.is_full()) {
        let _ = write!(why, "; or start {silent}");
    }
    Some(NoNewData {
        why: why.into(),
        no_folding: !are_enough(&|voter| !voter.is_silent && voter.band < DiskBand::Spent),
    })
}

/// The job with the most bytes; `None` if there are no bytes.
async fn largest_job(view: &StateView) -> Option<LargestJob> {
    let (mut jobs, mut all) = (BTreeMap::<String, u64>::new(), 0);
    all_workers::for_each(view, |state, worker| {
        let bytes = state.kept_bytes(worker);
        *jobs.entry(worker.name.job.to_string()).or_default() += bytes;
        all += bytes;
    })
    .await;
    let (job, bytes) = jobs.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    let percent = u128::from(bytes) * 100 / u128::from(all.max(1));
    (bytes > 0).then(|| (job, u32::try_from(percent).unwrap_or(100)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use DiskBand::{Full, Low, Roomy, Spent, Unspecified};

    fn voters_with(bands: &[(DiskBand, bool)]) -> Vec<Voter> {
        let voters = bands.iter().zip(1..);
        let voter = |((band, is_silent), node): (&(DiskBand, bool), u64)| Voter {
            node: NodeId(node),
            is_silent: *is_silent,
            band: *band,
            shortage: DiskShortage::Unspecified,
        };
        voters.map(voter).collect()
    }

    fn refused(bands: &[(DiskBand, bool)]) -> Option<NoNewData> {
        let largest = ("bids".to_owned(), 71);
        no_new_data(&voters_with(bands), Some(&largest), 5_100_000_000)
    }

    #[test]
    fn new_data_is_taken_while_a_majority_has_room_for_it() {
        let (there, gone) = (false, true);
        assert_eq!(
            refused(&[(Roomy, there), (Low, there), (Spent, there)]),
            None
        );
        assert_eq!(
            refused(&[(Unspecified, there), (Full, there), (Unspecified, there)]),
            None
        );
        assert_eq!(
            refused(&[(Roomy, there), (Roomy, gone), (Roomy, gone)]),
            None,
            "that is no matter of disks"
        );
        let both = refused(&[(Roomy, there), (Full, there), (Spent, there)]).unwrap();
        assert!(
            both.why.contains(
                "the disks of n2 and n3 are full; job bids holds 71 % of the 4.75 GiB of data"
            ),
            "{}",
            both.why
        );
        assert!(!both.no_folding);
        let one = refused(&[(Roomy, there), (Spent, there), (Roomy, gone)]).unwrap();
        assert!(
            one.why
                .contains("the disk of n2 is full, and no answer comes from n3"),
            "{}",
            one.why
        );
        assert!(one.why.ends_with("; or start n3"), "{}", one.why);
        assert!(one.no_folding);
    }
}
