//! openraft's log over the write-ahead log: votes, entries, truncations and purges in one ordered stream.
//!
//! openraft awaits all of this in its core loop, so nothing but `save_vote` waits for the disk: an append is readable when
//! it returns and durable when its callback is called (openraft, `docs/protocol/io_ordering.md`).

use std::{fmt::Debug, io, ops::Bound, ops::RangeBounds, time::Duration};

use futures::Stream;
use openraft::{
    OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};

use tokio::sync::watch;

use super::{
    promises::Promises,
    read_ahead,
    types::{
        Entry, LogId, TypeConfig, Vote, entry_from_wal, entry_to_wal, log_id_from_wal,
        log_id_to_wal, only_renews_leases, vote_from_wal, vote_to_wal,
    },
};
use crate::{
    env::time,
    planted::{self, Bug},
    storage::wal::{self, Wal},
};

/// Most payload of one replication request, in bytes, but for its first entry.
const REPLICATION_BYTES_MAX: usize = 1024 * 1024;

/// With more bytes waiting for the disk, the log is under load, and its writer must not wait for other tasks.
const COMMIT_BYTES_MAX: usize = 16 << 10;

/// How long a member's replication pauses that needs what was purged.
const PURGED_PAUSE: Duration = Duration::from_millis(100);

/// The Raft log of this node's group. Cheap to clone; all clones are one log.
#[derive(Debug, Clone)]
pub(super) struct LogStore {
    wal: Wal,
    promises: Promises,
    /// Last index that is applied.
    applied: watch::Receiver<u64>,
}

impl LogStore {
    /// Over an opened write-ahead log.
    #[must_use]
    pub(super) fn new(wal: Wal, promises: Promises, applied: watch::Receiver<u64>) -> Self {
        Self {
            wal,
            promises,
            applied,
        }
    }

    async fn read(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let entries = self.wal.entries(from..to, bytes_max).await?;
        entries
            .into_iter()
            .map(|entry| entry_from_wal(entry).map_err(io::Error::other))
            .collect()
    }

    /// Whether an entry may be corrupt, and a snapshot can take its place.
    fn is_being_replaced(&self, index: u64) -> bool {
        let through = self.wal.unreadable_through().min(*self.applied.borrow());
        through > 0 && index <= through
    }

    /// First index that is held.
    fn first(&self) -> u64 {
        self.wal.first_log_id().map_or(u64::MAX, |id| id.index)
    }

    /// A range as openraft gives it, cut at the end of the log.
    fn bounds<R: RangeBounds<u64>>(&self, range: &R) -> (u64, u64) {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before + 1,
            Bound::Unbounded => 0,
        };
        let end = self.wal.last_log_id().map_or(0, |id| id.index + 1);
        let to = match range.end_bound() {
            Bound::Included(last) => end.min(last + 1),
            Bound::Excluded(to) => end.min(*to),
            Bound::Unbounded => end,
        };
        (from, to)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let (from, to) = self.bounds(&range);
        // A look-up: what is purged is not there. openraft counts what it gets where all of it must be.
        let mut from = from.max(self.first());
        let mut entries = Vec::new();
        while from < to {
            let part = self.read(from, to, REPLICATION_BYTES_MAX).await?;
            from += part.len() as u64;
            entries.extend(part);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        match self.read(from, to, REPLICATION_BYTES_MAX).await {
            // Purged after openraft had begun to send it to a member that went back or fell behind, and is to get a snapshot now. An error
            // would end this node; for nothing, openraft sends a heartbeat, and then looks what to send instead.
            // Or this node was deposed, and its successor has just cut the log.
            Err(_) if from < self.first() || self.bounds(&(from..to)).1 < to => {
                time::sleep(PURGED_PAUSE).await;
                Ok(Vec::new())
            }
            // The entries are corrupt here. They are purged soon, and the member gets a snapshot.
            Err(_) if self.is_being_replaced(from) => {
                time::sleep(PURGED_PAUSE).await;
                Ok(Vec::new())
            }
            read => read,
        }
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut from, to) = self.bounds(&range);
        let store = self.clone();
        // Part by part: a whole range could be any size. What is applied must have no hole, so a purged start is an error.
        Box::pin(async_stream::try_stream! {
            while from < to {
                for entry in store.read(from, to, REPLICATION_BYTES_MAX).await? {
                    from += 1;
                    let applied = *store.applied.borrow();
                    yield read_ahead::unload(entry, applied);
                }
            }
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.wal.vote().map(vote_from_wal))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.wal.last_purged().map(log_id_from_wal);
        let last_log_id = self
            .wal
            .last_log_id()
            .map(log_id_from_wal)
            .or(last_purged_log_id);
        Ok(LogState {
            last_purged_log_id,
            last_log_id,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = vote_to_wal(vote);
        let cast = Some(wal::Vote {
            committed: false,
            ..vote
        });
        let has_won = vote.committed && self.wal.vote() == cast && self.wal.durable_vote() == cast;
        let durable = self.wal.save_vote(vote);
        // That the candidate has won is no promise, and precedes its entries in the log. Not waiting saves an election two syncs.
        if has_won {
            return Ok(());
        }
        // IMPORTANT: resolves only when all earlier appends are durable too; openraft releases their answers with the vote's.
        Ok(durable.await?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.wal
            .save_committed(committed.as_ref().map(log_id_to_wal))
            .map_err(io::Error::from)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.wal.committed().map(log_id_from_wal))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut is_routine = true;
        let entries = entries
            .into_iter()
            .inspect(|it| is_routine = is_routine && only_renews_leases(it));
        let entries = entries.map(entry_to_wal).collect();
        let on_durable = Box::new(move |synced| callback.io_completed(synced));
        let writer = self.wal.append_as(entries, is_routine, on_durable)?;
        // A follower's sync ends later than the leader's, so the leader sends a lone commit first.
        if self.wal.queued_bytes() <= COMMIT_BYTES_MAX {
            writer.after_ready_tasks();
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let (kept, applied) = (last.map_or(0, |id| id.index), *self.applied.borrow());
        // IMPORTANT: applied entries were committed. Another leader can lack them only if a majority has lost its disks' content.
        if kept < applied {
            return Err(io::Error::other(format!(
                "the leader's log lacks committed entries: it differs from this node's after entry \
                 {kept}, and this node has applied up to {applied}. Probably most members were \
                 started from old copies of their data directories. This node's data is left \
                 unchanged. To replace it with the other members' data, first remove this node \
                 with `dos-cluster member remove`, then join it with an empty data directory"
            )));
        }
        self.promises.note_replaced();
        self.wal
            .truncate_after(last.as_ref().map(log_id_to_wal))
            .map_err(io::Error::from)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let mut upto = log_id_to_wal(&upto);
        if planted::has(Bug::PurgeTooFar) {
            upto = self.wal.committed().unwrap_or(upto);
        }
        self.wal.purge(upto).map_err(io::Error::from)
    }
}
