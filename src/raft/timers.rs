//! When a leader sends heartbeats, and when a follower stands for election.
//!
//! openraft has one set of timeouts for two questions: how soon a dead leader is replaced, and how long an answer may take, which
//! includes syncs. So its own timers are off and its deadlines are [generous](patience). Whether a member is there is decided here, by
//! [pings](super::pings), which wait for no disk. Safety depends on none of this: no read relies on a lease.

use std::{sync::Arc, time::Duration};

use openraft::{
    Instant as _, ServerState, async_runtime::WatchReceiver, errors::Fatal,
    raft::TransferLeaderRequest,
};
use tokio::sync::watch;

use super::{
    RaftHandle,
    leader_contact::LeaderContact,
    peers::PeerBook,
    pings::Pings,
    promises::Promises,
    types::{StoredMembership, TypeConfig, Vote},
};
use crate::{
    domain::NodeId,
    env::{
        rng, task,
        time::{self, Instant},
    },
    storage::wal::Wal,
};

/// How often members that do not lead ping the others.
const PING_EVERY: Duration = Duration::from_secs(1);
/// No member has this number.
const NOBODY: u64 = 0;

/// How long an answer may take that waits for a disk.
pub(super) fn patience(election_timeout: Duration) -> Duration {
    (election_timeout * 10).max(Duration::from_secs(10))
}

/// What the timers act on.
#[derive(Clone)]
pub(super) struct Timers {
    pub(super) raft: RaftHandle,
    pub(super) status_changes: watch::Receiver<()>,
    pub(super) peers: PeerBook,
    pub(super) pings: Pings,
    pub(super) contact: LeaderContact,
    pub(super) wal: Wal,
    pub(super) heartbeat: Duration,
    pub(super) election_timeout: Duration,
}

/// What the timers need of Raft's metrics.
struct Seen {
    leads: bool,
    vote: Vote,
    members: Arc<StoredMembership>,
    /// Whether a majority has acknowledged this leader within the election timeout.
    is_acknowledged: bool,
}

type Running<T = ()> = Result<T, Fatal<TypeConfig>>;

impl Timers {
    /// Runs them until Raft has stopped.
    pub(super) fn start(self, promises: Promises) {
        task::spawn(self.clone().lead());
        task::spawn(self.clone().stand(promises));
        task::spawn(self.keep_in_touch());
    }

    fn look(&self) -> Running<Seen> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.running_state.clone()?;
        let acknowledged = metrics.last_quorum_acked.as_ref();
        Ok(Seen {
            leads: metrics.state == ServerState::Leader,
            vote: metrics.vote,
            members: metrics.membership_config.clone(),
            is_acknowledged: acknowledged.is_some_and(|at| at.elapsed() < self.election_timeout),
        })
    }

    /// Pings all other members, without waiting for their answers.
    fn ping_all(&self, members: &StoredMembership, renews: bool) {
        let mut others = Vec::new();
        for (node, joined) in members.nodes() {
            let node = NodeId(*node);
            if node == self.peers.identity().node {
                continue;
            }
            others.push(node);
            let address = self.peers.peer_address(node);
            let address = address.unwrap_or_else(|| joined.peer_address.clone());
            if let Some(mut client) = self.peers.client(&address) {
                let pings = self.pings.clone();
                task::spawn(async move { pings.exchange(&mut client, node, renews).await });
            }
        }
        self.pings.keep(&others);
    }

    async fn keep_in_touch(self) -> Running {
        loop {
            let seen = self.look()?;
            if !seen.leads {
                self.ping_all(&seen.members, false);
            }
            time::sleep(PING_EVERY).await;
        }
    }

    /// Sends heartbeats while this node leads. Without a majority it only pings, so that members which only it keeps from voting can
    /// elect another.
    async fn lead(self) -> Running {
        let (metrics, mut changes) = (self.raft.server_metrics(), self.status_changes.clone());
        let mut since = Instant::now();
        loop {
            if metrics.borrow_watched().state != ServerState::Leader {
                self.contact.set_cut_off(false);
                changes.changed().await.map_err(|_| Fatal::Stopped)?;
                since = Instant::now();
                continue;
            }
            // A leader whose Raft hangs renews nothing.
            self.raft.with_raft_state(|_| ()).await?;
            let seen = self.look()?;
            let is_cut_off = since.elapsed() > self.election_timeout && !self.has_majority(&seen);
            self.contact.set_cut_off(is_cut_off);
            let renews = seen.leads && !is_cut_off && !self.has_handed_over(&seen);
            if renews {
                self.pings.set_matched();
                self.pings.note_own_commit();
                self.contact.record_own(seen.vote.leader_id.term);
                self.raft.trigger().heartbeat().await?;
            }
            self.ping_all(&seen.members, renews);
            time::sleep(self.heartbeat).await;
        }
    }

    /// How long a member may be silent. On a slow line its messages wait behind data, so it gets up to twice the election timeout.
    fn silence_max(&self, member: NodeId) -> Duration {
        let beyond = self
            .pings
            .of(member)
            .round_trip
            .saturating_sub(self.election_timeout / 8);
        self.election_timeout + (4 * beyond).min(self.election_timeout)
    }

    fn has_majority(&self, seen: &Seen) -> bool {
        let answers = |voter: &&u64| {
            let voter = NodeId(**voter);
            voter == self.peers.identity().node
                || self.pings.of(voter).has_answered(self.silence_max(voter))
        };
        let mut configs = seen.members.get_joint_config().iter();
        seen.is_acknowledged
            || configs.all(|voters| voters.iter().filter(answers).count() * 2 > voters.len())
    }

    /// Whether the successor that this leader has named has had its time: to sync the log and its vote, and to ask the others.
    fn has_handed_over(&self, seen: &Seen) -> bool {
        self.contact
            .successor(seen.vote.leader_id)
            .is_some_and(|(to, at)| {
                let to = self.pings.of(to);
                at.elapsed()
                    > ((to.sync + to.round_trip) * 4).min(patience(self.election_timeout) / 2)
            })
    }

    /// Asks whether the others would elect this node, whenever no leader is heard and no election is under way here.
    async fn stand(self, promises: Promises) -> Running {
        let timeout = self.election_timeout;
        let draw = || timeout / 5 / 256 * u32::from(rng::bytes::<1>()[0]);
        let again = || Instant::now() + timeout * 2 / 5;
        let (mut not_before, mut jitter, mut vote) = (again(), draw(), self.wal.vote());
        loop {
            let seen = self.look()?;
            let has_voted = std::mem::replace(&mut vote, self.wal.vote()) != vote;
            let is_alone = seen.members.voter_ids().eq([self.peers.identity().node.0]);
            // IMPORTANT: the lost entries may have added voters. A sole voter sends no requests
            // for votes, so nothing else would keep it from leading a second cluster.
            let must_wait = is_alone && promises.lost().is_some_and(|it| it.lacks_entries());
            let is_busy =
                seen.leads || has_voted || must_wait || self.contact.is_electing(&self.wal);
            if is_busy {
                not_before = Instant::now() + timeout;
            }
            let heard = self
                .contact
                .heard_at()
                .map(|at| at + self.silence_max(NodeId(seen.vote.leader_id.node_id)));
            let mut due = heard.unwrap_or(not_before).max(not_before) + jitter;
            // A stalled node lets the others go first. It must still stand, for its log may be the longest.
            if self.pings.lag().is_stalled {
                due += timeout;
            }
            let mut next = Instant::now() + self.heartbeat;
            if !is_busy && (is_alone || Instant::now() >= due) {
                // Handing over to nobody ends openraft's own lease, which is as generous as its deadlines.
                let lease_ends = TransferLeaderRequest::new(seen.vote, NOBODY, None);
                let _ = self.raft.handle_transfer_leader(lease_ends).await?;
                self.raft.trigger().elect(true).await?;
                (not_before, jitter) = (again(), draw());
            } else {
                next = next.min(due);
            }
            time::sleep_until(next).await;
        }
    }
}
