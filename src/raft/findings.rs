//! What a node knows of the other members' histories, clocks and speed, for its services and for people.

use std::time::Duration;

use super::Group;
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
        let nodes = self
            .status()
            .members
            .into_iter()
            .map(|member| member.member.node);
        let forks: Vec<_> = nodes
            .filter_map(|node| Some((node, self.pings.of(node).fork()?)))
            .collect();
        let index = forks.iter().map(|(_, index)| index).min()?;
        let others: Vec<_> = forks.iter().map(|(node, _)| node.to_string()).collect();
        let (me, others) = (self.peers().identity().node, others.join(" and "));
        let outside = match self.status().leader.is_some() && self.is_matched() {
            true => forks[0].0,
            false => me,
        };
        Some(format!(
            "the history of {me} differs from that of {others}, from log index {index} or earlier on: members were started on \
             earlier copies of their data directories, or lost synced data, so each side may lack what the other has acknowledged; \
             {outside} takes no part, and its data is kept; to go on with that data, stop {outside} and run `dos-cluster recover` on \
             its data directory; to give it up, run `dos-cluster member remove {outside}`, and join the machine again with an empty one"
        ))
    }

    /// Whether a member has answered this node within that time.
    pub(crate) fn has_answered(&self, node: NodeId, within: Duration) -> bool {
        self.pings.of(node).has_answered(within)
    }

    /// Which disks and links are slow, and the settings for that.
    pub(crate) fn slowness(&self) -> Option<String> {
        let slow = self.pings.slowness().join("; ");
        (!slow.is_empty()).then(|| {
            format!(
                "{slow}; if that is to stay, raise `--timeout` of the clients and `request_timeout` of the servers, and their \
                 `election_timeout` if no leader lasts"
            )
        })
    }

    /// A time that has come even if one member's clock is wrong, in milliseconds since 1970; 0 if none is known.
    pub(crate) fn time_reached(&self) -> u64 {
        self.pings.clocks().at_least(time::unix_millis())
    }

    /// A sentence for each member whose clock is off.
    pub(crate) fn wrong_clocks(&self) -> Vec<String> {
        let me = self.peers().identity().node;
        self.pings.clocks().warnings(me, time::unix_millis())
    }
}
