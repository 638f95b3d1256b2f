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
    Run,
    access::Dropped,
    directory::Directory,
    live::{BACKLOG_BYTES_MAX, Volume},
    seal::Seal,
};
use crate::{
    client::{
        ClientError,
        volume::format::{Inode, ROOT, RUN_DIR, read_data},
    },
    domain::Offset,
    env::{fs, rng, task, time},
};

const IMPORTING: &str = "importing";
const IMPORTED: &str = "imported";
const FAILURE_SENT_WITHIN: time::Duration = time::Duration::from_secs(10);

impl Run<'_> {
    /// Refuses plain files, or notes that they are to be imported.
    pub(super) fn check_plain_files(
        &self,
        directory: &Directory,
        has_data: bool,
    ) -> Result<(), ClientError> {
        let Some(name) = directory.plain_files()?.into_iter().next() else {
            if self.import && self.standby && !has_data && !directory.volume().exists() {
                return Err(self.refuse(
                    "there is nothing to import here; start the host that has the files first",
                ));
            }
            return Ok(());
        };
        if (has_data || directory.volume().exists()) && !directory.own().join(IMPORTING).exists() {
            return Err(self.on_both_sides(&name));
        }
        if !self.import {
            let (dir, name) = (self.dir.display(), name.display());
            return Err(self.refuse(format!("{dir} has files, such as {name}; take them in with --import, or choose an empty directory")));
        }
        begin_import(directory)
    }

    fn on_both_sides(&self, name: &OsStr) -> ClientError {
        self.refuse(format!(
            "it has data already, and {} has other files, such as {}; move those away, or import them as another worker",
            self.dir.display(), name.display()
        ))
    }

    /// Refuses originals that have changed since they were copied, and names links whose targets were not copied.
    fn verify(
        &self,
        volume: &mut Volume,
        (top, directory): (&Path, &Path),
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
                let (path, own) = (path.display(), top.join(RUN_DIR));
                return Err(self.refuse(format!("{path} differs from what was imported; move back what is in {0}/{IMPORTED}, remove {0}, and import the files as another worker", own.display())));
            };
            if found.is_dir() {
                self.verify(
                    volume,
                    (top, &path),
                    &fs::list_dir(&path).map_err(failed)?,
                    copy.number,
                )?;
            } else if found.is_symlink()
                && fs::canonicalize(&path).is_ok_and(|to| !to.starts_with(top))
            {
                self.note(format!(
                    "{} leads out of the directory: the cluster keeps only the link",
                    path.display()
                ));
            }
        }
        Ok(())
    }

    /// Finishes the creation of a volume, unless that is done.
    pub(super) async fn complete(
        &self,
        directory: &Directory,
        seal: &mut Seal,
        mut volume: Volume,
    ) -> Result<Volume, ClientError> {
        let (mut names, own) = (directory.plain_files()?, directory.own());
        let id = fs::read(own.join(IMPORTING))
            .ok()
            .map(|id| String::from_utf8_lossy(&id).into_owned());
        match (names.first(), &id) {
            // They have appeared while this host stood by, which must not keep it from taking over.
            (Some(name), None) => {
                let stray = self.dir.join(name);
                self.note(format!(
                    "the mount hides files that are not the worker's, such as {}",
                    stray.display()
                ));
                names.clear();
            }
            (Some(name), Some(id)) if volume.origin().is_some_and(|origin| origin != id) => {
                fs::remove_file(own.join(IMPORTING)).ok();
                return Err(self.on_both_sides(name));
            }
            _ => {}
        }
        // The seal would change the mode that is copied, and keep the originals in place.
        if volume.origin().is_none() || !names.is_empty() {
            seal.lift();
        }
        if volume.origin().is_none() {
            if names.is_empty() && volume.list(ROOT, 0).next().is_some() {
                return Err(self.refuse("its import was interrupted; repeat it with --import on the host that has the files"));
            }
            let journal = volume.journal().clone();
            let import = Import {
                volume,
                linked: HashMap::new(),
                dropped: Dropped::default(),
                runtime: Handle::current(),
            };
            let (top, names, origin) = (
                directory.path.clone(),
                names.clone(),
                id.clone().unwrap_or_default(),
            );
            let imported = task::blocking(move || import.run(&top, names, &origin)).await;
            if imported.is_err() {
                // By what was copied, other hosts know that this worker is not an empty one.
                let sent = journal.mirror().wait_durable(journal.send());
                time::timeout(FAILURE_SENT_WITHIN, sent).await.ok();
            }
            let dropped;
            (volume, dropped) = imported?;
            dropped.notes().for_each(|note| self.note(note));
        }
        if !names.is_empty() {
            let journal = volume.journal();
            journal.mirror().wait_durable(journal.send()).await?;
            let top = &directory.path;
            self.verify(&mut volume, (top, top), &names, ROOT)?;
            move_away(directory, &names)
                .map_err(|e| ClientError::local("move the imported files out of", &self.dir, e))?;
            let kept = self.dir.join(RUN_DIR).join(IMPORTED);
            self.note(format!(
                "imported; the originals are in {}, which the mount hides",
                kept.display()
            ));
        }
        if id.is_some() {
            fs::remove_file(own.join(IMPORTING))
                .map_err(|e| ClientError::local("remove", own.join(IMPORTING), e))?;
        }
        Ok(volume)
    }
}

fn begin_import(directory: &Directory) -> Result<(), ClientError> {
    let path = directory.own().join(IMPORTING);
    if path.exists() {
        return Ok(());
    }
    let noted = fs::open_or_create(&path).and_then(|file| {
        fs::write_all_at(&file, format!("import {:x}\n", rng::u64()).as_bytes(), 0)?;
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
        let root = fs::metadata(top)
            .and_then(|found| self.kept_inode(top, &found))
            .map_err(failed)?;
        self.volume
            .set_inode(ROOT, root)
            .and_then(|()| self.clear(ROOT))
            .map_err(failed)?;
        self.copy_all(top, names, ROOT)?;
        self.volume.finish_creation(origin).map_err(failed)?;
        Ok((self.volume, self.dropped))
    }

    /// The attributes that a file gets in the volume.
    fn kept_inode(&mut self, path: &Path, found: &fs::Metadata) -> io::Result<Inode> {
        let mode = self.dropped.mode_without_attributes(path, found.mode())?;
        Ok(Inode {
            mode,
            ..inode_of(found)
        })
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
            let inode = self.kept_inode(&path, &found).map_err(failed)?;
            self.volume.set_inode(number, inode).map_err(failed)?;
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
                    "it changed meanwhile; stop the program that writes it",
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
    }
}
