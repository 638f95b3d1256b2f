//! Remembers when this node last heard from its leader, and what else its [timers](super::timers) and its votes go by. Raft itself keeps
//! naming the leader until another one is elected, which without a quorum is for ever.

use std::{sync::Arc, time::Duration};

use super::types::LeaderId;
use crate::{
    domain::NodeId,
    env::{sync::Mutex, time::Instant},
    storage::wal::Wal,
};

/// After this many election timeouts of silence, the leader is reported as lost.
const ELECTION_TIMEOUTS: u32 = 2;

/// Shared between the group, its network and its service; cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct LeaderContact {
    known: Arc<Mutex<Known>>,
    election_timeout: Duration,
}

#[derive(Debug, Default)]
struct Known {
    heard_at: Option<Instant>,
    is_cut_off: bool,
    /// As which leader this node has named a successor, whom, and when.
    successor: Option<(LeaderId, NodeId, Instant)>,
    /// Has a clone for each vote that this node waits for.
    votes_awaited: Arc<()>,
    /// Why this node has last handed over.
    hands_over_because: String,
    /// The term of the last leader that has handed over to this node, and why it has.
    handed_over: Option<(u64, String)>,
    /// The term in which this node has last led.
    led_in: Option<u64>,
    accession: Option<Accession>,
}

/// This node has begun to lead, or leads again after it had no majority.
#[derive(Debug, Clone)]
pub(crate) struct Accession {
    pub(crate) at: Instant,
    /// For how long it had heard of no leader; `None`: not since its start.
    pub(crate) silence: Option<Duration>,
    /// Why the last leader has handed over, if it has.
    pub(crate) handover: Option<String>,
}

impl LeaderContact {
    pub(super) fn new(election_timeout: Duration) -> Self {
        Self {
            known: Arc::default(),
            election_timeout,
        }
    }

    /// Notes that the current leader has just sent something.
    pub(super) fn record(&self) {
        self.known.lock().heard_at = Some(Instant::now());
    }

    /// The same if this node leads, and has a majority.
    pub(super) fn record_own(&self, term: u64) {
        let (mut known, at) = (self.known.lock(), Instant::now());
        let silence = known.heard_at.replace(at).map(|it| at - it);
        let was_lost = silence > Some(self.election_timeout * ELECTION_TIMEOUTS);
        if known.led_in.replace(term) != Some(term) || was_lost {
            let handover = known.handed_over.take().filter(|it| it.0 + 1 == term);
            known.accession = Some(Accession {
                at,
                silence,
                handover: handover.map(|(_, why)| why),
            });
        }
    }

    /// Returns each accession once.
    pub(super) fn take_accession(&self) -> Option<Accession> {
        self.known.lock().accession.take()
    }

    pub(super) fn explain_handover(&self, why: &str) {
        why.clone_into(&mut self.known.lock().hands_over_because);
    }

    pub(super) fn why_handover(&self) -> String {
        self.known.lock().hands_over_because.clone()
    }

    /// Notes that the leader of a term asks this node to follow it.
    pub(super) fn note_handed_over(&self, term: u64, why: String) {
        self.known.lock().handed_over = Some((term, why));
    }

    /// When the leader was last heard from; `None` when it never was.
    pub(super) fn heard_at(&self) -> Option<Instant> {
        self.known.lock().heard_at
    }

    fn was_heard(&self, within: Duration) -> bool {
        self.heard_at().is_some_and(|at| at.elapsed() <= within)
    }

    /// Whether the leader was heard from recently enough to be reported as the leader.
    pub(super) fn is_recent(&self) -> bool {
        self.was_heard(self.election_timeout * ELECTION_TIMEOUTS)
    }

    /// Whether candidates are refused, because the leader is there. Ends well before any follower stands.
    pub(super) fn has_lease(&self) -> bool {
        self.was_heard(self.election_timeout * 3 / 5)
    }

    /// Whether this node leads and no majority answers it.
    pub(super) fn is_cut_off(&self) -> bool {
        self.known.lock().is_cut_off
    }

    pub(super) fn set_cut_off(&self, is_cut_off: bool) {
        self.known.lock().is_cut_off = is_cut_off;
    }

    /// Notes that this node, as `leader`, hands over. Doing so again wins no time.
    pub(super) fn hand_over(&self, leader: LeaderId, to: NodeId) {
        if self.successor(leader).is_none() {
            self.known.lock().successor = Some((leader, to, Instant::now()));
        }
    }

    /// To whom this node has handed over as `leader`, and when.
    pub(super) fn successor(&self, leader: LeaderId) -> Option<(NodeId, Instant)> {
        let (from, to, at) = self.known.lock().successor?;
        (from == leader).then_some((to, at))
    }

    /// Returns a guard to hold while a member that is there decides on its vote for this node.
    pub(super) fn await_vote(&self) -> Arc<()> {
        self.known.lock().votes_awaited.clone()
    }

    /// Whether an election waits for a disk: this node's, or that of a voter which it has asked. A new one would only undo it.
    pub(super) fn is_electing(&self, wal: &Wal) -> bool {
        let is_open = wal.vote().is_some_and(|vote| !vote.committed);
        is_open
            && (wal.durable_vote() != wal.vote()
                || Arc::strong_count(&self.known.lock().votes_awaited) > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_is_silent_for_two_election_timeouts_was_not_heard_lately() {
        let contact = LeaderContact::new(Duration::from_secs(1));
        assert!(!contact.is_recent());
        contact.clone().record();
        crate::env::time::sleep(Duration::from_millis(1_999)).await;
        assert!(contact.is_recent());
        crate::env::time::sleep(Duration::from_millis(2)).await;
        assert!(!contact.is_recent());
    }
}
