//! The directory that a worker has for itself: what is checked before anything is fenced, and how its new content appears.
//!
//! ```text
//! DIR.restoring-7      the staging directory; its files become DIR
//! DIR.replaced-7       what was in DIR before, until the new one is in place
//! ```
//!
//! A missing or empty DIR appears by one rename, with all its content. An existing one is moved away first. If the second rename
//! fails, the old DIR is moved back. If the machine or the process ends between the two renames, the next restore into DIR moves it
//! back before it does anything else. So old and new content are never mixed, and the old one is removed only when the new one's name
//! is durable.
//!
//! A directory that cannot be replaced by one with the same owner, such as a volume or a service's directory below a parent of root,
//! stays, and its content is replaced ([`in_place`]). Then the staging directory is inside it.

use std::{
    collections::HashSet,
    ffi::OsString,
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
};

use super::in_place;
use crate::{
    client::{
        ClientError, WorkerIdentity,
        files::sync_dir,
        identity::{DirectoryLock, LOCK_FILE, is_marked},
        local_journal::Segments,
        replay::PathMap,
        restore::{
            listed::Listed,
            mounts,
            options::RestoreOptions,
            owner::{Created, Owner, give_permissions, make_dir, make_private, nearest},
            staging::lock_if_used,
            staging::{Numbered, remove},
        },
        volume::format,
    },
    domain::{Epoch, WorkerRef},
    env::fs,
};

/// Which of the restored files have groups and modes of their own.
#[derive(Debug)]
pub(in crate::client::restore) enum Modes {
    /// All, with the top directory.
    OfVolume,
    /// These entries of the top directory with all below them, and maybe that directory itself.
    Of {
        names: HashSet<OsString>,
        has_top: bool,
    },
}

/// The target directory of a restore.
#[derive(Debug)]
pub(in crate::client::restore) struct TargetDir {
    /// As it was given. May be a link to `directory`.
    named: PathBuf,
    directory: PathBuf,
    parent: PathBuf,
    name: OsString,
    force: bool,
    /// Whether the command would accept `--force`.
    pub(in crate::client::restore) takes_force: bool,
    rules: Vec<(String, String)>,
    worker: WorkerRef,
    /// The worker's journals in the cluster.
    journals: Listed,
    /// Whether the directory itself stays, and only its content is replaced.
    stays: bool,
    /// Lock on the present directory, if a worker has used it.
    lock: Option<DirectoryLock>,
}

impl TargetDir {
    pub(in crate::client::restore) fn new(
        options: &RestoreOptions,
        listed: &Listed,
    ) -> Result<Self, ClientError> {
        let find = |e| ClientError::local("find", &options.to, e);
        let named = std::path::absolute(&options.to).map_err(find)?;
        let named: PathBuf = named.components().collect(); // without a slash at its end
        let is_link = fs::symlink_metadata(&named).is_ok_and(|found| found.is_symlink());
        let directory = if is_link || named.file_name().is_none() {
            fs::canonicalize(&named).map_err(find)?
        } else {
            named.clone()
        };
        let (Some(parent), Some(name)) = (directory.parent(), directory.file_name()) else {
            return Err(ClientError::unusable(
                directory,
                "the root directory cannot be the target of a restore",
                "choose another directory",
            ));
        };
        let target = Self {
            parent: parent.to_owned(),
            name: name.to_owned(),
            force: options.force,
            takes_force: true,
            rules: options.map.clone(),
            worker: options.worker.clone(),
            journals: listed.clone(),
            stays: false,
            lock: None,
            named,
            directory,
        };
        let rules = target.path_map(target.directory.clone()).check_rules();
        rules.map_err(|refusal| ClientError::BadRequest {
            what: format!("restore into {}", target.named.display()),
            why: format!(
                "{refusal}; the destination of each path rule (--map) must be a valid path inside \
                 the target directory"
            ),
        })?;
        Ok(target)
    }

    /// Refuses whatever is known to fail later, and creates the directory's parents. First puts back what an interrupted restore has
    /// moved away.
    pub(in crate::client::restore) fn check(&mut self) -> Result<Created, ClientError> {
        self.check_outside_mount()?;
        let created = make_dir(&self.parent)?;
        // A killed restore may have renamed its result into place without a sync.
        fs::sync_found_dir(&self.parent)
            .map_err(|e| ClientError::local("sync", &self.parent, e))?;

        if let Some(moved) = self.moved_away()? {
            self.lock = lock_if_used(&moved)?;
            let back = fs::rename(&moved, &self.directory).and_then(|()| sync_dir(&self.parent));
            back.map_err(|e| {
                ClientError::local("undo an interrupted restore by renaming", moved, e)
            })?;
        }
        if self.is_there()? {
            self.check_kind()?;
            self.take_lock()?;
            in_place::undo(&self.directory)?;
            let directory = self.directory.clone();
            let content = self.content(&directory)?;
            self.check_leave(&content, "it is not empty")?;
        }
        Ok(created)
    }

    /// Returns what a restore would replace. Refuses the directory if even `force` would not help. Changes nothing.
    pub(in crate::client::restore) fn look(&mut self) -> Result<Vec<PathBuf>, ClientError> {
        self.check_outside_mount()?;
        let at = match self.moved_away()? {
            Some(moved) => moved,
            None if self.is_there()? => {
                self.check_kind()?;
                self.directory.clone()
            }
            None => return Ok(Vec::new()),
        };
        self.take_lock()?;
        let content = self.content(&at)?;
        Ok(content.iter().map(|name| self.named.join(name)).collect())
    }

    /// Where a restore into it is prepared.
    pub(in crate::client::restore) fn staging(&self) -> Numbered {
        match self.stays {
            true => Numbered::new(&self.directory, in_place::STAGING),
            false => self.beside("restoring"),
        }
    }

    /// Maps the paths of operations into the directory `root`, which becomes this one: a rule that leads to an absolute path inside
    /// this one leads to the same place there.
    pub(in crate::client::restore) fn path_map(&self, root: PathBuf) -> PathMap {
        let rule = |(old, new): &(String, String)| {
            let path = Path::new(new);
            let inside = path.strip_prefix(&self.named);
            let inside = inside.or_else(|_| path.strip_prefix(&self.directory));
            let new = inside.map_or(new.as_bytes(), |inside| inside.as_os_str().as_bytes());
            (old.as_bytes().to_vec(), new.to_vec())
        };
        PathMap {
            root,
            rebase: self.rules.iter().map(rule).collect(),
        }
    }

    /// Gives the new content to the owner of the directory, or of the one around it, and opens it no wider than it was.
    pub(in crate::client::restore) fn give(
        &self,
        files: &Path,
        modes: Modes,
    ) -> Result<(), ClientError> {
        let is_volume = matches!(modes, Modes::OfVolume);
        let (has_top, keeps_groups) = match modes {
            Modes::OfVolume => (true, true),
            Modes::Of { names, has_top } => {
                make_private(files, &self.directory, &names)?;
                (has_top, !names.is_empty())
            }
        };
        if !self.is_there()? {
            return Owner::of(&self.parent)?.give_tree(files, keeps_groups);
        }
        let root = fs::metadata(files).map_err(|e| ClientError::local("inspect", files, e))?;
        let owner = Owner::of(&self.directory)?;
        owner.give(files)?;
        owner.give_tree(files, keeps_groups)?;
        if !self.stays {
            owner.give_group(files)?;
        }
        give_permissions(&self.directory, files, is_volume)?;

        if has_top {
            let directory = if self.stays { &self.directory } else { files };
            format::close_like(directory, files, (root.mode(), root.gid()))
                .map_err(|e| ClientError::local("change the mode of", directory, e))?;
        }
        Ok(())
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Makes `files`, which is durable, the new content. Returns what could not be removed of the old one.
    pub(in crate::client::restore) fn put_in_place(
        mut self,
        files: &Path,
        epoch: Epoch,
        is_volume: bool,
    ) -> Result<Vec<PathBuf>, ClientError> {
        if self.is_there()? {
            // The directory may have changed since the check; nothing is ever replaced without `force`.
            self.take_lock()?;
            let content = in_place::content(&self.directory, self.stays)?;
            self.check_leave(&content, "files appeared in it during the restore")?;
        }
        let (replaced, removing) = (self.beside("replaced"), self.beside("removing"));
        let mut left = Vec::new();
        if self.stays || !swap(files, &self.directory, &replaced.free(epoch.0))? {
            if self.lock.is_none() {
                self.lock = Some(DirectoryLock::take(&self.directory)?);
                // The worker will lock the same file.
                let file = self.directory.join(LOCK_FILE);
                Owner::of(&self.directory)?.give(&file)?;
            }
            in_place::replace(&self.directory, files, is_volume)?;
            left.extend(in_place::clean(&self.directory)?);
        } else {
            // IMPORTANT: the new name must be durable before the old content is removed.
            let synced = sync_dir(&self.parent);
            synced.map_err(|e| ClientError::local("sync", &self.parent, e))?;
        }
        // Also remove old content that earlier restores have moved away and not removed. Rename it first, for a partly removed
        // directory must not be taken for one to be moved back.
        for (number, path) in replaced.all().unwrap_or_default() {
            if fs::rename(&path, &removing.path(number)).is_err() {
                left.extend(remove([path]));
            }
        }
        let removing = removing.all().unwrap_or_default().into_iter();
        left.extend(remove(removing.map(|(_, path)| path)));
        Ok(left)
    }

    fn beside(&self, what: &str) -> Numbered {
        let mut prefix = self.name.clone();
        prefix.push(format!(".{what}-"));
        Numbered::new(&self.parent, prefix)
    }

    /// Whether something exists under its name.
    fn is_there(&self) -> Result<bool, ClientError> {
        match fs::symlink_metadata(&self.directory) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(ClientError::local("inspect", &self.directory, error)),
        }
    }

    /// The directory that an interrupted restore has moved away, if nothing has taken its place.
    fn moved_away(&self) -> Result<Option<PathBuf>, ClientError> {
        if self.is_there()? {
            return Ok(None);
        }
        let newest = self.beside("replaced").all()?.pop();
        Ok(newest.map(|(_, path)| path))
    }

    /// Refuses a place in the mount of the worker's own `run`, which ends at a takeover.
    fn check_outside_mount(&self) -> Result<(), ClientError> {
        let real = fs::canonicalize(&nearest(&self.directory)).unwrap_or_default();
        let own = Some(mounts::source_of(&self.worker));
        if real.ancestors().any(|at| mounts::source_at(at) == own) {
            let why = "it is in the mount that `dos-cluster run` has made for this worker, and the \
                worker's program is using the files there";
            return Err(self.refuse(
                why,
                "choose an empty directory outside the mount, and copy the files from there",
            ));
        }
        Ok(())
    }

    /// Refuses anything that exists there but is not a replaceable directory, and finds out whether it can be replaced itself.
    fn check_kind(&mut self) -> Result<(), ClientError> {
        // The lock lifts a seal that `run` has left, which may be a mount.
        if format::volume_in(&self.directory).is_some() {
            self.take_lock()?;
        }
        let found = fs::symlink_metadata(&self.directory)
            .map_err(|e| ClientError::local("inspect", &self.directory, e))?;
        if !found.is_dir() {
            return Err(self.refuse("it is not a directory", "choose another directory"));
        }
        if !self.force
            && let Some((_, left)) = self.beside("replaced").all().unwrap_or_default().last()
        {
            let left = left.display();
            let why = format!(
                "{left} holds this directory's old content, left by an interrupted restore"
            );
            let next = match self.takes_force {
                true => "move that away, or let it be replaced with --force",
                false => "move that away",
            };
            return Err(self.refuse(&why, next));
        }
        let real = self.real(&self.directory)?;
        let mounted = mounts::at_or_below(&real);
        if let Some(inside) = mounted.iter().find(|point| **point != real) {
            let why = format!("something is mounted inside it, at {}", inside.display());
            return Err(self.refuse(&why, "unmount that, or choose another directory"));
        }
        let parent = fs::metadata(&self.parent);
        let parent = parent.map_err(|e| ClientError::local("inspect", &self.parent, e))?;
        let is_volume = !mounted.is_empty()
            || parent.dev() != found.dev()
            || fs::exists(&real.join(in_place::LOST_AND_FOUND)).unwrap_or_default();
        self.stays = is_volume || !self.may_have_twin()?;
        Ok(())
    }

    /// Whether this user can create a directory beside it with the same owner.
    fn may_have_twin(&self) -> Result<bool, ClientError> {
        let owner = Owner::of(&self.directory)?;
        let twin = self.staging().free(0);
        let made = fs::create_dir(&twin).and_then(|()| owner.try_give(&twin));
        fs::remove_dir(&twin).ok();
        Ok(made.is_ok() && fs::may_replace(&self.directory).unwrap_or_default())
    }

    /// Lists the content that would be replaced. Refuses a directory that is certainly not meant.
    fn content(&mut self, at: &Path) -> Result<Vec<OsString>, ClientError> {
        let content = in_place::content(at, self.stays)?;
        // Check this before `force` is suggested.
        let is_own = match WorkerIdentity::read(&format::home_in(&in_place::old_content_of(at)?)) {
            Ok(Some(found)) if found.worker == self.worker => true,
            Ok(Some(found)) => {
                let why = format!("it is the directory of worker {}", found.worker);
                return Err(self.refuse(
                    &why,
                    "choose another directory, or remove this one yourself",
                ));
            }
            Ok(None) => is_marked(at)?,
            Err(error) => return Err(error),
        };
        self.check_inhabitants(at, is_own || content.is_empty())?;
        if !is_own {
            self.check_foreign_journals(&content)?;
            self.check_not_in_service(at, &content)?;
        }
        // Content that an interrupted restore has moved away could be moved.
        if self.stays
            && !is_marked(at)?
            && let Some(fixed) = content
                .iter()
                .find(|name| !fs::may_replace(&at.join(name)).unwrap_or_default())
        {
            let why = format!(
                "this user may not replace {} in that directory",
                fixed.display()
            );
            return Err(self.refuse(
                &why,
                "restore as the file's owner, or choose another directory",
            ));
        }
        Ok(content)
    }

    /// Refuses to remove the directory that this process works in, or the user's home. If it is such a directory itself, it stays, and
    /// gets new content, provided that it `may_be_filled`.
    fn check_inhabitants(&mut self, at: &Path, may_be_filled: bool) -> Result<(), ClientError> {
        let real = self.real(at)?;
        for (path, why, next) in [
            (
                std::env::current_dir().ok(),
                "it contains the working directory of this process, which the restore would replace",
                "choose another target, or `cd` out of this one first",
            ),
            (
                std::env::home_dir(),
                "it holds your home directory",
                "choose another directory",
            ),
        ] {
            let path = path.map(|path| fs::canonicalize(&path).unwrap_or(path));
            match path {
                Some(path) if path == real && may_be_filled => self.stays = true,
                Some(path) if path.starts_with(&real) => return Err(self.refuse(why, next)),
                _ => {}
            }
        }
        Ok(())
    }

    /// Refuses a directory that legacy workers share. They leave no identity in it, but their journals show it.
    fn check_foreign_journals(&self, content: &[OsString]) -> Result<(), ClientError> {
        let is_foreign = |name: &&OsString| {
            let is_listed = |name: &str| self.journals.keys().any(|known| known.as_str() == name);
            name.as_bytes().ends_with(b".journal") && !name.to_str().is_some_and(is_listed)
        };
        let Some(foreign) = content.iter().find(is_foreign) else {
            return Ok(());
        };
        let why = format!(
            "it holds journals that are not this worker's, such as {}, and the whole directory \
             would be replaced",
            foreign.display()
        );
        Err(self.refuse(&why, "choose a directory that no other worker uses"))
    }

    /// Refuses to replace the files of a running program, or what the servers and their backups store.
    fn check_not_in_service(&self, at: &Path, content: &[OsString]) -> Result<(), ClientError> {
        let source = mounts::source_at(&self.real(at)?).unwrap_or_default();
        let inner = content.iter().map(|name| at.join(name));
        let why = match source.strip_prefix(mounts::RUN_SOURCE) {
            _ if content.is_empty() => None,
            Some(worker) => Some(format!("it is the mount of worker {worker}")),
            None => std::iter::once(at.to_owned())
                .chain(inner)
                .find_map(|path| {
                    let what = stored_in(&path)?;
                    Some(format!("{} is {what}", path.display()))
                }),
        };
        why.map_or(Ok(()), |why| {
            Err(self.refuse(&why, "choose another directory"))
        })
    }

    /// Refuses to replace any content without `force`.
    fn check_leave(&self, content: &[OsString], why: &str) -> Result<(), ClientError> {
        if self.force || content.is_empty() {
            return Ok(());
        }
        let next = match self.is_ahead() {
            _ if !self.takes_force => "choose an empty directory, and copy the files from there",
            true => {
                "it may hold changes that the cluster lacks, which --force would destroy: start the worker there, or choose another directory"
            }
            false => "choose another directory, or replace its content with --force",
        };
        Err(self.refuse(why, next))
    }

    /// Whether the directory has more of a journal than the cluster, or is from a cluster that was lost.
    fn is_ahead(&self) -> bool {
        let home = format::home_in(&self.directory);
        let Ok(Some(identity)) = WorkerIdentity::read(&home) else {
            return false;
        };
        let mut eras = self.journals.values().map(|it| it.epoch.era());
        eras.any(|era| era > identity.epoch.era())
            || identity.journals.keys().any(|name| {
                let there = self.journals.get(name).map_or(0, |listed| listed.bytes);
                matches!(Segments::length_of(&home, name), Ok(Some(here)) if here.0 > there)
            })
    }

    /// Locks the present directory, so that no worker uses it; fails if one does.
    fn take_lock(&mut self) -> Result<(), ClientError> {
        if self.lock.is_none() {
            self.lock = lock_if_used(&self.directory)?;
        }
        Ok(())
    }

    fn real(&self, path: &Path) -> Result<PathBuf, ClientError> {
        fs::canonicalize(path).map_err(|e| ClientError::local("find", path, e))
    }

    fn refuse(&self, why: &str, next: &str) -> ClientError {
        ClientError::unusable(self.named.clone(), why, next)
    }
}

/// What dos-cluster itself keeps in a directory, going by the names in its formats.
fn stored_in(directory: &Path) -> Option<&'static str> {
    let has = |name: &str| fs::exists(&directory.join(name)).unwrap_or(false);
    let name = directory.file_name()?.as_bytes();
    if has("IDENTITY") && has("state") {
        Some("a server's data directory")
    } else if has("BACKUP") && has("image") {
        Some("a backup")
    } else {
        name.starts_with(b"dos-archive-").then_some("an archive")
    }
}

/// Renames `new` to `target`. An existing `target` with content is moved to `old`, and back if the second rename fails. Returns false,
/// with nothing changed, if it cannot be moved.
fn swap(new: &Path, target: &Path, old: &Path) -> Result<bool, ClientError> {
    // Also replaces an empty directory.
    let Err(error) = fs::move_tree(new, target) else {
        return Ok(true);
    };
    let exists = fs::exists(target).map_err(|e| ClientError::local("inspect", target, e))?;
    if !exists {
        return Err(ClientError::local("rename", new, error));
    }
    if fs::rename(target, old).is_err() {
        return Ok(false);
    }
    let Err(error) = fs::move_tree(new, target) else {
        return Ok(true);
    };
    if let Err(back) = fs::rename(old, target) {
        return Err(ClientError::unusable(
            target,
            format!(
                "it could not be replaced ({error}), and the old directory could not be \
                 put back ({back})"
            ),
            format!("the old directory is now {}: rename it back", old.display()),
        ));
    }
    Err(ClientError::local("rename", new, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replacement_that_fails_half_way_puts_the_old_content_back() {
        let dir = tempfile::tempdir().unwrap();
        let (target, old) = (dir.path().join("dir"), dir.path().join("dir.replaced-2"));
        fs::create_dir(&target).unwrap();
        fs::open_or_create(&target.join("precious")).unwrap();
        let missing = dir.path().join("missing");
        let error = swap(&missing, &target, &old).unwrap_err();
        assert!(error.to_string().contains("missing"), "{error}");
        assert!(fs::exists(&target.join("precious")).unwrap());
        assert!(!fs::exists(&old).unwrap());
    }
}
