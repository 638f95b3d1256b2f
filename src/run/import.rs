//! Creates a volume: an empty one, or one with the files that are in the directory.
//!
//! An import notes a random id, copies the files, writes the id to `format`, waits until that is durable, and only then moves the
//! originals away. After an interruption the id tells whether to copy again or to go on moving.

use std::{
    collections::HashMap,
    ffi::{OsStr, OsString},
    io,
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::MetadataExt,
    },
    path::{Path, PathBuf},
};

use rustix::fs::Timespec;
use tokio::runtime::Handle;

use super::{
    Host, Run,
    directory::Directory,
    links,
    live::{BACKLOG_BYTES_MAX, Volume},
    seal::Seal,
    volume::now,
};
use crate::{
    client::{
        ClientError,
        volume::format::{Dropped, Inode, ROOT, RUN_DIR, origin_of, read_data},
    },
    domain::Offset,
    env::{fs, rng, task, time},
};

const IMPORTING: &str = "importing";
const IMPORTED: &str = "imported";
const LINKS_NAMED_MAX: usize = 5;
const FAILURE_SENT_WITHIN: time::Duration = time::Duration::from_secs(10);

/// What becomes of the plain files in a host's directory.
#[derive(Clone, Copy)]
pub(super) struct Creation<'a> {
    pub(super) run: &'a Run,
    pub(super) host: &'a Host,
    pub(super) directory: &'a Directory,
}

impl Creation<'_> {
    /// Refuses plain files, or notes that they are to be imported.
    pub(super) fn check_plain_files(&self, has_data: bool) -> Result<(), ClientError> {
        let directory = self.directory;
        let Some(name) = directory.plain_files()?.into_iter().next() else {
            if self.run.import && self.run.standby && !has_data && !directory.volume().exists() {
                return Err(self.host.refuse(
                    "there is nothing to import on this host; first start `run` on the host that \
                     has the files",
                ));
            }
            return Ok(());
        };
        if self.is_settled() {
            return Ok(());
        }
        if (has_data || directory.volume().exists()) && !self.is_importing() {
            return Err(self.on_both_sides(&name));
        }
        if !self.run.import {
            let (dir, name) = (self.run.dir.display(), name.display());
            return Err(self.host.refuse(format!("{dir} has files, such as {name}; import them with --import, or choose an empty directory")));
        }
        self.check_links()?;
        begin_import(directory)
    }

    /// Refuses links through which the program would write outside the mount.
    fn check_links(&self) -> Result<(), ClientError> {
        if self.run.allows_outside_links {
            return Ok(());
        }
        let links = links::leading_out(&self.directory.path, &self.directory.plain_files()?)
            .map_err(|e| ClientError::local("import", &self.run.dir, e))?;
        let named = links.iter().take(LINKS_NAMED_MAX);
        let mut named: Vec<_> = named
            .map(|(link, target)| format!("{} -> {}", link.display(), target.display()))
            .collect();
        if let Some(more @ 1..) = links.len().checked_sub(LINKS_NAMED_MAX) {
            named.push(format!("{more} more"));
        }
        match named.is_empty() {
            true => Ok(()),
            false => Err(self.host.refuse(format!(
                "what the program writes through a symbolic link that leads out of the directory \
                 would not be in the cluster: {}. Replace each such link with its target, or add \
                 --allow-outside-links to import only the links",
                named.join(", ")
            ))),
        }
    }

    fn on_both_sides(&self, name: &OsStr) -> ClientError {
        self.host.refuse(format!(
            "the worker has data already, and {} has other files, such as {}; move those files \
             away, or import them as another worker",
            self.run.dir.display(),
            name.display()
        ))
    }

    /// Refuses originals that have changed since they were copied.
    fn verify(
        &self,
        volume: &mut Volume,
        directory: &Path,
        names: &[OsString],
        parent: usize,
    ) -> Result<(), ClientError> {
        for name in names {
            let path = directory.join(name);
            let failed = |e| ClientError::local("import", &path, e);
            let found = fs::symlink_metadata(&path).map_err(failed)?;
            let copy = volume
                .lookup(parent, name)
                .and_then(|number| volume.stat(number))
                .ok();
            let copy = copy.filter(|copy| copy.inode.modified == inode_of(&found).modified);
            let Some(copy) = copy.filter(|copy| !found.is_file() || copy.bytes == found.len())
            else {
                return Err(self.differs(&path));
            };
            if found.is_dir() {
                self.verify(
                    volume,
                    &path,
                    &fs::list_dir(&path).map_err(failed)?,
                    copy.number,
                )?;
            }
        }
        Ok(())
    }

    fn differs(&self, original: &Path) -> ClientError {
        let (path, own) = (original.display(), self.directory.path.join(RUN_DIR));
        self.host.refuse(format!(
            "{path} differs from what was imported into the cluster. To use the cluster's \
             version, move that file away. To keep the local version, first move any files in \
             {0}/{IMPORTED} back to --dir, then remove {0}, and then import the files as another \
             worker",
            own.display()
        ))
    }

    pub(super) fn is_importing(&self) -> bool {
        self.directory.own().join(IMPORTING).exists()
    }

    /// The id of this host's unfinished import.
    fn id(&self) -> Option<String> {
        let id = fs::read(self.directory.own().join(IMPORTING)).ok()?;
        Some(String::from_utf8_lossy(&id).into_owned())
    }

    /// For a standby whose copy follows: does now what could fail at its promotion. Returns false while the volume is being created.
    pub(super) async fn catch_up(&self) -> Result<bool, ClientError> {
        match origin_of(&self.directory.volume())? {
            Some(origin) => self.resume(&origin).await.map(|()| true),
            None => Ok(false),
        }
    }

    /// Finishes this host's import, if it has one, for a volume that is complete and durable. Other hosts may have changed that volume
    /// since, so only the times of the originals tell whether they are still what was copied.
    async fn resume(&self, origin: &str) -> Result<(), ClientError> {
        let Some(id) = self.id() else { return Ok(()) };
        let (names, note) = (
            self.directory.plain_files()?,
            self.directory.own().join(IMPORTING),
        );
        if let Some(name) = names.first().filter(|_| origin != id) {
            self.finish(&[])?;
            return Err(self.on_both_sides(name));
        }
        let paths = names
            .iter()
            .map(|name| self.directory.path.join(name))
            .collect();
        let changed =
            task::blocking(move || find_changed(paths, inode_of(&fs::metadata(note)?).modified));
        match changed
            .await
            .map_err(|e| ClientError::local("import", &self.run.dir, e))?
        {
            Some(path) => Err(self.differs(&path)),
            None => self.finish(&names),
        }
    }

    /// Moves the originals away, and ends the import.
    fn finish(&self, names: &[OsString]) -> Result<(), ClientError> {
        if !names.is_empty() {
            move_away(self.directory, names).map_err(|e| {
                ClientError::local("move the imported files out of", &self.run.dir, e)
            })?;
            let kept = self.run.dir.join(RUN_DIR).join(IMPORTED);
            self.host.note(format!(
                "imported; the originals are in {}, which the mount hides",
                kept.display()
            ));
        }
        let note = self.directory.own().join(IMPORTING);
        fs::unless_missing(fs::remove_file(&note))
            .map_err(|e| ClientError::local("remove", note, e))
    }

    /// Finishes the creation of a volume, unless that is done.
    pub(super) async fn complete(
        &self,
        seal: &mut Seal,
        mut volume: Volume,
    ) -> Result<Volume, ClientError> {
        let (mut names, id) = (self.directory.plain_files()?, self.id());
        // They have appeared while this host stood by, which must not keep it from taking over.
        if id.is_none() {
            self.move_strays(seal)?;
            names.clear();
        }
        // The seal would change the mode that is copied, and keep the originals in place.
        if volume.origin().is_none() || !names.is_empty() {
            seal.lift();
        }
        if let Some(origin) = volume.origin() {
            self.resume(origin).await?;
            return Ok(volume);
        }
        if names.is_empty() && volume.list(ROOT, 0).next().is_some() {
            return Err(self.host.refuse("its import was interrupted; repeat it with --import on the host that has the files"));
        }
        if id.is_some() {
            // The note's time says when the last attempt began to copy.
            let note = self.directory.own().join(IMPORTING);
            let now = rustix::fs::Timestamps {
                last_access: now(),
                last_modification: now(),
            };
            fs::open(&note)
                .and_then(|file| Ok(rustix::fs::futimens(file, &now)?))
                .map_err(|e| ClientError::local("write", note, e))?;
        }
        let journal = volume.journal().clone();
        let import = Import {
            volume,
            linked: HashMap::new(),
            refusal: (!self.run.import)
                .then_some("extended attributes are copied only with --import"),
            dropped: Dropped::default(),
            runtime: Handle::current(),
        };
        let (top, copied) = (self.directory.path.clone(), names.clone());
        let imported =
            task::blocking(move || import.run(&top, copied, &id.unwrap_or_default())).await;
        let end = journal.send();
        if imported.is_err() {
            // By what was copied, other hosts know that this worker is not an empty one.
            time::timeout(FAILURE_SENT_WITHIN, journal.mirror().wait_durable(end))
                .await
                .ok();
        }
        let dropped;
        (volume, dropped) = imported?;
        dropped.notes().for_each(|note| self.host.note(note));
        if !names.is_empty() {
            journal.mirror().wait_durable(end).await?;
            self.verify(&mut volume, &self.directory.path, &names, ROOT)?;
        }
        self.finish(&names).map(|()| volume)
    }
}

/// A file at or below these paths that was written after a time.
fn find_changed(mut paths: Vec<PathBuf>, since: Timespec) -> io::Result<Option<PathBuf>> {
    while let Some(path) = paths.pop() {
        let found = inode_of(&fs::symlink_metadata(&path)?);
        if found.is_dir() {
            paths.extend(fs::list_dir(&path)?.iter().map(|name| path.join(name)));
        } else if found.modified.min(found.changed) > since {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

fn begin_import(directory: &Directory) -> Result<(), ClientError> {
    let path = directory.own().join(IMPORTING);
    let noted = fs::open_or_create(&path).and_then(|file| {
        // A killed import may have left the note empty, or not synced.
        if file.metadata()?.len() == 0 {
            fs::write_all_at(&file, format!("import {:x}\n", rng::u64()).as_bytes(), 0)?;
        }
        file.sync_all()?;
        fs::sync_dir(&directory.own())
    });
    noted.map_err(|e| ClientError::local("write", path, e))
}

fn move_away(directory: &Directory, names: &[OsString]) -> io::Result<()> {
    let kept = directory.own().join(IMPORTED);
    fs::create_dir_all_synced(&kept)?;
    for name in names {
        fs::move_tree(&directory.path.join(name), &kept.join(name))?;
    }
    fs::sync_dir(&kept)?;
    fs::sync_dir(&directory.path)
}

struct Import {
    volume: Volume,
    /// The new inodes of files with several names, by their old ones.
    linked: HashMap<(u64, u64), usize>,
    /// Why extended attributes are left out, if they are.
    refusal: Option<&'static str>,
    dropped: Dropped,
    runtime: Handle,
}

impl Import {
    fn run(
        mut self,
        top: &Path,
        names: Vec<OsString>,
        origin: &str,
    ) -> Result<(Volume, Dropped), ClientError> {
        let failed = |e| ClientError::local("import", top, e);
        let root = fs::metadata(top).map_err(failed)?;
        self.volume
            .set_inode(ROOT, inode_of(&root))
            .and_then(|()| self.clear(ROOT))
            .and_then(|()| self.copy_attributes(top, &root, ROOT))
            .map_err(failed)?;
        self.copy_all(top, names, ROOT)?;
        self.volume.finish_creation(origin).map_err(failed)?;
        Ok((self.volume, self.dropped))
    }

    fn copy_attributes(
        &mut self,
        path: &Path,
        found: &fs::Metadata,
        number: usize,
    ) -> io::Result<()> {
        let mut inode = inode_of(found);
        let xattrs = self.dropped.read(path, &mut inode.mode, self.refusal)?;
        self.volume.set_inode_with(number, inode, xattrs)
    }

    /// Removes what an interrupted import has copied.
    fn clear(&mut self, directory: usize) -> io::Result<()> {
        let entries: Vec<_> = self
            .volume
            .list(directory, 0)
            .map(|(_, name)| name.clone())
            .collect();
        entries.iter().try_for_each(|entry| {
            self.clear(entry.inode)?;
            self.volume
                .unlink(directory, OsStr::from_bytes(&entry.name))
        })
    }

    fn copy_all(
        &mut self,
        directory: &Path,
        names: Vec<OsString>,
        parent: usize,
    ) -> Result<(), ClientError> {
        for name in names {
            let path = directory.join(&name);
            let failed = |e| ClientError::local("import", &path, e);
            let found = fs::symlink_metadata(&path).map_err(failed)?;
            let number = self.copy(&path, &found, parent, &name).map_err(failed)?;
            if found.is_dir() {
                self.copy_all(&path, fs::list_dir(&path).map_err(failed)?, number)?;
            }
            self.copy_attributes(&path, &found, number)
                .map_err(failed)?;
        }
        Ok(())
    }

    fn copy(
        &mut self,
        path: &Path,
        found: &fs::Metadata,
        parent: usize,
        name: &OsStr,
    ) -> io::Result<usize> {
        if let Some(&number) = self.linked.get(&(found.dev(), found.ino())) {
            return self.volume.link(number, parent, name).map(|()| number);
        }
        let target = if found.is_symlink() {
            fs::read_link(path)?
        } else {
            PathBuf::new()
        };
        let number = self.volume.create(
            parent,
            name,
            inode_of(found),
            &target.into_os_string().into_vec(),
        )?;
        if !found.is_dir() && found.nlink() > 1 {
            self.linked.insert((found.dev(), found.ino()), number);
        }
        if found.is_file() {
            let file = fs::open(path)?;
            self.volume.set_len(number, found.len())?;
            read_data(&file, |at, block| self.write(number, at, block))?;
            if inode_of(&file.metadata()?).changed != inode_of(found).changed {
                return Err(io::Error::other(
                    "the file changed during the import; stop the program that writes it",
                ));
            }
        }
        Ok(number)
    }

    fn write(&mut self, number: usize, at: u64, block: &[u8]) -> io::Result<()> {
        if self.volume.write(number, at, block)? < block.len() {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        let journal = self.volume.journal();
        let room = Offset(journal.end().0.saturating_sub(BACKLOG_BYTES_MAX));
        let waited = self.runtime.block_on(journal.mirror().wait_durable(room));
        waited
            .and_then(|_| journal.trim())
            .map_err(io::Error::other)
    }
}

fn inode_of(found: &fs::Metadata) -> Inode {
    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    Inode {
        mode: found.mode(),
        user: found.uid(),
        group: found.gid(),
        device: found.rdev().try_into().unwrap_or(0),
        accessed: time(found.atime(), found.atime_nsec()),
        modified: time(found.mtime(), found.mtime_nsec()),
        changed: time(found.ctime(), found.ctime_nsec()),
        xattrs: 0,
    }
}
