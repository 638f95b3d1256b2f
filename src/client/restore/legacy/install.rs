//! Installs a restored legacy worker into a directory that it shares with other workers: file by file, without touching theirs.

use std::{
    collections::{BTreeSet, HashSet},
    ffi::OsString,
    io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use super::{
    event_log,
    family::Family,
    steps::{CHECKPOINT_IDS, Step, steps},
};
use crate::{
    client::{
        ClientError, WorkerIdentity,
        files::sync_dir,
        restore::{
            mounts,
            options::RestoreOptions,
            owner::{Created, Owner, give_permissions, make_dir, make_private},
            staging::{Numbered, Staging, is_half_installed, remove, unfinished},
        },
    },
    domain::{Addresses, JournalName},
    env::fs,
};

pub(super) const LOCAL_KEYS: &str = "local-keys";
/// The roles of a legacy worker's addresses, and the suffixes of the files that hold them.
pub(super) const ROLES: [(&str, &str); 2] = [("control", "tcp-control"), ("data", "tcp-data")];
const JOURNAL_SUFFIX: &str = ".journal";

/// The file name of the event log that this journal copies.
pub(super) fn event_log_of(journal: &JournalName) -> &str {
    let name = journal.as_str();
    name.strip_suffix(JOURNAL_SUFFIX).unwrap_or(name)
}

/// Whether an event log has any bytes: a worker that finds an empty part exits.
pub(super) fn has_events(staging: &Staging, log: &JournalName) -> bool {
    fs::metadata(staging.journal(log)).is_ok_and(|found| found.len() > 0)
}

/// A directory that legacy workers share, and the family to be restored there.
#[derive(Debug, Clone)]
pub(super) struct SharedDir {
    pub(super) directory: PathBuf,
    family: Family,
    force: bool,
}

impl SharedDir {
    pub(super) fn new(options: &RestoreOptions, family: &Family) -> Result<Self, ClientError> {
        let directory = std::path::absolute(&options.to)
            .map_err(|e| ClientError::local("find", &options.to, e))?;
        Ok(Self {
            directory,
            family: family.clone(),
            force: options.force,
        })
    }

    /// Where a restore is prepared.
    pub(super) fn staging(&self) -> Numbered {
        let prefix = format!(".{}.restoring-", self.family.prefix);
        Numbered::new(&self.directory, prefix)
    }

    /// Finds the worker's files that exist and would be replaced or removed. Refuses the directory if even `force` would not
    /// help. Changes nothing.
    pub(super) fn look(&self) -> Result<Vec<OsString>, ClientError> {
        let directory = &self.directory;
        if let Some(found) = WorkerIdentity::read(directory)? {
            let why = format!(
                "it is the directory of worker {}, which is not a legacy worker",
                found.worker
            );
            return Err(self.refuse(directory, why, "choose another directory"));
        }
        let existing = self.existing(&BTreeSet::new())?;
        let real = fs::canonicalize(directory).unwrap_or_else(|_| directory.clone());
        let mounted = mounts::at_or_below(&real);
        for name in &existing {
            let path = directory.join(name);
            if mounted.contains(&real.join(name)) {
                let why = "something is mounted there, so it cannot be replaced".to_owned();
                return Err(self.refuse(&path, why, "unmount it, or choose another directory"));
            }
            if !fs::may_replace(&path).unwrap_or_default() {
                let why = "this user may not replace it".to_owned();
                let next = "restore as its owner, or choose another directory";
                return Err(self.refuse(&path, why, next));
            }
        }
        Ok(existing)
    }

    /// Refuses whatever is known to fail later, and creates the directory.
    pub(super) fn check(&self) -> Result<Created, ClientError> {
        let created = make_dir(&self.directory)?;
        self.check_leave(&self.look()?)?;
        Ok(created)
    }

    /// The existing files among those that every such worker has, and the `new` ones.
    fn existing(&self, new: &BTreeSet<OsString>) -> Result<Vec<OsString>, ClientError> {
        let mut names = match fs::list_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|e| ClientError::local("list", &self.directory, e))?,
        };
        names.retain(|name| self.family.is_known(name.as_bytes()) || new.contains(name));
        for name in &names {
            let path = self.directory.join(name);
            if fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir()) {
                let why = "it is a directory, but the restore must create a file with that name"
                    .to_owned();
                return Err(self.refuse(&path, why, "move the directory away"));
            }
        }
        Ok(names)
    }

    /// Refuses to replace existing files without `force`, unless an interrupted restore has put them there.
    fn check_leave(&self, existing: &[OsString]) -> Result<(), ClientError> {
        let prefix = &self.family.prefix;
        let (count, first) = match existing {
            _ if self.force => return Ok(()),
            [] => return Ok(()),
            [only] => (format!("a file of {prefix} is there"), only),
            [first, ..] => (
                format!("{} files of {prefix} are there", existing.len()),
                first,
            ),
        };
        // This file comes last: with it, the worker may have been started.
        let last = OsString::from(self.family.file(CHECKPOINT_IDS));
        if !existing.contains(&last) && is_half_installed(&self.staging())? {
            return Ok(());
        }
        let why = format!("{count}, such as {}", first.display());
        let next = "choose another directory, or replace them with --force";
        Err(self.refuse(&self.directory, why, next))
    }

    fn refuse(&self, path: &Path, why: String, next: &str) -> ClientError {
        ClientError::unusable(path, why, next)
    }

    /// Adds the files that the operations do not make: event logs, the file of keys, addresses.
    pub(super) fn complete(
        &self,
        staging: &Staging,
        addresses: Option<&Addresses>,
        first_id: Option<u64>,
    ) -> Result<(), ClientError> {
        let files = staging.files();
        let keys = files.join(self.family.file(LOCAL_KEYS));
        fs::open_or_create(&keys).map_err(|e| ClientError::local("create", &keys, e))?;
        for log in self
            .family
            .logs
            .iter()
            .filter(|log| has_events(staging, log))
        {
            let file = files.join(event_log_of(log));
            event_log::write(&staging.journal(log), &file, first_id)?;
        }
        for (role, suffix) in ROLES {
            let Some((host, port)) = addresses.and_then(|addresses| addresses.host_and_port(role))
            else {
                continue;
            };
            let path = files.join(self.family.file(suffix));
            let text = format!("{host}\n{port}\n");
            let written = fs::open_or_create(&path).and_then(|file| {
                file.set_len(0)?;
                fs::write_all_at(&file, text.as_bytes(), 0)
            });
            written.map_err(|e| ClientError::local("write", &path, e))?;
        }
        Ok(())
    }

    /// Gives the new files to the owner of the old ones, or of the directory if there are none. One that replaces another gets its
    /// mode, too.
    pub(super) fn give(&self, staging: &Staging) -> Result<(), ClientError> {
        let (files, journals) = (staging.files(), staging.journals());
        let existing = self.existing(&BTreeSet::new())?;
        let like = existing.first().map(|name| self.directory.join(name));
        let owner = Owner::of(like.as_ref().unwrap_or(&self.directory))?;
        for new in [&files, &journals] {
            make_private(new, &self.directory, &HashSet::new())?;
            owner.give_tree(new, false)?;
        }
        for name in &existing {
            let new = [&files, &journals].map(|directory| directory.join(name));
            for new in new.iter().filter(|new| fs::exists(new).unwrap_or_default()) {
                give_permissions(&self.directory.join(name), new, false)?;
            }
        }
        Ok(())
    }

    /// Puts everything into place; the staged files are durable. Returns directories that could not be removed.
    pub(super) fn install(self, staging: &Staging) -> Result<Vec<PathBuf>, ClientError> {
        let mut new = BTreeSet::new();
        let mut from = Vec::new();
        for (name, path) in staged(staging)? {
            new.insert(name.clone());
            from.push((name, path));
        }
        let old = self.existing(&new)?;
        self.check_leave(&old)?; // it may have been filled since
        let old: BTreeSet<_> = old.into_iter().collect();
        staging.begin_install()?;
        let steps = steps(&self.family, &new, &old);
        for (done, step) in steps.iter().enumerate() {
            if let Err(error) = self.take(step, &from) {
                if old.is_empty() {
                    self.take_back(&steps[..done]);
                }
                return Err(error);
            }
        }
        // Whose files these are is clear again.
        Ok(remove(unfinished(&self.staging())?))
    }

    fn take(&self, step: &Step, from: &[(OsString, PathBuf)]) -> Result<(), ClientError> {
        let directory = &self.directory;
        match step {
            Step::Remove(name) => {
                let path = directory.join(name);
                fs::remove_file(&path).map_err(|e| ClientError::local("remove", path, e))
            }
            Step::Place(name) => {
                let place = |(_, path): &(OsString, PathBuf)| {
                    let placed = fs::rename(path, &directory.join(name));
                    placed.map_err(|e| ClientError::local("rename", path, e))
                };
                from.iter()
                    .find(|(known, _)| known == name)
                    .map_or(Ok(()), place)
            }
            Step::Sync => sync_dir(directory).map_err(|e| ClientError::local("sync", directory, e)),
        }
    }

    /// Removes what was placed, the last first. A worker cannot start from any state in between.
    fn take_back(&self, done: &[Step]) {
        for step in done.iter().rev() {
            if let Step::Place(name) = step {
                // What cannot be removed is named as being in the way by the next restore.
                fs::remove_file(self.directory.join(name)).ok();
            }
        }
    }
}

/// The names and paths of all staged files, journals included.
pub(super) fn staged(staging: &Staging) -> Result<Vec<(OsString, PathBuf)>, ClientError> {
    let mut staged = Vec::new();
    for directory in [staging.files(), staging.journals()] {
        let names = fs::list_dir(&directory);
        let names = names.map_err(|e| ClientError::local("list", &directory, e))?;
        staged.extend(names.into_iter().map(|name| {
            let path = directory.join(&name);
            (name, path)
        }));
    }
    Ok(staged)
}
