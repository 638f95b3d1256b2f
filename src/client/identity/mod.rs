//! The identity file in a worker's directory. A restore and the worker write it; the worker reads it when it starts.
//!
//! ```text
//! # ...                      comments; those that begin with `#:` hold its provenance
//! format 1
//! worker JOB/WORKER
//! epoch 3
//! in-use BOOT                while a worker writes: on a machine that started since, unsynced bytes may be gone
//! journal ops NAME           one line per journal
//! ```
//!
//! A second file beside it is locked while a process uses the directory: a worker, or a restore that replaces it.

mod provenance;

use std::{collections::BTreeMap, path::Path};

use super::{ClientError, replay::PathMap, small_file};
use crate::{
    domain::{Epoch, JournalKind, JournalName, WorkerRef, journal::is_fold_copy},
    env::fs::{self, Locked},
};

pub(crate) use provenance::{Provenance, cluster_id};

/// Name of the identity file in a worker's directory.
pub const IDENTITY_FILE: &str = ".dos-worker";
/// Its name while it is being written.
const NEW_FILE: &str = ".dos-worker.new";
/// Name of the file that is locked while a process uses the directory.
pub(crate) const LOCK_FILE: &str = ".dos-worker.lock";
/// Longest identity file that is read, in bytes: enough for 1024 journals with names of 255 bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Name of the file that says where the journal in the directory begins, once its history was folded.
pub(crate) const FOLDED_FILE: &str = ".dos-worker.folded";
/// Its name while it is being written.
pub(crate) const NEW_FOLDED_FILE: &str = ".dos-worker.folded.new";
/// Name of the directory with all segments of the journals but their first.
pub(super) const SEGMENTS_DIR: &str = ".dos-worker.segments";
/// Name of the file that lists the worker's files while they are sent as a new beginning.
pub(super) const SENDING_FILE: &str = ".dos-worker.sending";
/// Name of the file that an operator creates to have the directory's files replace the cluster's.
pub(crate) const ADOPT_FILE: &str = ".dos-worker.adopt";
/// What to do about an identity file that cannot be used.
const UNUSABLE: &str = "restore the worker into a new directory";
const FORMAT: &str = "1";
/// Replaces the identity of a directory while a restore replaces its content entry by entry.
const MARK: &str = "# A restore is under way here. Written by dos-cluster; if it was interrupted, repeat it.\nrestoring\n";

/// The identity of a worker's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerIdentity {
    /// The worker.
    pub worker: WorkerRef,
    /// The epoch under which the directory's journals are written.
    pub epoch: Epoch,
    /// Set while a worker writes in the directory, and left by one that did not close it: the boot id of the machine.
    pub in_use: Option<String>,
    /// The journals whose files are in the directory.
    pub journals: BTreeMap<JournalName, JournalKind>,
}

impl WorkerIdentity {
    /// That of a directory without journals.
    pub(super) fn new(worker: &WorkerRef, epoch: Epoch) -> Self {
        Self {
            worker: worker.clone(),
            epoch,
            in_use: None,
            journals: BTreeMap::new(),
        }
    }

    /// Reads the identity of a directory; `None` if it has none.
    ///
    /// # Errors
    /// `Local` when it cannot be read, `LocalState` when it is damaged or of another version.
    pub fn read(directory: &Path) -> Result<Option<Self>, ClientError> {
        let path = directory.join(IDENTITY_FILE);
        let Some(text) = text(directory)? else {
            return Ok(None);
        };
        if text == MARK {
            let why = "a restore into this directory is still running or was interrupted";
            return Err(ClientError::unusable(
                path,
                why,
                "wait for the restore to finish, or run it again",
            ));
        }
        let parsed = Self::parse(&text).map(Some);
        parsed.map_err(|why| ClientError::unusable(path, why, UNUSABLE))
    }

    /// Replaces the identity of a directory. Durable, and all or nothing.
    ///
    /// # Errors
    /// `Local` when the disk refuses.
    pub fn write(&self, directory: &Path) -> Result<(), ClientError> {
        self.write_with(directory, &Provenance::default())
    }

    /// Replaces the identity and the provenance of a directory together.
    pub(crate) fn write_with(
        &self,
        directory: &Path,
        provenance: &Provenance,
    ) -> Result<(), ClientError> {
        let (path, new) = (directory.join(IDENTITY_FILE), directory.join(NEW_FILE));
        small_file::replace(&path, &new, self.to_text(provenance).as_bytes())
    }

    /// Writes the identity of a new directory, which is synced later, with all that is in it.
    pub(super) fn write_unsynced(
        &self,
        directory: &Path,
        provenance: &Provenance,
    ) -> Result<(), ClientError> {
        small_file::write_unsynced(
            &directory.join(IDENTITY_FILE),
            self.to_text(provenance).as_bytes(),
        )
    }

    fn to_text(&self, provenance: &Provenance) -> String {
        use std::fmt::Write;
        let Self {
            worker,
            epoch,
            in_use,
            journals,
        } = self;
        let mut text = format!(
            "# Whose directory this is. Written by dos-cluster; do not edit, and do not copy the directory.\n\
             format {FORMAT}\nworker {worker}\nepoch {epoch}\n"
        );
        if let Some(boot) = in_use {
            let _ = writeln!(text, "in-use {boot}"); // a String takes everything
        }
        for (name, kind) in journals {
            let _ = writeln!(text, "journal {} {name}", kind.as_str());
        }
        text + &provenance.to_string()
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (mut format, mut worker, mut epoch, mut in_use) = (None, None, None, None);
        let mut journals = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (key, value) = line.split_once(' ').unwrap_or((line, ""));
            match key {
                "format" => format = Some(value),
                "worker" => worker = Some(value.parse().map_err(|e| format!("{e}"))?),
                "epoch" => {
                    let number = value
                        .parse()
                        .map_err(|_| format!("it contains an invalid epoch, {value:?}"))?;
                    epoch = Some(Epoch(number));
                }
                "in-use" => in_use = Some(value.to_owned()),
                "journal" => {
                    let (kind, name) = value.split_once(' ').unwrap_or((value, ""));
                    let kind = match kind {
                        "ops" => JournalKind::Ops,
                        "raw" => JournalKind::Raw,
                        _ => return Err(format!("it contains an unknown journal kind, {kind:?}")),
                    };
                    journals.insert(name.parse().map_err(|e| format!("{e}"))?, kind);
                }
                _ => return Err(format!("it contains an unexpected line, {line:?}")),
            }
        }
        let format = format.ok_or("its `format` line is missing")?;
        if format != FORMAT {
            return Err(format!(
                "it has format {format:?}, but this release reads only format {FORMAT}"
            ));
        }
        Ok(Self {
            worker: worker.ok_or("its `worker` line is missing")?,
            epoch: epoch.ok_or("its `epoch` line is missing")?,
            in_use,
            journals,
        })
    }
}

/// Marks a directory whose content is being replaced entry by entry, so that no worker opens it. Replaces its identity.
pub(super) fn mark(directory: &Path) -> Result<(), ClientError> {
    let (path, new) = (directory.join(IDENTITY_FILE), directory.join(NEW_FILE));
    small_file::replace(&path, &new, MARK.as_bytes())
}

/// Whether a directory has that mark.
pub(super) fn is_marked(directory: &Path) -> Result<bool, ClientError> {
    Ok(text(directory)?.is_some_and(|text| text == MARK))
}

/// The content of a directory's identity file, if it has one.
pub(super) fn text(directory: &Path) -> Result<Option<String>, ClientError> {
    small_file::read(&directory.join(IDENTITY_FILE), FILE_BYTES_MAX, UNUSABLE)
}

/// Exclusive lock on the directory; the OS releases it if the process dies.
#[derive(Debug)]
pub(crate) struct DirectoryLock {
    _file: Locked,
}

impl DirectoryLock {
    /// Locks a directory, or fails at once if another process has it.
    pub(crate) fn take(directory: &Path) -> Result<Self, ClientError> {
        let path = directory.join(LOCK_FILE);
        Self::on(fs::open_or_create(&path), &path, directory)
    }

    /// The same by another file, which was just opened at `path`.
    pub(super) fn on(
        opened: std::io::Result<fs::File>,
        path: &Path,
        directory: &Path,
    ) -> Result<Self, ClientError> {
        let failed = |what: &'static str| move |error| ClientError::local(what, path, error);
        let file = opened.map_err(failed("open"))?;
        if !fs::lock_exclusive(&file).map_err(failed("lock"))? {
            return Err(in_use(directory));
        }
        // A restore may have replaced the directory meanwhile.
        let same = small_file::is_still(&file, path).map_err(failed("inspect"))?;
        if !same {
            return Err(ClientError::unusable(
                directory,
                "it was replaced while it was being opened",
                "try again",
            ));
        }
        Ok(Self {
            _file: Locked(file),
        })
    }
}

fn in_use(directory: &Path) -> ClientError {
    ClientError::unusable(
        directory,
        "another process has it open (a running worker or a restore)",
        "stop that process first, and give each worker a directory of its own",
    )
}

/// Whether an operation's path would touch the identity file or the file of a journal.
pub(super) fn is_reserved<'a>(
    map: &PathMap,
    path: &[u8],
    mut journals: impl Iterator<Item = &'a JournalName>,
) -> bool {
    let Ok(components) = map.resolve(path) else {
        return false; // refused for a better reason
    };
    let Some(first) = components.first() else {
        return false;
    };
    is_own_name(first) || journals.any(|name| name.as_str().as_bytes() == first)
}

/// Whether a name in the worker's directory is one of this module's files.
pub(crate) fn is_identity_name(name: &[u8]) -> bool {
    [IDENTITY_FILE, NEW_FILE, LOCK_FILE]
        .iter()
        .any(|taken| taken.as_bytes() == name)
}

/// Whether a name in the worker's directory is one of this library's files, and no journal's or worker's.
pub(crate) fn is_own_name(name: &[u8]) -> bool {
    let others = [
        FOLDED_FILE,
        NEW_FOLDED_FILE,
        SEGMENTS_DIR,
        SENDING_FILE,
        ADOPT_FILE,
    ];
    is_identity_name(name)
        || is_fold_copy(name)
        || others.iter().any(|taken| taken.as_bytes() == name)
}

/// Whether this is the name of the lock file: a directory with nothing else counts as empty.
pub(super) fn is_lock_name(name: &[u8]) -> bool {
    name == LOCK_FILE.as_bytes()
}

/// The id of the machine's current boot. Anything written without a sync under another boot id may be gone. `None` where the
/// system does not tell.
pub(crate) fn this_boot() -> Option<String> {
    let id = fs::read(Path::new("/proc/sys/kernel/random/boot_id")).ok()?;
    let id = String::from_utf8(id).ok()?;
    Some(id.trim().to_owned()).filter(|id| !id.is_empty() && !id.contains(char::is_whitespace))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> WorkerIdentity {
        WorkerIdentity {
            worker: "job/worker 1".parse().unwrap(),
            epoch: Epoch(7),
            in_use: Some("b-o-o-t".into()),
            journals: BTreeMap::from([
                ("a b.journal".parse().unwrap(), JournalKind::Ops),
                ("#x".parse().unwrap(), JournalKind::Raw),
            ]),
        }
    }

    #[test]
    fn an_identity_reads_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(WorkerIdentity::read(dir.path()).unwrap(), None);
        identity().write(dir.path()).unwrap();
        let mut second = identity();
        second.in_use = None;
        assert_eq!(WorkerIdentity::read(dir.path()).unwrap(), Some(identity()));
        second.write(dir.path()).unwrap();
        assert_eq!(WorkerIdentity::read(dir.path()).unwrap(), Some(second));
    }

    #[test]
    fn a_damaged_identity_is_refused() {
        for bad in [
            "",
            "format 2\nworker a/b\nepoch 1\n",
            "format 1\nepoch 1\n",
            "format 1\nworker a/b\n",
            "format 1\nworker a\nepoch 1\n",
            "format 1\nworker a/b\nepoch -1\n",
            "format 1\nworker a/b\nepoch 1\njournal x y\n",
            "format 1\nworker a/b\nepoch 1\njournal ops ..\n",
            "format 1\nworker a/b\nepoch 1\nwhat\n",
        ] {
            assert!(WorkerIdentity::parse(bad).is_err(), "{bad:?}");
        }
    }
}
