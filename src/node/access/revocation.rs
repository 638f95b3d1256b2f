//! The certificates that members use. A revocation cannot be undone, so one that would end the cluster is refused.

use std::time::Duration;

use futures::future::join_all;

use crate::{
    domain::NodeId,
    env::{net::Dialer, time},
    node::{context::NodeContext, status::NodeError},
};

const ASK_WITHIN: Duration = Duration::from_millis(800);

/// The serial number of a member's certificate; if it does not answer, the one that it last showed.
pub(in crate::node) async fn serial_of(context: &NodeContext, node: NodeId) -> Option<String> {
    let (credentials, active) = (
        context.security.credentials.as_ref()?,
        context.active().ok()?,
    );
    if node == active.identity.node {
        return Some(credentials.in_use().serial);
    }
    // A new handshake, for open connections may be older than a renewal.
    let address = active.router.group().peers().peer_address(node)?;
    let dialer = Dialer::from(Some(credentials.clone()));
    let _ = time::timeout(ASK_WITHIN, dialer.connect(&address, ASK_WITHIN)).await;
    credentials.serial_at(&address)
}

/// Refuses to revoke a voter's certificate unless a majority answers that has other ones.
pub(in crate::node) async fn check_revocation(
    context: &NodeContext,
    serial: &str,
) -> Result<(), NodeError> {
    let active = context.active()?;
    let group = active.router.group();
    let voters: Vec<_> = group.status().voters().collect();
    let serials = join_all(voters.iter().map(|voter| serial_of(context, *voter))).await;
    let answers =
        |voter| voter == active.identity.node || group.has_answered(voter, Duration::from_secs(3));
    let (mut users, mut others) = (Vec::new(), 0);
    for (voter, used) in voters.iter().zip(serials) {
        match used {
            Some(used) if used == serial => users.push(voter.to_string()),
            Some(_) if answers(*voter) => others += 1,
            _ => {}
        }
    }
    if users.is_empty() || others * 2 > voters.len() {
        return Ok(());
    }
    Err(NodeError::Refused(format!(
        "the certificate is in use by {}, so revoking it would leave the cluster with no \
         majority: first give each of those servers a new certificate",
        users.join(", ")
    )))
}
