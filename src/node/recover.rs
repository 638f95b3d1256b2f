//! The way back after the loss of a majority: makes a new cluster of the data directory of a node that survived.
//!
//! ```text
//! IDENTITY: a new cluster id, unfinished -> log: this node is the only voter -> IDENTITY: finished
//! ```
//! The id comes first. A directory with the old id and one voter would be a second cluster of the same name as soon as the lost
//! machines came back. A crash in between leaves a directory from which no node starts, and a second recovery finishes it.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
};

use crate::{
    domain::{ClusterId, NodeId},
    env::{fs, rng, task},
    raft::{StoppedGroup, begin_restored, end_of_image, last_lost},
    rules::State,
    storage::{
        DataDir, Identity, StorageError, WriteGate, crashsafe,
        identity::{self, OldData, parts},
        state::{self, RocksStore, StateStore},
        wal::{self, LogId, Wal, WalOptions},
    },
};

/// Memory for a state store that is only read.
const STATE_BYTES: usize = 32 << 20;

/// Why a directory cannot be recovered. Nothing has changed then.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoverError {
    /// There is no node's data directory.
    #[error("{} is not a data directory of a node: it has no IDENTITY file", .0.display())]
    NoNode(PathBuf),
    /// The node was never a member, or not yet when its log ends.
    #[error(
        "cannot recover from {}: its log ends before {node} became a member; use the data \
         directory of another surviving server",
        path.display()
    )]
    NotAMember {
        /// The directory.
        path: PathBuf,
        /// The node.
        node: NodeId,
    },
    /// The node's next start throws its state away.
    #[error(
        "cannot recover from {}: its data differed from that of the majority, and is marked for \
         deletion; use the data directory of another surviving server",
        .0.display()
    )]
    Untrusted(PathBuf),
    /// The directory cannot be opened, read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// A log entry or a record cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// How far a log goes. The survivor with the greatest position has the most: its log holds everything that a majority of the
/// survivors has acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position(LogId);

impl Position {
    /// The position of a log entry.
    #[must_use]
    pub fn of(entry: LogId) -> Self {
        Self(entry)
    }

    /// The log entry there.
    #[must_use]
    pub fn log_id(self) -> LogId {
        self.0
    }
}

impl FromStr for Position {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let mut parts = text.split('.').map(|part| part.parse().map_err(|_| ()));
        let mut next = || parts.next().unwrap_or(Err(()));
        let (term, node_id, index) = (next()?, next()?, next()?);
        let entry = LogId {
            term,
            node_id,
            index,
        };
        parts.next().is_none().then_some(Self(entry)).ok_or(())
    }
}

impl fmt::Display for Position {
    /// Term, leader and index, to be compared part by part, like a version.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogId {
            term,
            node_id,
            index,
        } = self.0;
        write!(f, "{term}.{node_id}.{index}")
    }
}

/// Scratch space in a data directory, while its log is read; and where a damaged log is kept afterwards.
const READABLE_DIR: &str = "log.readable";
const DAMAGED_DIR: &str = "log.damaged";

/// What can be read of a log, in a scratch directory that is removed with it.
#[derive(Debug)]
struct Readable {
    dir: PathBuf,
    is_damaged: bool,
    /// Where the log ends that should go on; `None` if the state has what is damaged.
    damage: Option<String>,
}

impl Drop for Readable {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir); // the next attempt does it
    }
}

fn open_log(dir: &Path, applied: Option<u64>) -> Result<Wal, StorageError> {
    let options = WalOptions {
        applied,
        ..WalOptions::default()
    };
    Ok(Wal::open(dir, options, WriteGate::new())?.0)
}

/// Opens a log of `dir`, or what can be read of it, without changing it.
fn open_readable(
    dir: &DataDir,
    log: &Path,
    applied: Option<u64>,
) -> Result<(Wal, Readable), StorageError> {
    let temporary = std::env::temp_dir().join(format!("dos-cluster-log-{:016x}", rng::u64()));
    // A container may have no temporary directory that can be written to.
    open_in_scratch(log, temporary, applied).or_else(|error| {
        open_in_scratch(log, dir.path().join(READABLE_DIR), applied).map_err(|_| error)
    })
}

/// Opening a log writes to it, so a copy in `scratch` is opened.
fn open_in_scratch(
    log: &Path,
    scratch: PathBuf,
    applied: Option<u64>,
) -> Result<(Wal, Readable), StorageError> {
    let mut readable = Readable {
        dir: scratch,
        is_damaged: false,
        damage: None,
    };
    crashsafe::remove_dir(&readable.dir)?;
    wal::shadow_log(log, &readable.dir)?;
    // Without `applied`: entries that are gone count as damage.
    let wal = match open_log(&readable.dir, None) {
        Err(StorageError::Damaged { .. }) => {
            readable.is_damaged = true;
            readable.damage = wal::cut_at_damage(&readable.dir, applied)?;
            open_log(&readable.dir, applied)?
        }
        opened => opened?,
    };
    Ok((wal, readable))
}

/// Opens a state for reading, if there is one. Also returns the last log entry that it contains.
fn open_state(state: &Path) -> Result<(Option<RocksStore>, Option<LogId>), StorageError> {
    let store = RocksStore::open_to_read(state)?;
    let mark = store.as_ref().map(RocksStore::applied).transpose()?;
    Ok((store, end_of_image(mark.flatten()).ok()))
}

/// How much can be recovered from a log together with its state. More is greater.
#[derive(PartialEq, PartialOrd)]
struct Progress {
    last_entry: Option<LogId>,
    /// Decides between two logs with the same state, which an interrupted recovery can leave.
    last_in_log: Option<LogId>,
}

async fn progress(
    dir: &Arc<DataDir>,
    log: PathBuf,
    state: PathBuf,
) -> Result<Progress, StorageError> {
    let dir = dir.clone();
    let opened = task::blocking(move || {
        let applied = match open_state(&state) {
            Ok((_, applied)) => applied,
            // That is why a state is set aside. Its log still shows how far the node had come.
            Err(StorageError::StateDamaged { .. } | StorageError::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        let log = open_readable(&dir, &log, applied.map(|last| last.index))?;
        Ok((log, applied))
    });

    let ((wal, _scratch), applied) = opened.await?;
    let last_in_log = wal.last_log_id();
    wal.close().await?;
    Ok(Progress {
        last_entry: last_in_log.max(applied),
        last_in_log,
    })
}

/// Whether the log and the state in their usual places have at least as much as any that were set
/// aside. A refilled node acknowledges new entries before it has removed its old data.
async fn has_caught_up(dir: &Arc<DataDir>) -> Result<bool, StorageError> {
    if dir.is_to_be_refilled()? {
        return Ok(false);
    }
    let (new_log, old_log) = (dir.wal_dir(), dir.before_refill(dir.wal_dir())?);
    if new_log == old_log {
        return Ok(true);
    }
    if parts::content(&new_log)?.is_empty() {
        return Ok(false);
    }

    let new = progress(dir, new_log, dir.state_dir()).await?;
    let old_state = dir.before_refill(dir.state_dir())?;
    let has_kept_state = old_state == dir.state_dir();
    let old = progress(dir, old_log, old_state).await?;

    // A new log that only continues the kept state has gained nothing. The corrupt log may be the
    // only copy of the entries after that, so its damage must be reported and its files kept.
    let has_gained_nothing = has_kept_state
        && new.last_entry == old.last_entry
        && new.last_entry < last_lost(&dir.promises_path());
    Ok(new.last_entry.is_some() && new >= old && !has_gained_nothing)
}

/// The data directory of a node that does not run; locked until dropped.
#[derive(Debug)]
pub(crate) struct StoppedNode {
    dir: Arc<DataDir>,
    readable: Readable,
    identity: Identity,
    /// Whether data that were set aside for a refill are outdated.
    has_caught_up: bool,
    /// Up to here the state store has the log.
    applied: Option<u64>,
    last: LogId,
    state: State,
    written_at_unix_ms: u64,
}

impl StoppedNode {
    /// Opens a data directory as a start of its node does, and reads all of its log and records. Must be called inside a runtime.
    ///
    /// # Errors
    /// `NoNode`, `NotAMember`; `Storage`, for instance while the node runs; `Read`.
    pub(crate) async fn open(path: &Path) -> Result<Self, RecoverError> {
        Self::read(path, DataDir::open_to_recover).await
    }

    /// The same for a directory that is only looked at, and not recovered. Needs only the right to read it.
    ///
    /// # Errors
    /// As for [`StoppedNode::open`].
    pub(crate) async fn look_at(path: &Path) -> Result<Self, RecoverError> {
        Self::read(path, DataDir::open_to_read).await
    }

    async fn read(
        path: &Path,
        open: fn(&Path) -> Result<DataDir, StorageError>,
    ) -> Result<Self, RecoverError> {
        let at = path.to_owned();
        let opened = task::blocking(move || {
            if !identity::is_there(&at)? {
                return Err(RecoverError::NoNode(at));
            }
            let dir = open(&at)?;
            if let Some((OldData::Removed, _)) = dir.ordered_refill()? {
                return Err(RecoverError::Untrusted(at));
            }
            let identity = dir.identity().ok_or(RecoverError::NoNode(at))?;
            Ok((Arc::new(dir), identity))
        });
        let (dir, identity) = opened.await?;
        let has_caught_up = has_caught_up(&dir).await?;

        let opened = task::blocking(move || {
            let newest = |part| match has_caught_up {
                true => Ok(part),
                false => dir.before_refill(part),
            };
            let (store, applied) = open_state(&newest(dir.state_dir())?)?;
            let applied = applied.map(|last| last.index);
            let log = open_readable(&dir, &newest(dir.wal_dir())?, applied)?;
            let store: Arc<dyn StateStore> = match store {
                Some(store) => Arc::new(store),
                None => state::open(&log.1.dir.join("state"), STATE_BYTES)?,
            };
            Ok::<_, StorageError>((dir, log, applied, store))
        });
        let (dir, (wal, readable), applied, store) = opened.await?;
        let read = StoppedGroup::read(&wal, &store).await;
        wal.close().await?;
        // Closing it may wait for the disk.
        task::blocking(move || drop(store)).await;
        let group = read.map_err(|source| RecoverError::Read {
            path: path.to_owned(),
            source,
        })?;
        let node = NodeId(identity.node_id);
        let (Some(last), Some(_)) = (group.last, group.state.member(node)) else {
            return Err(RecoverError::NotAMember {
                path: path.to_owned(),
                node,
            });
        };
        Ok(Self {
            dir,
            readable,
            identity,
            has_caught_up,
            applied,
            last,
            state: group.state,
            written_at_unix_ms: group.written_at_unix_ms,
        })
    }

    /// The directory.
    #[must_use]
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The node's number.
    #[must_use]
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.identity.node_id)
    }

    /// The cluster that the data come from. After an interrupted recovery that is still the lost one.
    #[must_use]
    pub(crate) fn cluster(&self) -> ClusterId {
        let lost = self
            .identity
            .recovery
            .filter(|_| self.identity.is_being_recovered());
        ClusterId(lost.map_or(self.identity.cluster_id, |recovery| recovery.from_cluster))
    }

    /// What is damaged of the log, if anything: it ends there, whatever follows.
    #[must_use]
    pub(crate) fn damage(&self) -> Option<&str> {
        self.readable.damage.as_deref()
    }

    /// How far the log goes.
    #[must_use]
    pub(crate) fn position(&self) -> Position {
        Position(self.last)
    }

    /// When the newest entries were written, in milliseconds since 1970; 0 if none says so.
    #[must_use]
    pub(crate) fn written_at_unix_ms(&self) -> u64 {
        self.written_at_unix_ms
    }

    /// The records, with the whole log applied: what the new cluster begins with.
    #[must_use]
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Makes the directory the beginning of a new cluster, whose only member is this node. Durable on return.
    ///
    /// # Errors
    /// `Storage` or `Read`: then another recovery of the directory finishes this one.
    pub(crate) async fn recover(self) -> Result<ClusterId, RecoverError> {
        let path = self.dir.path().to_owned();
        let member = self.state.member(self.node()).cloned();
        let member = member.ok_or_else(|| RecoverError::NotAMember {
            path: path.clone(),
            node: self.node(),
        })?;
        let kept = self.dir.path().join(DAMAGED_DIR);
        if self.readable.is_damaged && !self.identity.is_being_recovered() {
            crashsafe::remove_dir(&kept)?; // an earlier recovery's
        }
        // IMPORTANT: before the log, as the module says.
        let identity = self.dir.begin_recovery(rng::u128())?;
        // What members of the lost cluster have promised each other binds nobody here.
        let promises = self.dir.promises_path();
        fs::unless_missing(fs::remove_file(&promises))
            .map_err(StorageError::io("remove", &promises))?;
        let (dir, readable, applied) = (self.dir, self.readable, self.applied);
        let has_caught_up = self.has_caught_up;
        let prepared = task::blocking(move || {
            match has_caught_up {
                true => dir.remove_set_aside()?,
                false => dir.take_back()?,
            }
            let log = dir.wal_dir();
            if readable.is_damaged {
                // The log may lose what the state has.
                state::open(&dir.state_dir(), STATE_BYTES)?.flush()?;
                // An attempt that was interrupted may have cut the log since it was kept.
                if !fs::exists(&kept).map_err(StorageError::io("inspect", &kept))? {
                    wal::link_log(&log, &kept)?;
                }
                wal::cut_at_damage(&log, applied)?;
                // The log may not go back to them any more. The first start makes a new one.
                parts::clear(&dir.snapshots_dir())?;
            }
            let wal = open_log(&log, applied)?;
            Ok::<_, StorageError>((dir, wal))
        });
        let (dir, wal) = prepared.await?;
        let begun = begin_restored(&wal, self.last, member, self.written_at_unix_ms, false).await;
        begun.map_err(|source| RecoverError::Read { path, source })?;
        dir.end_recovery()?;
        Ok(ClusterId(identity.cluster_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_compared_part_by_part_and_read_as_they_are_shown() {
        let order = ["1.3.99", "2.1.7", "2.1.10", "2.3.4", "10.1.1"];
        let positions: Vec<Position> = order.iter().map(|text| text.parse().unwrap()).collect();
        assert!(positions.is_sorted(), "{positions:?}");
        for (position, text) in positions.iter().zip(order) {
            assert_eq!(position.to_string(), text);
        }
        for bad in ["", "1", "1.2", "1.2.3.4", "1.2.x", "-1.2.3"] {
            assert!(bad.parse::<Position>().is_err(), "{bad}");
        }
    }
}
