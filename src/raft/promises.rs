//! What members have promised each other.
//!
//! Raft takes for granted that a member's vote and log never go back. They do when a disk loses synced bytes, or when a node is
//! started on an earlier copy of its data directory. Such a node could help to elect a leader that lacks what the node itself had
//! acknowledged, and acknowledged bytes would be gone.
//!
//! So each member remembers the newest vote and log entry that every other one acknowledged, also in the file `PROMISES`, and
//! members tell each other with heartbeats and votes. A node asks before it starts. One that finds less on its disk than it has
//! promised behaves as if it still had it: it votes only for candidates who have those entries, and does not stand itself. Once a
//! leader has brought it up to date, it is a member like any other.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use openraft::{
    async_runtime::WatchReceiver,
    raft::{VoteRequest, VoteResponse},
};
use prost::Message;

use super::{
    peers::PeerBook,
    types::{
        LeaderId, LogId, TypeConfig, Vote, log_id_from_pb, log_id_from_wal, log_id_to_pb,
        log_id_to_wal, vote_from_wal,
    },
};
use crate::{
    codec::CodecError,
    domain::{NodeId, limits::MEMBERS_MAX},
    env::{
        sync::Mutex,
        task,
        time::{self, Instant},
    },
    pb,
    rules::value,
    storage::{
        StorageError, crashsafe, disk_failed,
        wal::{self, Wal},
    },
};

/// How long a node waits for the greeting of a member that is starting, before it stands for election without it.
const GREETED_WITHIN: Duration = Duration::from_secs(3);
/// How often changes are written to the file.
const SAVE_EVERY: Duration = Duration::from_secs(2);

/// What a member has acknowledged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Promise {
    /// The newest leader or candidate that it voted for or followed.
    vote: Option<LeaderId>,
    /// The last log entry on its disk, and the leader that it said so to. The newest leader counts: it may have replaced entries
    /// that an older one was told of.
    log: Option<(LeaderId, LogId)>,
}

impl Promise {
    /// A vote for `candidate`.
    pub(super) fn of_vote(candidate: LeaderId) -> Self {
        Self {
            vote: Some(candidate),
            log: None,
        }
    }

    /// The log up to `last`, acknowledged to `leader`.
    pub(super) fn of_log(leader: LeaderId, last: LogId) -> Self {
        Self {
            vote: Some(leader),
            log: Some((leader, last)),
        }
    }

    fn raise(&mut self, other: Self) {
        self.vote = self.vote.max(other.vote);
        self.log = self.log.max(other.log);
    }

    pub(super) fn to_pb(self, node_id: u64) -> pb::Promise {
        pb::Promise {
            node_id,
            vote: self.vote.map(leader_to_pb),
            log_id: self.log.map(|(_, last)| log_id_to_pb(&last)),
            leader: self.log.map(|(leader, _)| leader_to_pb(leader)),
        }
    }
}

impl From<pb::Promise> for Promise {
    fn from(promise: pb::Promise) -> Self {
        let last = promise.log_id.map(log_id_from_pb);
        Self {
            vote: promise.vote.map(leader_from_pb),
            log: promise.leader.map(leader_from_pb).zip(last),
        }
    }
}

fn leader_to_pb(leader: LeaderId) -> pb::RaftVote {
    pb::RaftVote {
        term: leader.term,
        node_id: leader.node_id,
        committed: false,
    }
}

fn leader_from_pb(vote: pb::RaftVote) -> LeaderId {
    LeaderId {
        term: vote.term,
        node_id: vote.node_id,
    }
}

const LOSS_CAUSES: &str = "it was emptied to be refilled, its disk lost synced data, or it was started on an earlier copy of its \
                           data directory";

/// What a node has acknowledged and does not have any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostPromise {
    node: NodeId,
    vote: Vote,
    acknowledged: Option<LogId>,
    last: Option<LogId>,
}

impl LostPromise {
    /// The answer to a candidate who lacks what this node acknowledged.
    pub(super) fn refusal(&self) -> VoteResponse<TypeConfig> {
        VoteResponse {
            vote: self.vote,
            vote_granted: false,
            last_log_id: self.acknowledged,
        }
    }

    /// Whether log entries are missing, not only a vote.
    pub(super) fn lacks_entries(&self) -> bool {
        self.acknowledged > self.last
    }
}

impl fmt::Display for LostPromise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let node = self.node;
        if !self.lacks_entries() {
            let term = self.vote.leader_id.term;
            return write!(
                f,
                "{node} has voted in term {term}, and that vote is not on its disk: {LOSS_CAUSES}; it votes for nobody else in that \
                 term"
            );
        }
        let (acknowledged, last) = (index(self.acknowledged), index(self.last));
        write!(
            f,
            "{node} has acknowledged the log up to entry {acknowledged}"
        )?;
        match acknowledged > last {
            true => write!(f, ", but has only the entries up to {last}")?,
            false => write!(
                f,
                " from a newer leader, but its log ends with an older leader's entries"
            )?,
        }
        write!(
            f,
            ": {LOSS_CAUSES}. It votes only for a member that has all those entries, and catches \
             up from such a leader. If it does not catch up, replace it: first `dos-cluster member \
             remove {node}`, then `dos-cluster join` with an empty data directory"
        )
    }
}

/// The promises that this node knows of. Cheap to clone.
#[derive(Debug, Clone)]
pub(super) struct Promises {
    me: NodeId,
    wal: Wal,
    path: Arc<PathBuf>,
    memory: Arc<Mutex<Memory>>,
    /// Locked while the file is written: what was noted last must be in it.
    saving: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Memory {
    others: BTreeMap<u64, Promise>,
    /// The newest leader that has replaced entries of this node's log: what was promised to older ones is void.
    replaced_by: Option<LeaderId>,
    /// What this node promised and did not have when it heard of it.
    lost: Promise,
    /// The next start empties the log. So `lost` must stay in the file, although the log has it all.
    is_log_given_up: bool,
    /// The members when it last knew them.
    members: Vec<pb::Member>,
    /// Then the file names no other member: learners cannot elect a leader to refill this node.
    is_sole_voter: bool,
    is_saved: bool,
    /// Members that were starting when this node greeted them, and until when it waits for them.
    awaited: BTreeMap<NodeId, Instant>,
}

impl Memory {
    /// Notes a vote and a log as lost.
    fn give_up(&mut self, vote: Option<wal::Vote>, last: Option<wal::LogId>) {
        let vote = vote.map(|vote| vote_from_wal(vote).leader_id);
        // IMPORTANT: this log may have a newer vote, and still lack entries that were lost before.
        let (told, lost_before) = self.lost.log.unzip();
        let last = last.map(log_id_from_wal).max(lost_before);
        self.lost.raise(Promise {
            vote,
            log: vote.max(told).zip(last),
        });
        self.is_log_given_up = true;
        self.is_saved = false;
    }

    /// Whether any other member has been heard of.
    fn knows_others(&self, me: NodeId) -> bool {
        !self.others.is_empty() || self.members.iter().any(|it| it.node_id != me.0)
    }

    /// The content of the file.
    fn encode(&self, me: NodeId) -> Vec<u8> {
        let is_kept = |node: u64| node == me.0 || !self.is_sole_voter;
        let others = self.others.iter().filter(|(node, _)| is_kept(**node));
        let members = self.members.iter().filter(|it| is_kept(it.node_id));
        let stored = pb::StoredPromises {
            promises: others.map(|(node, promise)| promise.to_pb(*node)).collect(),
            replaced_by: self.replaced_by.map(leader_to_pb),
            lost: Some(self.lost.to_pb(me.0)),
            members: members.cloned().collect(),
        };
        value::seal(&stored.encode_to_vec()).to_vec()
    }
}

impl Promises {
    /// Reads the file; begins anew if it is missing or damaged, for the others remember too.
    pub(super) fn open(path: PathBuf, me: NodeId, wal: Wal) -> Self {
        let memory = read(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read what the other members had acknowledged; they are asked instead");
            Memory::default()
        });
        Self {
            me,
            wal,
            path: Arc::new(path),
            memory: Arc::new(Mutex::new(memory)),
            saving: Arc::default(),
        }
    }

    /// Notes what another member has just acknowledged.
    pub(super) fn note(&self, node: NodeId, promise: Promise) {
        let mut memory = self.memory.lock();
        let known = memory.others.entry(node.0).or_default();
        let before = *known;
        known.raise(promise);
        let is_new = *known != before;
        memory.is_saved &= !is_new;
    }

    /// Notes that the leader has replaced entries of this node's log.
    pub(super) fn note_replaced(&self) {
        let mut memory = self.memory.lock();
        memory.replaced_by = memory.replaced_by.max(self.followed());
        memory.is_saved = false;
    }

    /// The leader that this node follows, or is.
    fn followed(&self) -> Option<LeaderId> {
        let vote = self.wal.vote().filter(|vote| vote.committed)?;
        Some(vote_from_wal(vote).leader_id)
    }

    /// Notes that a member is starting, and will say what it remembers.
    pub(super) fn await_greeting(&self, member: NodeId) {
        let until = Instant::now() + GREETED_WITHIN;
        self.memory.lock().awaited.entry(member).or_insert(until);
    }

    /// Notes that a member has said what it remembers.
    pub(super) fn was_greeted(&self, by: NodeId) {
        self.memory.lock().awaited.remove(&by);
    }

    /// Whether a member that is starting may remember more of this node than it does itself.
    pub(super) fn awaits_greetings(&self) -> bool {
        let now = Instant::now();
        self.memory
            .lock()
            .awaited
            .values()
            .any(|until| now < *until)
    }

    /// What to tell another member.
    pub(super) fn to_tell(&self) -> Vec<pb::Promise> {
        // A leader's own log is never replaced while it leads.
        let led = self.followed().filter(|leader| leader.node_id == self.me.0);
        let own = led.zip(self.wal.last_durable().map(log_id_from_wal));
        let own = own.map(|(leader, last)| Promise::of_log(leader, last).to_pb(self.me.0));
        let memory = self.memory.lock();
        let others = memory.others.iter();
        let others = others.map(|(node, promise)| promise.to_pb(*node));
        own.into_iter().chain(others).collect()
    }

    /// Takes in what another member remembers.
    pub(super) fn hear(&self, promises: Vec<pb::Promise>) {
        for promise in promises.into_iter().take(MEMBERS_MAX) {
            let node = NodeId(promise.node_id);
            if node == self.me {
                self.check_own(promise.into());
            } else {
                self.note(node, promise.into());
            }
        }
    }

    fn check_own(&self, promised: Promise) {
        let mut memory = self.memory.lock();
        // The vote is read first: a log that grows meanwhile does no harm.
        let vote = self.wal.vote().map(|vote| vote_from_wal(vote).leader_id);
        let last = self.wal.last_log_id().map(log_id_from_wal);
        if promised.vote > vote {
            memory.lost.vote = memory.lost.vote.max(promised.vote);
        }
        let binding = promised
            .log
            .filter(|(leader, _)| Some(*leader) >= memory.replaced_by);
        if binding.is_some_and(|(_, promised)| Some(promised) > last) {
            memory.lost.log = memory.lost.log.max(binding);
        }
    }

    /// Notes all that this node has promised as lost, for its disk is to be emptied. Returns its vote.
    ///
    /// # Errors
    /// When that is not durable: then the disk must not be emptied.
    pub(super) async fn lose_all(&self) -> Result<Option<wal::Vote>, StorageError> {
        let vote = self.wal.vote();
        self.memory.lock().give_up(vote, self.wal.last_log_id());
        self.write().await?;
        Ok(vote)
    }

    /// What this node has acknowledged and does not have; `None` as long as it keeps its promises.
    pub(super) fn lost(&self) -> Option<LostPromise> {
        let lost = {
            let memory = self.memory.lock();
            if memory.lost == Promise::default() {
                return None;
            }
            memory.lost
        };
        let vote = self.wal.vote().map(|vote| vote_from_wal(vote).leader_id);
        let last = self.wal.last_durable().map(log_id_from_wal);
        let acknowledged = lost.log.map(|(_, promised)| promised).max(last);
        let voted = lost.vote.max(vote);
        if voted == vote && acknowledged == last {
            let mut memory = self.memory.lock();
            if !memory.is_log_given_up {
                memory.lost = Promise::default();
                tracing::info!("{} has everything again that it had acknowledged", self.me);
            }
            return None;
        }
        Some(LostPromise {
            node: self.me,
            vote: Vote {
                leader_id: voted?,
                committed: false,
            },
            acknowledged,
            last,
        })
    }

    /// The refusal of a candidate who lacks what this node acknowledged, or who stands in an earlier term than this node voted in.
    pub(super) fn refuse(
        &self,
        request: &VoteRequest<TypeConfig>,
    ) -> Option<VoteResponse<TypeConfig>> {
        let lost = self.lost()?;
        let fits = request.last_log_id >= lost.acknowledged
            && request.vote.leader_id >= lost.vote.leader_id;
        (!fits).then(|| lost.refusal())
    }

    /// The last log index that each other member is known to have acknowledged, to any leader.
    pub(super) fn acknowledged(&self) -> BTreeMap<NodeId, Option<u64>> {
        let memory = self.memory.lock();
        let others = memory.others.iter();
        others
            .map(|(node, it)| (NodeId(*node), it.log.map(|(_, last)| last.index)))
            .collect()
    }

    fn note_voters(&self, voters: impl Iterator<Item = u64>) {
        let is_sole_voter = voters.eq([self.me.0]);
        let mut memory = self.memory.lock();
        memory.is_saved &= memory.is_sole_voter == is_sole_voter;
        memory.is_sole_voter = is_sole_voter;
    }

    /// Whether any other member has been heard of.
    pub(super) fn knows_others(&self) -> bool {
        self.memory.lock().knows_others(self.me)
    }

    /// The members when this node last knew them: one whose state was emptied finds them by that, wherever it is itself.
    pub(super) fn members(&self) -> Vec<pb::Member> {
        self.memory.lock().members.clone()
    }

    /// Forgets who is no member any more, and writes the file, if anything has changed.
    ///
    /// # Errors
    /// When the disk fails; it is tried again the next time.
    pub(super) async fn save(&self, peers: &PeerBook) -> Result<(), StorageError> {
        let members = peers.members_now();
        // A node whose state was emptied knows none, and forgets none.
        if !members.is_empty() {
            let mut memory = self.memory.lock();
            memory
                .others
                .retain(|node, _| peers.is_member(NodeId(*node)));
            if members != memory.members {
                memory.members = members;
                memory.is_saved = false;
            }
        }
        self.write().await
    }

    async fn write(&self) -> Result<(), StorageError> {
        let _one_at_a_time = self.saving.lock().await;
        let stored = {
            let mut memory = self.memory.lock();
            if std::mem::replace(&mut memory.is_saved, true) {
                return Ok(());
            }
            memory.encode(self.me)
        };
        let path = self.path.clone();
        let saved = task::blocking(move || crashsafe::replace(&path, &stored));
        saved
            .await
            .inspect_err(|_| self.memory.lock().is_saved = false)
    }

    /// The same, where a lack of room does no harm: the others remember, too.
    pub(super) async fn try_to_save(&self, peers: &PeerBook) {
        if let Err(error) = self.save(peers).await {
            if disk_failed(&error) {
                self.wal.gate().close(&error.to_string());
            }
            tracing::warn!(%error, "cannot save what the other members have acknowledged");
        }
    }
}

/// The members that a stopped node last knew; none if the file cannot be read.
pub(crate) fn remembered_members(path: &Path) -> Vec<pb::Member> {
    read(path).map(|it| it.members).unwrap_or_default()
}

/// Whether a stopped node knows of another member; false if the file cannot be read.
pub(crate) fn remembers_others(path: &Path, me: NodeId) -> bool {
    read(path).is_ok_and(|it| it.knows_others(me))
}

/// The last entry that a stopped node has noted as lost; `None` if the file cannot be read.
pub(crate) fn last_lost(path: &Path) -> Option<wal::LogId> {
    let (_, last) = read(path).ok()?.lost.log?;
    Some(log_id_to_wal(&last))
}

/// Durably notes the log of a stopped node as lost, so that the node votes as if it still had it.
pub(crate) fn give_up_log(path: &Path, me: NodeId, end: wal::LogEnd) -> Result<(), StorageError> {
    let mut memory = read(path)?;
    memory.give_up(end.vote, end.last);
    crashsafe::replace(path, &memory.encode(me))
}

fn read(path: &Path) -> Result<Memory, StorageError> {
    let Some(raw) = crashsafe::read(path)? else {
        return Ok(Memory::default());
    };
    let damaged = |error: CodecError| StorageError::damaged(path, 0, error.to_string());
    let body = value::open("promises", raw.into()).map_err(damaged)?;
    let stored = pb::StoredPromises::decode(body)
        .map_err(|error| damaged(CodecError::damaged("promises", error)))?;
    let promises = stored.promises.into_iter();
    Ok(Memory {
        others: promises
            .map(|promise| (promise.node_id, promise.into()))
            .collect(),
        replaced_by: stored.replaced_by.map(leader_from_pb),
        lost: stored.lost.map(Into::into).unwrap_or_default(),
        is_log_given_up: false,
        members: stored.members,
        is_sole_voter: false,
        is_saved: true,
        awaited: BTreeMap::new(),
    })
}

/// Keeps the file up to date until `stop` is notified.
///
/// A change of the members is saved at once. If the state turns out to be corrupt, only this file
/// tells whether another member can refill it.
pub(super) fn keep(
    promises: Promises,
    peers: PeerBook,
    raft: &super::RaftHandle,
    view: &super::StateView,
    stop: Arc<tokio::sync::Notify>,
) {
    let (mut members, metrics) = (view.watch_members(), raft.server_metrics());
    task::spawn(async move {
        let mut stopped = std::pin::pin!(stop.notified());
        loop {
            tokio::select! {
                biased;
                () = &mut stopped => return,
                () = time::sleep(SAVE_EVERY) => {}
                Ok(()) = members.changed() => {}
            }
            promises.note_voters(metrics.borrow_watched().membership_config.voter_ids());
            promises.try_to_save(&peers).await;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{WriteGate, wal::WalOptions};

    #[tokio::test]
    async fn a_sole_voter_expects_no_refill_from_a_learner() {
        let dir = tempfile::tempdir().unwrap();
        let (wal, _) = Wal::open(
            &dir.path().join("log"),
            WalOptions::default(),
            WriteGate::new(),
        )
        .unwrap();
        let open = || Promises::open(dir.path().join("PROMISES"), NodeId(1), wal.clone());
        let promises = open();
        promises.note(NodeId(2), Promise::default());
        promises.memory.lock().members = vec![pb::Member {
            node_id: 2,
            ..Default::default()
        }];

        for voters in [2, 1, 2] {
            promises.note_voters(1..=voters);
            promises.write().await.unwrap();
            assert_eq!(open().knows_others(), voters > 1);
        }
    }

    #[test]
    fn a_second_loss_keeps_the_entries_that_the_first_has_promised() {
        let mut memory = Memory::default();
        let entry = |index| wal::LogId {
            term: 1,
            node_id: 2,
            index,
        };
        for (term, index) in [(1, 10), (2, 6)] {
            let vote = wal::Vote {
                term,
                node_id: 2,
                committed: false,
            };
            memory.give_up(Some(vote), Some(entry(index)));
        }

        let (leader, last) = memory.lost.log.unwrap();
        assert_eq!((leader.term, last.index), (2, 10));
    }

    #[tokio::test]
    async fn a_later_save_keeps_what_was_given_up_for_a_refill() {
        let dir = tempfile::tempdir().unwrap();
        let open = |log: &str| {
            let opened = Wal::open(
                &dir.path().join(log),
                WalOptions::default(),
                WriteGate::new(),
            );
            Promises::open(dir.path().join("promises"), NodeId(1), opened.unwrap().0)
        };
        let promises = open("log");
        let vote = wal::Vote {
            term: 3,
            node_id: 2,
            committed: true,
        };
        promises.wal.save_vote(vote).await.unwrap();
        promises.lose_all().await.unwrap();

        assert!(promises.lost().is_none());
        promises.memory.lock().is_saved = false;
        promises.write().await.unwrap();
        assert!(open("emptied").lost().is_some());
    }
}
