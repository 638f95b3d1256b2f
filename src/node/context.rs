//! The context that all services of a node share: its identity, its phase, and the transitions between phases.

use std::{
    fmt,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use tokio::sync::watch;

use super::{
    Fault, NodeConfig,
    access::Security,
    append::{Admission, AppendQueue, OpenWriters, Origins},
    backup_images::BackupImages,
    disk::Disk,
    history::{Readers, files::ReadPermits},
    links::Links,
    memory::MemoryBudget,
    metrics::Metrics,
    rehearsals::Rehearsals,
    renewals::Renewals,
    router::Router,
    status::NodeError,
    tasks::scrub::Scrubs,
};
use crate::{
    domain::{ClusterId, NodeId},
    env::{
        rng,
        sync::Mutex,
        task,
        time::{self, Instant},
    },
    raft::{self, Group, GroupOptions, PeerIdentity},
    rules::Member,
    storage::{
        self, StorageError,
        gate::WriteGate,
        identity::{DataDir, OldData},
        state::{RocksStore, StateStore},
        wal::{LogId, Vote, Wal, WalOptions},
    },
};

/// How long a cluster's claim that another node belongs here is remembered. It is repeated at each heartbeat, and at each attempt
/// to catch the node up.
const WRONG_NODE_TTL: Duration = Duration::from_secs(5);

/// The node's addresses, as it gives them to others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeAddresses {
    pub(super) client: String,
    pub(super) peer: String,
    pub(super) http: String,
}

/// The phase that a node is in.
#[derive(Debug, Clone)]
pub(super) enum Phase {
    /// It has no identity yet. Some cluster may claim that one of its members, whose disk was wiped, belongs here.
    Waiting(Option<WrongNode>),
    /// It recovers its group.
    Starting,
    /// It is a member, or about to become one.
    Active(Arc<ActiveNode>),
    /// It shuts down.
    Stopping,
    /// It is not a member and cannot become one: the process is about to end.
    Failed(String),
}

/// The claim of a cluster that this empty node is one of its members.
#[derive(Debug, Clone)]
pub(super) struct WrongNode {
    problem: String,
    /// When the cluster last claimed so; it stops once the mistake is corrected.
    reported_at: Instant,
}

impl Phase {
    /// The problem that keeps a waiting node from being admitted.
    fn problem(&self) -> Option<String> {
        match self {
            Self::Waiting(Some(wrong_node))
                if wrong_node.reported_at.elapsed() < WRONG_NODE_TTL =>
            {
                Some(wrong_node.problem.clone())
            }
            _ => None,
        }
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waiting(_) => f.write_str("waiting for `dos-cluster init` or `dos-cluster join`"),
            Self::Starting => f.write_str("starting"),
            Self::Active(active) => {
                let PeerIdentity { node, cluster, .. } = active.identity;
                write!(f, "running as {node} of cluster {cluster}")
            }
            Self::Stopping => f.write_str("stopping"),
            Self::Failed(why) => f.write_str(why),
        }
    }
}

/// A node with an identity, and its running group.
#[derive(Debug)]
pub(super) struct ActiveNode {
    pub(super) identity: PeerIdentity,
    pub(super) router: Router,
    pub(super) queue: AppendQueue,
    pub(super) renewals: Renewals,
    pub(super) budgets: super::job_space::Budgets,
}

/// The log and the state store of a node: opened once, whatever identity the node gets.
#[derive(Debug, Clone)]
pub(super) struct Stores {
    pub(super) wal: Wal,
    pub(super) state: Arc<dyn StateStore>,
}

/// The last log index in a state that is not open. `None` if it is empty or cannot be read, which
/// means that no part of the log can be spared.
fn stored_index(state_dir: &std::path::Path) -> Option<u64> {
    let mark = RocksStore::open_to_read(state_dir).ok()??.applied().ok()?;
    Some(raft::end_of_image(mark).ok()?.index)
}

/// Everything that outlives a phase.
#[derive(Debug)]
pub(super) struct NodeContext {
    pub(super) config: NodeConfig,
    pub(super) memory: MemoryBudget,
    pub(super) addresses: NodeAddresses,
    pub(super) links: Links,
    pub(super) security: Security,
    pub(super) metrics: Metrics,
    pub(super) admission: Admission,
    pub(super) writers: OpenWriters,
    pub(super) origins: Origins,
    pub(super) readers: Readers,
    pub(super) file_reads: ReadPermits,
    pub(super) backups: BackupImages,
    pub(super) gate: WriteGate,
    pub(super) disk: Arc<Disk>,
    pub(super) rehearsals: Rehearsals,
    pub(super) scrubs: Scrubs,
    /// Whether this node belongs to a cluster of `dos-cluster dev`.
    pub(super) is_dev: AtomicBool,
    pub(super) archive: Mutex<Option<crate::pb::ArchiveStat>>,
    /// For each journal, the offset from which the archive has yet to upload its marks.
    pub(super) held_marks:
        Mutex<std::collections::BTreeMap<crate::domain::JournalId, crate::domain::Offset>>,
    pub(super) stopping: watch::Sender<bool>,
    phase: watch::Sender<Phase>,
    data_dir: Arc<DataDir>,
    stores: Mutex<Option<Stores>>,
    /// Drawn at start, so that no other process has it; becomes part of the identity when the node is adopted.
    fresh_incarnation: u64,
    /// When the last adoption was; locked during an adoption, so that there is one at a time.
    pub(super) adopting: tokio::sync::Mutex<Option<Instant>>,
}

impl NodeContext {
    /// The time to compare the dates in the state with. One wrong clock does not move it.
    pub(super) fn now(&self) -> u64 {
        let date = self.active().ok().and_then(|it| it.router.group().date());
        date.map_or_else(time::unix_millis, |(now, _)| now)
    }

    pub(super) fn open(config: NodeConfig, addresses: NodeAddresses) -> Result<Arc<Self>, Fault> {
        let security = Security::open(&config)?;
        let data_dir = DataDir::open(&config.data_dir)?;
        let (phase, _) = watch::channel(match data_dir.identity() {
            Some(_) => Phase::Starting,
            None => Phase::Waiting(None),
        });
        let memory = MemoryBudget::of(&config);
        let disk = Disk::open(&config.data_dir, config.disk);
        Ok(Arc::new(Self {
            config,
            memory,
            addresses,
            links: Links::new(security.dialer()),
            security,
            metrics: Metrics::default(),
            admission: Admission::new(memory.appends),
            writers: OpenWriters::default(),
            origins: Origins::default(),
            readers: Readers::default(),
            file_reads: ReadPermits::default(),
            backups: BackupImages::default(),
            gate: WriteGate::default(),
            disk: Arc::new(disk),
            rehearsals: Rehearsals::default(),
            is_dev: AtomicBool::new(false),
            scrubs: Scrubs::default(),
            archive: Default::default(),
            held_marks: Default::default(),
            stopping: watch::channel(false).0,
            phase,
            data_dir: Arc::new(data_dir),
            stores: Mutex::new(None),
            fresh_incarnation: rng::u64(),
            adopting: tokio::sync::Mutex::default(),
        }))
    }

    /// Does what takes as long as the disk needs.
    pub(super) async fn in_data_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&DataDir) -> T + Send + 'static,
    ) -> T {
        let dir = self.data_dir.clone();
        task::blocking(move || work(&dir)).await
    }

    /// The directory of images, on the file system of the state store.
    pub(super) fn snapshots_dir(&self) -> std::path::PathBuf {
        self.data_dir.snapshots_dir()
    }

    /// The identity stored in the data directory.
    pub(super) fn identity(&self) -> Option<PeerIdentity> {
        let stored = self.data_dir.identity()?;
        Some(PeerIdentity {
            cluster: ClusterId(stored.cluster_id),
            node: NodeId(stored.node_id),
            incarnation: stored.incarnation,
            recovered_from: stored
                .recovery
                .map(|recovery| ClusterId(recovery.from_cluster)),
        })
    }

    /// The incarnation that this node has, or will have.
    pub(super) fn incarnation(&self) -> u64 {
        self.identity()
            .map_or(self.fresh_incarnation, |identity| identity.incarnation)
    }

    /// A number that no other process has.
    pub(super) fn process(&self) -> u64 {
        self.fresh_incarnation
    }

    /// This node as a member with that number.
    pub(super) fn as_member(&self, node: NodeId) -> Member {
        Member {
            node,
            incarnation: self.incarnation(),
            client_address: self.addresses.client.clone(),
            peer_address: self.addresses.peer.clone(),
            http_address: self.addresses.http.clone(),
        }
    }

    pub(super) fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    pub(super) fn watch_phase(&self) -> watch::Receiver<Phase> {
        self.phase.subscribe()
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.phase.send_replace(phase);
    }

    /// The active node.
    ///
    /// # Errors
    /// `Waiting`, `Starting`, `Stopping` or `Unfit` when there is none.
    pub(super) fn active(&self) -> Result<Arc<ActiveNode>, NodeError> {
        let phase = self.phase.borrow();
        match &*phase {
            Phase::Active(active) => Ok(active.clone()),
            Phase::Waiting(_) => Err(phase.problem().map_or(NodeError::Waiting, NodeError::Unfit)),
            Phase::Starting => Err(NodeError::Starting),
            Phase::Stopping => Err(NodeError::Stopping),
            Phase::Failed(why) => Err(NodeError::Unfit(why.clone())),
        }
    }

    /// False once the node has stopped, or runs again under another identity.
    pub(super) fn is_still_active(&self, active: &Arc<ActiveNode>) -> bool {
        matches!(&*self.phase.borrow(), Phase::Active(now) if Arc::ptr_eq(now, active))
    }

    /// Waits for the next round of a background task; false when it must end, because `active` does not run any more.
    pub(super) async fn stays_active(&self, active: &Arc<ActiveNode>, pause: Duration) -> bool {
        time::sleep(pause).await;
        self.is_still_active(active)
    }

    /// Recovers the group from the disk and makes the node active.
    pub(super) async fn activate(self: &Arc<Self>) -> Result<Arc<ActiveNode>, Fault> {
        let identity = self.identity().ok_or_else(|| {
            Fault::Failed(
                "its data directory has no IDENTITY file, so it cannot start as a member"
                    .to_owned(),
            )
        })?;
        self.set_phase(Phase::Starting);
        tracing::info!(node = %identity.node, cluster = %identity.cluster, "reading the log and the state");
        let stores = self.stores().await?;
        let options = GroupOptions {
            identity,
            snapshots_dir: self.data_dir.snapshots_dir(),
            promises_path: self.data_dir.promises_path(),
            heartbeat: self.config.heartbeat,
            election_timeout: self.config.election_timeout,
            snapshot_log_bytes: self.config.snapshot_log_bytes,
            snapshot_log_entries: self.config.snapshot_log_entries,
        };
        let wal = stores.wal.clone();
        let group = match Group::start_with(
            self.security.dialer(),
            options,
            stores.wal,
            stores.state,
        )
        .await
        {
            Ok(group) => group,
            Err(error) => return Err(self.refill_if_damaged(&wal, error.into()).await),
        };
        // IMPORTANT: before the first call is served, for connections were accepted without knowing the revocations.
        self.security.follow(group.view());
        // The node's last known address is in its state, so this comes after the log is applied; the group answers nothing yet.
        let may_start = async {
            super::bootstrap::refuse_a_copy(self, identity, &group).await?;
            super::tasks::cluster_version::refuse_old_members(self, &group).await
        };
        if let Err(fault) = Box::pin(may_start).await {
            group.stop().await;
            return Err(fault);
        }
        group.tell_own_addresses(self.as_member(identity.node));
        super::tasks::disk_space::look_at_start(self, &group, identity.node).await;
        let router = Router::new(group, self.links.clone());
        let queue = AppendQueue::start(router.clone(), self.metrics.clone());
        let active = Arc::new(ActiveNode {
            identity,
            renewals: Renewals::start(router.clone()),
            budgets: super::job_space::Budgets::default(),
            router,
            queue,
        });
        self.set_phase(Phase::Active(active.clone()));
        tracing::info!(
            node = %identity.node,
            cluster = %identity.cluster,
            applied_index = active.router.group().view().applied_index(),
            "running"
        );
        Ok(active)
    }

    /// Opens the log and the state store, once.
    pub(super) async fn stores(&self) -> Result<Stores, Fault> {
        if let Some(stores) = self.stores.lock().clone() {
            return Ok(stores);
        }
        let (wal, was_corrupt) = match self.open_log().await {
            Ok(opened) => opened,
            Err(error) => {
                Box::pin(self.replace_corrupt_log(error)).await?;
                (self.open_log().await?.0, true)
            }
        };
        let (state_dir, memory) = (self.data_dir.state_dir(), self.memory);
        let opened = task::blocking(move || {
            let damage = storage::state::noted_damage(&state_dir)?;
            Ok::<_, Fault>((storage::state::open(&state_dir, memory.state), damage))
        });
        let (state, damage) = opened.await?;
        // The state may share the corrupt file.
        if was_corrupt {
            self.scrubs.request();
        }
        let state = match state {
            Ok(state) => state,
            Err(error) => return Err(self.refill_if_damaged(&wal, error.into()).await),
        };
        if let Some(damage) = damage {
            match self.refill_if_damaged(&wal, damage.into()).await {
                ordered @ Fault::RefillOrdered { .. } => return Err(ordered),
                fault => {
                    tracing::error!(%fault, "a part of the state is corrupt, and no other member has it");
                }
            }
        }
        let stores = Stores { wal, state };
        if self.in_data_dir(DataDir::is_to_be_refilled).await? {
            self.in_data_dir(DataDir::refill_begun).await?;
            tracing::info!(
                "this node begins with an empty log, and gets its data from the other members"
            );
        }
        *self.stores.lock() = Some(stores.clone());
        Ok(stores)
    }

    /// Opens the log, or a new one if a refill is ordered. Also returns whether corrupt segments
    /// were purged.
    async fn open_log(&self) -> Result<(Wal, bool), StorageError> {
        let vote = self.in_data_dir(DataDir::empty_for_refill).await?;
        let (gate, metrics) = (self.gate.clone(), self.metrics.clone());
        let options = WalOptions {
            segment_bytes: usize::try_from(self.config.segment_bytes).unwrap_or(usize::MAX),
            cache_bytes_max: self.memory.log,
            on_sync: Some(Arc::new(move |took, bytes| metrics.log_sync(took, bytes))),
            ..WalOptions::default()
        };
        let opened = self.in_data_dir(move |dir| {
            let applied = || stored_index(&dir.state_dir());
            Wal::open_and_repair(&dir.wal_dir(), options, &gate, applied)
        });
        let (wal, recovered, was_corrupt) = opened.await?;

        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        tracing::info!(
            purged_index = index(recovered.last_purged),
            last_index = index(recovered.last_log_id),
            vote_term = recovered.vote.map_or(0, |vote| vote.term),
            segments = recovered.report.segments,
            records = recovered.report.records,
            "opened the log"
        );
        if let Some(vote) = vote {
            wal.save_vote(vote).await?;
        }
        Ok((wal, was_corrupt))
    }

    /// Has the next start get log and state anew from the other members, if `fault` is a damaged state and there are others. What
    /// is damaged is kept until then, for nobody was asked whether they have everything.
    async fn refill_if_damaged(&self, wal: &Wal, fault: Fault) -> Fault {
        let (Some(damage), Some(identity)) = (fault.damage_of_state(), self.identity()) else {
            return fault;
        };
        // IMPORTANT: an outage of shared storage fails the reads of all members at once.
        if storage::state::names_a_disk_error(&damage)
            && !Box::pin(self.are_others_healthy(identity)).await
        {
            return Fault::Failed(format!(
                "{damage}; nothing is changed, because too few other members are healthy; check \
                 the disk, then start the node again"
            ));
        }

        let promises = self.data_dir.promises_path();
        let ordered = async {
            let vote = raft::prepare_refill(promises, identity.node, wal).await?;
            if vote.is_none() {
                return Ok(None);
            }
            let ordered = self.order_refill(vote, OldData::SetAside).await;
            ordered.map(Some)
        };
        match ordered.await {
            Ok(Some(())) => Fault::RefillOrdered {
                damage,
                kept: self.data_dir.set_aside_dir(),
            },
            Ok(None) => fault,
            Err(error) => {
                tracing::warn!(%error, "cannot prepare to fetch this node's data again from the other members");
                fault
            }
        }
    }

    /// Whether at least half of the members are healthy, without this one, which is not running.
    pub(super) async fn are_others_healthy(&self, me: PeerIdentity) -> bool {
        let members = self
            .in_data_dir(|dir| raft::remembered_members(&dir.promises_path()))
            .await;
        let addresses = members
            .iter()
            .map(|it| (NodeId(it.node_id), it.client_address.clone()))
            .collect();
        let healthy = self.links.survey(me, addresses).await.healthy.len();
        healthy > 0 && 2 * healthy >= members.len()
    }

    /// Whether it was emptied and has, as far as its directory tells, not everything again.
    pub(super) async fn is_being_refilled(&self) -> bool {
        self.in_data_dir(DataDir::is_being_refilled).await
    }

    pub(super) async fn has_data_set_aside(&self) -> bool {
        self.in_data_dir(|dir| crate::env::fs::exists(&dir.set_aside_dir()).unwrap_or(false))
            .await
    }

    pub(super) async fn end_refill(&self) -> Result<(), StorageError> {
        self.in_data_dir(DataDir::end_refill).await
    }

    /// Records that a cluster takes this empty node for one of its members: that member's disk was wiped. Returns the error to
    /// answer with.
    pub(super) fn wrong_node(&self, cluster: &str, node: NodeId) -> NodeError {
        let problem = format!(
            "cluster {cluster} expects {node} at this address, but this data directory ({}) is empty: its disk was wiped or \
             replaced, and a node that lost its log must not vote under its old identity; cure: dos-cluster member remove {node}, \
             then dos-cluster join {}",
            self.config.data_dir.display(),
            self.addresses.client
        );
        self.phase.send_if_modified(|phase| {
            if phase.problem().as_ref() != Some(&problem) {
                tracing::error!("{problem}");
            }
            if let Phase::Waiting(known) = phase {
                *known = Some(WrongNode {
                    problem: problem.clone(),
                    reported_at: Instant::now(),
                });
            }
            false // nobody waits for it
        });
        NodeError::Unfit(problem)
    }

    async fn order_refill(&self, vote: Option<Vote>, old: OldData) -> Result<(), StorageError> {
        self.in_data_dir(move |dir| dir.order_refill(vote, old))
            .await
    }

    /// Stops this node for good reason `why`, so that its next start fetches log and state anew from the other members.
    pub(super) async fn refill(&self, active: &ActiveNode, why: &str, old: OldData) {
        let ordered = async {
            let vote = active.router.group().prepare_refill().await?;
            self.order_refill(vote, old).await
        };
        let fate = match old {
            OldData::Removed => "throws its log and state away",
            OldData::SetAside => "sets its log and state aside",
        };
        self.set_phase(Phase::Failed(match ordered.await {
            Ok(()) => {
                format!(
                    "{why}; at its next start, this node {fate}, and fetches both again from the \
                     other members"
                )
            }
            Err(error) => format!("{why}, and that cannot be repaired: {error}"),
        }));
    }

    /// Resolves, with the reason, when this node can no longer keep its promises.
    pub(super) async fn failed(&self) -> String {
        let mut phases = self.phase.subscribe();
        loop {
            if let Phase::Failed(why) = self.phase() {
                return why;
            }
            let active = self.active().ok();
            let raft = async {
                match &active {
                    Some(active) => active.router.group().failed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                reason = self.gate.closed() => {
                    return format!("{reason}; nothing acknowledged is lost while a majority of \
                        the members survives");
                }
                why = raft => {
                    // A group that is stopped to be started under another identity has not failed.
                    if active.as_ref().is_some_and(|active| self.is_still_active(active)) {
                        return why;
                    }
                }
                changed = phases.changed() => if changed.is_err() { return std::future::pending().await },
            }
        }
    }
}
