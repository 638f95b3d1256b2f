//! The group's status: openraft's metrics, in our words.

use std::collections::BTreeMap;

use openraft::{Instant, ServerState, metrics::RaftMetrics};

use super::{
    pings::Pings,
    promises::LostPromise,
    types::{TypeConfig, member},
};
use crate::{domain::NodeId, rules::Member};

/// A node's role in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Takes all writes.
    Leader,
    /// Follows a leader, with a vote.
    Follower,
    /// Follows a leader, without a vote.
    Learner,
    /// Asks for votes.
    Candidate,
    /// Stopped.
    Stopped,
}

/// A member as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member's identity, and the addresses it was added with.
    pub member: Member,
    /// Whether it has a vote.
    pub voter: bool,
    /// The last index known to be on its disk; only the leader knows.
    pub matched_index: Option<u64>,
    /// Milliseconds since it last answered; only the leader knows.
    pub last_answer_ms: Option<u64>,
    /// Milliseconds since the newest message was sent that it has answered with a synced log; only the leader knows.
    pub acknowledged_ms: Option<u64>,
    /// How long a sync of another member's log takes, in milliseconds; 0 if that is not known.
    pub sync_ms: u64,
    /// Whether another member says that it has lacked committed entries for too long.
    pub is_stalled: bool,
}

/// A snapshot of openraft's metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupStatus {
    /// This node's role.
    pub role: Role,
    /// Raft's term.
    pub term: u64,
    /// The leader: this node itself, or one it has heard from recently.
    pub leader: Option<NodeId>,
    /// Its last log index.
    pub last_log_index: u64,
    /// Last log index that it has applied.
    pub applied_index: u64,
    /// Last log index in its newest snapshot.
    pub snapshot_index: u64,
    /// Last log index that it has purged.
    pub purged_index: u64,
    /// Milliseconds since a majority acknowledged this leader; `None` elsewhere.
    pub quorum_acknowledged_ms: Option<u64>,
    /// Whether a membership change is unfinished.
    pub joint: bool,
    /// The members, by number.
    pub members: Vec<MemberProgress>,
    /// Why Raft stopped, when it did.
    pub failed: Option<String>,
    /// What this node has acknowledged and does not have any more.
    pub lost: Option<LostPromise>,
}

impl GroupStatus {
    /// The voters' numbers.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members
            .iter()
            .filter(|member| member.voter)
            .map(|member| member.member.node)
    }

    /// A member by number.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&MemberProgress> {
        self.members
            .iter()
            .find(|member| member.member.node == node)
    }
}

pub(super) fn millis(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn status_of(metrics: &RaftMetrics<TypeConfig>, pings: &Pings) -> GroupStatus {
    let stored = &metrics.membership_config;
    let voters: Vec<u64> = stored.voter_ids().collect();
    let matched: BTreeMap<u64, Option<u64>> = metrics
        .replication
        .iter()
        .flatten()
        .map(|(node, log_id)| (*node, log_id.as_ref().map(|id| id.index)))
        .collect();
    let heard: BTreeMap<u64, u64> = metrics
        .heartbeat
        .iter()
        .flatten()
        .filter_map(|(node, at)| Some((*node, millis(at.as_ref()?.elapsed()))))
        .collect();
    let progress = |(node, peer): (&u64, &super::types::Peer)| {
        let pinged = pings.of(NodeId(*node));
        let answered_at = pinged
            .answered_at
            .filter(|_| metrics.state == ServerState::Leader);
        let acknowledged_ms = heard.get(node).copied();
        let answers = answered_at
            .map(|at| millis(at.elapsed()))
            .into_iter()
            .chain(acknowledged_ms);
        MemberProgress {
            member: member(*node, peer),
            voter: voters.contains(node),
            matched_index: matched.get(node).map(|index| index.unwrap_or_default()),
            last_answer_ms: answers.min(),
            acknowledged_ms,
            sync_ms: millis(pinged.sync),
            is_stalled: pinged.is_stalled,
        }
    };
    GroupStatus {
        role: match metrics.state {
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Learner => Role::Learner,
            ServerState::Candidate => Role::Candidate,
            ServerState::Shutdown => Role::Stopped,
        },
        term: metrics.current_term,
        leader: metrics.current_leader.map(NodeId),
        last_log_index: metrics.last_log_index.unwrap_or_default(),
        applied_index: metrics.last_applied.map_or(0, |id| id.index),
        snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
        purged_index: metrics.purged.map_or(0, |id| id.index),
        quorum_acknowledged_ms: if voters == [metrics.id] {
            (metrics.state == ServerState::Leader).then_some(0) // it is a majority by itself, and asks nobody
        } else {
            metrics.last_quorum_acked.map(|at| millis(at.elapsed()))
        },
        joint: stored.get_joint_config().len() > 1,
        members: stored.nodes().map(progress).collect(),
        failed: metrics
            .running_state
            .as_ref()
            .err()
            .map(ToString::to_string),
        lost: None, // the group adds it
    }
}
