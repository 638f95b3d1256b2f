//! What a node knows of the other members' histories, clocks and speed, for its services and for people.

use std::time::Duration;

use super::{Group, lag::Lag};
use crate::{domain::NodeId, env::time};

impl Group {
    /// Whether this node's history is known to be its leader's.
    pub(crate) fn is_matched(&self) -> bool {
        *self.pings.watch_matched().borrow()
    }

    /// Waits until it is.
    pub(crate) async fn matched(&self) {
        let _ = self.pings.watch_matched().wait_for(|is| *is).await; // the group has the sender
    }

    /// Which members have another history than this node, and what to do.
    pub(crate) fn fork(&self) -> Option<String> {
        self.find_fork().map(|(_, text)| text)
    }

    /// The same, if it is this node that takes no part.
    pub(crate) fn isolation(&self) -> Option<String> {
        let (outside, text) = self.find_fork()?;
        (outside == Some(self.peers().identity().node)).then_some(text)
    }

    /// The member that takes no part, if that is clear yet, and the report.
    fn find_fork(&self) -> Option<(Option<NodeId>, String)> {
        let (me, status) = (self.peers().identity().node, self.status());
        let fork = |node: &NodeId| self.pings.of(*node).fork();
        let nodes = status.members.iter().map(|member| member.member.node);
        let others: Vec<_> = nodes.filter(|node| fork(node).is_some()).collect();
        let index = others.iter().filter_map(fork).min()?;
        let outside = if status.leader.is_some() && self.is_matched() {
            Some(others[0])
        } else {
            let against = status
                .voters()
                .filter(|voter| others.contains(voter))
                .count();
            let is_led = others.iter().any(|node| self.pings.of(*node).leads);
            (is_led || against * 2 > status.voters().count()).then_some(me)
        };
        let next = match outside {
            Some(node) => format!(
                "{node} takes no part, and its data is kept; to go on with that data, stop {node} \
                 and run `dos-cluster recover` on its data directory; to give it up, run \
                 `dos-cluster member remove {node}`, and join the machine again with an empty data \
                 directory"
            ),
            None => {
                "both histories are kept; once all members run, `dos-cluster status` shows which \
                 one has a majority"
                    .to_owned()
            }
        };
        let others = others
            .iter()
            .map(NodeId::to_string)
            .collect::<Vec<_>>()
            .join(" and ");
        let text = format!(
            "the history of {me} differs from that of {others}, from log index {index} or earlier on: members were started on earlier \
             copies of their data directories, or lost synced data, so each side may lack what the other has acknowledged; {next}"
        );
        Some((outside, text))
    }

    /// How far this node is behind what the cluster has committed.
    pub(crate) fn lag(&self) -> Lag {
        self.pings.lag()
    }

    /// For how long a node may make no progress; that is longer if all disks are slow.
    pub(crate) fn lag_limit(&self) -> Duration {
        self.pings.lag_limit()
    }

    /// Whether one write to the state has taken so long that nobody should wait for it.
    pub(crate) fn state_hangs(&self) -> bool {
        let writing_for = self.view().writing_for();
        !writing_for.is_zero() && writing_for >= self.lag_limit()
    }

    /// For how long a read of the log or of a snapshot has waited, if that is beyond the limit.
    pub(crate) fn hanging_read(&self) -> Option<Duration> {
        let longest = crate::storage::running_reads::longest();
        (!longest.is_zero() && longest >= self.lag_limit()).then_some(longest)
    }

    /// Whether a member has answered this node within that time.
    pub(crate) fn has_answered(&self, node: NodeId, within: Duration) -> bool {
        self.pings.of(node).has_answered(within)
    }

    pub(crate) fn round_trip(&self, node: NodeId) -> Duration {
        self.pings.of(node).round_trip
    }

    /// Keeps every leader from following the commits for so long.
    pub(crate) fn keep_leader_for(&self, stay: Duration) {
        let mut until = self.pings.leader_stays_until();
        *until = time::deadline(stay).max(*until);
    }

    /// Why the leader must not follow the commits now.
    pub(crate) fn why_leader_stays(&self) -> Option<String> {
        let mut until = *self.pings.leader_stays_until();
        for node in self.status().voters() {
            let known = self.pings.of(node);
            match known.leader_stays_until {
                Some(wanted) => until = until.max(wanted),
                None if known.answered_at.is_some() => {
                    return Some(format!("until {node} is upgraded"));
                }
                None => {}
            }
        }
        let minutes = until
            .duration_since(time::Instant::now())
            .as_secs()
            .div_ceil(60);
        (minutes > 0).then(|| format!("for {minutes} min more after its last move"))
    }

    /// Which disks and links are slow, and the settings for that.
    pub(crate) fn slowness(&self) -> Option<String> {
        let slow = self.pings.slowness().join("; ");
        (!slow.is_empty()).then(|| {
            format!(
                "{slow}; if this is permanent, raise `--timeout` of the clients and \
                 `request_timeout` of the servers, and also `election_timeout` if the leader keeps \
                 changing"
            )
        })
    }

    /// Grows while the log is being sent over a slow line.
    pub(crate) fn slowly_sent_bytes(&self) -> u64 {
        self.pings.slowly_sent_bytes()
    }

    /// A time that has come even if one member's clock is wrong, in milliseconds since 1970; 0 if none is known.
    pub(crate) fn time_reached(&self) -> u64 {
        self.pings.clocks().at_least(time::unix_millis())
    }

    /// The time by which commands are dated now, and by how much that may be too late because no majority of clocks agrees.
    pub(crate) fn date(&self) -> Option<(u64, u64)> {
        let (lower, upper) = self.pings.clocks().bounds(time::unix_millis())?;
        Some((
            upper,
            Some(upper - lower)
                .filter(|it| *it >= super::clocks::SKEW_MS_MAX)
                .unwrap_or(0),
        ))
    }

    /// A sentence for each member whose clock is off.
    pub(crate) fn wrong_clocks(&self) -> Vec<String> {
        let me = self.peers().identity().node;
        self.pings.clocks().warnings(me, time::unix_millis())
    }
}
