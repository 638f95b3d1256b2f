//! The identity and the lock of a data directory. A directory belongs to one node of one cluster for ever, unless `recover` makes
//! a new cluster of it. Only one process at a time opens it, and only a program that knows its format.
//!
//! ```text
//! DIR/            mode 0700
//!   REFILL        while log and state are to be thrown away and fetched anew from the other members: the vote that stays
//!   LOCK          locked while a process has the directory; holds its process id
//!   IDENTITY      cluster, node, incarnation, format version, and the recovery; text, with a checksum
//!   RESERVE       room set aside; see node/disk/reserve.rs
//!   PROMISES      what the other members have acknowledged; see raft/promises.rs
//!   log/          the Raft log; made before IDENTITY, so that an identity without a log is a lost log
//!   state/        the state store
//!   snapshots/    images being received or sent
//!   damaged/      log and state of an earlier start, while the node gets them anew
//!   rehearsal/    a worker that is restored for a trial; see cli/rehearsal.rs
//! ```

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use super::{
    StorageError, crashsafe, state,
    wal::{self, Wal},
};
use crate::env::{fs, sync::Mutex};

pub(crate) mod parts;
mod refill;

pub use refill::OldData;
pub(crate) use refill::begins_anew;

/// The format version of data directories.
const FORMAT_VERSION: u32 = 1;
/// That of a directory whose log and state were thrown away, until the node has everything again that it had acknowledged: a program
/// that does not know of that would vote without it.
const VERSION_OF_REFILL: u32 = 2;

/// Memory for opening a state store only to see whether it is empty.
const STATE_BYTES: usize = 8 << 20;

const IDENTITY_FILE: &str = "IDENTITY";
/// The file that is locked while a process has a directory.
pub(crate) const LOCK_FILE: &str = "LOCK";
const CHECKSUM_KEY: &str = "crc32c = ";

/// The identity of a node. Given by `init` or `join`, and never used again for another disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Random, made by `init`.
    pub cluster_id: u128,
    /// Given by the cluster, never reused.
    pub node_id: u64,
    /// Random, drawn for this disk: tells it from another disk with the same node number.
    pub incarnation: u64,
    /// Set when the cluster began with this directory's data, after the loss of another one.
    pub recovery: Option<Recovery>,
}

/// How a directory came from one cluster to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recovery {
    /// The cluster that the data come from.
    pub from_cluster: u128,
    /// False until the log names this node as the only voter. Before that the node must not start.
    pub finished: bool,
}

impl Identity {
    /// Whether a recovery has begun and not finished.
    #[must_use]
    pub fn is_being_recovered(&self) -> bool {
        self.recovery.is_some_and(|recovery| !recovery.finished)
    }

    fn encode(self, version: u32) -> Vec<u8> {
        let mut text = format!(
            "# Whose data this directory holds. Do not edit, do not copy to another machine.\n\
             format_version = {version}\ncluster_id = {:032x}\nnode_id = {}\nincarnation = {}\n",
            self.cluster_id, self.node_id, self.incarnation
        );
        if let Some(recovery) = self.recovery {
            let Recovery {
                from_cluster,
                finished,
            } = recovery;
            text.push_str(&format!(
                "recovered_from = {from_cluster:032x}\nrecovery_finished = {finished}\n"
            ));
        }
        let checksum = crc32c::crc32c(text.as_bytes());
        text.push_str(&format!("{CHECKSUM_KEY}{checksum:08x}\n"));
        text.into_bytes()
    }

    fn decode(path: &Path, bytes: &[u8]) -> Result<Self, StorageError> {
        let damaged = |what: &str| StorageError::damaged(path, 0, what);
        let text =
            std::str::from_utf8(bytes).map_err(|_| damaged("the file is not valid UTF-8 text"))?;
        let fields: BTreeMap<&str, &str> = text
            .lines()
            .filter_map(|line| line.split_once(" = "))
            .collect();
        // Check the version first: a newer format may have another layout and another checksum.
        let version = fields
            .get("format_version")
            .and_then(|value| value.parse().ok());
        match version {
            Some(found) if found > VERSION_OF_REFILL => {
                return Err(StorageError::ForeignFormat {
                    path: path.to_owned(),
                    found,
                    supported: VERSION_OF_REFILL,
                });
            }
            Some(1..) => {}
            Some(0) | None => return Err(damaged("the file has no valid format_version")),
        }
        let (body, checksum) = text
            .rsplit_once(CHECKSUM_KEY)
            .ok_or_else(|| damaged("the file has no checksum"))?;
        let checksum = u32::from_str_radix(checksum.trim_end(), 16)
            .map_err(|_| damaged("the file's checksum is not a hexadecimal number"))?;
        if crc32c::crc32c(body.as_bytes()) != checksum {
            return Err(damaged("the file's checksum does not match its content"));
        }
        let number = |key: &str| fields.get(key).and_then(|value| value.parse().ok());
        let cluster = |key: &str| {
            let id = fields.get(key);
            id.and_then(|id| u128::from_str_radix(id, 16).ok())
        };
        let recovery = cluster("recovered_from").map(|from_cluster| Recovery {
            from_cluster,
            finished: fields.get("recovery_finished") == Some(&"true"),
        });
        Ok(Self {
            recovery,
            cluster_id: cluster("cluster_id")
                .ok_or_else(|| damaged("the file has no valid cluster_id"))?,
            node_id: number("node_id").ok_or_else(|| damaged("the file has no valid node_id"))?,
            incarnation: number("incarnation")
                .ok_or_else(|| damaged("the file has no valid `incarnation` field"))?,
        })
    }
}

/// A node's directory, locked for this process until dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// Never locked while the disk is at work.
    identity: Mutex<Option<Identity>>,
    snapshots: PathBuf,
    /// `None` for a reader of a copy that has no lock file.
    _lock: Option<fs::Locked>,
}

impl DataDir {
    /// Opens a data directory; creates it, mode 0700, if it does not exist. Refuses a directory that another process uses, that
    /// has a newer format or a damaged identity, that has an identity but no log, or data but no identity; and one whose recovery
    /// has not finished.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let this = Self::open_to_recover(path)?;
        match this.identity() {
            Some(identity) if identity.is_being_recovered() => {
                Err(StorageError::RecoveryUnfinished {
                    path: path.to_owned(),
                })
            }
            _ => Ok(this),
        }
    }

    /// Opens a data directory like [`DataDir::open`], even if a recovery was interrupted there.
    pub fn open_to_recover(path: &Path) -> Result<Self, StorageError> {
        fs::create_private_dir_all_synced(path)
            .map_err(StorageError::io("create directory", path))?;
        let lock = lock(path)?;
        // A directory that existed before may be open to other users.
        match fs::make_private(path) {
            // It belongs to another user, who lets this process in: usually a mounted volume.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                tracing::info!(path = %path.display(), "the data directory belongs to another user; its mode is left as it is");
            }
            set => set.map_err(StorageError::io("set the permissions of", path))?,
        }
        parts::sync_names(path)?;

        let this = Self::read(path, Some(lock))?;
        let unused = path.join(parts::SNAPSHOTS);
        // Snapshots from before `state/` got a disk of its own, once there is one in the new place.
        if this.snapshots != unused && !parts::content(&this.snapshots)?.is_empty() {
            parts::clear(&unused)?;
        }
        Ok(this)
    }

    /// Opens the directory of a node that does not run, with no more than the right to read it.
    pub(crate) fn open_to_read(path: &Path) -> Result<Self, StorageError> {
        let lock = path.join(LOCK_FILE);
        if !parts::exists(&lock)? {
            return Self::read(path, None);
        }
        let file = fs::open(&lock).map_err(StorageError::io("open", &lock))?;
        if !fs::lock_shared(&file).map_err(StorageError::io("lock", &lock))? {
            return Err(in_use(path));
        }
        Self::read(path, Some(file))
    }

    fn read(path: &Path, lock: Option<fs::File>) -> Result<Self, StorageError> {
        let lock = lock.map(fs::Locked);
        let identity_path = path.join(IDENTITY_FILE);
        let identity = crashsafe::read(&identity_path)?
            .map(|bytes| Identity::decode(&identity_path, &bytes))
            .transpose()?;
        for part in parts::of(path) {
            parts::move_back(&part)?;
        }
        let this = Self {
            path: path.to_owned(),
            identity: Mutex::new(identity),
            snapshots: parts::snapshots_dir(path),
            _lock: lock,
        };
        if !this.is_to_be_refilled()? {
            this.check_data_belongs()?;
        }
        Ok(this)
    }

    /// The identity; `None` in a directory that has not been through `init` or `join`.
    #[must_use]
    pub fn identity(&self) -> Option<Identity> {
        *self.identity.lock()
    }

    /// Writes the identity; durable on return. The log must exist already, because an identity without one counts as a lost log.
    /// An identity is kept for ever, with one exception: while the log is pristine the node has never voted, so nobody relies on
    /// the identity and it may be replaced. Not for two callers at once.
    pub fn set_identity(&self, identity: Identity, log: &Wal) -> Result<(), StorageError> {
        if let Some(old) = self.identity()
            && old != identity
            && !log.is_pristine()
        {
            return Err(StorageError::IdentityRefused {
                path: self.path.clone(),
                why: format!(
                    "the directory already belongs to node n{} of cluster {:032x}; use an \
                     empty data directory",
                    old.node_id, old.cluster_id
                ),
            });
        }
        self.write_identity(identity).map(|_| ())
    }

    /// Gives the directory to a new cluster: the first step of a recovery, durable on return. Until [`DataDir::end_recovery`] no
    /// node starts from it. Continues a recovery that was interrupted, under the id that it began with.
    ///
    /// # Errors
    /// `IdentityRefused` when the directory has no identity; `Io`.
    pub fn begin_recovery(&self, cluster_id: u128) -> Result<Identity, StorageError> {
        let identity = self.identity_to_recover()?;
        if identity.is_being_recovered() {
            return Ok(identity);
        }
        self.write_identity(Identity {
            cluster_id,
            recovery: Some(Recovery {
                from_cluster: identity.cluster_id,
                finished: false,
            }),
            ..identity
        })
    }

    /// Ends a recovery, once the log names this node as the only voter. Durable on return.
    ///
    /// # Errors
    /// As for [`DataDir::begin_recovery`].
    pub fn end_recovery(&self) -> Result<Identity, StorageError> {
        let identity = self.identity_to_recover()?;
        let recovery = identity.recovery.map(|recovery| Recovery {
            finished: true,
            ..recovery
        });
        self.write_identity(Identity {
            recovery,
            ..identity
        })
    }

    fn identity_to_recover(&self) -> Result<Identity, StorageError> {
        self.identity()
            .ok_or_else(|| StorageError::IdentityRefused {
                path: self.path.clone(),
                why: "the directory has no IDENTITY file, so there is nothing to recover"
                    .to_owned(),
            })
    }

    fn write_identity(&self, identity: Identity) -> Result<Identity, StorageError> {
        write_new(&self.path, identity)?;
        *self.identity.lock() = Some(identity);
        Ok(identity)
    }

    /// The directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Path of the Raft log.
    #[must_use]
    pub fn wal_dir(&self) -> PathBuf {
        self.path.join(parts::LOG)
    }

    /// Path of the state store.
    #[must_use]
    pub fn state_dir(&self) -> PathBuf {
        self.path.join(parts::STATE)
    }

    /// Path of the snapshots, received and kept.
    #[must_use]
    pub fn snapshots_dir(&self) -> PathBuf {
        self.snapshots.clone()
    }

    /// Path of the file with what other members have acknowledged.
    #[must_use]
    pub fn promises_path(&self) -> PathBuf {
        self.path.join("PROMISES")
    }

    fn check_data_belongs(&self) -> Result<(), StorageError> {
        if let Some(identity) = self.identity() {
            // A recovery that was interrupted may have cut a damaged log at its beginning.
            return match identity.is_being_recovered() || wal::has_segments(&self.wal_dir())? {
                true => Ok(()),
                false => Err(StorageError::LogGone {
                    path: self.path.clone(),
                    cluster_id: identity.cluster_id,
                    node_id: identity.node_id,
                }),
            };
        }
        check_unused(&self.path)
    }
}

/// Refuses a locked directory without an identity that holds log entries, a state or snapshots.
fn check_unused(path: &Path) -> Result<(), StorageError> {
    let (log, state) = (path.join(parts::LOG), path.join(parts::STATE));
    for dir in [&log, &parts::snapshots_dir(path), &state] {
        let names = parts::content(dir)?;
        let Some(name) = names.first() else {
            continue;
        };
        // A first start that was killed before it wrote the identity leaves an empty log and an empty state.
        let is_empty = (*dir == log && wal::is_pristine_in(dir)?)
            || (*dir == state && state::open(dir, STATE_BYTES)?.applied()?.is_none());
        if !is_empty {
            return Err(StorageError::NoIdentity {
                path: path.to_owned(),
                found: dir.join(name).display().to_string(),
            });
        }
    }
    Ok(())
}

/// Whether a directory belongs to a node. Unlike [`DataDir::open`] this creates nothing.
pub(crate) fn is_there(dir: &Path) -> Result<bool, StorageError> {
    let path = dir.join(IDENTITY_FILE);
    fs::exists(&path).map_err(StorageError::io("inspect", &path))
}

/// Makes a directory, whose log and state are complete, that of a node. Durable on return.
pub(crate) fn write_new(dir: &Path, identity: Identity) -> Result<(), StorageError> {
    crashsafe::replace(&dir.join(IDENTITY_FILE), &identity.encode(FORMAT_VERSION))
}

/// Locks a directory for this process until the file is dropped.
///
/// # Errors
/// `InUse` names the process that has it; `Io`.
pub(crate) fn lock(dir: &Path) -> Result<fs::File, StorageError> {
    let path = dir.join(LOCK_FILE);
    let file = fs::open_or_create(&path).map_err(StorageError::io("open", &path))?;
    if !fs::lock_exclusive(&file).map_err(StorageError::io("lock", &path))? {
        return Err(in_use(dir));
    }
    let owner = format!("{}\n", std::process::id());
    let written = file
        .set_len(0)
        .and_then(|()| fs::write_all_at(&file, owner.as_bytes(), 0));
    match written {
        // The id is only for a message, and a node must start on a full disk.
        Err(error) if !fs::is_full(&error) => Err(StorageError::io("write", &path)(error)),
        _ => Ok(file),
    }
}

fn in_use(dir: &Path) -> StorageError {
    let owner = fs::read(dir.join(LOCK_FILE)).unwrap_or_default();
    let owner = String::from_utf8_lossy(&owner).trim().parse::<u32>();
    StorageError::InUse {
        path: dir.to_owned(),
        owner: owner.map_or_else(|_| "unknown".into(), |owner| owner.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::{
        WriteGate,
        wal::{Vote, WalOptions},
    };
    use proptest::prelude::*;
    use std::os::unix::fs::PermissionsExt;

    pub(super) const IDENTITY: Identity = Identity {
        cluster_id: 0xfeed_beef,
        node_id: 7,
        incarnation: 1,
        recovery: None,
    };

    fn open_log(dir: &DataDir) -> Wal {
        Wal::open(&dir.wal_dir(), WalOptions::default(), WriteGate::new())
            .unwrap()
            .0
    }

    /// Durable on return.
    fn vote(log: &Wal) {
        let saved = log.save_vote(Vote {
            term: 1,
            node_id: IDENTITY.node_id,
            committed: false,
        });
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        runtime.unwrap().block_on(saved).unwrap();
    }

    fn begun(path: &Path) -> DataDir {
        let dir = DataDir::open(path).unwrap();
        let log = open_log(&dir);
        dir.set_identity(IDENTITY, &log).unwrap();
        dir
    }

    #[test]
    fn an_identity_is_kept_once_the_node_has_voted() {
        let temporary = tempfile::tempdir().unwrap();
        let path = temporary.path().join("data");
        assert_eq!(begun(&path).identity(), Some(IDENTITY));
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o700
        );
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.identity(), Some(IDENTITY));
        let log = open_log(&dir);
        vote(&log);
        let other = Identity {
            node_id: 8,
            ..IDENTITY
        };
        let error = dir.set_identity(other, &log).unwrap_err();
        assert!(error.to_string().contains("belongs to node n7"), "{error}");
        dir.set_identity(IDENTITY, &log).unwrap();
        drop(dir);
        assert_eq!(DataDir::open(&path).unwrap().identity(), Some(IDENTITY));
    }

    /// An `init` that failed half way leaves nodes with an identity that nobody counts on: the next one gives them another.
    #[test]
    fn a_pristine_node_takes_another_identity() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = begun(temporary.path());
        let other = Identity {
            cluster_id: 0xcafe,
            node_id: 2,
            incarnation: 1,
            recovery: None,
        };
        let log = open_log(&dir);
        dir.set_identity(other, &log).unwrap();
        drop(dir);
        assert_eq!(
            DataDir::open(temporary.path()).unwrap().identity(),
            Some(other)
        );
    }

    #[test]
    fn a_directory_whose_recovery_was_interrupted_starts_no_node_until_the_recovery_ends() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = begun(temporary.path());
        dir.begin_recovery(0xcafe).unwrap();
        drop(dir);
        let error = DataDir::open(temporary.path()).unwrap_err().to_string();
        assert!(error.contains("dos-cluster recover"), "{error}");

        let dir = DataDir::open_to_recover(temporary.path()).unwrap();
        let continued = dir.begin_recovery(0xbeef).unwrap();
        assert_eq!(continued.cluster_id, 0xcafe, "the id that it began with");
        dir.end_recovery().unwrap();
        drop(dir);
        let recovered = Identity {
            cluster_id: 0xcafe,
            recovery: Some(Recovery {
                from_cluster: IDENTITY.cluster_id,
                finished: true,
            }),
            ..IDENTITY
        };
        let dir = DataDir::open(temporary.path()).unwrap();
        assert_eq!(dir.identity(), Some(recovered));
    }

    #[test]
    fn an_identity_is_read_as_it_was_written() {
        proptest!(|(cluster_id: u128, node_id: u64, incarnation: u64, from: Option<(u128, bool)>)| {
            let recovery = from.map(|(from_cluster, finished)| Recovery { from_cluster, finished });
            let identity = Identity { cluster_id, node_id, incarnation, recovery };
            let read = Identity::decode(Path::new("IDENTITY"), &identity.encode(FORMAT_VERSION));
            prop_assert_eq!(read.unwrap(), identity);
        });
    }

    #[test]
    fn a_directory_that_was_open_to_others_is_so_no_more() {
        let temporary = tempfile::tempdir().unwrap();
        let open = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(temporary.path(), open).unwrap();
        DataDir::open(temporary.path()).unwrap();
        let mode = fs::metadata(temporary.path()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    #[test]
    fn a_directory_is_opened_by_one_at_a_time() {
        let temporary = tempfile::tempdir().unwrap();
        let first = DataDir::open(temporary.path()).unwrap();
        let error = DataDir::open(temporary.path()).unwrap_err().to_string();
        assert!(
            error.contains(&temporary.path().display().to_string()),
            "{error}"
        );
        assert!(error.contains(&std::process::id().to_string()), "{error}");
        drop(first);
        DataDir::open(temporary.path()).unwrap();
    }

    #[test]
    fn a_newer_format_is_refused_and_both_versions_are_named() {
        let temporary = tempfile::tempdir().unwrap();
        drop(begun(temporary.path()));
        crashsafe::replace(
            &temporary.path().join("IDENTITY"),
            b"format_version = 9\nshape = round\n",
        )
        .unwrap();
        let error = DataDir::open(temporary.path()).unwrap_err();
        assert!(
            matches!(
                error,
                StorageError::ForeignFormat {
                    found: 9,
                    supported: VERSION_OF_REFILL,
                    ..
                }
            ),
            "{error}"
        );
    }

    #[test]
    fn any_changed_byte_of_an_identity_is_refused() {
        let temporary = tempfile::tempdir().unwrap();
        drop(begun(temporary.path()));
        let path = temporary.path().join("IDENTITY");
        let good = fs::read(&path).unwrap();
        for position in 0..good.len() - 1 {
            let mut bad = good.clone();
            bad[position] ^= 1;
            crashsafe::replace(&path, &bad).unwrap();
            assert!(DataDir::open(temporary.path()).is_err(), "byte {position}");
        }
    }

    #[test]
    fn an_identity_whose_log_is_gone_is_refused_with_the_cure() {
        let temporary = tempfile::tempdir().unwrap();
        drop(begun(temporary.path()));
        fs::remove_dir_all(temporary.path().join("log")).unwrap();
        let error = DataDir::open(temporary.path()).unwrap_err().to_string();
        assert!(error.contains("dos-cluster member remove n7"), "{error}");
        assert!(error.contains("feedbeef"), "{error}");
        fs::create_dir_all(&temporary.path().join("log")).unwrap();
        assert!(matches!(
            DataDir::open(temporary.path()),
            Err(StorageError::LogGone { .. })
        ));
    }

    #[test]
    fn a_first_start_that_was_killed_before_its_identity_begins_again() {
        let temporary = tempfile::tempdir().unwrap();
        drop(begun(temporary.path()));
        fs::remove_file(temporary.path().join("IDENTITY")).unwrap();
        drop(state::open(&temporary.path().join("state"), STATE_BYTES).unwrap());
        let dir = DataDir::open(temporary.path()).unwrap();
        assert_eq!(dir.identity(), None);
        let log = open_log(&dir);
        dir.set_identity(IDENTITY, &log).unwrap();
    }

    /// Images carry no cluster id: one that was left behind would be installed into whatever this directory becomes.
    #[test]
    fn images_without_an_identity_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        fs::create_dir_all(&temporary.path().join("snapshots/1-2-3")).unwrap();
        let error = DataDir::open(temporary.path()).unwrap_err();
        assert!(matches!(error, StorageError::NoIdentity { .. }), "{error}");
    }

    #[test]
    fn data_without_an_identity_is_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = begun(temporary.path());
        vote(&open_log(&dir));
        drop(dir);
        fs::remove_file(temporary.path().join("IDENTITY")).unwrap();
        assert!(matches!(
            DataDir::open(temporary.path()),
            Err(StorageError::NoIdentity { .. })
        ));
    }
}
