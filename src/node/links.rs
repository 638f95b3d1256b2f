//! Kept connections from this node to other members, to forward calls and to find out who is running.

use std::{fmt, time::Duration};

use tonic::transport::Channel;

use crate::{
    domain::{ClusterId, NodeId, limits::MESSAGE_BYTES_MAX},
    env::{
        net::{self, Channels, Dialer},
        time,
    },
    pb::{
        self, bootstrap_client::BootstrapClient, cluster_client::ClusterClient,
        forward_client::ForwardClient, journals_client::JournalsClient,
    },
    raft::{Group, PeerIdentity, replaced},
    rules::Member,
};

/// How long a node may take to answer a probe, with a new connection.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The same while a caller waits to hear who is missing.
pub(super) const PROBE_WITHIN: Duration = Duration::from_millis(500);

/// One channel per address. Cheap to clone; bounded by the number of members, for addresses come from the membership.
#[derive(Debug, Clone)]
pub(super) struct Links {
    channels: Channels,
}

/// The other members that have a state, and keep up.
#[derive(Debug, Default)]
pub(super) struct Others {
    /// Those that report no problem.
    pub(super) healthy: Vec<NodeId>,
    /// Those that wait for a refill, because a table of their state is corrupt.
    pub(super) corrupt: Vec<NodeId>,
}

impl Links {
    pub(super) fn new(dialer: Dialer) -> Self {
        Self {
            channels: Channels::new(dialer),
        }
    }

    pub(super) fn channel(&self, address: &str) -> Option<Channel> {
        // The first member of a restored backup has no address until the log entry in which it announces one.
        if address.is_empty() {
            return None;
        }
        self.channels.to(address)
            .inspect_err(|error| tracing::warn!(address, %error, "cannot connect to a member: its address is invalid"))
            .ok()
    }

    /// A client of a member's forwarding service.
    pub(super) fn forward(&self, group: &Group, node: NodeId) -> Option<ForwardClient<Channel>> {
        let address = group.peers().peer_address(node)?;
        let client = ForwardClient::new(self.channel(&address)?);
        Some(
            client
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
        )
    }

    /// A client of a member's journals.
    pub(super) fn journals(&self, group: &Group, node: NodeId) -> Option<JournalsClient<Channel>> {
        let address = group.peers().client_address(node)?;
        let client = JournalsClient::new(self.channel(&address)?);
        Some(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Asks the node at a peer address who it is.
    pub(super) async fn probe(&self, peer_address: &str) -> Result<pb::ProbeResponse, String> {
        let channel = self
            .channel(peer_address)
            .ok_or_else(|| format!("the address {peer_address:?} is not of the form HOST:PORT"))?;
        let mut client = BootstrapClient::new(channel);
        match time::timeout(ANSWER_WITHIN, client.probe(pb::ProbeRequest {})).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(net::reason(&status)),
            Err(_) => Err(format!("no answer within {ANSWER_WITHIN:?}")),
        }
    }

    /// Asks these members, other than `me`, how they are. Each comes with its client address.
    pub(super) async fn survey(&self, me: PeerIdentity, members: Vec<(NodeId, String)>) -> Others {
        let mut others = Others::default();
        for (node, address) in members.into_iter().filter(|(node, _)| *node != me.node) {
            match self.status_if_working(me.cluster, node, &address).await {
                Some(it) if it.problem.is_empty() => others.healthy.push(node),
                Some(it) if it.problem_is_corrupt_table => others.corrupt.push(node),
                _ => {}
            }
        }
        others
    }

    /// A member's status, if it answers at its client address, has a state, and keeps up.
    async fn status_if_working(
        &self,
        cluster: ClusterId,
        node: NodeId,
        address: &str,
    ) -> Option<pb::StatusResponse> {
        let mut client = ClusterClient::new(self.channel(address)?);
        let answer =
            time::timeout(ANSWER_WITHIN, client.status(pb::StatusRequest::default())).await;
        let status = answer.ok()?.ok()?.into_inner();
        let is_that_member = status.cluster_id == cluster.to_string() && status.node_id == node.0;
        (is_that_member && status.applied_index > 0 && !status.is_stalled).then_some(status)
    }

    /// A client of the bootstrap service at a peer address.
    pub(super) fn bootstrap(&self, peer_address: &str) -> Option<BootstrapClient<Channel>> {
        Some(BootstrapClient::new(self.channel(peer_address)?))
    }

    /// Finds out which members do not answer, or belong to another cluster by now.
    pub(super) async fn who_is_missing(&self, group: &Group) -> Missing {
        let me = group.peers().identity();
        let members: Vec<Member> = group
            .view()
            .read()
            .members()
            .filter(|member| member.node != me.node)
            .cloned()
            .collect();
        let probes = members.iter().map(async |member| {
            let moved = group.peers().peer_address(member.node);
            let address = moved.as_ref().unwrap_or(&member.peer_address);
            time::timeout(PROBE_WITHIN, self.probe(address)).await
        });
        let found = futures::future::join_all(probes).await;
        let mut missing = Missing {
            leader: group.status().leader,
            slow: group.slowness(),
            outcast: group.peers().outcast().or_else(|| group.isolation()),
            ..Missing::default()
        };
        let mut answering: Vec<NodeId> = group.status().voters().collect();
        let voters = answering.len();
        for (member, found) in members.iter().zip(found) {
            let before = missing.silent.len() + missing.foreign.len();
            match found {
                Ok(Ok(answer)) if answer.node_id == member.node.0 => {
                    missing.note(me, member, &answer)
                }
                Err(_) if group.has_answered(member.node, ANSWER_WITHIN) => {} // only far away
                _ => missing.silent.push(at(member)),
            }
            if missing.silent.len() + missing.foreign.len() > before {
                answering.retain(|voter| *voter != member.node);
            }
        }
        missing.has_majority = answering.len() * 2 > voters;
        missing
    }
}

fn at(member: &Member) -> String {
    format!("{} at {}", member.node, member.peer_address)
}

/// The members that a node misses, as a clause of an error message.
#[derive(Debug, Clone, Default)]
pub(super) struct Missing {
    silent: Vec<String>,
    foreign: Vec<String>,
    /// The leader, in case that nobody is missing.
    leader: Option<NodeId>,
    /// Which disks and links are slow.
    slow: Option<String>,
    /// Whether a majority of the voters answers.
    pub(super) has_majority: bool,
    /// Set when this node has no place in its cluster any more, or that was given up.
    pub(super) outcast: Option<String>,
}

impl Missing {
    /// Notes a node that answers in a member's place, if it has another cluster than `me`.
    fn note(&mut self, me: PeerIdentity, member: &Member, answer: &pb::ProbeResponse) {
        let id = |bytes: &[u8]| {
            let bytes = bytes.try_into().ok()?;
            Some(ClusterId(u128::from_be_bytes(bytes)))
        };
        let Some(cluster) = id(&answer.cluster_id).filter(|cluster| *cluster != me.cluster) else {
            return;
        };
        if id(&answer.recovered_from) == Some(me.cluster) {
            self.outcast = Some(replaced(me.node, me.cluster, cluster));
        } else {
            let foreign = format!("{} belongs to another cluster, {cluster}", at(member));
            self.foreign.push(foreign);
        }
    }
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(outcast) = &self.outcast {
            return f.write_str(outcast);
        }
        let silent = format!("not answering: {}", self.silent.join(", "));
        let silent = (!self.silent.is_empty()).then_some(&silent);
        let clauses: Vec<&str> = silent
            .into_iter()
            .chain(&self.foreign)
            .map(String::as_str)
            .collect();
        match self.leader {
            _ if !clauses.is_empty() => f.write_str(&clauses.join("; "))?,
            None => f.write_str("all members answer; an election is under way")?,
            Some(leader) => write!(f, "all members answer and {leader} leads")?,
        }
        match &self.slow {
            Some(slow) if self.has_majority => write!(f, "; {slow}"),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowness_is_to_blame_only_where_a_majority_answers() {
        let nobody = Missing::default();
        assert!(nobody.to_string().contains("an election is under way"));
        let slow = Missing {
            leader: Some(NodeId(2)),
            slow: Some("disks are slow".to_owned()),
            has_majority: true,
            ..nobody
        };
        assert_eq!(
            slow.to_string(),
            "all members answer and n2 leads; disks are slow"
        );
        let missing = Missing {
            silent: vec!["n3 at c:7421".to_owned()],
            has_majority: false,
            ..slow
        };
        assert_eq!(missing.to_string(), "not answering: n3 at c:7421");
    }
}
