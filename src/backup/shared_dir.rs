//! A directory in place of a bucket. It may be a network mount that hangs, or that is gone.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::{
    Error,
    s3::{Folder, Object},
};
use crate::{
    console::{Exit, Failure, cannot},
    env::{fs, rng, task, time},
};

/// A mount that hangs keeps no more threads than these.
const CALLS_MAX: usize = 4;
/// A call may wait for its turn, and move some megabytes.
const CALL_TIMEOUTS: u32 = 6;

#[derive(Clone)]
pub(crate) struct SharedDir {
    /// It is never created: without its mount, that would fill the local disk.
    pub(crate) root: PathBuf,
    dir: PathBuf,
    calls: Arc<Semaphore>,
    within: Duration,
}

impl SharedDir {
    pub(super) fn new(root: PathBuf, timeout: Duration) -> Self {
        Self {
            dir: root.clone(),
            root,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            within: timeout.saturating_mul(CALL_TIMEOUTS),
        }
    }

    pub(super) fn below(&self, folder: &str) -> Self {
        Self {
            dir: self.dir.join(folder),
            ..self.clone()
        }
    }

    pub(super) fn path(&self, folder: Folder) -> PathBuf {
        self.dir.join(folder.name())
    }

    async fn call<T: Send + 'static>(
        &self,
        verb: &'static str,
        path: PathBuf,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let root = self.root.clone();
        let call = async {
            let turn = self.calls.clone().acquire_owned().await;
            task::blocking(move || {
                let _turn = turn;
                fs::metadata(&root).map_err(|error| cannot("read", &root, &error))?;
                work(&path).map_err(|error| cannot(verb, &path, &error))
            })
            .await
        };
        let late = |_| {
            Failure::new(
                Exit::Timeout,
                format!(
                    "{} does not answer within {:?}",
                    self.root.display(),
                    self.within
                ),
            )
        };
        Ok(time::timeout(self.within, call)
            .await
            .map_err(late)
            .map_err(Error::Slow)??)
    }

    pub(super) async fn has(&self, name: &str) -> Result<bool, Error> {
        self.call("inspect", self.dir.join(name), fs::exists).await
    }

    pub(super) async fn put(&self, folder: Folder, name: &str, data: Bytes) -> Result<(), Error> {
        let (root, dir) = (self.root.clone(), self.path(folder));
        self.call("write", dir.join(name), move |path| {
            create_folder(&dir)?;
            make_private(&root, &dir)?;
            // Two leaders may write the same object.
            let temporary = dir.join(format!(".{:016x}.tmp", rng::u64()));
            let file = fs::open_or_create(&temporary)?;
            let written = fs::write_all_at(&file, &data, 0)
                .and_then(|()| fs::put_in_place(&file, &temporary, path));
            written.inspect_err(|_| drop(fs::remove_unsynced(&temporary)))?;
            fs::sync_dir(&dir)
        })
        .await
    }

    pub(super) async fn get(
        &self,
        folder: Folder,
        name: &str,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, Error> {
        self.call(
            "read",
            self.path(folder).join(name),
            move |path| match if_there(fs::metadata(path))? {
                Some(found) if found.len() > bytes_max || !found.is_file() => {
                    Ok(Some(Bytes::new()))
                }
                _ => match fs::read(path) {
                    // A bad sector damages this object, and not the whole store.
                    Err(error) if fs::is_bad_sector(&error) => {
                        tracing::warn!(%error, "cannot read {}", path.display());
                        Ok(Some(Bytes::new()))
                    }
                    read => Ok(if_there(read)?.map(Bytes::from)),
                },
            },
        )
        .await
    }

    pub(super) async fn folders(&self, start: &str) -> Result<Vec<String>, Error> {
        self.names(self.dir.clone(), start.into()).await
    }

    async fn names(&self, dir: PathBuf, start: String) -> Result<Vec<String>, Error> {
        self.call("list", dir, move |dir| {
            let names = if_there(fs::list_dir(dir))?
                .into_iter()
                .flatten()
                .filter_map(|it| it.into_string().ok());
            let mut names: Vec<_> = names.filter(|it| it.starts_with(&start)).collect();
            names.sort();
            // IMPORTANT: a listed object counts as archived, and `prune` deletes older ones for
            // it. Its writer may have been killed between the rename and the sync.
            fs::sync_found_dir(dir)?;
            Ok(names)
        })
        .await
    }

    pub(super) async fn list(
        &self,
        folder: Folder,
        start: &str,
        mut is_last: impl FnMut(&str) -> bool,
    ) -> Result<Vec<Object>, Error> {
        let mut names = self.names(self.path(folder), start.into()).await?;
        if let Some(last) = names.iter().position(|it| is_last(it)) {
            names.truncate(last + 1);
        }
        self.call("list", self.path(folder), move |dir| {
            let mut objects = Vec::new();
            for name in names {
                if let Some(found) = if_there(fs::metadata(dir.join(&name)))? {
                    objects.push(Object {
                        name,
                        bytes: found.len(),
                        written_unix_s: found.mtime(),
                        is_archived: false,
                    });
                }
            }
            Ok(objects)
        })
        .await
    }

    pub(super) async fn remove_empty(&self) -> Result<(), Error> {
        let folders = [Folder::Segments, Folder::Bases, Folder::Parts].map(|it| self.path(it));
        self.call("remove", self.dir.clone(), move |dir| {
            for folder in folders.iter().map(PathBuf::as_path).chain([dir]) {
                match fs::remove_dir(folder) {
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => fs::unless_missing(removed)?,
                }
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn remove(&self, folder: Folder, names: &[String]) -> Result<(), Error> {
        let names = names.to_vec();
        self.call("remove files from", self.path(folder), move |dir| {
            names
                .iter()
                .try_for_each(|name| fs::unless_missing(fs::remove_unsynced(&dir.join(name))))?;
            fs::sync_dir(dir)
        })
        .await
    }
}

/// A folder that root makes, as by `backup prune`, goes to the owner of the one around it: the servers must write there too.
fn create_folder(dir: &Path) -> io::Result<()> {
    let Some(parent) = dir.parent().filter(|_| !dir.exists()) else {
        return fs::finish_creation(dir);
    };
    create_folder(parent)?;
    fs::create_dir_all_synced(dir)?;
    match (fs::metadata(dir)?.uid(), fs::metadata(parent)?) {
        (0, around) if around.uid() != 0 => fs::give_to(dir, around.uid(), around.gid()),
        _ => Ok(()),
    }
}

/// Closes the folders between `root` and `dir` to other users. A `root` with the setgid bit is shared with its group on purpose.
fn make_private(root: &Path, dir: &Path) -> io::Result<()> {
    const SETGID: u32 = 0o2000;
    let allowed = if fs::metadata(root)?.mode() & SETGID == 0 {
        0
    } else {
        0o070
    };
    let mut folders = dir.ancestors().take_while(|it| *it != root);
    folders.try_for_each(|it| fs::restrict(it, allowed).map(drop))
}

fn if_there<T>(found: io::Result<T>) -> io::Result<Option<T>> {
    match found {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}
