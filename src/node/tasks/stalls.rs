//! Watches the progress of this node and of its followers. A leader that makes none hands
//! leadership over, whatever holds it up.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::{
    domain::NodeId,
    env::task,
    node::{
        context::{ActiveNode, NodeContext},
        members,
    },
    pb::DiskBand,
    raft::{Group, GroupStatus, MemberProgress, Role},
};

/// A sync that takes longer is a stall. Even slow disks take less, and every stream waits for it.
const STALL: Duration = Duration::from_secs(5);
/// A disk that syncs within this time is not slow.
const FAST_MS: u64 = 100;
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A lag counts after so many looks in a row. A process that was suspended catches up sooner.
const STALLED_LOOKS: u32 = 4;
/// The leader names a member that has not answered for so long.
const SILENT: Duration = Duration::from_secs(5);
/// So many bytes over a slow line are progress. Fewer pass with the handshakes of new connections.
const SENT_BYTES_MIN: u64 = 16 << 10;

/// Measures for how long a leader has committed nothing, although its followers are fit. Its pings
/// and heartbeats may well arrive while its entries do not, for example with a wrong MTU.
#[derive(Debug, Default)]
struct Replication {
    committed: u64,
    sent_bytes: u64,
    stuck_for: Duration,
}

impl Replication {
    /// Takes one look. Returns the member that is to lead instead, once this node is stuck.
    fn successor(&mut self, group: &Group, status: &GroupStatus) -> Option<NodeId> {
        let me = group.peers().identity().node;
        let committed = group.wal().committed().map_or(0, |id| id.index);
        let is_fit = |it: &MemberProgress| {
            let room = group.peers().disks().of(it.member.node);
            it.voter
                && it.member.node != me
                && members::answers(it)
                && it.matched_index >= Some(committed)
                && room.is_none_or(|room| room.band() < DiskBand::Spent)
        };
        // They must be able to elect one of them, for this node has the longest log.
        let fit = status.members.iter().filter(|it| is_fit(it)).count();
        let is_due = status.last_log_index > committed && 2 * fit > status.voters().count();

        let stuck_for = self.look(is_due, committed, group.slowly_sent_bytes());
        if stuck_for < group.lag_limit() {
            return None;
        }
        self.stuck_for = Duration::ZERO;
        let to = members::best_voter(status, |it| status.member(it).is_some_and(is_fit))?;
        tracing::warn!(?stuck_for, %to, "the other members answer, but this node's entries do not reach them: check its network and its MTU; handing leadership over");
        Some(to)
    }

    /// Returns for how long a commit has been due without any progress.
    fn look(&mut self, is_due: bool, committed: u64, sent_bytes: u64) -> Duration {
        // Each new connection counts from zero.
        self.sent_bytes = self.sent_bytes.min(sent_bytes);
        if is_due && committed == self.committed && sent_bytes - self.sent_bytes < SENT_BYTES_MIN {
            self.stuck_for += LOOK_EVERY;
        } else {
            (self.committed, self.sent_bytes) = (committed, sent_bytes);
            self.stuck_for = Duration::ZERO;
        }
        self.stuck_for
    }
}

/// Watches as long as `active` runs.
pub(super) fn start(context: Arc<NodeContext>, active: Arc<ActiveNode>) {
    task::spawn(async move {
        let group = active.router.group();
        let (mut stalled_looks, mut led_for) = (0_u32, Duration::ZERO);
        let (mut silent, mut replication) = (BTreeSet::new(), Replication::default());
        while context.stays_active(&active, LOOK_EVERY).await {
            stalled_looks = count_stall(group, stalled_looks);
            let status = group.status();
            if status.role != Role::Leader {
                led_for = Duration::ZERO;
                silent.clear();
                replication = Replication::default();
                continue;
            }

            led_for += LOOK_EVERY;
            if led_for >= SILENT {
                name_silent_members(group, &status, &mut silent);
            }
            let to = successor(group, &status, stalled_looks >= STALLED_LOOKS);
            if let Some(to) = to.or_else(|| replication.successor(group, &status)) {
                group.keep_leader_for(members::STAY);
                if group
                    .transfer_leader(to, "its disk or its network has stalled")
                    .await
                    .is_err()
                {
                    return;
                }
            }
        }
    });
}

/// Counts the looks in a row at which this node is stalled, and logs the beginning and the end.
fn count_stall(group: &Group, looks: u32) -> u32 {
    let lag = group.lag();
    if !lag.is_stalled {
        if looks >= STALLED_LOOKS {
            tracing::info!("this node keeps up with the cluster again");
        }
        return 0;
    }

    if looks == STALLED_LOOKS - 1 {
        tracing::info!(
            lag = ?lag.time,
            synced_index = group.wal().last_durable().map_or(0, |id| id.index),
            stored_index = group.view().stored_index(),
            "this node is behind the cluster, and not ready"
        );
    }
    looks.saturating_add(1)
}

/// The member that is to lead instead of this node, if this one holds the cluster up.
fn successor(group: &Group, status: &GroupStatus, is_stalled: bool) -> Option<NodeId> {
    let me = group.peers().identity().node;
    let other = |node| {
        status
            .member(node)
            .filter(|it| node != me && !it.is_stalled)
    };

    let stalled_for = group.wal().stalled_for();
    if stalled_for >= STALL {
        // Where all disks are slow, an election would only give them more to do.
        let own_ms = group.wal().sync_time().as_millis();
        let is_faster = |ms: u64| ms < FAST_MS || u128::from(ms) * 2 < own_ms;
        let to = members::best_voter(status, |it| {
            other(it).is_some_and(|it| is_faster(it.sync_ms))
        })?;
        tracing::warn!(?stalled_for, %to, "the disk under the log hangs, or is far slower than another member's; handing leadership over");
        return Some(to);
    }

    if let Some(waited) = group.hanging_read() {
        let to = members::best_voter(status, |it| other(it).is_some())?;
        tracing::warn!(?waited, %to, "a read of the log or of a snapshot hangs, so this node can bring no member up to date; handing leadership over");
        return Some(to);
    }

    let to = members::best_voter(status, |it| is_stalled && other(it).is_some())?;
    tracing::warn!(lag = ?group.lag().time, %to, "this node does not store what is committed, probably because the disk under its state hangs; handing leadership over");
    Some(to)
}

/// Logs each member once when it falls silent, and once when it is back.
fn name_silent_members(group: &Group, status: &GroupStatus, silent: &mut BTreeSet<NodeId>) {
    silent.retain(|node| status.member(*node).is_some());
    let me = group.peers().identity().node;
    let nodes = status.members.iter().map(|it| it.member.node);
    for node in nodes.filter(|node| *node != me) {
        if group.has_answered(node, SILENT) {
            if silent.remove(&node) {
                tracing::info!(%node, "a member answers again");
            }
        } else if silent.insert(node) {
            let address = group.peers().peer_address(node).unwrap_or_default();
            tracing::info!(%node, address, "a member has not answered for {SILENT:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_or_a_slow_line_is_progress_but_a_new_connection_is_not() {
        let mut replication = Replication::default();
        for (is_due, committed, sent_bytes, looks) in [
            (true, 7, 0, 0),
            (true, 7, 500, 1),
            (true, 7, 0, 2),
            (true, 7, SENT_BYTES_MIN, 0),
            (true, 7, 500, 1),
            (true, 8, 500, 0),
            (true, 8, 500, 1),
            (false, 8, 500, 0),
        ] {
            let stuck_for = replication.look(is_due, committed, sent_bytes);
            assert_eq!(stuck_for, looks * LOOK_EVERY, "{replication:?}");
        }
    }
}
