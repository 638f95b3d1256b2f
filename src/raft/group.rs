//! One replicated group: start it, propose to it, read from it, change its members, stop it.

use std::{
    collections::BTreeMap,
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use openraft::{
    ChangeMembers, Config, ReadPolicy, ServerState, SnapshotPolicy,
    async_runtime::WatchReceiver,
    errors::{ChangeMembershipError, ClientWriteError, LinearizableReadError, RaftError},
    impls::ProgressResponder,
    metrics::RaftMetrics,
    raft::ClientWriteResponse,
};
use tokio::sync::{Notify, watch};

use super::{
    RaftHandle, RaftService,
    clocks::SKEW_MS_MAX,
    compaction::{self, Compaction},
    fast_election::FastElection,
    greetings,
    leader_contact::LeaderContact,
    log_store::LogStore,
    network::Network,
    peers::{PeerBook, PeerIdentity},
    pings::Pings,
    promises::{self, LostPromise, Promises},
    receive_snapshot::SnapshotReceiver,
    snapshot::SnapshotDir,
    state_check::StateVerdict,
    state_machine::{StateMachine, StateView},
    status::{GroupStatus, Role, millis, status_of},
    status_changes,
    timers::{Timers, patience},
    types::{Answer, Peer, Proposal, TypeConfig},
};
use crate::{
    domain::{ClusterVersion, NodeId, Rejected, limits::COMMAND_BYTES_MAX},
    env::{net::Dialer, task, time},
    rules::{Command, Member, Outcome, encode_command},
    storage::{
        StorageError,
        state::StateStore,
        wal::{Vote, Wal},
    },
};

/// How long a command waits for a log whose disk is behind.
const ROOM_WITHIN: Duration = Duration::from_secs(2);

/// Settings of a group, and its identity; the stores come separately.
#[derive(Debug, Clone)]
pub struct GroupOptions {
    /// This node's identity.
    pub identity: PeerIdentity,
    /// The node's `snapshots/` directory.
    pub snapshots_dir: std::path::PathBuf,
    /// The node's `PROMISES` file.
    pub promises_path: std::path::PathBuf,
    /// How often a leader sends a heartbeat.
    pub heartbeat: Duration,
    /// A follower that hears nothing for this long, plus a random time of up to a fifth more, asks for votes.
    pub election_timeout: Duration,
    /// How much log is written between two snapshots at most.
    pub snapshot_log_bytes: u64,
    /// How many entries are written between two snapshots, at most.
    pub snapshot_log_entries: u64,
}

/// Why a group did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A record or the newest snapshot cannot be read.
    #[error("cannot read the state of this node: {0}")]
    State(#[from] std::io::Error),
    /// openraft refuses the log and state as they are.
    #[error("cannot start Raft from the stored log and state: {0}")]
    Raft(String),
    /// The timeouts do not fit together.
    #[error("the Raft timeout settings are inconsistent: {0}")]
    Config(String),
}

/// Why a proposed command, or a read, was not decided here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead; nothing has happened.
    #[error("this node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// The leader changed while the command was on its way: it may still be committed.
    #[error("the leader changed during the request; the request may have taken effect")]
    Lost,
    /// No majority answers.
    #[error("no majority of the voters answers")]
    NoQuorum,
    /// The disks are full, and the command would take room; nothing has happened.
    #[error("{0}")]
    DiskFull(Arc<str>),
    /// The disk under this node's log cannot keep up; nothing has happened.
    #[error("the disk that stores this node's Raft log is not responding")]
    Stalled,
    /// The command is longer than a log entry may be; nothing has happened.
    #[error("the request has {bytes} bytes, but the limit is {COMMAND_BYTES_MAX} bytes")]
    TooLarge {
        /// The encoded length.
        bytes: usize,
    },
    /// Raft has stopped on this node.
    #[error("Raft has stopped on this node: {0}")]
    Stopped(String),
    /// The membership change makes no sense; nothing has happened.
    #[error("{0}")]
    Refused(String),
    /// Raft refused a membership change, or part of it.
    #[error("the membership was not changed: {0}")]
    Membership(String),
    /// The membership change names a node that is not a member; nothing has happened.
    #[error("{0} is not a member")]
    UnknownMember(NodeId),
}

/// A command that was decided.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed {
    /// The answer, or why it was refused.
    pub answer: Result<Outcome, Rejected>,
    /// The command's log index: any member that has applied this index shows the effect.
    pub log_index: u64,
}

/// How long a failure of Raft may go unnoticed.
const FAILED_WITHIN: Duration = Duration::from_millis(100);

/// One replicated group of this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Group {
    pub(super) raft: RaftHandle,
    status_changes: watch::Receiver<()>,
    view: StateView,
    wal: Wal,
    peers: PeerBook,
    promises: Promises,
    pub(super) pings: Pings,
    receiver: SnapshotReceiver,
    leader_contact: LeaderContact,

    election_timeout: Duration,
    fast_election: FastElection,
    stop: Arc<Notify>,
    reclaims: Arc<AtomicBool>,
}

pub(super) fn config(options: &GroupOptions) -> Result<Config, StartError> {
    let patience = millis(patience(options.election_timeout));
    let config = Config {
        cluster_name: options.identity.cluster.to_string(),
        // timers.rs decides. What is left are deadlines: of a heartbeat, of a vote, and of a leader that nobody acknowledges.
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: patience,
        election_timeout_min: patience * 3 / 2,
        election_timeout_max: patience * 3,
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::Never, // compaction.rs decides
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        api_channel_size: Some(4096),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // A member that lost some of its log gets it again; see promises.rs for its vote.
        allow_log_reversion: Some(true),
        backoff: Some("20ms 40ms 80ms 160ms 320ms ...500ms".to_owned()),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|e| StartError::Config(e.to_string()))
}

impl Group {
    #[cfg(test)]
    pub(crate) async fn start(
        options: GroupOptions,
        wal: Wal,
        store: Arc<dyn StateStore>,
    ) -> Result<Self, StartError> {
        Self::start_with(Dialer::default(), options, wal, store).await
    }

    /// Recovers the group from its stores and starts it. A group that was never formed waits for [`form`](Self::form) or for
    /// a leader that has added it. Fails when the stores cannot be read, or do not fit together.
    pub(crate) async fn start_with(
        dialer: Dialer,
        options: GroupOptions,
        wal: Wal,
        store: Arc<dyn StateStore>,
    ) -> Result<Self, StartError> {
        let (snapshots, newest) = SnapshotDir::open(&options.snapshots_dir)?;
        let receiver = SnapshotReceiver::new(snapshots.clone(), store.clone());
        let (state_machine, view) = StateMachine::open(store, snapshots.clone(), newest, &wal)?;
        let snapshot = state_machine.cover_purge().await?;
        let (transfers, builder) = (state_machine.transfers(), state_machine.builder());
        let peers = PeerBook::new(options.identity, view.clone()).with_dialer(dialer);
        let promises = Promises::open(
            options.promises_path.clone(),
            options.identity.node,
            wal.clone(),
        );
        let pings = Pings::new(peers.clone(), view.clone(), wal.clone());
        let leader_contact = LeaderContact::new(options.election_timeout);

        let network = Network {
            peers: peers.clone(),
            promises: promises.clone(),
            transfers: transfers.clone(),
            wal: wal.clone(),
            pings: pings.clone(),
            contact: leader_contact.clone(),
        };
        let raft = RaftHandle::new(
            options.identity.node.0,
            Arc::new(config(&options)?),
            network,
            LogStore::new(wal.clone(), promises.clone(), view.watch_applied()),
            state_machine,
        )
        .await
        .map_err(|e| StartError::Raft(e.to_string()))?;
        pings.read_log().await?;
        // IMPORTANT: before the timers and the service, and with them the first vote.
        greetings::greet_first(&peers, &promises, &pings, &wal).await?;
        if let Some(lost) = promises.lost() {
            tracing::warn!("{lost}");
        }
        let stop = Arc::new(Notify::new());
        let reclaims = Arc::<AtomicBool>::default();
        let compaction = Compaction {
            reclaims: reclaims.clone(),
            promises: promises.clone(),
            disks: peers.disks().clone(),
            raft: raft.clone(),
            wal: wal.clone(),
            snapshots,
            transfers,
            receiver: receiver.clone(),
            builder,
        };
        let from = compaction::Start {
            snapshot,
            log_bytes: options.snapshot_log_bytes,
            log_entries: options.snapshot_log_entries,
        };
        compaction.start(from, stop.clone());
        let timers = Timers {
            status_changes: status_changes::start(&raft),
            raft,
            peers,
            pings,
            contact: leader_contact,
            wal,
            heartbeat: options.heartbeat,
            election_timeout: options.election_timeout,
        };
        Ok(Self::run(timers, view, promises, receiver, stop, reclaims))
    }

    /// Starts the tasks that keep the members in touch.
    fn run(
        timers: Timers,
        view: StateView,
        promises: Promises,
        receiver: SnapshotReceiver,
        stop: Arc<Notify>,
        reclaims: Arc<AtomicBool>,
    ) -> Self {
        promises::keep(
            promises.clone(),
            timers.peers.clone(),
            &timers.raft,
            &view,
            stop.clone(),
        );
        let metrics = timers.raft.metrics();
        let leads = move || metrics.borrow_watched().state == ServerState::Leader;
        greetings::keep_in_touch(
            timers.peers.clone(),
            promises.clone(),
            timers.pings.clone(),
            timers.contact.clone(),
            leads,
            stop.clone(),
        );
        timers.clone().start(promises.clone());
        Self {
            fast_election: FastElection::start(timers.clone()),
            raft: timers.raft,
            status_changes: timers.status_changes,
            view,
            wal: timers.wal,
            peers: timers.peers,
            promises,
            pings: timers.pings,
            receiver,
            leader_contact: timers.contact,
            election_timeout: timers.election_timeout,
            stop,
            reclaims,
        }
    }

    /// The service that answers Raft's messages, for the peer port.
    #[must_use]
    pub fn service(&self) -> RaftService {
        RaftService {
            raft: self.raft.clone(),
            peers: self.peers.clone(),
            promises: self.promises.clone(),
            pings: self.pings.clone(),
            receiver: self.receiver.clone(),
            wal: self.wal.clone(),
            leader_contact: self.leader_contact.clone(),
            fast_election: self.fast_election.clone(),
        }
    }

    /// Tells the other members directly where this node is: the log may need them to find each other first.
    pub fn tell_own_addresses(&self, me: Member) {
        self.peers.set_own_addresses(me);
        let this = self.clone();
        task::spawn(
            async move { greetings::greet_all(&this.peers, &this.promises, &this.pings).await },
        );
    }

    /// The members as this node knows them.
    #[must_use]
    pub fn peers(&self) -> &PeerBook {
        &self.peers
    }

    /// The applied state.
    #[must_use]
    pub fn view(&self) -> &StateView {
        &self.view
    }

    /// The log on disk.
    #[must_use]
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Forms a new group of `members`, this node among them.
    ///
    /// # Errors
    /// `Membership` when Raft refuses, or the group is already formed.
    pub async fn form(&self, members: Vec<Member>) -> Result<(), ProposeError> {
        let peers: BTreeMap<u64, Peer> = members
            .into_iter()
            .map(|member| (member.node.0, member.into()))
            .collect();
        match self.raft.initialize(peers).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(error)) => Err(ProposeError::Membership(error.to_string())),
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped(fatal.to_string())),
        }
    }

    /// Hands a command to Raft, in call order, and returns once it is queued. The returned future waits for the decision: when it
    /// resolves, the command is durable on a majority and applied here.
    ///
    /// # Errors
    /// [`ProposeError::TooLarge`], [`ProposeError::Stalled`], [`ProposeError::DiskFull`] and [`ProposeError::Stopped`] come from the
    /// call itself; the others from the future. `NotLeader` and `Stopped` may come from either.
    /// `TooLarge`, `Stalled`, `DiskFull` and `NotLeader` have no effect, the others may have.
    pub async fn submit(
        &self,
        mut command: Command,
    ) -> Result<impl Future<Output = Result<Proposed, ProposeError>> + Send + use<>, ProposeError>
    {
        // IMPORTANT: a member that does not know a command stops at it.
        if command.since() > ClusterVersion::FIRST {
            check_known(command.since(), self.view.read().version())?;
        }
        if let Command::Append(batch) = &command
            && let Some(why) = self.peers.disks().takes_no_appends()
            && !(self.peers.disks().takes_removals() && self.view.read().are_for_volumes(batch))
        {
            return Err(ProposeError::DiskFull(why));
        }
        if self.leader_contact.is_cut_off() {
            return Err(ProposeError::NotLeader { leader: None });
        }
        if let Some(date) = command.date_mut() {
            let agreed = self.pings.clocks().at_most(time::unix_millis());
            // IMPORTANT: an append that is dated too early would be restored for a time before it was made.
            if *date < agreed || *date - agreed >= SKEW_MS_MAX {
                *date = agreed;
            }
        }
        let proposal = Proposal(encode_command(command).into());
        // IMPORTANT: a log entry that the log refuses stops Raft on this node, and on the next leader when it is tried again.
        if proposal.0.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge {
                bytes: proposal.0.len(),
            });
        }
        // Back-pressure: a majority commits without this disk, so nothing else would bound what waits for it.
        if time::timeout(ROOM_WITHIN, self.wal.room()).await.is_err() {
            return Err(ProposeError::Stalled);
        }
        let (responder, decided) = ProgressResponder::complete_only();
        let queued = self.raft.client_write_ff(proposal, Some(responder)).await;
        queued.map_err(|fatal| ProposeError::Stopped(fatal.to_string()))?;
        Ok(async move {
            // Raft drops the responder only when it stops.
            let result = decided
                .await
                .map_err(|_| ProposeError::Stopped("a request was left unanswered".to_owned()))?;
            result.map_err(write_error).and_then(proposed)
        })
    }

    /// Proposes a command and waits for the decision: durable on a majority and applied here.
    ///
    /// # Errors
    /// As for [`submit`](Self::submit).
    pub async fn propose(&self, command: Command) -> Result<Proposed, ProposeError> {
        self.submit(command).await?.await
    }

    /// Returns the log index that a read must wait for to see everything acknowledged before now. Asks a majority whether this
    /// node still leads.
    ///
    /// # Errors
    /// `NotLeader`, `NoQuorum` or `Stopped`.
    pub async fn read_index(&self) -> Result<u64, ProposeError> {
        if self.leader_contact.is_cut_off() {
            return Err(ProposeError::NoQuorum);
        }
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _)) => Ok(read.index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader {
                    leader: forward.leader_id.map(NodeId),
                })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                Err(ProposeError::NoQuorum)
            }
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped(fatal.to_string())),
        }
    }

    /// Waits until this node has applied `index`; false when it has not within `timeout`.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> bool {
        let mut applied = self.view.watch_applied();
        matches!(
            time::timeout(timeout, applied.wait_for(|applied| *applied >= index)).await,
            Ok(Ok(_))
        )
    }

    /// The group's status, as this node sees it.
    #[must_use]
    pub fn status(&self) -> GroupStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let status = status_of(&metrics, &self.pings);
        let leader = status
            .leader
            .filter(|_| status.role == Role::Leader || self.leader_contact.is_recent());
        GroupStatus {
            leader,
            lost: self.promises.lost().filter(LostPromise::lacks_entries),
            ..status
        }
    }

    /// Compares the members' states, as far as they have been heard of; for the leader.
    #[must_use]
    pub fn compare_states(&self) -> StateVerdict {
        let voters: Vec<NodeId> = self.status().voters().collect();
        let me = self.peers.identity().node;
        self.view.check().compare(me, &voters)
    }

    /// What to do if this node leads and finds that the members' states differ so that no majority agrees.
    #[must_use]
    pub fn split(&self) -> Option<String> {
        let leads = self.status().role == Role::Leader;
        let log_index = self.view.check().split_at().filter(|_| leads)?;
        Some(format!(
            "the members' states differ from log index {log_index} or earlier on, and no majority \
             agrees: nobody is refilled. First compare their journals by running `dos-cluster \
             journal read --stale` against each member. Then remove the members that are wrong, \
             and join them again with empty data directories"
        ))
    }

    /// The log index at which this node's state differs from that of a majority, as its leader says.
    #[must_use]
    pub fn told_to_differ(&self) -> Option<u64> {
        self.view.check().told_to_differ()
    }

    /// To be called before this node's log and state are thrown away, to get them anew from the others: notes durably what this node
    /// has promised, so that it votes as if it still had it. Returns its vote, which the new log must begin with.
    ///
    /// # Errors
    /// When that cannot be noted: then they must stay.
    pub async fn prepare_refill(&self) -> Result<Option<Vote>, StorageError> {
        self.promises.lose_all().await
    }

    /// What this node does, or needs, to get the snapshot without which it cannot follow; `None` if it needs none.
    #[must_use]
    pub fn awaited_snapshot(&self) -> Option<String> {
        self.receiver.progress(self.view.applied_index())
    }

    /// Whether this node has no room for the snapshot without which it cannot follow.
    #[must_use]
    pub fn lacks_room_for_snapshot(&self) -> bool {
        self.receiver.lacks_room(self.view.applied_index())
    }

    /// Has a snapshot built once anything new is applied, and the log purged up to it. That frees what the state has removed.
    pub(crate) fn reclaim(&self) {
        self.reclaims.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_reclaiming(&self) -> bool {
        self.reclaims.load(Ordering::Relaxed)
    }

    /// Whether this node leads and no majority answers it.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.leader_contact.is_cut_off()
    }

    /// The leader that Raft follows, even if it has been silent for long: the node to ask first.
    #[must_use]
    pub fn presumed_leader(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics();
        metrics.borrow_watched().current_leader.map(NodeId)
    }

    /// The leader that this node knows of, and changes of it.
    #[must_use]
    pub fn watch_leader(&self) -> watch::Receiver<Option<NodeId>> {
        let (metrics, mut changes) = (self.raft.server_metrics(), self.watch_status());
        let (changed, watched) =
            watch::channel(metrics.borrow_watched().current_leader.map(NodeId));
        task::spawn(async move {
            while changes.changed().await {
                let leader = metrics.borrow_watched().current_leader.map(NodeId);
                changed.send_if_modified(|known| std::mem::replace(known, leader) != leader);
                if changed.is_closed() {
                    return;
                }
            }
        });
        watched
    }

    /// Follows changes of the leader, the term and the membership.
    #[must_use]
    pub fn watch_status(&self) -> StatusChanges {
        StatusChanges(self.status_changes.clone())
    }

    /// Resolves when Raft has stopped on this node, with the reason.
    pub async fn failed(&self) -> String {
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return fatal.to_string();
            }
            if metrics.changed().await.is_err() {
                return "the Raft task ended without reporting a cause".to_owned();
            }
            // The metrics change with every entry; this need not wake up each time.
            time::sleep(FAILED_WITHIN).await;
        }
    }

    /// Gives a new leader time to commit its first entry. Raft refuses to change the members before.
    async fn await_first_commit(&self) {
        let is_ready = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.state != ServerState::Leader
                || metrics.last_applied.map(|id| id.leader_id) == Some(metrics.vote.leader_id)
        };
        let wait = self.raft.wait(Some(patience(self.election_timeout) / 2));
        if let Err(error) = wait.metrics(is_ready, "the leader's first commit").await {
            tracing::debug!(%error, "the change of the members will probably be refused");
        }
    }

    /// Adds a node as a learner, without a vote.
    ///
    /// # Errors
    /// As for [`submit`](Self::submit), and `Membership` when Raft refuses.
    pub async fn add_learner(&self, member: Member) -> Result<(), ProposeError> {
        self.await_first_commit().await;
        let added = self
            .raft
            .add_learner(member.node.0, member.into(), false)
            .await;
        added.map(|_| ()).map_err(membership_error)
    }

    /// Gives a learner its vote.
    ///
    /// # Errors
    /// As for [`add_learner`](Self::add_learner).
    pub async fn promote(&self, node: NodeId) -> Result<(), ProposeError> {
        let change = ChangeMembers::AddVoterIds([node.0].into());
        self.change(change, true).await
    }

    /// Finishes a membership change that an earlier leader left half done.
    ///
    /// # Errors
    /// As for [`add_learner`](Self::add_learner).
    pub async fn finish_change(&self) -> Result<(), ProposeError> {
        let change = ChangeMembers::AddVoterIds([].into());
        self.change(change, true).await
    }

    /// Removes a member, voter or learner, for good.
    ///
    /// # Errors
    /// As for [`add_learner`](Self::add_learner).
    pub async fn remove(&self, node: NodeId) -> Result<(), ProposeError> {
        let voter = self
            .status()
            .member(node)
            .is_some_and(|member| member.voter);
        let change = if voter {
            ChangeMembers::RemoveVoters([node.0].into())
        } else {
            ChangeMembers::RemoveNodes([node.0].into())
        };
        self.change(change, false).await
    }

    /// Changes the members, and waits until the change is committed; with `retain`, a voter that loses its vote stays as a
    /// learner.
    async fn change(
        &self,
        change: ChangeMembers<u64, Peer>,
        retain: bool,
    ) -> Result<(), ProposeError> {
        self.await_first_commit().await;

        // Goes on when the caller has given up: it takes two entries, and half a change needs both majorities.
        let raft = self.raft.clone();
        let changed =
            task::spawn(async move { raft.change_membership(change, retain).await }).await;
        let changed = changed.map_err(|error| ProposeError::Stopped(error.to_string()))?;
        changed.map(|_| ()).map_err(membership_error)
    }

    /// Asks another voter, `to`, to take over leadership. This cannot be taken back: a target that cannot lead costs an election.
    ///
    /// # Errors
    /// When Raft has stopped.
    pub async fn transfer_leader(&self, to: NodeId, why: &str) -> Result<(), ProposeError> {
        self.leader_contact.explain_handover(why);
        self.raft
            .trigger()
            .transfer_leader(to.0)
            .await
            .map_err(|fatal| ProposeError::Stopped(fatal.to_string()))
    }

    pub(crate) fn take_accession(&self) -> Option<super::leader_contact::Accession> {
        self.leader_contact.take_accession()
    }

    /// Stops Raft on this node, and flushes the state, so that the next start replays nothing; the log is synced by closing it
    /// afterwards.
    pub async fn stop(&self) {
        self.stop.notify_waiters();
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(%error, "Raft did not stop cleanly");
        }
        self.promises.try_to_save(&self.peers).await;
        // Raft may have handed over entries that are still being applied. Nobody else may write to the store before that is done.
        let mut applied = self.view.watch_applied();
        while applied.changed().await.is_ok() {}
        let store = self.view.store().clone();
        let flushed = match self.view.stored().await {
            Ok(()) => task::blocking(move || store.flush()).await,
            Err(error) => Err(error),
        };
        if let Err(error) = flushed {
            tracing::info!(%error, "the state was not flushed; the log is replayed at the next start");
        }
    }
}

/// Notifies of changes of a group's leader, term or membership.
pub struct StatusChanges(watch::Receiver<()>);

impl std::fmt::Debug for StatusChanges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StatusChanges").finish_non_exhaustive()
    }
}

impl StatusChanges {
    /// Waits for the next change; false when the group has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

fn check_known(since: ClusterVersion, in_force: ClusterVersion) -> Result<(), ProposeError> {
    if since <= in_force {
        return Ok(());
    }
    Err(ProposeError::Refused(format!(
        "this needs version {since} of the cluster, but the cluster is at version {in_force}. \
         Upgrade all members, and make sure that each is running: the cluster's version then rises \
         automatically"
    )))
}

fn proposed(response: ClientWriteResponse<TypeConfig>) -> Result<Proposed, ProposeError> {
    let Answer(Some(answer)) = response.data else {
        return Err(ProposeError::Lost);
    };
    Ok(Proposed {
        answer,
        log_index: response.log_id.index,
    })
}

fn write_error(error: ClientWriteError<TypeConfig>) -> ProposeError {
    match error {
        ClientWriteError::ForwardToLeader(forward) => ProposeError::NotLeader {
            leader: forward.leader_id.map(NodeId),
        },
        ClientWriteError::LogEntryDiscarded(_) => ProposeError::Lost,
        ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_),
        ) => {
            let why = "an earlier membership change or election is still waiting for a majority \
                       of the voters: start the voters that `dos-cluster status` shows as missing, \
                       and try again";
            ProposeError::Membership(why.to_owned())
        }
        ClientWriteError::ChangeMembershipError(error) => {
            ProposeError::Membership(error.to_string())
        }
        ClientWriteError::PreconditionFailed(_) => ProposeError::Membership(
            "another membership change was made at the same time: see `dos-cluster member list`, \
             and try again"
                .to_owned(),
        ),
    }
}

fn membership_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> ProposeError {
    match error {
        RaftError::APIError(error) => write_error(error),
        RaftError::Fatal(fatal) => ProposeError::Stopped(fatal.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_waits_for_the_version_that_brings_it() {
        let (old, new) = (ClusterVersion(1), ClusterVersion(2));
        assert_eq!(check_known(old, new), Ok(()));
        assert_eq!(check_known(new, new), Ok(()));
        let refused = check_known(new, old).unwrap_err().to_string();
        assert!(refused.contains("Upgrade all members"), "{refused}");
    }
}
