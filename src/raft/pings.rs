//! What members learn of each other without waiting for a disk: who is there, how slow its disk and the way to it are, what its
//! [clock](super::clocks) shows, and whether it has the same [history](super::history).
//!
//! A ping precedes Raft's messages, and none are sent to a member with another history. So two histories never mix: each keeps its
//! data, the one with a majority serves, and the operator decides which one stays.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard, OnceLock},
    time::Duration,
};

use tokio::sync::watch;
use tonic::{Request, Status, metadata::MetadataMap, transport::Channel};

use super::{
    clocks::Clocks,
    history::History,
    lag::{self, Lag, LagMeter},
    peers::PeerBook,
    state_machine::StateView,
    status::millis,
    types::{
        LeaderId, LogId, log_id_from_pb, log_id_from_wal, log_id_to_pb, vote_from_pb,
        vote_from_wal, vote_to_pb,
    },
};
use crate::{
    domain::{NodeId, limits::MEMBERS_MAX},
    env::{
        net::Traffic,
        sync::Mutex,
        time::{self, Instant},
    },
    pb::{self, raft_client::RaftClient},
    storage::wal::{self, Wal},
};

/// How long a ping may take, also if it needs a new connection.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// A sync or a round trip that takes longer is reported as a cause of slowness.
const SLOW: Duration = Duration::from_millis(100);
const LEADER_STAYS_MS: &str = "dos-leader-stays-ms";
const STALLED: &str = "dos-stalled";
const STATE_WRITE_MS: &str = "dos-state-write-ms";

/// What is known of another member.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Pinged {
    /// When it last answered this node.
    pub(super) answered_at: Option<Instant>,
    /// The shorter of the last two round trips: one may have included connecting.
    pub(super) round_trip: Duration,
    last_round_trip: Option<Duration>,
    /// How long a sync of its log takes.
    pub(super) sync: Duration,
    /// How long a write to its state takes; zero if it is of a release that cannot tell.
    state_write: Duration,
    /// Whether it says that it [is stalled](Lag::is_stalled).
    pub(super) is_stalled: bool,
    /// Whether it says that it leads.
    pub(super) leads: bool,
    /// Until when it wants the leader to stay; `None` if it is of a release that cannot tell.
    pub(super) leader_stays_until: Option<Instant>,
    /// The end of its log.
    pub(super) last: Option<LogId>,
    /// Its last applied entry.
    applied: Option<LogId>,
    /// Where its history differs, as this node has found, and as it says itself.
    fork_found: Option<u64>,
    fork_told: Option<u64>,
}

impl Pinged {
    /// Where its history differs from this node's.
    pub(super) fn fork(&self) -> Option<u64> {
        self.fork_found.or(self.fork_told)
    }

    pub(super) fn has_answered(&self, within: Duration) -> bool {
        self.answered_at.is_some_and(|at| at.elapsed() < within)
    }
}

/// Sends and answers pings, and remembers what they said. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Pings(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    peers: PeerBook,
    view: StateView,
    wal: Wal,
    /// The vote and the end of the log that this process found on the disk.
    first_vote: Option<wal::Vote>,
    first_end: u64,
    /// The history of that log, with what was not applied yet.
    first_history: OnceLock<History>,
    /// Whether all of that log was matched against a leader's.
    is_matched: watch::Sender<bool>,
    others: Mutex<BTreeMap<NodeId, Pinged>>,
    clocks: Mutex<Clocks>,
    lag: Mutex<LagMeter>,
    leader_stays_until: Mutex<Instant>,
    /// That of the last replication to each member.
    traffic: Mutex<BTreeMap<NodeId, Traffic>>,
}

fn end_of(wal: &Wal, view: &StateView) -> u64 {
    let last = wal.last_log_id().map_or(0, |id| id.index);
    last.max(view.applied_index())
}

fn duration_in(metadata: &MetadataMap, key: &'static str) -> Option<Duration> {
    let ms = metadata.get(key)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_millis(ms))
}

impl Pings {
    pub(super) fn new(peers: PeerBook, view: StateView, wal: Wal) -> Self {
        let first_end = end_of(&wal, &view);
        Self(Arc::new(Shared {
            first_vote: wal.vote(),
            first_end,
            first_history: OnceLock::new(),
            is_matched: watch::Sender::new(first_end == 0),
            others: Mutex::default(),
            leader_stays_until: Mutex::new(Instant::now()),
            traffic: Mutex::default(),
            lag: Mutex::default(),
            clocks: Mutex::new(Clocks::new(time::unix_millis())),
            peers,
            view,
            wal,
        }))
    }

    /// To be called before the first ping, once Raft has applied what it knows to be committed.
    pub(super) async fn read_log(&self) -> std::io::Result<()> {
        let (applied, _) = self.0.view.history();
        let _ = self
            .0
            .first_history
            .set(applied.with_rest_of(&self.0.wal).await?); // the only call
        Ok(())
    }

    pub(super) fn clocks(&self) -> MutexGuard<'_, Clocks> {
        self.0.clocks.lock()
    }

    /// Until when this node wants the leader to stay.
    pub(super) fn leader_stays_until(&self) -> MutexGuard<'_, Instant> {
        self.0.leader_stays_until.lock()
    }

    /// How far this node is behind what is committed.
    pub(super) fn lag(&self) -> Lag {
        let synced = self.0.wal.last_durable().map_or(0, |id| id.index);
        let (reached, limit) = (synced.min(self.0.view.stored_index()), self.lag_limit());
        self.0.lag.lock().measure(reached, limit)
    }

    /// The lag from which this node is stalled. It is longer where no other disk is fast either.
    pub(super) fn lag_limit(&self) -> Duration {
        let fastest = {
            let others = self.0.others.lock();
            let answering = others.values().filter(|it| it.has_answered(ANSWER_WITHIN));
            answering.map(|it| it.sync.max(it.state_write)).min()
        };
        let own = || self.0.wal.sync_time().max(self.0.view.write_time());
        lag::limit(fastest.unwrap_or_else(own))
    }

    /// Notes what this node has committed; for a leader.
    pub(super) fn note_own_commit(&self) {
        let committed = self.0.wal.committed().map_or(0, |id| id.index);
        let end = end_of(&self.0.wal, &self.0.view);
        self.0.lag.lock().lead(committed, end);
    }

    fn me(&self) -> NodeId {
        self.0.peers.identity().node
    }

    /// What is known of another member.
    pub(super) fn of(&self, node: NodeId) -> Pinged {
        self.0.others.lock().get(&node).copied().unwrap_or_default()
    }

    fn update(&self, node: NodeId, change: impl FnOnce(&mut Pinged)) {
        let mut others = self.0.others.lock();
        if others.len() < MEMBERS_MAX * 2 || others.contains_key(&node) {
            change(others.entry(node).or_default());
        }
    }

    /// Forgets all but these other members.
    pub(super) fn keep(&self, members: &[NodeId]) {
        self.0
            .others
            .lock()
            .retain(|node, _| members.contains(node));
        self.0
            .traffic
            .lock()
            .retain(|node, _| members.contains(node));
        self.clocks()
            .tick(time::unix_millis(), members.iter().copied());
    }

    /// Notes that a member has answered some message.
    pub(super) fn answered(&self, node: NodeId) {
        self.update(node, |known| known.answered_at = Some(Instant::now()));
    }

    /// This node as a leader, if this process was elected and knows of no newer vote.
    fn elected(&self) -> Option<LeaderId> {
        let vote = self
            .0
            .wal
            .vote()
            .filter(|vote| Some(*vote) != self.0.first_vote)?;
        (vote.committed && vote.node_id == self.me().0).then(|| vote_from_wal(vote).leader_id)
    }

    /// What this node says to another; with `renews`, a leader keeps it from standing for election.
    pub(super) fn message(&self, to: NodeId, renews: bool) -> pb::Ping {
        let (history, state_hash) = self.0.view.history();
        pb::Ping {
            header: Some(self.0.peers.header(to)),
            // IMPORTANT: read after the history, so that it is no older than the leader that committed its end.
            vote: self
                .0
                .wal
                .vote()
                .map(|vote| vote_to_pb(&vote_from_wal(vote))),
            leads: self.elected().is_some(),
            renews,
            history: Some(history.0),
            state_hash,
            last_log_id: self
                .0
                .wal
                .last_log_id()
                .map(|id| log_id_to_pb(&log_id_from_wal(id))),
            fork_index: self.of(to).fork_found,
            unix_ms: time::unix_millis(),
            sync_ms: millis(self.0.wal.sync_time()),
        }
    }

    /// Goes with each [`Self::message`]. Servers of 0.7.0 read these values from the metadata.
    pub(super) fn metadata(&self) -> MetadataMap {
        let stay = self.leader_stays_until().duration_since(Instant::now());
        let mut metadata = MetadataMap::new();
        metadata.insert(LEADER_STAYS_MS, millis(stay).into());
        metadata.insert(STATE_WRITE_MS, millis(self.0.view.write_time()).into());
        if self.lag().is_stalled {
            metadata.insert(STALLED, 1.into());
        }
        metadata
    }

    /// Takes in what a member said. Returns whether it is this node's leader, or a newer one.
    pub(super) fn hear(&self, from: NodeId, ping: pb::Ping, metadata: &MetadataMap) -> bool {
        let theirs = History::from_pb(ping.history.unwrap_or_default());
        let vote = vote_from_pb(ping.vote).ok().map(|vote| vote.leader_id);
        let (own, own_hash) = self.0.view.history();
        let last = ping.last_log_id.map(log_id_from_pb);
        let from_me = last.filter(|last| Some(last.leader_id) == self.elected());
        let found = own
            .fork(&theirs)
            .or_else(|| self.0.first_history.get()?.fork_within_term(&theirs))
            .or_else(|| self.lacks(theirs.last()?, vote?))
            .or_else(|| self.lacks(from_me?, vote?));
        self.update(from, |known| {
            // The evidence may be purged or forgotten; the finding holds as long as the member has what it had.
            let earlier = known.fork_found.filter(|_| known.applied == theirs.last());
            known.fork_found = earlier.or(found);
            known.leads = ping.leads;
            known.is_stalled = metadata.contains_key(STALLED);
            known.state_write = duration_in(metadata, STATE_WRITE_MS).unwrap_or_default();
            known.last = last;
            // A member that was restarted has forgotten its wish, which still holds.
            let told = duration_in(metadata, LEADER_STAYS_MS).map(time::deadline);
            known.leader_stays_until = told.and(told.max(known.leader_stays_until));
            known.fork_told = ping.fork_index;
            known.applied = theirs.last();
            known.sync = Duration::from_millis(ping.sync_ms).min(time::LONGEST_WAIT);
        });
        let own_vote = self.0.wal.vote().map(|vote| vote_from_wal(vote).leader_id);
        if !ping.leads {
            return false;
        }
        if self.of(from).fork().is_some() {
            if ping.renews {
                self.0.is_matched.send_replace(false);
            }
            return false;
        }
        let compared = own.last().min(theirs.last()).map_or(0, |id| id.index);
        let inherited = self.0.first_end.min(end_of(&self.0.wal, &self.0.view));
        let states_differ = own.last() == theirs.last() && own_hash != ping.state_hash;
        if vote < own_vote {
            return false;
        }

        let committed = theirs.last().map_or(0, |id| id.index);
        let end = last.map_or(0, |id| id.index).max(committed);
        self.0.lag.lock().hear(committed, end);
        if compared >= inherited && !states_differ {
            self.set_matched();
        }
        true
    }

    /// Where this node's log lacks an entry that a member with `vote` has applied, or has from this leader. A leader has all that was
    /// committed up to its own term, and all that it has sent.
    fn lacks(&self, entry: LogId, vote: LeaderId) -> Option<u64> {
        let leader = self
            .elected()
            .filter(|leader| *leader >= vote.max(entry.leader_id))?;
        let end = self.0.wal.last_log_id()?.index;
        let own = self.0.wal.log_id(entry.index).map(log_id_from_wal);
        let lacks = entry.index > end || own.is_some_and(|own| own != entry);
        (lacks && self.elected() == Some(leader)).then_some(entry.index.min(end + 1))
    }

    /// Pings a member.
    ///
    /// # Errors
    /// When it does not answer, refuses, or has another history.
    pub(super) async fn exchange(
        &self,
        client: &mut RaftClient<Channel>,
        to: NodeId,
        renews: bool,
    ) -> Result<(), Status> {
        let sent_at = Instant::now();
        let mut ping = Request::new(self.message(to, renews));
        *ping.metadata_mut() = self.metadata();
        let answer = time::timeout(ANSWER_WITHIN, client.ping(ping)).await;
        let took = sent_at.elapsed();
        // Whoever is at that address answers.
        let from = match answer {
            Ok(Ok(answer)) if took <= ANSWER_WITHIN => {
                let (metadata, answer, _) = answer.into_parts();
                let from = self.0.peers.check(answer.header.as_ref())?;
                self.clocks().read(from, answer.unix_ms);
                self.hear(from, answer, &metadata);
                from
            }
            Ok(Err(status)) => return Err(status),
            _ => {
                return Err(Status::unavailable(format!(
                    "{to} did not answer within {ANSWER_WITHIN:?}"
                )));
            }
        };
        if self.of(from).fork().is_some() {
            return Err(Status::failed_precondition(format!(
                "the Raft log of {from} has diverged from this node's"
            )));
        }
        self.update(from, |known| {
            known.round_trip = known
                .last_round_trip
                .replace(took)
                .unwrap_or(took)
                .min(took);
            known.answered_at = Some(Instant::now());
        });
        Ok(())
    }

    /// Notes that this node's history is the leader's.
    pub(super) fn set_matched(&self) {
        self.0
            .is_matched
            .send_if_modified(|is| !std::mem::replace(is, true));
    }

    /// Follows whether this node's history is known to be the leader's.
    pub(super) fn watch_matched(&self) -> watch::Receiver<bool> {
        self.0.is_matched.subscribe()
    }

    pub(super) fn note_replication(&self, to: NodeId, traffic: Traffic) {
        self.0.traffic.lock().insert(to, traffic);
    }

    pub(super) fn slowly_sent_bytes(&self) -> u64 {
        self.0.traffic.lock().values().map(Traffic::trickled).sum()
    }

    /// Which disks and links are slow, as far as their members answer.
    pub(super) fn slowness(&self) -> Vec<String> {
        let mut members = self.0.others.lock().clone();
        members.retain(|_, known| known.has_answered(ANSWER_WITHIN));
        members.entry(self.me()).or_default().sync = self.0.wal.sync_time();
        let slow = |way: &str, time: fn(&Pinged) -> Duration| {
            let slow = members.iter().filter(|(_, known)| time(known) >= SLOW);
            let slow = slow.map(|(node, known)| format!("{} ms {way} {node}", millis(time(known))));
            Some(slow.collect::<Vec<_>>().join(", ")).filter(|slow| !slow.is_empty())
        };
        let disks = slow("on", |known| known.sync);
        let disks = disks.map(|slow| format!("disks are slow: a sync takes {slow}"));
        let links = slow("to", |known| known.round_trip);
        let links = links.map(|slow| format!("the network is slow: a round trip takes {slow}"));
        disks.into_iter().chain(links).collect()
    }
}
