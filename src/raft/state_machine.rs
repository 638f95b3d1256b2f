//! openraft's state machine: the deterministic core in memory; its records and the journals' bytes in the state store.
//!
//! Each chunk of entries becomes one batch of the store, together with the applied mark. Commands are answered once they are
//! decided, before the store is written, for the log already has them on a majority's disks. After a crash the store is behind
//! and the log is replayed; so the log is purged only up to a snapshot, which is durable.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, RwLockReadGuard,
        atomic::{AtomicU64, Ordering},
    },
};

use futures::{Stream, StreamExt};
use openraft::{
    EntryPayload, OptionalSend,
    alias::SnapshotOf,
    storage::{EntryResponder, RaftStateMachine},
};
use tokio::sync::watch;

use super::{
    build_snapshot::{Current, SnapshotBuilder},
    history::{self, History},
    read_ahead,
    recent::Recent,
    snapshot::{SnapshotDir, SnapshotHandle},
    state_check::StateCheck,
    transfers::{Image, Transfers},
    types::{
        Answer, AppliedMark, Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig,
        log_id_to_wal, member,
    },
    worker_changes::WorkerChanges,
};
use crate::{
    domain::NodeId,
    env::{rng, sync::RwLock, task},
    planted::{self, Bug},
    rules::{Member, State, StoreChange, decode_command},
    storage::{
        StorageError,
        state::{StateBatch, StateStore, StateWriter},
        wal::Wal,
    },
};

/// Most entries that are applied in one batch of the store. With entries of 2 MiB at most this bounds its memory.
const BATCH_ENTRIES_MAX: usize = 32;

/// The applied state, for readers: records in memory, bytes in the store.
#[derive(Debug, Clone)]
pub struct StateView {
    state: Arc<RwLock<State>>,
    store: Arc<dyn StateStore>,
    writer: StateWriter,
    applied: watch::Receiver<u64>,
    history: watch::Receiver<(History, u64)>,
    members: watch::Receiver<Arc<Members>>,
    installs: Arc<AtomicU64>,
    check: StateCheck,
    recent: Recent,
    worker_changes: WorkerChanges,
}

/// The members by number.
pub(super) type Members = BTreeMap<NodeId, Member>;

impl StateView {
    /// The records, as of some applied index that is at least [`applied_index`](Self::applied_index) before the call. Do not
    /// hold it across an await: applying waits for it.
    pub fn read(&self) -> RwLockReadGuard<'_, State> {
        // A panic while applying ends the process, so a poisoned lock is never seen by a survivor.
        self.state.read()
    }

    /// The members, without waiting for an apply to finish: each message of a peer is checked against them.
    #[must_use]
    pub(super) fn members(&self) -> Arc<Members> {
        self.members.borrow().clone()
    }

    pub(super) fn watch_members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.clone()
    }

    /// The history of what is applied and the state's hash at its end, without waiting for an apply to finish.
    pub(super) fn history(&self) -> (History, u64) {
        self.history.borrow().clone()
    }

    /// The hashes of the state, to compare with those of the other members.
    pub(super) fn check(&self) -> &StateCheck {
        &self.check
    }

    pub(crate) fn recent(&self) -> &Recent {
        &self.recent
    }

    pub(crate) fn worker_changes(&self) -> &WorkerChanges {
        &self.worker_changes
    }

    /// Waits until the store holds every byte that the records mention which were [read](Self::read) before the call.
    ///
    /// # Errors
    /// When this node has stopped writing.
    pub async fn stored(&self) -> Result<(), StorageError> {
        // The first entry forms the group and stores no bytes.
        match self.applied_index() {
            0 => Ok(()),
            index => self.writer.reach(index + 1).await,
        }
    }

    /// Last log index whose effects are in the store.
    #[must_use]
    pub fn stored_index(&self) -> u64 {
        self.writer.written().saturating_sub(1)
    }

    /// How long the write to the store has taken that is under way.
    pub(super) fn writing_for(&self) -> std::time::Duration {
        self.writer.writing_for()
    }

    /// How long the slowest of the recent writes to the store has taken.
    pub(super) fn write_time(&self) -> std::time::Duration {
        self.writer.write_time()
    }

    /// The store of the journals' bytes, which may be [behind](Self::stored) the records.
    #[must_use]
    pub fn store(&self) -> &Arc<dyn StateStore> {
        &self.store
    }

    /// Counts the starts and ends of snapshot installs. Odd while an install is under way: records and bytes may then come from
    /// two different histories. Bytes belong to the records that were read before them only if this number is even, and the same
    /// before and after.
    #[must_use]
    pub fn installs(&self) -> u64 {
        self.installs.load(Ordering::SeqCst)
    }

    /// Last log index applied to the records; 0 before anything is.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Follows the applied index.
    #[must_use]
    pub fn watch_applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }
}

/// The state machine that openraft drives.
#[derive(Debug)]
pub struct StateMachine {
    state: Arc<RwLock<State>>,
    store: Arc<dyn StateStore>,
    writer: StateWriter,
    applied: AppliedMark,
    applied_index: watch::Sender<u64>,
    history: watch::Sender<(History, u64)>,
    members: watch::Sender<Arc<Members>>,
    installs: Arc<AtomicU64>,
    snapshots: SnapshotDir,
    current: Current,
    transfers: Transfers,
    wal: Wal,
    check: StateCheck,
    recent: Recent,
    worker_changes: WorkerChanges,
}

fn other(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::other(error)
}

impl StateMachine {
    /// Opens the state machine over a store, the node's `snapshots/` directory and its log. Must be called inside a runtime. The
    /// first failed write to the store closes the log's gate.
    ///
    /// A newest snapshot that is damaged or incomplete is removed, for it can be built again.
    ///
    /// # Errors
    /// When a record is damaged, or the newest snapshot when the state cannot do without it.
    pub fn open(
        store: Arc<dyn StateStore>,
        snapshots: SnapshotDir,
        newest: Option<SnapshotHandle>,
        wal: &Wal,
    ) -> io::Result<(Self, StateView)> {
        let applied = AppliedMark::decode(store.applied()?)
            .map_err(other)?
            .with_history();
        let loaded = store.load()?;
        let (history, watched_history) =
            watch::channel((applied.history.clone(), loaded.counters().hash));
        let check = StateCheck::default();
        check.applied(index_of(applied.log_id.as_ref()), loaded.counters().hash);
        let (members, watched_members) = watch::channel(members_of(&loaded));
        let state = Arc::new(RwLock::new(loaded));
        let purged = wal.last_purged().map_or(0, |id| id.index);
        let is_covered = index_of(applied.log_id.as_ref()) >= purged;
        let current = newest.map(|handle| open_image(&store, handle, is_covered));
        let current = current.transpose()?.flatten();
        let writer = StateWriter::start(&store, end_of(applied.log_id.as_ref()), wal.clone());
        let (applied_index, watched) = watch::channel(index_of(applied.log_id.as_ref()));
        let view = StateView {
            state: state.clone(),
            store: store.clone(),
            writer: writer.clone(),
            applied: watched,
            members: watched_members,
            installs: Arc::default(),
            check,
            history: watched_history,
            recent: Recent::default(),
            worker_changes: WorkerChanges::default(),
        };
        let installs = view.installs.clone();
        let current = Arc::new(RwLock::new(current));
        Ok((
            Self {
                state,
                store,
                writer,
                applied,
                applied_index,
                history,
                members,
                installs,
                snapshots,
                current,
                transfers: Transfers::default(),
                wal: wal.clone(),
                check: view.check.clone(),
                recent: view.recent.clone(),
                worker_changes: view.worker_changes.clone(),
            },
            view,
        ))
    }

    /// Builds a snapshot if the newest one ends before the log begins; returns the last index of the newest.
    ///
    /// This matters to a node that was killed while it installed a snapshot: it has the state but no image of it yet, and
    /// openraft purges the log up to the applied index at start. With only the older image, the node could not bring a member up
    /// to its log once it leads.
    ///
    /// # Errors
    /// When the image cannot be made.
    pub async fn cover_purge(&self) -> io::Result<Option<u64>> {
        let newest = || {
            let current = self.current.read();
            let (meta, _) = current.as_ref()?;
            meta.last_log_id.map(|id| id.index)
        };
        let applied = self.applied.log_id.map(|id| id.index);
        let last = self.wal.last_log_id().map(|id| id.index);
        // IMPORTANT: before Raft starts, for it purges up to what is applied when the log ends before that.
        let purged = if last < applied {
            applied
        } else {
            self.wal.last_purged().map(|id| id.index)
        };
        if newest() < purged.min(applied) {
            let built = self.builder().build().await?;
            tracing::info!(
                index = index_of(built.0.last_log_id.as_ref()),
                "built the missing snapshot of the purged part of the log"
            );
        }
        Ok(newest())
    }

    /// The snapshots on their way to members.
    pub(super) fn transfers(&self) -> Transfers {
        self.transfers.clone()
    }

    async fn apply_chunk(&mut self, chunk: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        let mut changes = Vec::new();
        let mut answers = Vec::with_capacity(chunk.len());
        let mut payloads = Vec::with_capacity(chunk.len());
        {
            let mut state = self.state.write();
            for (entry, responder) in chunk {
                let log_id = entry.log_id;
                let checksum = history::checksum(&entry);
                if let EntryPayload::Normal(proposal) = &entry.payload {
                    payloads.push((log_id_to_wal(&log_id), proposal.0.clone().into_bytes()));
                }
                let answer = apply_entry(
                    &mut state,
                    entry,
                    &mut self.applied.membership,
                    &mut changes,
                )?;
                self.applied.log_id = Some(log_id);
                self.applied.history.add(log_id, Some(checksum));
                self.history.send_modify(|(history, hash)| {
                    history.add(log_id, Some(checksum));
                    *hash = state.counters().hash;
                });
                self.check.applied(log_id.index, state.counters().hash);
                answers.push((responder, answer));
            }
            if changes
                .iter()
                .any(|change| matches!(change, StoreChange::Member(_)))
            {
                self.members.send_replace(members_of(&state));
            }
            self.recent.follow(&state, &changes);
            // Set while the records are locked, so that a reader sees records and index that belong together.
            self.applied_index
                .send_replace(index_of(self.applied.log_id.as_ref()));
        }
        let is_awaited = answers.iter().any(|(responder, _)| responder.is_some());
        for (responder, answer) in answers {
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        if is_awaited {
            // The answers reach their clients first. Only this task changes the state, so it is the same afterwards.
            task::yield_now().await;
        }
        let batch = {
            let state = self.state.read();
            self.worker_changes.follow(&state, &changes);
            StateBatch::of(&state, changes, self.applied.encode()).brought_by(&payloads)
        };
        let end = end_of(self.applied.log_id.as_ref());
        Ok(self.writer.write(batch, end).await?)
    }

    pub(super) fn builder(&self) -> SnapshotBuilder {
        SnapshotBuilder {
            store: self.store.clone(),
            writer: self.writer.clone(),
            end: end_of(self.applied.log_id.as_ref()),
            snapshots: self.snapshots.clone(),
            current: self.current.clone(),
            wal: self.wal.clone(),
        }
    }
}

/// Reads what an image contains. Returns `None` if it is damaged and the state `is_covered` without it by the log.
fn open_image(
    store: &Arc<dyn StateStore>,
    handle: SnapshotHandle,
    is_covered: bool,
) -> io::Result<Option<Image>> {
    let mark = store
        .snapshot_applied(handle.dir())
        .map_err(io::Error::from);
    let mark = mark.and_then(|mark| AppliedMark::decode(mark).map_err(other));
    let dir = handle.dir().display();
    match mark {
        Ok(mark) => Ok(Some((mark.meta(), handle))),
        Err(error) if is_covered => {
            tracing::warn!(%dir, %error, "the newest snapshot is corrupt and is removed; another is built from the state");
            handle.replaced();
            Ok(None)
        }
        Err(error) => Err(io::Error::other(format!(
            "the Raft snapshot {dir} is corrupt: {error}. This node cannot start without it, \
             because its log no longer has all the entries that its database lacks: first remove \
             this member with `dos-cluster member remove`, then join it again with an empty data \
             directory"
        ))),
    }
}

fn members_of(state: &State) -> Arc<Members> {
    let members = state.members().cloned();
    Arc::new(members.map(|member| (member.node, member)).collect())
}

fn index_of(log_id: Option<&LogId>) -> u64 {
    log_id.map_or(0, |id| id.index)
}

/// The index after the last applied one.
fn end_of(log_id: Option<&LogId>) -> u64 {
    log_id.map_or(0, |id| id.index + 1)
}

pub(super) fn apply_entry(
    state: &mut State,
    entry: Entry,
    membership: &mut StoredMembership,
    changes: &mut Vec<StoreChange>,
) -> io::Result<Answer> {
    match entry.payload {
        EntryPayload::Blank => Ok(Answer(None)),
        EntryPayload::Normal(proposal) => {
            let digest = proposal.0.crc32c();
            let mut command = decode_command(proposal.0.into_bytes()).map_err(other)?;
            if planted::has(Bug::AppliesDifferently)
                && let Some(date) = command
                    .date_mut()
                    .filter(|_| rng::u64().is_multiple_of(500))
            {
                *date += 1000;
            }
            Ok(Answer(Some(state.execute(
                entry.log_id.index,
                digest,
                &command,
                changes,
            ))))
        }
        EntryPayload::Membership(new) => {
            let members: Vec<_> = new
                .nodes()
                .map(|(node, peer)| member(*node, peer))
                .collect();
            state.apply_membership(entry.log_id.index, &members, changes);
            *membership = StoredMembership::new(Some(entry.log_id), new);
            Ok(Answer(None))
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied.log_id, self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        // Whatever is ready becomes one batch; no timer.
        let mut chunks = entries.ready_chunks(BATCH_ENTRIES_MAX);
        while let Some(chunk) = chunks.next().await {
            let mut chunk = chunk.into_iter().collect::<io::Result<Vec<_>>>()?;
            read_ahead::reload(&self.wal, &mut chunk).await?;
            self.apply_chunk(chunk).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.builder()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> io::Result<()> {
        self.transfers.clear();
        let lock = self.snapshots.lock().await;
        self.installs.fetch_add(1, Ordering::SeqCst);
        // IMPORTANT: batches that are still queued belong to the store that is being replaced.
        self.writer
            .reach(end_of(self.applied.log_id.as_ref()))
            .await?;
        let builder = self.builder();
        let promised = meta.clone();
        let installed = task::blocking(move || {
            let installed = builder.install(&promised, &snapshot)?;
            io::Result::Ok((lock, installed))
        });
        // After an error the count stays odd: nothing is read any more from a node that is about to stop.
        let (lock, (applied, loaded)) = installed.await?;
        self.applied = applied.with_history();
        self.history
            .send_replace((self.applied.history.clone(), loaded.counters().hash));
        self.writer.replaced(end_of(self.applied.log_id.as_ref()));
        {
            let mut state = self.state.write();
            *state = loaded;
            self.recent.clear();
            self.members.send_replace(members_of(&state));
            self.applied_index
                .send_replace(index_of(self.applied.log_id.as_ref()));
        }
        self.installs.fetch_add(1, Ordering::SeqCst);
        self.worker_changes.wake_all();
        // openraft asks for the current snapshot at any time from now on.
        self.builder().build_in(lock).await?;
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotHandle>>> {
        let newest = || self.current.read().clone();
        // IMPORTANT: openraft takes for granted that the member then has the log up to this image, and no more.
        let image = self.transfers.current().or_else(newest);
        Ok(image
            .map(|(meta, snapshot)| SnapshotOf::<TypeConfig, SnapshotHandle> { meta, snapshot }))
    }
}
