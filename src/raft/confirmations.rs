//! Proves for a read that this node still leads: a majority has accepted a heartbeat that was sent after the read began.
//!
//! openraft 0.10.0-alpha.37 checks that too, but takes a late answer to entries for the answer to a newer request that ends at the same
//! entry. A deposed leader could then serve a stale read. The heartbeats are those that openraft sends for the read anyway.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use tokio::sync::watch;

use super::types::LeaderId;

/// Orders reads and heartbeats, which a clock might call simultaneous.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ticket(u64);

/// Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Confirmations {
    tickets: Arc<AtomicU64>,
    /// The newest heartbeat that each member has accepted, and as which leader this node sent it.
    accepted: watch::Sender<BTreeMap<u64, (LeaderId, Ticket)>>,
}

impl Confirmations {
    /// To be taken before a read begins or a heartbeat is sent.
    pub(super) fn ticket(&self) -> Ticket {
        Ticket(self.tickets.fetch_add(1, Ordering::SeqCst))
    }

    pub(super) fn accept(&self, member: u64, leader: LeaderId, sent: Ticket) {
        self.accepted.send_modify(|accepted| {
            let newest = accepted.entry(member).or_insert((leader, sent));
            *newest = (leader, sent).max(*newest);
        });
    }

    /// Resolves when a majority of each set of voters has followed `leader` after `read`.
    pub(super) async fn majority(&self, voters: &[BTreeSet<u64>], leader: LeaderId, read: Ticket) {
        let is_confirmed = |accepted: &BTreeMap<u64, (LeaderId, Ticket)>| {
            let follows = |member: &&u64| {
                **member == leader.node_id
                    || accepted
                        .get(member)
                        .is_some_and(|(by, sent)| *by == leader && *sent > read)
            };
            voters
                .iter()
                .all(|set| 2 * set.iter().filter(follows).count() > set.len())
        };
        self.accepted.subscribe().wait_for(is_confirmed).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_a_later_heartbeat_of_the_same_leader_counts_in_each_set_of_voters() {
        let leader = |term| LeaderId { term, node_id: 1 };
        let (confirmations, voters) = (
            Confirmations::default(),
            [[1, 2, 3].into(), [1, 3, 4].into()],
        );
        let (before, read, after) = (
            confirmations.ticket(),
            confirmations.ticket(),
            confirmations.ticket(),
        );
        for (member, term, sent, is_confirmed) in [
            (3, 5, before, false),
            (2, 5, after, false),
            (4, 4, after, false),
            (4, 5, after, true),
            (4, 5, before, true),
        ] {
            confirmations.accept(member, leader(term), sent);
            let majority = confirmations
                .majority(&voters, leader(5), read)
                .now_or_never();
            assert_eq!(majority.is_some(), is_confirmed, "{member} in term {term}");
        }
    }
}
