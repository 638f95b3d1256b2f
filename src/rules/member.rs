//! A member's identity and addresses, as the cluster's state has them.

use crate::{
    domain::{
        ids::NodeId,
        limits::ADDRESS_BYTES_MAX,
        rejected::{Rejected, what},
    },
    pb,
};

/// A member's identity and addresses. Addresses may change freely; the incarnation never does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its number.
    pub node: NodeId,
    /// Random number drawn when its data directory was made: another one under the same node number means a wiped or foreign
    /// disk.
    pub incarnation: u64,
    /// `host:port` for clients.
    pub client_address: String,
    /// `host:port` for the other members.
    pub peer_address: String,
    /// `host:port` of health, metrics and the status page.
    pub http_address: String,
}

impl Member {
    /// Refuses addresses that are too long to be real: they are kept for ever, and sent with every status.
    ///
    /// # Errors
    /// `TooLarge`.
    pub fn check(&self) -> Result<(), Rejected> {
        let addresses = [&self.client_address, &self.peer_address, &self.http_address];
        match addresses
            .iter()
            .find(|address| address.len() > ADDRESS_BYTES_MAX)
        {
            None => Ok(()),
            Some(long) => Err(Rejected::TooLarge {
                what: what::ADDRESS,
                bytes: long.len() as u64,
                bytes_max: ADDRESS_BYTES_MAX as u64,
            }),
        }
    }
}

impl From<&Member> for pb::Member {
    fn from(member: &Member) -> Self {
        Self {
            node_id: member.node.0,
            incarnation: member.incarnation,
            client_address: member.client_address.clone(),
            peer_address: member.peer_address.clone(),
            http_address: member.http_address.clone(),
        }
    }
}

impl From<Member> for pb::Member {
    fn from(member: Member) -> Self {
        (&member).into()
    }
}

impl From<pb::Member> for Member {
    fn from(member: pb::Member) -> Self {
        Self {
            node: NodeId(member.node_id),
            incarnation: member.incarnation,
            client_address: member.client_address,
            peer_address: member.peer_address,
            http_address: member.http_address,
        }
    }
}
