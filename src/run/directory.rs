//! The directory that is given to `run`, as it is below the mount.
//!
//! ```text
//! DIR/.dos                locked by one process
//! DIR/.dos/store          the volume
//! DIR/.dos/store.damaged  a volume that was replaced, but might have had more than the cluster
//! DIR/.dos/kill-pending   not empty until `--kill-command` has ended the last program
//! DIR/.dos/importing      the id of an import that is not finished
//! DIR/.dos/imported       the originals of imported files
//! DIR/.dos/stray-TIME     files that were put into DIR while nothing was mounted
//! ```

use std::{
    ffi::OsString,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use super::mount;
use crate::{
    client::{
        ClientError, sync_tree_on,
        volume::{
            format::{self, Content, RUN_DIR, VOLUME_DIR},
            seal,
        },
    },
    env::fs::{self, File, FileSystem},
    volume::LocalVolume,
};

/// A directory that this process has locked.
#[derive(Debug)]
pub(super) struct Directory {
    /// Without links.
    pub(super) path: PathBuf,
    own: File,
    /// The directory itself, below any mount.
    bare: File,
}

/// A directory that another process has, with the source of its mount if it has one.
#[derive(Debug)]
pub(super) struct Busy(pub(super) Option<String>);

impl Directory {
    /// Creates the directory if it is missing, and clears a dead mount on it.
    pub(super) async fn lock(given: &Path) -> Result<Result<Self, Busy>, ClientError> {
        let lock = async {
            // A slash at the end would make a dead mount fail this.
            let plain: PathBuf = std::path::absolute(given)?.components().collect();
            let path = fs::canonicalize(&plain).or_else(|_| {
                fs::create_dir_all_synced(&plain)?;
                fs::canonicalize(&plain)
            })?;
            if let Some(source) = mount::clear_dead(&path).await? {
                return Ok(Err(Busy(Some(source))));
            }
            let own = loop {
                fs::create_private_dir_all_synced(&path.join(RUN_DIR))?;
                let own = fs::open(&path.join(RUN_DIR))?;
                if !fs::lock_exclusive(&own)? {
                    return Ok(Err(Busy(None)));
                }
                // A `run` that was killed with its container, or a host that went down, has left the directory sealed.
                if !seal::uncover(&path)? {
                    break own;
                }
            };
            let bare = fs::open(&path)?;
            seal::lift(&bare)?;
            Ok(Ok(Self { path, own, bare }))
        };
        lock.await
            .map_err(|e: io::Error| ClientError::local("use", given, e))
    }

    /// The path of `DIR/.dos`, which works below the mount, too.
    pub(super) fn own(&self) -> PathBuf {
        format!("/proc/self/fd/{}/", self.own.as_raw_fd()).into()
    }

    /// New descriptors of the bare directory and of the lock.
    pub(super) fn descriptors(&self) -> io::Result<(File, File)> {
        Ok((self.bare.try_clone()?, self.own.try_clone()?))
    }

    pub(super) fn volume(&self) -> PathBuf {
        self.own().join(VOLUME_DIR)
    }

    /// The files that a mount would hide.
    pub(super) fn plain_files(&self) -> Result<Vec<OsString>, ClientError> {
        let mut names =
            fs::list_content(&self.path).map_err(|e| ClientError::local("list", &self.path, e))?;
        names.retain(|name| name != RUN_DIR);
        Ok(names)
    }

    /// Gives the paths in an error as the user knows them.
    pub(super) fn explain(&self, mut error: ClientError) -> ClientError {
        let (hidden, known) = (self.own(), self.path.join(RUN_DIR).join(""));
        let (path, texts) = match &mut error {
            ClientError::Local { path, .. } => (Some(path), Vec::new()),
            ClientError::LocalState { path, why, next } => (Some(path), vec![why, next]),
            ClientError::Refused { what, why } => (None, vec![what, why]),
            ClientError::NoSuchWorker { there, .. } => (None, vec![there]),
            _ => (None, Vec::new()),
        };
        if let Some(path) = path
            && let Ok(rest) = path.strip_prefix(&hidden)
        {
            *path = known.join(rest);
        }
        for text in texts {
            *text = text.replace(&*hidden.to_string_lossy(), &known.to_string_lossy());
        }
        error
    }
}

impl Drop for Directory {
    /// A command that was refused leaves nothing in the directory.
    fn drop(&mut self) {
        if fs::list_dir(&self.own()).is_ok_and(|names| names.is_empty()) {
            fs::remove_dir(self.path.join(RUN_DIR)).ok();
        }
    }
}

/// Refuses to export a volume that may be torn, or whose attributes are corrupt.
fn require_whole(dir: &Path, volume: &Path, is_intact: bool) -> Result<(), ClientError> {
    let cause = match is_intact {
        false => "the directory was in use when its host or its disk went down, so its files may \
                  be torn and may lack synced writes"
            .into(),
        true => match format::Tree::load(volume)?.check_sets(volume, None, usize::MAX) {
            Ok(_) => return Ok(()),
            Err(error) => format!("the attributes of its files are corrupt: {error}"),
        },
    };
    Err(ClientError::Refused {
        what: format!("export {}", dir.display()),
        why: format!(
            "{cause}. `dos-cluster restore --copy` gives the cluster's files. To export these \
             files as they are, add --allow-torn"
        ),
    })
}

/// Copies the files of a directory of `run`, or of a bare volume, into the missing or empty directory `to`. Returns their number, and
/// whether the volume is known to be intact. One that may not be is refused without `allow_torn`.
pub(crate) async fn export(
    dir: &Path,
    to: &Path,
    allow_torn: bool,
) -> Result<(u64, bool), ClientError> {
    let no_volume = || {
        ClientError::unusable(
            dir,
            "it holds no volume of `dos-cluster run`",
            "give a directory that `run` has used as its --dir",
        )
    };
    if !fs::exists(dir).unwrap_or(true) {
        return Err(no_volume());
    }
    let locked = Directory::lock(dir).await?;
    let locked = locked.map_err(|_| {
        ClientError::unusable(
            dir,
            "`dos-cluster run` is using it",
            "stop that `run` first",
        )
    })?;
    let volume = format::home_in(&locked.path);
    if LocalVolume::is_half_repaired(&volume) {
        return Err(ClientError::unusable(
            dir,
            "a resync was interrupted, so the directory has a mix of old and new files",
            "start `dos-cluster run` there to finish the resync, or get the files with \
             `dos-cluster restore --copy`",
        ));
    }
    if !volume.join(format::JOURNAL).exists() {
        return Err(no_volume());
    }
    let is_intact = LocalVolume::is_intact(&volume).unwrap_or(false);
    if !allow_torn {
        require_whole(dir, &volume, is_intact)?;
    }
    let failed = |e| ClientError::local("export to", to, e);
    if is_inside(to, &locked.path) {
        return Err(ClientError::unusable(
            to,
            "it is inside the directory that is being exported",
            "choose another directory",
        ));
    }
    let content = Content::copy_to(to);
    fs::create_private_dir_all(to).map_err(failed)?;
    if !fs::list_content(to).map_err(failed)?.is_empty() {
        return Err(ClientError::unusable(
            to,
            "it is not empty",
            "choose another directory",
        ));
    }
    let disk = FileSystem::of(to).map_err(failed)?;
    let files = format::export(
        &volume,
        &fs::canonicalize(to).map_err(failed)?,
        content,
        &[],
    )
    .inspect_err(|_| {
        // A file that was copied in part has its full length, and would pass for whole.
        for name in fs::list_content(to).unwrap_or_default() {
            let path = to.join(name);
            fs::remove_unsynced(&path)
                .or_else(|_| fs::remove_tree(&path))
                .ok();
        }
    })?;
    sync_tree_on(&disk, to).map_err(|(path, e)| ClientError::local("sync", path, e))?;
    Ok((files, is_intact))
}

/// Whether `path`, which need not exist yet, leads into the canonical `directory`.
pub(super) fn is_inside(path: &Path, directory: &Path) -> bool {
    let path = std::path::absolute(path).unwrap_or_default();
    let nearest = path
        .ancestors()
        .find_map(|path| fs::canonicalize(path).ok());
    nearest.is_some_and(|nearest| nearest.starts_with(directory))
}
